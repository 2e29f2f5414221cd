//! The deletion records of dropped tables and indexes, from which `gc` deletes their data.

use futures::future::BoxFuture;
use rutile_client::{ScanOptions, Snapshot};
use rutile_cluster::records::{decode, encode, id_key};
use rutile_error::Result;
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_schema::model::TableId;
use serde::{Deserialize, Serialize};

use super::{DROPPED_PREFIX, Meta, records};

/// A dropped table or index whose data has not been deleted yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DroppedTable {
    pub table: TableId,
    /// The dropped index, or `None` if the whole table was dropped.
    #[serde(default)]
    pub index: Option<i64>,
    /// The schema version that dropped it.
    pub version: i64,
    #[serde(default)]
    pub deletion: Deletion,
    /// Inclusive intervals that cover the commit timestamps of the retained changes of purged data. They are
    /// stored before its destruction begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commits: Option<Vec<(u64, u64)>>,
}

/// The state of a deletion. The record remains until the GC safe point has passed the drop, so that readers
/// of the past can tell purged data from an empty table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    /// The data waits for the GC safe point. It may belong to a table that is still being filled.
    #[default]
    Scheduled,
    /// The data has left the recycle bin. It waits for the GC safe point, unless it is purged.
    Evicted,
    /// The data will be destroyed without waiting for the GC safe point.
    Purged,
    /// The purged data has been destroyed.
    Destroyed,
}

impl DroppedTable {
    /// Creates a record for data that cannot be recovered.
    pub fn garbage(table: TableId, index: Option<i64>) -> DroppedTable {
        DroppedTable { table, index, version: 0, deletion: Deletion::Scheduled, commits: None }
    }

    /// Returns the prefix of the keys to delete: `t table_id [_i index_id]`.
    pub fn key_prefix(&self) -> Vec<u8> {
        let mut key = id_key(b"t", &[self.table.0]);
        if let Some(index) = self.index {
            key.extend_from_slice(b"_i");
            codec::encode_i64(&mut key, index);
        }
        key
    }
}

fn dropped_key(dropped: &DroppedTable) -> Vec<u8> {
    id_key(DROPPED_PREFIX, &[dropped.table.0, dropped.index.unwrap_or(0)])
}

/// Reads the deletion records of these physical IDs, and skips the IDs that have no record.
pub async fn get_dropped(snapshot: &Snapshot, ids: &[TableId]) -> Result<Vec<DroppedTable>> {
    let keys: Vec<((), Vec<u8>)> =
        ids.iter().map(|id| ((), dropped_key(&DroppedTable::garbage(*id, None)))).collect();
    Ok(records(snapshot, keys.into_iter()).await?.into_iter().filter_map(|((), dropped)| dropped).collect())
}

/// Reads the dropped tables and indexes whose data has not been deleted yet.
pub fn dropped_tables(snapshot: &Snapshot) -> BoxFuture<'_, Result<Vec<DroppedTable>>> {
    Box::pin(async move {
        let pairs = snapshot.scan(KeyRange::prefix(DROPPED_PREFIX), ScanOptions::default()).collect().await?;
        pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
    })
}

impl Meta<'_> {
    /// Schedules the data of a dropped table or index for deletion.
    pub fn put_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.put(dropped_key(dropped), encode(dropped)?)?)
    }

    /// Deletes the record of a dropped table after its data has been deleted.
    pub fn delete_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.delete(dropped_key(dropped))?)
    }
}
