//! How far a source has been followed. It is kept in the target, and written in the transactions that it speaks of.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use serde::{Deserialize, Serialize};

use super::position::Position;
use crate::error::{Error, Result};
use crate::remote::literal;

pub const DATABASE: &str = "rutile_import";

#[derive(Default, Serialize, Deserialize)]
pub struct State {
    /// None until the copy is whole.
    pub position: Option<Position>,
    /// The change of the schema that comes next was begun, and may be done.
    pub is_changing: bool,
}

impl State {
    /// Of a source that nobody else follows, as long as this connection lasts.
    pub async fn claim(target: &mut Conn, source: &str) -> Result<Option<State>> {
        let table = "sources (source VARCHAR(700) PRIMARY KEY, state LONGTEXT)";
        target
            .query_drop(format!(
                "CREATE DATABASE IF NOT EXISTS {DATABASE}; CREATE TABLE IF NOT EXISTS {DATABASE}.{table}"
            ))
            .await?;
        if target.exec_first("SELECT GET_LOCK(MD5(?), 30)", (source,)).await? != Some(true) {
            return Err(Error::Import(format!("another rutile import follows {source}")));
        }
        let text: Option<String> = target
            .exec_first(format!("SELECT state FROM {DATABASE}.sources WHERE source = ?"), (source,))
            .await?;
        text.map(|text| serde_json::from_str(&text))
            .transpose()
            .map_err(|error| Error::Import(format!("{DATABASE}.sources: {error}")))
    }

    /// What writes it.
    pub fn statement(&self, source: &str) -> String {
        format!(
            "REPLACE INTO {DATABASE}.sources VALUES ({}, {})",
            literal(source),
            literal(&serde_json::json!(self).to_string())
        )
    }
}
