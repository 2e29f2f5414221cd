#!/usr/bin/env bash
# Runs TPC-C, as single statements and as stored procedures, on the Rutile playground, MariaDB and MySQL. Reports
# transactions per second, also with regions for each table, and fails if Rutile violates a consistency condition afterwards.
#   TPCC_WAREHOUSES=4  BENCH_SECONDS=20  BENCH_THREADS=16  BENCH_CASES="statements procedures"
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
here=$(dirname "$0")/tpcc
warehouses=${TPCC_WAREHOUSES:-4}
seconds=${BENCH_SECONDS:-20}

tpcc() { sysbench "$here/tpcc.lua" --warehouses="$warehouses" --dir="$work" "$@"; }

measure() { # port case threads
  tpcc --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=tpcc --mysql-ssl=off \
    --procedures="$([ "$2" = procedures ] && echo on || echo off)" --threads="$3" --time="$seconds" run
}

start_builds start_rutile
start_mariadb --local-infile=1
start_mysql
tpcc prepare >/dev/null
for port in "${ports[@]}"; do
  query "$port" "DROP DATABASE IF EXISTS tpcc; CREATE DATABASE tpcc; USE tpcc; $(cat "$here/schema.sql")"
  mysql --no-defaults -h127.0.0.1 -P"$port" -uroot tpcc <"$here/procedures.sql"
  for file in "$work"/*.tsv; do
    table=tpcc.$(basename "$file" .tsv)
    query "$port" "LOAD DATA LOCAL INFILE '$file' INTO TABLE $table; ANALYZE TABLE $table" >/dev/null
  done
done
rm "$work"/*.tsv
sync

note "TPC-C: $warehouses warehouses, $seconds s per figure"
compare_transactions TPC-C "${BENCH_CASES:-statements procedures}" "${BENCH_THREADS:-16}"
for port in "${rutile_ports[@]}"; do split_tables "$port" tpcc; done
compare_transactions "TPC-C, split" "${BENCH_CASES:-statements procedures}" "${BENCH_THREADS:-16}"
broken=""
for port in "${rutile_ports[@]}"; do broken+=$(query "$port" "USE tpcc; $(cat "$here/consistency.sql")"); done
for port in "${ports[@]}"; do query "$port" 'DROP DATABASE tpcc'; done
[ -z "$broken" ] || { echo "consistency conditions do not hold:" >&2; head <<<"$broken" >&2; exit 1; }
echo "The consistency conditions hold."
