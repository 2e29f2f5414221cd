//! Statement results: OK responses, result sets and session state changes.

use mysql_common::constants::StatusFlags;

use crate::runner::ResultSet;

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

/// The result of a statement.
pub enum QueryResult {
    /// The statement completed without a result set.
    Ok(OkInfo),
    /// Rows that may still have to be computed. Call `Session::finish_rows` after sending them.
    Rows(ResultSet),
}
