#!/usr/bin/env bash
# Runs full-text search on the Rutile playground, MariaDB and MySQL: builds an index on 200,000 documents of 50 words with
# a Zipf distribution, and then searches it. Reports the time per statement, and fails if the servers return different
# numbers of rows.
#   BENCH_SCALE=1 (divides the number of documents)
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"
documents=$((200000 / ${BENCH_SCALE:-1}))

python3 - "$documents" "$work" <<'END'
import itertools, random, sys
documents, work = int(sys.argv[1]), sys.argv[2]
rng = random.Random(1)
words = list(dict.fromkeys("".join(rng.choices("abcdefghijklmnopqrstuvwxyz", k=rng.randint(5, 9))) for _ in range(50000)))
weights = list(itertools.accumulate(1 / (rank + 10) for rank in range(len(words))))
text = lambda count: " ".join(rng.choices(words, cum_weights=weights, k=count))

def write(name, statements):
    with open(f"{work}/{name}.sql", "w") as out:
        out.writelines(statement + ";\n" for statement in statements)

rows = lambda first: ",".join(f"({id},'{text(5)}','{text(45)}')" for id in range(first, min(first + 1000, documents)))
write("load", (f"INSERT INTO docs VALUES {rows(first)}" for first in range(0, documents, 1000)))
write("build", ["ALTER TABLE docs ADD FULLTEXT (title, body)"])
search = "SELECT id, title FROM docs WHERE MATCH (title, body) AGAINST "
write("rare", (f"{search}('{word}')" for word in words[-1000:]))
write("common", (f"{search}('{word}') LIMIT 10" for word in words[:50]))
write("prefix", (f"{search}('{word[:3]}*' IN BOOLEAN MODE)" for word in words[5000:5200]))
END

start_rutile
start_mariadb
start_mysql

run() { mysql --no-defaults -h127.0.0.1 -P"$1" -uroot -N fulltext_bench <"$work/$2.sql"; }

for port in "${ports[@]}"; do
  query "$port" "DROP DATABASE IF EXISTS fulltext_bench; CREATE DATABASE fulltext_bench;
    CREATE TABLE fulltext_bench.docs (id INT PRIMARY KEY, title VARCHAR(200) NOT NULL, body TEXT NOT NULL)"
  run "$port" load
  query "$port" "ANALYZE TABLE fulltext_bench.docs" >/dev/null
done

# measure CASE FILE: reports the time that each server takes per statement of the file.
measure() {
  local i start rows expected="" ms
  for i in "${!names[@]}"; do
    start=$(date +%s%N)
    rows=$(run "${ports[i]}" "$2" | wc -l)
    ms=$(elapsed "$start" "$(wc -l <"$work/$2.sql")")
    [ "$rows" = "${expected:=$rows}" ] || { echo "${names[i]}: $1 returned $rows rows instead of $expected" >&2; exit 1; }
    report "Full-text search, $1" ms "${names[i]}" "$ms"
  done
}

note "Full-text search: $documents documents"
measure "index build" build
measure "rare word" rare
measure "common word, LIMIT 10" common
measure "boolean prefix" prefix

for port in "${ports[@]}"; do query "$port" 'DROP DATABASE fulltext_bench'; done
