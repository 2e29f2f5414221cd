//! The baseline of a comparison, from which a later comparison continues without reading all rows again.
//!
//! Invariant: every row is equal on both sides, unless a baseline names it, or either binary log has a change
//! to it after the baseline's positions.

use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::load::TableName;
use serde::{Deserialize, Serialize};

use super::changes::Changes;

/// The [identity](rutile_replication::source::Source::identity) of a server, and a file position of its log.
pub type LogPosition = (String, BinlogPosition);

/// The state of both sides as of a comparison.
#[derive(Debug, Clone)]
pub struct Baseline {
    /// The position of the source's log from which on the snapshots may lack changes.
    pub(super) source_log: LogPosition,
    /// The position in the cluster's log from which changes must be compared. `None` if that log is off.
    pub(super) copy_log: Option<LogPosition>,
    /// The rows that differed.
    pub(super) recheck: Changes,
}

/// A [`Baseline`] that another process can continue from. It names tables but no keys, because every account
/// can read the place where it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredBaseline {
    source_log: LogPosition,
    copy_log: LogPosition,
    /// The database and the name of each table that must be compared entirely.
    tables: Vec<(String, String)>,
}

impl StoredBaseline {
    /// Combines the positions of `logs` with the whole tables of `recheck`, whose keys are dropped. Returns
    /// `None` if the cluster's log is off, because the cluster could then be changed without a trace.
    pub(super) fn new(logs: &Baseline, recheck: &Changes) -> Option<StoredBaseline> {
        Some(StoredBaseline {
            source_log: logs.source_log.clone(),
            copy_log: logs.copy_log.clone()?,
            tables: recheck.whole.iter().map(|name| (name.database.clone(), name.table.clone())).collect(),
        })
    }

    pub fn load(&self) -> Baseline {
        let mut recheck = Changes::default();
        for (database, table) in self.tables.iter().cloned() {
            recheck.add_table(&TableName { database, table });
        }
        Baseline { source_log: self.source_log.clone(), copy_log: Some(self.copy_log.clone()), recheck }
    }
}
