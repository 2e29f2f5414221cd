#!/usr/bin/env bash
# Times the copy of a sysbench database: CREATE DATABASE … CLONE on the Rutile playground, with the binary log off and on,
# and `mysqldump | mysql` on MySQL.
#   BENCH_ROWS=5000000
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${BENCH_ROWS:-5000000}

prepare() { # port
  query "$1" 'DROP DATABASE IF EXISTS original; DROP DATABASE IF EXISTS copied; CREATE DATABASE original'
  sysbench oltp_read_write --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --mysql-db=original \
    --mysql-ssl=off --tables=1 --table-size="$rows" prepare >/dev/null
}

clone() { query "$1" "CREATE DATABASE $2 CLONE original"; }

# The status is returned once the log has all earlier commits.
clone_and_log() { query "$1" "CREATE DATABASE $2 CLONE original; SHOW BINARY LOG STATUS" >/dev/null; }

dump_and_load() {
  query "$1" "CREATE DATABASE $2"
  mysqldump --no-defaults -h127.0.0.1 -P"$1" -uroot --single-transaction --loose-set-gtid-purged=OFF original |
    mysql --no-defaults -h127.0.0.1 -P"$1" -uroot "$2"
}

measure() { # workload server-index command database
  local port=${ports[$2]} start ms
  start=$(date +%s%N)
  "$3" "$port" "$4"
  ms=$(elapsed "$start")
  [ "$(query "$port" "SELECT COUNT(*) FROM $4.sbtest1")" = "$rows" ] || ms=""
  report "$1" ms "${names[$2]}" "${ms%.*}"
}

start_rutile
start_mysql
for port in "${ports[@]}"; do prepare "$port"; done

note "Clones: $rows rows; MySQL runs \`mysqldump | mysql\`"
for i in "${!names[@]}"; do
  if [ "$i" = 0 ]; then
    measure 'Copy of a database' "$i" clone copied
    query "${ports[i]}" 'SET GLOBAL rutile_binlog = ON'
    measure 'Copy of a database, until it is in the binary log' "$i" clone_and_log logged
    measure 'Copy of a database, binary log on' "$i" clone returned
    query "${ports[i]}" 'SHOW BINARY LOG STATUS' >/dev/null
  else
    measure 'Copy of a database' "$i" dump_and_load copied
  fi
done
