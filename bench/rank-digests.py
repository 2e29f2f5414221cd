#!/usr/bin/env python3
"""Ranks an application's statements by the time that they lose on Rutile, compared with MySQL.

    export MYSQL_PEER=127.0.0.1:3306
    bench/rank-digests.py --reset 127.0.0.1:4000
    (run the same workload on both servers)
    bench/rank-digests.py --database shop 127.0.0.1:4000

The figures come from performance_schema.events_statements_summary_by_digest, so they exclude the network. A digest's
excess time is the difference between its mean times, multiplied by its executions on Rutile.

The script needs the mysql client, which takes a password from MYSQL_PWD or its option files.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass

SUMMARY = "performance_schema.events_statements_summary_by_digest"
PICOSECONDS_PER_MS = 1e9


@dataclass
class Totals:
    """The executions of one digest on one server."""

    text: str = ""
    count: int = 0
    time_ms: float = 0
    rows_examined: int = 0

    @property
    def mean_ms(self):
        return self.time_ms / self.count


def query(server, user, statement):
    """Runs a statement on the server at HOST:PORT, and returns its output lines."""
    host, _, port = server.rpartition(":")
    options = ["--protocol=tcp", "--default-character-set=utf8mb4", "--batch", "--raw", "--skip-column-names"]
    command = ["mysql", f"--host={host}", f"--port={port}", f"--user={user}", *options, "--execute", statement]
    result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if result.returncode != 0:
        sys.exit(f"The statement failed on {server}: {statement}")
    return [line.decode(errors="replace") for line in result.stdout.splitlines()]


def normalize(text):
    """Returns a key that is equal for a digest text on both servers. The hashes depend on the MySQL version."""
    return re.sub(r"[`\s]", "", text).rstrip(";").upper()


def read_summary(server, user, database):
    """Returns the totals of each normalized digest text, in one database or in all."""
    columns = "SCHEMA_NAME, DIGEST_TEXT, COUNT_STAR, SUM_TIMER_WAIT, SUM_ROWS_EXAMINED"
    digests = defaultdict(Totals)
    for line in query(server, user, f"SELECT JSON_ARRAY({columns}) FROM {SUMMARY} WHERE COUNT_STAR > 0"):
        schema, text, count, picoseconds, rows_examined = json.loads(line)
        if text is None:
            print(f"The summary of {server} is full: {count} statements have no digest.", file=sys.stderr)
        elif database in (None, schema):
            totals = digests[normalize(text)]
            totals.text = text
            totals.count += count
            totals.time_ms += picoseconds / PICOSECONDS_PER_MS
            totals.rows_examined += rows_examined
    return digests


def excess_ms(rutile, mysql):
    return (rutile.mean_ms - mysql.mean_ms) * rutile.count


def abbreviate(text, width):
    """Shortens a digest text for a table cell. The select list is dropped first."""
    text = text.replace("`", "").replace(" . ", ".").replace(" , ", ", ")
    if len(text) > width:
        text = re.sub(r"^SELECT .{20,}? FROM ", "SELECT … FROM ", text)
    if len(text) > width:
        text = text[: width - 1] + "…"
    return text.strip().replace("|", r"\|")


def print_row(*cells):
    print("| " + " | ".join(cells) + " |")


def print_ranking(pairs, width):
    """Prints a Markdown table with a row for each pair of Rutile's and MySQL's totals."""
    titles = ["Excess, ms", "Count", "Rutile, ms", "MySQL, ms", "Ratio", "Rows examined, Rutile / MySQL", "Statement"]
    print_row(*titles)
    print("|---" * len(titles) + "|")
    for rutile, mysql in pairs:
        print_row(
            f"{excess_ms(rutile, mysql):.1f}",
            str(rutile.count),
            f"{rutile.mean_ms:.3f}",
            f"{mysql.mean_ms:.3f}",
            f"{mysql.mean_ms / rutile.mean_ms:.2f}" if rutile.time_ms else "",
            " / ".join(f"{totals.rows_examined / totals.count:.0f}" for totals in (rutile, mysql)),
            f"`{abbreviate(rutile.text, width)}`",
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", help="HOST:PORT of the Rutile SQL server")
    parser.add_argument("--reset", action="store_true", help="empty the summaries of both servers, and exit")
    parser.add_argument("--database", help="rank only the statements that ran with this current database")
    parser.add_argument("--user", default="root", help="the account on both servers (default: root)")
    parser.add_argument("--top", type=int, default=20, help="number of digests to print (default: 20)")
    parser.add_argument("--width", type=int, default=100, help="maximum length of a statement (default: 100)")
    args = parser.parse_args()
    peer = os.environ.get("MYSQL_PEER") or parser.error("MYSQL_PEER must be the HOST:PORT of the MySQL server")
    if args.reset:
        for server in (args.server, peer):
            query(server, args.user, f"TRUNCATE TABLE {SUMMARY}")
        return

    on_rutile, on_mysql = (read_summary(server, args.user, args.database) for server in (args.server, peer))
    pairs = [(totals, on_mysql[key]) for key, totals in on_rutile.items() if key in on_mysql]
    if not pairs:
        sys.exit("No statement has run on both servers.")
    pairs.sort(key=lambda pair: excess_ms(*pair), reverse=True)
    print_ranking(pairs[: args.top], args.width)

    count = sum(rutile.count for rutile, _ in pairs)
    rutile_ms = sum(rutile.time_ms for rutile, _ in pairs)
    mysql_ms = sum(mysql.mean_ms * rutile.count for rutile, mysql in pairs)
    print(f"\nOn both servers: {len(pairs)} digests, {count} statements.", end=" ")
    print(f"Rutile {rutile_ms:.0f} ms, MySQL {mysql_ms:.0f} ms at the same counts; ratio {mysql_ms / rutile_ms:.2f}.")
    for name, own, other in (("Rutile", on_rutile, on_mysql), ("MySQL", on_mysql, on_rutile)):
        if unmatched := [totals.time_ms for key, totals in own.items() if key not in other]:
            print(f"Only on {name}: {len(unmatched)} digests, {sum(unmatched):.0f} ms.")


if __name__ == "__main__":
    main()
