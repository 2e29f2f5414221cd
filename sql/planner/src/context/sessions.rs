//! Snapshots of a server's sessions, for the tables of `performance_schema`.

use std::sync::Arc;

use rutile_client::Transaction;
use rutile_expr::context::UserVars;

use super::{IsolationLevel, ProcessInfo};

/// The state of one session.
pub struct SessionInfo {
    /// The session's row in the process list.
    pub process: ProcessInfo,
    /// The transaction, from when it has a start timestamp until it ends.
    pub transaction: Option<Transaction>,
    /// Properties of the current or the last transaction.
    pub properties: TransactionProperties,
    /// The user variables, once the client has logged in.
    pub user_vars: Option<Arc<UserVars>>,
}

/// The properties of a transaction that only the SQL layer knows.
#[derive(Debug, Clone, Copy)]
pub struct TransactionProperties {
    pub isolation: IsolationLevel,
    pub is_read_only: bool,
    /// Whether the transaction outlives a statement.
    pub is_explicit: bool,
    pub foreign_key_checks: bool,
    /// Number of rows that the finished statements have changed.
    pub rows_modified: u64,
}

impl Default for TransactionProperties {
    fn default() -> TransactionProperties {
        TransactionProperties {
            isolation: IsolationLevel::RepeatableRead,
            is_read_only: false,
            is_explicit: false,
            foreign_key_checks: true,
            rows_modified: 0,
        }
    }
}
