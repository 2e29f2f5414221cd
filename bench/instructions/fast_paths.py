"""Counts the instructions of the work that each fast path exists for, with its switch off and on.

A fast path must save a tenth in one of its cases. The paths that save round trips, waits or background work are
not counted here; "Fast paths" in docs/internals/measurements.md says how they are measured.
"""

import itertools
from dataclasses import dataclass
from typing import Callable

from callgrind import Playground
from workloads import DEPOTS, PARCELS, Client, insert_batch, load, parcel_id, select_by_key, select_prepared

GAIN_MIN = 0.1
COUNTED_ROUNDS = 2
CASCADED_ROWS = 50

SCHEMA = [
    "CREATE TABLE sack (id INT PRIMARY KEY)",
    """CREATE TABLE letter (
        id INT PRIMARY KEY, sack_id INT, FOREIGN KEY (sack_id) REFERENCES sack (id) ON DELETE CASCADE)""",
    "CREATE FUNCTION with_tax(net DECIMAL(8, 2)) RETURNS DECIMAL(10, 2) DETERMINISTIC RETURN net * 1.21",
    """CREATE PROCEDURE count_to(last INT)
    BEGIN
        DECLARE i INT DEFAULT 0;
        WHILE i < last DO SET i = i + 1; END WHILE;
    END""",
]


def select_stops(client, n):
    client.query(f"SELECT remark FROM stop WHERE parcel_id = {parcel_id(n)} ORDER BY depot_id", rows=2)


def delete_with_children(client, _):
    client.query("BEGIN")
    client.query("DELETE FROM sack", rows=CASCADED_ROWS)
    client.query("ROLLBACK")


def select_listed(client, n):
    ids = ", ".join(str((n + 7 * position) % PARCELS) for position in range(100))
    client.query(f"SELECT depot_id FROM parcel WHERE id IN ({ids})", rows=100)


def sum_function(client, _):
    client.query("SELECT SUM(with_tax(postage)) FROM parcel WHERE id < 200", rows=1)


def call_loop(client, _):
    client.query("CALL count_to(100)")


def join_few_rows(client, n):
    """The planner cannot know how few rows pass the condition."""
    client.query(
        "SELECT s.remark FROM parcel p JOIN stop s ON s.parcel_id = p.id"
        f" WHERE p.id < 600 AND p.id % 300 = {n % 300}",
        rows=4,
    )


def select_by_index(client, n):
    client.query(f"SELECT recipient FROM parcel WHERE depot_id = {n % DEPOTS} AND postage = 5.5")


def select_late_page(client, n):
    client.query(f"SELECT * FROM parcel FORCE INDEX (depot_id) ORDER BY depot_id LIMIT {900 + n % 10}, 10", rows=10)


@dataclass
class Case:
    """`operation(client, n)` is the work that the fast path with the name `switch` exists for."""

    switch: str
    work: str
    operation: Callable[[Client, int], None]
    operations_per_round: int


CASES = [
    Case("point_read", "Select by key", select_by_key, 200),
    Case("point_read", "The same, prepared", select_prepared, 200),
    Case("plan_cache", "Select and sort two rows", select_stops, 40),
    Case("small_inputs", "The same", select_stops, 40),
    Case("plain_literals", "Select by key", select_by_key, 200),
    Case("plain_literals", "Select by a list of 100 keys", select_listed, 10),
    Case("plain_literals", "Insert 100 rows", insert_batch, 4),
    Case("row_lookups", "Select seven rows by an index", select_by_index, 40),
    Case("offset_skipping", "Select ten rows after 900, by an index", select_late_page, 10),
    Case("adaptive_joins", "Join two rows where many are expected", join_few_rows, 10),
    Case("inlined_functions", "Sum a stored function of 200 rows", sum_function, 4),
    Case("direct_expressions", "Count to 100 in a procedure", call_loop, 4),
    Case("batched_cascades", "Delete 50 rows that each have a child", delete_with_children, 4),
]


def count(server, client, case, numbers):
    """Returns the instructions of one operation, in the cheapest round."""

    def run_round():
        for n in itertools.islice(numbers, case.operations_per_round):
            case.operation(client, n)

    run_round()
    return min(server.profile(run_round).instructions for _ in range(COUNTED_ROUNDS)) // case.operations_per_round


def report(binary, work):
    """Prints a table of the gains. Returns the switches of the paths that gain too little."""
    worthwhile = set()
    with Playground(binary, work) as server:
        client = Client(server.connect("root"))
        load(client)
        for statement in SCHEMA:
            client.query(statement)
        client.query(f"INSERT INTO sack SELECT id FROM parcel WHERE id < {CASCADED_ROWS}")
        client.query("INSERT INTO letter SELECT id, id FROM sack")
        server.start_counting()
        print("| Switch | Work | Off | On | Saved |\n|---|---|--:|--:|--:|")
        for case in CASES:
            numbers = itertools.count()
            counts = []
            for state in ("off", "on"):
                client.query(f"SET rutile_fast_paths = '{case.switch}={state}'")
                counts.append(count(server, client, case, numbers))
            off, on = counts
            gain = 1 - on / off
            if gain >= GAIN_MIN:
                worthwhile.add(case.switch)
            print(f"| `{case.switch}` | {case.work} | {off:,} | {on:,} | {100 * gain:.0f} % |", flush=True)
    return sorted({case.switch for case in CASES} - worthwhile)
