//! The catalog's part of the binary log: whether it is enabled, and the statements that it contains.
//!
//! A schema or account statement is stored in the [`SchemaDiff`] of the catalog transaction that makes its
//! effect visible. The sequencer follows these records in the change feed, so the statement is logged exactly
//! once and at that commit timestamp.

use std::sync::Arc;

use rutile_client::{Snapshot, Transaction};
use rutile_cluster::records::decode;
use rutile_error::{Error, Result};
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, TableId, TableInfo, TableKind};

use super::definitions::decode_table;
use super::{DATABASE_PREFIX, SCHEMA_DIFF_PREFIX, TABLE_PREFIX};

pub use super::schema_diff::SchemaDiff;

/// A transaction that deletes a key with this prefix is left out of the log. No such key ever exists.
pub const UNLOGGED_PREFIX: &[u8] = b"m/u";
/// The key that exists while the log is enabled.
pub const ENABLED_KEY: &[u8] = b"m/o";

/// A change of a record under [`followed_ranges`].
#[derive(Debug, Clone)]
pub enum FollowedRecord {
    /// A database or table was written or removed.
    Change(CatalogChange),
    /// The transaction commits this schema version.
    Diff { version: i64, diff: SchemaDiff },
    /// The transaction is left out of the log.
    Unlogged,
}

/// Returns the catalog's key ranges that the sequencer follows, in key order.
pub fn followed_ranges() -> Vec<KeyRange> {
    [SCHEMA_DIFF_PREFIX, DATABASE_PREFIX, TABLE_PREFIX, UNLOGGED_PREFIX].map(KeyRange::prefix).into()
}

/// Decodes a write (`value`) or deletion of a key. Returns `None` if it has no meaning for the log.
///
/// # Errors
///
/// Fails if the record is corrupt.
pub fn decode_record(key: &[u8], value: Option<&[u8]>) -> Result<Option<FollowedRecord>> {
    let mut ids = key.get(TABLE_PREFIX.len()..).unwrap_or_default();
    let mut next_id = || {
        codec::decode_i64(&mut ids)
            .map_err(|_| Error::internal(format!("the catalog key {} is corrupt", hex::encode(key))))
    };
    let change = match (key.get(..TABLE_PREFIX.len()).unwrap_or_default(), value) {
        (UNLOGGED_PREFIX, _) => return Ok(Some(FollowedRecord::Unlogged)),
        (SCHEMA_DIFF_PREFIX, Some(value)) => {
            return Ok(Some(FollowedRecord::Diff { version: next_id()?, diff: decode(key, value)? }));
        }
        (DATABASE_PREFIX, Some(value)) => CatalogChange::PutDatabase(decode(key, value)?),
        (DATABASE_PREFIX, None) => CatalogChange::DropDatabase(DatabaseId(next_id()?)),
        (TABLE_PREFIX, Some(value)) => {
            CatalogChange::PutTable(DatabaseId(next_id()?), Arc::new(decode_table(key, value)?))
        }
        (TABLE_PREFIX, None) => CatalogChange::DetachTable(DatabaseId(next_id()?), TableId(next_id()?)),
        _ => return Ok(None),
    };
    Ok(Some(FollowedRecord::Change(change)))
}

/// Returns whether changes to the rows of a table are logged. A table that is still being filled is not: its
/// rows follow its definition as `LoggedStatement::contents`.
pub fn is_logged(database: &DatabaseInfo, table: &TableInfo) -> bool {
    database.id.0 > 0 && table.kind == TableKind::Base && !table.id.is_temporary() && !table.is_being_filled()
}

/// Leaves the writes of a transaction out of the log. It must be called just before the commit.
///
/// # Errors
///
/// Fails if the transaction has ended or its start timestamp cannot be obtained.
pub async fn mark_unlogged(txn: &Transaction) -> Result<()> {
    if txn.is_dirty() {
        txn.delete([UNLOGGED_PREFIX, &txn.start_ts().await?.0.to_be_bytes()].concat())?;
    }
    Ok(())
}

/// Reads whether the log is enabled.
///
/// # Errors
///
/// Fails if the read fails.
pub async fn is_enabled(snapshot: &Snapshot) -> Result<bool> {
    Ok(snapshot.get(ENABLED_KEY).await?.is_some())
}
