#!/usr/bin/env bash
# Benchmarks raw puts and gets over gRPC: three stores (with three PD members) against a three-member etcd
# cluster. Both fsync every put on a majority. Reports operations per second and the 99th percentile of the latency.
#   BENCH_SECONDS=10  BENCH_CLIENTS="1 16 128"  BENCH_KEYS=100000  BENCH_BYTES=128
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
seconds=${BENCH_SECONDS:-10}
clients=${BENCH_CLIENTS:-1 16 128}
keys=${BENCH_KEYS:-100000}
bytes=${BENCH_BYTES:-128}

start_etcd() {
  local n urls=() peers=() list="" any
  for n in 1 2 3; do
    urls[n]=127.0.0.1:$(free_port)
    peers[n]=127.0.0.1:$(free_port)
    list+=${list:+,}e$n=http://${peers[n]}
  done
  for n in 1 2 3; do
    run_in_background "etcd$n" etcd --name "e$n" --data-dir "$work/etcd$n" --listen-client-urls "http://${urls[n]}" \
      --advertise-client-urls "http://${urls[n]}" --listen-peer-urls "http://${peers[n]}" \
      --initial-advertise-peer-urls "http://${peers[n]}" --initial-cluster "$list" --log-level error --quota-backend-bytes 8589934592
  done
  etcd_addresses=${urls[1]},${urls[2]},${urls[3]}
  any=${urls[1]}
  wait_until "etcd" env ETCDCTL_API=3 etcdctl --endpoints "$any" put ready 1
  note "etcd $(etcd --version | sed -n 's/^etcd Version: //p'): three members"
}

measure() { # system addresses operation clients
  local rate="" p99=""
  read -r rate _ p99 _ < <("$target/examples/raw-load" "${1,}" "$2" "$3" "$4" "$seconds" "$keys" "$bytes") || true
  report "Raw $3, $4 clients" ops/s "$1" "$rate"
  report "Raw $3, $4 clients, 99th percentile" ms "$1" "$p99"
}

start_rutile_stores
if command -v etcd >/dev/null; then start_etcd; else echo "SKIPPED: etcd is not installed" >&2; fi

note "Raw key-value access: three stores, $keys values of $bytes bytes, $seconds s per figure"
for operation in put get; do
  for n in $clients; do
    measure Rutile "$pd_addresses" "$operation" "$n"
    [ -z "${etcd_addresses:-}" ] || measure etcd "$etcd_addresses" "$operation" "$n"
  done
done
