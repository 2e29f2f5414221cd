#!/usr/bin/env python3
"""Reads a server's binary log as root, without a password, and measures it.

  binlog-reader.py PORT FILE OFFSET [SECONDS]

Without SECONDS, reads to the end of the log and prints the elapsed seconds. With SECONDS, follows the log for that long
and prints the median, 99th percentile and maximum of the time from commit to arrival, in milliseconds.
"""
import socket
import struct
import sys
import time

COM_BINLOG_DUMP, COM_QUERY, GTID_EVENT = 0x12, 0x03, 33
# CLIENT_PROTOCOL_41, CLIENT_SECURE_CONNECTION and CLIENT_PLUGIN_AUTH.
CAPABILITIES = 0x200 | 0x8000 | 0x80000
# The offset of the commit timestamp in a packet with a GTID event: the status byte, the header and the fixed part.
COMMIT_TIME_OFFSET = 1 + 19 + 42

port, file, offset = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
seconds = float(sys.argv[4]) if len(sys.argv) > 4 else None
connection = socket.create_connection(("127.0.0.1", port))
stream = connection.makefile("rb", 1 << 20)


def send(sequence, payload):
    connection.sendall(struct.pack("<I", len(payload) | sequence << 24) + payload)


def receive():
    packet = stream.read(int.from_bytes(stream.read(4)[:3], "little"))
    if not packet or packet[0] == 0xFF:
        sys.exit(f"the server has ended the stream: {packet[3:].decode()}")
    return packet


receive()
send(1, struct.pack("<IIB23x", CAPABILITIES, 1 << 24, 45) + b"root\0\0caching_sha2_password\0")
receive()
send(0, bytes([COM_QUERY]) + b"SET @source_binlog_checksum = 'CRC32', @source_heartbeat_period = 100000000")
receive()
start, lags = time.time(), []
send(0, struct.pack("<BIHI", COM_BINLOG_DUMP, offset, seconds is None, 4711) + file.encode())
while (packet := receive())[0] == 0:
    if seconds is not None and packet[5] == GTID_EVENT:
        lags.append(time.time() * 1e3 - int.from_bytes(packet[COMMIT_TIME_OFFSET:][:7], "little") / 1e3)
    if seconds is not None and time.time() > start + seconds:
        break
if seconds is None:
    print(f"{time.time() - start:.3f}")
else:
    lags.sort()
    print(*(round(lags[int((len(lags) - 1) * part)]) for part in (0.5, 0.99, 1)))
