#!/usr/bin/env bash
# A migration from MySQL: the copy beside an import of the same rows, the rate at which a backlog is applied, the
# comparison, and the pause of a cutover.
#   ROWS=5000000 is the size of the table, BACKLOG=50000 the number of transactions, and RATE=100 their number per second
#   during the cutovers. BENCH_NODES=3 migrates to three nodes.
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${ROWS:-5000000} backlog=${BACKLOG:-50000}
script=$repository/scripts/mysql.sh
"$script" is-installed || { echo "SKIPPED: MySQL is not installed" >&2; exit; }

# Both servers sync every commit, as Rutile does.
from=$(free_port) replica=$(free_port)
for port in "$from" "$replica"; do
  "$script" initialize "$work/mysql$port"
  run_in_background "mysql$port" "$script" serve "$work/mysql$port" "$port" --server-id="$port" --gtid-mode=ON \
    --enforce-gtid-consistency --innodb-flush-log-at-trx-commit=1 --sync-binlog=1 --innodb-doublewrite=ON \
    --innodb-redo-log-capacity=1G --innodb-buffer-pool-size=2G
  wait_ready "$port"
done
if [ "${BENCH_NODES:-1}" = 3 ]; then start_rutile_nodes; else start_rutile; fi
to=${ports[0]}

migrate() { "$bin" migrate "$@" --server "127.0.0.1:$to" >&2; }
load() { sysbench oltp_write_only --mysql-host=127.0.0.1 --mysql-port="$from" --mysql-user=root --table-size="$rows" "$@"; }
executed() { query "$from" 'SELECT @@gtid_executed'; }
catch_up() { query "$replica" "DO WAIT_FOR_EXECUTED_GTID_SET('$(executed)')"; }
rate() { awk -v ms="$(elapsed "$1")" -v count="$backlog" 'BEGIN { printf "%.0f", count * 1000 / ms }'; }

query "$from" "CREATE DATABASE sbtest;
  CREATE USER app; GRANT ALL ON sbtest.* TO app"
load prepare >/dev/null
query "$replica" "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = $from, SOURCE_USER = 'root',
  SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
catch_up
query "$replica" 'STOP REPLICA'

start=$(date +%s%N)
migrate start --source "mysql://root@127.0.0.1:$from/sbtest"
report "Migration, copy of $rows rows" ms Rutile "$(elapsed "$start")"

query "$from" 'SELECT * FROM sbtest.sbtest1' >"$work/rows.tsv"
query "$to" 'CREATE DATABASE imported; CREATE TABLE imported.sbtest1 LIKE sbtest.sbtest1'
start=$(date +%s%N)
"$bin" import --server "127.0.0.1:$to" --checkpoint "$work/checkpoint" --table imported.sbtest1 \
  --delimiter $'\t' "$work/rows.tsv" >&2
report "Migration, \`rutile import\` of the same rows" ms Rutile "$(elapsed "$start")"
rm "$work/rows.tsv"

migrate stop
load --threads=16 --events="$backlog" --time=0 run >/dev/null
start=$(date +%s%N)
query "$replica" 'START REPLICA'
catch_up
report "Migration, applying a backlog" txn/s MySQL "$(rate "$start")"
query "$replica" SHUTDOWN
end=$(executed) start=$(date +%s%N)
query "$to" 'START REPLICA'
until [[ $(query "$to" 'ADMIN SHOW REPLICA') == *"\"position\":\"$end\""* ]]; do
  [[ $(query "$to" 'ADMIN SHOW REPLICA') != *'"Failed"'* ]] || { migrate status; exit 1; }
  sleep 0.1
done
report "Migration, applying a backlog" txn/s Rutile "$(rate "$start")"

start=$(date +%s%N)
migrate verify
report "Migration, comparison of $rows rows" ms Rutile "$(elapsed "$start")"

# Writes to whichever side accepts it until the file `stop` exists, and prints the longest time between two commits.
write() {
  "${RUTILE_VENV:-$HOME/.cache/rutile/venv}/bin/python" - "$work/stop" "$rows" "${RATE:-100}" "$@" <<'END'
import os, random, sys, time
import pymysql
stop, (rows, rate, *ports) = sys.argv[1], map(int, sys.argv[2:])
sides = [pymysql.connect(host="127.0.0.1", port=port, user="app", database="sbtest") for port in ports]
last, longest = time.monotonic(), 0
while not os.path.exists(stop):
    try:
        sides[0].query(f"UPDATE sbtest1 SET k = k + 1 WHERE id = {random.randint(1, rows)}")
        sides[0].commit()
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
    except pymysql.MySQLError:
        sides[0].rollback()
        sides.reverse()
    time.sleep(1 / rate)
print(f"{max(longest, time.monotonic() - last) * 1000:.0f}")
END
}

for flag in "" --back; do
  rm -f "$work/stop"
  write "$from" "$to" >"$work/pause" &
  writer=$!
  migrate cutover --yes $flag || { touch "$work/stop"; exit 1; }
  sleep 1
  touch "$work/stop"
  wait "$writer"
  report "Migration, pause of \`cutover${flag:+ $flag}\`" ms Rutile "$(<"$work/pause")"
done
