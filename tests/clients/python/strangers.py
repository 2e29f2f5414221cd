"""Port fuzzer: sends random and mutated requests to local ports and fails on any unauthorized access.

Usage: strangers.py SECONDS MYSQL_PORT OTHER_PORT…
Run it in a directory that contains the certificates `foreign` and `client`. Set PORT_FUZZ_SEED to replay a
run.
"""

import collections
import os
import pathlib
import random
import re
import socket
import ssl
import struct
import sys
import time

PAUSE_S = 0.01
OPEN = ("/status", "/metrics", "/health", "/login", "/logout", "/style.css")
CLOSED = ("/", "/cluster", "/sessions", "/undo", "/config", "/vitals", "/progress", "/links", "/runbook", "/pd/api/v1/stores", "/pd/api/v1/store/1", "/status/../config", "//config")
# Internal RPCs, which none of the fuzzer's certificates may access.
INTERNAL = re.compile("Raft|Snapshot$|Unsafe|PutStore|Heartbeat|/Bootstrap|/Update|Advance|ImportSST|pdpeerpb|deadlock|KV/(Put|Delete|Txn)")


def methods():
    for file in sorted((pathlib.Path(__file__).parents[3] / "proto/protos").glob("*.proto")):
        names = {}
        for kind, name in re.findall(r"^\s*(package|service|rpc) ([\w.]+)", file.read_text(), re.M):
            names[kind] = name
            if kind == "rpc":
                yield "/{package}.{service}/{rpc}".format(**names)


def tls(identity):
    context = ssl.create_default_context(cafile="authority/ca.crt")
    if identity != "anonymous":
        context.load_cert_chain(f"{identity}/tls.crt", f"{identity}/tls.key")
    return context


def mutate(data):
    data = bytearray(data)
    for _ in range(random.randint(1, 6)):
        at = random.randrange(len(data) + 1)
        new = random.choice([b"", b"\xff" * 4, b"\0", random.randbytes(1), data[:at][-40:] * random.randrange(300)])
        data[at : at + random.choice([0, 1, 1, 4])] = new
    return bytes(data)


def message(depth=0):
    """Returns a random protobuf message."""
    fields = b""
    for number in random.sample(range(1, 16), random.randrange(6)):
        inner = message(depth + 1)[:127] if depth < 2 and random.random() < 0.5 else random.randbytes(random.randrange(12))
        varint = random.choice([b"\0", b"\1", b"\x7f", b"\xff" * 9 + b"\1"])
        fields += random.choice([bytes([number << 3]) + varint, bytes([number << 3 | 2, len(inner)]) + inner])
    return fields


def grpc_body():
    body = message()
    return struct.pack(">BI", 0, random.choice([len(body)] * 9 + [2**32 - 1])) + body


def http1(path):
    is_grpc = path not in OPEN + CLOSED
    body = grpc_body() if is_grpc else b"user=root&password=" + random.choice([b"", b"root", b"%00", b"x" * 900])
    kind = "grpc" if is_grpc else "x-www-form-urlencoded"
    verb = "POST" if is_grpc else random.choice(["GET", "POST", "DELETE"])
    head = f"{verb} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/{kind}\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


def http2(path):
    def frame(kind, flags, stream, data):
        return len(data).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + data

    fields = {":method": "POST", ":scheme": "https", ":authority": "localhost", ":path": path, "content-type": "application/grpc"}
    head = b"".join(bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode() for name, value in fields.items())
    data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"")
    for stream in range(1, random.choice([2, 8, 60]), 2):
        data += frame(1, 4, stream, head) + frame(0, 1, stream, grpc_body())
        if random.random() < 0.1:
            data += frame(random.randrange(10), random.randrange(6), stream, random.randbytes(4))
    return data


def mysql_login():
    proof = random.randbytes(random.choice([0, 1, 20, 32]))
    plugin = random.choice([b"mysql_native_password", b"caching_sha2_password", b"sha256_password"])
    flags = random.choice([0x88200, random.getrandbits(32)])
    packets = [struct.pack("<IIB23x", flags, 1 << 24, 255) + b"root\0" + bytes([len(proof)]) + proof + plugin + b"\0"]
    packets += random.choices([b"", b"\2", random.randbytes(256), b"\3DROP DATABASE kept"], k=2)
    return b"".join(len(packet).to_bytes(3, "little") + bytes([1 + 2 * at]) + packet for at, packet in enumerate(packets))


def hello(context):
    out = ssl.MemoryBIO()
    try:
        context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="localhost").do_handshake()
    except ssl.SSLWantReadError:
        return out.read()


def main(seconds, mysql, *others):
    seed = int(os.environ.get("PORT_FUZZ_SEED", random.getrandbits(32)))
    random.seed(seed)
    contexts, calls = {identity: tls(identity) for identity in ("anonymous", "foreign", "client")}, list(methods())
    counts, lingering, end = collections.Counter(), collections.deque(maxlen=50), time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(PAUSE_S)
        port, path = random.choice((mysql, *others)), random.choice(random.choice([calls, calls, OPEN + CLOSED]))
        identity = None if port == mysql else random.choice([None, "anonymous", *contexts])
        first = http1(path) if identity else mysql_login() if port == mysql else hello(contexts["anonymous"])
        data = random.choice([first, first, http2(path), random.randbytes(random.randrange(3000))])
        is_mutated = random.random() < 0.5
        connection = socket.create_connection(("127.0.0.1", port), timeout=30)
        try:
            if identity:
                connection = contexts[identity].wrap_socket(connection, server_hostname="127.0.0.1")
            connection.sendall(mutate(data) if is_mutated else data)
            connection.settimeout(0.05)
            answer = connection.recv(4096)
        except OSError:
            answer = b""
        counts["answered" if answer else "unanswered"] += 1
        allowed = path in OPEN or identity == "client" and path not in CLOSED and not INTERNAL.search(path)
        if answer.startswith(b"HTTP/1.1 200") and not (allowed or is_mutated or re.search(rb"grpc-status: (7|16)\r", answer)):
            sys.exit(f"PORT_FUZZ_SEED={seed}: {identity} got {path} at {port}: {answer}")
        lingering.append(connection)
    print(f"PORT_FUZZ_SEED={seed}: {dict(counts)}")


main(*map(int, sys.argv[1:]))
