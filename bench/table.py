"""Formats the lines that `note` and `report` of lib.sh have written as a list and one Markdown table."""

import sys


def ratio(unit, figures):
    """Returns Rutile's speed divided by that of the fastest peer, in bold if Rutile is slower."""
    numbers = {server: float(figure) for server, figure in figures.items() if figure != "failed"}
    own = numbers.pop("Rutile", None)
    if own is None or not numbers:
        return ""
    above, below = (own, max(numbers.values())) if unit.endswith("/s") else (min(numbers.values()), own)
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
    print_row("Workload", *servers, "Unit", "Ratio")
    print("|---|" + "--:|" * len(servers) + "---|--:|")
    for (workload, unit), figures in rows.items():
        print_row(workload, *(figures.get(server, "") for server in servers), unit, ratio(unit, figures))


if __name__ == "__main__":
    main()
