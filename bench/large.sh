#!/usr/bin/env bash
# Runs the workloads of docs/operating/sizing.md on nodes with little memory. Fails if a result is wrong, or if a node
# reaches 90 % of its memory limit.
#
#   large.sh [--full] [transaction] [rows] [tables] [queue]
#
# --full selects the sizes in parentheses, and also fails on unsteady latency or a missed kill.
#   transaction   LARGE_TRANSACTION_ROWS=1000000 (10000000)  LARGE_TRANSACTION_INDEX=1, or 0 to load no index
#                 LARGE_STEPS='load commit replay kill-before kill-during kill-after kill-other replay', in any order
#   rows          LARGE_ROWS=5000000 (50000000)  LARGE_TRAFFIC_SECONDS=300 (3600)
#                 LARGE_STEPS='load traffic index backup restart'
#   tables        LARGE_TABLES=20000 (200000)
#   queue         LARGE_QUEUE_SECONDS=60 (7200)  LARGE_QUEUE_RATE=1000000 (3000), the most jobs per second
#   all           LARGE_MEMORY_MIB=2048  LARGE_INTERVAL_SECONDS=60, the length of one measurement
# The data is in $TMPDIR, which must be on a disk. LARGE_DIR=… keeps that of `transaction` and `rows` there instead, so
# that their steps can run separately, and `load` continues where it was interrupted.
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
venv=${RUTILE_VENV:-$HOME/.cache/rutile/venv}

"$venv/bin/python" -B "$(dirname "$0")/large/run.py" --bin "$bin" --work "$work" "$@" |
  while IFS=$'\t' read -ra fields; do report "${fields[@]}"; done
