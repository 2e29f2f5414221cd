//! Schema and account statements in the form in which they enter the binary log.

use serde::{Deserialize, Serialize};

use super::TableId;

/// A statement for a QUERY event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoggedStatement {
    /// The default database.
    pub database: Option<String>,
    /// The statement in MySQL's syntax. It is UTF-8 whatever the client's character set. If it is empty, only
    /// `contents` is logged.
    pub sql: String,
    /// MySQL's bits of `sql_mode`.
    pub sql_mode: u64,
    /// The collation ID of the character set of `sql`.
    pub character_set_client: u16,
    /// The collation ID of `collation_connection`.
    pub collation_connection: u16,
    /// The collation ID of `collation_server`.
    pub collation_server: u16,
    /// The collation ID of `default_collation_for_utf8mb4`, or 0 for its default.
    pub default_collation_for_utf8mb4: u16,
    /// The value of `time_zone`.
    pub time_zone: String,
    /// The start of the statement in microseconds since the Unix epoch.
    pub time_us: i64,
    /// The user and host of `CURRENT_USER`.
    pub invoker: Option<(String, String)>,
    pub connection_id: u32,
    pub foreign_key_checks: bool,
    pub explicit_defaults_for_timestamp: bool,
    /// Tables that become visible with rows that the log does not contain. After the statement, their rows as
    /// of the commit timestamp are logged as inserts. These are table IDs, not partition IDs.
    pub contents: Vec<TableId>,
}
