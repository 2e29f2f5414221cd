"""The vector search benchmark. See bench/vector.sh."""

import argparse
import sys
import time

import numpy as np
import psycopg
import pymysql

DIMENSIONS = 384
CLUSTERS = 100
QUERIES = 400
EXACT_QUERIES = 60
K = 10
RECALL_MIN = 0.95
ROWS_PER_INSERT = 100
# The time that maintenance gets to catch up with the last INSERTs.
SETTLE_SECONDS = 3


class Data:
    """Gaussian clusters, queries from the same distribution, and the true neighbors of each query."""

    def __init__(self, rows):
        rng = np.random.default_rng(1)
        centers = rng.normal(size=(CLUSTERS, DIMENSIONS))
        count = rows + QUERIES
        points = centers[rng.integers(CLUSTERS, size=count)] + rng.normal(scale=0.7, size=(count, DIMENSIONS))
        self.rows, self.queries = np.split(points.astype("<f4"), [rows])
        distances = (self.rows**2).sum(axis=1) - 2 * self.queries @ self.rows.T
        self.neighbors = [set(np.argpartition(row, K)[:K].tolist()) for row in distances]

    def measure(self, cursor, statements):
        """Runs the statements, which follow the queries' order. Returns the recall, and the mean times in milliseconds
        of their first half, during which the caches fill, and of their second half."""
        for statement in statements[:5]:
            cursor.execute(statement)
        found, times = 0, []
        for statement, neighbors in zip(statements, self.neighbors):
            start = time.perf_counter()
            cursor.execute(statement)
            found += len(neighbors & {row[0] for row in cursor.fetchall()})
            times.append((time.perf_counter() - start) * 1000)
        return found / (K * len(statements)), [half.mean() for half in np.array_split(times, 2)]


def seconds(cursor, statements):
    start = time.perf_counter()
    for statement in statements:
        cursor.execute(statement)
    return time.perf_counter() - start


def measure_rutile(port, data):
    """Yields the name, preparation time, recall and search time of each case. The exact search comes first."""
    cursor = pymysql.connect(host="127.0.0.1", port=port, user="root", autocommit=True).cursor()
    for statement in ["CREATE DATABASE vectors", "USE vectors", "SET rutile_result_cache = OFF"]:
        cursor.execute(statement)

    def literal(vector):
        return f"x'{vector.tobytes().hex()}'"

    def load(table, index):
        cursor.execute(f"CREATE TABLE {table} (id INT PRIMARY KEY, v VECTOR({DIMENSIONS}) NOT NULL{index})")
        values = [f"({id}, {literal(vector)})" for id, vector in enumerate(data.rows)]
        batches = (values[first : first + ROWS_PER_INSERT] for first in range(0, len(values), ROWS_PER_INSERT))
        return seconds(cursor, (f"INSERT INTO {table} VALUES {', '.join(batch)}" for batch in batches))

    def search(table, count):
        order = (f"VEC_DISTANCE_EUCLIDEAN(v, {literal(query)})" for query in data.queries[:count])
        return data.measure(cursor, [f"SELECT id FROM {table} ORDER BY {key} LIMIT {K}" for key in order])

    yield "Rutile, exact", load("built", ""), *search("built", EXACT_QUERIES)
    yield "Rutile, built index", seconds(cursor, ["CREATE VECTOR INDEX v ON built (v)"]), *search("built", QUERIES)
    filling = load("filled", ", VECTOR INDEX (v)")
    time.sleep(SETTLE_SECONDS)
    yield "Rutile, index filled by INSERTs", filling, *search("filled", QUERIES)


def measure_pgvector(url, data, recall_wanted):
    cursor = psycopg.connect(url, autocommit=True).cursor()
    cursor.execute("CREATE EXTENSION IF NOT EXISTS vector")
    cursor.execute("DROP TABLE IF EXISTS bench_vectors")
    cursor.execute(f"CREATE TABLE bench_vectors (id INT PRIMARY KEY, v VECTOR({DIMENSIONS}) NOT NULL)")
    with cursor.copy("COPY bench_vectors FROM STDIN") as copy:
        for id, vector in enumerate(data.rows):
            copy.write_row((id, str(vector.tolist())))
    cursor.execute("SET maintenance_work_mem = '1GB'")
    building = seconds(cursor, ["CREATE INDEX ON bench_vectors USING hnsw (v vector_l2_ops)"])
    cursor.execute("ANALYZE bench_vectors")
    statements = [f"SELECT id FROM bench_vectors ORDER BY v <-> '{query.tolist()}' LIMIT {K}" for query in data.queries]
    for effort in [10, 20, 40, 60, 100, 150, 250, 400, 1000]:
        cursor.execute(f"SET hnsw.ef_search = {effort}")
        recall, ms = data.measure(cursor, statements)
        if recall >= recall_wanted:
            break
    cursor.execute("DROP TABLE bench_vectors")
    return f"pgvector, HNSW with ef_search = {effort}", building, recall, ms


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--rows", type=int, required=True)
    parser.add_argument("--postgres", default="")
    arguments = parser.parse_args()
    data = Data(arguments.rows)
    results = list(measure_rutile(arguments.port, data))
    lowest_recall = min(recall for _, _, recall, _ in results)
    if arguments.postgres:
        # The last fraction of a percent would cost a graph index a multiple of its time.
        results.append(measure_pgvector(arguments.postgres, data, min(lowest_recall, 0.99)))
    exact_ms = results[0][3]
    print("| case | load or build (s) | recall@10 | cold (ms) | speedup over exact | warm (ms) | speedup over exact |")
    print("|---|---|---|---|---|---|---|")
    for name, preparation, recall, times in results:
        cells = " | ".join(f"{ms:.2f} | {exact / ms:.1f}" for ms, exact in zip(times, exact_ms))
        print(f"| {name} | {preparation:.1f} | {recall:.3f} | {cells} |")
    if lowest_recall < RECALL_MIN:
        sys.exit(f"recall is below {RECALL_MIN}")


if __name__ == "__main__":
    main()
