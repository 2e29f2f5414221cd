"""Migrates random databases from MySQL to Rutile and back, and compares the two sides after every step.

A seed decides one round: its tables, keys, character sets, time zones, writes and schema changes. The round
takes them through the copy, the binary log, a cutover, the way back and the return. The comparison shares no
code with `rutile migrate verify`, and the two must agree, also on a difference that the round plants at its end.

Both servers must be disposable, and accept root without a password on 127.0.0.1. The program starts those whose
port is not given: MySQL with scripts/mysql.sh, and a playground of RUTILE_BIN.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time

import pymysql

RUTILE = os.environ.get("RUTILE_BIN", "rutile")
TIMEOUT_S = 180
REFUSALS_MAX = 8
# The position of this column in SHOW REPLICA STATUS.
REPLICA_SQL_RUNNING = 11
DATABASE = "migrated"
# The column by which statements select rows. No statement drops or changes it.
SELECTOR = "n"
CHARSETS = """armscii8 ascii big5 cp1250 cp1251 cp1256 cp1257 cp850 cp852 cp866 cp932 dec8 eucjpms euckr gb18030 gb2312
    gbk geostd8 greek hebrew hp8 keybcs2 koi8r koi8u latin1 latin2 latin5 latin7 macce macroman sjis swe7 tis620 ucs2
    ujis utf16 utf16le utf32 utf8mb3""".split()
CHARACTERS = "aAbB zZ09 ?%_'\"\\\t\n\r\0\x1a\x7f,:[]{}éÉßñŠłžøαΩжЯאعกあア漢字한€≒\u2028\ufffd😀"
ZONES = ["SYSTEM", "SYSTEM", "+00:00", "+05:45", "-09:30", "+14:00"]
MODES = ["DEFAULT", "DEFAULT", "'STRICT_ALL_TABLES'", "''", "'ALLOW_INVALID_DATES,NO_AUTO_VALUE_ON_ZERO'"]
INTEGER_BITS = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64}
TEXTS = ("char", "varchar", "tinytext", "text", "mediumtext", "longtext")
BINARIES = ("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob")
MEMBER_TYPES = ["ENUM('z', 'a', '2', 'é')", "ENUM('', '0', 'it''s')", "SET('b', 'a', '4', 'ß')", "SET('a', 'z', 'b', '')"]
# The strings that can be converted to other types, or nearly.
CONVERTIBLES = ["12", "-007", "1.5", "1e2", "a", "a,b", "2021-10-31", "2021-02-31", "2021-10-31 02:30:00", "[1.50]"]
# The defaults of a new column. {} stands for another column.
DEFAULTS = ["{}", "{} * 2", "{} / 7", "n + 1", "CONCAT({}, n)", "UPPER({})", "IFNULL({}, 3)", "JSON_ARRAY({})",
            "JSON_OBJECT()", "CURDATE()", "NOW() + INTERVAL 1 DAY", "UNIX_TIMESTAMP()", "'1.5'"]
# The strings that look like JSON values of other types.
LOOKALIKES = ["2020-01-02", "2020-01-02 03:04:05.000000", "03:04:05.000000", "base64:type15:/w==", "DATE ", "1.50"]

Column = collections.namedtuple("Column", "name kind definition charset is_nullable is_generated is_key")


class Finding(Exception):
    """A fault of the migration."""


class Server:
    def __init__(self, name, port):
        self.name = name
        self.port = port

    def connect(self):
        return pymysql.connect(host="127.0.0.1", port=self.port, user="root", autocommit=True, conv={})

    def query(self, *statements):
        """Runs statements in a new session, and returns the rows of the last."""
        with self.connect() as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchall()

    def tables(self):
        """Returns the columns of each table."""
        rows = self.query(
            "SELECT table_name, column_name, data_type, column_type, character_set_name, is_nullable, "
            "generation_expression, column_key FROM information_schema.columns "
            f"WHERE table_schema = '{DATABASE}' ORDER BY table_name, ordinal_position"
        )
        tables = collections.defaultdict(list)
        for row in rows:
            table, name, kind, definition, charset, nullable, expression, key = map(as_text, row)
            tables[table].append(Column(name, kind, definition, charset, nullable == "YES", bool(expression), bool(key)))
        return dict(tables)


def as_text(value):
    return value.decode() if isinstance(value, bytes) else value


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Finding(f"timed out waiting until {what}")
        time.sleep(0.05)


def quote(text):
    return "'" + pymysql.converters.escape_string(text) + "'"


def json_argument(column):
    """Returns a column for a JSON function. MySQL would store wide characters unconverted, which the copy refuses."""
    is_wide = column.charset in ("ucs2", "utf16", "utf16le", "utf32")
    return f"CONVERT({column.name} USING utf8mb4)" if is_wide else column.name


class Values:
    """Generates column types, and expressions of their values."""

    def __init__(self, rng):
        self.rng = rng
        # Whether text may have arbitrary bytes.
        self.is_dirty = False

    def charset(self):
        charset = self.rng.choice(["utf8mb4", "utf8mb4", "latin1", *self.rng.sample(CHARSETS, 3)])
        return f"CHARACTER SET {charset}" + self.rng.choice(["", "", f" COLLATE {charset}_bin"])

    def key_type(self):
        rng = self.rng
        precision = rng.randint(1, 65)
        return rng.choice(
            [
                rng.choice(list(INTEGER_BITS)) + rng.choice(["", " UNSIGNED"]),
                rng.choice(list(INTEGER_BITS)) + rng.choice(["", " UNSIGNED", " ZEROFILL"]),
                f"DECIMAL({precision}, {rng.randint(0, min(precision, 30))})",
                f"{rng.choice(['CHAR', 'VARCHAR'])}({rng.choice([4, 12, 100])}) {self.charset()}",
                f"VARCHAR({rng.choice([8, 70])}) {self.charset()}",
                f"{rng.choice(['BINARY', 'VARBINARY'])}({rng.choice([3, 16])})",
                f"{rng.choice(['DATETIME', 'TIMESTAMP', 'TIME'])}({rng.randint(0, 6)})",
                rng.choice(["DATE", "YEAR", f"BIT({rng.randint(1, 64)})", "DOUBLE", "FLOAT"]),
                rng.choice(MEMBER_TYPES),
            ]
        )

    def column_type(self):
        rng = self.rng
        others = [
            "JSON",
            "JSON",
            f"{rng.choice(TEXTS[2:])} {self.charset()}",
            rng.choice(BINARIES[2:]),
            rng.choice(["FLOAT", "DOUBLE", "FLOAT(9, 3)", "DOUBLE(20, 6)", "GEOMETRY"]),
        ]
        return self.key_type() if rng.random() < 0.55 else rng.choice(others)

    def text(self, length_max=6):
        return "".join(self.rng.choices(CHARACTERS, k=self.rng.randint(0, length_max)))

    def bytes(self, length_max):
        length = self.rng.randint(0, length_max)
        return "X'" + bytes(self.rng.choice([0, 32, 92, self.rng.randrange(256)]) for _ in range(length)).hex() + "'"

    def integer(self, bits, is_unsigned):
        low, high = (0, 2**bits - 1) if is_unsigned else (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)
        return str(self.rng.choice([low, high, self.rng.randint(low, high), self.rng.randint(0, min(high, 30))]))

    def decimal(self, precision, scale):
        def digits(count):
            return "".join(self.rng.choices(self.rng.choice(["0123456789", "09", "0"]), k=count))

        whole = digits(self.rng.randint(0, precision - scale)) or "0"
        return self.rng.choice(["", "-"]) + whole + ("." + digits(scale) if scale else "")

    def double(self, exponent_max=300):
        rng = self.rng
        edges = ["0e0", "-0e0", "1e0", "1e15", "123456789012345e0", "0.1e0", "1e-7"]
        scaled = f"{rng.uniform(-9, 9)!r}e{rng.randint(-exponent_max, exponent_max)}"
        return rng.choice([rng.choice(edges), f"{rng.randint(-999, 999)} / 7e0", scaled.replace("e-05e", "e")])

    def date(self):
        year = self.rng.choice([1, 1000, 1969, 2000, 2024, 9999])
        return f"{year:04}-{self.rng.randint(1, 12):02}-{self.rng.randint(1, 28):02}"

    def clock(self, hours_max=23):
        rng = self.rng
        fraction = rng.choice([0, 500000, rng.randrange(10**6)])
        return f"{rng.randint(0, hours_max):02}:{rng.randint(0, 59):02}:{rng.randint(0, 58):02}.{fraction:06}"

    def json_scalar(self, columns):
        rng = self.rng
        precision = rng.choice([4, 11, 30, 65])
        scale = rng.randint(0, min(precision, 30))
        choices = [
            quote(self.text()),
            quote(rng.choice(LOOKALIKES)),
            self.integer(rng.choice([8, 16, 32, 64]), False),
            f"CAST({self.integer(rng.choice([8, 32, 64]), True)} AS UNSIGNED)",
            self.double(),
            rng.choice(["19.90", "0.5", self.decimal(precision, scale)]),
            f"CAST({self.decimal(precision, scale)} AS DECIMAL({precision}, {scale}))",
            f"DATE'{self.date()}'",
            f"TIMESTAMP'{self.date()} {self.clock()}'",
            f"TIME'{rng.choice(['', '-'])}{self.clock(837)}'",
            self.bytes(rng.choice([3, 130])),
            rng.choice(["TRUE", "FALSE", "NULL", """CAST('[5000000000, -1, 2.5, {"": {}}, []]' AS JSON)"""]),
        ]
        return json_argument(rng.choice(columns)) if columns and rng.random() < 0.5 else rng.choice(choices)

    def json_value(self, columns, depth):
        rng = self.rng
        if depth == 0 or rng.random() < 0.45:
            return self.json_scalar(columns)
        parts = [self.json_value(columns, depth - 1) for _ in range(rng.randint(0, 4))]
        if rng.random() < 0.5:
            return f"JSON_ARRAY({', '.join(parts)})"
        names = rng.sample(["a", "b", "aa", "é", 'q":', "x y"], len(parts))
        return f"JSON_OBJECT({', '.join(f'{quote(name)}, {part}' for name, part in zip(names, parts))})"

    def document(self, columns):
        value = self.json_value(columns, 3)
        if self.rng.random() < 0.02:
            # MySQL has another format for a document of this size.
            return f"JSON_ARRAY(REPEAT('x', 70000), {value}, 70000)"
        return f"JSON_EXTRACT(JSON_ARRAY({value}), '$[0]')"

    def value(self, column, columns=()):
        """Returns an expression for a column. JSON may take its values from `columns`."""
        rng = self.rng
        kind = column.kind
        numbers = [int(number) for number in re.findall(r"\d+", column.definition)]
        if column.is_nullable and rng.random() < 0.12:
            return "NULL"
        if column.name in (SELECTOR, "parent", "id"):
            return str(rng.randint(0, 7 if column.name == SELECTOR else 40))
        if kind in INTEGER_BITS:
            return self.integer(INTEGER_BITS[kind], "unsigned" in column.definition)
        if kind in TEXTS and self.is_dirty and not column.is_key and not column.charset.startswith(("utf", "ucs")):
            return self.bytes(4)
        if kind in TEXTS:
            text = rng.choice(CONVERTIBLES) if rng.random() < 0.15 else self.text(min(numbers + [12]))
            # Only MySQL tells NUL from a space in this character set, so the job stops at a duplicate key.
            if column.charset == "tis620" and column.is_key:
                text = text.replace("\0", "0")
            # The same goes for the symbols and kana of this one.
            if column.charset == "big5" and column.is_key:
                text = "".join(c if c.isascii() or "\u4e00" <= c <= "\u9fff" else "0" for c in text)
            return f"CONVERT({quote(text)} USING {column.charset})"
        if kind in BINARIES:
            return self.bytes(min(numbers + [40]))
        if kind == "decimal":
            return self.decimal(*numbers)
        if kind in ("float", "double"):
            return self.double(4 if numbers else 30 if kind == "float" else 300)
        if kind in ("date", "datetime") and rng.random() < 0.1:
            return rng.choice(["'0000-00-00'", "'2020-00-00'", "'2021-02-31'"])
        if kind == "json":
            return self.document(columns)
        days = ["1970-01-02", "2021-03-28", "2021-10-31", "2024-07-01", "2038-01-18"]
        return {
            "date": quote(self.date()),
            "datetime": quote(f"{rng.choice([self.date(), *days])} {self.clock()}"),
            "timestamp": rng.choice([quote(f"{day} {self.clock(4)}") for day in days] + ["0", "NOW(6)"]),
            "time": quote(rng.choice(["", "-"]) + self.clock(rng.choice([0, 23, 837]))),
            "year": str(rng.choice([0, 1901, 2000, 2155, rng.randint(1901, 2155)])),
            "bit": self.integer(numbers[0] if kind == "bit" else 1, True),
            "enum": str(rng.choice([0, 1, 1, 2, 2, 3, 3])),
            "set": str(rng.randrange(16)),
            "geometry": rng.choice(["POINT(1.5, -2e10)", "ST_GeomFromText('LINESTRING(0 0, 1 9.25)', 4326)"]),
        }[kind]


class Workload:
    """Runs random statements on the side that has the writes. Many of them fail, which changes nothing."""

    def __init__(self, rng, log):
        self.rng = rng
        self.values = Values(rng)
        self.log = log
        self.names = 0
        self.server = None
        self.cursor = None

    def name(self, prefix):
        self.names += 1
        return f"{prefix}{self.names}"

    @contextlib.contextmanager
    def session(self, server):
        self.server = server
        with server.connect() as connection, connection.cursor() as self.cursor:
            self.log(f"-- on {server.name}")
            self.run(f"USE {DATABASE}")
            yield

    def run(self, statement):
        """Returns whether the statement has succeeded."""
        try:
            self.cursor.execute(statement)
            self.log(f"{statement};")
            return True
        except pymysql.MySQLError as error:
            if error.args[0] in (1064, 1290, 2006, 2013):
                raise Finding(f"{statement}: {error}") from error
            self.log(f"-- error {error.args[0]}: {statement!r}")
            return False

    def change_settings(self):
        rng = self.rng
        zone = rng.choice(ZONES)
        now = f"{rng.choice([1610000000, 1625000000])}.{rng.randrange(10**6):06}"
        self.run(f"SET time_zone = '{zone}', sql_mode = {rng.choice(MODES)}, timestamp = {now}")

    def column_definition(self):
        rng = self.rng
        column_type = self.values.column_type()
        options = ["NULL", "NULL"] if column_type == "GEOMETRY" else ["NULL", "NULL", "NOT NULL", "NULL INVISIBLE"]
        if match := re.match(r"(DATETIME|TIMESTAMP)(\(\d\))", column_type):
            options += [f"DEFAULT NOW{match[2]} ON UPDATE NOW{match[2]}", "DEFAULT '2021-07-01 02:30:00'"]
        return f"{self.name('c')} {column_type} {rng.choice(options)}"

    def create_table(self):
        rng = self.rng
        parts = [f"{SELECTOR} INT"] + [self.column_definition() for _ in range(rng.randint(1, 5))]
        keys = [self.name("k") for _ in range(rng.choice([1, 1, 2, 3]))]
        shape = rng.choice(["PRIMARY KEY", "PRIMARY KEY", "UNIQUE", "nullable", "counter", "none"])
        partitions = ""
        if shape == "counter":
            parts.append(f"{keys[0]} BIGINT AUTO_INCREMENT PRIMARY KEY")
            partitions = rng.choice(["", "", f"PARTITION BY HASH ({keys[0]}) PARTITIONS 3"])
        elif shape != "none":
            parts += [f"{key} {self.values.key_type()} {'NULL' if shape == 'nullable' else 'NOT NULL'}" for key in keys]
            parts.append(f"{'UNIQUE' if shape == 'nullable' else shape} ({', '.join(keys)})")
        if rng.random() < 0.4:
            parts.append(f"{self.name('u')} {self.values.key_type()} NULL UNIQUE")
        if rng.random() < 0.4:
            indexed = self.name("c")
            parts.append(f"{indexed} {self.values.key_type()} NULL")
            parts.append(f"{rng.choice(['INDEX', 'INDEX', 'UNIQUE'])} ({indexed}{rng.choice(['', ' DESC'])}, {SELECTOR})")
        if rng.random() < 0.3:
            parts.append(f"INDEX ({SELECTOR})")
        if rng.random() < 0.3:
            parts.append(f"{self.name('g')} BIGINT AS ({SELECTOR} * 3) {rng.choice(['STORED', 'VIRTUAL'])}")
        if rng.random() < 0.3 and not partitions:
            actions = f"ON DELETE {rng.choice(['CASCADE', 'SET NULL'])} ON UPDATE CASCADE"
            parts.append(f"parent INT, FOREIGN KEY (parent) REFERENCES parents (id) {actions}")
        rng.shuffle(parts)
        self.run(f"CREATE TABLE {self.name('t')} ({', '.join(parts)}) {partitions}")

    def insert(self, table, columns, verb="INSERT IGNORE", suffix=""):
        stored = [column for column in columns if not column.is_generated]
        rows = [", ".join(self.values.value(column) for column in stored) for _ in range(self.rng.randint(1, 6))]
        names = ", ".join(column.name for column in stored)
        self.run(f"{verb} INTO {table} ({names}) VALUES ({'), ('.join(rows)}){suffix}")

    def write(self, tables):
        rng = self.rng
        table = rng.choice(sorted(tables))
        columns = tables[table]
        target = rng.choice([column for column in columns if not column.is_generated])
        sources = [column for column in columns if column.kind != "geometry"]
        assignment = f"{target.name} = {self.values.value(target, sources)}"
        if target.kind == "json" and rng.random() < 0.4:
            change = rng.choice(["JSON_SET", "JSON_ARRAY_APPEND"])
            path = rng.choice(["$[0]", "$.a", "$"])
            assignment = f"{target.name} = {change}({target.name}, '{path}', {self.values.json_scalar(sources)})"
        condition = f"WHERE {SELECTOR} = {rng.randint(0, 7)}" + rng.choice(["", " LIMIT 1"])
        choice = rng.random()
        if choice < 0.25:
            self.insert(table, columns)
        elif choice < 0.32:
            self.insert(table, columns, "REPLACE")
        elif choice < 0.4:
            self.insert(table, columns, "INSERT", f" ON DUPLICATE KEY UPDATE {assignment}")
        elif choice < 0.45:
            # Rows without a key can be identical, or equal without being identical.
            names = ", ".join(column.name for column in columns if not column.is_generated)
            self.run(f"INSERT IGNORE INTO {table} ({names}) SELECT {names} FROM {table} {condition}")
        elif choice < 0.85:
            self.run(f"UPDATE IGNORE {table} SET {assignment} {condition}")
        elif choice < 0.9 and any(column.name == "parent" for column in columns):
            joined = f"parents p JOIN {table} c ON c.parent = p.id"
            self.run(f"DELETE p, c FROM {joined} WHERE p.{SELECTOR} = {rng.randint(0, 7)}")
        else:
            self.run(f"DELETE FROM {table} {condition}")

    def transaction(self, tables):
        self.run("BEGIN")
        for statement in ["SAVEPOINT s", self.rng.choice(["ROLLBACK TO s", "DO 0"])]:
            self.write(tables)
            self.run(statement)
        self.write(tables)
        self.run(self.rng.choice(["COMMIT", "COMMIT", "ROLLBACK"]))

    def related_type(self, column):
        """Returns a type to which a column's values can often be converted."""
        rng = self.rng
        text = f"{rng.choice(['VARCHAR(150)', 'TEXT'])} {self.values.charset()}"
        times = [f"{name}({rng.randint(0, 6)})" for name in ("DATETIME", "TIMESTAMP")]
        if column.kind in INTEGER_BITS or column.kind == "decimal":
            return rng.choice(["BIGINT", "DECIMAL(65, 10)", "DOUBLE", text])
        if column.kind in ("date", "datetime", "timestamp"):
            return rng.choice([*times, *times, "DATE", text])
        if column.kind in TEXTS or column.kind in ("enum", "set"):
            return rng.choice([text, text, "BLOB"])
        if column.kind in BINARIES:
            return rng.choice(["VARBINARY(200)", "BINARY(50)", "MEDIUMBLOB"])
        return {"json": "LONGTEXT", "time": f"TIME({rng.randint(0, 6)})", "bit": "BIGINT UNSIGNED"}.get(column.kind, "DOUBLE")

    def change_schema(self, tables):
        rng = self.rng
        table = rng.choice(sorted(set(tables) - {"parents"}) or ["none"])
        columns = [column for column in tables.get(table, []) if column.name not in (SELECTOR, "parent")]
        if not columns or rng.random() < 0.1:
            return self.create_table()
        column = rng.choice(columns)
        place = rng.choice(["", "FIRST", f"AFTER {column.name}"])
        new_type = self.related_type(column) if rng.random() < 0.6 else self.values.column_type()
        modify = f"MODIFY {column.name} {new_type} {'NULL' if column.is_nullable else 'NOT NULL'}"
        default = rng.choice(DEFAULTS)
        default = default.format(json_argument(column) if "JSON" in default else column.name)
        default_type = rng.choice(["JSON"] if "JSON" in default else ["TEXT", "BIGINT", new_type])
        alterations = [
            f"ADD {self.column_definition()} {place}",
            f"ADD {self.column_definition()} {place}",
            f"ADD {self.name('c')} {default_type} NULL DEFAULT ({default})",
            f"ADD {self.name('k')} BIGINT AUTO_INCREMENT {rng.choice(['PRIMARY KEY', 'UNIQUE'])}",
            f"DROP {column.name}",
            f"RENAME COLUMN {column.name} TO {self.name('c')}",
            modify,
            modify,
            modify + " FIRST",
            f"CONVERT TO {self.values.charset()}",
            f"ADD {rng.choice(['INDEX', 'UNIQUE'])} ({column.name})",
            rng.choice(["DROP PRIMARY KEY", "FORCE", f"RENAME TO {self.name('t')}"]),
        ]
        others = [
            f"TRUNCATE {table}",
            f"DROP TABLE {table}",
            f"CREATE TABLE {self.name('t')} LIKE {table}",
            f"CREATE TABLE {self.name('t')} SELECT * FROM {table}",
        ]
        if self.server.name == "MySQL" and rng.random() < 0.06:
            return self.change_temporary_table(table)
        statement = f"ALTER TABLE {table} {rng.choice(alterations)}" if rng.random() < 0.85 else rng.choice(others)
        if self.run(statement) and self.server.name == "MySQL" and re.search("CONVERT TO CHARACTER SET (?!latin1)", statement):
            self.restore_members(table, columns)

    def restore_members(self, table, columns):
        """Undoes what MySQL's CONVERT TO makes of the members of an ENUM or SET. Except in latin1, they may have become
        invalid bytes, which MySQL's own definition of the table does not show."""
        for column in columns:
            definition = f"{column.name} {column.definition} CHARACTER SET utf8mb4 {'NULL' if column.is_nullable else 'NOT NULL'}"
            if column.kind in ("enum", "set") and not self.run(f"ALTER TABLE {table} MODIFY {definition}"):
                self.run(f"DROP TABLE {table}")

    def change_temporary_table(self, table):
        """Hides a table behind a temporary one, in a session that logs the changes of that."""
        rng = self.rng
        changes = [f"TRUNCATE {table}", f"ALTER TABLE {table} DROP {SELECTOR}", f"CREATE TABLE {self.name('t')} LIKE {table}"]
        self.run("SET binlog_format = STATEMENT")
        self.run(f"CREATE TEMPORARY TABLE {table} ({SELECTOR} INT, hidden INT)")
        # The job forgets the temporary tables at the end of a file.
        self.run(rng.choice(["DO 0", "FLUSH BINARY LOGS"]))
        self.run(rng.choice(changes))
        self.run(f"DROP TEMPORARY TABLE {table}")
        self.run("SET binlog_format = ROW")

    def create(self, server):
        server.query(f"CREATE DATABASE {DATABASE}")
        with self.session(server):
            self.run(f"CREATE TABLE parents (id INT PRIMARY KEY, {SELECTOR} INT)")
            self.run(f"INSERT INTO parents VALUES {', '.join(f'({id}, {id % 8})' for id in range(36))}")
            for _ in range(4):
                self.create_table()
            for table, columns in server.tables().items():
                for _ in range(5):
                    self.change_settings()
                    self.insert(table, columns)

    def work(self, server, writes, schema_changes):
        steps = ["write"] * writes + ["schema"] * (0 if self.values.is_dirty else schema_changes)
        self.rng.shuffle(steps)
        tables = server.tables()
        with self.session(server):
            for step in steps:
                self.change_settings()
                if step == "schema":
                    self.change_schema(tables)
                    tables = server.tables()
                elif self.rng.random() < 0.15:
                    self.transaction(tables)
                else:
                    self.write(tables)


def json_paths(value, path="$"):
    """Yields the path of each scalar."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield from json_paths(member, f"{path}.{json.dumps(name, ensure_ascii=False)}")
    elif isinstance(value, list):
        for index, element in enumerate(value):
            yield from json_paths(element, f"{path}[{index}]")
    else:
        yield path


def read_table(server, table, columns, as_unicode):
    """Returns the multiset of a table's rows. `as_unicode` reads the characters of text instead of its bytes."""
    expressions = []
    for column in columns:
        name = column.name
        if column.kind == "json":
            documents = server.query(f"SELECT {name} FROM {DATABASE}.{table} WHERE {name} IS NOT NULL")
            paths = sorted({path for (text,) in documents for path in json_paths(json.loads(text))})
            types = [f"CONCAT({quote(path + ' ')}, JSON_TYPE(JSON_EXTRACT({name}, {quote(path)})))" for path in paths]
            expressions.append(f"CONCAT_WS(', ', {', '.join([name, *types])})")
        elif column.kind in TEXTS and as_unicode:
            # MySQL converts the undefined codes of tis620 to U+FFFD instead of a question mark.
            replaced = "_utf8mb4 X'EFBFBD'" if column.charset == "tis620" else "'?'"
            expressions.append(f"HEX(REPLACE(CONVERT({name} USING utf8mb4), {replaced}, '?'))")
        elif column.kind in (*TEXTS, *BINARIES, "geometry"):
            expressions.append(f"HEX({name})")
        elif column.kind in ("enum", "set"):
            expressions.append(f"CONCAT(HEX(CONCAT({name})), ' ', CAST({name} AS UNSIGNED))")
        elif column.kind == "bit":
            expressions.append(f"CAST({name} AS UNSIGNED)")
        elif column.definition in ("float", "double"):
            expressions.append(f"CAST({name} AS DOUBLE)")
        else:
            expressions.append(name)
    rows = server.query("SET time_zone = '+00:00'", f"SELECT {', '.join(expressions)} FROM {DATABASE}.{table}")
    return collections.Counter(tuple(map(normalize, columns, row)) for row in rows)


def normalize(column, value):
    """Returns the text of a value, or the bits of a floating-point number."""
    text = as_text(value)
    if text is not None and column.kind in ("float", "double"):
        return float(text).hex()
    return text


def differences(mysql, rutile, as_unicode):
    """Returns a description of each table that differs."""
    theirs, ours = mysql.tables(), rutile.tables()
    found = []
    for table in sorted(theirs.keys() | ours.keys()):
        names = [[column.name for column in side.get(table, [])] for side in (theirs, ours)]
        if names[0] != names[1]:
            found.append(f"{table} has the columns {names[0]} on MySQL and {names[1]} on Rutile")
            continue
        expected, actual = (read_table(server, table, theirs[table], as_unicode) for server in (mysql, rutile))
        if expected != actual:
            found.append(describe(table, theirs[table], list(expected - actual), list(actual - expected)))
    return found


def describe(table, columns, missing, extra):
    text = f"{table}: {len(missing)} rows only on MySQL, {len(extra)} only on Rutile"
    if not missing or not extra:
        return f"{text}: {(missing + extra)[0]!r:.600}"
    nearest = min(extra, key=lambda row: sum(a != b for a, b in zip(missing[0], row)))
    for column, theirs, ours in zip(columns, missing[0], nearest):
        if theirs != ours:
            text += f"\n  {column.name} {column.definition} {column.charset or ''}: {theirs!r:.600} became {ours!r:.600}"
    return text


class Round:
    def __init__(self, seed, mysql, rutile, log):
        self.rng = random.Random(seed)
        self.mysql = mysql
        self.rutile = rutile
        self.log = log
        self.workload = Workload(self.rng, log)
        self.source = f"mysql://root@127.0.0.1:{mysql.port}/{DATABASE}"
        self.accepts_changed_text = False
        self.marks = itertools.count(100)

    def migrate(self, *arguments, may_fail=False):
        """Returns whether the command has succeeded, and its output."""
        self.log(f"-- rutile migrate {' '.join(arguments)}")
        command = [RUTILE, "migrate", *arguments, "--server", f"127.0.0.1:{self.rutile.port}"]
        result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_S)
        output = result.stdout.decode(errors="replace")
        if result.returncode != 0 and not may_fail:
            raise Finding(f"migrate {arguments[0]} has failed: {output}")
        return result.returncode == 0, output

    def reset(self):
        """Ends what any earlier round has left."""
        self.migrate("discard", may_fail=True)
        reopen = ["SET GLOBAL read_only = OFF", f"DROP DATABASE IF EXISTS {DATABASE}"]
        self.mysql.query("STOP REPLICA", "RESET REPLICA ALL", *reopen)
        self.rutile.query("SET GLOBAL rutile_cutover = DEFAULT", *reopen)
        for server in (self.mysql, self.rutile):
            server.query(f"SET GLOBAL time_zone = '{self.rng.choice(ZONES)}'")

    def wait_for_job(self):
        """Waits until the job has caught up. If it refuses to change a value, this follows its advice."""

        def has_stopped():
            return not any(row[REPLICA_SQL_RUNNING] == "Yes" for row in self.rutile.query("SHOW REPLICA STATUS"))

        # On a running job, `start` can succeed with a lag that was measured before the last writes.
        self.mark(self.mysql, self.rutile, has_stopped)
        for _ in range(REFUSALS_MAX):
            has_succeeded, output = self.migrate("start", may_fail=True)
            if has_succeeded:
                return
            if self.workload.values.is_dirty and "--accept-changed-text" in output:
                self.accepts_changed_text = True
                self.migrate("start", "--accept-changed-text", may_fail=True)
            elif advice := re.search(r"would differ from the source's.* `rutile migrate (recopy [^`]+)`", output):
                self.migrate(*advice[1].split(), may_fail=True)
            else:
                break
        raise Finding(f"the job has stopped: {output}")

    def mark(self, writer, reader, check):
        """Waits until a side has applied all that the other has written."""
        mark = next(self.marks)
        writer.query(f"INSERT INTO {DATABASE}.parents VALUES ({mark}, NULL)")

        def has_arrived():
            # The copy may not have the table yet.
            with contextlib.suppress(pymysql.MySQLError):
                return reader.query(f"SELECT 1 FROM {DATABASE}.parents WHERE id = {mark}")

        wait_until(f"{reader.name} has caught up", lambda: check() or has_arrived())

    def check_way_back(self):
        with self.mysql.connect() as connection, connection.cursor(pymysql.cursors.DictCursor) as cursor:
            cursor.execute("SHOW REPLICA STATUS")
            status = cursor.fetchone()
            if status["Last_SQL_Error"]:
                cursor.execute("SELECT last_error_message FROM performance_schema.replication_applier_status_by_worker")
                details = [row["last_error_message"] for row in cursor.fetchall()]
                raise Finding(f"the way back has stopped: {''.join(details) or status['Last_SQL_Error']}")

    def compare(self, step, *arguments):
        """Returns the differences, after checking that `verify` agrees."""
        is_verified, report = self.migrate("verify", "--jobs", "2", *arguments, may_fail=True)
        if "compared " not in report:
            raise Finding(f"{step}, verify has failed: {report}")
        found = differences(self.mysql, self.rutile, self.accepts_changed_text)
        if not found and not is_verified:
            raise Finding(f"{step}, verify reports a false difference: {report}")
        for difference in found:
            if is_verified or not re.search(rf"{DATABASE}\.{re.match('[a-z0-9]+', difference)[0]}\b", report):
                raise Finding(f"{step}, verify has missed a difference: {difference}")
        return found

    def expect_equal(self, step, *arguments):
        if found := self.compare(step, *arguments):
            raise Finding(f"{step}, the sides differ: " + "\n".join(found))

    def plant_differences(self):
        """Changes one column of each table on Rutile, as little as possible."""
        self.migrate("stop")
        with self.workload.session(self.rutile):
            self.workload.run("ADMIN ALLOW REPLICA WRITES")
            for table, columns in self.rutile.tables().items():
                stored = [column for column in columns if not column.is_generated]
                column = self.rng.choice([column for column in stored if column.kind == "json"] + stored)
                name = column.name
                if column.kind == "json":
                    value = f"CAST(CAST({name} AS CHAR) AS JSON)"
                elif column.kind in TEXTS:
                    value = self.rng.choice([f"UPPER({name})", f"CONCAT({name}, ' ')"])
                elif column.kind in ("float", "double"):
                    value = self.rng.choice([f"{name} + 0e0", f"{name} * 1.0000001e0", f"{name} * 1.0000000000000002e0"])
                elif column.kind == "enum":
                    value = f"CONCAT({name})"
                else:
                    value = self.workload.values.value(column)
                self.workload.run(f"UPDATE IGNORE {table} SET {name} = {value} WHERE {SELECTOR} < 3")
        return self.compare("after planting differences")

    def run(self):
        """Returns a summary of the round."""
        rng, workload, mysql, rutile = self.rng, self.workload, self.mysql, self.rutile
        self.reset()
        workload.values.is_dirty = rng.random() < 0.12
        workload.create(mysql)
        workload.work(mysql, 40, 0)
        ranges = rng.choice([[], ["--range-rows", "2"], ["--range-rows", "5"]])
        self.migrate("start", "--source", self.source, "--no-accounts", "--detach", "--jobs", "2", *ranges, may_fail=True)
        workload.work(mysql, 10, rng.choice([0, 1]))
        self.wait_for_job()
        self.expect_equal("after the copy")
        workload.work(mysql, 60, 5)
        self.wait_for_job()
        self.expect_equal("after the log")
        if self.accepts_changed_text:
            return "text was refused, and then changed as accepted"

        workload.values.is_dirty = False
        self.migrate("cutover", "--yes", "--jobs", "2")
        workload.work(rutile, 60, 3)
        self.mark(rutile, mysql, self.check_way_back)
        self.expect_equal("on the way back", "--source", self.source)
        self.migrate("cutover", "--back", "--yes", "--jobs", "2")
        workload.work(mysql, 20, 1)
        self.wait_for_job()
        self.expect_equal("after the return")
        return f"equal, and verify has found the differences planted in {len(self.plant_differences())} tables"


def start_servers(stack, arguments):
    """Returns MySQL and Rutile, of which it starts those that are not given."""
    directory = tempfile.mkdtemp()
    stack.callback(shutil.rmtree, directory)

    def free_port():
        # An outgoing connection could take a port of the system's own range before the server listens on it.
        while True:
            with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", random.randrange(10000, 30000))) as listener:
                return listener.getsockname()[1]

    def start(server, command, zone):
        output = stack.enter_context(open(f"{directory}/{server.name}.out", "w"))
        process = subprocess.Popen(command, stdout=output, stderr=output, env={**os.environ, "TZ": zone})
        stack.callback(process.wait)
        stack.callback(process.kill)

        def is_up():
            if process.poll() is not None:
                sys.exit(f"{server.name} has ended: {pathlib.Path(output.name).read_text()}")
            with contextlib.suppress(pymysql.MySQLError):
                return server.query("SELECT 1")

        wait_until(f"{server.name} is up", is_up)

    mysql = Server("MySQL", arguments.mysql_port or free_port())
    if not arguments.mysql_port:
        script = pathlib.Path(__file__).parents[3] / "scripts/mysql.sh"
        subprocess.run([script, "install"], check=True)
        subprocess.run([script, "initialize", f"{directory}/mysql"], check=True)
        options = ["--gtid-mode=ON", "--enforce-gtid-consistency"]
        start(mysql, [script, "serve", f"{directory}/mysql", str(mysql.port), *options], "Europe/Berlin")
    rutile = Server("Rutile", arguments.rutile_port or free_port())
    if not arguments.rutile_port:
        ports = [f"--sql-port={rutile.port}", *(f"--{name}-port={free_port()}" for name in ("status", "pd", "kv"))]
        start(rutile, [RUTILE, "playground", f"--data-dir={directory}/rutile", *ports], "America/St_Johns")
    return mysql, rutile


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mysql-port", type=int)
    parser.add_argument("--rutile-port", type=int)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="that of the first round")
    parser.add_argument("--rounds", type=int, default=sys.maxsize)
    parser.add_argument("--seconds", type=int, default=1800, help="the time after which no round begins")
    parser.add_argument("--verbose", action="store_true", help="print all statements and commands")
    arguments = parser.parse_args()
    log = print if arguments.verbose else lambda _: None
    findings = 0
    with contextlib.ExitStack() as stack:
        mysql, rutile = start_servers(stack, arguments)
        deadline = time.monotonic() + arguments.seconds
        for seed in range(arguments.seed, arguments.seed + arguments.rounds):
            try:
                print(f"seed {seed}: {Round(seed, mysql, rutile, log).run()}", flush=True)
            except (Finding, pymysql.MySQLError, subprocess.TimeoutExpired) as finding:
                findings += 1
                print(f"seed {seed}: FINDING: {finding}")
                print(f"replay: make fuzz-migration FUZZ_SEED={seed} FUZZ_ROUNDS=1 FUZZ_VERBOSE=1", flush=True)
            if time.monotonic() > deadline:
                break
    sys.exit(f"{findings} findings" if findings else 0)


if __name__ == "__main__":
    main()
