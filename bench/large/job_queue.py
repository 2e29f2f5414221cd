"""Jobs pass through a queue table, whose deleted rows must not slow down its readers."""

import statistics
import time

from harness import INTERVAL_SECONDS, cluster, create_sequence, progress, query, timed

ROUND_JOBS = 1000
ROUND = (
    f"INSERT INTO job (state, due, body) SELECT 0, {{}} + n, REPEAT('x', 100) FROM seq WHERE n <= {ROUND_JOBS}",
    "UPDATE job SET state = 1 WHERE state = 0",
    "DELETE FROM job WHERE state = 1",
)
TAKE = (
    "BEGIN",
    "SELECT id INTO @id FROM {} WHERE state = 0 ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED",
    "DELETE FROM {} WHERE id = @id",
    "COMMIT",
    "SELECT COUNT(*) FROM {}",
)


def take_seconds(connection, table="job"):
    """Returns the median time to take one job and count the others."""
    query(connection, f"INSERT INTO {table} (state, due, body) SELECT 0, 9e12 + n, 'x' FROM seq WHERE n <= 20")
    statements = [statement.format(table) for statement in TAKE]
    return statistics.median(timed(connection, *statements) for _ in range(20))


def wear(connection, is_split):
    """Returns the time to take a job relative to a new table. The tables take turns, so that other load affects both.

    Any table that spans regions commits in two phases, so the new one is split too if `is_split`.
    """
    query(connection, "CREATE TABLE control LIKE job")
    if is_split:
        query(connection, "SPLIT TABLE control BY (0)")
    return statistics.median(take_seconds(connection) / take_seconds(connection, "control") for _ in range(9))


def measure(run):
    seconds = run.size("LARGE_QUEUE_SECONDS", 60, 7200)
    rate = run.size("LARGE_QUEUE_RATE", 1_000_000, 3000)
    run.title = f"Queue for {seconds:,} s"
    with cluster(run, 1) as (node,):
        connection = node.connect()
        create_sequence(connection)
        query(
            connection,
            "CREATE TABLE job (id BIGINT PRIMARY KEY AUTO_INCREMENT, state INT, due BIGINT, body VARCHAR(200), KEY (state, due))",
        )
        fresh, worn, rounds, disk_mib = take_seconds(connection), [], [], []
        start, jobs = time.monotonic(), 0
        for end in range(INTERVAL_SECONDS, seconds + INTERVAL_SECONDS, INTERVAL_SECONDS):
            times = []
            while time.monotonic() < start + min(end, seconds) or not times:
                times.append(timed(connection, *(statement.format(jobs) for statement in ROUND)))
                jobs += ROUND_JOBS
                time.sleep(max(start + jobs / rate - time.monotonic(), 0))
            rounds.append(statistics.median(times))
            worn.append(take_seconds(connection))
            disk_mib.append(node.disk_mib())
            progress(
                f"{jobs:,} jobs in {end} s; a round: {1000 * rounds[-1]:.1f} ms;"
                f" taking one: {1000 * worn[-1]:.2f} ms, new {1000 * fresh:.2f} ms; {disk_mib[-1]} MiB"
            )
        run.check(not query(connection, "SELECT id FROM job"), "jobs are left")
        run.report("throughput", "jobs/s", jobs / (time.monotonic() - start))
        run.report("taking a job, new table", "ms", 1000 * fresh)
        run.report("taking a job, worst interval", "ms", 1000 * max(worn))
        run.report("taking a job, last interval", "ms", 1000 * worn[-1])
        regions = len(query(connection, "SHOW TABLE job REGIONS"))
        run.report("the table", "regions", regions)
        run.report_ratio("taking a job at the end, relative to a new table", wear(connection, regions > 1), 2)
        run.report_ratio("a round in the last interval relative to the first", rounds[-1] / rounds[0], 2)
        run.report("data directory, peak", "MiB", max(disk_mib))
        run.report("data directory", "MiB", disk_mib[-1])
