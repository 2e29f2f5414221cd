#!/usr/bin/env bash
# Runs window, radius and point-in-polygon queries through SPATIAL indexes on 1 million points and 50,000 polygons of
# SRID 4326, on the Rutile playground and MySQL. Reports queries per second, and fails if the servers' results differ.
#   BENCH_SCALE=1 (divides the sizes)  BENCH_SECONDS=10  BENCH_THREADS="1 8"
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=bench/lib.sh
source "$here/lib.sh"

scale=${BENCH_SCALE:-1}
points=$((1000000 / scale)) polygons=$((50000 / scale)) seconds=${BENCH_SECONDS:-10}

start_rutile
start_mysql

python3 - "$points" "$polygons" >"$work/data.sql" <<'END'
import math, random, sys
random.seed(1)

def insert(table, count, values):
    for start in range(0, count, 2000):
        rows = (f"({n}, {values(n)})" for n in range(start, min(count, start + 2000)))
        print(f"INSERT INTO {table} VALUES {','.join(rows)};")

def place(n):
    return f"'place {n}', ST_GeomFromText('POINT({random.uniform(40, 50):.6f} {random.uniform(0, 10):.6f})', 4326)"

def zone(_):
    y, x, radius = random.uniform(40, 50), random.uniform(0, 10), random.uniform(0.005, 0.04)
    angles = [math.tau * (corner % 12) / 12 for corner in range(13)]
    ring = ",".join(f"{y + radius * math.sin(a):.6f} {x + radius * math.cos(a):.6f}" for a in angles)
    return f"ST_GeomFromText('POLYGON(({ring}))', 4326)"

print("""DROP DATABASE IF EXISTS geo; CREATE DATABASE geo; USE geo;
CREATE TABLE place (id INT PRIMARY KEY, name VARCHAR(40) NOT NULL, position POINT NOT NULL SRID 4326);
CREATE TABLE zone (id INT PRIMARY KEY, area POLYGON NOT NULL SRID 4326);""")
insert("place", int(sys.argv[1]), place)
insert("zone", int(sys.argv[2]), zone)
print("CREATE SPATIAL INDEX position ON place (position); CREATE SPATIAL INDEX area ON zone (area);")
print("ANALYZE TABLE place, zone;")
END

expected=""
for i in "${!names[@]}"; do
  mysql --no-defaults -h127.0.0.1 -P"${ports[i]}" -uroot <"$work/data.sql" >/dev/null
  result=$(query "${ports[i]}" "USE geo;
    SET @box = ST_GeomFromText('POLYGON((44 4,44 4.5,44.5 4.5,44.5 4,44 4))', 4326);
    SELECT COUNT(*), SUM(id) FROM place WHERE ST_Within(position, @box);
    SELECT COUNT(*), SUM(id) FROM zone WHERE ST_Intersects(area, @box)")
  [ "$result" = "${expected:=$result}" ] || { echo "${names[i]} returned $result instead of $expected" >&2; exit 1; }
done

measure() { # port case threads
  sysbench "$here/spatial.lua" --event="$2" --mysql-host=127.0.0.1 --mysql-port="$1" --mysql-user=root \
    --mysql-db=geo --mysql-ssl=off --threads="$3" --time="$seconds" run
}

note "Spatial queries: $points points and $polygons polygons, $seconds s per figure"
compare_transactions "Spatial queries" "window window_rows radius point_in_polygon polygon_window" "${BENCH_THREADS:-1 8}"

for port in "${ports[@]}"; do query "$port" 'DROP DATABASE geo'; done
