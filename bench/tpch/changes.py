"""Random INSERTs, UPDATEs and DELETEs on orders and lineitem at a constant rate.

Each writer owns a disjoint set of orders and updates its statement count in a table within each transaction,
so a snapshot shows which statements it includes.
"""

import concurrent.futures
import random
import threading
import time

WRITERS = 4
STATEMENTS_PER_TRANSACTION = 5


def statement(rng, order, number):
    """Returns a single-row DML statement that DuckDB also accepts. `number` must be unique per call."""
    day = f"199{rng.randint(3, 7)}-{rng.randint(1, 12):02}"
    # The generated orders use the first eight of every 32 keys.
    new = number * 32 + 16
    return rng.choice([
        f"INSERT INTO orders VALUES ({new}, {rng.randint(1, 1000)}, 'O', 1000, '{day}-01', '2-HIGH', 'Clerk#1', 0, 'new')",
        f"INSERT INTO lineitem VALUES ({order}, {rng.randint(1, 1000)}, {rng.randint(1, 100)}, {8 + number}, {rng.randint(1, 50)}, "
        f"{rng.randint(900, 90000)}, 0.06, 0.02, 'R', 'F', '{day}-02', '{day}-12', '{day}-22', 'NONE', 'MAIL', 'new')",
        f"UPDATE orders SET o_orderpriority = '1-URGENT', o_totalprice = o_totalprice + 1 WHERE o_orderkey = {order}",
        f"UPDATE lineitem SET l_quantity = {rng.randint(1, 50)}, l_discount = 0.05 WHERE l_orderkey = {order} AND l_linenumber = 1",
        f"DELETE FROM lineitem WHERE l_orderkey = {order} AND l_linenumber = 1",
        f"DELETE FROM orders WHERE o_orderkey = {order}",
    ])


class Changes:
    """Context manager that runs the writers until it exits."""

    PROGRESS_QUERY = "SELECT executed FROM writer ORDER BY id"

    def __init__(self, connect, oracle, rate):
        self.connect, self.oracle, self.rate = connect, oracle, rate
        self.orders = [key for key, in oracle.execute("SELECT o_orderkey FROM orders USING SAMPLE 100000").fetchall()]
        self.executed, self.replayed = [[] for _ in range(WRITERS)], [0] * WRITERS
        self.stopped = threading.Event()

    def __enter__(self):
        with self.connect() as connection, connection.cursor() as cursor:
            # Dropping `loaded` makes the next run reload the tables.
            cursor.execute("DROP TABLE IF EXISTS writer, loaded")
            cursor.execute("CREATE TABLE writer (id INT PRIMARY KEY, executed INT)")
            cursor.executemany("INSERT INTO writer VALUES (%s, 0)", range(WRITERS))
        self.start = time.monotonic()
        self.writers = concurrent.futures.ThreadPoolExecutor(WRITERS).map(self.write, range(WRITERS))
        return self

    def __exit__(self, *_):
        self.stopped.set()
        list(self.writers)
        self.rate = sum(map(len, self.executed)) / (time.monotonic() - self.start)

    def write(self, writer):
        rng, orders, executed = random.Random(writer), self.orders[writer::WRITERS], self.executed[writer]
        with self.connect() as connection, connection.cursor() as cursor:
            while not self.stopped.wait(self.start + len(executed) * WRITERS / self.rate - time.monotonic()):
                connection.begin()
                for _ in range(STATEMENTS_PER_TRANSACTION):
                    executed.append(statement(rng, rng.choice(orders), len(executed) * WRITERS + writer))
                    cursor.execute(executed[-1])
                cursor.execute(f"UPDATE writer SET executed = {len(executed)} WHERE id = {writer}")
                connection.commit()

    def replay_in_oracle(self, counts):
        """Replays the statements in DuckDB, up to the counts returned by PROGRESS_QUERY."""
        for writer, (count,) in enumerate(counts):
            for text in self.executed[writer][self.replayed[writer]:count]:
                self.oracle.execute(text)
            self.replayed[writer] = count
