#!/usr/bin/env bash
# Counts what a sysbench transaction costs on one, three and six nodes, and estimates their capacity. With a machine for each
# node, the busiest one would be the limit, so the capacity is the inverse of its CPU time per transaction, relative to
# one node with one region. Each node adds a database and 16 clients, and each table and index has a region of its own.
#   spread    the clients use all nodes in turn, and the leaders of each database are on several nodes
#   tenants   the clients of a database use one node, which leads it
#   BENCH_NODE_COUNTS="3 6"  BENCH_CASE=write_only (or read_write)  BENCH_SECONDS=20
#   BENCH_AUTOMATIC=1 starts both from the regions of `spread`, and gives PD a minute to place them
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
run_on_clusters cost
