//! The replication channels of another server, as SHOW REPLICA STATUS describes them.

use std::collections::HashMap;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::Result;

use crate::source::{Flavor, Source, needs, text};

/// The cluster's account with which the source follows it after a cutover.
pub const WAY_BACK_ACCOUNT: &str = "rutile_way_back";

/// A row of SHOW REPLICA STATUS, by the column names of MySQL 8.4.
pub struct Channel(HashMap<String, String>);

impl Channel {
    /// Lists the channels of a server.
    pub async fn list(server: &Source, conn: &mut Conn) -> Result<Vec<Channel>> {
        let is_mariadb = server.flavor == Flavor::Mariadb;
        let privilege = if is_mariadb { "SLAVE MONITOR" } else { "REPLICATION CLIENT" };
        let is_old = is_mariadb || server.version < (8, 0, 22);
        let query = if is_old { "SHOW SLAVE STATUS" } else { "SHOW REPLICA STATUS" };
        let rows: Vec<Row> = conn.query(query).await.map_err(|error| needs(privilege, &error))?;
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

    /// Returns whether a cutover has set up this channel.
    pub fn is_way_back(&self) -> bool {
        self.get("Source_User") == WAY_BACK_ACCOUNT
    }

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
