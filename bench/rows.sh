#!/usr/bin/env bash
# Measures, on the Rutile playground, single-threaded scans from the storage engine and from the column cache.
#   BENCH_ROWS=3000000  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${BENCH_ROWS:-3000000}

start_rutile
sql() { query "${ports[0]}" "$1"; }
lines() { seq "$1" | awk -v width="$2" '{ printf "%d\t%d\t%d\t%0" width "d\n", $1, $1 % 20, $1 * 7919 % 100003, $1 }' >"$work/rows"; }

sql 'CREATE DATABASE b; CREATE TABLE b.scanned (id INT PRIMARY KEY, g INT, v INT, s VARCHAR(200))'
lines "$rows" 10
sql "LOAD DATA LOCAL INFILE '$work/rows' INTO TABLE b.scanned; ANALYZE TABLE b.scanned" >/dev/null
rate() {
  sql "SET rutile_result_cache = OFF, rutile_scan_concurrency = 1, @started = NOW(6); $1;
    SELECT ROUND($rows / TIMESTAMPDIFF(MICROSECOND, @started, NOW(6)), 1)" | tail -n 1
}
printf '\n| million rows per second, one thread | first run | second | third |\n|---|---|---|---|\n'
for scan in 'SELECT COUNT(*) FROM b.scanned' 'SELECT g, SUM(v) FROM b.scanned WHERE v > 50000 GROUP BY g'; do
  echo "| \`$scan\` | $(rate "$scan") | $(rate "$scan") | $(rate "$scan") |"
done
