#!/usr/bin/env bash
# Runs TPC-C, as single statements and as stored procedures, on the Rutile playground, MariaDB and, with
# MYSQL_PEER=host:port (root, no password), MySQL. Every commit is fsynced. Prints a Markdown table of transactions per
# second, and fails if Rutile violates a consistency condition afterwards.
#   TPCC_WAREHOUSES=10  BENCH_SECONDS=20  BENCH_THREADS="16 64"  BENCH_CASES="statements procedures"  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
here=$(dirname "$0")/tpcc

tpcc() { sysbench "$here/tpcc.lua" --warehouses="${TPCC_WAREHOUSES:-10}" --dir="$work" "$@"; }

measure() { # port case threads
  tpcc --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=tpcc --mysql-ssl=off \
    --procedures="$([ "$2" = procedures ] && echo on || echo off)" --threads="$3" --time="${BENCH_SECONDS:-20}" run
}

start_rutile
start_mariadb --local-infile=1
add_mysql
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

compare_transactions "${BENCH_CASES:-statements procedures}" "${BENCH_THREADS:-16 64}"
broken=$(query "${ports[0]}" "USE tpcc; $(cat "$here/consistency.sql")")
for port in "${ports[@]}"; do query "$port" 'DROP DATABASE tpcc'; done
[ -z "$broken" ] || { echo "consistency conditions do not hold:" >&2; head <<<"$broken" >&2; exit 1; }
echo
echo "The consistency conditions hold."
