//! The tables of a case.
//!
//! | Table | Role |
//! |---|---|
//! | `t` | The table that is changed |
//! | `p` | The parents of `t`, by its columns `p` and `q` |
//! | `c` | The children of `t` |
//! | `other` | A table that can be exchanged with the partition `p1` |
//! | `feed` | Its trigger inserts into `t` |
//!
//! Row `i` of `t` starts with `n = 100`, the parents `p = i` and `q = 100 + i`, and `i` in `tag`, `code` and
//! `serial`.

use std::ops::RangeInclusive;

/// The rows that clients change. They are all in the partition `p0`.
const ROWS: RangeInclusive<i64> = 1..=80;
/// Further rows, which are enough for an online rebuild and an ingested index.
const FILLER_ROWS: RangeInclusive<i64> = 10_001..=12_000;
/// The rows that a bulk load inserts. There are just enough to start one.
pub const LOADED_ROWS: RangeInclusive<i64> = 20_001..=36_500;
/// The value of `n` in a new row.
pub const INITIAL_N: i64 = 100;
/// A parent that no client deletes.
pub const LASTING_PARENT: i64 = 1;

/// The kind of the table `t`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// It has a primary key, a unique key, a parent and a child.
    Related,
    /// Like `Related`, with enough rows to be changed online.
    Large,
    /// Like `Related`, without rows.
    Empty,
    /// It has a primary key and a unique key, but no foreign key.
    Plain,
    /// It is partitioned by range, and has a primary key.
    Range,
    /// It is partitioned by range, and has hidden row IDs.
    RangeWithoutKey,
    Hash,
}

/// Returns the statements that create and fill the tables.
pub fn script(shape: Shape) -> String {
    use Shape::{Empty, Hash, Large, Plain, Range, RangeWithoutKey, Related};
    let keys = match shape {
        Related | Large | Empty | Plain => "PRIMARY KEY (id), UNIQUE code (code)",
        Range | Hash => "PRIMARY KEY (id)",
        RangeWithoutKey => "KEY (id)",
    };
    let columns = format!(
        "id INT NOT NULL, n INT NOT NULL, p INT, q INT, tag INT, code INT NOT NULL, state VARCHAR(9) DEFAULT 'new',
         extra INT DEFAULT 0, note VARCHAR(9) DEFAULT 'a', serial INT AUTO_INCREMENT, {keys}, KEY serial (serial),
         KEY extra (extra)"
    );
    let partitions = match shape {
        Range | RangeWithoutKey => {
            "PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (1000), PARTITION p1 VALUES LESS THAN (2000),
             PARTITION p2 VALUES LESS THAN (3000))"
        }
        Hash => "PARTITION BY HASH (id) PARTITIONS 3",
        Related | Large | Empty | Plain => "",
    };
    let mut parent_key = "";
    let mut child_key = "";
    if matches!(shape, Related | Large | Empty) {
        parent_key = ", CONSTRAINT by_p FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE";
        child_key = ", FOREIGN KEY (t) REFERENCES t (id) ON DELETE CASCADE";
    }
    let parents: Vec<String> = (1..=300).map(|id| format!("({id})")).collect();
    let mut script = format!(
        "CREATE TABLE p (id INT PRIMARY KEY);
         CREATE TABLE t ({columns}{parent_key}) {partitions};
         CREATE TABLE c (id INT PRIMARY KEY, t INT{child_key});
         CREATE TABLE feed (id INT PRIMARY KEY);
         CREATE TRIGGER feeding AFTER INSERT ON feed FOR EACH ROW
             INSERT INTO t (id, n, p, tag, code) VALUES (NEW.id, {INITIAL_N}, {LASTING_PARENT}, NEW.id, NEW.id);
         INSERT INTO p VALUES {};",
        parents.join(",")
    );
    if shape != Empty {
        script += &insert("t", ROWS.chain(1001..=1003));
    }
    if shape == Large {
        script += &insert("t", FILLER_ROWS);
    }
    if matches!(shape, Range | RangeWithoutKey) {
        script += &format!("CREATE TABLE other ({columns}); {}", insert("other", 1101..=1103));
    }
    script
}

fn insert(table: &str, ids: impl Iterator<Item = i64>) -> String {
    let row = |id: i64| {
        let parent = if ROWS.contains(&id) { id } else { LASTING_PARENT };
        format!("({id}, {INITIAL_N}, {parent}, {}, {id}, {id}, {id})", 100 + parent)
    };
    let rows: Vec<String> = ids.map(row).collect();
    format!("INSERT INTO {table} (id, n, p, q, tag, code, serial) VALUES {};", rows.join(","))
}
