#!/usr/bin/env bash
# Times the statements that applications send all day, on the Rutile playground, MariaDB and, with
# MYSQL_PEER=127.0.0.1:port (root, no password), MySQL. Prints a Markdown table, and fails if a result differs.
#   BENCH_SCALE=1  BENCH_SECONDS=1  BENCH_SHAPES=regex  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
venv=${RUTILE_VENV:-$HOME/.cache/rutile/venv}

start_rutile
start_mariadb
add_mysql
servers=()
for n in "${!names[@]}"; do servers+=("${names[n]}=${ports[n]}"); done

"$venv/bin/python" -B "$(dirname "$0")/everyday/run.py" "${servers[@]}" --scale "${BENCH_SCALE:-1}" \
  --seconds "${BENCH_SECONDS:-1}" --shapes "${BENCH_SHAPES:-}"
