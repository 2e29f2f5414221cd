"""One node serves a table whose files are kept out of the page cache."""

import contextlib
import os
import random
import re
import statistics
import subprocess
import time

from harness import INTERVAL_SECONDS, checksum, cluster, has_index, load, progress, require_disk, require_rows, spawn, timed
from harness import wait_until


def evict(directory):
    for parent, _, names in os.walk(directory):
        for name in names:
            if name.endswith(".sst"):
                with contextlib.suppress(FileNotFoundError), open(os.path.join(parent, name), "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def sysbench(run, node, rows, threads):
    """Runs mixed traffic during the block. Yields its process, and a list of the rate and the p99 of each interval."""
    command = ["sysbench", "oltp_read_write", "--db-driver=mysql", "--mysql-host=127.0.0.1", f"--mysql-port={node.port}"]
    command += ["--mysql-user=root", "--mysql-db=large", f"--table-size={rows}", f"--threads={threads}", "--time=0"]
    command += ["--rand-type=uniform", "--percentile=99", f"--report-interval={INTERVAL_SECONDS}", "run"]
    intervals = []
    process = subprocess.Popen(["stdbuf", "-oL", *command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def follow():
        for line in process.stdout:
            if found := re.search(r"tps: ([\d.]+).*99%\): ([\d.]+)", line):
                intervals.append((float(found[1]), float(found[2])))
            if found or "FATAL" in line:
                progress(line.rstrip())

    output = spawn(follow)
    try:
        yield process, intervals
        run.check(process.poll() is None, "sysbench has failed")
    finally:
        process.kill()
        process.wait()
    output.result()
    # A commit that was under way must not change the rows during the next step.
    active = "SELECT id FROM information_schema.processlist WHERE db = 'large' AND command != 'Sleep'"
    with run.attempt("sysbench"):
        wait_until("the last statements of sysbench", lambda: not node.query(active, database=""), 120)


def traffic(run, node, rows):
    def aggregate():
        first = random.randrange(rows - rows // 100)
        node.query(f"SELECT SUM(k), MAX(c) FROM sbtest1 WHERE id BETWEEN {first} AND {first + rows // 100}")

    seconds = max(run.size("LARGE_TRAFFIC_SECONDS", 300, 3600), INTERVAL_SECONDS)
    read_before = node.counter("io", "read_bytes")
    with sysbench(run, node, rows, 16) as (process, intervals), run.repeating(aggregate, INTERVAL_SECONDS / 2):
        while len(intervals) <= seconds // INTERVAL_SECONDS and process.poll() is None:
            time.sleep(0.5)
    # The first interval warms the caches.
    rates, p99s = zip(*intervals[1:])
    read_bytes = node.counter("io", "read_bytes") - read_before
    run.report("traffic", "txn/s", statistics.mean(rates))
    run.report("traffic, read from the disk", "MiB", read_bytes / 2**20)
    run.report("p99 of the median interval", "ms", statistics.median(p99s))
    run.report("p99 of the worst interval", "ms", max(p99s))
    run.report_ratio("worst p99 relative to the median", max(p99s) / statistics.median(p99s), 3)
    run.check(min(rates) > 0, "an interval had no transaction")
    run.check(read_bytes > 0 or not run.is_full, "nothing was read from a disk")


def beside_traffic(run, node, rows, what, statement):
    with sysbench(run, node, rows, 4) as (_, intervals):
        run.report(what, "s", timed(node.connect(), statement))
    if intervals:
        run.report(f"worst p99 beside {what}", "ms", max(p99 for _, p99 in intervals))


def load_table(run, node, rows):
    load(run, node, rows)
    run.report("ANALYZE", "s", timed(node.connect(), "ANALYZE TABLE sbtest1"))
    run.report("data directory", "MiB", node.disk_mib())


def add_index(run, node, rows):
    # An earlier run in LARGE_DIR may have left it.
    if has_index(node, "pad"):
        node.query("ALTER TABLE sbtest1 DROP INDEX pad")
    beside_traffic(run, node, rows, "ADD INDEX", "ALTER TABLE sbtest1 ADD INDEX pad (pad)")
    sums = "(SELECT CONCAT(COUNT(*), ' ', BIT_XOR(CRC32(CONCAT(id, pad)))) FROM sbtest1 FORCE INDEX ({}))"
    ((indexed, stored),) = node.query(f"SELECT {sums.format('pad')}, {sums.format('PRIMARY')}")
    run.check(indexed == stored, "the new index differs from the table")


def back_up(run, node, rows):
    beside_traffic(run, node, rows, "BACKUP", f"BACKUP DATABASE large TO 'file://{run.work}/backup' KEEP_VERSIONS = 0 HOUR")


def restart(run, node, _rows):
    before = checksum(node)
    run.report("start", "s", node.restart())
    run.check(checksum(node) == before, "the restart has changed the rows")


def measure(run):
    rows = run.size("LARGE_ROWS", 5_000_000, 50_000_000)
    run.title = f"Table of {rows:,} rows"
    actions = {"traffic": traffic, "index": add_index, "backup": back_up, "restart": restart}
    steps = run.steps("load", *actions)
    directory = run.directory()
    if not (directory / "node1").exists():
        require_disk(directory, 500 * rows)
    with cluster(run, 1, directory) as (node,), run.repeating(lambda: evict(node.directory), 0.5):
        if "load" in steps:
            with run.step("load", [node]):
                load_table(run, node, rows)
        require_rows(node, rows)
        for name, action in actions.items():
            if name in steps:
                with run.step(name, [node]):
                    action(run, node, rows)
