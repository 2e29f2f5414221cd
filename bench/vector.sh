#!/usr/bin/env bash
# Searches 100,000 clustered vectors of 384 dimensions on the Rutile playground: exactly, with an index that was built
# on the full table, and with one that was created empty and filled by INSERTs. Prints a Markdown table, and fails if
# an index misses a recall@10 of 0.95. With POSTGRES_PEER=postgresql://user@host:port/database, a server that has the
# pgvector extension, it also measures an HNSW index at the lowest effort that reaches the same recall.
#   BENCH_SCALE=1 (divides the number of rows)  RUTILE_BIN=…
set -euo pipefail
# shellcheck source=bench/lib.sh
source "$(dirname "$0")/lib.sh"
here=$(dirname "$0")/vector
venv=$HOME/.cache/rutile/vector/venv

if ! cmp -s "$here/requirements.txt" "$venv/.requirements"; then
  python3 -m venv "$venv"
  "$venv/bin/pip" install -q --disable-pip-version-check -r "$here/requirements.txt"
  cp "$here/requirements.txt" "$venv/.requirements"
fi
[ -n "${POSTGRES_PEER:-}" ] || echo "SKIPPED: pgvector (set POSTGRES_PEER=postgresql://…)" >&2

start_rutile
"$venv/bin/python" -B "$here/run.py" --port "${ports[0]}" --rows $((100000 / ${BENCH_SCALE:-1})) \
  --postgres "${POSTGRES_PEER:-}"
