//! MySQL's and MariaDB's own replication, with which the former source follows the cluster after a cutover.
//!
//! It always follows by file and offset, which every version accepts, and which mean the same on all SQL
//! servers.

use std::collections::HashMap;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_replication::source::{Flavor, Source, needs, text};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::literal;

/// A row of SHOW REPLICA STATUS, by the column names of MySQL 8.4.
pub struct Channel(HashMap<String, String>);

impl Channel {
    pub fn get(&self, column: &str) -> &str {
        self.0.get(column).map_or("", String::as_str)
    }

    pub fn is_applying(&self) -> bool {
        self.get("Replica_SQL_Running") == "Yes"
    }

    /// Returns whether it both receives and applies.
    pub fn is_running(&self) -> bool {
        self.is_applying() && self.get("Replica_IO_Running") == "Yes"
    }

    pub fn error(&self) -> Option<&str> {
        [self.get("Last_SQL_Error"), self.get("Last_IO_Error")].into_iter().find(|error| !error.is_empty())
    }

    /// Returns whether the leader has refused to send the log, with error 1236. MySQL 8 wraps that in error
    /// 13114.
    pub fn lacks_log(&self) -> bool {
        self.get("Last_IO_Errno") == "1236" || self.get("Last_IO_Error").contains("error 1236")
    }

    /// Returns the position up to which everything has been applied.
    pub fn applied(&self) -> BinlogPosition {
        let offset = self.get("Exec_Source_Log_Pos").parse().unwrap_or_default();
        BinlogPosition::File(self.get("Relay_Source_Log_File").to_owned(), offset)
    }
}

/// The replication of one server.
pub struct NativeReplica<'a>(pub &'a Source);

impl NativeReplica<'_> {
    /// Returns the server's words for the replica and the source.
    fn words(&self) -> (&'static str, &'static str) {
        let is_old = self.0.flavor == Flavor::Mariadb || self.0.version < (8, 0, 23);
        if is_old { ("SLAVE", "MASTER") } else { ("REPLICA", "SOURCE") }
    }

    /// Spells a statement such as STOP REPLICA as the server does. It must not contain names or values.
    pub fn spell(&self, statement: &str) -> String {
        let (replica, source) = self.words();
        statement.replace("REPLICA", replica).replace("SOURCE", source)
    }

    /// Returns CHANGE REPLICATION SOURCE with options, whose names are in the spelling of MySQL 8.4.
    pub fn change(&self, options: &[(&str, String)]) -> String {
        let target = if self.words().1 == "MASTER" { "MASTER" } else { "REPLICATION SOURCE" };
        let options: Vec<String> =
            options.iter().map(|(name, value)| format!("{} = {value}", self.spell(name))).collect();
        format!("CHANGE {target} TO {}", options.join(", "))
    }

    /// Returns the options that name a file position.
    pub fn options_at(position: &BinlogPosition) -> Vec<(&'static str, String)> {
        let BinlogPosition::File(file, offset) = position else { return Vec::new() };
        vec![("SOURCE_LOG_FILE", literal(file)), ("SOURCE_LOG_POS", offset.to_string())]
    }

    pub async fn channels(&self, conn: &mut Conn) -> Result<Vec<Channel>> {
        let privilege = if self.0.flavor == Flavor::Mariadb { "SLAVE MONITOR" } else { "REPLICATION CLIENT" };
        let rows: Vec<Row> =
            conn.query(self.spell("SHOW REPLICA STATUS")).await.map_err(|error| needs(privilege, &error))?;
        let mut channels = Vec::new();
        for row in &rows {
            let mut columns = HashMap::new();
            for (index, column) in row.columns_ref().iter().enumerate() {
                let name = column.name_str().replace("Slave", "Replica").replace("Master", "Source");
                columns.insert(name, text(row, index));
            }
            channels.push(Channel(columns));
        }
        Ok(channels)
    }

    /// Returns whether `position` has been applied. Fails if it never will be.
    pub async fn has_applied(&self, conn: &mut Conn, position: &BinlogPosition) -> Result<bool> {
        let channel = self.channels(conn).await?.pop();
        let reason = match &channel {
            Some(channel) if channel.applied().contains(position) => return Ok(true),
            Some(channel) if channel.is_applying() && channel.get("Replica_IO_Running") != "No" => {
                return Ok(false);
            }
            Some(channel) => channel.error().unwrap_or("it is stopped"),
            None => "it is not set up",
        };
        Err(Error::Import(format!("replication on {} does not run: {reason}", self.0.server.address())))
    }
}
