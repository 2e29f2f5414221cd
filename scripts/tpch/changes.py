"""Random INSERTs, UPDATEs and DELETEs of orders and lineitem at a steady rate.

Each writer has orders of its own, and counts its statements in a table, in their transactions: so a snapshot tells which of them it has.
"""

import concurrent.futures
import random
import threading
import time

WRITERS = 4
STATEMENTS_PER_TRANSACTION = 5


def statement(rng, order, number):
    """A change of one row, in words that DuckDB reads too; `number` is another one for each."""
    day = f"199{rng.randint(3, 7)}-{rng.randint(1, 12):02}"
    # Of each 32 keys the generated orders have the first eight.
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
    """Writes for as long as its `with` lasts."""

    MADE = "SELECT made FROM writer ORDER BY id"

    def __init__(self, connect, oracle, rate):
        self.connect, self.oracle, self.rate = connect, oracle, rate
        self.orders = [key for key, in oracle.execute("SELECT o_orderkey FROM orders USING SAMPLE 100000").fetchall()]
        self.made, self.repeated = [[] for _ in range(WRITERS)], [0] * WRITERS
        self.ended = threading.Event()

    def __enter__(self):
        with self.connect() as connection, connection.cursor() as cursor:
            # The next run loads the tables anew.
            cursor.execute("DROP TABLE IF EXISTS writer, loaded")
            cursor.execute("CREATE TABLE writer (id INT PRIMARY KEY, made INT)")
            cursor.executemany("INSERT INTO writer VALUES (%s, 0)", range(WRITERS))
        self.start = time.monotonic()
        self.writers = concurrent.futures.ThreadPoolExecutor(WRITERS).map(self.write, range(WRITERS))
        return self

    def __exit__(self, *_):
        self.ended.set()
        list(self.writers)
        self.rate = sum(map(len, self.made)) / (time.monotonic() - self.start)

    def write(self, writer):
        rng, orders, made = random.Random(writer), self.orders[writer::WRITERS], self.made[writer]
        with self.connect() as connection, connection.cursor() as cursor:
            while not self.ended.wait(self.start + len(made) * WRITERS / self.rate - time.monotonic()):
                connection.begin()
                for _ in range(STATEMENTS_PER_TRANSACTION):
                    made.append(statement(rng, rng.choice(orders), len(made) * WRITERS + writer))
                    cursor.execute(made[-1])
                cursor.execute(f"UPDATE writer SET made = {len(made)} WHERE id = {writer}")
                connection.commit()

    def repeat_in_oracle(self, counts):
        """Up to what MADE has answered."""
        for writer, (count,) in enumerate(counts):
            for text in self.made[writer][self.repeated[writer]:count]:
                self.oracle.execute(text)
            self.repeated[writer] = count
