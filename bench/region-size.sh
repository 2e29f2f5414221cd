#!/usr/bin/env bash
# Grows one region on three of four nodes. At each size, it moves a replica and the leadership while a client updates the
# region's rows, and at the last size it also splits the region. Reports the durations and the client's longest wait.
#   BENCH_REGION_MIB="256 512 1024"
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
run_on_clusters region_size
