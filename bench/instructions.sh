#!/usr/bin/env bash
# Counts the instructions that a playground executes for each workload, and compares the counts with a baseline.
# docs/internals/measurements.md describes the method under "Instruction counts".
#   BENCH_RECORD=1        writes the baseline instead of comparing with it
#   BENCH_BASELINE=file   names another baseline than instructions/baseline.json
#   BENCH_PROFILES=dir    keeps a Callgrind profile of each workload
#   BENCH_FAST_PATHS=1    counts the work of each fast path with its switch off and on instead
# The exit status is 1 for a regression or an error, and 3 if the counts are not comparable with the baseline.
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
venv=${RUTILE_VENV:-$HOME/.cache/rutile/venv}

options=(--bin "$bin" --work "$work" --baseline "${BENCH_BASELINE:-$here/instructions/baseline.json}")
[ "${BENCH_RECORD:-0}" = 0 ] || options+=(--record)
[ "${BENCH_FAST_PATHS:-0}" = 0 ] || options+=(--fast-paths)
[ -z "${BENCH_PROFILES:-}" ] || options+=(--profiles "$BENCH_PROFILES")

# As a background job, the script is stopped together with its server if this shell is interrupted.
"$venv/bin/python" -B "$here/instructions/run.py" "${options[@]}" &
pids+=($!)
wait $!
