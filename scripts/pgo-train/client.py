"""A MySQL client that logs in as root without a password and discards all rows.

Unlike the drivers that Debian packages, it prepares statements on the server, and the image's build need not install it.
See "Client/Server Protocol" in MySQL's source code documentation.
"""
import socket
import ssl
import struct

# LONG_PASSWORD, CONNECT_WITH_DB, LOCAL_FILES, PROTOCOL_41, TRANSACTIONS, SECURE_CONNECTION, MULTI_RESULTS,
# PS_MULTI_RESULTS and PLUGIN_AUTH.
CAPABILITIES = 0x1 | 0x8 | 0x80 | 0x200 | 0x2000 | 0x8000 | 0x20000 | 0x40000 | 0x80000
CLIENT_SSL = 0x800
UTF8MB4 = 255
SERVER_MORE_RESULTS_EXISTS = 0x8
COM_QUIT, COM_QUERY, COM_STMT_PREPARE, COM_STMT_EXECUTE = b"\x01", b"\x03", b"\x16", b"\x17"
OK, LOCAL_INFILE, EOF, ERROR = 0x00, 0xFB, 0xFE, 0xFF
TYPE_DOUBLE, TYPE_LONGLONG, TYPE_STRING = 5, 8, 254
TIMEOUT_SECONDS = 600


class SqlError(Exception):
    def __init__(self, packet):
        self.number = int.from_bytes(packet[1:3], "little")
        super().__init__(f"error {self.number}: {packet[9:].decode(errors='replace')}")


def skip_integer(packet, offset):
    """Returns the offset after a length-encoded integer."""
    return offset + {0xFC: 3, 0xFD: 4, 0xFE: 9}.get(packet[offset], 1)


def encode_parameter(value):
    """Returns the type and the bytes of a parameter."""
    if isinstance(value, int):
        return TYPE_LONGLONG, struct.pack("<q", value)
    if isinstance(value, float):
        return TYPE_DOUBLE, struct.pack("<d", value)
    text = value.encode()
    return TYPE_STRING, (bytes([len(text)]) if len(text) < 251 else struct.pack("<BH", 0xFC, len(text))) + text


class Connection:
    def __init__(self, port, database="", tls=False):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.statement_ids = {}
        self.receive()
        header = struct.pack("<IIB23x", CAPABILITIES | (CLIENT_SSL if tls else 0), 1 << 24, UTF8MB4)
        if tls:
            self.send(header)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            self.socket = context.wrap_socket(self.socket)
            self.input = self.socket.makefile("rb")
        self.send(header + b"root\0\0" + database.encode() + b"\0caching_sha2_password\0")
        while (packet := self.receive())[0] != OK:
            if packet[0] == EOF:  # The server asks for another authentication method.
                self.send(b"")

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if not failure:
            self.command(COM_QUIT)
        self.input.close()
        self.socket.close()

    def query(self, sql, file=b""):
        """Runs a statement in the text protocol. `file` is the input of LOAD DATA LOCAL."""
        self.command(COM_QUERY + sql.encode())
        self.discard_results(file)

    def execute(self, sql, parameters):
        """Runs a prepared statement. Its first execution prepares it, and fixes the types of the parameters."""
        is_new = sql not in self.statement_ids
        if is_new:
            self.command(COM_STMT_PREPARE + sql.encode())
            self.statement_ids[sql], *counts = struct.unpack_from("<xIHH", self.receive())
            for _ in filter(None, counts):
                self.read_to_eof()
        packet = COM_STMT_EXECUTE + struct.pack("<IBI", self.statement_ids[sql], 0, 1)
        if parameters:
            types, values = zip(*map(encode_parameter, parameters))
            packet += bytes((len(types) + 7) // 8) + bytes([is_new])
            packet += (struct.pack(f"<{len(types)}H", *types) if is_new else b"") + b"".join(values)
        self.command(packet)
        self.discard_results()

    def discard_results(self, file=b""):
        status = SERVER_MORE_RESULTS_EXISTS
        while status & SERVER_MORE_RESULTS_EXISTS:
            packet = self.receive()
            if packet[0] == LOCAL_INFILE:
                for start in range(0, len(file), 1 << 16):
                    self.send(file[start:start + (1 << 16)])
                self.send(b"")
            elif packet[0] == OK:
                status = packet[skip_integer(packet, skip_integer(packet, 1))]
            else:
                self.read_to_eof()  # Columns
                status = self.read_to_eof()[3]  # Rows

    def read_to_eof(self):
        while True:
            packet = self.receive()
            if packet[0] == EOF and len(packet) < 9:
                return packet

    def command(self, packet):
        self.sequence = 0
        self.send(packet)

    def send(self, packet):
        self.socket.sendall(struct.pack("<I", len(packet) | self.sequence % 256 << 24) + packet)
        self.sequence += 1

    def receive(self):
        header = self.input.read(4)
        if len(header) < 4:
            raise ConnectionError("the server closed the connection")
        self.sequence = header[3] + 1
        packet = self.input.read(int.from_bytes(header[:3], "little"))
        if packet[0] == ERROR:
            raise SqlError(packet)
        return packet
