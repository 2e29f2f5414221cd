#!/usr/bin/env bash
# Increments one row from many clients, with autocommit and inside a transaction, on the Rutile playground, MariaDB
# and MySQL. Reports transactions per second and the 99th percentile of the latency, and fails if an increment was lost.
#   BENCH_SECONDS=20  BENCH_THREADS=64
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
seconds=${BENCH_SECONDS:-20}
threads=${BENCH_THREADS:-64}

start_builds start_rutile
start_mariadb
start_mysql

note "Hot row: $threads threads, $seconds s per figure"
for case in autocommit transaction; do
  for i in "${!names[@]}"; do
    query "${ports[i]}" 'DROP DATABASE IF EXISTS hot_row; CREATE DATABASE hot_row; USE hot_row;
      CREATE TABLE counter (id INT PRIMARY KEY, n BIGINT NOT NULL); INSERT INTO counter VALUES (1, 0)'
    out=$(sysbench "$here/hot-row.lua" --transaction="$([ $case = transaction ] && echo on || echo off)" \
      --mysql-host=127.0.0.1 --mysql-port="${ports[i]}" --mysql-user=root --mysql-db=hot_row --mysql-ssl=off \
      --threads="$threads" --time="$seconds" --percentile=99 run)
    read -r count rate < <(sed -n 's/.*transactions: *\([0-9]*\) *(\([0-9]*\).*/\1 \2/p' <<<"$out")
    stored=$(query "${ports[i]}" 'SELECT n FROM hot_row.counter; DROP DATABASE hot_row')
    [ "$stored" = "$count" ] || { echo "${names[i]}: $count increments, but the row holds $stored" >&2; exit 1; }
    report "Hot row, $case" txn/s "${names[i]}" "$rate"
    report "Hot row, $case, 99th percentile" ms "${names[i]}" "$(sed -n 's/.*99th percentile: *//p' <<<"$out")"
  done
done
