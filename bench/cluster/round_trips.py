"""The measurement of round-trips.sh."""

import itertools
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

from harness import BATCH_ROWS, Run, cluster, create_sequence, query, wait_until

GATHER_SECONDS = 30
REPEATS = int(os.environ.get("BENCH_REPEATS", 50))
TABLES = {
    "member": "id INT PRIMARY KEY, card INT UNIQUE, branch INT, fees INT, KEY (branch)",
    "book": "id INT PRIMARY KEY, copies INT",
    "loan": "id BIGINT PRIMARY KEY AUTO_INCREMENT, receipt INT UNIQUE, member INT, book INT,"
    " FOREIGN KEY (member) REFERENCES member (id), FOREIGN KEY (book) REFERENCES book (id)",
    "visit": "id BIGINT PRIMARY KEY AUTO_INCREMENT, member INT",
}
ROWS = {"member": "n, n, n DIV 8, 0", "book": "n, 1000", "loan": "n, n, n, n"}
LEND = "INSERT INTO loan VALUES (NULL, {new}, {old}, {old})"
# {old} is an existing key, and {new} an unused one.
WORK = {
    "read by primary key": ["SELECT * FROM member WHERE id = {old}"],
    "read by unique key": ["SELECT * FROM member WHERE card = {old}"],
    "read by index": ["SELECT * FROM member WHERE branch = {old} DIV 8"],
    "join by keys": [
        "SELECT * FROM loan l JOIN member m ON m.id = l.member JOIN book b ON b.id = l.book WHERE receipt = {old}"
    ],
    "eight reads in a transaction": [
        "BEGIN",
        *(f"SELECT * FROM {table} WHERE id = {{old}} + {n}" for n in range(4) for table in ("member", "book")),
        "COMMIT",
    ],
    "insert": ["INSERT INTO visit VALUES (NULL, {old})"],
    "insert with unique and foreign keys": [LEND],
    "update by key": ["UPDATE member SET fees = fees + 1 WHERE id = {old}"],
    "transaction on three tables": [
        "BEGIN",
        "SELECT fees FROM member WHERE card = {old} FOR UPDATE",
        "UPDATE book SET copies = copies - 1 WHERE id = {old}",
        LEND,
        "COMMIT",
    ],
}
TOTAL = (
    "SELECT IFNULL(SUM(sum_round_trips), 0) FROM performance_schema.events_statements_summary_by_digest"
    " WHERE schema_name = 'large'"
)
new_keys = itertools.count(BATCH_ROWS + 1)


def mean_round_trips(node, statements):
    with node.connect() as client, node.connect(database="") as observer:

        def repeat(count):
            for _ in range(count):
                keys = {"old": random.randint(1, BATCH_ROWS - 4), "new": next(new_keys)}
                for statement in statements:
                    query(client, statement.format(**keys))
            # The client's previous statement has been recorded once this one is answered.
            query(client, "DO 0")
            return int(query(observer, TOTAL)[0][0])

        before = repeat(5)
        return (repeat(REPEATS) - before) / REPEATS


def measure(run, nodes):
    def ctl(*words, check=False):
        command = [run.binary, "ctl", "--pd", f"127.0.0.1:{nodes[0].pd_port}", *words]
        output = subprocess.run(command, capture_output=True, text=True, check=check).stdout
        return [line.split("\t") for line in output.splitlines()[1:]]

    def region(table):
        return ctl("region", "table", f"large.{table}", check=True)[0]

    # PD rejects an operator while the region has another, so these are repeated.
    def split():
        ctl("operators", "add", "split", first_region, *(f"table:large.{table}" for table in TABLES))
        return len({region(table)[0] for table in TABLES}) == len(TABLES)

    def lead(table, store):
        ctl("operators", "add", "transfer-leader", region(table)[0], store)
        return region(table)[4].endswith(f"@{store}")

    def report(placement, clients):
        for name, statements in WORK.items():
            total = sum(mean_round_trips(node, statements) for node in clients)
            run.report(f"{placement}, {name}", "round trips", total / len(clients))

    for scheduler in ("balance-leader", "leader-affinity"):
        ctl("scheduler", "off", scheduler, check=True)
    with nodes[0].connect() as connection:
        create_sequence(connection)
        for table, columns in TABLES.items():
            query(connection, f"CREATE TABLE {table} ({columns})")
        first_region = region("member")[0]
        wait_until("a region for each table", split, 60)
        for table, values in ROWS.items():
            query(connection, f"INSERT INTO {table} SELECT {values} FROM seq")
            query(connection, f"ANALYZE TABLE {table}")

    for table, store in zip(TABLES, itertools.cycle(ctl("stores", check=True))):
        wait_until(f"the leader of {table}", lambda: lead(table, store[0]), 60)
    report("leaders spread", nodes)

    # A node becomes the preferred one by running most statements.
    ctl("scheduler", "on", "leader-affinity", check=True)
    deadline = time.monotonic() + GATHER_SECONDS
    while time.monotonic() < deadline:
        for statements in WORK.values():
            mean_round_trips(nodes[0], statements)
    report("on the preferred node", nodes[:1])


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run = Run(sys.argv[1], Path(sys.argv[2]), is_full=False)
    run.title = "three nodes"
    with cluster(run, 3) as nodes:
        measure(run, nodes)
    sys.exit(run.has_failed)


if __name__ == "__main__":
    main()
