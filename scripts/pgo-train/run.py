#!/usr/bin/env python3
"""Runs the training workload of the profile-guided build on a playground, and then on a cluster of three nodes.

    run.py EXECUTABLE [SCALE]

SCALE multiplies the numbers of rows and of executions. The amount of work is fixed, so that the profile does not depend
on the speed of the machine. The run fails if a statement does, or if a server does not exit cleanly, because it would
not have written its execution counts.
"""
import contextlib
import http.client
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from client import Connection, SqlError
from workload import Workload

DATABASE = "music"
# In the cluster, each of these gets its own region. They are in key order, which is the order of their creation.
BUSY_TABLES = ["track", "listener", "device", "wallet", "ledger", "playlist", "playlist_entry", "play"]
# Lock wait timeout, deadlock and NOWAIT.
CONFLICTS = {1205, 1213, 3572}
WAIT_SECONDS = 180
# RUTILE_ROOT_PASSWORD and the like are meant for other servers.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RUTILE_")}


class CommandError(Exception):
    pass


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def wait_until(what, condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            if condition():
                return
            reason = "timed out"
        except (OSError, SqlError, CommandError) as error:
            reason = error
        if time.monotonic() > deadline:
            sys.exit(f"waiting until {what}: {reason}")
        time.sleep(0.2)


class Servers:
    """A playground if `count` is 1, and otherwise a cluster. Leaving the `with` block stops it and deletes its data."""

    def __init__(self, executable, count):
        self.executable, self.processes = executable, []
        self.directory = tempfile.TemporaryDirectory(prefix="rutile-training-")
        ports = free_ports(4 * count)
        self.sql_ports, self.pd_ports, kv_ports, status_ports = (ports[i::4] for i in range(4))
        self.pd = ",".join(f"127.0.0.1:{port}" for port in self.pd_ports)
        role = ["playground"] if count == 1 else ["start", "--join", self.pd]
        for n in range(count):
            options = [f"--data-dir={self.directory.name}/{n}", f"--sql-port={self.sql_ports[n]}",
                       f"--pd-port={self.pd_ports[n]}", f"--kv-port={kv_ports[n]}", f"--status-port={status_ports[n]}"]
            with open(f"{self.directory.name}/{n}.log", "w") as log:
                self.processes.append(subprocess.Popen([executable, *role, *options], env=ENVIRONMENT, stdout=log, stderr=log))

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for process in self.processes:
            process.kill() if failure else process.terminate()
        statuses = [process.wait() for process in self.processes]
        if failure or any(statuses):
            for n in range(len(statuses)):
                with open(f"{self.directory.name}/{n}.log") as log:
                    print(f"The log of server {n} ends with:\n", *log.readlines()[-10:], file=sys.stderr)
        self.directory.cleanup()
        if not failure and any(statuses):
            sys.exit(f"the servers exited with {statuses}")

    def wait_ready(self):
        for port in self.sql_ports:
            wait_until("the server accepts connections", lambda: self.query("DO 1", port=port) is None)
        wait_until("every region has all its replicas", self.is_replicated)

    def is_replicated(self):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.pd_ports[0], timeout=WAIT_SECONDS)) as pd:
            pd.request("GET", "/pd/api/v1/regions")
            response = pd.getresponse()
            regions = json.load(response)["regions"] if response.status == 200 else []
        return regions and all(len(r["peers"]) == len(self.processes) and not r.get("pending_peers") for r in regions)

    def query(self, sql, port=None):
        with Connection(port or self.sql_ports[0]) as connection:
            connection.query(sql)

    def command(self, *arguments):
        """Runs a subcommand of the executable, and returns the rows of the table that it prints."""
        result = subprocess.run([self.executable, *arguments], env=ENVIRONMENT, text=True, capture_output=True)
        if result.returncode:
            raise CommandError(f"{' '.join(arguments)}: {result.stderr.strip()}")
        return [line.split("\t") for line in result.stdout.splitlines()[1:]]

    def spread_tables(self):
        """Gives the busy tables their own regions, with leaders on all nodes, as in a cluster that has grown."""
        def ctl(*arguments):
            return self.command("ctl", "--pd", self.pd, *arguments)

        def regions():
            return [ctl("region", "table", f"{DATABASE}.{table}")[0][0] for table in BUSY_TABLES]

        def split():
            ids = regions()
            for region in {region for region in ids if ids.count(region) > 1}:
                keys = [f"table:{DATABASE}.{table}" for table, found in zip(BUSY_TABLES, ids) if found == region]
                ctl("operators", "add", "split", region, *keys[1:])
            return len(set(ids)) == len(ids)

        wait_until("the tables have their own regions", split)
        stores = [row[0] for row in ctl("stores")]
        for n, region in enumerate(regions()):
            # This fails if the store is the leader already, or if PD is moving the region itself.
            with contextlib.suppress(CommandError):
                ctl("operators", "add", "transfer-leader", region, stores[n % len(stores)])


def run_case(connection, case, rng, is_prepared=False):
    for statement, values in case.draw(rng):
        try:
            if is_prepared:
                connection.execute(statement.prepared, values)
            else:
                connection.query(statement.text(values), case.file(rng))
        except SqlError as error:
            if error.number not in CONFLICTS:
                raise RuntimeError(f"{case.name}: {error}\n{statement.text(values)[:500]}") from None
            connection.query("ROLLBACK")
            connection.query("SET autocommit = 1")
            return


class Training:
    def __init__(self, servers, scale):
        self.servers, self.workload, self.rng = servers, Workload(scale), random.Random(1)

    @contextlib.contextmanager
    def step(self, title):
        start = time.monotonic()
        yield
        print(f"  {title}: {time.monotonic() - start:.1f} s", flush=True)

    def script(self, name):
        """Runs each case of a file once, in order."""
        with self.step(name), Connection(self.servers.sql_ports[0], DATABASE) as connection:
            for case in self.workload.cases(name):
                run_case(connection, case, self.rng)

    def mix(self, name, rounds, clients, nodes=1):
        """Runs the cases of a file in random order. In a round, each runs as often as its weight says."""
        cases = self.workload.cases(name)
        work = [case for case in cases for _ in range(max(1, round(case.weight * rounds * self.workload.scale)))]
        self.rng.shuffle(work)

        def client(n, seed):
            rng, share = random.Random(seed), work[n::clients]
            # The client reconnects now and then. Half of its connections prepare their statements, and some use TLS.
            for number, start in enumerate(range(0, len(share), 500), n):
                with Connection(self.servers.sql_ports[n % nodes], DATABASE, tls=number % 5 == 4) as connection:
                    for case in share[start:start + 500]:
                        run_case(connection, case, rng, is_prepared=number % 2 == 1)

        with self.step(f"{name}, {len(work)} cases, {clients} client(s), {nodes} node(s)"), ThreadPoolExecutor(clients) as pool:
            list(pool.map(client, range(clients), [self.rng.random() for _ in range(clients)]))

    def load(self):
        self.servers.wait_ready()
        self.servers.query(f"CREATE DATABASE {DATABASE}")
        self.script("schema")

    def on_playground(self):
        self.load()
        self.mix("transactions", rounds=20, clients=1)
        self.mix("transactions", rounds=80, clients=12)
        self.mix("reports", rounds=8, clients=2)
        self.script("search-schema")
        self.mix("search", rounds=40, clients=4)
        self.script("maintenance")
        self.servers.query("SET GLOBAL rutile_binlog = ON")
        self.mix("transactions", rounds=10, clients=6)
        self.servers.query("SET GLOBAL rutile_binlog = OFF")
        with self.step("backup and restore"):
            options = [f"file://{self.servers.directory.name}/backup", f"--server=127.0.0.1:{self.servers.sql_ports[0]}",
                       f"--database={DATABASE}"]
            self.servers.command("backup", *options)
            self.servers.command("restore", *options, "--as=restored")

    def on_cluster(self):
        self.load()
        self.mix("transactions", rounds=5, clients=1)
        self.mix("transactions", rounds=25, clients=12)
        with self.step("splits and leader transfers"):
            self.servers.spread_tables()
        self.mix("transactions", rounds=30, clients=12, nodes=3)
        self.mix("reports", rounds=3, clients=3, nodes=3)


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    executable, scale = sys.argv[1], float(sys.argv[2]) if len(sys.argv) == 3 else 1
    print("Training on a playground", flush=True)
    with Servers(executable, 1) as servers:
        Training(servers, scale).on_playground()
    print("Training on three nodes", flush=True)
    with Servers(executable, 3) as servers:
        Training(servers, scale).on_cluster()


if __name__ == "__main__":
    main()
