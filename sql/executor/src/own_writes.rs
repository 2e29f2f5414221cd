//! Makes a transaction's snapshot of the indexes agree with the rows that it has written.
//!
//! A transaction updates the newest version of a row, and its buffered index changes are relative to that
//! version. If the snapshot holds an older version, the indexes would show that version's entries, and lack
//! the entries that the update left unchanged. As in InnoDB, the transaction must see exactly its own
//! version.
//!
//! The corrections go into the transaction's snapshot overlay. They cannot be buffered as writes, because the
//! key of a stale unique entry may belong to another row by now.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use rutile_client::{Snapshot, Transaction};
use rutile_error::Result;
use rutile_planner::plan::Plan;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index::{self, IndexEntry};
use rutile_schema::table::{index_kind, row};

use crate::context::StatementContext;

/// Maximum number of written keys that are reconciled at once.
const BATCH_KEYS_MAX: usize = 1024;

/// Returns the transaction if a query needs [`reconcile_indexes`] before it reads.
pub(crate) fn needing_reconciliation<'a>(plan: &Plan, ctx: &'a StatementContext) -> Option<&'a Transaction> {
    // A statement that writes reads only the newest data, unless it belongs to a function that a query has
    // called.
    let reads_snapshot = !plan.properties.writes || plan.properties.implicit_lock.is_none();
    let txn = ctx.txn.active_transaction().filter(|_| reads_snapshot)?;
    (txn.overlay().is_needed() && txn.is_dirty()).then_some(txn)
}

/// Brings the snapshot overlay up to date for the indexes of the plan's tables.
///
/// # Errors
///
/// Fails if the snapshot cannot be read or a row cannot be decoded.
pub(crate) async fn reconcile_indexes(plan: &Plan, txn: &Transaction, ctx: &StatementContext) -> Result<()> {
    let snapshot = ctx.client.snapshot(txn.read_ts().await?);
    let tables =
        plan.tables().filter(|table| !table.id.is_temporary() && !readable_indexes(table).is_empty());
    let tables: Vec<&TableInfo> = tables.flat_map(|table| table.physical_tables()).collect();
    for table in tables {
        let range = row::table_range(table.id);
        let reconciler = Reconciler { table, txn, snapshot: &snapshot, ctx };
        // Corrections depend only on the final writes and on the overlay, so batches may come in any order.
        while let Some((written, position)) = txn.overlay().unaccounted_writes(&range)? {
            ctx.check_cancelled()?;
            for batch in written.chunks(BATCH_KEYS_MAX) {
                txn.overlay().update(reconciler.corrections(batch).await?);
                txn.spill_if_needed().await?;
            }
            txn.overlay().advance(&range, position);
        }
    }
    Ok(())
}

fn readable_indexes(table: &TableInfo) -> Vec<&IndexInfo> {
    let indexes = table.indexes.iter().map(|index| &**index);
    // A vector search examines all rows that the transaction has written.
    indexes
        .filter(|index| index.state.is_public() && !table.is_clustered(index) && !index.kind.is_vector())
        .collect()
}

/// Computes the corrections for one table or partition.
struct Reconciler<'a> {
    table: &'a TableInfo,
    txn: &'a Transaction,
    snapshot: &'a Snapshot,
    ctx: &'a StatementContext,
}

impl Reconciler<'_> {
    /// Returns what snapshot reads must see at the index keys that the newly `written` keys affect.
    async fn corrections(&self, written: &[Bytes]) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        let rows = in_range(written, &row::row_range(self.table.id));
        let old_rows = self.snapshot.batch_get(rows.to_vec()).await?;
        let mut corrections = Vec::new();
        for index in readable_indexes(self.table) {
            self.ctx.check_cancelled()?;
            // Maps each affected key to the entry that one of the transaction's own rows has there.
            let mut own: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
            for key in in_range(written, &index::index_range(self.table, index)) {
                own.insert(key.clone(), self.txn.buffered_write(key).flatten());
            }
            for (key, value) in &old_rows {
                for entry in self.entries(index, key, value)? {
                    let value = self.earlier_own_entry(index, &entry.key, key)?;
                    own.insert(entry.key, value);
                }
            }
            for key in rows {
                let Some(Some(value)) = self.txn.buffered_write(key) else { continue };
                own.extend(self.entries(index, key, &value)?.into_iter().map(|e| (e.key, Some(e.value))));
            }
            if !index.unique {
                corrections.extend(own);
                continue;
            }
            let stored = self.snapshot.batch_get(own.keys().cloned().collect()).await?;
            for (key, own) in own {
                let other = self.entry_of_unwritten_row(index, &key, &stored)?;
                // The snapshot may have another row with the same unique value. Scans return both.
                let beside: Bytes = [&key[..], &[0]].concat().into();
                let displaced = own.as_ref().and(other.clone());
                if displaced.is_some() || self.txn.overlay().entry(&beside).is_some() {
                    corrections.push((beside, displaced));
                }
                corrections.push((key, own.or(other)));
            }
        }
        Ok(corrections)
    }

    /// Returns the entries of a stored row in an index.
    fn entries(&self, index: &IndexInfo, row_key: &[u8], value: &[u8]) -> Result<Vec<IndexEntry>> {
        let handle = row::handle_of_row_key(self.table, row_key)?;
        let row = row::decode_row(&self.ctx.eval, self.table, &handle, value)?;
        Ok(index_kind::entries(self.table, index, &row, &handle)?.collect())
    }

    /// Returns the entry at `key`, which was a key of `stale_row` in the snapshot, if it belongs to another
    /// row that the transaction has written.
    fn earlier_own_entry(&self, index: &IndexInfo, key: &Bytes, stale_row: &Bytes) -> Result<Option<Bytes>> {
        let Some(Some(value)) = self.txn.buffered_write(key).or_else(|| self.txn.overlay().entry(key)) else {
            return Ok(None);
        };
        Ok((self.owner(index, key, &value)? != *stale_row).then_some(value))
    }

    /// Returns the snapshot's entry at `key`, unless the transaction has written its row.
    fn entry_of_unwritten_row(
        &self,
        index: &IndexInfo,
        key: &Bytes,
        stored: &HashMap<Bytes, Bytes>,
    ) -> Result<Option<Bytes>> {
        let Some(value) = stored.get(key) else { return Ok(None) };
        Ok(self.txn.buffered_write(&self.owner(index, key, value)?).is_none().then(|| value.clone()))
    }

    /// Returns the key of the row that an entry belongs to.
    fn owner(&self, index: &IndexInfo, key: &[u8], value: &[u8]) -> Result<Bytes> {
        Ok(row::row_key(self.table.id, &index_kind::handle_of_entry(self.table, index, key, value)?))
    }
}

/// Returns the part of the sorted `keys` that lies in a bounded range.
fn in_range<'k>(keys: &'k [Bytes], range: &KeyRange) -> &'k [Bytes] {
    &keys[keys.partition_point(|key| *key < range.start)..keys.partition_point(|key| *key < range.end)]
}
