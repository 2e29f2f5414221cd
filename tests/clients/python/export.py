"""Runs `rutile export`, reads its files with DuckDB, and compares them with the results of SQL queries.

Usage: export.py values SQL_PORT | snapshot SQL_PORT S3_PORT | interruptions SQL_PORT PD_PORT
"""

import json
import random
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import duckdb
import pymysql

PORT = int(sys.argv[2])
MANIFEST = "rutile-export.json"
AS_TEXT = "CAST({} AS CHAR)"

# A type, two of its values, the type that DuckDB must find, and optionally the SQL expression to compare with.
TYPES = [
    ("TINYINT", "-128", "127", "TINYINT"),
    ("TINYINT UNSIGNED", "0", "255", "UTINYINT"),
    ("SMALLINT", "-32768", "32767", "SMALLINT"),
    ("SMALLINT UNSIGNED", "0", "65535", "USMALLINT"),
    ("MEDIUMINT", "-8388608", "8388607", "INTEGER"),
    ("INT UNSIGNED", "0", "4294967295", "UINTEGER"),
    ("BIGINT", "-9223372036854775808", "9223372036854775807", "BIGINT"),
    ("BIGINT UNSIGNED", "0", "18446744073709551615", "UBIGINT"),
    ("YEAR", "1901", "2155", "USMALLINT"),
    ("BIT(64)", "b'101'", "0xFFFFFFFFFFFFFFFF", "UBIGINT", "CAST({} AS UNSIGNED)"),
    ("FLOAT", "1.5", "-0.25", "FLOAT"),
    ("DOUBLE", "0.1", "-1e300", "DOUBLE"),
    ("DECIMAL(5,2)", "-999.99", "0.01", "DECIMAL(5,2)"),
    ("DECIMAL(38,10)", "-" + "9" * 28 + "." + "9" * 10, "0", "DECIMAL(38,10)"),
    ("DECIMAL(65,30)", "-" + "9" * 35 + "." + "9" * 30, "0.5", "VARCHAR", AS_TEXT),
    ("DATE", "'1000-01-01'", "'9999-12-31'", "DATE"),
    ("DATETIME(6)", "'1969-12-31 23:59:59.999999'", "'9999-12-31 23:59:59.000001'", "TIMESTAMP"),
    ("TIMESTAMP(3) NULL", "'1970-01-02 00:00:00'", "'2024-02-29 03:00:00.125'", "TIMESTAMP WITH TIME ZONE"),
    ("TIME(6)", "'-838:59:59'", "'25:00:00.000001'", "VARCHAR", AS_TEXT),
    ("CHAR(5)", "''", "'a😀'", "VARCHAR"),
    ("VARCHAR(9) CHARACTER SET latin1", "'é€'", "'a '", "VARCHAR"),
    ("VARCHAR(9) CHARACTER SET utf16", "'😀'", "'ß'", "VARCHAR"),
    ("TEXT CHARACTER SET gbk", "'汉字'", "REPEAT('x', 60000)", "VARCHAR"),
    ("BINARY(3)", "0x00FF", "''", "BLOB"),
    ("LONGBLOB", "''", "REPEAT(0x80FF, 100000)", "BLOB"),
    ("ENUM('a', 'é')", "'é'", "'a'", "VARCHAR"),
    ("SET('a', 'b', 'c')", "''", "'c,a'", "VARCHAR"),
    ("JSON", """'{"b": [1, 2.5, null], "a": "é"}'""", "'null'", "VARCHAR"),
    ("GEOMETRY", "ST_GeomFromText('LINESTRING(0 0, 1 2)')", "ST_SRID(POINT(2, 48), 4326)", "BLOB"),
]


def session():
    cursor = pymysql.connect(host="127.0.0.1", port=PORT, user="root", autocommit=True).cursor()

    def run(*statements):
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall())

    run("SET time_zone = '+00:00'", "CREATE DATABASE IF NOT EXISTS d", "USE d")
    return run


def numbers(hundreds):
    """Returns a derived table whose column `id` counts from 0."""
    digits = "WITH RECURSIVE r AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 499)"
    return f"({digits} SELECT a.n * 100 + b.n AS id FROM r a, r b WHERE a.n < {hundreds} AND b.n < 100) numbers"


def start(place, *options):
    url = place if ":" in place else Path(place).absolute().as_uri()
    command = ["rutile", "export", "--server", f"127.0.0.1:{PORT}", url, *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8")


def finish(process):
    output = process.communicate()[0]
    assert process.returncode == 0, output
    return output


def export(place, *options):
    return finish(start(place, "--format", "parquet", *options))


def fails(process, words):
    output = process.communicate()[0]
    assert process.returncode != 0 and words in output, (words, output)


def wait_until(description, condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.02)


def manifest(place):
    """Reads a manifest, and checks that it describes exactly the files that exist."""
    contents = json.loads(Path(place, MANIFEST).read_bytes())
    listed = {file["path"]: file["bytes"] for table in contents["tables"] for file in table["files"]}
    files = [path for path in Path(place).rglob("*") if path.is_file() and path.name != MANIFEST]
    assert listed == {str(path.relative_to(place)): path.stat().st_size for path in files}, (listed, files)
    return contents


def source(place, name):
    """Returns the FROM item with which DuckDB reads a table."""
    (table,) = [table for table in manifest(place)["tables"] if table["table"] == name]
    files = f"read_parquet({[place + '/' + file['path'] for file in table['files']]})"
    assert duck(f"SELECT COUNT(*) FROM {files}") == [(table["rows"],)]
    return files


def duck(query):
    return duckdb.sql(query).fetchall()


def same(exported, expected, subject):
    assert exported == expected, f"{subject}: {str(exported)[:1000]} instead of {str(expected)[:1000]}"


def values():
    sql = session()
    columns = ", ".join(f"c{n} {kind[0]}" for n, kind in enumerate(TYPES))
    first, second = (", ".join(kind[row] for kind in TYPES) for row in (1, 2))
    sql(
        f"CREATE TABLE kinds (id INT PRIMARY KEY, {columns}, v VECTOR(3))",
        "SET time_zone = '+05:00'",
        f"INSERT INTO kinds VALUES (1, {first}, STRING_TO_VECTOR('[1.5, -2, 0]')), (2, {second}, NULL)",
        "INSERT INTO kinds (id) VALUES (-3)",
        "SET time_zone = '+00:00'",
        "CREATE TABLE vacant LIKE kinds",
        """CREATE TABLE derived (k VARCHAR(9) PRIMARY KEY, gone INT, n INT, twice INT AS (n * 2) VIRTUAL,
            thrice INT AS (n * 3) STORED, unseen INT DEFAULT 5 INVISIBLE, KEY ((n + 1)))""",
        "INSERT INTO derived (k, gone, n) VALUES ('A', 9, 1), ('b', 9, NULL)",
        "ALTER TABLE derived DROP gone",
        "ALTER TABLE derived ADD later VARCHAR(9) NOT NULL DEFAULT 'default'",
        """CREATE TABLE `odd/é.*` (id INT) PARTITION BY RANGE (id)
            (PARTITION a VALUES LESS THAN (0), PARTITION b VALUES LESS THAN (5), PARTITION c VALUES LESS THAN (9))""",
        "INSERT INTO `odd/é.*` VALUES (1), (1), (7)",
        "CREATE VIEW seen AS SELECT 1 AS one",
        "SET sql_mode = 'ALLOW_INVALID_DATES'",
        "CREATE TABLE dates (id INT PRIMARY KEY, d DATE NOT NULL, t DATETIME NOT NULL, s TIMESTAMP NULL)",
        """INSERT INTO dates VALUES (1, '0000-00-00', '2024-00-01 10:00:00', '0000-00-00 00:00:00'),
            (2, '2023-02-30', '2024-01-01 10:00:00', NULL)""",
    )
    output = export("all")
    assert "dates of d.dates were written as NULL" in output and "2 in d, 1 in t, 1 in s" in output, output
    (dates,) = [table["columns"] for table in manifest("all")["tables"] if table["table"] == "dates"]
    found = [(column["nullable"], column["invalid_dates"]) for column in dates]
    same(found, [(False, 0), (True, 2), (True, 1), (True, 1)], "columns with invalid dates")
    names = sorted(table["table"] for table in manifest("all")["tables"])
    same(names, ["dates", "derived", "kinds", "odd/é.*", "vacant"], "tables")

    types = ["INTEGER", *(kind[3] for kind in TYPES), "FLOAT[]"]
    for table in ["kinds", "vacant"]:
        same([column[1] for column in duck(f"DESCRIBE SELECT * FROM {source('all', table)}")], types, table)
    kinds = source("all", "kinds")
    for n, (name, _, _, found, *expression) in enumerate(TYPES):
        column = f"c{n} AT TIME ZONE 'UTC'" if found.endswith("ZONE") else f"c{n}"
        expected = sql(f"SELECT id, {(expression or ['{}'])[0].format(f'c{n}')} FROM kinds ORDER BY id")
        same(duck(f"SELECT id, {column} FROM {kinds} ORDER BY id"), expected, name)
    same(duck(f"SELECT v FROM {kinds} ORDER BY id"), [(None,), ([1.5, -2, 0],), (None,)], "VECTOR")
    expected = sql("SELECT k, n, twice, thrice, unseen, later FROM derived ORDER BY k")
    same(duck(f"SELECT * FROM {source('all', 'derived')} ORDER BY k"), expected, "derived")
    same(duck(f"SELECT * FROM {source('all', 'odd/é.*')} ORDER BY id"), [(1,), (1,), (7,)], "partitions")

    counts = duck(f"SELECT COUNT(d), COUNT(t), COUNT(s) FROM {source('all', 'dates')}")
    same(counts, [(0, 1, 0)], "valid dates")
    assert "warning" not in export("texts", "--table", "d.dates", "--dates-as-text")
    expected = sql("SELECT id, CAST(d AS CHAR), CAST(t AS CHAR), CAST(s AS CHAR) FROM dates ORDER BY id")
    same(duck(f"SELECT * FROM {source('texts', 'dates')} ORDER BY id"), expected, "dates as text")

    fails(start("all"), "is not empty")
    fails(start("bad", "--format", "csv"), "parquet")
    fails(start("bad", "--database", "missing"), "Unknown database 'missing'")
    fails(start("bad", "--table", "d.kinds,d.missing"), "'d.missing' doesn't exist")
    fails(start("bad", "--table", "d.seen"), "is not BASE TABLE")
    fails(start("ftp://host/directory"), "Export: the location must be")
    for moment in ["yesterday", "2001-01-01 00:00:00", "2037-01-01 00:00:00"]:
        fails(start("bad", "--as-of", moment), "invalid as of timestamp")
    sql("CREATE USER analyst")
    fails(start("bad", "--user", "analyst"), "Access denied")
    assert not Path("bad").exists()
    sql("GRANT BACKUP_ADMIN, SELECT, FILE ON *.* TO analyst")
    export("granted", "--user", "analyst", "--database", "d")


def snapshot():
    sql = session()
    sql(
        "CREATE TABLE account (id INT PRIMARY KEY, balance INT, filler VARBINARY(500)) PARTITION BY HASH (id) PARTITIONS 3",
        f"INSERT INTO account SELECT id, 0, RANDOM_BYTES(500) FROM {numbers(50)}",
        "CREATE TABLE transfer (id INT AUTO_INCREMENT PRIMARY KEY, payer INT, payee INT)",
    )
    stop = threading.Event()

    def write():
        writer = session()
        while not stop.is_set():
            payer, payee = random.sample(range(5000), 2)
            writer(
                "BEGIN",
                f"UPDATE account SET balance = balance - 1 WHERE id = {payer}",
                f"UPDATE account SET balance = balance + 1 WHERE id = {payee}",
                f"INSERT INTO transfer (payer, payee) VALUES ({payer}, {payee})",
                "COMMIT",
            )

    def transfers():
        return sql("SELECT COUNT(*) FROM transfer")[0][0]

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            wait_until("the writer has started", lambda: writing.done() or transfers() > 0)
            before = transfers()
            export("live", "--database", "d", "--jobs", "3", "--rate-limit", "1")
            after = transfers()
            wait_until("the writer has gone on", lambda: writing.done() or transfers() > after)
        finally:
            stop.set()
        writing.result()
    assert duck(f"SELECT COUNT(*) FROM {source('live', 'transfer')}")[0][0] >= before
    same(duck(f"SELECT SUM(balance) FROM {source('live', 'account')}"), [(0,)], "balances")

    moment = manifest("live")["as_of_utc"]
    sql(f"START TRANSACTION READ ONLY AS OF TIMESTAMP '{moment}'")
    expected = {table: sql(f"SELECT * FROM {table} ORDER BY id") for table in ["account", "transfer"]}
    sql("COMMIT", "ALTER TABLE account DROP filler", "DROP TABLE transfer")

    endpoint = f"http://127.0.0.1:{sys.argv[3]}"
    url = f"s3://exports/past?endpoint={endpoint}&access-key=a&secret-access-key=b"
    s3 = boto3.client(
        "s3", endpoint_url=endpoint, region_name="us-east-1", aws_access_key_id="a", aws_secret_access_key="b"
    )
    export(url, "--as-of", moment)
    fails(start(url), "is not empty")
    for item in s3.list_objects_v2(Bucket="exports")["Contents"]:
        Path(item["Key"]).parent.mkdir(parents=True, exist_ok=True)
        Path(item["Key"]).write_bytes(s3.get_object(Bucket="exports", Key=item["Key"])["Body"].read())
    for place in ["live", "past"]:
        for table, rows in expected.items():
            same(duck(f"SELECT * FROM {source(place, table)} ORDER BY id"), rows, f"{table} in {place}")


def interruptions():
    sql = session()
    sql(
        "CREATE TABLE big (id INT PRIMARY KEY, filler VARBINARY(1024))",
        f"INSERT INTO big SELECT id, RANDOM_BYTES(1024) FROM {numbers(240)}",
        "CREATE TABLE changed (id INT PRIMARY KEY)",
        "CREATE TABLE dropped (id INT PRIMARY KEY)",
        "INSERT INTO changed VALUES (1), (2)",
        "INSERT INTO dropped VALUES (1), (2)",
    )

    def holds_back_gc():
        report = subprocess.check_output(["rutile", "ctl", "--pd", f"127.0.0.1:{sys.argv[3]}", "gc"], text=True)
        return any(line.startswith("export\t") for line in report.splitlines())

    process = start("stopped", "--rate-limit", "1")
    wait_until("the export has started", lambda: any(Path("stopped").glob("*")))
    wait_until("the export holds back GC", holds_back_gc)
    process.send_signal(signal.SIGTERM)
    fails(process, "interrupted")
    wait_until("the statement has ended", lambda: sql("SHOW EXPORTS")[0][1] != "running")
    wait_until("the hold is released", lambda: not holds_back_gc())
    assert any(Path("stopped").glob("rutile-export.incomplete.*")) and not Path("stopped", MANIFEST).exists()
    fails(start("stopped"), "is not empty")

    # The small tables are read last, several GC life times after they have changed.
    process = start("slow", "--rate-limit", "4", "--jobs", "1")
    wait_until("the export has started", lambda: any(Path("slow").glob("*")))
    sql("DELETE FROM changed", "DROP TABLE dropped")
    finish(process)
    for table in ["changed", "dropped"]:
        same(duck(f"SELECT id FROM {source('slow', table)} ORDER BY id"), [(1,), (2,)], table)
    assert len(list(Path("slow/d/big").iterdir())) > 1, "the size of a file is not bounded"
    query = "SELECT id, filler FROM {} ORDER BY id"
    same(duck(query.format("'slow/d/big/*.parquet'")), sql(query.format("big")), "big")


{"values": values, "snapshot": snapshot, "interruptions": interruptions}[sys.argv[1]]()
