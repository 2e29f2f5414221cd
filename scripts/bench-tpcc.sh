#!/usr/bin/env bash
# Runs TPC-C on the Rutile playground and MariaDB, with every commit fsynced. Prints a Markdown table of
# transactions per second, and fails if Rutile violates a consistency condition afterwards.
#   TPCC_WAREHOUSES=10  BENCH_SECONDS=20  BENCH_THREADS="16 64"  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=scripts/bench-lib.sh
source "$(dirname "$0")/bench-lib.sh"
here=$(dirname "$0")/tpcc

tpcc() { sysbench "$here/tpcc.lua" --warehouses="${TPCC_WAREHOUSES:-10}" --dir="$work" "$@"; }

measure() { # port case threads
  tpcc --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=tpcc --mysql-ssl=off \
    --threads="$3" --time="${BENCH_SECONDS:-20}" run
}

start_rutile
start_mariadb --local-infile=1
tpcc prepare >/dev/null
for port in "${ports[@]}"; do
  query "$port" "CREATE DATABASE tpcc; USE tpcc; $(cat "$here/schema.sql")"
  for file in "$work"/*.tsv; do
    table=tpcc.$(basename "$file" .tsv)
    query "$port" "LOAD DATA LOCAL INFILE '$file' INTO TABLE $table; ANALYZE TABLE $table" >/dev/null
  done
done
rm "$work"/*.tsv
sync

compare_transactions tpcc "${BENCH_THREADS:-16 64}"
broken=$(query "${ports[0]}" "USE tpcc; $(cat "$here/consistency.sql")")
[ -z "$broken" ] || { echo "consistency conditions do not hold:" >&2; head <<<"$broken" >&2; exit 1; }
echo
echo "The consistency conditions hold."
