#!/usr/bin/env python3
"""Runs TPC-H on MySQL-compatible servers, checks the results against DuckDB and prints a Markdown table.

Data is loaded if missing. The first server is Rutile; the others are baselines. Times are in seconds and
include fetching the rows. Rutile runs all queries twice without its result cache, then with the cache, then
under concurrent writes. The baselines run them --runs times and report the fastest.
"""

import argparse
import concurrent.futures
import datetime
import decimal
import os
import pathlib
import re
import subprocess
import sys
import threading
import time

import duckdb
import pymysql

from changes import Changes

HERE = pathlib.Path(__file__).parent
TABLES = ["region", "nation", "supplier", "part", "partsupp", "customer", "orders", "lineitem"]
NO_RESULT_CACHE = "SET rutile_result_cache = OFF"
# ORDER BY keys of each query as (column, descending). Rows that tie on these keys may be in any order.
ORDERS = {
    1: [(0, 0), (1, 0)], 2: [(0, 1), (2, 0), (1, 0), (3, 0)], 3: [(1, 1), (2, 0)], 4: [(0, 0)], 5: [(1, 1)],
    7: [(0, 0), (1, 0), (2, 0)], 8: [(0, 0)], 9: [(0, 0), (1, 1)], 10: [(2, 1)], 11: [(1, 1)], 12: [(0, 0)],
    13: [(1, 1), (0, 1)], 15: [(0, 0)], 16: [(3, 1), (0, 0), (1, 0), (2, 0)], 18: [(4, 1), (3, 0)], 20: [(0, 0)],
    21: [(1, 1), (0, 0)], 22: [(0, 0)],
}


def query(number, scale):
    text = (HERE / "queries" / f"{number:02}.sql").read_text()
    # Query 11's fraction depends on the scale.
    return text.replace("* 0.0001", f"* {0.0001 / scale:.10f}") if number == 11 else text


def connect(address, database=None):
    host, port = address.rsplit(":", 1)
    return pymysql.connect(host=host, port=int(port), user="root", database=database, local_infile=True, autocommit=True)


def generate(data_dir, scale):
    """Generates the tables as '|'-separated files, unless they already exist."""
    if not (data_dir / "done").exists():
        data_dir.mkdir(parents=True, exist_ok=True)
        tool = pathlib.Path(sys.executable).parent / "tpchgen-cli"
        subprocess.run([tool, "-s", str(scale), "--output-dir", str(data_dir)], check=True)
        (data_dir / "done").touch()


def normalize(value):
    if isinstance(value, (decimal.Decimal, float)):
        return float(value)
    if isinstance(value, (datetime.date, datetime.datetime)):
        return str(value)[:10]
    return value


def oracle(data_dir):
    """Loads the tables into DuckDB."""
    db = duckdb.connect()
    # Keys do not matter here.
    schema = re.sub(r",\s*(PRIMARY )?KEY \([^)]*\)", "", (HERE / "schema.sql").read_text())
    db.execute(schema)
    for table in TABLES:
        width = len(db.execute(f"DESCRIBE {table}").fetchall())
        columns = ", ".join(f"'c{n}': 'VARCHAR'" for n in range(width + 1))
        # Each line ends with a separator, which adds an empty column.
        db.execute(f"INSERT INTO {table} SELECT * EXCLUDE (c{width}) FROM read_csv('{data_dir / table}.tbl', delim='|', "
                   f"header=false, quote='', columns={{{columns}}})")
    return db


def expected_rows(db, number, scale):
    return [[normalize(v) for v in row] for row in db.execute(query(number, scale)).fetchall()]


def load(address, database, data_dir):
    """Loads the tables two at a time. Returns the elapsed seconds, or None if they were already loaded."""
    with connect(address) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE IF NOT EXISTS {database}")
        cursor.execute(f"USE {database}")
        cursor.execute("SHOW TABLES LIKE 'loaded'")
        if cursor.fetchall():
            return None
        for table in reversed(TABLES):
            cursor.execute(f"DROP TABLE IF EXISTS {table}")
        for statement in (HERE / "schema.sql").read_text().split(";"):
            if statement.strip():
                cursor.execute(statement)
    start = time.monotonic()

    def feed(table):
        with connect(address, database) as connection, connection.cursor() as cursor:
            cursor.execute(f"LOAD DATA LOCAL INFILE '{data_dir / table}.tbl' INTO TABLE {table} "
                           "FIELDS TERMINATED BY '|' LINES TERMINATED BY '|\\n'")

    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        list(threads.map(feed, reversed(TABLES)))
    with connect(address, database) as connection, connection.cursor() as cursor:
        try:
            cursor.execute("ANALYZE TABLE " + ", ".join(TABLES))
            cursor.fetchall()
        except pymysql.Error as error:
            print(f"ANALYZE TABLE on {address}: {error}", file=sys.stderr)
        cursor.execute("CREATE TABLE loaded (id INT PRIMARY KEY)")
    return time.monotonic() - start


def close(a, b):
    if isinstance(a, float) or isinstance(b, float):
        return a is not None and b is not None and abs(float(a) - float(b)) <= 0.0051 + 1e-6 * abs(float(b))
    return a == b


def same_rows(a, b):
    return len(a) == len(b) and all(len(x) == len(y) and all(map(close, x, y)) for x, y in zip(a, b))


def is_correct(number, got, expected):
    if not same_rows(got, expected):
        # Rows that tie on the sort keys may be in a different order.
        def key(row):
            return [f"{v:.0f}" if isinstance(v, float) else str(v) for v in row]
        if not same_rows(sorted(got, key=key), sorted(expected, key=key)):
            return False
    for position, descending in reversed(ORDERS.get(number, [])):
        values = [row[position] for row in expected], [row[position] for row in got]
        if position == ORDERS[number][0][0] and not all(map(close, *values)):
            return False
    return True


def timed(work, *arguments):
    start = time.monotonic()
    result = work(*arguments)
    return time.monotonic() - start, result


def fetch(connection, statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [[normalize(v) for v in row] for row in cursor.fetchall()]


class Benchmark:
    """Runs the queries in sequence and records each pass as a column of the report."""

    def __init__(self, options, database, db):
        self.options, self.database, self.db = options, database, db
        self.columns, self.wrong = {}, []

    def run_query(self, address, number, before):
        """Returns the elapsed seconds, the rows (None on timeout) and the result of the last `before`
        statement.
        """
        with connect(address, self.database) as connection:
            setup_results = [fetch(connection, statement) for statement in before]
            timer = threading.Timer(self.options.timeout, kill, (address, connection.thread_id()))
            timer.start()
            start = time.monotonic()
            try:
                rows = fetch(connection, query(number, self.options.scale))
            except pymysql.Error:
                if time.monotonic() - start < self.options.timeout:
                    raise
                rows = None
            finally:
                timer.cancel()
            return time.monotonic() - start, rows, setup_results[-1:]

    def record(self, name, number, elapsed):
        column = self.columns.setdefault(name, {})
        column[number] = min(elapsed, column.get(number, elapsed))

    def verify(self, name, number, rows, expected):
        if rows is None or not is_correct(number, rows, expected):
            self.wrong.append(f"{name}: query {number} {'timed out' if rows is None else 'is WRONG'}")

    def run(self, name, address, expected, before=()):
        for number in self.options.queries:
            elapsed, rows, _ = self.run_query(address, number, before)
            self.record(name, number, elapsed)
            self.verify(name, number, rows, expected[number])

    def run_under_writes(self, name, address):
        """Runs the queries under writes, then replays the writes in DuckDB to check each query at its
        snapshot.
        """
        with Changes(lambda: connect(address, self.database), self.db, self.options.writes) as changes:
            before = [NO_RESULT_CACHE, "START TRANSACTION WITH CONSISTENT SNAPSHOT", Changes.PROGRESS_QUERY]
            results = [(number, *self.run_query(address, number, before)) for number in self.options.queries]
        for number, elapsed, rows, [progress] in results:
            changes.replay_in_oracle(progress)
            self.record(name, number, elapsed)
            self.verify(name, number, rows, expected_rows(self.db, number, self.options.scale))
        return changes.rate

    def print(self):
        print("| query | " + " | ".join(self.columns) + " |\n" + "|---" * (1 + len(self.columns)) + "|")
        for number in self.options.queries:
            print(f"| {number} | " + " | ".join(f"{column[number]:.3f}" for column in self.columns.values()) + " |")
        print("| all | " + " | ".join(f"{sum(column.values()):.2f}" for column in self.columns.values()) + " |\n")


def memory(pid, field="VmRSS"):
    """Returns the memory usage of a process, or "unknown"."""
    found = pid and re.search(rf"{field}:\s*(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())
    return f"{int(found[1]) // 1024} MB" if found else "unknown"


def kill(address, thread):
    with connect(address) as connection, connection.cursor() as cursor:
        cursor.execute(f"KILL {thread}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers", nargs="+", metavar="NAME=HOST:PORT")
    parser.add_argument("--scale", type=float, default=0.1)
    parser.add_argument("--dir", type=pathlib.Path, required=True, help="directory for the generated data")
    parser.add_argument("--queries", type=lambda text: [int(n) for n in text.split(",")], default=list(range(1, 23)))
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--writes", type=int, default=500, help="statements per second in the last run, which modifies the tables; 0 disables it")
    parser.add_argument("--pid", type=int, help="process id of the Rutile server, for memory reporting")
    parser.add_argument("--timeout", type=float, default=300, help="seconds per query")
    options = parser.parse_args()
    servers = [server.split("=", 1) for server in options.servers]
    scale, data_dir = options.scale, options.dir / f"sf{options.scale:g}"
    database = f"tpch{options.scale:g}".replace(".", "_")
    generate(data_dir, scale)
    benchmark, (own, address) = Benchmark(options, database, oracle(data_dir)), servers[0]
    notes = [f"Memory before the load: {memory(options.pid)}."]
    for name, server_address in servers:
        if elapsed := load(server_address, database, data_dir):
            notes.append(f"Loading {name}: {elapsed:.1f} s.")
    os.sync()
    expected = {}
    for number in options.queries * 2:
        elapsed, expected[number] = timed(expected_rows, benchmark.db, number, scale)
        benchmark.record("duckdb", number, elapsed)
    notes.append(f"Memory after the load: {memory(options.pid)}.")
    benchmark.run(f"{own}, first", address, expected, [NO_RESULT_CACHE])
    benchmark.run("second", address, expected, [NO_RESULT_CACHE])
    for _ in range(2):
        benchmark.run("with result cache", address, expected)
    if options.writes:
        notes.append(f"Writes: {benchmark.run_under_writes('under writes', address):.0f} statements per second.")
    failed = bool(benchmark.wrong)
    for name, server_address in servers[1:] * options.runs:
        benchmark.run(name, server_address, expected)
    benchmark.print()
    print(*notes, f"Peak memory: {memory(options.pid, 'VmHWM')}.", *(benchmark.wrong or ["All results are correct."]), sep="\n")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
