//! Statement results: OK responses, result sets and session state changes.

use mysql_common::constants::StatusFlags;
use rutile_types::SqlMode;

use crate::runner::{Frame, ResultSet};
use crate::transaction::{OpenTransaction, TransactionState};

/// A session state change that is reported to the client (`CLIENT_SESSION_TRACK`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// A system variable has a new value.
    Variable {
        /// Name of the variable.
        name: &'static str,
        /// New value, formatted as in SHOW VARIABLES.
        value: String,
    },
    /// The current database.
    Schema(String),
    /// Session state changed that the client would have to restore on another connection.
    Session,
    /// Statements that start a transaction with the same characteristics.
    Characteristics(String),
    /// Transaction state, in the eight-character format of `session_track_transaction_info`.
    Transaction(String),
}

/// Contents of an OK packet.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OkInfo {
    /// Number of rows inserted, changed or deleted.
    pub affected_rows: u64,
    /// Value of the AUTO_INCREMENT column, reported as the last insert id.
    pub insert_id: u64,
    /// Server status flags, such as in-transaction and autocommit.
    pub status: StatusFlags,
    /// Number of warnings that the statement raised.
    pub warnings: u16,
    /// Info string, such as `Records: 3  Duplicates: 0  Warnings: 0`.
    pub info: String,
    /// Session state changes made by the statement.
    pub state_changes: Vec<StateChange>,
}

impl OkInfo {
    /// Builds the response for a statement that affects no rows.
    pub(crate) fn new(frame: &Frame, txn: &TransactionState) -> OkInfo {
        OkInfo { status: status_flags(frame, txn), warnings: frame.warning_count(), ..OkInfo::default() }
    }
}

/// Returns the server status flags sent with every response.
pub(crate) fn status_flags(frame: &Frame, txn: &TransactionState) -> StatusFlags {
    let settings = frame.settings();
    let mut status = StatusFlags::empty();
    status.set(StatusFlags::SERVER_STATUS_AUTOCOMMIT, settings.autocommit);
    let open_txn = txn.open.as_ref().filter(|open| open.is_visible());
    status.set(StatusFlags::SERVER_STATUS_IN_TRANS, open_txn.is_some() || txn.xa.is_some());
    status.set(
        StatusFlags::SERVER_STATUS_IN_TRANS_READONLY,
        open_txn.is_some_and(OpenTransaction::is_read_only),
    );
    let no_escapes = settings.sql_mode.contains(SqlMode::NO_BACKSLASH_ESCAPES);
    status.set(StatusFlags::SERVER_STATUS_NO_BACKSLASH_ESCAPES, no_escapes);
    status
}

/// The result of a statement.
pub enum QueryResult {
    /// The statement completed without a result set.
    Ok(OkInfo),
    /// Rows that may still have to be computed. Call `Session::finish_rows` after sending them.
    Rows(ResultSet),
}
