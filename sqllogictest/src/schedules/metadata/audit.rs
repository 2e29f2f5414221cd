//! Checks a run of a schedule without comparing it with another server's:
//!
//! - No table is renamed, dropped, truncated or locked while another session has an uncommitted row in it.
//! - A row whose commit was acknowledged ends up once, in its table under that table's last name, unless the
//!   table was dropped or truncated. A row that was rolled back ends up nowhere. An index has the rows of its
//!   table.
//! - Every statement ends, unless a cycle of waits passes through a row lock.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::Effect;
use crate::schedules::case::{CANCEL, DEADLOCK, HANGS, OK, SETUP, Step, WAITS};
use crate::schedules::server::{Awaited, Server};

/// Runs the rest of a schedule after it has differed, and appends what happens to `steps`. The statements of
/// a blocked session are postponed, and the statements of the [`SETUP`] session come last.
pub async fn finish(server: &mut Server, rest: &[Step], steps: &mut Vec<Step>) -> Result<()> {
    let mut pending: Vec<&Step> = rest.iter().filter(|step| step.sql != CANCEL).collect();
    while !steps.last().is_some_and(|step| step.outcomes.values().any(|outcome| outcome == HANGS)) {
        let blocked = (0..SETUP).rfind(|session| server.is_running(*session));
        let can_run =
            |step: &&Step| !server.is_running(step.session) && (step.session != SETUP || blocked.is_none());
        let row_waiter =
            server.waits.iter().find(|wait| wait.awaited == Awaited::Row).map(|wait| wait.waiter);
        let (session, sql) = match (pending.iter().position(can_run), row_waiter, blocked) {
            (Some(position), ..) => {
                let step = pending.remove(position);
                (step.session, step.sql.as_str())
            }
            (None, Some(session), _) => (session, CANCEL),
            (None, None, Some(session)) => {
                // No idle session holds a lock, so one of the waits must end by itself.
                let outcomes = server.run_until_any_ends().await?;
                steps.push(Step { session, sql: CANCEL.to_owned(), outcomes });
                continue;
            }
            (None, None, None) => break,
        };
        let outcomes = server.run(session, sql, SETUP).await?;
        steps.push(Step { session, sql: sql.to_owned(), outcomes });
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Uncommitted {
        session: usize,
    },
    Committed,
    /// Rolled back, or gone with its table.
    Absent,
    Unknown,
}

/// An inserted row.
#[derive(Debug)]
struct Row<'a> {
    fate: Fate,
    /// The current name of its table. `None` if the order of a rename is not known.
    table: Option<&'a str>,
    /// The step in which the insert ended.
    step: usize,
}

/// The rows that the sessions have inserted, by id.
#[derive(Default)]
struct Model<'a> {
    rows: BTreeMap<u32, Row<'a>>,
    in_transaction: BTreeSet<usize>,
    without_autocommit: BTreeSet<usize>,
}

impl<'a> Model<'a> {
    fn end_transaction(&mut self, session: usize, fate: Fate) {
        for row in self.rows.values_mut().filter(|row| row.fate == Fate::Uncommitted { session }) {
            row.fate = fate;
        }
    }

    /// Applies the end of a statement to its session's transaction.
    fn end_statement(&mut self, step: usize, session: usize, effect: &Effect<'a>, outcome: &str) {
        let has_failed = outcome.starts_with("error");
        let commits = effect.commits_implicitly() || matches!(effect, Effect::Begin | Effect::Commit);
        match effect {
            Effect::BackupLock => return,
            _ if commits && has_failed => self.end_transaction(session, Fate::Unknown),
            _ if commits => self.end_transaction(session, Fate::Committed),
            _ if outcome == DEADLOCK => self.end_transaction(session, Fate::Absent),
            Effect::Rollback => self.end_transaction(session, Fate::Absent),
            Effect::Uncertain => self.end_transaction(session, Fate::Unknown),
            Effect::SetAutocommitOff => drop(self.without_autocommit.insert(session)),
            &Effect::Insert { table, id } => {
                let is_open =
                    self.in_transaction.contains(&session) || self.without_autocommit.contains(&session);
                let fate = match (outcome, is_open) {
                    ("affected 1", true) => Fate::Uncommitted { session },
                    ("affected 1", false) => Fate::Committed,
                    _ => Fate::Absent,
                };
                self.rows.insert(id, Row { fate, table: Some(table), step });
            }
            _ => {}
        }
        if commits || outcome == DEADLOCK || *effect == Effect::Rollback {
            self.in_transaction.remove(&session);
        }
        if *effect == Effect::Begin && outcome == OK {
            self.in_transaction.insert(session);
        }
    }

    /// Applies the statements that have succeeded in a step to the tables.
    fn change_tables(&mut self, step: usize, effects: &[Effect<'a>]) -> Result<(), String> {
        let changes =
            effects.iter().filter(|effect| matches!(effect, Effect::Rename(_) | Effect::Destroy(_))).count();
        for effect in effects {
            let names: Vec<&str> = match effect {
                Effect::Rename(pairs) => pairs.iter().map(|(from, _)| *from).collect(),
                Effect::Destroy(names) | Effect::Lock(names) => names.clone(),
                _ => continue,
            };
            for (id, row) in &mut self.rows {
                let is_affected = row.table.is_some_and(|table| names.contains(&table));
                if is_affected && row.step < step && matches!(row.fate, Fate::Uncommitted { .. }) {
                    return Err(format!("{effect:?} did not wait for the uncommitted row {id}"));
                }
                let is_ordered = changes == 1 && row.step < step && row.table.is_some();
                match effect {
                    Effect::Rename(pairs) if is_ordered => {
                        let rename =
                            |name, &(from, to): &(&'a str, &'a str)| if name == from { to } else { name };
                        row.table = row.table.map(|table| pairs.iter().fold(table, rename));
                    }
                    Effect::Rename(_) => row.table = None,
                    Effect::Destroy(_) if is_ordered && is_affected => row.fate = Fate::Absent,
                    Effect::Destroy(_) if !is_ordered && row.fate != Fate::Absent => row.fate = Fate::Unknown,
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

/// Returns the first column of a result.
fn ids(outcome: &str) -> BTreeSet<u32> {
    outcome.split('(').filter_map(|row| row.split([',', ')']).next()?.parse().ok()).collect()
}

/// Returns what is wrong with a complete run.
pub fn audit(steps: &[Step]) -> Result<(), String> {
    let mut model = Model::default();
    let mut latest = BTreeMap::new();
    let mut tables = BTreeMap::<&str, BTreeSet<u32>>::new();
    for (position, step) in steps.iter().enumerate() {
        if step.sql != CANCEL {
            latest.insert(step.session, Effect::of(&step.sql));
        }
        let mut succeeded = Vec::new();
        for (&session, outcome) in &step.outcomes {
            let effect = &latest[&session];
            match outcome.as_str() {
                HANGS => {
                    return Err("a statement hangs, or a cycle of metadata locks is not detected".to_owned());
                }
                // Whether its implicit commit has happened shows only when the statement ends.
                WAITS if effect.commits_implicitly() => model.end_transaction(session, Fate::Unknown),
                WAITS => {}
                _ => {
                    model.end_statement(position, session, effect, outcome);
                    succeeded.extend((!outcome.starts_with("error")).then(|| effect.clone()));
                }
            }
        }
        model.change_tables(position, &succeeded)?;
        let Some(outcome) = step.outcomes.get(&SETUP).filter(|outcome| !outcome.starts_with("error")) else {
            continue;
        };
        match step.sql.split(' ').collect::<Vec<_>>()[..] {
            ["SELECT", "*", "FROM", table] => drop(tables.insert(table, ids(outcome))),
            ["SELECT", "id", "FROM", table, ..] if tables.get(table) != Some(&ids(outcome)) => {
                return Err(format!("the index of {table} differs from its rows"));
            }
            _ => {}
        }
    }
    for (id, row) in &model.rows {
        let found: Vec<&str> =
            tables.iter().filter(|(_, ids)| ids.contains(id)).map(|(name, _)| *name).collect();
        let is_right = match row.fate {
            Fate::Committed => found.len() == 1 && row.table.is_none_or(|table| found == [table]),
            Fate::Absent => found.is_empty(),
            Fate::Uncommitted { .. } | Fate::Unknown => found.len() <= 1,
        };
        if !is_right {
            return Err(format!("row {id} is in the tables {found:?}, but should be {row:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::audit;
    use crate::schedules::Case;

    fn violation(steps: &str) -> String {
        let text = format!("== case\na: BEGIN\na: INSERT INTO t VALUES (10, 0, 1)\n> affected 1\n{steps}");
        audit(&Case::parse_all(&text).unwrap()[0].steps).err().unwrap_or_default()
    }

    #[test]
    fn finds_lost_writes_and_hangs() {
        let waiting_rename = "b: RENAME TABLE t TO w, u TO t\n> waits\na: COMMIT\nb> ok\n";
        assert_eq!(violation(&format!("{waiting_rename}SELECT * FROM w\n> (1, 0, 1) (10, 0, 1)")), "");
        for (steps, expected) in [
            (
                format!("{waiting_rename}SELECT * FROM t\n> (10, 0, 1)").as_str(),
                "row 10 is in the tables [\"t\"]",
            ),
            ("b: RENAME TABLE t TO w\na: COMMIT", "did not wait"),
            ("a: COMMIT\nSELECT * FROM t\n> no rows", "row 10 is in the tables []"),
            ("a: ROLLBACK\nSELECT * FROM t\n> (10, 0, 1)", "row 10"),
            (
                "a: COMMIT\nSELECT * FROM t\n> (10, 0, 1)\nSELECT id FROM t FORCE INDEX (v)\n> no rows",
                "index",
            ),
            ("b: DROP TABLE t\n> hangs", "hangs"),
        ] {
            assert!(violation(steps).contains(expected), "{steps}: {}", violation(steps));
        }
    }
}
