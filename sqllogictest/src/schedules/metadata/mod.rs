//! Schedules of metadata locks: DDL, `RENAME`, `LOCK TABLES`, the global read lock, the backup lock and
//! `HANDLER`, among transactions that read and write single rows.
//!
//! They are compared with MySQL like the schedules of row locks. They also run to their end on Rutile when
//! they differ, and the [`audit`] checks that run by itself, so an accepted difference cannot hide a lost
//! write or a deadlock.

pub mod audit;
pub mod generate;
pub mod record;

/// The names that a table can have.
const NAMES: [&str; 5] = ["c", "p", "t", "u", "w"];
/// The smallest id that a session inserts. Each id is inserted once in a schedule, and is never deleted.
const INSERTED_ID_MIN: u32 = 10;

fn words(sql: &str) -> impl Iterator<Item = &str> {
    sql.split([' ', ',', '(', ')']).filter(|word| !word.is_empty())
}

/// Returns the tables that a generated statement names, in order.
fn tables(sql: &str) -> impl Iterator<Item = &str> {
    words(sql).filter(|word| NAMES.contains(word))
}

/// The effect of a generated statement if it succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Effect<'a> {
    Begin,
    Commit,
    Rollback,
    /// May commit or undo writes: `UNLOCK TABLES` and `ROLLBACK TO`.
    Uncertain,
    SetAutocommitOff,
    Insert {
        table: &'a str,
        id: u32,
    },
    /// Renames tables, from left to right.
    Rename(Vec<(&'a str, &'a str)>),
    /// Drops or truncates tables.
    Destroy(Vec<&'a str>),
    /// Keeps writers out of tables.
    Lock(Vec<&'a str>),
    /// `LOCK INSTANCE`, which leaves the transaction open even as the victim of a deadlock.
    BackupLock,
    /// An `ALTER TABLE` that Rutile runs instantly or online.
    OnlineChange,
    /// Any other statement with an implicit commit.
    OtherCommitting,
    Other,
}

impl<'a> Effect<'a> {
    fn of(sql: &'a str) -> Effect<'a> {
        let words: Vec<&str> = words(sql).collect();
        let tables: Vec<&str> = tables(sql).collect();
        match words[..] {
            ["BEGIN"] => Effect::Begin,
            ["COMMIT"] => Effect::Commit,
            ["ROLLBACK"] => Effect::Rollback,
            ["ROLLBACK", ..] | ["UNLOCK", "TABLES"] => Effect::Uncertain,
            ["SET", .., "autocommit", "=", "0"] => Effect::SetAutocommitOff,
            ["INSERT", "INTO", table, ..] => match words.iter().find_map(|word| word.parse().ok()) {
                Some(id) if id >= INSERTED_ID_MIN => Effect::Insert { table, id },
                _ => Effect::Other,
            },
            ["RENAME", ..] | ["ALTER", "TABLE", _, "RENAME", ..] => {
                Effect::Rename(tables.chunks(2).map(|pair| (pair[0], pair[1])).collect())
            }
            ["DROP" | "TRUNCATE", "TABLE", ..] => Effect::Destroy(tables),
            ["LOCK" | "FLUSH", "TABLES", ..] => Effect::Lock(tables),
            ["LOCK", "INSTANCE", ..] => Effect::BackupLock,
            ["ALTER", ..] => Effect::OnlineChange,
            ["CREATE" | "DROP", ..] => Effect::OtherCommitting,
            _ => Effect::Other,
        }
    }

    /// Returns whether the statement commits its session's transaction before it takes its own locks.
    fn commits_implicitly(&self) -> bool {
        use Effect::{Destroy, Lock, OnlineChange, OtherCommitting, Rename};
        matches!(self, Rename(_) | Destroy(_) | Lock(_) | OnlineChange | OtherCommitting)
    }
}
