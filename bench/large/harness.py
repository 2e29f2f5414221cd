"""Settings, checks, servers and SQL helpers that the workloads of large.sh and those in ../cluster share."""

import contextlib
import json
import os
import random
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import traceback
import urllib.request
from concurrent.futures import Future
from pathlib import Path

import MySQLdb

MEMORY_MIB = int(os.environ.get("LARGE_MEMORY_MIB", 2048))
INTERVAL_SECONDS = int(os.environ.get("LARGE_INTERVAL_SECONDS", 60))
BATCH_ROWS = 10_000


class Run:
    """The settings and the outcome of one workload. A failed check does not stop it."""

    def __init__(self, binary, work, is_full):
        self.binary, self.work, self.is_full = binary, work, is_full
        self.title = ""
        self.has_failed = False

    def size(self, variable, short, full):
        return int(os.environ.get(variable) or (full if self.is_full else short))

    def steps(self, *names):
        chosen = os.environ.get("LARGE_STEPS", "").split() or names
        if not set(chosen) <= set(names):
            raise ValueError(f"LARGE_STEPS: choose from {' '.join(names)}")
        return chosen

    def directory(self):
        """Returns the place for data that LARGE_DIR keeps between runs."""
        kept = os.environ.get("LARGE_DIR")
        directory = Path(kept).resolve() / self.work.name if kept else self.work
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def report(self, what, unit, figure):
        print(f"{self.title}, {what}\t{unit}\tRutile\t{figure:.2f}", flush=True)

    def check(self, is_met, failure):
        if not is_met:
            self.has_failed = True
            print(f"FAILED: {self.title}: {failure}", file=sys.stderr, flush=True)

    @contextlib.contextmanager
    def attempt(self, name):
        """An error in the block fails the run, but does not stop it."""
        try:
            yield
        except Exception:
            self.check(False, f"{name}: {traceback.format_exc()}")

    @contextlib.contextmanager
    def step(self, name, nodes):
        """Attempts the block, and then shows the peak memory."""
        progress(name)
        with self.attempt(name):
            yield
        progress(f"{name} has ended; peak MiB so far: {[round(node.update_peak()) for node in nodes]}")

    @contextlib.contextmanager
    def repeating(self, work, pause_seconds):
        """Attempts `work` repeatedly in the background during the block."""
        stop = threading.Event()

        def repeat():
            while not stop.wait(pause_seconds):
                with self.attempt("background work"):
                    work()

        future = spawn(repeat)
        try:
            yield
        finally:
            stop.set()
        future.result()

    def report_ratio(self, what, ratio, ratio_max):
        """Reports a ratio of times. Only a full run is long enough to check it."""
        self.report(what, "ratio", ratio)
        self.check(ratio <= ratio_max or not self.is_full, f"{what} exceeds {ratio_max}")


def progress(text):
    print(f"{time.strftime('%T')} {text}\n", end="", file=sys.stderr, flush=True)


def require_disk(directory, size_bytes):
    if shutil.disk_usage(directory).free < size_bytes:
        raise RuntimeError(f"{directory} needs {size_bytes >> 20} MiB of free space")


def free_ports(count):
    """Returns ports below the ephemeral range, which the kernel does not give away while their server is down."""
    ports = set()
    while len(ports) < count:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", random.randrange(21000, 32000))) as listener:
            ports.add(listener.getsockname()[1])
    return list(ports)


def wait_until(what, condition, seconds=600):
    """Polls until `condition` returns a true value, which it returns. A connection or SQL error counts as false."""
    start, last_error, shown_minutes = time.monotonic(), None, 0
    while (waited := time.monotonic() - start) < seconds:
        if waited // 60 > shown_minutes:
            shown_minutes = waited // 60
            progress(f"waiting for {what} for {waited:.0f} s; last error: {last_error}")
        try:
            if value := condition():
                return value
        except (MySQLdb.Error, OSError) as error:
            last_error = error
        time.sleep(min(0.05 + waited / 100, 1))
    raise TimeoutError(f"waited {seconds} s for {what}; last error: {last_error}")


def spawn(work):
    """Runs `work` on a thread that does not delay the exit, and returns its future."""
    future = Future()

    def complete():
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=complete, daemon=True).start()
    return future


def query(connection, statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


def timed(connection, *statements):
    """Returns the seconds that the statements take."""
    start = time.monotonic()
    for statement in statements:
        query(connection, statement)
    return time.monotonic() - start


class Server:
    """A process that speaks the MySQL protocol, and can be restarted."""

    def __init__(self, command, directory, port, pd_port=None, status_port=None):
        self.command, self.directory, self.port = [str(word) for word in command], directory, port
        self.pd_port, self.status_port = pd_port, status_port
        self.log = Path(f"{directory}.log")
        self.process = None
        self.peak_mib = 0

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def wait_ready(self):
        def is_ready():
            if self.process.poll() is not None:
                raise RuntimeError(f"{self.directory.name} has exited")
            return self.query("SELECT 1", database="")

        wait_until(self.directory.name, is_ready)

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def update_peak(self):
        # The process can end at any moment, and then has no such counter.
        with contextlib.suppress(OSError, TypeError):
            if self.is_running():
                self.peak_mib = max(self.peak_mib, self.counter("status", "VmHWM") / 1024)
        return self.peak_mib

    def stop(self, kill=False):
        if self.is_running():
            self.update_peak()
            self.process.kill() if kill else self.process.terminate()
            self.process.wait()

    def restart(self):
        """Returns the seconds from the start to the first answer."""
        self.stop()
        start = time.monotonic()
        self.start()
        self.wait_ready()
        return time.monotonic() - start

    def connect(self, database="large", user="root"):
        return MySQLdb.connect(host="127.0.0.1", port=self.port, user=user, database=database, autocommit=True)

    def query(self, statement, **options):
        with self.connect(**options) as connection:
            return query(connection, statement)

    def counter(self, file, name):
        return int(re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{self.process.pid}/{file}").read_text(), re.M)[1])

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")")[-1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def disk_mib(self):
        return int(subprocess.run(["du", "-sm", self.directory], capture_output=True).stdout.split()[0])


def is_replicated(nodes):
    """Returns whether every region has three replicas, or one on each node, and none of them lags."""
    with urllib.request.urlopen(f"http://127.0.0.1:{nodes[0].pd_port}/pd/api/v1/regions", timeout=10) as response:
        regions = json.load(response)["regions"]
    replicas = min(len(nodes), 3)
    return regions and all(len(region["peers"]) == replicas and not region["pending_peers"] for region in regions)


def show_status(nodes):
    """Shows the use of memory and disk, and the long statements of the first node."""
    statements = ()
    with contextlib.suppress(MySQLdb.Error):
        long = "SELECT LEFT(info, 30), time, state FROM information_schema.processlist WHERE command = 'Query' AND time > 5"
        statements = nodes[0].query(long, database="")
    peaks = [round(node.update_peak()) if node.is_running() else "down" for node in nodes]
    free_gib = shutil.disk_usage(nodes[0].directory).free >> 30
    progress(f"peak MiB: {peaks}; {free_gib} GiB of disk free" + "".join(f"; {row}" for row in statements))


@contextlib.contextmanager
def cluster(run, count, directory=None, settings=""):
    """Yields running nodes with a database `large`. Afterwards, checks their peak memory and kills them."""
    directory = directory or run.work
    config, saved_ports = directory / "node.toml", directory / "ports.json"
    config.write_text(f"[sql]\nbackup-dir = '{run.work}'\n{settings}")
    if not saved_ports.exists():
        saved_ports.write_text(json.dumps(free_ports(4 * count)))
    ports = json.loads(saved_ports.read_text())
    members = [f"127.0.0.1:{port}" for port in ports[::4][:3]]
    nodes = []
    for n in range(count):
        pd, sql, kv, status = ports[4 * n : 4 * n + 4]
        data = directory / f"node{n + 1}"
        command = [run.binary, "start", "--config", config, "--data-dir", data]
        command += ["--join", ",".join(members)] if count > 1 else []
        command += ["--pd-port", pd, "--sql-port", sql, "--kv-port", kv, "--status-port", status]
        nodes.append(Server(command + ["--memory-limit", f"{MEMORY_MIB}MiB"], data, sql, pd, status))

    try:
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_ready()
        wait_until("all replicas", lambda: is_replicated(nodes))
        nodes[0].query("CREATE DATABASE IF NOT EXISTS large", database="")
        progress(f"the nodes are ready in {directory}, on the ports {[node.port for node in nodes]}")
        with run.repeating(lambda: show_status(nodes), INTERVAL_SECONDS):
            yield nodes
    finally:
        down = [node for node in nodes if node.process and node.process.poll() is not None]
        for node in nodes:
            node.stop(kill=True)
        for node in down:
            run.check(False, f"{node.directory.name} is down:\n{node.log.read_text(errors='replace')[-2000:]}")
        peak_mib = max(node.peak_mib for node in nodes)
        run.report("peak memory of a node", "MiB", peak_mib)
        run.check(peak_mib < 0.9 * MEMORY_MIB, "a node has reached 90 % of its memory limit")


def create_sequence(connection):
    query(connection, "CREATE TABLE IF NOT EXISTS seq (n INT PRIMARY KEY)")
    query(connection, "INSERT IGNORE INTO seq VALUES " + ",".join(f"({n + 1})" for n in range(BATCH_ROWS)))


def last_id(server):
    return server.query("SELECT MAX(id) FROM sbtest1")[0][0] or 0


def has_index(server, name):
    return any(row[2] == name for row in server.query("SHOW INDEX FROM sbtest1"))


def insert_rows(server, rows):
    """Fills sysbench's table, with `k = CRC32(id) % rows`, or continues to. Returns the seconds that the inserts take."""
    with server.connect() as connection:
        create_sequence(connection)
        query(
            connection,
            "CREATE TABLE IF NOT EXISTS sbtest1 (id INT PRIMARY KEY AUTO_INCREMENT, k INT NOT NULL, c CHAR(120) NOT NULL,"
            " pad CHAR(60) NOT NULL)",
        )
        seconds = 0
        for base in range(last_id(server), rows, BATCH_ROWS):
            seconds += timed(
                connection,
                f"INSERT INTO sbtest1 SELECT id, CRC32(id) % {rows},"
                " CONCAT(SHA1(id), ' was ordered by customer ', n, ' and will be sent by standard delivery'),"
                f" CONCAT('user', id, '@example.org') FROM (SELECT n, n + {base} AS id FROM seq) ids WHERE id <= {rows}",
            )
            if (base + BATCH_ROWS) % 1_000_000 == 0:
                progress(f"{server.directory.name} has {base + BATCH_ROWS:,} rows after {seconds:.0f} s")
    return seconds


def load(run, node, rows, adds_index=True):
    """Loads the table as sysbench does: first the rows, and then the index. Continues an interrupted load."""
    if seconds := insert_rows(node, rows):
        run.report("load, rows", "s", seconds)
    if adds_index and not has_index(node, "k"):
        run.report("load, index", "s", timed(node.connect(), "ALTER TABLE sbtest1 ADD INDEX k (k)"))


def require_rows(node, rows):
    if (found := last_id(node)) != rows:
        raise RuntimeError(f"the table has {found:,} rows instead of {rows:,}")


def checksum(server):
    """Returns the number of rows, the sum of `k` and a hash of all columns."""
    return server.query("SELECT COUNT(*), SUM(k), BIT_XOR(CRC32(CONCAT_WS('#', id, k, c, pad))) FROM sbtest1")[0]
