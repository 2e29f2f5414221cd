"""Reads the .sql files of this directory, which model a music streaming service.

The compiler optimizes code that the training does not reach for size, so every performance-critical feature belongs in
one of them. Do not copy tables or statements from a benchmark, whose figures would then overstate what others gain.

    -- case 20: name    starts a case with a weight of 20; without a number, the weight is 1
    {track}, {track2}   values of a kind in `Workload.kinds`, each the same throughout one execution of the case
    {tracks}            the number of rows that the table starts with
    [5: text]           5 copies of the text, separated by commas, each with its own values

A statement ends with a semicolon at the end of a line, unless the next line is indented or is END.
"""
import itertools
import re
from pathlib import Path

ROWS = {"artist": 1000, "album": 4000, "track": 30000, "listener": 10000, "playlist": 5000, "play": 100000, "venue": 10000}
SYLLABLES = ["la", "mor", "ven", "ti", "sha", "dun", "Ko", "ri", "bel", "zu", "né", "ost"]
WORDS = ["".join(parts) for parts in itertools.product(SYLLABLES, repeat=3)]
PLACEHOLDER = re.compile(r"\{([a-z]+)([\d_]*)\}")
CSV_ROWS = 50000


class Statement:
    def __init__(self, sql):
        self.placeholders = PLACEHOLDER.findall(sql)
        self.prepared = PLACEHOLDER.sub("?", sql)
        self.template = PLACEHOLDER.sub("{}", sql)

    def text(self, values):
        # No kind of value contains a quote or a backslash.
        return self.template.format(*map(repr, values))


class Case:
    def __init__(self, workload, name, weight, sql):
        self.workload, self.name, self.weight = workload, name, int(weight or 1)
        self.statements = [Statement(text.strip()) for text in re.split(r";\n(?! |END)", sql) if text.strip()]
        self.placeholders = sorted({name for statement in self.statements for name in statement.placeholders})
        self.has_file = "LOAD DATA" in sql

    def draw(self, rng):
        """Returns the statements of one execution, each with its values."""
        values = {(kind, suffix): self.workload.kinds[kind](rng) for kind, suffix in self.placeholders}
        return [(statement, [values[name] for name in statement.placeholders]) for statement in self.statements]

    def file(self, rng):
        """Returns the input of the case's LOAD DATA."""
        if not self.has_file:
            return b""
        kinds = [self.workload.kinds[kind] for kind in ("serial", "track", "day", "price", "title")]
        lines = ('{},{},{},{},"{}"\n'.format(*(kind(rng) for kind in kinds)) for _ in range(int(CSV_ROWS * self.workload.scale)))
        return "".join(lines).encode()


class Workload:
    def __init__(self, scale):
        self.scale = scale
        self.rows = {table: max(20, int(count * scale)) for table, count in ROWS.items()}
        serials = itertools.count(10_000_000)

        def skewed(rng, count):
            return int(count * rng.random() ** 2)

        def words(rng, count):
            return " ".join(WORDS[skewed(rng, len(WORDS))] for _ in range(count))

        self.kinds = {table: lambda rng, count=count: 1 + skewed(rng, count) for table, count in self.rows.items()} | {
            "serial": lambda rng: next(serials),
            "small": lambda rng: rng.randint(1, 12),
            "price": lambda rng: rng.randint(1, 2000) / 100,
            "day": lambda rng: f"2025-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}",
            "country": lambda rng: rng.choice(["BR", "DE", "IN", "JP", "NG", "US"]),
            "email": lambda rng: f"fan{rng.randint(1, self.rows['listener'])}@example.com",
            "token": lambda rng: f"{rng.getrandbits(128):032x}",
            "word": lambda rng: words(rng, 1),
            "prefix": lambda rng: words(rng, 1)[:5] + "%",
            "title": lambda rng: words(rng, rng.randint(1, 4)),
            "text": lambda rng: words(rng, rng.randint(10, 80)),
            "degrees": lambda rng: round(rng.uniform(10, 14), 5),
            "vector": lambda rng: str([round(rng.gauss(0, 1), 3) for _ in range(48)]),
        }

    def cases(self, name):
        def repeat(match):
            return ", ".join(PLACEHOLDER.sub(rf"{{\1\2_{n}}}", match[2]) for n in range(int(match[1])))

        sql = (Path(__file__).parent / f"{name}.sql").read_text(encoding="utf-8")
        for table, count in self.rows.items():
            sql = sql.replace(f"{{{table}s}}", str(count))
        parts = re.split(r"^-- case ?(\d*): (.*)\n", re.sub(r"\[(\d+): ([^]]*)\]", repeat, sql), flags=re.M)
        return [Case(self, title, weight, text) for weight, title, text in zip(parts[1::3], parts[2::3], parts[3::3])]
