//! The latest long lock waits and deadlocks of one server's sessions.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use rutile_base::clock::now_ms;
use rutile_error::Error;
use serde::{Deserialize, Serialize};

/// Number of waits that are kept, and separately of waits in deadlocks.
const WAITS_MAX: usize = 250;
/// Maximum length of a statement or a key.
const TEXT_BYTES_MAX: usize = 1024;
/// Time without a report after which a wait has ended. Reports come every half second.
const SILENCE_MS_MAX: u64 = 1500;

/// The outcome of a lock wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Waiting,
    Granted,
    Timeout,
    /// The statement was interrupted.
    Failed,
    /// The transaction was rolled back to resolve a deadlock.
    DeadlockVictim,
    /// The wait was part of a deadlock that had another victim.
    Deadlock,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Waiting => "WAITING",
            Outcome::Granted => "GRANTED",
            Outcome::Timeout => "TIMEOUT",
            Outcome::Failed => "FAILED",
            Outcome::DeadlockVictim => "DEADLOCK VICTIM",
            Outcome::Deadlock => "DEADLOCK",
        }
    }
}

/// A statement with and without its literals.
#[derive(Clone, Serialize, Deserialize)]
pub struct StatementText {
    text: String,
    digest_text: String,
}

impl StatementText {
    /// `digest_text` must come from the session that ran the statement, because only its `sql_mode` tells
    /// where the literals end. Without it, the whole statement counts as a literal.
    pub fn new(text: &str, digest_text: Option<&str>) -> StatementText {
        let start = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        StatementText { text: start(text), digest_text: start(digest_text.unwrap_or("?")) }
    }

    /// Returns the statement, or its digest text if the reader may not see the literals.
    pub fn shown(&self, with_literals: bool) -> &str {
        if with_literals { &self.text } else { &self.digest_text }
    }
}

/// A transaction that waits for a lock, or holds it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Party {
    pub transaction: u64,
    /// The connection and its `user@host`, unless the transaction has no session or its server did not answer.
    pub session: Option<(u64, String)>,
    /// The statement that waits. For a holder, its latest statements in the transaction, oldest first.
    pub statements: Vec<StatementText>,
}

impl Party {
    /// Returns the statements, one on each line.
    pub fn text(&self, with_literals: bool) -> String {
        let mut lines = Vec::new();
        for statement in &self.statements {
            lines.push(statement.shown(with_literals));
        }
        lines.join(";\n")
    }
}

/// A wait for a row lock.
#[derive(Clone, Serialize, Deserialize)]
pub struct PastWait {
    /// The start in Unix milliseconds. For a deadlock, the time of its detection, unless [`merge`] finds the
    /// start.
    pub started_ms: u64,
    pub elapsed: Duration,
    pub key: Vec<u8>,
    pub waiter: Party,
    pub holder: Party,
    pub outcome: Outcome,
    /// For a wait in a deadlock, the transaction of the victim, which identifies the deadlock.
    pub deadlock: Option<u64>,
}

impl PastWait {
    /// Returns whether the wait may have lasted until a time.
    fn reaches(&self, unix_ms: u64) -> bool {
        unix_ms < self.started_ms + self.elapsed.as_millis() as u64 + SILENCE_MS_MAX
    }

    fn is_open(&self) -> bool {
        self.outcome == Outcome::Waiting && self.reaches(now_ms())
    }
}

/// Combines the waits of all servers, oldest first. A long wait in a deadlock has two records: the server of
/// its session knows its duration, and that of the victim knows the deadlock. They become one.
pub fn merge(waits: Vec<PastWait>) -> Vec<PastWait> {
    let (mut merged, long_waits): (Vec<PastWait>, Vec<PastWait>) =
        waits.into_iter().partition(|wait| wait.deadlock.is_some());
    let mut others = Vec::new();
    for long in long_waits {
        let is_same = |wait: &&mut PastWait| {
            wait.waiter.transaction == long.waiter.transaction
                && wait.key == long.key
                && long.outcome != Outcome::Timeout
                && long.reaches(wait.started_ms)
        };
        let mut is_in_deadlock = false;
        for wait in merged.iter_mut().filter(is_same) {
            let until_detection = Duration::from_millis(wait.started_ms.saturating_sub(long.started_ms));
            wait.elapsed = long.elapsed.max(until_detection);
            wait.started_ms = long.started_ms;
            is_in_deadlock = true;
        }
        if !is_in_deadlock {
            others.push(long);
        }
    }
    merged.append(&mut others);
    merged.sort_by_key(|wait| wait.started_ms);
    merged
}

/// The latest waits of a server. Frequent waits do not displace the deadlocks.
#[derive(Default)]
pub struct LockWaitHistory {
    waits: Mutex<VecDeque<PastWait>>,
    deadlocks: Mutex<VecDeque<PastWait>>,
}

impl LockWaitHistory {
    /// Records a wait. It continues the open wait of its transaction if the holder and the key are the same,
    /// and ends that otherwise. Returns whether it is new.
    pub fn add(&self, mut wait: PastWait) -> bool {
        wait.key = wait.key[..wait.key.len().min(TEXT_BYTES_MAX)].to_vec();
        let mut waits = if wait.deadlock.is_some() { self.deadlocks.lock() } else { self.waits.lock() };
        let transaction = wait.waiter.transaction;
        if let Some(open) =
            waits.iter_mut().rfind(|open| open.waiter.transaction == transaction && open.is_open())
        {
            if (open.holder.transaction, &open.key) == (wait.holder.transaction, &wait.key) {
                open.elapsed = Duration::from_millis(now_ms().saturating_sub(open.started_ms));
                return false;
            }
            open.outcome = Outcome::Granted;
        }
        if waits.len() == WAITS_MAX {
            waits.pop_front();
        }
        waits.push_back(wait);
        true
    }

    /// Fills in the session and the statements of a transaction in the waits for it that lack them.
    pub fn describe_holder(&self, holder: Party) {
        for wait in self.waits.lock().iter_mut() {
            if wait.holder.transaction == holder.transaction && wait.holder.session.is_none() {
                wait.holder = holder.clone();
            }
        }
    }

    /// Ends the open wait of a connection whose statement has ended with the `error` number, or 0, after it
    /// had waited for `waited` in all.
    pub fn end_statement(&self, connection: u64, waited: Duration, error: u16) {
        let mut waits = self.waits.lock();
        let is_own = |wait: &PastWait| wait.waiter.session.as_ref().is_some_and(|(id, _)| *id == connection);
        let Some(wait) = waits.iter_mut().rfind(|wait| is_own(wait) && wait.is_open()) else { return };
        wait.elapsed =
            waited.min(Duration::from_millis(now_ms().saturating_sub(wait.started_ms))).max(wait.elapsed);
        let interruptions = [
            Error::Deadlock,
            Error::QueryInterrupted,
            Error::QueryTimeout,
            Error::RunawayQuery,
            Error::ServerMemoryExceeded,
        ];
        wait.outcome = if error == Error::LockWaitTimeout.code() {
            Outcome::Timeout
        } else if interruptions.iter().any(|interruption| interruption.code() == error) {
            Outcome::Failed
        } else {
            // Any other error, such as a duplicate key, has come after the wait.
            Outcome::Granted
        };
    }

    /// Returns all waits.
    pub fn list(&self) -> Vec<PastWait> {
        let mut waits: Vec<PastWait> = self.waits.lock().iter().cloned().collect();
        for wait in waits.iter_mut().filter(|wait| wait.outcome == Outcome::Waiting && !wait.is_open()) {
            wait.outcome = Outcome::Granted;
        }
        waits.extend(self.deadlocks.lock().iter().cloned());
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a wait of a transaction whose connection has the same number.
    fn wait(transaction: u64, started_ms: u64, elapsed_ms: u64, outcome: Outcome) -> PastWait {
        PastWait {
            started_ms,
            elapsed: Duration::from_millis(elapsed_ms),
            key: b"k".to_vec(),
            waiter: Party {
                transaction,
                session: Some((transaction, String::new())),
                statements: Vec::new(),
            },
            holder: Party::default(),
            outcome,
            deadlock: matches!(outcome, Outcome::Deadlock | Outcome::DeadlockVictim).then_some(2),
        }
    }

    #[test]
    fn long_wait_in_a_deadlock_is_listed_once() {
        let merged = merge(vec![
            wait(1, 9000, 1000, Outcome::Timeout),
            wait(1, 10_000, 1020, Outcome::Granted),
            wait(3, 10_500, 600, Outcome::Granted),
            wait(1, 11_000, 0, Outcome::Deadlock),
            wait(2, 11_000, 0, Outcome::DeadlockVictim),
        ]);
        let rows: Vec<(u64, u128, Outcome)> =
            merged.iter().map(|wait| (wait.started_ms, wait.elapsed.as_millis(), wait.outcome)).collect();
        let expected = [
            (9000, 1000, Outcome::Timeout),
            (10_000, 1020, Outcome::Deadlock),
            (10_500, 600, Outcome::Granted),
            (11_000, 0, Outcome::DeadlockVictim),
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn only_an_interruption_fails_a_wait() {
        for (error, outcome) in [
            (0, Outcome::Granted),
            (1062, Outcome::Granted),
            (1205, Outcome::Timeout),
            (1317, Outcome::Failed),
        ] {
            let history = LockWaitHistory::default();
            // The length keeps the wait open however slowly the test runs.
            history.add(wait(1, now_ms(), 3_600_000, Outcome::Waiting));
            history.end_statement(1, Duration::ZERO, error);
            assert_eq!(history.list()[0].outcome, outcome, "{error}");
        }
    }
}
