#!/usr/bin/env bash
# Runs the 99 TPC-DS queries on Rutile and DuckDB, and fails if a result differs. Reports the geometric mean of the
# times, and prints those of each query.
#   TPCDS_SCALE=1  TPCDS_QUERIES=1,2,3  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
here=$(dirname "$0")/tpcds
cache=${TPCDS_FOLDER:-$HOME/.cache/rutile/tpcds}
venv=$cache/venv
scale=${TPCDS_SCALE:-1}

mkdir -p "$cache"
if ! cmp -s "$here/requirements.txt" "$venv/.requirements"; then
  python3 -m venv "$venv"
  "$venv/bin/pip" install -q --disable-pip-version-check -r "$here/requirements.txt"
  cp "$here/requirements.txt" "$venv/.requirements"
fi

start_rutile
"$venv/bin/python" -B "$here/run.py" --port "${ports[0]}" --scale "$scale" --data "$cache/scale-$scale.duckdb" \
  --dir "$work" ${TPCDS_QUERIES:+--queries "$TPCDS_QUERIES"} |
  while IFS=$'\t' read -r server figure; do report "TPC-DS at scale $scale, geometric mean" ms "$server" "$figure"; done
