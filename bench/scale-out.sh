#!/usr/bin/env bash
# Estimates on one machine how capacity grows with the number of nodes. With a machine for each node, the busiest one would
# be the limit, so this reports sysbench's transactions per CPU second of that node. Clients use all nodes and rows evenly.
#   BENCH_NODE_COUNTS="1 3 6"  BENCH_CASES="read_write write_only"  BENCH_THREADS=96  BENCH_TABLES=6  BENCH_ROWS=50000
#   BENCH_SECONDS=20  BENCH_WARMUP_SECONDS=60, in which the cluster splits and balances its regions
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
run_on_clusters scale_out
