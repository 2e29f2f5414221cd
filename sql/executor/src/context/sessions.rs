//! Snapshots of a server's sessions, for the tables of `performance_schema`.

use rutile_monitor::lock_waits::{Party, StatementText};
use serde::{Deserialize, Serialize};

use super::{IsolationLevel, ProcessInfo};

/// The state of one session.
#[derive(Serialize, Deserialize)]
pub struct SessionInfo {
    /// The session's row in the process list.
    pub process: ProcessInfo,
    /// The transaction, from when it has a start timestamp until it ends.
    pub transaction: Option<TransactionInfo>,
    /// Properties of the current or the last transaction.
    pub properties: TransactionProperties,
    /// The names and formatted values of the user variables, if they were requested.
    pub user_variables: Vec<(String, Option<Vec<u8>>)>,
    /// The latest finished statements of the transaction, oldest first, if that was asked for by its id.
    #[serde(default)]
    pub earlier_statements: Vec<StatementText>,
    /// The digest text of the running statement, if the transaction was asked for by its id.
    #[serde(default)]
    pub digest_text: Option<String>,
}

impl SessionInfo {
    /// Number of statements by which the holder of a lock is described.
    const HOLDER_STATEMENTS_MAX: usize = 5;

    pub fn transaction_id(&self) -> Option<u64> {
        self.transaction.as_ref().map(|transaction| transaction.id)
    }

    /// Describes the session as one that waits for a lock.
    pub fn as_waiter(&self) -> Party {
        let process = &self.process;
        let digest_text = self.digest_text.as_deref();
        Party {
            transaction: self.transaction_id().unwrap_or_default(),
            session: Some((process.id, format!("{}@{}", process.user, process.host))),
            statements: process.info.iter().map(|text| StatementText::new(text, digest_text)).collect(),
        }
    }

    /// Describes the session as one that holds a lock.
    pub fn as_holder(&self) -> Party {
        let waiter = self.as_waiter();
        let mut statements: Vec<StatementText> =
            self.earlier_statements.iter().chain(&waiter.statements).cloned().collect();
        statements.drain(..statements.len().saturating_sub(Self::HOLDER_STATEMENTS_MAX));
        Party { statements, ..waiter }
    }
}

/// A connection and the metadata that its client has sent.
#[derive(Serialize, Deserialize)]
pub struct ThreadInfo {
    /// The connection's row in the process list.
    pub process: ProcessInfo,
    /// The connection attributes, in the order in which the client has sent them.
    pub attributes: Vec<(String, String)>,
    /// The TLS version and cipher.
    pub tls: Option<(String, String)>,
    /// The memory that the session and its running statement hold.
    pub memory_bytes: u64,
    pub resource_group: Option<String>,
}

/// The state of a transaction in the key-value client.
#[derive(Serialize, Deserialize)]
pub struct TransactionInfo {
    /// The start timestamp.
    pub id: u64,
    pub has_writes: bool,
    /// Whether the last lock request asked for a shared lock.
    pub requests_shared_lock: bool,
    pub lock_count: u64,
    /// A limited number of the locks, if they were requested.
    pub locks: Vec<RowLockInfo>,
}

/// A key lock or range lock that a transaction holds.
#[derive(Serialize, Deserialize)]
pub struct RowLockInfo {
    /// The locked key, or the start of the locked range.
    pub key: Vec<u8>,
    /// The exclusive end of a locked range.
    pub end: Option<Vec<u8>>,
    pub shared: bool,
}

/// The properties of a transaction that only the SQL layer knows.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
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
