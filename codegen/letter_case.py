#!/usr/bin/env python3
"""Extracts what UPPER and LOWER do in each collation from a running MySQL server.

Usage: codegen/letter_case.py HOST:PORT
Requires pymysql. Creates only a temporary table, in a database that is dropped afterwards.

Writes sql/types/src/text/collation/letter_case.txt; letter_case.rs in the same directory documents the format.
"""
import os, sys
import pymysql

OUT = os.path.join(os.path.dirname(__file__), "../sql/types/src/text/collation/letter_case.txt")
DB = "letter_case_observed"
# The blocks of the scripts that have letter case.
BLOCKS = [(0x20, 0x600), (0x10A0, 0x1400), (0x1C80, 0x2E00), (0xA640, 0xAC00), (0xFF00, 0xFF60), (0x10400, 0x10600),
          (0x10C80, 0x10D90), (0x118A0, 0x11900), (0x16E40, 0x16EE0), (0x1E900, 0x1E960)]


def mapping(cursor, charset, collation, function):
    """Returns the pairs of code points that the function changes."""
    char = f"convert(char(n using utf32) using {charset}) collate {collation}"
    cursor.execute(f"select n, hex(convert({function}({char}) using utf32)) changed from ch "
                   f"where hex(convert({char} using utf32)) = lpad(hex(n), 8, '0') "
                   "having changed <> lpad(hex(n), 8, '0') order by n")
    # MySQL loses a character whose UTF-8 encoding would become longer.
    return [(code, int(changed, 16) if changed else ord(getattr(chr(code), function)())) for code, changed in cursor]


def runs(pairs):
    """Formats pairs as runs of characters that are equally spaced and move by the same distance."""
    found = []
    for code, changed in pairs:
        if found:
            first, last, step, target = found[-1]
            if changed - code == target - first and code - last in ((1, 2) if first == last else (step,)):
                found[-1] = (first, code, code - last, target)
                continue
        found.append((code, code, 1, changed))
    return " ".join(":".join(f"{number:x}" for number in run) for run in found)


def main():
    host, port = sys.argv[1].rsplit(":", 1)
    cursor = pymysql.connect(host=host, port=int(port), user="root", autocommit=True).cursor()
    cursor.execute(f"create database if not exists {DB}")
    cursor.execute(f"use {DB}")
    cursor.execute("create temporary table ch (n int primary key)")
    cursor.executemany("insert into ch values (%s)", [code for block in BLOCKS for code in range(*block)])
    cursor.execute("select character_set_name, collation_name from information_schema.collations "
                   "where collation_name <> 'binary' order by id")
    tables = {}
    for charset, collation in cursor.fetchall():
        lines = tuple(runs(mapping(cursor, charset, collation, function)) for function in ("upper", "lower"))
        tables.setdefault(lines, []).append(collation)
    cursor.execute(f"drop database {DB}")
    with open(OUT, "w") as out:
        out.write("\n".join(f"{' '.join(names)}\n{upper}\n{lower}\n" for (upper, lower), names in tables.items()))


if __name__ == "__main__":
    main()
