//! MySQL's and MariaDB's own replication, with which the former source follows the cluster after a cutover.
//!
//! It always follows by file and offset, which every version accepts, and which mean the same on all SQL
//! servers.

use mysql_async::Conn;
use rutile_replication::channel::Channel;
use rutile_replication::source::{Flavor, Source};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::literal;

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

    /// Returns whether `position` has been applied. Fails if it never will be.
    pub async fn has_applied(&self, conn: &mut Conn, position: &BinlogPosition) -> Result<bool> {
        let channel = Channel::list(self.0, conn).await?.pop();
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
