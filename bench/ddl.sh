#!/usr/bin/env bash
# Times schema changes of a large table on the Rutile playground and MySQL, and prints the impact of ADD INDEX on a
# concurrent workload.
#   BENCH_ROWS=1000000  BENCH_SECONDS=10
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${BENCH_ROWS:-1000000}
seconds=${BENCH_SECONDS:-10}

prepare() { # port
  query "$1" "DROP DATABASE IF EXISTS ddl; CREATE DATABASE ddl; SET cte_max_recursion_depth = 100000;
    CREATE TABLE ddl.n (n INT PRIMARY KEY);
    INSERT INTO ddl.n WITH RECURSIVE r AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 9999) SELECT n FROM r;
    CREATE TABLE ddl.t (id INT PRIMARY KEY, a BIGINT, b VARCHAR(30), c INT NOT NULL);
    INSERT INTO ddl.t SELECT i, i * 7919 % 1000003, CONCAT('name ', i % 50000), i
      FROM (SELECT x.n * 1000 + y.n AS i FROM ddl.n x JOIN ddl.n y WHERE x.n < $rows / 1000 AND y.n < 1000) numbers"
}

load() { # port
  sysbench oltp_read_write --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=sbtest \
    --mysql-ssl=off --tables=1 --table-size=100000 --threads=4 --time="$seconds" --report-interval=0 "$2"
}

transactions() { awk '/transactions:/ { gsub(/\(/, "", $3); print $3 } /FATAL|ignored errors: +[1-9]/ { print "errors" }' | head -n 1; }

start_rutile
start_mysql
for port in "${ports[@]}"; do prepare "$port"; done

note "Schema changes: $rows rows"
while read -r change; do
  for i in "${!names[@]}"; do
    start=$(date +%s%N)
    query "${ports[i]}" "ALTER TABLE ddl.t $change" >/dev/null
    ms=$(elapsed "$start")
    report "Schema changes, \`$change\`" ms "${names[i]}" "${ms%.*}"
  done
done <<'CHANGES'
ADD INDEX a (a)
ADD INDEX b (b)
ADD UNIQUE INDEX c (c)
ADD COLUMN z INT DEFAULT 5
RENAME COLUMN z TO y
MODIFY c BIGINT NOT NULL
MODIFY a INT
CHANGES

port=${ports[0]}
query "$port" 'CREATE DATABASE sbtest'
load "$port" prepare >/dev/null
before_tps=$(load "$port" run | transactions)
query "$port" 'ALTER TABLE ddl.t DROP INDEX a, DROP INDEX b'
touch "$work/adding"
(while [ -e "$work/adding" ]; do query "$port" 'ALTER TABLE ddl.t ADD INDEX a (a); ALTER TABLE ddl.t DROP INDEX a'; done) >/dev/null &
during_tps=$(load "$port" run | transactions)
rm "$work/adding"
wait $!
after=$(load "$port" run | transactions)
echo
echo "sysbench read_write, 4 threads: $before_tps transactions/s before, $during_tps during continuous ADD INDEX on another table, $after after"
