#!/usr/bin/env python3
"""Extracts the number formats and the day and month names of each locale from a running MySQL server.

Usage: codegen/locales.py HOST:PORT
Requires pymysql. Does not modify the server.

Writes sql/types/src/locales.txt; sql/types/src/locale.rs documents the format.
"""
import os, sys
import pymysql

OUT = os.path.join(os.path.dirname(__file__), "../sql/types/src/locales.txt")
SAMPLE = 1234567890123.25


def main():
    host, port = sys.argv[1].rsplit(":", 1)
    cursor = pymysql.connect(host=host, port=int(port), user="root", charset="utf8mb4").cursor()

    def query_row(sql, *args):
        cursor.execute(sql, args)
        return cursor.fetchone()

    locales, names = [], []
    while True:
        try:
            cursor.execute(f"SET lc_time_names = {len(locales)}")
        except pymysql.MySQLError:
            break
        locale = query_row("SELECT @@lc_time_names")[0]
        number = query_row("SELECT FORMAT(%s, 2, %s)", SAMPLE, locale)[0]
        point, digits = number[-3], number[:-3]
        separator = next((c for c in digits if not c.isdigit()), "-")
        groups = "32" if digits.count(separator) > 4 else "33"
        months = [query_row("SELECT MONTHNAME(%s), DATE_FORMAT(%s, '%%b')", *[f"2020-{m:02}-01"] * 2) for m in range(1, 13)]
        days = [query_row("SELECT DAYNAME(%s), DATE_FORMAT(%s, '%%a')", *[f"2020-01-{d:02}"] * 2) for d in range(6, 13)]
        line = "|".join(name for pairs in (months, days) for full in (0, 1) for name in [pair[full] for pair in pairs])
        if line not in names:
            names.append(line)
        shown = {" ": "_", "\0": "0"}.get(separator, separator)
        locales.append(f"{locale} {point} {shown} {groups} {names.index(line)}")
    with open(OUT, "w") as file:
        file.write("\n".join(locales + [""] + names) + "\n")


main()
