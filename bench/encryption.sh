#!/usr/bin/env bash
# Measures the cost of encryption at rest: sysbench's read_write on a playground with a master key and on one without. Both have
# 40 MiB of caches for about 200 MB of rows, which are chosen uniformly. They take turns, and the median round counts.
#   BENCH_ROWS=1000000  BENCH_SECONDS=10  BENCH_ROUNDS=7  BENCH_THREADS=16
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${BENCH_ROWS:-1000000} seconds=${BENCH_SECONDS:-10} rounds=${BENCH_ROUNDS:-7} threads=${BENCH_THREADS:-16}

sb() { # port command
  sysbench oltp_read_write --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=sbtest \
    --mysql-ssl=off --table-size="$rows" --rand-type=uniform --threads="$threads" --time="$seconds" "$2"
}

cat >"$work/small.toml" <<'END'
memory-limit = "1GiB"
[kv]
engine.block-cache-size = "32MiB"
version-cache-size = "4MiB"
copr.column-cache-size = "4MiB"
END
"$bin" encrypt --generate-key "$work/master.key" >/dev/null
start_rutile --config "$work/small.toml" --encryption-key "$work/master.key"
rutile_name="Rutile without a key" rutile_prefix=plain- start_rutile --config "$work/small.toml"
for port in "${ports[@]}"; do
  query "$port" 'CREATE DATABASE sbtest'
  sb "$port" prepare >/dev/null
done

for round in $(seq "$rounds"); do
  for i in $((round % 2)) $((1 - round % 2)); do
    echo "round $round, ${names[i]}: $(sb "${ports[i]}" run | transaction_rate | tee -a "$work/rates$i") txn/s"
  done
done

note "Encryption: $rows rows, the median of $rounds rounds of $seconds s"
for i in 0 1; do
  report "Encryption, \`read_write\`, $threads threads" txn/s "${names[i]}" "$(sort -n "$work/rates$i" | sed -n "$((rounds / 2 + 1))p")"
done
