#!/usr/bin/env bash
# Runs the 22 TPC-H queries on Rutile, MariaDB and, with MYSQL_PEER=host:port (root, no password), MySQL, and
# checks each result against DuckDB. Prints a Markdown table of seconds, and fails if a Rutile result is
# wrong.
#   SERVER=host:port   use a running Rutile server; with TPCH_WRITES=0 its loaded data can be reused
#   TPCH_DUMP=1        also time restoring a mysqldump, with mysql on each server and with rutile import
#   TPCH_SCALE=0.1  TPCH_QUERIES=1,2,3  TPCH_RUNS=1  TPCH_WRITES=500  TPCH_TIMEOUT=300  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
here=$(dirname "$0")/tpch
cache=${TPCH_FOLDER:-$HOME/.cache/rutile/tpch}
venv=$cache/venv

mkdir -p "$cache"
if ! cmp -s "$here/requirements.txt" "$venv/.requirements"; then
  python3 -m venv "$venv"
  "$venv/bin/pip" install -q --disable-pip-version-check -r "$here/requirements.txt"
  cp "$here/requirements.txt" "$venv/.requirements"
fi

servers=()
if [ -n "${SERVER:-}" ]; then
  servers+=("rutile=$SERVER")
else
  start_rutile
  pid=${pids[0]}
fi
start_mariadb --local-infile=1
for n in "${!names[@]}"; do servers+=("${names[n]}=127.0.0.1:${ports[n]}"); done
if [ -n "${MYSQL_PEER:-}" ]; then servers+=("mysql=$MYSQL_PEER"); fi

"$venv/bin/python" -B "$here/run.py" "${servers[@]}" --scale "${TPCH_SCALE:-0.1}" --dir "$cache" --runs "${TPCH_RUNS:-1}" \
  --timeout "${TPCH_TIMEOUT:-300}" --writes "${TPCH_WRITES:-500}" ${pid:+--pid "$pid"} ${TPCH_QUERIES:+--queries "$TPCH_QUERIES"}

[ "${TPCH_DUMP:-0}" = 1 ] || exit 0
scale=${TPCH_SCALE:-0.1}
mysqldump --no-defaults -h127.0.0.1 -P"${ports[-1]}" -uroot "tpch${scale/./_}" >"$work/dump.sql"
query "${ports[0]}" 'CREATE DATABASE imported'
TIMEFORMAT='Restore with rutile import: %1R s.'
time (cd "$work" && "$bin" import --server "127.0.0.1:${ports[0]}" --database imported dump.sql >import.log 2>&1)
for n in "${!names[@]}"; do
  query "${ports[n]}" 'CREATE DATABASE restored'
  TIMEFORMAT="Restore with mysql into ${names[n]}: %1R s."
  time mysql --no-defaults -h127.0.0.1 -P"${ports[n]}" -uroot restored <"$work/dump.sql"
done
