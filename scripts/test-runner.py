#!/usr/bin/env python3
"""Runs a test executable for Cargo, with a timeout for each test. See test.sh.

Usage: test-runner.py EXECUTABLE [ARGUMENT...]

All tests of an executable run in one process, because they share the limiter (tests/src/limiter.rs). This script asks
libtest for its events as JSON, and prints them in libtest's usual format. The limiter adds the events `waiting` and
`resumed`, and the time between the two does not count.

    TEST_TIMEOUT_SECONDS   The time limit of each test, or 0 for none.
    RUTILE_TEST_TIMES      A file that receives a line for each test that has run: seconds, executable and name.
"""

import contextlib
import json
import math
import os
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

DEFAULT_TIMEOUT_SECONDS = 900
POLL_SECONDS = 0.2
# Tells the limiter to print its events, and marks all processes that the tests start.
MARKER = "RUTILE_TEST_RUNNER"
EVENT_START = re.compile(r'\{ "type": "(test|suite)"')
# With these options, libtest runs no tests or cannot print events.
OPTIONS_WITHOUT_EVENTS = ("--list", "--help", "-h", "--format", "-Z")
# The exit status of libtest if a test has failed.
FAILURE_STATUS = 101


def timeout_seconds():
    """Returns the time limit of a test. Variables such as FAULT_SECONDS=1800 extend the default by their duration."""
    if "TEST_TIMEOUT_SECONDS" in os.environ:
        return int(os.environ["TEST_TIMEOUT_SECONDS"]) or math.inf
    durations = [int(value) for name, value in os.environ.items() if name.endswith("_SECONDS") and value.isdigit()]
    return DEFAULT_TIMEOUT_SECONDS + max(durations, default=0)


class Suite:
    """The state of the tests of one executable, which follows from their events."""

    def __init__(self, timeout):
        self.timeout = timeout
        self.test_count = 0
        self.ignored_count = 0
        # The start time of each running test. The end of a wait moves it forward by the length of the wait.
        self.started_at = {}
        # The time since which a running test has been waiting for the limiter.
        self.waiting_since = {}
        # The captured output of each finished test, by name.
        self.passed = {}
        self.failed = {}
        self.durations = {}
        self.created_at = time.monotonic()
        self.last_event_at = self.created_at

    def read_line(self, line):
        """Handles a line of the executable's output. With --nocapture, a test's own text can precede an event."""
        start = EVENT_START.search(line)
        event = None
        if start:
            with contextlib.suppress(ValueError):
                event = json.loads(line[start.start() :])
        if event is None:
            print(line)
            return
        print(line[: start.start()], end="")
        self.last_event_at = time.monotonic()
        if event["type"] == "test":
            self.on_test_event(event)
        elif event["event"] == "started":
            self.test_count = event["test_count"]
            print(f"\nrunning {self.test_count} test{'' if self.test_count == 1 else 's'}")
        else:
            self.print_result(f"{event['measured']} measured; {event['filtered_out']} filtered out")

    def on_test_event(self, event):
        name = event["name"]
        now = time.monotonic()
        match event["event"]:
            case "started":
                self.started_at[name] = now
            case "waiting" if name in self.started_at:
                self.waiting_since[name] = now
            case "resumed" if name in self.waiting_since:
                self.started_at[name] += now - self.waiting_since.pop(name)
            case "ignored":
                self.started_at.pop(name, None)
                self.ignored_count += 1
                reason = f", {event['message']}" if "message" in event else ""
                print(f"test {name} ... ignored{reason}")
            case "ok":
                self.finish(name, self.passed, "ok", event.get("stdout", ""))
            case "failed":
                note = f"note: {event['message']}\n" if "message" in event else ""
                self.finish(name, self.failed, "FAILED", event.get("stdout", "") + note)

    def finish(self, name, outputs, verdict, output):
        now = time.monotonic()
        self.durations[name] = now - self.started_at.pop(name, now)
        self.waiting_since.pop(name, None)
        outputs[name] = output
        print(f"test {name} ... {verdict}")

    def overdue(self):
        """Returns the names of the tests that have exceeded the timeout."""
        deadline = time.monotonic() - self.timeout
        active = [name for name in self.started_at if name not in self.waiting_since]
        if active:
            return [name for name in active if self.started_at[name] < deadline]
        # No test can end and release a permit, or the executable hangs before or after its tests.
        if self.last_event_at < deadline:
            return list(self.started_at) or ["(outside of any test)"]
        return []

    def fail_overdue(self, names):
        for name in names:
            message = (
                f"The test has exceeded its timeout of {self.timeout} seconds, which TEST_TIMEOUT_SECONDS overrides.\n"
                "Its output is lost; run it with --nocapture.\n"
            )
            self.finish(name, self.failed, "FAILED (timeout)", message)
        finished_count = len(self.passed) + len(self.failed) + self.ignored_count
        self.print_result(f"{max(self.test_count - finished_count, 0)} not finished")

    def print_result(self, other_counts):
        if "--show-output" in sys.argv:
            print_outputs("successes", self.passed)
        if self.failed:
            print_outputs("failures", self.failed)
        verdict = "FAILED" if self.failed else "ok"
        counts = f"{len(self.passed)} passed; {len(self.failed)} failed; {self.ignored_count} ignored; {other_counts}"
        print(f"\ntest result: {verdict}. {counts}; finished in {time.monotonic() - self.created_at:.2f}s\n")


def print_outputs(heading, outputs):
    print(f"\n{heading}:\n")
    for name, output in outputs.items():
        if output:
            print(f"---- {name} stdout ----\n{output}")
    print(f"\n{heading}:")
    for name in sorted(outputs):
        print(f"    {name}")


def started_processes():
    """Returns the ids of the processes that have this runner's marker, and of their descendants.

    The marker finds the servers whose parent has exited. Descent finds the programs that clear their environment.
    """
    marker = f"{MARKER}={os.getpid()}".encode()
    found = set()
    parents = {}
    for directory in Path("/proc").glob("[0-9]*"):
        pid = int(directory.name)
        # The process may have exited, or belong to another user.
        with contextlib.suppress(OSError):
            # The name in parentheses is followed by the state and the parent's id.
            parents[pid] = int((directory / "stat").read_bytes().rpartition(b")")[2].split()[1])
            if marker in (directory / "environ").read_bytes().split(b"\0"):
                found.add(pid)
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def kill_started_processes():
    """Stops the processes first, so that none can start another during the search, and then kills them."""
    stopped = set()
    while running := started_processes() - stopped:
        send_signal(running, signal.SIGSTOP)
        stopped |= running
    send_signal(stopped, signal.SIGKILL)


def send_signal(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def follow(process, suite):
    """Passes the output of the process to the suite until the process exits or a test times out.

    Returns the exit status. This does not wait for the end of the pipe, which a leaked server may hold open.
    """
    pipe = process.stdout.fileno()
    partial_line = b""
    while True:
        has_exited = process.poll() is not None
        is_readable = select.select([pipe], [], [], 0 if has_exited else POLL_SECONDS)[0]
        # One read empties the pipe, so the read after the exit returns all that the process has written.
        data = os.read(pipe, 1 << 20) if is_readable else b""
        *lines, partial_line = (partial_line + data).split(b"\n")
        for line in lines:
            suite.read_line(line.decode(errors="replace"))
        if has_exited:
            print(partial_line.decode(errors="replace"), end="")
            return process.returncode
        if is_readable and not data:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(POLL_SECONDS)
        if overdue := suite.overdue():
            kill_started_processes()
            process.wait()
            suite.fail_overdue(overdue)
            return FAILURE_STATUS


def record_times(executable, durations):
    if "RUTILE_TEST_TIMES" not in os.environ:
        return
    # Cargo appends a hash to the name of the test target. Several packages have a target named `integration`.
    target = Path(executable).name.rsplit("-", 1)[0]
    if target == "integration":
        target = f"{os.environ.get('CARGO_PKG_NAME')}/{target}"
    with open(os.environ["RUTILE_TEST_TIMES"], "a", encoding="utf-8") as file:
        file.writelines(f"{seconds:.1f}\t{target}\t{name}\n" for name, seconds in durations.items())


def main(command):
    timeout = timeout_seconds()
    # Rustdoc runs its examples through the runner too. They take no arguments.
    is_doc_test = Path(command[0]).name == "rust_out"
    if is_doc_test or any(argument.startswith(OPTIONS_WITHOUT_EVENTS) for argument in command[1:]):
        if is_doc_test and timeout != math.inf:
            signal.alarm(timeout)
        os.execvp(command[0], command)

    sys.stdout.reconfigure(line_buffering=True, errors="replace")
    # The JSON format is unstable, and libtest accepts unstable options if RUSTC_BOOTSTRAP is set.
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", MARKER: str(os.getpid())}
    command_with_events = command + ["-Zunstable-options", "--format=json"]
    process = subprocess.Popen(command_with_events, env=environment, stdout=subprocess.PIPE)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    suite = Suite(timeout)
    try:
        status = follow(process, suite)
    except (KeyboardInterrupt, BrokenPipeError):
        kill_started_processes()
        return 128 + signal.SIGINT
    record_times(command[0], suite.durations)
    if status < 0:
        print(f"\nthe executable was ended by {signal.Signals(-status).name}")
        # The tests' destructors have not stopped their servers.
        kill_started_processes()
    for name in suite.started_at:
        print(f"test {name} did not finish")
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
