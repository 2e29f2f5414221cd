//! Sums of the work of a session or an account, for the summary tables of `performance_schema`. Times are in
//! picoseconds, and wrap around as in MySQL.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Execution;
use crate::status::StatusCounters;

/// Converts a duration to picoseconds.
pub fn picos(duration: Duration) -> u64 {
    (duration.as_nanos() as u64).wrapping_mul(1000)
}

/// The number and the durations of some events.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Timer {
    pub count: u64,
    pub sum: u64,
    pub min: u64,
    pub max: u64,
}

impl Timer {
    /// Counts one event.
    pub fn add(&mut self, elapsed: Duration) {
        let time = picos(elapsed);
        self.merge(&Timer { count: 1, sum: time, min: time, max: time });
    }

    /// Adds the events of `other`.
    pub fn merge(&mut self, other: &Timer) {
        if other.count > 0 {
            self.min = if self.count == 0 { other.min } else { self.min.min(other.min) };
            self.max = self.max.max(other.max);
            self.sum = self.sum.wrapping_add(other.sum);
            self.count += other.count;
        }
    }
}

/// The sum of some executions.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct StatementTotals {
    pub timer: Timer,
    pub errors: u64,
    pub warnings: u64,
    pub rows_affected: u64,
    pub rows_sent: u64,
    pub rows_examined: u64,
    pub rows_sorted: u64,
    pub tmp_tables: u64,
    /// Number of executions with a full table scan.
    pub scans: u64,
}

impl StatementTotals {
    /// Counts one execution.
    pub fn add(&mut self, execution: &Execution) {
        self.timer.add(execution.elapsed);
        self.errors += u64::from(execution.error != 0);
        self.warnings += execution.warnings;
        self.rows_affected += execution.rows_affected;
        self.rows_sent += execution.rows_sent;
        self.rows_examined += execution.rows_examined;
        self.rows_sorted += execution.rows_sorted;
        self.tmp_tables += execution.tmp_tables;
        self.scans += u64::from(execution.has_full_scan);
    }

    fn merge(&mut self, other: &StatementTotals) {
        self.timer.merge(&other.timer);
        self.errors += other.errors;
        self.warnings += other.warnings;
        self.rows_affected += other.rows_affected;
        self.rows_sent += other.rows_sent;
        self.rows_examined += other.rows_examined;
        self.rows_sorted += other.rows_sorted;
        self.tmp_tables += other.tmp_tables;
        self.scans += other.scans;
    }
}

/// The sums of the statements, transactions and errors of some sessions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct EventTotals {
    /// The statements by [kind](crate::status::statement_kind).
    pub statements: BTreeMap<Cow<'static, str>, StatementTotals>,
    pub read_write_transactions: Timer,
    pub read_only_transactions: Timer,
    /// The number of failed statements by error number.
    pub errors: BTreeMap<u16, u64>,
}

impl EventTotals {
    /// Adds the events of `other`.
    pub fn merge(&mut self, other: &EventTotals) {
        for (kind, totals) in &other.statements {
            self.statements.entry(kind.clone()).or_default().merge(totals);
        }
        self.read_write_transactions.merge(&other.read_write_transactions);
        self.read_only_transactions.merge(&other.read_only_transactions);
        for (error, count) in &other.errors {
            *self.errors.entry(*error).or_default() += *count;
        }
    }
}

/// The activity of one session, or the sum of that of several.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Activity {
    pub current_connections: u64,
    pub ended_connections: u64,
    /// The memory that the sessions and their running statements hold.
    pub memory_bytes: u64,
    /// The status counters, except for `Com_*`.
    pub status: BTreeMap<Cow<'static, str>, u64>,
    pub events: EventTotals,
}

impl Activity {
    /// Adds the status counters of a session.
    pub fn add_status(&mut self, counters: &StatusCounters) {
        for (name, value) in counters.list().filter(|(name, _)| !name.starts_with("Com_")) {
            *self.status.entry(Cow::Borrowed(name)).or_default() += value;
        }
    }

    /// Adds the activity of other sessions.
    pub fn merge(&mut self, other: &Activity) {
        self.current_connections += other.current_connections;
        self.ended_connections += other.ended_connections;
        self.memory_bytes += other.memory_bytes;
        for (name, value) in &other.status {
            *self.status.entry(name.clone()).or_default() += *value;
        }
        self.events.merge(&other.events);
    }
}

/// The sessions that an [`Activity`] describes. A missing part stands for any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Actor {
    pub thread: Option<u64>,
    pub user: Option<String>,
    pub host: Option<String>,
}
