#!/usr/bin/env bash
# Installs the build and test dependencies on Debian 12. With "run", installs only the build dependencies; with
# "bench", also those of the benchmarks. With "instructions", installs the build dependencies and those of
# bench/instructions.sh, which include no database server. With "dist", installs the build dependencies and the tools
# that make and check a release: its packages, its chart and its manual. The script is idempotent.
set -euo pipefail
needs_servers=true
case ${1:-} in run | instructions | dist) needs_servers=false ;; esac
venv="${RUTILE_VENV:-$HOME/.cache/rutile/venv}"
sudo=""; [ "$(id -u)" = 0 ] || sudo=sudo

packages=(build-essential clang libclang-dev pkg-config libzstd-dev mariadb-client)
case ${1:-} in
  run) ;;
  dist) packages+=(buildah curl debootstrap dpkg-dev iproute2 lintian patchelf procps skopeo systemd-container umoci
    bubblewrap etcd-server nftables) ;;
  *) packages+=(libmariadb-dev valgrind) ;;
esac
$needs_servers && packages+=(sysbench etcd-client iproute2 nftables haproxy
  ruby-activerecord ruby-mysql2 mariadb-server chromium fonts-dejavu-core curl openssl prometheus)
[ "${1:-}" = bench ] && packages+=(galera-4 rsync socat lsof etcd-server)
missing=()
for p in "${packages[@]}"; do
  dpkg-query -W -f '${Status}' "$p" 2>/dev/null | grep -q 'ok installed' || missing+=("$p")
done
# Accept any Maven on the PATH.
! $needs_servers || command -v mvn >/dev/null || missing+=(maven)
if [ ${#missing[@]} -gt 0 ]; then
  echo "installing: ${missing[*]}"
  $sudo apt-get update -qq
  # Do not start the servers that these packages install.
  DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 $sudo apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

if ! command -v cargo >/dev/null; then
  echo "Rust is missing: install it with rustup (https://rustup.rs), then run this again." >&2
  exit 1
fi

# Fails unless the first version number that a command prints is at least the given one.
require() { # name version command...
  local name=$1 wanted=$2 found
  shift 2
  found=$("$@" 2>&1 | grep -oE '[0-9]+(\.[0-9]+)+|[0-9]+$' | head -n 1) || true
  printf '%s\n' "$wanted" "$found" | sort --check=quiet --version-sort && return
  echo "$name $wanted or newer is needed, but ${found:-none} is on the PATH. Install it, then run this again." >&2
  exit 1
}
if [ "${1:-}" != run ]; then
  require GCC 16 cc -dumpfullversion
  require Python "$(cat "$(dirname "$0")/../.python-version")" python3 --version
fi
! $needs_servers || require Java 25 javac -version

if [ "${1:-}" = dist ]; then
  # Debian 12 lacks these programs, or has old versions of them. The Makefile puts their directory on the PATH.
  dist_programs=(actionlint kubernetes-client kubernetes-helm kubernetes-server mdbook shellcheck)
  prefix=$HOME/.cache/rutile/dist-tools
  if [ "$(cat "$prefix/installed" 2>/dev/null)" != "${dist_programs[*]}" ]; then
    conda=$(command -v micromamba mamba conda | head -n 1) || true
    [ -n "$conda" ] || { echo "micromamba, mamba or conda is needed to install ${dist_programs[*]}" >&2; exit 1; }
    echo "installing: ${dist_programs[*]}"
    rm -rf "$prefix"
    "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${dist_programs[@]}" >/dev/null
    echo "${dist_programs[*]}" >"$prefix/installed"
  fi
  requirements="$(dirname "$0")/chart/requirements.txt"
  if ! cmp -s "$requirements" "$prefix/chart-venv/.requirements"; then
    python3 -m venv --clear "$prefix/chart-venv"
    "$prefix/chart-venv/bin/pip" install -q --disable-pip-version-check -r "$requirements"
    cp "$requirements" "$prefix/chart-venv/.requirements"
  fi
  "$(dirname "$0")/llvm-profdata.sh" >/dev/null
  echo "setup complete"
  exit
fi

# Only the profile-guided build needs it, so the benchmarks can run if this fails.
[ "${1:-}" != bench ] || "$(dirname "$0")/llvm-profdata.sh" >/dev/null || true

"$(dirname "$0")/rocksdb.sh"
"$(dirname "$0")/zstd.sh"
if $needs_servers; then
  "$(dirname "$0")/mysql.sh" install
  RUTILE_MYSQL_VERSION=5.7.20 "$(dirname "$0")/mysql.sh" install
fi

requirements="$(dirname "$0")/../tests/clients/python/requirements.txt"
stamp="$venv/.requirements"
if [ "${1:-}" != run ] && ! cmp -s "$requirements" "$stamp"; then
  python3 -m venv --clear "$venv"
  "$venv/bin/pip" install -q --disable-pip-version-check -r "$requirements"
  cp "$requirements" "$stamp"
fi
echo "setup complete"
