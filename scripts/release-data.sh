#!/usr/bin/env bash
# Writes the compatibility fixtures of a release to tests/releases. All later releases must open them.
#
#   VERSION.tar.xz            a data directory after a crash, and a backup (shop.sql)
#   VERSION-metadata.tar.xz   paused DDL jobs, statistics, a plan binding, accounts and a backup (depot.sql)
#
# Existing archives are not replaced. RUTILE_BIN names the release's binary.
set -euo pipefail
# shellcheck source=scripts/bench-lib.sh
source "$(dirname "$0")/bench-lib.sh"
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
