#!/usr/bin/env python3
"""Extracts collation weights from a running MySQL server, as tailorings of the base weight tables.

Usage: codegen/collations.py HOST:PORT
Requires pymysql. Creates only temporary tables, in a database that is dropped afterwards.

Writes sql/types/src/text/weights/tailorings.bin, and check.txt in the same directory for the tests.
sql/types/src/text/collation/tailoring.rs documents the format.
"""
import collections, os, struct, sys
import pymysql

OUT = os.path.join(os.path.dirname(__file__), "../sql/types/src/text/weights/tailorings.bin")
CHECK = os.path.join(os.path.dirname(__file__), "../sql/types/src/text/weights/check.txt")
DB = "collations_observed"
# Candidate characters for contractions: letters of the tailored alphabets, and combining marks.
SMALL = "n between 0x41 and 0x5a or n between 0x61 and 0x7a"
LETTERS = SMALL + " or n between 0xc0 and 0x24f or n between 0x300 and 0x36f or n between 0x3040 and 0x30ff"

PAIR = SMALL + " or n between 0x300 and 0x30f or n between 0x3040 and 0x30ff"


def connect(peer):
    host, port = peer.rsplit(":", 1)
    cursor = pymysql.connect(host=host, port=int(port), user="root", autocommit=True, charset="utf8mb4").cursor()
    cursor.execute(f"create database if not exists {DB}")
    cursor.execute(f"use {DB}")
    cursor.execute("set max_heap_table_size = 1 << 30, tmp_table_size = 1 << 30")
    for table, count in (("high", 1088), ("low", 1024)):
        cursor.execute(f"create temporary table {table} (n int) engine = memory")
        cursor.execute(f"insert into {table} values " + ",".join(f"({i})" for i in range(count)))
    cursor.execute("create temporary table ch (n int primary key, c varchar(1) collate utf8mb4_bin not null) engine = memory")
    cursor.execute("insert into ch select n, convert(unhex(lpad(hex(n), 8, '0')) using utf32) from (select high.n * 1024 "
                   "+ low.n n from high straight_join low) x where n not between 0xd800 and 0xdfff")
    for name, where in (("small", SMALL), ("small2", SMALL), ("small3", SMALL), ("letter", LETTERS), ("letter2", LETTERS), ("pair", PAIR), ("pair2", PAIR)):
        cursor.execute(f"create temporary table {name} engine = memory select * from ch where {where}")
    return cursor


def levels(key):
    """Splits a sort key into the weights of each level."""
    weights = struct.unpack(f">{len(key) // 2}H", key)
    found = [[]]
    for weight in weights:
        if weight == 0:
            found.append([])
        else:
            found[-1].append(weight)
    return found + [[] for _ in range(3 - len(found))]


def tokens(weights):
    """Splits weights into tokens: single weights, or pairs for implicit weights."""
    found, i = [], 0
    while i < len(weights):
        pair = 0xFB00 <= weights[i] and i + 1 < len(weights)
        found.append(tuple(weights[i:i + 2]) if pair else (weights[i],))
        i += len(found[-1])
    return found


def mapped(rules, level, weights):
    """Applies the remapping rules to the weights of a character."""
    out = []
    for token in tokens(weights) if level == 0 else [(w,) for w in weights]:
        out += rules[level].get(token[0], (token[0],)) + token[1:]
    return out


def infer(rows):
    """Infers the weights that are remapped in every context, as {old: new} for each level."""
    rules = []
    for level in range(3):
        votes = collections.defaultdict(collections.Counter)
        for old, new in rows.values():
            old, new = old[level], new[level]
            units = tokens(old) if level == 0 else [(w,) for w in old]
            if len(units) != 1 or not new or len(new) < len(old):
                continue
            rest = units[0][1:]
            if rest and tuple(new[-1:]) != rest:
                continue
            votes[units[0][0]][tuple(new[:len(new) - len(rest)])] += 1
        rules.append({old: seen.most_common(1)[0][0] for old, seen in votes.items()
                      if seen.most_common(1)[0][1] * 2 > sum(seen.values()) or len(seen) == 1})
    return rules


def ranges(rule):
    """Groups adjacent weights that shift by the same offset: (low, high, new low, prefix)."""
    found = []
    for old, new in sorted(rule.items()):
        prefix, new = (new[0], new[1]) if len(new) == 2 else (0, new[0])
        if found and found[-1][3] == prefix and new - found[-1][2] == old - found[-1][0]:
            found[-1][1] = old
        else:
            found.append([old, old, new, prefix])
    return [r for r in found if r[2] != r[0] or r[3]]


def varint(value):
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes(out) + bytes([value])


def units(weights, char_bytes_max):
    """Splits non-Unicode weights into 16-bit units, one per byte for single-byte character sets."""
    step = 1 if char_bytes_max == 1 else 2
    return [int.from_bytes(weights[i:i + step].ljust(2, b"\0"), "big") for i in range(0, len(weights), step)]


def czech_levels(key):
    """Returns the levels of a latin2_czech_cs key without its trailing `a`. Level 3 is derived from level 4.
    """
    first, second, _, fourth = (list(level[:-1]) for level in key[:-1].split(b"\1"))
    return [first, second, fourth]


def weights_bytes(weights):
    counts = [len(level) for level in weights[:3]]
    assert counts[0] < 16 and counts[1] < 16, weights
    return bytes([counts[0] | counts[1] << 4, counts[2]]) + b"".join(varint(w) for level in weights[:3] for w in level)


def encode(moved, singles, contractions, before=0):
    out = b""
    for rule in moved:
        out += varint(len(rule)) + b"".join(struct.pack("<4H", *r) for r in rule)
    out += struct.pack("<H", before) + varint(len(singles))
    last = 0
    for code, weights in sorted(singles.items()):
        primary = weights[0][1:] if before and weights[0][0] == before else weights[0]
        plain = len(primary) == 1 and (not before or primary is not weights[0]) and weights[1:3] in ([[0x20], [2]], [[], []])
        out += varint((code - last) << 1 | plain)
        out += struct.pack("<H", primary[0]) if plain else weights_bytes(weights)
        last = code
    out += varint(len(contractions))
    for text, weights in sorted(contractions.items()):
        out += varint(len(text)) + b"".join(varint(ord(c)) for c in text) + weights_bytes(weights)
    return out


def tailoring(cursor, name, base):
    key = lambda what, collation: f"weight_string({what} collate {collation})"
    # Weights beyond the last assigned character are computed, so a sample is enough.
    cursor.execute(f"select n, {key('c', base)}, {key('c', name)} from ch where n < 0x2fb00 or n % 4096 = 5")
    rows = {n: (levels(old), levels(new)) for n, old, new in cursor.fetchall()}
    rules = infer(rows) if "0900" in name else [{}, {}, {}]
    moved = [ranges(rule) for rule in rules]
    exact = [{w: ((r[3],) if r[3] else ()) + (w - r[0] + r[2],) for r in rule for w in range(r[0], r[1] + 1)} for rule in moved]
    singles = {n: new for n, (old, new) in rows.items() if [mapped(exact, i, old[i]) for i in range(3)] != new[:3]}
    contractions = {}

    def find_contractions(parts, froms, more=""):
        joined = f"concat({','.join(p + '.c' for p in parts)})"
        separated = "concat(" + ",'\x01',".join(p + ".c" for p in parts) + ")"
        cursor.execute(f"select {joined}, {key(joined, name)} from {froms} where {key(joined, name)} <> {key(separated, name)} {more}")
        return {text: levels(weights) for text, weights in cursor.fetchall()}

    pairs = find_contractions(["letter", "letter2"], "letter straight_join letter2")
    contractions.update(pairs)
    if "_ja_" not in name:
        triples = find_contractions(["small", "small2", "small3"], "small straight_join small2 straight_join small3")
        contractions.update({t: w for t, w in triples.items() if predicted_weights(contractions, singles, rows, t) != w})
        heads = ",".join(cursor.connection.escape(t) for t in contractions if len(t) == 3) or "''"
        cursor.execute("drop temporary table if exists head")
        cursor.execute("create temporary table head (c varchar(3) collate utf8mb4_bin)")
        if triples:
            cursor.execute("insert into head values " + ",".join(f"({h})" for h in heads.split(",")))
            cursor.execute(f"select concat(head.c, small.c), {key('concat(head.c, small.c)', name)} from head, small")
            quads = {text: levels(weights) for text, weights in cursor.fetchall()}
            contractions.update({t: w for t, w in quads.items() if predicted_weights(contractions, singles, rows, t) != w})
    print(f"{name}: moved {[len(m) for m in moved]}, characters {len(singles)}, contractions {len(contractions)}", flush=True)
    return encode(moved, singles, contractions)


def legacy(cursor, name, charset, char_bytes_max):
    """Extracts a non-Unicode collation. A character's weight defaults to its encoded bytes."""
    text, contractions = f"convert(c using {charset})", {}
    where = "n < 0x10000" if charset != "gb18030" else "n < 0x2fb00"
    if name == "latin2_czech_cs":
        key = lambda what: f"weight_string(concat(convert({what} using {charset}), 'a') collate {name})"
        read = czech_levels
    else:
        key = lambda what: f"weight_string(convert({what} using {charset}) collate {name})"
        read = lambda weights: [units(weights, char_bytes_max)]
        if name == "cp1250_czech_cs":
            read = lambda weights: [[weights[0] << 8], [weights[1] << 8], []]
    # A trailing space has no weight, although a space inside a string does.
    cursor.execute(f"select n, hex({text}), {key('c')} from ch where {where} and n <> 0x20 and (n = 0x3f or {text} <> '?')")
    singles = {}
    for n, code, weights in cursor.fetchall():
        weights, code = read(weights), bytes.fromhex(code)
        if charset == "gb18030" and len(code) == 4:
            code = (0xFF000000 + gb18030_index(code)).to_bytes(4, "big")
        if weights != [units(code, char_bytes_max)]:
            singles[n] = weights + [[], []] if len(weights) == 1 else weights
    if "czech" in name:
        singles[0x20] = [[2], [2], [2]] if charset == "latin2" else [[0x8200], [0x0100], []]
        for pair in ("ch", "Ch", "CH"):
            cursor.execute(f"select {key(repr(pair))}")
            contractions[pair] = read(cursor.fetchone()[0])
    print(f"{name}: characters {len(singles)}, contractions {len(contractions)}", flush=True)
    return encode([[], [], []], singles, contractions, PINYIN if charset == "gb18030" else 0)


def gb18030_index(code):
    """Returns the linear index of a four-byte gb18030 character."""
    a, b, c, d = code
    return (((a - 0x81) * 10 + b - 0x30) * 126 + c - 0x81) * 10 + d - 0x30


# Weight prefix of Han characters in gb18030_chinese_ci.
PINYIN = 0xFFA0


def predicted_weights(contractions, singles, rows, text):
    """Predicts the weights of `text` from the longest known contraction, or the character, at each position.
    """
    out, at = [[], [], []], 0
    while at < len(text):
        length = next((n for n in (3, 2) if text[at:at + n] in contractions and len(text[at:at + n]) == n), 1)
        found = contractions[text[at:at + length]] if length > 1 else rows[ord(text[at])][1]
        for level in range(3):
            out[level] += found[level]
        at += length
    return out


def extract(cursor):
    """Yields the tailoring of each collation, under a name shared by all Unicode character sets."""
    cursor.execute("select collation_name, character_set_name, maxlen from information_schema.collations join "
                   "information_schema.character_sets using (character_set_name) order by id")
    for name, charset, char_bytes_max in cursor.fetchall():
        label = name.removeprefix("utf8mb4_").removeprefix("utf8mb3_")
        if name.endswith("_bin") or charset in ("binary", "ascii") or name in BUILT_IN:
            continue
        if charset == "utf8mb4" and name.endswith("_0900_as_cs"):
            yield label, tailoring(cursor, name, "utf8mb4_0900_as_cs")
        elif charset == "utf8mb4" and "0900" not in name:
            yield label, tailoring(cursor, name, "utf8mb4_unicode_ci")
        elif name in ("utf8mb3_tolower_ci", "utf8mb3_general_mysql500_ci"):
            yield label, folding(cursor, name)
        elif not charset.startswith(("utf", "ucs2")):
            yield label, legacy(cursor, name, charset, char_bytes_max)


def folding(cursor, name):
    """One weight per character, as in utf8mb3_general_ci."""
    key = "weight_string(convert(c using utf8mb3) collate {})".format
    cursor.execute(f"select n, {key(name)} from ch where n < 0x10000 and {key(name)} <> {key('utf8mb3_general_ci')}")
    singles = {n: [[int.from_bytes(weight, "big")], [], []] for n, weight in cursor.fetchall()}
    print(f"{name}: characters {len(singles)}", flush=True)
    return encode([[], [], []], singles, {})


# Collations that uca.rs implements with full tables or built-in rules.
BUILT_IN = ["utf8mb4_general_ci", "utf8mb4_unicode_ci", "utf8mb4_unicode_520_ci", "utf8mb4_0900_as_cs", "gb18030_unicode_520_ci", "tis620_thai_ci",
            "latin1_swedish_ci", "latin1_german1_ci", "latin1_danish_ci", "latin1_general_ci", "latin1_general_cs", "latin1_spanish_ci"]


def check(cursor):
    """Writes the expected test checksums: per collation, over sample characters and candidate contractions.
    """
    # The weights of leading iteration marks depend on MySQL's previous comparison, so they are excluded.
    cursor.execute("create temporary table some (name varchar(20), supplementary bool, text varchar(2) collate utf8mb4_bin) "
                   "select n name, n > 0xffff supplementary, c text from ch where crc32(n) % 512 = 0 and n not between 0xe0100 and 0xe01ef union all "
                   "select concat(p.n, ',', q.n), false, concat(p.c, q.c) from pair p, pair2 q where crc32(concat(p.n, ',', q.n)) % 512 = 0 "
                   "and p.n not in (0x309d, 0x309e, 0x30fc, 0x30fd, 0x30fe)")
    cursor.execute("select collation_name, character_set_name, maxlen from information_schema.collations join "
                   "information_schema.character_sets using (character_set_name) where collation_name <> 'binary' order by collation_name")
    lines = []
    for name, charset, char_bytes_max in cursor.fetchall():
        cursor.execute(f"select sum(crc32(concat(name, ':', hex(weight_string(convert(text using {charset}) collate {name}))))) from some "
                       f"where {char_bytes_max} = 4 or not supplementary")
        lines.append(f"{name} {cursor.fetchone()[0]}\n")
    with open(CHECK, "w") as file:
        file.writelines(lines)


def main():
    cursor = connect(sys.argv[1])
    check(cursor)
    archive = b""
    for label, data in extract(cursor):
        archive += bytes([len(label)]) + label.encode() + struct.pack("<I", len(data)) + data
    cursor.execute(f"drop database {DB}")
    with open(OUT, "wb") as file:
        file.write(archive)
    print(len(archive), "bytes")


if __name__ == "__main__":
    main()
