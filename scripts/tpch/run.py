#!/usr/bin/env python3
"""TPC-H on MySQL servers: loads what is missing, runs the queries, compares the rows with DuckDB's, prints a Markdown table.

The first server is ours, the others stand beside it. Times are seconds, rows fetched. Ours runs all queries after the load, then a second
time, both without its result cache; then with it; then while rows are changed. The others run them --runs times, of which the fastest counts.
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
# (column, descending) of the ORDER BY keys, by which an answer must be sorted; rows equal in them may come in any order.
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


def generate(folder, scale):
    """The tables as files of '|'-separated lines, made once."""
    if not (folder / "done").exists():
        folder.mkdir(parents=True, exist_ok=True)
        tool = pathlib.Path(sys.executable).parent / "tpchgen-cli"
        subprocess.run([tool, "-s", str(scale), "--output-dir", str(folder)], check=True)
        (folder / "done").touch()


def plain(value):
    if isinstance(value, (decimal.Decimal, float)):
        return float(value)
    if isinstance(value, (datetime.date, datetime.datetime)):
        return str(value)[:10]
    return value


def oracle(folder):
    """The tables in DuckDB."""
    db = duckdb.connect()
    # Keys do not matter here.
    schema = re.sub(r",\s*(PRIMARY )?KEY \([^)]*\)", "", (HERE / "schema.sql").read_text())
    db.execute(schema)
    for table in TABLES:
        width = len(db.execute(f"DESCRIBE {table}").fetchall())
        columns = ", ".join(f"'c{n}': 'VARCHAR'" for n in range(width + 1))
        # Each line ends with a separator: one more, empty column.
        db.execute(f"INSERT INTO {table} SELECT * EXCLUDE (c{width}) FROM read_csv('{folder / table}.tbl', delim='|', "
                   f"header=false, quote='', columns={{{columns}}})")
    return db


def answer(db, number, scale):
    return [[plain(v) for v in row] for row in db.execute(query(number, scale)).fetchall()]


def load(address, database, folder):
    """Loads the tables unless they are there already, two at a time; how long that took."""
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
            cursor.execute(f"LOAD DATA LOCAL INFILE '{folder / table}.tbl' INTO TABLE {table} "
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


def is_right(number, got, expected):
    if not same_rows(got, expected):
        # Rows equal in the order's keys may have changed places.
        def key(row):
            return [f"{v:.0f}" if isinstance(v, float) else str(v) for v in row]
        if not same_rows(sorted(got, key=key), sorted(expected, key=key)):
            return False
    for place, descending in reversed(ORDERS.get(number, [])):
        values = [row[place] for row in expected], [row[place] for row in got]
        if place == ORDERS[number][0][0] and not all(map(close, *values)):
            return False
    return True


def timed(work, *arguments):
    start = time.monotonic()
    result = work(*arguments)
    return time.monotonic() - start, result


def fetch(connection, statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [[plain(v) for v in row] for row in cursor.fetchall()]


class Course:
    """All queries, one after the other, as a column of the table."""

    def __init__(self, options, database, db):
        self.options, self.database, self.db = options, database, db
        self.columns, self.wrong = {}, []

    def ask(self, address, number, before):
        """Seconds, the rows (None: too late), and what the last statement of `before` gave."""
        with connect(address, self.database) as connection:
            told = [fetch(connection, statement) for statement in before]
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
            return time.monotonic() - start, rows, told[-1:]

    def note(self, name, number, took):
        column = self.columns.setdefault(name, {})
        column[number] = min(took, column.get(number, took))

    def judge(self, name, number, rows, expected):
        if rows is None or not is_right(number, rows, expected):
            self.wrong.append(f"{name}: query {number} {'was given up' if rows is None else 'is WRONG'}")

    def run(self, name, address, expected, before=()):
        for number in self.options.queries:
            took, rows, _ = self.ask(address, number, before)
            self.note(name, number, took)
            self.judge(name, number, rows, expected[number])

    def run_under_writes(self, name, address):
        """Afterwards DuckDB makes the same changes, and answers each query where its snapshot was."""
        with Changes(lambda: connect(address, self.database), self.db, self.options.writes) as changes:
            before = [NO_RESULT_CACHE, "START TRANSACTION WITH CONSISTENT SNAPSHOT", Changes.MADE]
            results = [(number, *self.ask(address, number, before)) for number in self.options.queries]
        for number, took, rows, [made] in results:
            changes.repeat_in_oracle(made)
            self.note(name, number, took)
            self.judge(name, number, rows, answer(self.db, number, self.options.scale))
        return changes.rate

    def print(self):
        print("| query | " + " | ".join(self.columns) + " |\n" + "|---" * (1 + len(self.columns)) + "|")
        for number in self.options.queries:
            print(f"| {number} | " + " | ".join(f"{column[number]:.3f}" for column in self.columns.values()) + " |")
        print("| all | " + " | ".join(f"{sum(column.values()):.2f}" for column in self.columns.values()) + " |\n")


def memory(pid, field="VmRSS"):
    """Of a process, where it is known."""
    found = pid and re.search(rf"{field}:\s*(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())
    return f"{int(found[1]) // 1024} MB" if found else "unknown"


def kill(address, thread):
    with connect(address) as connection, connection.cursor() as cursor:
        cursor.execute(f"KILL {thread}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers", nargs="+", metavar="NAME=HOST:PORT")
    parser.add_argument("--scale", type=float, default=0.1)
    parser.add_argument("--folder", type=pathlib.Path, required=True, help="where the generated data is kept")
    parser.add_argument("--queries", type=lambda text: [int(n) for n in text.split(",")], default=list(range(1, 23)))
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--writes", type=int, default=500, help="statements a second in the last run, which leaves the tables changed; 0: none")
    parser.add_argument("--pid", type=int, help="the process of our server, for its memory")
    parser.add_argument("--timeout", type=float, default=300, help="seconds per query")
    options = parser.parse_args()
    servers = [server.split("=", 1) for server in options.servers]
    scale, folder = options.scale, options.folder / f"sf{options.scale:g}"
    database = f"tpch{options.scale:g}".replace(".", "_")
    generate(folder, scale)
    course, (own, address) = Course(options, database, oracle(folder)), servers[0]
    notes = [f"Memory before the load: {memory(options.pid)}."]
    for name, where in servers:
        if took := load(where, database, folder):
            notes.append(f"Loading {name}: {took:.1f} s.")
    os.sync()
    expected = {}
    for number in options.queries * 2:
        took, expected[number] = timed(answer, course.db, number, scale)
        course.note("duckdb", number, took)
    notes.append(f"Memory after the load: {memory(options.pid)}.")
    course.run(f"{own}, first", address, expected, [NO_RESULT_CACHE])
    course.run("second", address, expected, [NO_RESULT_CACHE])
    for _ in range(2):
        course.run("with result cache", address, expected)
    if options.writes:
        notes.append(f"Writes: {course.run_under_writes('under writes', address):.0f} statements a second.")
    failed = bool(course.wrong)
    for name, where in servers[1:] * options.runs:
        course.run(name, where, expected)
    course.print()
    print(*notes, f"Memory at most: {memory(options.pid, 'VmHWM')}.", *(course.wrong or ["All answers are right."]), sep="\n")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
