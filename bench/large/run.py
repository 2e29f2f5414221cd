"""Runs the workloads of large.sh, and prints their figures in the format of `report` in lib.sh."""

import argparse
import shutil
import signal
import sys
import tempfile
import traceback
from pathlib import Path

import job_queue
import rows
import tables
import transaction
from harness import Run, progress

WORKLOADS = {"transaction": transaction, "rows": rows, "tables": tables, "queue": job_queue}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--bin", required=True)
    parser.add_argument("--work", required=True, type=Path)
    parser.add_argument("--full", action="store_true")
    parser.add_argument("workloads", nargs="*")
    options = parser.parse_intermixed_args()
    if not set(options.workloads) <= set(WORKLOADS):
        parser.error(f"choose from: {' '.join(WORKLOADS)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    has_failed = False
    for name in options.workloads or WORKLOADS:
        run = Run(options.bin, options.work / name, options.full)
        run.work.mkdir()
        try:
            WORKLOADS[name].measure(run)
        except Exception:
            run.check(False, traceback.format_exc())
        has_failed |= run.has_failed
        if run.has_failed:
            logs = tempfile.mkdtemp(prefix="large-logs-")
            for log in {*run.work.glob("*.log"), *run.directory().glob("*.log")}:
                shutil.copy(log, logs)
            progress(f"the servers' logs are in {logs}")
        shutil.rmtree(run.work)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
