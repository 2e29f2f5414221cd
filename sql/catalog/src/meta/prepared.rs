//! The records of prepared XA transactions. They are part of the catalog because schema changes wait for
//! them.
//!
//! ```text
//! m/x gtrid_length gtrid bqual  PreparedBranch as JSON
//! m/y branch_id index           one part of the branch's write set
//! m/z start_ts                  no value; the primary key of the branch's locks
//! ```

use futures::future::BoxFuture;
use rutile_client::{Client, ScanOptions, Snapshot};
use rutile_proto::key::KeyRange;
use serde::{Deserialize, Serialize};

use rutile_cluster::records::{decode, id_key, scan_records};
use rutile_error::Result;
use rutile_parser::ast::Xid;
use rutile_schema::model::{TableDelta, TableId};

const BRANCH_PREFIX: &[u8] = b"m/x";
const WRITE_SET_PREFIX: &[u8] = b"m/y";
/// Key prefix of the primary keys.
pub const PRIMARY_PREFIX: &[u8] = b"m/z";

/// The progress of a branch through two-phase commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BranchState {
    /// The write set is stored, but its locks may still expire.
    Preparing,
    /// The branch waits for the transaction manager's decision.
    Prepared,
    /// The decision is to commit, at a timestamp above the given timestamp.
    Committing(u64),
    /// The decision is to roll back.
    RollingBack,
}

/// The record of an XA transaction branch, from XA PREPARE until its locks are gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedBranch {
    /// A timestamp from the time of XA PREPARE. It tells branches that reuse an XID apart.
    pub id: u64,
    pub gtrid: Vec<u8>,
    pub bqual: Vec<u8>,
    pub format_id: i64,
    pub state: BranchState,
    /// The SQL server that set the state, and that is expected to take the next step.
    pub server: u64,
    /// The number of parts of the write set, which is 0 for a read-only branch.
    pub parts: u32,
    /// The branch's metadata locks: each table with the version of its definition.
    pub tables: Vec<(TableId, i64)>,
    /// Row count changes, for statistics.
    pub changes: Vec<TableDelta>,
    /// The `PREPARED_XA_TIMEOUT` of the account that prepared the branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// Returns the key of a branch's record. As in MySQL, XIDs that differ only in their format are duplicates.
pub fn branch_key(xid: &Xid) -> Vec<u8> {
    [BRANCH_PREFIX, &[xid.gtrid.len() as u8], &xid.gtrid, &xid.bqual].concat()
}

impl PreparedBranch {
    /// Returns the XID.
    pub fn xid(&self) -> Xid {
        Xid { gtrid: self.gtrid.clone(), bqual: self.bqual.clone(), format_id: self.format_id }
    }

    /// Returns the key of the record.
    pub fn key(&self) -> Vec<u8> {
        branch_key(&self.xid())
    }

    /// Returns the keys of the write set's parts, in order.
    pub fn part_keys(&self) -> Vec<Vec<u8>> {
        (0..self.parts).map(|index| id_key(WRITE_SET_PREFIX, &[self.id as i64, i64::from(index)])).collect()
    }

    /// Returns whether the branch uses a definition of `tables` older than `version`.
    pub fn uses_older(&self, tables: &[TableId], version: i64) -> bool {
        self.tables.iter().any(|(table, used)| *used < version && tables.contains(table))
    }
}

/// Reads the records of all branches.
///
/// # Errors
///
/// Fails if the scan fails or a record is corrupt.
pub fn branches(client: &Client) -> BoxFuture<'_, Result<Vec<PreparedBranch>>> {
    Box::pin(scan_records(client, BRANCH_PREFIX))
}

/// Reads the tables that the branches in `snapshot` have locked.
///
/// # Errors
///
/// Fails if the scan fails or a record is corrupt.
pub(crate) fn tables(snapshot: &Snapshot) -> BoxFuture<'_, Result<Vec<TableId>>> {
    Box::pin(async move {
        let pairs = snapshot.scan(KeyRange::prefix(BRANCH_PREFIX), ScanOptions::default()).collect().await?;
        let mut tables = Vec::new();
        for pair in &pairs {
            let branch: PreparedBranch = decode(&pair.key, &pair.value)?;
            tables.extend(branch.tables.into_iter().map(|(table, _)| table));
        }
        Ok(tables)
    })
}
