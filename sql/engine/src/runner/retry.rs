//! Chooses how each attempt of a statement locks its writes, and whether a failed attempt is repeated.
//!
//! [`Mode::choose`] and [`Mode::retry`] are the two transitions of a state machine, and have no effects.
//! `retry.txt` lists all of them. See "Autocommit statements" in `docs/internals/executor.md`.

use std::time::Duration;

use rutile_error::Error;
use rutile_executor::context::StatementContext;
use rutile_planner::context::FastPath;
use rutile_planner::plan::{InsertSource, Plan, PlanBody, PlanProperties};

/// Maximum number of attempts for a statement that conflicts with other transactions.
pub(super) const ATTEMPTS_MAX: u32 = 30;

/// Returns the number of attempts that one failure uses up. The failure of a large transaction, which spills,
/// uses a third of [`ATTEMPTS_MAX`], so its statement runs at most four times.
pub(super) fn cost(is_large: bool) -> u32 {
    if is_large { ATTEMPTS_MAX / 3 } else { 1 }
}

/// The least locking with which a plan may start as an autocommit statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    /// It neither writes nor locks.
    Snapshot,
    /// It writes only keys that it names, and running it twice is not noticeable.
    Keys,
    /// It searches for the rows to write, and running it twice is not noticeable.
    ReadLocks,
    AllLocks,
}

/// The outcome of the earlier attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    None,
    /// This is the first attempt, but the session's last autocommit write met a hot row.
    HotRow,
    /// The optimistic attempt has just met another writer, which suggests a hot row.
    Contended,
    Failed,
}

/// The transaction and locking of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// An autocommit read without locks.
    Snapshot,
    /// An autocommit write that sends no lock requests and never waits.
    Optimistic,
    /// An autocommit write that leaves the written keys unlocked until it commits or waits.
    Deferred,
    /// An autocommit write that may read a version whose commit is not durable yet.
    Pipelined,
    /// An autocommit statement that takes all of its locks.
    Pessimistic,
    /// An autocommit statement that shares a pessimistic transaction with its stored functions and triggers.
    WithPrograms,
    /// A statement in the pessimistic transaction of its session or of the invoking statement.
    InPessimistic,
    /// A statement in an optimistic transaction.
    InOptimistic,
}

/// The class of an attempt's error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    WriteConflict,
    LockLost,
    /// A duplicate key or a missing parent.
    Violation,
    SchemaChanged,
    Other,
}

impl Needs {
    pub fn of(plan: &Plan, ctx: &StatementContext) -> Needs {
        let PlanProperties { writes, locks_rows, addressed_by_key, may_block, .. } = plan.properties;
        let (is_repeatable, checks_children) = match &plan.body {
            PlanBody::Insert(insert) => (!matches!(insert.source, InsertSource::File(_)), insert.replace),
            // IGNORE does not run again after a duplicate, and only an attempt with locks checks the children
            // first.
            PlanBody::Update(update) => (true, update.ignore),
            PlanBody::Delete(_) => (true, true),
            _ => (false, false),
        };
        let searches_children = || {
            checks_children
                && ctx.settings.foreign_key_checks
                && plan.changed_tables().any(|table| !ctx.schema.referrers(table.id).is_empty())
        };
        if !writes && !locks_rows {
            Needs::Snapshot
        } else if addressed_by_key && !locks_rows && !may_block && !searches_children() {
            Needs::Keys
        } else if is_repeatable && !may_block {
            Needs::ReadLocks
        } else {
            Needs::AllLocks
        }
    }
}

impl Failure {
    pub fn of(error: &Error) -> Failure {
        match error {
            Error::WriteConflict { .. } => Failure::WriteConflict,
            Error::LockLost => Failure::LockLost,
            Error::DupEntry { .. } | Error::NoReferencedRow { .. } => Failure::Violation,
            Error::SchemaChanged => Failure::SchemaChanged,
            _ => Failure::Other,
        }
    }
}

impl Mode {
    /// Returns the mode of an autocommit statement that runs no programs.
    pub fn choose(needs: Needs, history: History) -> Mode {
        match (needs, history) {
            (Needs::Snapshot, _) => Mode::Snapshot,
            (Needs::Keys, History::None) => Mode::Optimistic,
            (Needs::Keys, History::HotRow) | (_, History::Contended) => Mode::Pipelined,
            (Needs::ReadLocks, History::None | History::HotRow) => Mode::Deferred,
            (Needs::AllLocks, _) | (_, History::Failed) => Mode::Pessimistic,
        }
    }

    /// Returns this mode, or `Pessimistic` if the session has turned it off.
    pub fn if_allowed(self, ctx: &StatementContext) -> Mode {
        let path = match self {
            Mode::Optimistic => FastPath::OptimisticWrites,
            Mode::Deferred => FastPath::DeferredLocks,
            Mode::Pipelined => FastPath::PipelinedCommits,
            _ => return self,
        };
        if ctx.allows(path) { self } else { Mode::Pessimistic }
    }

    /// Returns the history for the next attempt, or `None` if the client gets the error.
    pub fn retry(self, failure: Failure) -> Option<History> {
        match (self, failure) {
            (_, Failure::Other) | (Mode::InOptimistic, _) => None,
            (Mode::Optimistic, Failure::WriteConflict) => Some(History::Contended),
            // With locks, the statement might have waited for an earlier key before it reached the violation.
            (Mode::Optimistic, _) | (_, Failure::SchemaChanged) => Some(History::Failed),
            (Mode::InPessimistic, _) | (_, Failure::Violation) => None,
            (_, Failure::WriteConflict | Failure::LockLost) => Some(History::Failed),
        }
    }

    /// Returns the delay after a failed attempt. None is needed if the next attempt is the first that can
    /// wait.
    pub fn backoff(self, attempts: u32) -> Option<Duration> {
        (self != Mode::Optimistic).then(|| Duration::from_micros(200 << attempts.min(8)))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    #[test]
    fn transitions_match_golden_table() {
        use {Failure as F, History as H, Mode as M};
        fn row(cells: impl IntoIterator<Item = String>) -> String {
            cells.into_iter().fold(String::new(), |mut row, cell| {
                write!(row, "{cell:15}").unwrap();
                row
            })
        }
        let name = |value: &dyn std::fmt::Debug| format!("{value:?}");
        let histories = [H::None, H::HotRow, H::Contended, H::Failed];
        let mut rows =
            vec![row(["choose".to_owned()].into_iter().chain(histories.map(|history| name(&history))))];
        for needs in [Needs::Snapshot, Needs::Keys, Needs::ReadLocks, Needs::AllLocks] {
            let modes = histories.map(|history| name(&M::choose(needs, history)));
            rows.push(row([name(&needs)].into_iter().chain(modes)));
        }
        let failures = [F::WriteConflict, F::LockLost, F::Violation, F::SchemaChanged, F::Other];
        rows.push(String::new());
        rows.push(row(["retry".to_owned()].into_iter().chain(failures.map(|failure| name(&failure)))));
        let autocommit =
            [M::Snapshot, M::Optimistic, M::Deferred, M::Pipelined, M::Pessimistic, M::WithPrograms];
        for mode in autocommit.into_iter().chain([M::InPessimistic, M::InOptimistic]) {
            let next =
                failures.map(|failure| mode.retry(failure).map_or("-".to_owned(), |history| name(&history)));
            rows.push(row([name(&mode)].into_iter().chain(next)));
        }
        let rows: Vec<_> = rows.iter().map(|row| row.trim_end()).collect();
        assert_eq!(rows, include_str!("retry.txt").lines().collect::<Vec<_>>());
    }
}
