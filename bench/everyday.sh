#!/usr/bin/env bash
# Times the statements that applications send all day, on the Rutile playground, MariaDB and MySQL. Fails if a result
# differs.
#   BENCH_SCALE=1  BENCH_SECONDS=20  BENCH_SHAPES=regex
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
venv=${RUTILE_VENV:-$HOME/.cache/rutile/venv}
scale=${BENCH_SCALE:-1}
seconds=${BENCH_SECONDS:-20}

start_builds start_rutile
start_mariadb
start_mysql
servers=()
for n in "${!names[@]}"; do servers+=("${names[n]}=${ports[n]}"); done

note "Everyday statements: scale $scale, one connection, the median time; the servers take turns for $seconds s per server"
"$venv/bin/python" -B "$(dirname "$0")/everyday/run.py" "${servers[@]}" --builds "${#rutile_ports[@]}" --scale "$scale" --seconds "$seconds" \
  --shapes "${BENCH_SHAPES:-}" | while IFS=$'\t' read -ra fields; do report "${fields[@]}"; done
