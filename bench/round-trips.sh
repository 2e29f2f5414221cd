#!/usr/bin/env bash
# Reports the round trips that each kind of work waits for on three nodes, as the statement summary counts them: without
# replication. Each table has its own region. First the leaders are spread, and the figure is the mean of a client on each
# node. Then the client is on the preferred node, which leads everything.
#   BENCH_REPEATS=50
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
run_on_clusters round_trips
