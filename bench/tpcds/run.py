"""Loads TPC-DS into Rutile, and times its queries beside DuckDB, which also generates the data and checks the results.

The tables have primary keys and no other indexes. The result cache is off, and the faster of two runs counts. The
times of the queries go to standard error. Standard output has the name of each system and its geometric mean in
milliseconds, separated by a tab.
"""

import argparse
import decimal
import math
import re
import statistics
import sys
import time
from pathlib import Path

import duckdb
import duckdb_extensions
import pymysql
import sqlglot
from sqlglot import exp

# The primary keys of the fact tables (TPC-DS, clause 2.3). That of a dimension is its first column.
FACT_KEYS = {
    "store_sales": "ss_item_sk, ss_ticket_number",
    "store_returns": "sr_item_sk, sr_ticket_number",
    "catalog_sales": "cs_item_sk, cs_order_number",
    "catalog_returns": "cr_item_sk, cr_order_number",
    "web_sales": "ws_item_sk, ws_order_number",
    "web_returns": "wr_item_sk, wr_order_number",
    "inventory": "inv_date_sk, inv_item_sk, inv_warehouse_sk",
}
RUNS = 2


def open_reference(path, scale):
    """Opens the DuckDB database, and generates its data on first use."""
    duckdb_extensions.import_extension("tpcds")
    reference = duckdb.connect(path)
    reference.execute("LOAD tpcds; SET default_null_order = 'nulls_first_on_asc_last_on_desc'")
    if not reference.sql("SHOW TABLES").fetchall():
        reference.execute(f"CALL dsdgen(sf = {scale})")
    return reference


def load(reference, cursor, file):
    cursor.execute("SET GLOBAL local_infile = ON")
    # DuckDB compares strings by their bytes.
    cursor.execute("CREATE DATABASE tpcds COLLATE utf8mb4_0900_bin")
    cursor.execute("USE tpcds")
    for (table,) in reference.sql("SHOW TABLES").fetchall():
        columns = reference.sql(f"DESCRIBE {table}").fetchall()
        definitions = ", ".join(f"{name} {kind.replace('VARCHAR', 'VARCHAR(200)')}" for name, kind, *_ in columns)
        key = FACT_KEYS.get(table, columns[0][0])
        options = r"DELIMITER '\t', HEADER false, NULLSTR '\N', QUOTE ''"
        reference.execute(f"COPY (FROM {table} ORDER BY {key}) TO '{file}' ({options})")
        cursor.execute(f"CREATE TABLE {table} ({definitions}, PRIMARY KEY ({key}))")
        cursor.execute(f"LOAD DATA LOCAL INFILE '{file}' INTO TABLE {table}")
        cursor.execute(f"ANALYZE TABLE {table}")
    file.unlink()


def translate(query):
    """Returns the same query for DuckDB and for MySQL. MySQL has no full outer join, so both get a left join."""
    query = query.replace("FULL OUTER JOIN", "LEFT JOIN").replace("CATALOG", "catalog")
    # MySQL accepts an unqualified asterisk only as the first item.
    query = re.sub(r",\s*\*\s+FROM (\w+)", r", \1.* FROM \1", query)
    tree = sqlglot.parse_one(query, "duckdb")
    for key in tree.find_all(exp.Ordered):
        key.set("nulls_first", not key.args.get("desc"))
    for number, derived in enumerate(tree.find_all(exp.Subquery)):
        if not derived.alias and isinstance(derived.parent, (exp.From, exp.Join)):
            derived.set("alias", exp.TableAlias(this=exp.to_identifier(f"derived_{number}")))
    return tree.sql("duckdb"), re.sub(r"ROLLUP \(([^()]*)\)", r"\1 WITH ROLLUP", tree.sql("mysql"))


def is_number(value):
    return isinstance(value, (int, float, decimal.Decimal))


def are_close(left, right):
    """Compares two values. A quotient has fewer decimals in MySQL."""
    if is_number(left) and is_number(right):
        return math.isclose(left, right, rel_tol=2e-3, abs_tol=0.011)
    return str(left) == str(right)


def have_same_rows(left, right):
    """Compares two results in their own order, or else sorted, because rows may tie."""

    def sort_key(row):
        return [f"{value:020.1f}" if is_number(value) else str(value) for value in row]

    def match(first, second):
        return all(all(map(are_close, one, other)) for one, other in zip(first, second))

    return len(left) == len(right) and (match(left, right) or match(sorted(left, key=sort_key), sorted(right, key=sort_key)))


def measure(executor, query):
    """Returns the milliseconds of the fastest run, and the rows."""
    times = []
    for _ in range(RUNS):
        start = time.perf_counter()
        executor.execute(query)
        rows = executor.fetchall()
        times.append((time.perf_counter() - start) * 1000)
    return min(times), rows


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--scale", type=float, required=True)
    parser.add_argument("--data", required=True, help="the DuckDB database, which is kept")
    parser.add_argument("--dir", type=Path, required=True, help="a directory for temporary files")
    parser.add_argument("--queries", type=lambda text: [int(number) for number in text.split(",")])
    options = parser.parse_args()

    reference = open_reference(options.data, options.scale)
    cursor = pymysql.connect(host="127.0.0.1", port=options.port, user="root", autocommit=True, local_infile=True).cursor()
    load(reference, cursor, options.dir / "rows.tsv")
    cursor.execute("SET rutile_result_cache = OFF")
    times, wrong = {"Rutile": [], "DuckDB": []}, []
    for number, query in reference.sql("FROM tpcds_queries()").fetchall():
        if options.queries and number not in options.queries:
            continue
        for_duckdb, for_mysql = translate(query)
        reference_ms, expected = measure(reference, for_duckdb)
        own_ms, rows = measure(cursor, for_mysql)
        times["Rutile"].append(own_ms)
        times["DuckDB"].append(reference_ms)
        if not have_same_rows(rows, expected):
            wrong.append(number)
        print(f"query {number:2}: Rutile {own_ms:6.0f} ms, DuckDB {reference_ms:6.0f} ms", file=sys.stderr)
    for name, milliseconds in times.items():
        print(f"{name}\t{statistics.geometric_mean(milliseconds):.0f}")
    if wrong:
        sys.exit(f"the results of these queries differ: {wrong}")


if __name__ == "__main__":
    main()
