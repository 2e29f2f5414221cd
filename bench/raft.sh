#!/usr/bin/env bash
# Measures what each Raft optimization gains. Each row starts three stores twice, with the optimization on and off,
# and runs the workload that it is meant for. The delay is added to every Raft message, in each direction.
# Prints a Markdown table.
#   BENCH_SECONDS=10  BENCH_KEYS=400000 (keys of 1 KiB in the snapshot case)  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
seconds=${BENCH_SECONDS:-10}

configure() { # optimization true|false delay-ms
  printf '[raft]\nsimulated-delay = "%sms"\n[raft.optimizations]\n%s = %s\n' "$3" "$1" "$2" >"$work/store.toml"
}

load() { "$target/examples/raw-load" rutile "$pd_addresses" "$@"; }

# Sets `result` to operations per second.
measure_requests() { # put|get clients value-bytes
  start_rutile_stores --config "$work/store.toml"
  read -r result _ < <(load "$1" "$2" "$seconds" 10000 "$3")
}

# Fills one store, adds two more, and sets `result` to the keys per second that reach them.
measure_snapshots() {
  local keys=${BENCH_KEYS:-400000} started
  start_rutile_pd
  start_rutile_store 1 --config "$work/store.toml"
  # A get workload first writes every key.
  wait_until "the first store" load get 1 1 "$keys" 1024
  started=$EPOCHREALTIME
  start_rutile_store 2 --config "$work/store.toml"
  start_rutile_store 3 --config "$work/store.toml"
  wait_until "three replicas of every region" three_replicas
  result=$(awk -v keys="$keys" -v from="$started" -v to="$EPOCHREALTIME" 'BEGIN { printf "%.0f", keys / (to - from) }')
}

row() { # optimization delay-ms description command…
  local optimization=$1 delay=$2 description=$3 enabled results=()
  shift 3
  for enabled in true false; do
    configure "$optimization" "$enabled" "$delay"
    "$@"
    results+=("$result")
    stop_servers
  done
  echo "| $optimization | $description | $delay | ${results[0]} | ${results[1]} |" \
    "$(awk -v on="${results[0]}" -v off="${results[1]}" 'BEGIN { printf "%.2f", on / off }') |"
}

echo "| optimization | workload | delay, ms | on, per second | off, per second | gain |"
echo "|---|---|---|---|---|---|"
row batching 0 "128 clients put 128 B" measure_requests put 128 128
row pipelining 2 "16 clients put 128 B" measure_requests put 16 128
row parallel-append 0 "1 client puts 128 B" measure_requests put 1 128
row async-apply 0 "128 clients put 4 KiB" measure_requests put 128 4096
row lease-reads 0 "1 client gets 128 B" measure_requests get 1 128
row lease-reads 2 "16 clients get 128 B" measure_requests get 16 128
row sst-snapshots 0 "two new stores receive keys of 1 KiB" measure_snapshots
