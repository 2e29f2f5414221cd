#!/usr/bin/env python3
"""Derives the token numbers of MySQL statement digests from a running server.

Usage: codegen/digest_tokens.py HOST PORT
Requires pymysql and a root user without a password. Writes sql/parser/src/text/digest_tokens.txt.

A digest is the SHA-256 of the statement's tokens. Each token is a two-byte number; an identifier is followed
by its length and text. The server returns the digest text and hash of any statement, so if all tokens but one
are known, the remaining number can be found by brute force.
"""
import glob
import hashlib
import itertools
import os
import re
import struct
import sys

import pymysql

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
OUT = os.path.join(ROOT, "sql/parser/src/text/digest_tokens.txt")
NUMBER_MAX = 1500
# Punctuation tokens, whose number is their character code.
PUNCTUATION = {**{sign: ord(sign) for sign in "(),.+-*/%^&~:@{};"}, "+=": ord("=")}
TOKEN = re.compile(
    r"`([^`]*)`(?:@(?=`)| ?)|(\?, \.\.\.|\(\?\) /\* , \.\.\. \*/|\(\.\.\.\) /\* , \.\.\. \*/|IN \(\.\.\.\)|WITH ROLLUP|@(?=.)|[^ ]+) ?"
)
HINTS = """
BKA BNL DERIVED_CONDITION_PUSHDOWN DUPSWEEDOUT FIRSTMATCH GROUP_INDEX HASH_JOIN INDEX INDEX_MERGE INTOEXISTS JOIN_FIXED_ORDER
JOIN_INDEX JOIN_ORDER JOIN_PREFIX JOIN_SUFFIX LOOSESCAN MATERIALIZATION MAX_EXECUTION_TIME MERGE MRR NO_BKA NO_BNL
NO_DERIVED_CONDITION_PUSHDOWN NO_GROUP_INDEX NO_HASH_JOIN NO_ICP NO_INDEX NO_INDEX_MERGE NO_JOIN_INDEX NO_MERGE NO_MRR
NO_ORDER_INDEX NO_RANGE_OPTIMIZATION NO_SEMIJOIN NO_SKIP_SCAN ORDER_INDEX QB_NAME RESOURCE_GROUP SEMIJOIN SET_VAR SKIP_SCAN SUBQUERY
"""
# Statements for keywords that the .slt cases do not cover.
EXTRA_STATEMENTS = """
select 1 where 1 and 2 && 3 or 4 xor 5 || 6
select !1
select 1 | 2, 1 & 2, 1 << 2, 1 >> 2, ~1, 1 <=> 2
select /*+ */ 1
select case when 1 then 2 end
select case when 1 then 2 else 3 end
select trim(both 'x' from a), trim(leading 'x' from a)
select trim(trailing 'x' from a)
select a into outfile 'x' fields terminated by ','
select a into outfile 'x' fields enclosed by ','
select a into outfile 'x' fields optionally enclosed by ','
select a into outfile 'x' fields escaped by ','
select a into outfile 'x' lines starting by ','
load data infile 'x' into table t
load data local infile 'x' into table t
create table t (a double precision, b real)
create table t (a real)
create table t (a long, b long varchar)
create table t (a tinyblob, b tinytext)
create table t (a mediumblob, b mediumtext)
create table t (a longblob, b longtext)
create table t (a tinytext)
create table t (a mediumtext)
create table t (a longtext)
create table t (a int2, b middleint, c char varying(1))
create table t (fulltext (a))
create table t (spatial index (a))
create procedure p () deterministic select 1
create procedure p () reads sql data select 1
create procedure p () contains sql select 1
create procedure p () modifies sql data select 1
create procedure p (out a int) select 1
create procedure p (inout a int) select 1
create procedure p () begin declare a int; end
create procedure p () begin declare a condition for 1; end
create procedure p () begin declare a cursor for select 1; end
create procedure p () begin declare a condition for sqlstate '01000'; end
create procedure p () begin declare continue handler for sqlexception select 1; end
create procedure p () begin declare exit handler for sqlwarning select 1; end
create procedure p () begin declare exit handler for not found select 1; end
create procedure p () a: loop leave a; end loop
create procedure p () a: loop iterate a; end loop
create procedure p () a: while 1 do leave a; end while
create procedure p () repeat select 1; until 1 end repeat
create procedure p () if 1 then select 1; elseif 2 then select 2; end if
create procedure p () signal sqlstate '01000'
create procedure p () resignal
create function f () returns int return 1
create trigger t after insert on u for each row set @x = 1
create trigger t before insert on u for each row set @x = 1
create event e on schedule every 1 hour do select 1
get diagnostics @a = number
select a + interval 1 day_hour
select a + interval 1 day_microsecond
select a + interval 1 day_minute
select a + interval 1 day_second
select a + interval 1 hour_microsecond
select a + interval 1 hour_minute
select a + interval 1 hour_second
select a + interval 1 minute_microsecond
select a + interval 1 minute_second
select a + interval 1 second_microsecond
select a + interval 1 year_month
select adddate(a, 1)
select subdate(a, 1)
select date_add(a, interval 1 day)
select date_sub(a, interval 1 day)
select a from t where match (a) against ('x')
select a from t qualify a
select a from t tablesample system (1)
select a from t tablesample bernoulli (1)
call p()
purge binary logs to 'x'
drop table a restrict
insert low_priority into a values (1)
show full columns from t
select /*+ no_index(t@a) */ 1
optimize no_write_to_binlog table a
grant usage on *.* to a
create view v as select 1 with cascaded check option
select a -> '$.x', a ->> '$.y' from t
"""


def statements():
    """Yields the statements of the .slt cases."""
    for path in glob.glob(ROOT + "/sqllogictest/cases/**/*.slt", recursive=True):
        for case in open(path, errors="replace").read().split("\n\n"):
            lines = case.strip("\n").split("\n")
            while lines and not re.match(r"(statement|query)\b", lines[0]):
                lines.pop(0)
            end = lines.index("----") if "----" in lines else len(lines)
            yield "\n".join(lines[1:end]).rstrip("; \n")


def tokens(text):
    words, names, in_hint = [], [], False
    for m in TOKEN.finditer(text):
        if m[2] is None:
            word = "name@" if m[0].endswith("@") else "name"
        elif m[2].isdigit():
            word = "column"
        else:
            # The hint parser has its own token numbers.
            word = "+" + m[2] if in_hint and (m[2][0].isalpha() or m[2] == "=") else m[2]
        in_hint = word == "/*+" or in_hint and word != "*/"
        words.append(word)
        names.append(m[1] or m[2])
    return words, names


def hashed(words, names, numbers):
    out = b""
    for word, name in zip(words, names):
        out += struct.pack("<H", PUNCTUATION[word] if word in PUNCTUATION else numbers[word])
        if word in ("name", "name@"):
            out += struct.pack("<H", len(name.encode())) + name.encode()
        elif word == "column":
            out += struct.pack("<I", int(name))
    return hashlib.sha256(out).hexdigest()


def candidates(word, numbers, count):
    """Returns unassigned numbers; with several unknown words, only those near alphabetical neighbors."""
    free = [number for number in range(1, NUMBER_MAX) if number not in numbers.values()]
    if count == 1 or count == 2 and word in ("/*+", "*/"):
        return free
    near = [number for other, number in numbers.items() if other[:2] == word[:2] and other[-1:].isupper()]
    return [number for number in free if near and min(near) - 12 <= number <= min(max(near) + 12, 999)]


def main():
    server = pymysql.connect(host=sys.argv[1], port=int(sys.argv[2]), user="root", charset="utf8mb4", database="sys")
    cursor = server.cursor()
    cursor.execute("SELECT WORD FROM information_schema.KEYWORDS")
    keywords = [word for (word,) in cursor.fetchall()]
    probes = ["SELECT 1", "SELECT a", *EXTRA_STATEMENTS.strip().split("\n"), *statements()]
    probes += [f"SELECT 1 AS {word}" for word in keywords] + [f"SELECT {word}" for word in keywords]
    probes += [f"SELECT {word}(1)" for word in keywords] + [f"SELECT {word}()" for word in keywords]
    probes += [f"SELECT /*+ {word}(t) */ 1" for word in HINTS.split()]
    known = []
    for sql in dict.fromkeys(probes):
        try:
            cursor.execute("SELECT STATEMENT_DIGEST(%s), STATEMENT_DIGEST_TEXT(%s)", (sql, sql))
        except pymysql.MySQLError:
            if sql in EXTRA_STATEMENTS.split("\n"):
                print("rejected:", sql, file=sys.stderr)
            continue
        digest, text = cursor.fetchone()
        words, names = tokens(text)
        known.append((digest, words, names))
    numbers = {}
    first = known[0][0]
    for select in range(256, NUMBER_MAX):
        for value in range(256, NUMBER_MAX):
            if hashlib.sha256(struct.pack("<HH", select, value)).hexdigest() == first:
                numbers = {"SELECT": select, "?": value}
        if numbers:
            break
    # Solve statements with one unknown word first, then those with up to three.
    for new_max in (1, 2, 3):
        found = True
        while found:
            found = False
            failed = {}
            for digest, words, names in known:
                missing = sorted({word for word in words if word not in PUNCTUATION and word not in numbers})
                if not 0 < len(missing) <= new_max or failed.get(missing[0], 0) > 3:
                    continue
                for guess in itertools.product(*(candidates(word, numbers, len(missing)) for word in missing)):
                    if hashed(words, names, {**numbers, **dict(zip(missing, guess))}) == digest:
                        numbers.update(zip(missing, guess))
                        found = True
                        break
                else:
                    failed[missing[0]] = failed.get(missing[0], 0) + 1
    right = wrong = 0
    unknown = set()
    for digest, words, names in known:
        missing = {word for word in words if word not in PUNCTUATION and word not in numbers}
        unknown |= missing
        right += not missing and hashed(words, names, numbers) == digest
        if not missing and hashed(words, names, numbers) != digest:
            wrong += 1
            print("differs:", words, file=sys.stderr)
    print(f"{len(numbers)} tokens; {right} statements agree, {wrong} do not; unknown: {sorted(unknown)}", file=sys.stderr)
    print("no statement with:", [word for word in keywords if word not in numbers], file=sys.stderr)
    with open(OUT, "w") as out:
        out.writelines(f"{number} {word}\n" for word, number in sorted(numbers.items(), key=lambda pair: pair[::-1]))


main()
