"""Runs the everyday benchmark: loads schema.sql into each server, and times each shape of shapes.sql.

The servers take turns, one execution at a time and with the same values. They therefore share the machine's noise,
keep the same data, and must return the same rows. A shape's time is its median. Each line of the output has the
arguments of `report` in lib.sh, separated by tabs.

Rutile's result cache is off. A shape that the cache can serve is measured again with it, in a row of its own that is
left out of the mean.
"""

import argparse
import random
import re
import statistics
import sys
import time
from pathlib import Path

import MySQLdb

DATABASE = "everyday_bench"
EXECUTIONS_MIN = 10
# The number of executions that fill the result cache, and that are then checked for hits.
CACHE_EXECUTIONS = 30
# The number of rows of each kind at scale 1. Their ids start at 1.
SIZES = {"post": 40_000, "term": 1_000, "author": 200, "option": 2_000, "host": 500, "item": 20_000, "run": 5_000}


def statements(text):
    """Returns the statements of a script. Each ends with a semicolon at the end of a line."""
    text = re.sub(r"(?m)^--.*$", "", text)
    return [" ".join(statement.split()) for statement in re.split(r"(?m);$", text) if statement.strip()]


def read_shapes(path):
    """Returns the statements of each shape, by name."""
    parts = re.split(r"(?m)^-- shape: (.*)$", path.read_text())[1:]
    return {name: statements(text) for name, text in zip(parts[::2], parts[1::2])}


class Values:
    """Fills in the placeholders that shapes.sql describes."""

    def __init__(self, sizes):
        self.sizes = sizes
        self.random = random.Random(1)
        self.serial = 0

    def fill(self, shape):
        """Returns the statements of one execution."""
        shared = self.draw()

        def repeat(match):
            return ", ".join(match[2].format(**self.draw()) for _ in range(int(match[1])))

        return [re.sub(r"\[(\d+): (.*?)\]", repeat, statement).format(**shared) for statement in shape]

    def draw(self):
        self.serial += 1
        ids = {kind: self.random.randint(1, size) for kind, size in self.sizes.items()}
        return {**ids, "digit": self.random.randrange(10), "serial": self.serial}


def execute(connection, script):
    """Runs statements, and returns the elapsed seconds and the result of each."""
    cursor, results = connection.cursor(), []
    start = time.perf_counter()
    for statement in script:
        cursor.execute(statement)
        results.append(cursor.fetchall())
    return time.perf_counter() - start, results


def measure(connections, builds, shape, values, seconds):
    """Returns each server's median seconds for a shape, and whether the first `builds` servers agreed with the last."""
    times = [[] for _ in connections]
    agrees, deadline = True, time.monotonic() + seconds * len(connections)
    while len(times[0]) < EXECUTIONS_MIN or time.monotonic() < deadline:
        script, answers = values.fill(shape), []
        for connection, elapsed in zip(connections, times):
            spent, results = execute(connection, script)
            elapsed.append(spent)
            answers.append([sorted(map(repr, rows)) for rows in results])
        agrees &= all(answer == answers[-1] for answer in answers[:builds])
    return [statistics.median(elapsed) for elapsed in times], agrees


def set_result_cache(connections, setting):
    for connection in connections:
        execute(connection, [f"SET rutile_result_cache = {setting}"])


def hits_result_cache(connection, shape, values):
    """Returns whether the result cache serves a shape that is repeated. Any write would invalidate its entries."""
    if not all(statement.startswith("SELECT") for statement in shape):
        return False
    plans = []
    for _ in range(CACHE_EXECUTIONS):
        plans += execute(connection, [f"EXPLAIN ANALYZE {statement}" for statement in values.fill(shape)])[1]
    return re.search("cache hits:[1-9]", repr(plans)) is not None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers", nargs="+", help="NAME=PORT on 127.0.0.1")
    parser.add_argument("--builds", type=int, default=1, help="how many of the first servers are checked against the last")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the table sizes, up to 2.5")
    parser.add_argument("--seconds", type=float, default=1, help="time for each shape and server")
    parser.add_argument("--shapes", default="", help="a regular expression that selects shapes by name")
    args = parser.parse_args()
    names, ports = zip(*(server.split("=") for server in args.servers))
    connections = [MySQLdb.connect(host="127.0.0.1", port=int(port), user="root", autocommit=True) for port in ports]
    here = Path(__file__).parent
    sizes = {kind: max(1, int(size * args.scale)) for kind, size in SIZES.items()}

    def report(workload, unit, figures):
        for name, figure in zip(names, figures):
            print(workload, unit, name, f"{figure:.0f}", sep="\t", flush=True)

    create = [f"DROP DATABASE IF EXISTS {DATABASE}", f"CREATE DATABASE {DATABASE}", f"USE {DATABASE}"]
    schema = create + statements((here / "schema.sql").read_text().format(**sizes))
    report("Everyday statements, loading the tables", "ms", [execute(connection, schema)[0] * 1e3 for connection in connections])

    rows, wrong, values = [], [], Values(sizes)
    builds = connections[: args.builds]
    for name, shape in read_shapes(here / "shapes.sql").items():
        if re.search(args.shapes, name):
            set_result_cache(builds, "OFF")
            medians, agrees = measure(connections, args.builds, shape, values, args.seconds)
            rows.append([median * 1e6 for median in medians])
            report(name, "µs", rows[-1])
            set_result_cache(builds, "ON")
            if hits_result_cache(builds[0], shape, values):
                medians, cache_agrees = measure(connections, args.builds, shape, values, args.seconds)
                report(f"{name}, with the result cache", "µs", [median * 1e6 for median in medians])
                agrees &= cache_agrees
            if not agrees:
                wrong.append(name)

    report("Everyday statements, geometric mean", "µs", map(statistics.geometric_mean, zip(*rows)))
    for connection in connections:
        execute(connection, [f"DROP DATABASE {DATABASE}"])
    if wrong:
        sys.exit(f"Results differ from {names[-1]}'s: {'; '.join(wrong)}")


if __name__ == "__main__":
    main()
