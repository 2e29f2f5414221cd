#!/usr/bin/env bash
# Checks the Helm chart with the tools of `make setup-dist`.
#
#   scripts/check-chart.sh              lints it, and validates what it renders
#   scripts/check-chart.sh EXECUTABLE   also installs it on a Kubernetes API server and runs its pods, as root or with sudo
set -euo pipefail
scripts=$(realpath "$(dirname "$0")")
tools=$HOME/.cache/rutile/dist-tools
python=$tools/chart-venv/bin/python
[ -x "$python" ] || { echo "The tools are missing: run make setup-dist." >&2; exit 2; }
export PATH=$tools/bin:$PATH

shellcheck "$scripts/../deploy/helm/rutile/files/updater.sh"
"$python" -B "$scripts/chart/check_templates.py"
[ $# -gt 0 ] || exit 0

sudo=""; [ "$(id -u)" = 0 ] || sudo=sudo
# All processes, mounts and network interfaces end with these namespaces.
exec $sudo env PATH="$PATH:/usr/sbin" unshare --net --mount --pid --mount-proc --kill-child \
  "$python" -B -u "$scripts/chart/run_cluster.py" "$(realpath "$1")"
