#!/usr/bin/env bash
# Adds this release's data folder, and a backup of it, to tests/releases: all later ones must open them.   RUTILE_BIN=…
set -euo pipefail
# shellcheck source=scripts/bench-lib.sh
source "$(dirname "$0")/bench-lib.sh"
releases=$(realpath "$(dirname "$0")/../tests/releases")
port=$(free_port)
mkdir "$work/kept"
cd "$work/kept"

start() {
  run_in_background rutile "$bin" playground --data-dir data --sql-port "$port" --pd-port 0 --kv-port 0 --status-port 0
  wait_ready "$port"
}
stop() { kill "-$1" "${pids[-1]}"; wait "${pids[-1]}" || true; }

start
query "$port" "SET NAMES utf8mb4; $(cat "$releases/shop.sql")"
stop TERM
# This is in the raft log only.
start
query "$port" 'DELETE FROM shop.item WHERE id % 7 = 0'
query "$port" "BACKUP DATABASE shop TO 'file:///proc/self/cwd/backup' ENCRYPTION_PASSWORD = 'old'" || echo "this release has no backups"
query "$port" 'SET NAMES utf8mb4; USE shop; TABLE item ORDER BY id; TABLE note ORDER BY item; TABLE sale ORDER BY item' | sha256sum >rows.sha256
stop KILL
rm -f data/*.log data/*/db/LOG*
tar --owner=0 --group=0 -cJf "$releases/$("$bin" --version | cut -d' ' -f2).tar.xz" -- *
