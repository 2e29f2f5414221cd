"""The measurement of scale-out.sh."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from harness import Run, cluster


def setting(name, default):
    return os.environ.get(f"BENCH_{name}") or default


def sysbench(nodes, case, *words):
    command = ["sysbench", f"oltp_{case}", "--db-driver=mysql", "--mysql-host=127.0.0.1", "--mysql-user=root"]
    command += ["--mysql-db=large", "--mysql-ssl=off", f"--mysql-port={','.join(str(node.port) for node in nodes)}"]
    command += [f"--tables={setting('TABLES', 6)}", f"--table-size={setting('ROWS', 50000)}", "--rand-type=uniform"]
    result = subprocess.run([*command, *words], stdout=subprocess.PIPE, text=True)
    if result.returncode:
        raise RuntimeError(f"sysbench has failed:\n{result.stdout[-2000:]}")
    return result.stdout


def capacity(nodes, case):
    """Returns the transactions per CPU second of the busiest node."""

    def transactions(seconds):
        output = sysbench(nodes, case, f"--threads={setting('THREADS', 96)}", f"--time={seconds}", "run")
        return int(re.search(r"transactions: +(\d+)", output)[1])

    transactions(setting("WARMUP_SECONDS", 60))
    before = {node: node.cpu_seconds() for node in nodes}
    count = transactions(setting("SECONDS", 20))
    return count / max(node.cpu_seconds() - before[node] for node in nodes)


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run = Run(sys.argv[1], Path(sys.argv[2]), is_full=False)
    capacities = {case: {} for case in setting("CASES", "read_write write_only").split()}
    for count in map(int, setting("NODE_COUNTS", "1 3 6").split()):
        run.title = f"scaling out, {count} node{'s' * (count > 1)}"
        directory = run.work / f"cluster{count}"
        directory.mkdir()
        with cluster(run, count, directory) as nodes:
            sysbench(nodes[:1], "read_write", "prepare")
            for case, earlier in capacities.items():
                figure = capacity(nodes, case)
                run.report(f"`{case}`, per core of the busiest node", "txn/s", figure)
                for other_count, other_figure in earlier.items():
                    run.report(f"`{case}`, capacity relative to {other_count}", "ratio", figure / other_figure)
                earlier[count] = figure
        shutil.rmtree(directory)
    sys.exit(run.has_failed)


if __name__ == "__main__":
    main()
