#!/usr/bin/env bash
# Writes the compatibility fixtures of a release to tests/releases. All later releases must open them.
#
#   VERSION.tar.xz            a data directory after a crash, and a backup (shop.sql)
#   VERSION-metadata.tar.xz   paused DDL jobs, statistics, a plan binding, accounts and a backup (depot.sql)
#   VERSION-locks.tar.xz      interrupted commits, prepared XA transactions, a named lock, a table lock, the binary
#                             log and a backup (bank.sql)
#
# Existing archives are not replaced. RUTILE_BIN names the release's binary.
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/../bench/lib.sh"
releases=$(realpath "$(dirname "$0")/../tests/releases")
version=$("$bin" --version | cut -d' ' -f2)
port=$(free_port)

start() {
  run_in_background rutile "$bin" playground --data-dir "$1" --sql-port "$port" --pd-port 0 --kv-port 0 \
    --status-port 0
  server=${pids[-1]}
  wait_ready "$port"
}
stop() { kill "-$1" "$server"; wait "$server" || true; }
run_file() { mysql --no-defaults -h127.0.0.1 -P"$port" -uroot -N <"$releases/$1"; }
has_rows() { [ -n "$(query "$port" "$1")" ]; }
job_ids() { query "$port" "ADMIN SHOW DDL JOBS WHERE $1" | cut -f1 | paste -sd,; }
has_job() { [ -n "$(job_ids "$1")" ]; }
resume_jobs() { # Succeeds when no job is left.
  query "$port" "ADMIN RESUME DDL JOBS $(job_ids "STATE = 'paused'")" || true
  ! has_job "STATE <> 'synced'"
}

write_shop() {
  start data
  query "$port" "SET NAMES utf8mb4; $(cat "$releases/shop.sql")"
  stop TERM
  # This change is only in the Raft log when the process is killed.
  start data
  query "$port" 'DELETE FROM shop.item WHERE id % 7 = 0'
  query "$port" "BACKUP DATABASE shop TO 'file:///proc/self/cwd/backup' ENCRYPTION_PASSWORD = 'old'"
  query "$port" 'SET NAMES utf8mb4; USE shop; TABLE item ORDER BY id; TABLE note ORDER BY item;
    TABLE sale ORDER BY item' | sha256sum >rows.sha256
  stop KILL
}

# pause_job TABLE CHANGE: starts an ALTER TABLE and pauses it while it waits for an open transaction.
pause_job() {
  local job="TABLE_NAME = '$1' AND STATE <> 'synced'"
  local holder="SELECT ID FROM information_schema.processlist WHERE INFO = 'DO SLEEP(600)'"
  run_in_background holder query "$port" "BEGIN; SELECT 1 FROM depot.$1 LIMIT 1; DO SLEEP(600)"
  wait_until "the transaction" has_rows "$holder"
  run_in_background "$1" query "$port" "USE depot; ALTER TABLE $1 $2"
  wait_until "the job on $1" has_job "$job"
  query "$port" "ADMIN PAUSE DDL JOBS $(job_ids "$job")"
  wait_until "the paused job on $1" has_job "$job AND STATE = 'paused'"
  query "$port" "KILL $(query "$port" "$holder")"
}

write_depot() {
  start data
  run_file depot.sql
  query "$port" "BACKUP DATABASE * TO 'file:///proc/self/cwd/backup'"
  run_file depot-schema.sql >backup.txt
  pause_job indexed 'ADD UNIQUE INDEX (v)'
  pause_job rebuilt 'MODIFY v VARCHAR(10)'
  pause_job child 'ADD FOREIGN KEY (v) REFERENCES parent (id)'
  run_file depot-metadata.sql >metadata.txt
  stop TERM
  # Record the result of resuming the jobs in this release, on a copy of the data.
  cp -a data "$work/resumed"
  start "$work/resumed"
  wait_until "the resumed jobs" resume_jobs
  run_file depot-schema.sql >resumed.txt
  stop TERM
}

# account_key ID: prints the key of a row of bank.account.
account_key() {
  local table
  table=$(query "$port" "ADMIN SHOW DDL JOBS WHERE TABLE_NAME = 'account'" | cut -f7)
  printf '0x7480%014x5f7280%014x' "$table" "$1"
}
start_sql() {
  run_in_background sql "$bin" sql --config "$work/sql.toml" --addr "127.0.0.1:$port" --status-addr 127.0.0.1:0 --pd "$pd"
  server=${pids[-1]}
  wait_ready "$port"
}
is_true() { [ "$(query "$port" "$1")" = 1 ]; }
has_logged() { query "$port" 'SHOW BINLOG EVENTS' | grep -c "$1"; }
transfer() { # Runs until the server is killed.
  yes "UPDATE bank.account SET balance = balance + IF(id = $1, 1, -1) WHERE id IN ($1, $1 + 8);" |
    mysql --no-defaults -h127.0.0.1 -P"$port" -uroot
}

# The roles run separately, so that the locks can be counted after the SQL server has been killed.
write_bank() {
  local pd keys=() locked=0 stores region n
  pd=127.0.0.1:$(free_port)
  echo "backup-dir = '$PWD'" >"$work/sql.toml"
  run_in_background pd "$bin" pd --data-dir data/pd --client-addr "$pd"
  run_in_background kv "$bin" kv --data-dir data/kv-1 --addr "127.0.0.1:$(free_port)" --status-addr 127.0.0.1:0 --pd "$pd"
  stores=("${pids[@]: -2}")
  start_sql
  run_file bank.sql
  query "$port" "BACKUP DATABASE bank TO 'file://$PWD/backup'"
  wait_until "the binary log" has_logged '(bank.branch)'
  query "$port" 'SHOW BINLOG EVENTS' >binlog.txt
  for n in $(seq 16); do keys+=("$(account_key "$n")"); done
  region=$("$bin" ctl --pd "$pd" region table bank.account | sed -n 2p | cut -f1)
  "$bin" ctl --pd "$pd" operators add split "$region" "${keys[8]}"
  for n in 1 2; do
    query "$port" "XA START 'loan$n'; UPDATE bank.loan SET state = 'paid' WHERE id = $n; XA END 'loan$n';
      XA PREPARE 'loan$n'"
  done
  while true; do
    run_in_background holder query "$port" "LOCK TABLES bank.vault WRITE; DO GET_LOCK('cashier', 600); DO SLEEP(600)"
    wait_until "the locks" is_true "SELECT COUNT(*) FROM information_schema.processlist WHERE INFO = 'DO SLEEP(600)'"
    for n in $(seq 8); do run_in_background "transfer$n" transfer "$n"; done
    wait_until "the transfers" is_true 'SELECT MIN(ABS(balance)) > 0 FROM bank.account'
    stop KILL
    locked=$(for key in "${keys[@]}"; do "$bin" ctl --pd "$pd" mvcc "$key"; done | grep -c '^lock.Put' || true)
    [ "$locked" -lt 3 ] || break
    start_sql
  done
  echo "$locked rows are locked by interrupted commits"
  for server in "${stores[@]}"; do stop KILL; done
}

write_archive() { # name function
  [ ! -e "$releases/$1.tar.xz" ] || return 0
  mkdir "$work/$1"
  cd "$work/$1"
  "$2"
  rm -f data/*.log data/*/db/LOG*
  tar --owner=0 --group=0 -cJf "$releases/$1.tar.xz" -- *
}

write_archive "$version" write_shop
write_archive "$version-metadata" write_depot
write_archive "$version-locks" write_bank
