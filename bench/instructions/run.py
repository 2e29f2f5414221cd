"""The measurement of instructions.sh: counts the instructions of each workload, and records or checks the counts.

A *round* runs a fixed number of operations of every workload. A workload's count is that of its cheapest round,
because background work can only add instructions. The workloads take turns, so that a burst of such work cannot
spoil all rounds of one workload.
"""

import argparse
import functools
import shutil
import signal
import sys
from pathlib import Path

import baseline
import fast_paths
from callgrind import CORES, Playground
from workloads import DATABASE, WORKLOADS, Client, load

# These rounds fill the caches of plans and rows, and are not counted.
WARM_UP_ROUNDS = 2
COUNTED_ROUNDS = 6


def progress(text):
    print(text, file=sys.stderr, flush=True)


def run_round(workload, client, round_number):
    first = round_number * workload.operations_per_round
    for n in range(first, first + workload.operations_per_round):
        workload.operation(client, n)


def profile_workloads(server):
    """Returns the profiles of each workload's counted rounds, by the name of the workload."""
    progress("Loading the tables and warming up")
    clients = {"root": Client(server.connect("root"))}
    load(clients["root"])
    for workload in WORKLOADS:
        if workload.user not in clients:
            clients[workload.user] = Client(server.connect(workload.user))
            clients[workload.user].query(f"USE {DATABASE}")

    for round_number in range(WARM_UP_ROUNDS):
        for workload in WORKLOADS:
            run_round(workload, clients[workload.user], round_number)

    server.start_counting()
    profiles = {workload.name: [] for workload in WORKLOADS}
    for counted in range(COUNTED_ROUNDS):
        progress(f"Counting round {counted + 1} of {COUNTED_ROUNDS}")
        for workload in WORKLOADS:
            action = functools.partial(run_round, workload, clients[workload.user], WARM_UP_ROUNDS + counted)
            profiles[workload.name].append(server.profile(action))
    return profiles


def measure(binary, work, profile_directory):
    """Returns the counts of `binary`. Copies the profiles behind them to `profile_directory`, unless it is None."""
    environment = baseline.describe_environment(binary, len(CORES))
    with Playground(binary, work) as server:
        profiles = profile_workloads(server)

    instructions = {}
    for workload in WORKLOADS:
        cheapest = min(profiles[workload.name], key=lambda profile: profile.instructions)
        instructions[workload.name] = round(cheapest.instructions / workload.operations_per_round)
        if profile_directory:
            name = workload.name.replace(",", "").replace(" ", "-")
            shutil.copy(cheapest.path, profile_directory / f"{name}.{workload.operations_per_round}-operations")
    return baseline.Measurement(environment, instructions)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", required=True, help="the executable to measure")
    parser.add_argument("--work", required=True, type=Path, help="an empty directory for the server's files")
    parser.add_argument("--baseline", required=True, type=Path, help="the file with the baseline")
    parser.add_argument("--record", action="store_true", help="write the baseline instead of comparing with it")
    parser.add_argument("--profiles", type=Path, help="a directory that receives the profile of each workload")
    parser.add_argument("--fast-paths", action="store_true", help="print the gain of each fast path instead")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    binary = shutil.which(options.bin)
    if not binary:
        sys.exit(f"there is no executable {options.bin}: run `make build`, or set RUTILE_BIN")
    for program in ("valgrind", "cc", "readelf"):
        if not shutil.which(program):
            sys.exit(f"{program} is missing: run `make setup-instructions`")
    if options.profiles:
        options.profiles.mkdir(parents=True, exist_ok=True)

    if options.fast_paths:
        if switches := fast_paths.report(binary, options.work):
            sys.exit(f"these fast paths save less than a tenth, and should be deleted: {', '.join(switches)}")
        return

    if options.record:
        options.baseline.parent.mkdir(parents=True, exist_ok=True)
        current = measure(binary, options.work, options.profiles)
        current.write(options.baseline)
        print(options.baseline.read_text(), end="")
        print(f"Recorded the baseline in {options.baseline}.")
        return

    if not options.baseline.exists():
        sys.exit(f"there is no baseline in {options.baseline}: record it with BENCH_RECORD=1")
    recorded = baseline.Measurement.read(options.baseline)
    current = measure(binary, options.work, options.profiles)
    verdict, message = baseline.compare(recorded, current)
    print(baseline.format_table(recorded, current), message, sep="\n\n")
    sys.exit(verdict.value)


if __name__ == "__main__":
    main()
