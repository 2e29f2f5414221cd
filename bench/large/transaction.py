"""One transaction updates every row on three nodes, with kills around its commit point and a MySQL replica."""

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import MySQLdb
import MySQLdb.cursors

from harness import Server, checksum, cluster, free_ports, insert_rows, is_replicated, load, progress, query, require_disk
from harness import require_rows, spawn, timed, wait_until

UPDATE = "UPDATE sbtest1 SET k = k + 1"
# The state in the process list while some keys are prewritten, and the commit point is still far.
PREWRITING = re.compile(r"preparing commit: ([1-9]|[1-7]\d)%")
WAIT_SECONDS = 3600
OBSERVER_SECONDS = 0.5
STEPS = ("commit", "replay", "kill-before", "kill-during", "kill-after", "kill-other", "replay")


@contextlib.contextmanager
def mysql_replica(run, source, rows):
    """Yields a MySQL server that follows `source`, or None if MySQL is not installed.

    It generates the rows that `source` had when its binary log began, and needs no index on them.
    """
    script = Path(__file__).resolve().parents[2] / "scripts/mysql.sh"
    if subprocess.run([script, "is-installed"]).returncode != 0:
        print("SKIPPED: MySQL is not installed", file=sys.stderr)
        run.check(not run.is_full, "the binary log was not replayed")
        yield None
        return
    directory, (port,) = run.directory() / "mysql", free_ports(1)
    if not directory.exists():
        subprocess.run([script, "initialize", directory], check=True)
    options = ["--server-id=100", "--skip-log-bin", "--gtid-mode=ON", "--enforce-gtid-consistency=ON"]
    options += ["--innodb-buffer-pool-size=1G", "--innodb-redo-log-capacity=512M", "--relay-log=relay"]
    # A replica that was killed fetches the rest of the log again.
    options += ["--relay-log-recovery=ON", "--replica-parallel-workers=1"]
    replica = Server([script, "serve", directory, port, *options], directory, port)
    replica.start()
    try:
        replica.wait_ready()
        if not replica.query("SHOW REPLICA STATUS", database=""):
            replica.query("CREATE DATABASE IF NOT EXISTS large", database="")
            insert_rows(replica, rows)
            replica.query("FLUSH ENGINE LOGS")
            replica.query(
                f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {source.port}, SOURCE_USER = 'root',"
                " SOURCE_AUTO_POSITION = 1, SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 1000, GET_SOURCE_PUBLIC_KEY = 1"
            )
        replica.query("START REPLICA")
        yield replica
    finally:
        replica.stop(kill=True)


class Workload:
    """The first node runs the transactions. The third is never killed, and serves the observer and the replica."""

    def __init__(self, run, nodes, replica, rows):
        self.run, self.nodes, self.replica, self.rows = run, nodes, replica, rows
        self.survivor = nodes[2]
        self.expected = checksum(self.survivor)
        self.commits = self.visible_commits()
        self.observed_at, self.pause_seconds_max = time.monotonic(), 0

    def visible_commits(self):
        """Returns how many updates a reader sees, and checks that the first and the last row agree."""
        first, last = self.survivor.query(f"SELECT k - CRC32(id) % {self.rows} FROM sbtest1 WHERE id IN (1, {self.rows})")
        self.run.check(first == last, "a reader has seen part of a transaction")
        return first[0]

    def observe(self):
        previous = self.observed_at
        with contextlib.suppress(MySQLdb.OperationalError):
            self.visible_commits()
            self.survivor.query("INSERT INTO marker VALUES ()")
            self.observed_at = time.monotonic()
        self.pause_seconds_max = max(self.pause_seconds_max, time.monotonic() - previous - OBSERVER_SECONDS)

    def wait_for_replica(self):
        """Returns the seconds until the replica has all that is committed now."""
        start = time.monotonic()
        with self.survivor.connect() as connection:
            query(connection, "INSERT INTO marker VALUES ()")
            marker = connection.insert_id()

        def has_marker():
            with self.replica.connect() as connection, connection.cursor(MySQLdb.cursors.DictCursor) as cursor:
                cursor.execute("SHOW REPLICA STATUS")
                status = cursor.fetchone()
                if "No" in (status["Replica_IO_Running"], status["Replica_SQL_Running"]):
                    raise RuntimeError(f"the replica has stopped: {status['Last_IO_Error']} {status['Last_SQL_Error']}")
                return query(connection, f"SELECT 1 FROM marker WHERE id = {marker}")

        wait_until("the replica", has_marker, WAIT_SECONDS)
        return time.monotonic() - start

    def replay(self):
        if self.replica:
            self.run.report("until the replica has caught up", "s", self.wait_for_replica())
            found = checksum(self.replica)
            progress(f"after {self.commits} commits, the cluster has {self.expected} and the replica {found}")
            self.run.check(found == self.expected, "the replica has other rows")

    def restart(self, node):
        """Restarts a node, and waits until it has caught up. Otherwise the next kill could leave no quorum."""
        node.restart()
        try:
            wait_until("all replicas", lambda: is_replicated(self.nodes), 1200)
        except TimeoutError as error:
            self.run.check(False, error)

    def begin(self):
        connection = self.nodes[0].connect()
        progress(f"UPDATE took {timed(connection, 'BEGIN', UPDATE):.0f} s")
        return connection

    def verify(self, step, must_commit):
        """Checks that the transaction has left all or nothing, as `must_commit` demands unless it is None.

        Returns whether it has committed.
        """
        start = time.monotonic()
        locking_read = f"SELECT id FROM sbtest1 WHERE id IN (1, {self.rows}) FOR UPDATE"
        wait_until("the release of the locks", lambda: self.survivor.query(locking_read), WAIT_SECONDS)
        self.run.report(f"{step}, until the rows can be locked", "s", time.monotonic() - start)
        found = wait_until("the checksum", lambda: checksum(self.survivor), WAIT_SECONDS)
        has_committed = found[:2] == (self.rows, self.expected[1] + self.rows)
        is_atomic = has_committed or found == self.expected
        self.run.check(is_atomic and must_commit in (None, has_committed), f"{step}: {self.expected} became {found}")
        progress(f"{step} has left {'everything' if has_committed else 'nothing' if is_atomic else 'a part'}: {found}")
        self.expected = found
        self.commits += has_committed
        return has_committed

    def commit(self):
        with self.nodes[0].connect() as connection:
            self.run.report("UPDATE", "s", timed(connection, "BEGIN", UPDATE))
            if self.replica:
                self.run.report("replication of another transaction before COMMIT", "s", self.wait_for_replica())
            self.run.report("COMMIT", "s", timed(connection, "COMMIT"))
        self.verify("commit", True)

    def kill_before(self):
        with self.begin():
            self.nodes[0].stop(kill=True)
        self.verify("kill before COMMIT", False)
        self.restart(self.nodes[0])

    def kill_in_commit(self, victim, is_due):
        """Kills the victim once `is_due()` holds or COMMIT has returned."""
        with self.begin() as connection:
            commit = spawn(lambda: query(connection, "COMMIT"))
            wait_until("the moment of the kill", lambda: commit.done() or is_due(), WAIT_SECONDS)
            if commit.done():
                commit.result()
            moment = "after COMMIT has returned" if commit.done() else "during COMMIT"
            victim.stop(kill=True)
            progress(f"killed {victim.directory.name} {moment}")
            return commit.exception() is None

    def kill_during(self):
        def is_prewriting():
            return PREWRITING.search(str(self.nodes[0].query("SHOW PROCESSLIST")))

        for _ in range(3):
            is_acknowledged = self.kill_in_commit(self.nodes[0], is_prewriting)
            has_committed = self.verify("kill during COMMIT", is_acknowledged or None)
            self.restart(self.nodes[0])
            if not has_committed:
                return
        print("SKIPPED: no kill during COMMIT came before the commit point", file=sys.stderr)
        self.run.check(not self.run.is_full, "the kill during COMMIT was missed")

    def kill_after(self, victim):
        self.kill_in_commit(victim, lambda: self.visible_commits() > self.commits)
        self.verify(f"kill of {victim.directory.name} after the commit point", True)
        self.restart(victim)


def measure(run):
    rows = run.size("LARGE_TRANSACTION_ROWS", 1_000_000, 10_000_000)
    run.title = f"Transaction of {rows:,} rows"
    steps = run.steps("load", *STEPS)
    directory = run.directory()
    if not (directory / "node1").exists():
        require_disk(directory, 3000 * rows)
    with cluster(run, 3, directory) as nodes, contextlib.ExitStack() as replication:
        if "load" in steps:
            load(run, nodes[0], rows, adds_index=os.environ.get("LARGE_TRANSACTION_INDEX") != "0")
        require_rows(nodes[0], rows)
        nodes[2].query("SET GLOBAL rutile_binlog = ON")
        nodes[2].query("CREATE TABLE IF NOT EXISTS marker (id BIGINT PRIMARY KEY AUTO_INCREMENT)")
        replica = replication.enter_context(mysql_replica(run, nodes[2], rows)) if "replay" in steps else None
        workload = Workload(run, nodes, replica, rows)
        if replica:
            workload.wait_for_replica()
        actions = {
            "commit": workload.commit,
            "replay": workload.replay,
            "kill-before": workload.kill_before,
            "kill-during": workload.kill_during,
            "kill-after": lambda: workload.kill_after(nodes[0]),
            "kill-other": lambda: workload.kill_after(nodes[1]),
        }
        steps = [step for step in steps if step != "load"]
        workload.observed_at = time.monotonic()
        with run.repeating(workload.observe, OBSERVER_SECONDS):
            for done, step in enumerate(steps, 1):
                with run.step(step, nodes):
                    actions[step]()
                progress(f"longest pause of another client so far: {workload.pause_seconds_max:.1f} s")
                if "replay" not in steps[done:]:
                    replication.close()
                    workload.replica = None
                for node in nodes:
                    if not node.is_running():
                        run.check(False, f"{node.directory.name} is down after {step}")
                        workload.restart(node)
        run.report("longest pause of another client", "s", workload.pause_seconds_max)
