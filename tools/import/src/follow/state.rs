//! Replication checkpoint of a source. It is stored in the target and written in the same transactions as the
//! changes that it covers.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use serde::{Deserialize, Serialize};

use super::position::BinlogPosition;
use crate::error::{Error, Result};
use crate::remote::literal;

pub const DATABASE: &str = "rutile_import";

/// The saved progress of replication from one source.
#[derive(Default, Serialize, Deserialize)]
pub struct ReplicationState {
    /// `None` until the initial copy is complete.
    pub position: Option<BinlogPosition>,
    /// The next DDL statement was started and may already have been applied.
    #[serde(rename = "is_changing")]
    pub ddl_in_progress: bool,
}

impl ReplicationState {
    /// Takes an exclusive lock on the source for the lifetime of the connection, and returns its saved state.
    ///
    /// # Errors
    ///
    /// Fails if another import holds the lock or the state cannot be read.
    pub async fn claim(target: &mut Conn, source: &str) -> Result<Option<ReplicationState>> {
        let table = "sources (source VARCHAR(700) PRIMARY KEY, state LONGTEXT)";
        target
            .query_drop(format!(
                "CREATE DATABASE IF NOT EXISTS {DATABASE}; CREATE TABLE IF NOT EXISTS {DATABASE}.{table}"
            ))
            .await?;
        if target.exec_first("SELECT GET_LOCK(MD5(?), 30)", (source,)).await? != Some(true) {
            return Err(Error::Import(format!("another rutile import is already following {source}")));
        }
        let text: Option<String> = target
            .exec_first(format!("SELECT state FROM {DATABASE}.sources WHERE source = ?"), (source,))
            .await?;
        text.map(|text| serde_json::from_str(&text))
            .transpose()
            .map_err(|error| Error::Import(format!("{DATABASE}.sources: {error}")))
    }

    /// Returns the statement that saves the state.
    pub fn statement(&self, source: &str) -> String {
        format!(
            "REPLACE INTO {DATABASE}.sources VALUES ({}, {})",
            literal(source),
            literal(&serde_json::json!(self).to_string())
        )
    }
}
