#!/usr/bin/env bash
# Runs the training workload of pgo-build.sh on the executable in RUTILE_BIN: the benchmarks, on little data. The
# compiler optimizes the code that this does not reach for size, so every performance-critical feature belongs here.
set -euo pipefail
unset POSTGRES_PEER
export BENCH_MARIADB=0 BENCH_MYSQL=0

train() { # benchmark VARIABLE=value…
  local name=$1 output; shift
  echo "Training with $name $*"
  output=$(env "$@" "$(dirname "$0")/../bench/$name.sh" 2>&1) || { echo "$output" >&2; exit 1; }
}

train sysbench BENCH_SECONDS=2 BENCH_THREADS=8 BENCH_TABLES=2 BENCH_ROWS=20000
train sysbench BENCH_SECONDS=2 BENCH_THREADS=8 BENCH_TABLES=2 BENCH_ROWS=5000 BENCH_NODES=3 \
  BENCH_CASES='point_select read_only read_write write_only update_index update_non_index insert delete'
train tpcc BENCH_SECONDS=12 BENCH_THREADS=8 TPCC_WAREHOUSES=1
train everyday BENCH_SECONDS=0.4 BENCH_SCALE=0.2
train tpch TPCH_SCALE=0.1 TPCH_WRITES=100 TPCH_RUNS=2
train programs BENCH_SCALE=5
train features BENCH_SECONDS=1 BENCH_ROWS=50000
train ddl BENCH_SECONDS=1 BENCH_ROWS=100000
train fulltext BENCH_SCALE=10
train spatial BENCH_SECONDS=1 BENCH_THREADS=2 BENCH_SCALE=20
train vector BENCH_SCALE=10
