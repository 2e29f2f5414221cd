#!/usr/bin/env bash
# Benchmarks SQL features: inserts with and without a foreign key, temporary tables, JSON, collations and
# window functions, on the Rutile playground and MySQL.
#   BENCH_SECONDS=10  BENCH_ROWS=1000000
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
seconds=${BENCH_SECONDS:-10}
rows=${BENCH_ROWS:-1000000}

prepare() { # port
  query "$1" "DROP DATABASE IF EXISTS features; CREATE DATABASE features; USE features;
    CREATE TABLE parent (id INT PRIMARY KEY);
    CREATE TABLE plain (id BIGINT AUTO_INCREMENT PRIMARY KEY, parent INT, note VARCHAR(20), KEY (parent));
    CREATE TABLE child (id BIGINT AUTO_INCREMENT PRIMARY KEY, parent INT, note VARCHAR(20), FOREIGN KEY (parent) REFERENCES parent (id));
    CREATE TABLE numbers (id INT PRIMARY KEY, team INT, v INT, word VARCHAR(40));
    CREATE TABLE documents (id INT PRIMARY KEY, doc JSON);
    INSERT INTO numbers VALUES (0, 0, 0, 'Zürich');"
  local n=1
  while [ "$n" -lt "$rows" ]; do
    query "$1" "INSERT INTO features.numbers SELECT id + $n, (id + $n) % 1000, (id + $n) * 7919 % 1000003, CONCAT('Zürich ', (id + $n) % 5000)
      FROM features.numbers WHERE id + $n < $rows"
    n=$((n * 2))
  done
  query "$1" "INSERT INTO features.parent SELECT id FROM features.numbers WHERE id BETWEEN 1 AND 1000;
    SET SESSION group_concat_max_len = 100000;
    SET @doc = (SELECT CONCAT('{', GROUP_CONCAT('\"m', id, '\": ', v), '}') FROM features.numbers WHERE id < 750);
    INSERT INTO features.documents SELECT id, @doc FROM features.numbers WHERE id < 10000"
}

events() { # port event threads
  sysbench "$(dirname "$0")/features.lua" --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" \
    --mysql-db=features --mysql-ssl=off --threads="$3" --time="$seconds" --events=0 --report-interval=0 --event="$2" run |
    awk '/total time:/ { t = $3 } /total number of events:/ { n = $5 } END { printf "%.0f", (t > 0 ? n / t : 0) }'
}

# Prints the rows per second of a query. After a warm-up it runs three times on one connection, because
# connecting costs more than some of the queries.
scan_rate() { # port rows query
  query "$1" "$3" >/dev/null
  local start_ns; start_ns=$(date +%s%N)
  query "$1" "$3; $3; $3" >/dev/null
  echo $((3 * $2 * 1000000000 / ($(date +%s%N) - start_ns)))
}

measure() { # port case
  case $2 in
    "inserts, "*) events "$1" plain "${2//[^0-9]/}" ;;
    "inserts with a foreign key, "*) events "$1" child "${2//[^0-9]/}" ;;
    "temporary tables"*) events "$1" temporary 1 ;;
    "JSON member"*) scan_rate "$1" 10000 "SELECT SUM(doc->'\$.m500') FROM features.documents" ;;
    "collation"*) scan_rate "$1" "$rows" "SELECT COUNT(*) FROM features.numbers WHERE word = 'ZURICH 77'" ;;
    "window"*) scan_rate "$1" "$rows" "SELECT SUM(r), SUM(s) FROM (SELECT ROW_NUMBER() OVER w AS r, SUM(v) OVER w AS s
      FROM features.numbers WINDOW w AS (PARTITION BY team ORDER BY v)) t" ;;
  esac
}

start_rutile
start_mysql
for port in "${ports[@]}"; do prepare "$port"; done

note "Features: $rows rows, $seconds s per figure for inserts and temporary tables"
while read -r case; do
  unit=ops/s
  [[ $case != *", rows" ]] || unit=rows/s
  for i in "${!names[@]}"; do
    figure=$(measure "${ports[i]}" "$case") || figure=""
    report "Features, ${case%, rows}" $unit "${names[i]}" "$figure"
  done
done <<'CASES'
inserts, 1 thread
inserts with a foreign key, 1 thread
inserts, 16 threads
inserts with a foreign key, 16 threads
temporary tables: create, insert 10 rows, drop
JSON member extraction from 10 KB documents, rows
collation compare, rows
window over all rows, rows
CASES
