//! Statement monitoring: status counters, recent events, summaries, past lock waits, the slow query log and
//! the audit log.
//!
//! The session reports an [`Execution`] at the end of each statement. The results are exposed through system
//! tables and the console.

pub mod activity;
mod age;
pub mod audit;
pub mod events;
pub mod lock_waits;
pub mod origins;
pub mod plans;
pub mod slow_executions;
pub mod slow_log;
pub mod statements;
pub mod status;

use std::time::Duration;

/// Statistics of one statement execution.
#[derive(Debug, Clone, Copy, Default, serde::Serialize, serde::Deserialize)]
pub struct Execution {
    /// Time from the start until the last row was written to the connection.
    pub elapsed: Duration,
    pub rows_sent: u64,
    pub rows_affected: u64,
    /// Rows and index entries examined, on this server or in the stores.
    pub rows_examined: u64,
    pub rows_sorted: u64,
    /// The increase of `Created_tmp_tables`.
    pub tmp_tables: u64,
    /// Sequential waits for other processes.
    pub round_trips: u64,
    /// The number of waits for row locks, and their total time.
    #[serde(default)]
    pub lock_waits: u64,
    #[serde(default)]
    pub lock_wait_us: u64,
    pub warnings: u64,
    /// The error number, or 0 on success.
    pub error: u16,
    /// Whether the error is a lost lock, which has the number of a deadlock.
    pub is_lock_lost: bool,
    /// Whether the statement did a full table scan.
    pub has_full_scan: bool,
}
