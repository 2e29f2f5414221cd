"""Formats the lines that `note` and `report` of lib.sh have written as a list and one Markdown table."""

import sys

# The builds of Rutile, with the titles of their ratios. All other servers are peers.
BUILDS = {"Rutile": "Ratio", "Rutile (dist)": "Ratio (dist)"}


def ratio(build, unit, figures):
    """Returns a build's speed divided by that of the fastest peer, in bold if the build is slower."""
    numbers = {server: float(figure) for server, figure in figures.items() if figure != "failed"}
    own, peers = numbers.get(build), [number for server, number in numbers.items() if server not in BUILDS]
    if own is None or not peers:
        return ""
    above, below = (own, max(peers)) if unit.endswith("/s") else (min(peers), own)
    if below == 0:
        return ""
    text = f"{above / below:.2f}"
    return f"**{text}**" if float(text) < 1 else text


def print_row(*cells):
    print("| " + " | ".join(cells) + " |")


def main():
    # The dictionaries keep the order of first appearance.
    notes, servers, rows = {}, {"Rutile": None}, {}
    for line in sys.stdin.read().splitlines():
        if "\t" in line:
            workload, unit, server, figure = line.split("\t")
            servers[server] = None
            rows.setdefault((workload, unit), {})[server] = figure
        else:
            notes[line] = None

    for note in notes:
        print(f"- {note}")
    print()
    builds = [build for build in BUILDS if build in servers]
    servers = builds + [server for server in servers if server not in BUILDS]
    print_row("Workload", *servers, "Unit", *(BUILDS[build] for build in builds))
    print("|---|" + "--:|" * len(servers) + "---|" + "--:|" * len(builds))
    for (workload, unit), figures in rows.items():
        ratios = [ratio(build, unit, figures) for build in builds]
        print_row(workload, *(figures.get(server, "") for server in servers), unit, *ratios)


if __name__ == "__main__":
    main()
