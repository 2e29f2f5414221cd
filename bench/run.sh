#!/usr/bin/env bash
# Runs the named benchmarks, or all of them: bench/run.sh sysbench tpcc
# Each benchmark's script lists its options in its header, and lib.sh lists the common ones.
set -euo pipefail
here=$(dirname "$0")
all=(sysbench sysbench-cluster tpcc hot-row tpch everyday features rows programs fulltext vector binlog spatial ddl raw operating)

for name in "$@"; do
  [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown benchmark $name; choose from: ${all[*]}" >&2; exit 2; }
done
# `make bench-tpch` runs all TPC-H queries.
[ $# -gt 0 ] || export TPCH_DUMP=1 TPCH_QUERIES=6
for name in "${@:-${all[@]}}"; do
  echo "== $name"
  case $name in
    sysbench-cluster) BENCH_NODES=3 "$here/sysbench.sh" ;;
    *) "$here/$name.sh" ;;
  esac
done
