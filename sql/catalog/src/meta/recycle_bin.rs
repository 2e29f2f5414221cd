//! The records of the [recycle bin](crate::recycle_bin). Definitions are stored apart from the entries, so
//! that listing the bin does not read them.
//!
//! ```text
//! m/G id           BinEntry as JSON
//! m/H id position  BinObject as JSON
//! ```

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{ScanOptions, Snapshot};
use rutile_proto::key::KeyRange;
use serde::{Deserialize, Serialize};

use super::Meta;
use rutile_cluster::records::{decode, encode, id_key};
use rutile_error::Result;
use rutile_schema::model::{DatabaseInfo, StoredProgram, TableId, TableInfo};

const ENTRY_PREFIX: &[u8] = b"m/G";
const OBJECT_PREFIX: &[u8] = b"m/H";

/// The statement that has put an object into the recycle bin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    DropTable,
    TruncateTable,
    DropPartition,
    TruncatePartition,
    DropDatabase,
}

impl Operation {
    pub fn name(self) -> &'static str {
        match self {
            Operation::DropTable => "DROP TABLE",
            Operation::TruncateTable => "TRUNCATE TABLE",
            Operation::DropPartition => "DROP PARTITION",
            Operation::TruncatePartition => "TRUNCATE PARTITION",
            Operation::DropDatabase => "DROP DATABASE",
        }
    }
}

/// A table, physical partition or database in the recycle bin. The tables of a database have entries of their
/// own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinEntry {
    /// The ID of the table, partition or database.
    pub id: i64,
    /// The schema version that dropped it, which the entries of one statement share.
    pub version: i64,
    pub dropped_ts: u64,
    pub operation: Operation,
    pub database: String,
    /// `None` for a database.
    pub table: Option<String>,
    pub partition: Option<String>,
    /// The IDs under which its data is stored.
    pub data: Vec<TableId>,
    /// The number of its [`BinObject`]s.
    pub objects: usize,
    /// The estimated size of its data, once that is known.
    pub bytes: Option<u64>,
}

impl BinEntry {
    /// Returns the entry of a table.
    pub fn of_table(
        database: &str,
        table: &TableInfo,
        operation: Operation,
        version: i64,
        dropped_ts: u64,
    ) -> BinEntry {
        let partitions = table.physical_ids().into_iter().filter(|id| *id != table.id);
        BinEntry {
            id: table.id.0,
            version,
            dropped_ts,
            operation,
            database: database.to_owned(),
            table: Some(table.name.clone()),
            partition: None,
            data: std::iter::once(table.id).chain(partitions).collect(),
            objects: 1,
            bytes: None,
        }
    }
}

/// A definition in the recycle bin. The entry of a database holds the definitions of the database, its views
/// and its programs. The entry of a partition holds the definition of its table without the partitioning; the
/// table's ID identifies the counters.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum BinObject {
    Database(DatabaseInfo),
    Table(Arc<TableInfo>),
    Program(Arc<StoredProgram>),
}

impl Meta<'_> {
    /// Writes an entry and its definitions, which may be left out if they are stored already.
    pub fn put_bin_entry(&self, entry: &BinEntry, objects: &[BinObject]) -> Result<()> {
        for (position, object) in objects.iter().enumerate() {
            self.txn.put(id_key(OBJECT_PREFIX, &[entry.id, position as i64]), encode(object)?)?;
        }
        Ok(self.txn.put(id_key(ENTRY_PREFIX, &[entry.id]), encode(entry)?)?)
    }

    /// Reads the entries with these IDs and versions, and skips the entries that have left the bin.
    pub async fn bin_entries(&self, wanted: &[(i64, i64)]) -> Result<Vec<BinEntry>> {
        let keys: Vec<Bytes> = wanted.iter().map(|(id, _)| id_key(ENTRY_PREFIX, &[*id]).into()).collect();
        let values = self.txn.batch_get(keys.clone()).await?;
        let mut entries = Vec::new();
        for (key, (_, version)) in keys.iter().zip(wanted) {
            let entry: Option<BinEntry> = values.get(key).map(|value| decode(key, value)).transpose()?;
            entries.extend(entry.filter(|entry| entry.version == *version));
        }
        Ok(entries)
    }

    /// Deletes an entry and its definitions.
    pub fn delete_bin_entry(&self, entry: &BinEntry) -> Result<()> {
        for position in 0..entry.objects {
            self.txn.delete(id_key(OBJECT_PREFIX, &[entry.id, position as i64]))?;
        }
        Ok(self.txn.delete(id_key(ENTRY_PREFIX, &[entry.id]))?)
    }
}

/// Reads all entries, newest first. A database precedes its tables.
pub async fn entries(snapshot: &Snapshot) -> Result<Vec<BinEntry>> {
    let pairs = snapshot.scan(KeyRange::prefix(ENTRY_PREFIX), ScanOptions::default()).collect().await?;
    let mut entries: Vec<BinEntry> =
        pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect::<Result<_>>()?;
    entries.sort_by_key(|entry| (Reverse(entry.version), entry.table.is_some()));
    Ok(entries)
}

/// Reads the definitions of an entry.
pub async fn objects(snapshot: &Snapshot, entry: &BinEntry) -> Result<Vec<BinObject>> {
    let range = KeyRange::prefix(&id_key(OBJECT_PREFIX, &[entry.id]));
    let pairs = snapshot.scan(range, ScanOptions::default()).collect().await?;
    pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
}
