"""The measurement of cluster-cost.sh."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from pathlib import Path

from harness import Run, cluster
from placement import BALANCERS, Pd, table_ids, table_key


def setting(name, default):
    return os.environ.get(f"BENCH_{name}") or default


CASE = setting("CASE", "write_only")
STATEMENTS_PER_TRANSACTION = {"write_only": 6, "read_write": 20}[CASE]
IS_AUTOMATIC = setting("AUTOMATIC", "0") == "1"
SECONDS = int(setting("SECONDS", 20))
WARMUP_SECONDS = 10
SCHEDULING_SECONDS = 60
IDLE_SECONDS = 4
CLIENTS_PER_DATABASE = 16
METRICS = {
    "statements": "rutile_sql_statement_duration_seconds_count",
    "Raft entries": "rutile_kv_proposals_total",
    "Raft messages": "rutile_kv_raft_messages_sent_total",
}
COUNTS = ["Raft entries", "Raft messages", "write calls"]


def sysbench(database, nodes, *words):
    command = ["sysbench", f"oltp_{CASE}", "--db-driver=mysql", "--mysql-host=127.0.0.1", "--mysql-user=root"]
    command += [f"--mysql-db={database}", "--mysql-ssl=off", f"--mysql-port={','.join(str(node.port) for node in nodes)}"]
    return [*command, "--tables=3", "--table-size=10000", "--rand-type=uniform", *words]


@contextlib.contextmanager
def clients(nodes_by_database):
    words = [f"--threads={CLIENTS_PER_DATABASE}", "--time=0", "run"]
    commands = [sysbench(database, nodes, *words) for database, nodes in nodes_by_database.items()]
    processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
    try:
        yield
        if any(process.poll() is not None for process in processes):
            raise RuntimeError("sysbench has failed")
    finally:
        for process in processes:
            process.kill()
            process.wait()


def totals(node):
    with urllib.request.urlopen(f"http://127.0.0.1:{node.status_port}/metrics", timeout=30) as response:
        text = response.read().decode()
    found = Counter({"CPU": node.cpu_seconds(), "write calls": node.counter("io", "syscw"), "time": time.monotonic()})
    for name, metric in METRICS.items():
        found[name] = sum(map(float, re.findall(rf"^{metric}(?:{{.*}})? (\S+)$", text, re.M)))
    return found


def rates(nodes, seconds):
    """Returns the growth of each node's totals per second."""
    starts = [totals(node) for node in nodes]
    time.sleep(seconds)
    growths = [totals(node) - start for node, start in zip(nodes, starts)]
    return [Counter({name: amount / growth["time"] for name, amount in growth.items()}) for growth in growths]


def cost(nodes, nodes_by_database, warmup_seconds):
    """Returns what one transaction costs on each node, beyond the work of the idle cluster."""
    with clients(nodes_by_database):
        time.sleep(warmup_seconds)
        loaded = rates(nodes, SECONDS)
    time.sleep(IDLE_SECONDS)
    idle = rates(nodes, IDLE_SECONDS)
    transactions = sum(node["statements"] for node in loaded) / STATEMENTS_PER_TRANSACTION
    return [{name: (busy[name] - rest[name]) / transactions for name in [*COUNTS, "CPU"]} for busy, rest in zip(loaded, idle)]


def split(pd, tables, is_together):
    """Gives the rows and the index of each table a region. The nth database begins on the nth node."""
    count = len(pd.stores)
    wanted = {}
    for number, ids in enumerate(tables.values()):
        for position, table_id in enumerate(ids):
            first = number if is_together else number + position * max(count // 3, 1)
            stores = [pd.stores[(first + replica) % count] for replica in range(min(count, 3))]
            wanted |= {table_key(table_id): stores, table_key(table_id, b"_r"): stores}
    pd.place(wanted)


def measure(nodes):
    """Yields the name of each layout with its costs."""
    pd = Pd(nodes)
    pd.pause(BALANCERS)
    tables = {}
    for number in range(len(nodes)):
        database = f"tenant{number}"
        nodes[0].query(f"CREATE DATABASE {database}")
        subprocess.run(sysbench(database, nodes[:1], "prepare"), stdout=subprocess.DEVNULL, check=True)
        tables[database] = table_ids(nodes[0], database)
    anywhere = {database: nodes[number:] + nodes[:number] for number, database in enumerate(tables)}
    own_node = {database: [node] for database, node in zip(tables, nodes)}
    if len(nodes) == 1:
        yield "one region", cost(nodes, own_node, 2 * WARMUP_SECONDS)
        split(pd, tables, is_together=True)
        yield "split", cost(nodes, own_node, WARMUP_SECONDS)
        return
    for layout, nodes_by_database in [("spread", anywhere), ("tenants", own_node)]:
        pd.pause(BALANCERS)
        split(pd, tables, is_together=layout == "tenants" and not IS_AUTOMATIC)
        if IS_AUTOMATIC:
            pd.pause([])
        yield layout, cost(nodes, nodes_by_database, SCHEDULING_SECONDS if IS_AUTOMATIC else WARMUP_SECONDS)


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run = Run(sys.argv[1], Path(sys.argv[2]), is_full=False)
    reference_cpu = None
    for count in [1, *map(int, setting("NODE_COUNTS", "3 6").split())]:
        run.title = f"`{CASE}` on {count} node{'s' * (count > 1)}"
        directory = run.work / f"cluster{count}"
        directory.mkdir()
        with cluster(run, count, directory) as nodes:
            for layout, costs in measure(nodes):
                busiest_cpu = max(node["CPU"] for node in costs)
                reference_cpu = reference_cpu or busiest_cpu
                for name in COUNTS:
                    run.report(f"{layout}, {name}", "per txn", sum(node[name] for node in costs))
                run.report(f"{layout}, capacity", "ratio", reference_cpu / busiest_cpu)
        shutil.rmtree(directory)
    sys.exit(run.has_failed)


if __name__ == "__main__":
    main()
