"""One node serves a table whose files are kept out of the page cache."""

import contextlib
import os
import random
import re
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from harness import INTERVAL_SECONDS, checksum, cluster, load, repeating, require_disk, timed


def evict(directory):
    for parent, _, names in os.walk(directory):
        for name in names:
            if name.endswith(".sst"):
                with contextlib.suppress(FileNotFoundError), open(os.path.join(parent, name), "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def sysbench(node, rows, threads):
    """Runs mixed traffic during the block. Yields a list that then holds the rate and the p99 of each interval."""
    command = ["sysbench", "oltp_read_write", "--db-driver=mysql", "--mysql-host=127.0.0.1", f"--mysql-port={node.port}"]
    command += ["--mysql-user=root", "--mysql-db=large", f"--table-size={rows}", f"--threads={threads}", "--time=0"]
    command += ["--rand-type=uniform", "--percentile=99", f"--report-interval={INTERVAL_SECONDS}", "run"]
    intervals = []
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(["stdbuf", "-oL", *command], stdout=output, stderr=output)
        try:
            yield intervals
            has_exited = process.poll() is not None
        finally:
            process.kill()
            process.wait()
        output.seek(0)
        text = output.read()
    if has_exited:
        raise RuntimeError(f"sysbench has failed: {text[-500:]}")
    intervals += [(float(rate), float(p99)) for rate, p99 in re.findall(r"tps: ([\d.]+).*99%\): ([\d.]+)", text)]


def traffic(run, node, rows):
    def aggregate():
        first = random.randrange(rows - rows // 100)
        node.query(f"SELECT SUM(k), MAX(c) FROM sbtest1 WHERE id BETWEEN {first} AND {first + rows // 100}")

    seconds = max(run.size("LARGE_TRAFFIC_SECONDS", 300, 3600), INTERVAL_SECONDS)
    read_before = node.counter("io", "read_bytes")
    with sysbench(node, rows, 16) as intervals, repeating(aggregate, INTERVAL_SECONDS / 2):
        time.sleep(INTERVAL_SECONDS + seconds + 1)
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
    with sysbench(node, rows, 4) as intervals:
        run.report(what, "s", timed(node.connect(), statement))
    if intervals:
        run.report(f"worst p99 beside {what}", "ms", max(p99 for _, p99 in intervals))


def measure(run):
    rows = run.size("LARGE_ROWS", 5_000_000, 50_000_000)
    run.title = f"Table of {rows:,} rows"
    steps = run.steps("load", "traffic", "index", "backup", "restart")
    directory = Path(os.environ.get("LARGE_DIR") or run.work).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    if "load" in steps:
        require_disk(directory, 500 * rows)
    with cluster(run, 1, directory) as (node,), repeating(lambda: evict(node.directory), 0.2):
        if "load" in steps:
            run.report("load", "s", load(node.connect(), rows))
            run.report("ANALYZE", "s", timed(node.connect(), "ANALYZE TABLE sbtest1"))
            run.report("data directory", "MiB", node.disk_mib())
        if "traffic" in steps:
            traffic(run, node, rows)
        if "index" in steps:
            beside_traffic(run, node, rows, "ADD INDEX", "ALTER TABLE sbtest1 ADD INDEX pad (pad)")
            sums = "(SELECT CONCAT(COUNT(*), ' ', BIT_XOR(CRC32(CONCAT(id, pad)))) FROM sbtest1 FORCE INDEX ({}))"
            ((indexed, stored),) = node.query(f"SELECT {sums.format('pad')}, {sums.format('PRIMARY')}")
            run.check(indexed == stored, "the new index differs from the table")
        if "backup" in steps:
            backup = f"BACKUP DATABASE large TO 'file://{run.work}/backup' KEEP_VERSIONS = 0 HOUR"
            beside_traffic(run, node, rows, "BACKUP", backup)
        if "restart" in steps:
            before = checksum(node)
            run.report("start", "s", node.restart())
            run.check(checksum(node) == before, "the restart has changed the rows")
