"""Instruction counts together with the environment that has produced them, and their comparison with a baseline."""

import enum
import json
import os
import re
import subprocess
from dataclasses import asdict, dataclass
from pathlib import Path

TOLERANCE_PERCENT = 3
RECORD_COMMAND = "make bench BENCH=instructions BENCH_RECORD=1"
LOCAL_BASELINE_ADVICE = f"""\
To check your change, record a baseline of your own at the commit that the change is based on:
    {RECORD_COMMAND} BENCH_BASELINE=/tmp/baseline.json
Then return to your change, and compare with that baseline:
    make bench BENCH=instructions BENCH_BASELINE=/tmp/baseline.json"""


class Verdict(enum.IntEnum):
    """The outcome of a comparison. Its value is the exit status."""

    PASSED = 0
    REGRESSION = 1
    NOT_COMPARABLE = 3


@dataclass
class Measurement:
    """The result of a run, and the contents of a baseline file."""

    # The result of `describe_environment`.
    environment: dict[str, str]
    # The instructions per operation, by the name of the workload.
    instructions: dict[str, int]

    @classmethod
    def read(cls, path):
        return cls(**json.loads(path.read_text()))

    def write(self, path):
        path.write_text(json.dumps(asdict(self), indent=2) + "\n")


def find_in_output(pattern, *command):
    """Runs a command, and returns the first group of `pattern` in its output, or None."""
    output = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    match = re.search(pattern, output)
    return match[1] if match else None


def describe_environment(binary, cores):
    """Returns what decides the counts besides the source code.

    The compilers are those that have built `binary`, which need not be the installed ones. Valgrind presents
    one of a few processor models to the program. That model selects the code paths of glibc and the crates, so
    different processors give the same counts if Valgrind finds the same features in them.
    """
    show_compilers = ("readelf", "--string-dump=.comment", binary)
    shared_rocksdb = find_in_output(r"librocksdb\S* => (/\S+)", "ldd", binary)
    environment = {
        "rustc": find_in_output(r"rustc version (.+)", *show_compilers),
        "gcc": find_in_output(r"GCC: \(.*\) (\S+)", *show_compilers),
        "rocksdb": Path(shared_rocksdb).resolve().name if shared_rocksdb else "bundled",
        "glibc": os.confstr("CS_GNU_LIBC_VERSION").removeprefix("glibc "),
        "valgrind": find_in_output(r"valgrind-(\S+)", "valgrind", "--version"),
        "processor": find_in_output(r"Arch and hwcaps: (.+)", "valgrind", "--verbose", "--tool=none", "true"),
        "cores": str(cores),
    }
    return {name: value or "unknown" for name, value in environment.items()}


def change_percent(before, after):
    return 100 * (after - before) / before


def format_table(baseline, current):
    """Returns a table of the current counts, with their changes from the baseline."""
    lines = [f"{'Instructions per operation':34}{'Baseline':>12}{'Now':>12}{'Change':>10}"]
    for name, count in current.instructions.items():
        before = baseline.instructions.get(name)
        if before is None:
            lines.append(f"{name:34}{'none':>12}{count:12,}")
        else:
            lines.append(f"{name:34}{before:12,}{count:12,}{change_percent(before, count):+8.1f} %")
    return "\n".join(lines)


def compare(baseline, current):
    """Returns the verdict on the current counts, and a message that explains it."""
    changes = {
        name: change_percent(baseline.instructions[name], count)
        for name, count in current.instructions.items()
        if name in baseline.instructions
    }
    grown = [name for name, change in changes.items() if change > TOLERANCE_PERCENT]
    fallen = [name for name, change in changes.items() if change < -TOLERANCE_PERCENT]
    unmatched = sorted(baseline.instructions.keys() ^ current.instructions.keys())
    differences = [
        f"    {name}: {value}, but the baseline has {baseline.environment.get(name, 'none')}"
        for name, value in current.environment.items()
        if value != baseline.environment.get(name)
    ]

    def listing(heading, names):
        return [heading, *(f"    {name}: {changes[name]:+.1f} %" for name in names)]

    if grown and differences:
        verdict = Verdict.NOT_COMPARABLE
        lines = ["NOT COMPARABLE: the baseline is from another environment, which may explain the higher counts."]
    elif grown:
        verdict = Verdict.REGRESSION
        lines = listing(f"REGRESSION: these counts have grown by over {TOLERANCE_PERCENT} %:", grown)
        lines.append("BENCH_PROFILES=dir keeps the profiles. If the cost is intended, record the baseline again:")
        lines.append(f"    {RECORD_COMMAND}")
    elif unmatched:
        verdict = Verdict.NOT_COMPARABLE
        lines = ["NOT COMPARABLE: the baseline has other workloads, and must be recorded again."]
        lines += [f"    {name}" for name in unmatched]
    else:
        verdict = Verdict.PASSED
        lines = [f"No count has grown by over {TOLERANCE_PERCENT} %."]
        if differences:
            lines.append("However, the baseline is from another environment, which may hide a regression.")

    if differences:
        lines += [*differences, LOCAL_BASELINE_ADVICE]
    elif fallen:
        lines += listing(f"These counts have fallen by over {TOLERANCE_PERCENT} %:", fallen)
        lines.append("Record the baseline again, so that losing the gain will count as a regression:")
        lines.append(f"    {RECORD_COMMAND}")
    return verdict, "\n".join(lines)
