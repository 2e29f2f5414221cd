//! What a server knows of the statements it has run: sums by digest, and a log of the slow ones.
//!
//! The session tells at each statement's end what it did ([`Execution`]); who asks are the tables of `performance_schema` and `mysql`.

pub mod audit;
pub mod secrets;
pub mod slow_log;
pub mod statements;

use std::time::Duration;

/// What one execution of a statement did.
#[derive(Debug, Clone, Copy, Default)]
pub struct Execution {
    /// From its beginning until its last row was handed to the client's connection.
    pub elapsed: Duration,
    pub rows_sent: u64,
    pub rows_affected: u64,
    /// Rows and index entries that were looked at, here or in the stores.
    pub rows_examined: u64,
    pub warnings: u64,
    /// The number of the error that ended it; 0 is none.
    pub error: u16,
    /// Some table was read from end to end.
    pub scans: bool,
}
