"""Three nodes with the binary log on hold a database, an account and a view for each tenant."""

import statistics
import subprocess
import time

from harness import INTERVAL_SECONDS, cluster, progress, query, require_disk, spawn, timed, wait_until

TENANT_TABLES = 50
# The first and the last tenants are created by one connection alone, and timed.
TIMED_TENANTS = 4
CLIENTS = 6
# Between the DDL jobs, the servers, the table definitions and the schema version.
CATALOG_SPLIT_KEYS = ["m/s", "m/t", "m/u"]
STATEMENTS = {
    "ADD COLUMN": "ALTER TABLE tenant{0}.t1 ADD extra INT",
    "columns of one table": "SELECT * FROM information_schema.columns WHERE table_schema = 'tenant{0}' AND table_name = 't2'",
    "foreign keys of one database": "SELECT * FROM information_schema.key_column_usage k"
    " JOIN information_schema.referential_constraints r USING (constraint_schema, constraint_name)"
    " WHERE k.table_schema = 'tenant{0}' AND r.constraint_schema = 'tenant{0}'",
}


def split_catalog(run, node):
    """Splits the catalog. While it is one region, DDL commits in one phase, which it cannot do in a large catalog."""

    def ctl(*words):
        command = [run.binary, "ctl", "--pd", f"127.0.0.1:{node.pd_port}", *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def region_of(key):
        return ctl("region", "key", key).splitlines()[1].split("\t")[0]

    ctl("operators", "add", "split", region_of("m/j"), *CATALOG_SPLIT_KEYS)
    wait_until("the split", lambda: region_of("m/j") != region_of("m/v"))


def create_tenants(node, tenants):
    """Returns the seconds of each CREATE TABLE with its first INSERT."""
    times = []
    with node.connect() as connection:
        for tenant in tenants:
            name = f"tenant{tenant}"
            timed(connection, f"CREATE DATABASE {name}", f"USE {name}", f"CREATE USER {name}", f"GRANT ALL ON {name}.* TO {name}")
            for n in range(TENANT_TABLES):
                parent = f", FOREIGN KEY (owner) REFERENCES t{n - 1} (id)" if n else ""
                create = (
                    f"CREATE TABLE t{n} (id BIGINT PRIMARY KEY AUTO_INCREMENT, owner BIGINT, name VARCHAR(80), body TEXT,"
                    f" state INT, created DATETIME, UNIQUE KEY (name), KEY (state, created){parent})"
                )
                times.append(timed(connection, create, f"INSERT INTO t{n} (name) VALUES ('a'), ('b')"))
            query(connection, "CREATE VIEW v AS SELECT id, name FROM t0")
    return times


def fill(run, node, tenants):
    """Creates tenants, and continues with the next one after an error."""
    for tenant in tenants:
        with run.attempt(f"tenant{tenant}"):
            seconds = statistics.mean(create_tenants(node, [tenant]))
            if tenant % 100 == 0:
                progress(f"about {tenant * TENANT_TABLES:,} tables; {1000 * seconds:.1f} ms each on {CLIENTS} connections")
        if not node.is_running():
            return


def idle_cpu_percent(nodes):
    """Returns the CPU use of the busiest node in the median of five intervals, since one may collect the garbage of the DDL."""
    percents = []
    for _ in range(5):
        before = [node.cpu_seconds() for node in nodes]
        time.sleep(INTERVAL_SECONDS / 2)
        percents.append(200 * max(node.cpu_seconds() - seconds for node, seconds in zip(nodes, before)) / INTERVAL_SECONDS)
    return statistics.median(percents)


def measure(run):
    tenants = max(run.size("LARGE_TABLES", 20_000, 200_000) // TENANT_TABLES, 2)
    tables, edge = tenants * TENANT_TABLES, min(TIMED_TENANTS, tenants // 2)
    run.title = f"{tables:,} tables"
    require_disk(run.work, 50_000 * tables)
    with cluster(run, 3) as nodes:
        split_catalog(run, nodes[0])
        nodes[0].query("SET GLOBAL rutile_binlog = ON")
        nodes[0].query("SET GLOBAL rutile_definitions_max_bytes = 2 << 30")
        start = time.monotonic()
        first = statistics.mean(create_tenants(nodes[0], range(edge)))
        run.report("CREATE TABLE and INSERT, the first", "ms", 1000 * first)
        middle = range(edge, tenants - edge)
        for client in [spawn(lambda n=n: fill(run, nodes[n % 3], middle[n::CLIENTS])) for n in range(CLIENTS)]:
            client.result()
        last = statistics.mean(create_tenants(nodes[0], range(tenants - edge, tenants)))
        run.report("creating all", "s", time.monotonic() - start)
        run.report("CREATE TABLE and INSERT, the last", "ms", 1000 * last)
        run.report_ratio("the last relative to the first", last / first, 1.5)

        connection, sample = nodes[0].connect(), range(min(tenants, 15))
        for what, statement in STATEMENTS.items():
            with run.attempt(what):
                run.report(what, "ms", 1000 * statistics.median(timed(connection, statement.format(n)) for n in sample))
        start = time.monotonic()
        for n in sample:
            nodes[0].query("SELECT * FROM v", database=f"tenant{n}", user=f"tenant{n}")
        run.report("login and first query", "ms", 1000 * (time.monotonic() - start) / len(sample))
        run.report("idle CPU of a node", "% of a core", idle_cpu_percent(nodes))

        with run.repeating(lambda: timed(connection, "CREATE TABLE passing (id INT PRIMARY KEY)", "DROP TABLE passing"), 0.1):
            run.report("start of a node beside DDL", "s", nodes[1].restart())
        count = "SELECT COUNT(*) FROM information_schema.tables WHERE table_schema LIKE 'tenant%'"
        for node in nodes:
            run.check(node.query(count)[0][0] == tables + tenants, f"{node.directory.name} lacks tables or views")
