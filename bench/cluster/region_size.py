"""The measurement of region-size.sh."""

import os
import random
import signal
import sys
import time
from pathlib import Path

from harness import Run, cluster, create_sequence, query, timed, wait_until
from placement import BALANCERS, Pd, table_ids, table_key

SIZES_MIB = [int(size) for size in os.environ.get("BENCH_REGION_MIB", "256 512 1024").split()]
UNSPLIT = "[kv.raft]\nregion-size-max = '1TiB'\nregion-split-size = '1TiB'\n"
ROWS_PER_MIB = 1024
BATCH_ROWS = 4096
# About 1 KiB with its key, which compresses to a little over half.
BODY = "CONCAT(HEX(RANDOM_BYTES(120)), RANDOM_BYTES(360), REPEAT('x', 380))"
# Time after an operation in which the client's waits still count.
AFTERMATH_SECONDS = 5


def under_load(run, node, rows, what, operation):
    waits = []
    with node.connect() as connection:

        def update():
            waits.append(timed(connection, f"UPDATE item SET n = n + 1 WHERE id = {random.randint(1, rows)}"))

        with run.repeating(update, 0.001):
            start = time.monotonic()
            operation()
            run.report(what, "s", time.monotonic() - start)
            time.sleep(AFTERMATH_SECONDS)
    run.report(f"{what}, longest update", "ms", 1000 * max(waits))


def measure(run, nodes):
    pd = Pd(nodes)
    pd.pause(BALANCERS)
    connection = nodes[0].connect()
    create_sequence(connection)
    query(connection, "CREATE TABLE item (id INT PRIMARY KEY, n INT, body VARBINARY(1000))")
    start = table_key(table_ids(nodes[0], "large")[-1])
    stores = list(pd.stores)
    pd.place({start: stores[:3]})
    rows = 0
    for size_mib in SIZES_MIB:
        while rows < size_mib * ROWS_PER_MIB:
            query(connection, f"INSERT INTO item SELECT n + {rows}, 0, {BODY} FROM seq WHERE n <= {BATCH_ROWS}")
            rows += BATCH_ROWS
        run.title = f"a region of {size_mib} MiB"
        under_load(run, nodes[0], rows, "at rest", lambda: None)
        # The store without a replica gets one by a snapshot, and then leads.
        stores = stores[-1:] + stores[:-1]
        under_load(run, nodes[0], rows, "move", lambda: pd.place({start: stores[:3]}))

    def split():
        region = pd.region(start)
        pd.call("operators", {"name": "split-region", "region_id": region["id"]})
        wait_until("the split", lambda: pd.region(start)["end_key"] != region["end_key"])

    under_load(run, nodes[0], rows, "split", split)


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run = Run(sys.argv[1], Path(sys.argv[2]), is_full=False)
    with cluster(run, 4, settings=UNSPLIT) as nodes:
        measure(run, nodes)
    sys.exit(run.has_failed)


if __name__ == "__main__":
    main()
