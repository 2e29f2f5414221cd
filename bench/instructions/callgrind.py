"""Runs a playground under Valgrind's Callgrind, and counts the user-space instructions of all its threads.

The server starts with real clocks and without instrumentation, so that loading and warming up are fast.
`Playground.start_counting` switches both, with the help of preload.c.
"""

import contextlib
import os
import re
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import mysql.connector

TIMEOUT_SECONDS = 300
# The server sizes its thread pools and caches by the cores and the memory that it may use.
CORES = sorted(os.sched_getaffinity(0))[:2]
MEMORY_LIMIT = "4GiB"
# Callgrind counts `rep movsb` and `rep stosb` once per byte. These thresholds keep glibc from using them.
GLIBC_TUNABLES = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))
# The time for the work that follows a statement's answer, such as applying the Raft log.
SETTLE_SECONDS = 0.1


@dataclass
class Profile:
    """A file that Callgrind has written, and the total of its instructions."""

    path: Path
    instructions: int


def free_ports(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


class Playground:
    """A playground with its files in the directory `work`. Leaving the `with` block kills it."""

    def __init__(self, binary, work):
        self.work = work
        self.log = work / "rutile.log"
        self.dump_count = 0

        library = work / "preload.so"
        source = Path(__file__).with_name("preload.c")
        subprocess.run(["cc", "-std=gnu23", "-O2", "-Wall", "-shared", "-fPIC", "-o", library, source], check=True)

        self.control, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.control.settimeout(TIMEOUT_SECONDS)
        # Other variables, such as RUTILE_ROOT_PASSWORD or VALGRIND_OPTS, could change the counts.
        environment = {
            "PATH": os.environ["PATH"],
            "LD_PRELOAD": str(library),
            "CONTROL_FD": str(server_end.fileno()),
            "GLIBC_TUNABLES": GLIBC_TUNABLES,
        }
        self.sql_port, pd_port, kv_port, status_port = free_ports(4)
        command = [
            "valgrind",
            "--tool=callgrind",
            "--instr-atstart=no",
            "--fair-sched=yes",
            "--vgdb=no",
            f"--callgrind-out-file={work}/profile",
            binary,
            "playground",
            f"--data-dir={work}/data",
            f"--memory-limit={MEMORY_LIMIT}",
            f"--sql-port={self.sql_port}",
            f"--pd-port={pd_port}",
            f"--kv-port={kv_port}",
            f"--status-port={status_port}",
        ]
        with server_end, self.log.open("w") as log:
            self.process = subprocess.Popen(
                command,
                env=environment,
                stdout=log,
                stderr=log,
                pass_fds=[server_end.fileno()],
                preexec_fn=lambda: os.sched_setaffinity(0, CORES),
            )

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        self.process.kill()
        self.process.wait()
        self.control.close()
        if failure and issubclass(failure, Exception):
            lines = self.log.read_text(errors="replace").splitlines()
            print("The server's log ends with:", *lines[-10:], sep="\n", file=sys.stderr)

    def connect(self, user):
        """Returns a connection with autocommit and without TLS. Waits for the server if it is still starting."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                return mysql.connector.connect(
                    host="127.0.0.1",
                    port=self.sql_port,
                    user=user,
                    autocommit=True,
                    ssl_disabled=True,
                    use_pure=True,
                    connection_timeout=TIMEOUT_SECONDS,
                    read_timeout=TIMEOUT_SECONDS,
                )
            except mysql.connector.Error:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    raise
            time.sleep(0.2)

    def command(self, text):
        """Sends a command to preload.c, and waits until it has been executed."""
        self.control.send(text.encode())
        if not self.control.recv(1):
            raise ConnectionError("the server has exited")

    def start_counting(self):
        self.command("slow down")
        # The slow clocks start after a tenth of a second.
        time.sleep(0.2)
        self.command("instrumentation on")

    def profile(self, action):
        """Calls `action`, and returns the profile of what the server has executed meanwhile."""
        self.command("zero")
        action()
        time.sleep(SETTLE_SECONDS)
        self.command("dump")
        self.dump_count += 1
        path = self.work / f"profile.{self.dump_count}"
        totals = re.search(rb"(?m)^totals: ([1-9]\d*)$", path.read_bytes())
        if not totals:
            raise RuntimeError("Callgrind has counted no instructions")
        return Profile(path, int(totals[1]))
