//! Bulk load of one table by many statements, which the replication job uses for its initial copy.
//!
//! The job [unpublishes](unpublish) an empty table. Each of its LOAD DATA statements then ingests a range of
//! rows directly, and its transactions may change the rows between those statements. Other sessions, backups
//! and the binary log do not see the table until it is [published](publish).
//!
//! Ingestion is neither atomic nor fenced: a statement can fail halfway, and a file of a deposed attempt can
//! arrive at any later time. A statement therefore lists the keys of each file in a [`Journal`] before it
//! sends the file.
//!
//! **Invariants:**
//!
//! - Every ingested key belongs to a statement that has ingested all its keys, or is listed in a journal.
//! - A journal is written in the attempt's epoch, after the timestamp of its files has been allocated. The
//!   deletions by which the next attempt [rolls it back](roll_back) are thus newer than those files, even if
//!   they arrive later. The stores refuse files below the GC safe point, so the deletions are never missing.
//! - A published table has no journal, and each of its rows has its own entry in every unique index.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::encoding::{decode_varint, encode_varint};
use rutile_catalog::Catalog;
use rutile_catalog::meta::replica::ReplicaFence;
use rutile_client::{Client, KvPair, ScanOptions, Snapshot};
use rutile_cluster::metadata_lock::LockOwner;
use rutile_error::{Error, Result};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::ExportRequest;
use rutile_proto::kvrpcpb::export_request::Content;
use rutile_proto::release::Release;
use rutile_schema::model::{CatalogChange, IndexInfo, LoggedStatement, TableInfo, TableKey};
use rutile_schema::table::index_kind::{self, EntryBuffer};
use rutile_schema::table::{index, row};

use super::load::can_be_loaded;
use super::publish::{create_staging_table, is_empty, replace};
use crate::context::StatementContext;

/// Time for which [`unpublish`] waits for the sessions that use the table.
const UNPUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of keys in one record of a journal, which one transaction deletes.
const RECORD_KEYS_MAX: usize = 16_384;
/// A record is cut short at this size.
const RECORD_BYTES: usize = 256 << 10;
/// Number of regions whose pairs are counted concurrently.
const COUNT_CONCURRENCY: usize = 4;
/// Size of the pairs that one request counts.
const COUNT_BYTES: u64 = 8 << 20;

/// Hides an empty table, so that it can be loaded in ranges. Returns whether the table is now unpublished. If
/// it is not, it can still be filled by transactions.
///
/// The table gets new IDs, because a continuous backup copies whole only those that it has not yet followed.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed, or the statement is cancelled.
pub async fn unpublish(
    table: &TableInfo,
    locks: &Arc<LockOwner>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    if table.is_unpublished {
        return Ok(true);
    }
    // The entries of a vector index move in the background, and `publish` cannot count those of a
    // multi-valued one.
    let is_supported =
        |index: &Arc<IndexInfo>| !index.kind.is_vector() && (index.is_ordered() || !index.unique);
    let is_eligible = Release::enabled() >= Release(0, 6, 0)
        && can_be_loaded(table, ctx)
        && table.indexes.iter().all(is_supported);
    let gc_guard = ctx.client.snapshot(ctx.client.timestamp().await?);
    if !is_eligible || !is_empty(table, &gc_guard).await? {
        return Ok(false);
    }
    let staging = TableInfo { is_unpublished: true, ..create_staging_table(table, catalog).await? };
    crate::regions::pre_split(&staging, Some(table), ctx).await;
    replace(table, &staging, UNPUBLISH_TIMEOUT, locks, ctx, catalog).await
}

/// Shows an unpublished table to all sessions and to backups, and has the binary log record its rows. Nothing
/// may write to the table meanwhile. A published table stays as it is.
///
/// # Errors
///
/// Returns `DupEntry` if rows of different ranges have had the same unique key. The table must then be dropped.
pub async fn publish(table: &TableInfo, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    if !table.is_unpublished {
        return Ok(());
    }
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    if count_pairs(KeyRange::prefix(&journal_prefix(table)), &snapshot, ctx).await? > 0 {
        return Err(Error::internal("a range of the table has been neither finished nor rolled back"));
    }
    for part in table.physical_tables() {
        check_unique_keys(part, &snapshot, ctx).await?;
    }
    let change = catalog.change(|schema, _| {
        let (database, current) = schema.table_by_id(table.id).ok_or(Error::SchemaChanged)?;
        if !current.is_unpublished {
            return Ok(Vec::new());
        }
        let published = TableInfo { is_unpublished: false, ..TableInfo::clone(current) };
        // The catalog drops this request if the log is off.
        let rows = LoggedStatement { contents: vec![table.id], ..LoggedStatement::default() };
        Ok(vec![
            CatalogChange::PutTable(database.id, Arc::new(published)),
            CatalogChange::Log(Box::new(rows)),
        ])
    });
    change.await.map(drop)
}

/// Checks the unique keys of a table or partition across its ranges. Two rows with the same key share one entry,
/// and whichever is deleted first takes it along. So the index has fewer entries than there are rows.
async fn check_unique_keys(part: &TableInfo, snapshot: &Snapshot, ctx: &StatementContext) -> Result<()> {
    let unique: Vec<_> =
        part.indexes.iter().filter(|index| index.unique && !part.is_clustered(index)).collect();
    if unique.is_empty() {
        return Ok(());
    }
    let rows = count_pairs(row::row_range(part.id), snapshot, ctx).await?;
    for index in unique {
        if count_pairs(index::index_range(part, index), snapshot, ctx).await? != rows {
            return Err(find_duplicate(part, index, snapshot, ctx).await?);
        }
    }
    Ok(())
}

/// Has the stores count the pairs of a key range.
async fn count_pairs(range: KeyRange, snapshot: &Snapshot, ctx: &StatementContext) -> Result<u64> {
    let parts: Vec<KeyRange> = ctx.client.regions(&range).await?.into_iter().map(|(_, part)| part).collect();
    let counts = stream::iter(parts).map(|mut rest| async move {
        let mut count = 0;
        while !rest.is_empty() {
            ctx.check_cancelled()?;
            let request = ExportRequest {
                start_key: rest.start.clone(),
                end_key: rest.end.clone(),
                since: snapshot.ts().0,
                content: Content::Checksum.into(),
                max_bytes: COUNT_BYTES,
                ..ExportRequest::default()
            };
            let response = snapshot.export(request).await?;
            count += response.pairs;
            rest.start = response.end_key;
        }
        Ok(count)
    });
    counts.buffer_unordered(COUNT_CONCURRENCY).try_fold(0, async |total, count| Ok(total + count)).await
}

/// Returns the error for the first row that does not own its entry in a unique index.
async fn find_duplicate(
    part: &TableInfo,
    index: &IndexInfo,
    snapshot: &Snapshot,
    ctx: &StatementContext,
) -> Result<Error> {
    let mut buffer = EntryBuffer::default();
    let mut scanner = snapshot.scan(row::row_range(part.id), ScanOptions::default());
    while let Some(page) = scanner.next_page().await? {
        ctx.check_cancelled()?;
        let mut expected = Vec::new();
        for pair in page {
            let handle = row::handle_of_row_key(part, &pair.key)?;
            let row = row::decode_row(&ctx.eval, part, &handle, &pair.value)?;
            index_kind::for_each_entry(part, index, &row, &handle, &mut buffer, |entry| {
                expected.push((
                    Bytes::copy_from_slice(entry.key),
                    Bytes::copy_from_slice(entry.value),
                    row.clone(),
                ));
                Ok(())
            })?;
        }
        let stored = snapshot.batch_get(expected.iter().map(|(key, ..)| key.clone()).collect()).await?;
        if let Some((.., row)) = expected.iter().find(|(key, value, _)| stored.get(key) != Some(value)) {
            return Ok(index::duplicate_entry_error(&ctx.eval, part, index, row));
        }
    }
    Ok(Error::internal(format!("index {} has entries without rows", index.name)))
}

/// Deletes what unfinished statements have ingested into any unpublished table. An attempt must do this before
/// it writes to those tables. Returns the number of deleted keys.
///
/// # Errors
///
/// Returns `ReplicaNotRunning` if the attempt has been deposed, or fails if a storage request does.
pub async fn roll_back(fence: &ReplicaFence, catalog: &Catalog) -> Result<usize> {
    catalog.refresh().await?;
    let client = catalog.client();
    let schema = catalog.snapshot();
    let journals: Vec<Vec<u8>> =
        schema.tables_with(TableKey::Unpublished).map(|(_, table)| journal_prefix(table)).collect();
    let mut deleted = 0;
    for prefix in journals {
        let snapshot = client.snapshot(client.timestamp().await?);
        let mut scanner = snapshot.scan(KeyRange::prefix(&prefix), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            for record in page {
                let mut keys = decode_keys(&record.value)?;
                deleted += keys.len();
                keys.push(record.key);
                fence
                    .write(client, |txn| keys.iter().try_for_each(|key| Ok(txn.delete(key.clone())?)))
                    .await?;
            }
        }
    }
    Ok(deleted)
}

/// The keys that one statement has begun to ingest into an unpublished table.
pub struct Journal {
    client: Client,
    fence: Arc<ReplicaFence>,
    /// The keys of the records are this prefix and a serial number.
    prefix: Vec<u8>,
    records: AtomicU64,
}

impl Journal {
    /// Creates an empty journal for the files that are ingested at `ts`.
    pub(super) fn new(table: &TableInfo, ts: Timestamp, fence: Arc<ReplicaFence>, client: Client) -> Journal {
        let mut prefix = journal_prefix(table);
        codec::encode_u64(&mut prefix, ts.0);
        Journal { client, fence, prefix, records: AtomicU64::new(0) }
    }

    /// Stores the keys of a file, which may be sent afterwards.
    pub(super) async fn add(&self, pairs: &[KvPair]) -> Result<()> {
        let mut records = Vec::new();
        for value in encode_keys(pairs) {
            records.push((self.record_key(self.records.fetch_add(1, Ordering::Relaxed)), value));
        }
        let written = self.fence.write(&self.client, |txn| {
            records.iter().try_for_each(|(key, value)| Ok(txn.put(key.clone(), value.clone())?))
        });
        written.await
    }

    /// Deletes the journal, after all files have been ingested.
    pub(super) async fn finish(&self) -> Result<()> {
        let records = self.records.load(Ordering::Relaxed);
        let deleted = self.fence.write(&self.client, |txn| {
            (0..records).try_for_each(|number| Ok(txn.delete(self.record_key(number))?))
        });
        deleted.await
    }

    fn record_key(&self, number: u64) -> Bytes {
        let mut key = self.prefix.clone();
        codec::encode_u64(&mut key, number);
        key.into()
    }
}

/// Returns the prefix of a table's journals. They lie among its data, so they are dropped with it.
fn journal_prefix(table: &TableInfo) -> Vec<u8> {
    row::journal_prefix(table.physical_ids()[0])
}

/// Encodes the keys of sorted pairs as records. Each key is the length of the prefix that it shares with the
/// previous one, the length of the rest, and the rest.
fn encode_keys(pairs: &[KvPair]) -> Vec<Bytes> {
    let mut records = Vec::new();
    let mut pairs = pairs.iter().peekable();
    while pairs.peek().is_some() {
        let mut record = Vec::new();
        let mut previous: &[u8] = &[];
        for KvPair { key, .. } in pairs.by_ref().take(RECORD_KEYS_MAX) {
            let shared = previous.iter().zip(&key[..]).take_while(|(left, right)| left == right).count();
            encode_varint(shared as u64, &mut record);
            encode_varint((key.len() - shared) as u64, &mut record);
            record.extend_from_slice(&key[shared..]);
            previous = key;
            if record.len() >= RECORD_BYTES {
                break;
            }
        }
        records.push(record.into());
    }
    records
}

fn decode_keys(mut record: &[u8]) -> Result<Vec<Bytes>> {
    let corrupt = || Error::internal("the journal of a bulk load is corrupt");
    let mut keys: Vec<Bytes> = Vec::new();
    while !record.is_empty() {
        let shared = decode_varint(&mut record).map_err(|_| corrupt())? as usize;
        let rest_len = decode_varint(&mut record).map_err(|_| corrupt())? as usize;
        let previous = keys.last().map_or(&[][..], |key| &key[..]);
        let start = previous.get(..shared).ok_or_else(corrupt)?;
        let rest = record.split_off(..rest_len).ok_or_else(corrupt)?;
        keys.push([start, rest].concat().into());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_hold_every_key_once() {
        let short = (0..40_000_u32).map(|number| number.to_be_bytes().to_vec());
        let long = (1..200_u8).map(|byte| vec![byte; 3000]);
        let keys: Vec<Bytes> = short.chain(long).map(Bytes::from).collect();
        let pairs: Vec<KvPair> =
            keys.iter().map(|key| KvPair { key: key.clone(), value: Bytes::new() }).collect();
        let records = encode_keys(&pairs);
        assert!(records.iter().all(|record| record.len() < RECORD_BYTES + 3010));
        let decoded: Vec<Vec<Bytes>> = records.iter().map(|record| decode_keys(record).unwrap()).collect();
        assert!(decoded.iter().all(|keys| keys.len() <= RECORD_KEYS_MAX));
        assert_eq!(decoded.concat(), keys);
        assert!(decode_keys(&records[0][..records[0].len() - 1]).is_err());
    }
}
