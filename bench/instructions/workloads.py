"""The schema and the workloads whose instructions are counted. They model a parcel service.

An *operation* is the unit of a count: one statement, or one transaction. Each workload numbers its operations
from 0, and derives all values from that number, so that every run sends the same statements. Reads cycle
through a few rows of tables that never change, and find them in the caches. Writes take new rows each time, so
that no round has to skip the row versions of an earlier round.

Any change to this file can move all counts. Record the baseline again afterwards.
"""

from dataclasses import dataclass
from typing import Callable

DATABASE = "parcels"
DEPOTS = 20
PARCELS = 1000
STOPS_PER_PARCEL = 2
LOCKERS = 500
# The number of different keys that a reading workload uses.
READ_KEYS = 20
BATCH_ROWS = 100
# An account that has only table-level privileges.
CLERK = "clerk"

SCHEMA = [
    "CREATE TABLE depot (id INT PRIMARY KEY, city VARCHAR(40) NOT NULL, country CHAR(2) NOT NULL)",
    "CREATE TABLE tariff (id INT UNSIGNED PRIMARY KEY, zone INT NOT NULL, service VARCHAR(40) NOT NULL)",
    """CREATE TABLE parcel (
        id BIGINT PRIMARY KEY, depot_id INT NOT NULL, recipient VARCHAR(60) NOT NULL,
        postage DECIMAL(8, 2) NOT NULL, posted_at DATETIME NOT NULL, KEY (depot_id, postage))""",
    """CREATE TABLE stop (
        parcel_id BIGINT, position INT, depot_id INT NOT NULL, remark VARCHAR(60) NOT NULL,
        PRIMARY KEY (parcel_id, position))""",
    """CREATE TABLE pickup (
        id BIGINT PRIMARY KEY, depot_id INT NOT NULL, state VARCHAR(12) NOT NULL, address VARCHAR(80) NOT NULL,
        KEY (depot_id))""",
    """CREATE TABLE label (
        id BIGINT PRIMARY KEY, depot_id INT NOT NULL, prints INT NOT NULL, barcode CHAR(24) NOT NULL,
        KEY (depot_id))""",
    "CREATE TABLE locker (id INT PRIMARY KEY, free_boxes INT NOT NULL, street VARCHAR(60) NOT NULL)",
    """CREATE TABLE deposit (
        id BIGINT AUTO_INCREMENT PRIMARY KEY, locker_id INT NOT NULL, parcel_id BIGINT NOT NULL,
        deposited_at DATETIME NOT NULL, KEY (locker_id))""",
    """CREATE PROCEDURE deposit_parcels(target INT, wanted INT)
    BEGIN
        DECLARE available INT;
        DECLARE deposited INT DEFAULT 0;
        START TRANSACTION;
        SELECT free_boxes INTO available FROM locker WHERE id = target FOR UPDATE;
        IF available IS NULL OR available < wanted THEN
            SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the locker has too few free boxes';
        END IF;
        WHILE deposited < wanted DO
            INSERT INTO deposit VALUES (NULL, target, target + deposited, NOW());
            SET deposited = deposited + 1;
        END WHILE;
        UPDATE locker SET free_boxes = available - wanted WHERE id = target;
        COMMIT;
    END""",
    f"CREATE USER {CLERK}",
    f"GRANT SELECT ON parcel TO {CLERK}",
]


class Client:
    """A connection that checks how many rows each statement returns or changes.

    Without the check, a statement that no longer finds its rows would pass for an improvement.
    """

    def __init__(self, connection):
        self.connection = connection
        self.prepared = {}

    def query(self, statement, rows=None):
        """Runs a statement in the text protocol. `rows` is the expected number of rows, or None for any."""
        result = self.connection.cmd_query(statement)
        if "columns" in result:
            found = len(self.connection.get_rows(raw=True)[0])
        else:
            found = result["affected_rows"]
        self.check(statement, rows, found)

    def query_prepared(self, statement, values, rows):
        """Runs a prepared SELECT. The driver's cursors would also send COM_STMT_RESET for each execution."""
        if statement not in self.prepared:
            self.prepared[statement] = self.connection.cmd_stmt_prepare(statement.encode())
        prepared = self.prepared[statement]
        _, columns, _ = self.connection.cmd_stmt_execute(prepared["statement_id"], values, prepared["parameters"])
        self.connection.unread_result = True
        self.check(statement, rows, len(self.connection.get_rows(binary=True, columns=columns)[0]))

    @staticmethod
    def check(statement, expected, found):
        if expected is not None and found != expected:
            raise RuntimeError(f"{found} rows instead of {expected}: {statement[:200]}")


def insert(client, table, rows):
    """Inserts tuples of numbers and plain strings with one statement."""
    client.query(f"INSERT INTO {table} VALUES {', '.join(map(repr, rows))}", rows=len(rows))


def load(client):
    """Creates and fills the database."""
    # Statistics that change during the run would invalidate the cached plans.
    client.query("SET GLOBAL rutile_auto_analyze = OFF")
    client.query(f"CREATE DATABASE {DATABASE}")
    client.query(f"USE {DATABASE}")
    for statement in SCHEMA:
        client.query(statement)
    tables = {
        "depot": [(n, f"City {n}", "NL") for n in range(DEPOTS)],
        "tariff": [(n, n % 4, f"Next day, up to {n + 1} kg") for n in range(READ_KEYS)],
        "parcel": [
            (n, n % DEPOTS, f"Recipient {n}, Harbour Street {n % 90}", 4.5 + n % 7, "2025-03-01 09:30:00")
            for n in range(PARCELS)
        ],
        "stop": [
            (n, position, (n + position) % DEPOTS, "Sorted and loaded")
            for n in range(PARCELS)
            for position in range(STOPS_PER_PARCEL)
        ],
        "locker": [(n, 1000, f"Station Road {n}") for n in range(LOCKERS)],
    }
    for table, rows in tables.items():
        insert(client, table, rows)
        client.query(f"ANALYZE TABLE {table}")


def parcel_id(n):
    """Returns the parcel that operation `n` reads. The parcels are spread over the table."""
    return n % READ_KEYS * (PARCELS // READ_KEYS - 1)


def batch(n):
    """Returns the ids of the labels that operation `n` writes."""
    return range(n * BATCH_ROWS, (n + 1) * BATCH_ROWS)


def select_by_key(client, n):
    """Takes the `point_read` fast path. A DECIMAL or DATETIME column in the result would prevent that."""
    client.query(f"SELECT depot_id, recipient FROM parcel WHERE id = {parcel_id(n)}", rows=1)


def select_prepared(client, n):
    """Takes the fast path too. The driver sends the parameter as unsigned, so that needs an unsigned key."""
    client.query_prepared("SELECT zone, service FROM tariff WHERE id = ?", [n % READ_KEYS], rows=1)


def select_by_composite_key(client, n):
    """Takes the general path of a point get."""
    client.query(f"SELECT depot_id, remark FROM stop WHERE parcel_id = {parcel_id(n)} AND position = 1", rows=1)


def select_index_range(client, n):
    client.query(
        f"SELECT id, recipient FROM parcel WHERE depot_id = {n % DEPOTS} AND postage > 5 ORDER BY postage LIMIT 20",
        rows=20,
    )


def join(client, n):
    client.query(
        "SELECT p.recipient, s.remark, d.city FROM parcel p JOIN stop s ON s.parcel_id = p.id"
        f" JOIN depot d ON d.id = s.depot_id WHERE p.id = {parcel_id(n)}",
        rows=STOPS_PER_PARCEL,
    )


def aggregate(client, n):
    first = parcel_id(n) // 2
    client.query(
        f"SELECT depot_id, COUNT(*), SUM(postage) FROM parcel WHERE id BETWEEN {first} AND {first + 199}"
        " GROUP BY depot_id ORDER BY SUM(postage) DESC",
        rows=DEPOTS,
    )


def insert_row(client, n):
    insert(client, "pickup", [(n, n % DEPOTS, "requested", f"Market Square {n}, second floor")])


def update_row(client, n):
    client.query(f"UPDATE pickup SET state = 'collected' WHERE id = {n}", rows=1)


def delete_row(client, n):
    client.query(f"DELETE FROM pickup WHERE id = {n}", rows=1)


def insert_batch(client, n):
    insert(client, "label", [(label, label % DEPOTS, 0, f"NL{label:022}") for label in batch(n)])


def update_batch(client, n):
    ids = batch(n)
    client.query(f"UPDATE label SET prints = prints + 1 WHERE id BETWEEN {ids[0]} AND {ids[-1]}", rows=BATCH_ROWS)


def delete_batch(client, n):
    ids = batch(n)
    client.query(f"DELETE FROM label WHERE id BETWEEN {ids[0]} AND {ids[-1]}", rows=BATCH_ROWS)


def transaction(client, n):
    """Deposits a parcel in a locker with an even id. The procedure uses the odd ids."""
    locker = 2 * n
    client.query("BEGIN")
    client.query(f"SELECT free_boxes FROM locker WHERE id = {locker} FOR UPDATE", rows=1)
    client.query(f"UPDATE locker SET free_boxes = free_boxes - 1 WHERE id = {locker}", rows=1)
    client.query(f"INSERT INTO deposit VALUES (NULL, {locker}, {parcel_id(n)}, NOW())", rows=1)
    client.query("COMMIT")


def call_procedure(client, n):
    client.query(f"CALL deposit_parcels({2 * n + 1}, 3)")


@dataclass
class Workload:
    """`operation(client, n)` runs operation `n`, on a connection of the account `user`."""

    name: str
    operation: Callable[[Client, int], None]
    operations_per_round: int
    user: str = "root"


# The updates and deletes work on the rows of the preceding insert, so they need its number of operations.
WORKLOADS = [
    Workload("select by key", select_by_key, 200),
    Workload("select by key, prepared", select_prepared, 200),
    Workload("select by key, table privileges", select_by_key, 200, user=CLERK),
    Workload("select by composite key", select_by_composite_key, 200),
    Workload("select an index range", select_index_range, 20),
    Workload("join of three tables", join, 40),
    Workload("aggregate of 200 rows", aggregate, 20),
    Workload("insert one row", insert_row, 40),
    Workload("update one row", update_row, 40),
    Workload("delete one row", delete_row, 40),
    Workload("insert 100 rows", insert_batch, 4),
    Workload("update 100 rows", update_batch, 4),
    Workload("delete 100 rows", delete_batch, 4),
    Workload("transaction", transaction, 20),
    Workload("stored procedure", call_procedure, 20),
]
