#!/usr/bin/env bash
# Measures operational overhead: TLS between processes, the console, backup and restore.
#   BENCH_ROWS=2000000  BENCH_SECONDS=5  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
rows=${BENCH_ROWS:-2000000}
seconds=${BENCH_SECONDS:-5}
cd "$work"

load() { # port case command
  sysbench "oltp_$2" --mysql-host=127.0.0.1 --mysql-user=root --mysql-port="$1" --table-size=50000 --rand-type=uniform --threads=16 \
    --time="$seconds" "$3" | sed -n 's/.*transactions:.*(\([0-9]*\).*/\1/p'
}

start_node() { # name options…; sets $port and $console for its SQL server
  local name=$1 pd; shift
  pd=127.0.0.1:$(free_port) port=$(free_port) console=127.0.0.1:$(free_port)
  run_in_background "$name-pd" "$bin" pd --data-dir "$name-pd" --client-addr "$pd" --peer-addr "127.0.0.1:$(free_port)" "$@"
  run_in_background "$name-kv" "$bin" kv --data-dir "$name-kv" --addr "127.0.0.1:$(free_port)" --status-addr "127.0.0.1:$(free_port)" --pd "$pd" "$@"
  echo "backup-dir = '$work'" >sql.toml
  run_in_background "$name-sql" "$bin" sql --config sql.toml --addr "127.0.0.1:$port" --status-addr "$console" --pd "$pd" "$@"
  wait_ready "$port"
  query "$port" 'CREATE DATABASE sbtest'
  load "$port" point_select prepare
}

# Runs two commands alternately, five times each, and prints both medians.
alternate() { # command command
  for _ in 1 2 3 4 5; do $1 >>first; $2 >>second; done
  echo "$(sort -n first | sed -n 3p) / $(sort -n second | sed -n 3p)"
  rm first second
}

rate() { # command that transfers the table; prints MB/s
  local start_ns; start_ns=$(date +%s%N)
  "$@" >moved.log 2>&1 || { cat moved.log >&2; return 1; }
  echo "$(($(stat -c %s big.t.csv) * 1000 / ($(date +%s%N) - start_ns)))"
}

load_during_backups() {
  touch running
  (while [ -e running ]; do query "$port" "BACKUP DATABASE big TO 'file://$work/again' KEEP_VERSIONS = 0 HOUR"; rm -r again; done) >/dev/null &
  load "$port" read_write run
  rm running
  wait $!
}

ticks() { for pid in "${pids[@]: -3}"; do cat "/proc/$pid/stat"; done | awk '{ sum += $14 + $15 } END { print sum }'; }
page() { curl -fsS --noproxy '*' --cacert node/ca.crt -b cookies -c cookies -o /dev/null "https://$console/$1" "${@:2}"; }

{ "$bin" cert ca; "$bin" cert node node 127.0.0.1; } >/dev/null
start_node plain
plain=$port
start_node tls --certs node
printf '| metric | result |\n|---|---|\n'
echo "| point selects per second, without / with TLS between processes | $(alternate "load $plain point_select run" "load $port point_select run") |"
kill "${pids[@]:0:3}"

before=$(ticks)
for _ in 1 2 3; do page metrics; sleep 10; done
echo "| idle CPU of PD, store and SQL server, with history, heat map and metrics | $(awk "BEGIN { printf \"%.1f\", ($(ticks) - $before) / 30 }") % of a core |"

awk -v rows="$rows" 'BEGIN { for (n = 0; n < rows; n++) { printf "%d,", n; for (k = 0; k < 18; k++) printf "%09d-", rand() * 1e9; print "" } }' >big.t.csv
query "$port" 'CREATE DATABASE big; CREATE TABLE big.t (id INT PRIMARY KEY, digits VARCHAR(200))'
sync
disk=$(rate dd if=big.t.csv of=copy bs=4M conv=fsync)
import=$(rate "$bin" import --server "127.0.0.1:$port" big.t.csv)
query "$port" 'ANALYZE TABLE big.t' >/dev/null
backup=$(rate query "$port" "BACKUP DATABASE big TO 'file://$work/backup' KEEP_VERSIONS = 0 HOUR")
echo "| MB/s, $(du -m big.t.csv | cut -f1) MB of rows: \`dd\` copy / backup ($(du -sm backup | cut -f1) MB) | $disk / $backup |"
echo "| read_write transactions per second, without / with back-to-back backups | $(alternate "load $port read_write run" load_during_backups) |"
restore=$(rate query "$port" "RESTORE DATABASE big AS restored FROM 'file://$work/backup'")
echo "| MB/s: import / restore | $import / $restore |"

page login -d user=root -d password=
for name in '' cluster heat statements sessions jobs; do page "$name" -w '%{time_total} %{size_download}\n'; done |
  awk '$1 > time { time = $1 } $2 > size { size = $2 } END { printf "| slowest and largest console page | %d ms, %d KB |\n", time * 1000, size / 1000 }'
