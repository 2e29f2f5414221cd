//! The durable record of a cutover. It is a global variable of the cluster, so it can be written while the
//! databases are read-only, and is neither replicated nor backed up. Every account can read it, so it holds
//! no secret. The servers read `is_back`, `phase`, `has_way_back` and `identity`, to watch the way back.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::literal;
use serde::{Deserialize, Serialize};

use super::revokes::AccountDifferences;
use crate::args::SourceArgs;
use crate::verify::StoredBaseline;

/// The last phase that a cutover is known to have reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The old side may be fenced. It applies nothing of the new one.
    #[default]
    Begun,
    /// Both sides were closed and equal. Replication may have been turned around.
    Drained,
    /// The new side may be open.
    Opening,
    Done,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub is_back: bool,
    pub phase: Phase,
    /// The settings with which the cluster follows the source.
    pub settings: ReplicaSettings,
    /// The address and the identity of the source, and whether the job follows it by GTID.
    pub address: (String, u16),
    pub identity: String,
    pub uses_gtids: bool,
    /// Whether the source is another cluster, which gets the same values when it repeats a schema change.
    pub is_source_rutile: bool,
    /// Whether the source's event scheduler must run when it is open.
    pub has_scheduler: bool,
    /// Whether the old side is to follow the new one.
    pub has_way_back: bool,
    /// The address at which the source reaches the cluster.
    pub advertised: String,
    /// The Unix time at which writes were paused, or 0.
    pub paused_at_ms: u64,
    /// The baseline of the last comparison in this direction. It is stored before the fence.
    pub baseline: Option<StoredBaseline>,
    /// Whether the cluster's binary log has been turned on only for the comparisons.
    pub has_borrowed_log: bool,
    /// The file positions at which the source and the cluster were last fenced.
    pub fenced_at: [Option<BinlogPosition>; 2],
    /// The position of the new side from which the old one follows it.
    pub start: Option<BinlogPosition>,
    /// The statements that give the source's events the status that they had in the cluster.
    pub events: Vec<String>,
    /// The differences between the accounts of both sides at the cutover to the cluster. They are recorded
    /// only if replication back to the source leaves out changes of accounts.
    pub account_differences: Option<AccountDifferences>,
}

impl Record {
    /// Reads the record. That of a cutover to the cluster is void if it is done but the cluster
    /// `is_following` again, or if it has only begun but the job has been deleted.
    pub async fn read(cluster: &mut Conn, is_following: bool) -> Result<Option<Record>> {
        let json: Option<String> = cluster.query_first("SELECT @@global.rutile_cutover").await?;
        let Some(json) = json.filter(|json| !json.is_empty()) else { return Ok(None) };
        let record: Record = serde_json::from_str(&json)
            .map_err(|error| Error::Import(format!("the variable rutile_cutover cannot be read: {error}")))?;
        let is_void =
            !record.is_back && record.phase == (if is_following { Phase::Done } else { Phase::Begun });
        Ok((!is_void).then_some(record))
    }

    pub async fn write(&self, cluster: &mut Conn) -> Result<()> {
        let json = serde_json::to_string(self).map_err(|error| Error::Import(error.to_string()))?;
        Ok(cluster.query_drop(format!("SET GLOBAL rutile_cutover = {}", literal(&json))).await?)
    }

    /// Takes the source's address and account from the arguments, if they are given, and returns the
    /// password.
    pub fn apply(&mut self, from: &SourceArgs) -> Result<Option<String>> {
        let mut given = self.settings.clone();
        let password = from.apply(&mut given)?;
        self.settings = ReplicaSettings { databases: std::mem::take(&mut self.settings.databases), ..given };
        Ok(password)
    }

    /// Returns the command that goes on with this cutover.
    pub fn command(&self) -> &'static str {
        if self.is_back { "rutile migrate cutover --back" } else { "rutile migrate cutover" }
    }
}
