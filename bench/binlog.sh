#!/usr/bin/env bash
# Measures the binary log on the playground: its cost for sysbench write_only with one reader, the lag from commit to
# reader at half of that load, and the rate at which a reader catches up. Then kills the sequencer of a cluster with two
# SQL servers, and measures the pause of the stream. Prints a Markdown table.
#   BENCH_SECONDS=10  BENCH_THREADS=16  BENCH_ROWS=1000000  RUTILE_BIN=…
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
seconds=${BENCH_SECONDS:-10}
rows=${BENCH_ROWS:-1000000}

sb() { # options… command
  sysbench oltp_write_only --db-driver=mysql --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$port" --mysql-db=sbtest \
    --mysql-ssl=off --tables=4 --table-size=100000 --threads="${BENCH_THREADS:-16}" --time="$seconds" "$@"
}
rate() { sb "$@" run | transaction_rate; }
position() { query "$port" 'SHOW BINARY LOG STATUS' | cut -f1,2; }
read_log() { # position [seconds]
  # shellcheck disable=SC2086
  python3 "$here/binlog-reader.py" "$port" $1 "${@:2}"
}

start_rutile
port=${ports[0]}
query "$port" 'CREATE DATABASE sbtest'
sb prepare >/dev/null
rate >/dev/null

# Alternating runs, so that compactions and the size of the tables affect both settings alike.
off=0 on=0
for _ in 1 2 3; do
  query "$port" 'SET GLOBAL rutile_binlog = OFF'
  off=$((off + $(rate)))
  query "$port" 'SET GLOBAL rutile_binlog = ON'
  read_log "$(position)" "$seconds" >/dev/null &
  on=$((on + $(rate)))
  wait $!
done
echo "| measure | result |"
echo "|---|---|"
echo "| write_only, log off / on with one reader | $((off / 3)) / $((on / 3)) per second ($((on * 100 / off))%) |"

read_log "$(position)" "$seconds" >"$work/lag" &
rate --rate=$((on / 6)) >/dev/null
wait $!
echo "| lag at half of that load: median, 99th percentile, maximum | $(sed 's/ /, /g' "$work/lag") ms |"

from=$(position)
query "$port" 'CREATE TABLE sbtest.copies (id BIGINT AUTO_INCREMENT PRIMARY KEY, k INT, c CHAR(120), pad CHAR(60))'
for _ in $(seq $((rows / 10000))); do
  query "$port" 'INSERT INTO sbtest.copies (k, c, pad) SELECT k, c, pad FROM sbtest.sbtest1 LIMIT 10000'
done
echo "| catching up on $rows rows | $(read_log "$from" | awk -v rows="$rows" '{ printf "%d", rows / $1 }') rows per second |"
stop_servers

start_rutile_stores
for n in 0 1; do
  port=$(free_port)
  run_in_background "sql$n" "$bin" sql --addr "127.0.0.1:$port" --status-addr "127.0.0.1:$(free_port)" --pd "$pd_addresses"
  sql_ports[n]=$port sql_pids[n]=$!
  wait_ready "$port"
done
query "$port" 'CREATE DATABASE sbtest'
sb --tables=1 --table-size=1000 prepare >/dev/null
query "$port" 'SET GLOBAL rutile_binlog = ON'
grep -q 'now the sequencer' "$work/sql0.log" && sequencer=0 || sequencer=1
port=${sql_ports[1 - sequencer]}
disown "${sql_pids[sequencer]}"
read_log "$(position)" 12 >"$work/lag" &
reader=$!
(sleep 2; kill -9 "${sql_pids[sequencer]}") &
rate --tables=1 --table-size=1000 --threads=1 --rate=50 --time=12 >/dev/null
wait "$reader"
echo "| pause of the stream when the sequencer is killed | $(cut -d' ' -f3 "$work/lag") ms |"
