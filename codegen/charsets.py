#!/usr/bin/env python3
"""Extracts the byte-to-character mappings of MySQL's character sets from a running server.

Usage: codegen/charsets.py HOST:PORT
Requires pymysql. Creates only temporary tables, in a database that is dropped afterwards.

Writes sql/types/src/text/weights/charsets.bin; sql/types/src/text/charset/codec.rs documents the format.
"""
import os, struct, sys
from collations import DB, connect, gb18030_index, varint

OUT = os.path.join(os.path.dirname(__file__), "../sql/types/src/text/weights/charsets.bin")
BUILT_IN = "'binary', 'ascii', 'latin1', 'utf8mb3', 'utf8mb4', 'ucs2', 'utf16', 'utf16le', 'utf32'"


def number(code):
    """Maps a byte sequence to its code number. Must match codec.rs."""
    if len(code) == 4:
        return (1 << 24) + gb18030_index(code)
    return int.from_bytes(code, "big")


def runs(pairs):
    """Groups (code, character) pairs into consecutive runs."""
    found = []
    for code, char in sorted(pairs):
        if found and code - found[-1][0] == char - found[-1][1] == found[-1][2]:
            found[-1][2] += 1
        else:
            found.append([code, char, 1])
    return found


def encode(pairs):
    found, last_code, last_char = runs(pairs), 0, 0
    out = varint(len(found))
    for code, char, length in found:
        distance = char - last_char
        out += varint((code - last_code) << 1 | (length == 1)) + varint(distance << 1 if distance >= 0 else -distance * 2 - 1)
        if length > 1:
            out += varint(length)
        last_code, last_char = code + length, char + length
    return out


def extract(cursor, charset, char_bytes_max):
    # Supplementary characters are contiguous in gb18030; the other character sets have none.
    cursor.execute(f"select n, hex(convert(c using {charset})) from ch where n < 0x10000 or n in (0x10000, 0x10ffff)")
    question = number(bytes.fromhex("3F"))
    written = {n: number(bytes.fromhex(code)) for n, code in cursor.fetchall() if code}
    written = {n: code for n, code in written.items() if code != question or n == 0x3F}
    if charset == "gb18030":
        assert written[0x10FFFF] - written[0x10000] == 0xFFFFF
        written.update({n: written[0x10000] + n - 0x10000 for n in range(0x10000, 0x110000)})
    else:
        written = {n: code for n, code in written.items() if n < 0x10000}
    read = {}
    sources = ["b1.b"] + (["concat(b1.b, b2.b)"] if char_bytes_max > 1 else []) + (["concat(x'8f', b1.b, b2.b)"] if char_bytes_max == 3 else [])
    for source in sources:
        text = f"convert({source} using {charset})"
        cursor.execute(f"select {source}, hex(convert({text} using utf32)) from b1{', b2' if 'b2' in source else ''} "
                       f"where char_length({text}) = 1 and length({text}) = length({source})")
        read.update({number(bytes(code)): int(char, 16) for code, char in cursor.fetchall() if char})
    read = {code: char for code, char in read.items() if char not in (0x3F, 0xFFFD) or code == question}
    both = {(code, n) for n, code in written.items() if read.get(code, n) == n}
    only_read = {(code, n) for code, n in read.items() if (code, n) not in both}
    only_written = {(code, n) for n, code in written.items() if (code, n) not in both}
    print(charset, len(both), len(only_read), len(only_written), flush=True)
    return encode(both) + encode(only_read) + encode(only_written)


def main():
    cursor = connect(sys.argv[1])
    for table in ("b1", "b2"):
        cursor.execute(f"create temporary table {table} (b varbinary(1)) engine = memory")
        cursor.executemany(f"insert into {table} values (%s)", [(bytes([i]),) for i in range(256)])
    cursor.execute(f"select character_set_name, maxlen from information_schema.character_sets where character_set_name not in ({BUILT_IN}) order by 1")
    archive = b""
    for charset, char_bytes_max in cursor.fetchall():
        data = extract(cursor, charset, char_bytes_max)
        archive += bytes([len(charset)]) + charset.encode() + struct.pack("<I", len(data)) + data
    cursor.execute(f"drop database {DB}")
    with open(OUT, "wb") as file:
        file.write(archive)
    print(len(archive), "bytes")


if __name__ == "__main__":
    main()
