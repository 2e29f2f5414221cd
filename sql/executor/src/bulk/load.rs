//! Bulk load into an empty table, bypassing transactions.
//!
//! Rows arrive validated and converted, in statement order, and the transaction holds the locks on their
//! parents. Their row and index pairs are sorted and ingested as SST files into a staging table with an
//! unpublished ID (see `publish`), which then replaces the table's ID. A table that is still being created,
//! or that is loaded in `ranges`, is invisible to other sessions, and is filled directly.
//!
//! Until ingestion, each value carries its row number as a suffix. This distinguishes rows with the same
//! unique key (see `duplicates`) and allows all pairs of a skipped row to be dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_base::{Reservation, cpu};
use rutile_catalog::Catalog;
use rutile_catalog::meta::replica::{ReplicaAccess, ReplicaFence};
use rutile_catalog::service::leased_locks::session_replica_access;
use rutile_client::{KvPair, ScanOptions, Snapshot, Transaction, TxnScanner};
use rutile_cluster::metadata_lock::LockOwner;
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{IndexInfo, TableId, TableInfo, TableKind};
use rutile_schema::table::index_kind::{self, EntryBuffer};
use rutile_schema::table::{Handle, Row, row};
use rutile_types::Datum;
use rutile_types::scan::PREFIX_LEN;
use tokio::task::JoinHandle;

use super::duplicates::{Duplicates, RowNumbers};
use super::ingest::{FILE_BYTES, IngestOutcome, ingest_all};
use super::ranges::Journal;
use super::sort::{Chunk, ChunkBuilder, MergeIterator, SortedSource};
use super::{Priority, duplicates, publish, spill, try_buffer};
use crate::context::StatementContext;
use crate::writer::decode_index_id;

/// Number of rows encoded per batch.
const BATCH_ROWS: usize = 4096;
/// A batch is cut short once its strings take this many bytes.
const BATCH_BYTES: usize = 8 << 20;
/// Number of key spaces that are ingested concurrently. A key space with a single file uses only one CPU.
const PARALLEL_KEY_SPACES: usize = 2;
/// Minimum time for which a load tries to get the table's exclusive lock, before it falls back to a
/// transaction.
const PUBLISH_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Length of the row number suffix of a value.
pub(super) const ROW_NUMBER_LEN: usize = 8;

/// A row with its 1-based number within the statement.
type NumberedRow = (u64, Row, Handle);

/// The action for a row with a duplicate unique key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnDuplicate {
    Fail,
    /// Keep the first row and skip the others with a warning.
    Skip,
}

/// The table that receives the pairs.
enum Destination {
    /// A staging table, which replaces the statement's table at the end.
    Staging(Arc<LockOwner>),
    /// The table that the statement is creating.
    Created,
    /// An unpublished table, of which the statement loads one range in this epoch of the replication job.
    Unpublished(Arc<ReplicaFence>),
}

impl Destination {
    /// Returns `None` if the table or the transaction is not eligible.
    fn choose(table: &TableInfo, ctx: &StatementContext, catalog: &Catalog) -> Option<Destination> {
        if table.is_unpublished {
            let Some(ReplicaAccess::Apply(fence)) = session_replica_access() else { return None };
            return Some(Destination::Unpublished(fence));
        }
        if ctx.txn.is_explicit() {
            return None;
        }
        let is_being_created = catalog.snapshot().table_by_id(table.id).is_some_and(|(_, current)| {
            current
                .change
                .is_some_and(|change| change.creates && change.server == catalog.membership().server_id())
        });
        if is_being_created {
            return (!publish::has_parents(table, ctx)).then_some(Destination::Created);
        }
        Some(Destination::Staging(Arc::clone(ctx.locks.as_ref()?.owner())))
    }
}

/// A bulk load of one statement's rows.
pub struct BulkLoad {
    destination: Destination,
    ctx: Arc<StatementContext>,
    catalog: Arc<Catalog>,
    encoder: Arc<Encoder>,
    table: Arc<TableInfo>,
    /// A snapshot taken before the staging table has data. It holds back the GC safe point.
    _gc_guard: Snapshot,
    /// The key space of the rows, followed by one per index.
    key_spaces: Vec<KeySpace>,
    batch: Vec<NumberedRow>,
    batch_bytes: usize,
    encoding: VecDeque<JoinHandle<Result<Vec<Chunk>>>>,
    reservation: Reservation,
    rows: u64,
    started_at: Instant,
}

/// The pairs that are sorted together: the rows, or the entries of one index.
pub(super) struct KeySpace {
    /// The index, or `None` for the rows.
    pub index: Option<Arc<IndexInfo>>,
    /// Length of the prefix shared by all keys.
    pub prefix_len: usize,
    pub sorted: Vec<SortedSource>,
    /// The last key so far, or `None` once keys are no longer strictly ascending.
    last: Option<Bytes>,
}

/// The result of a bulk load.
pub enum LoadOutcome {
    /// All rows were loaded except `skipped` duplicates.
    Done { skipped: u64 },
    /// Another session has used the table meanwhile. The staged rows must be inserted transactionally
    /// instead.
    Fallback(StagedRows),
}

/// Reads back the rows of a staging table that could not be published.
pub struct StagedRows {
    table: Arc<TableInfo>,
    eval: Arc<EvalContext>,
    snapshot: Snapshot,
    remaining: Vec<TableId>,
    scanner: Option<TxnScanner>,
}

impl StagedRows {
    fn new(table: &Arc<TableInfo>, eval: &Arc<EvalContext>, snapshot: Snapshot) -> StagedRows {
        let remaining = table.physical_ids();
        StagedRows { table: Arc::clone(table), eval: Arc::clone(eval), snapshot, remaining, scanner: None }
    }

    /// Returns the next page of rows, or an empty vector at the end.
    ///
    /// # Errors
    ///
    /// Fails if the scan fails or a row cannot be decoded.
    pub async fn next(&mut self) -> Result<Vec<(Row, Handle)>> {
        loop {
            let page = match &mut self.scanner {
                Some(scanner) => scanner.next_page().await?,
                None => None,
            };
            if let Some(page) = page {
                let row = |pair: KvPair| {
                    let handle = row::handle_of_row_key(&self.table, &pair.key)?;
                    Ok((row::decode_row(&self.eval, &self.table, &handle, &pair.value)?, handle))
                };
                return page.into_iter().map(row).collect();
            }
            let Some(next) = self.remaining.pop() else { return Ok(Vec::new()) };
            self.scanner = Some(self.snapshot.scan(row::row_range(next), ScanOptions::default()));
        }
    }
}

impl BulkLoad {
    /// Starts a bulk load, taking over the rows that the statement's transaction has already written. Returns
    /// `None` if the table or transaction is not eligible.
    ///
    /// # Errors
    ///
    /// Returns `WriteConflict` if the statement must run again with locks. Also fails if a storage request or
    /// the creation of the staging table fails, or spilling does.
    pub async fn begin(
        table: &Arc<TableInfo>,
        eval: &EvalContext,
        ctx: &Arc<StatementContext>,
    ) -> Result<Option<BulkLoad>> {
        let Some(catalog) = ctx.catalog.clone().filter(|_| can_be_loaded(table, ctx)) else {
            return Ok(None);
        };
        let Some(destination) = Destination::choose(table, ctx, &catalog) else { return Ok(None) };
        let is_staged = matches!(destination, Destination::Staging(_));
        let empty_at = ctx.client.timestamp().await?;
        let gc_guard = ctx.client.snapshot(empty_at);
        if is_staged && !publish::is_empty(table, &gc_guard).await? {
            return Ok(None);
        }
        if publish::has_parents(table, ctx) && ctx.txn.is_first_attempt() {
            // The transaction would refuse to hand over its writes or to commit, but only after work that is
            // then in vain.
            return Err(Error::WriteConflict {
                detail: "a bulk load locks the parents of its rows".to_owned(),
            });
        }
        let target = if is_staged {
            Arc::new(publish::create_staging_table(table, &catalog).await?)
        } else {
            Arc::clone(table)
        };
        crate::regions::pre_split(&target, Some(&**table), ctx).await;
        let eval = Arc::new(eval.for_folding());
        let encoder = Arc::new(Encoder { target, eval, ctx: Arc::clone(ctx), table: Arc::clone(table) });
        let mut load = BulkLoad {
            destination,
            ctx: Arc::clone(ctx),
            catalog,
            key_spaces: encoder.spaces(),
            encoder,
            table: Arc::clone(table),
            _gc_guard: gc_guard,
            batch: Vec::new(),
            batch_bytes: 0,
            encoding: VecDeque::new(),
            reservation: ctx.memory.reserve(),
            rows: 0,
            started_at: Instant::now(),
        };
        // A range is a bulk load from its first row.
        if let Some(txn) = ctx.txn.active_transaction().filter(|_| !table.is_unpublished) {
            load.take_over(txn, empty_at).await?;
        }
        Ok(Some(load))
    }

    /// Moves the transaction's buffered writes into the load. These rows have no duplicate unique keys. They
    /// are read at `empty_at`, because the table may have had rows when the transaction started.
    async fn take_over(&mut self, txn: &Transaction, empty_at: Timestamp) -> Result<()> {
        let mut chunks = self.encoder.builders();
        let old = self.table.physical_ids();
        let new = self.encoder.target.physical_ids();
        for (old, new) in old.into_iter().zip(new) {
            let written =
                txn.view(empty_at).scan(row::table_range(old), ScanOptions::default()).collect().await?;
            for KvPair { key, value } in written {
                let position = self.encoder.key_space_of(&key)?;
                self.rows += u64::from(position == 0);
                chunks[position].push(&row::with_table_id(new, &key), &with_row_number(&value, 0))?;
            }
        }
        txn.locker().hand_over_writes().await?;
        self.ctx.effects.discard_changes(self.table.id);
        self.add(chunks.into_iter().map(ChunkBuilder::sorted).collect()).await
    }

    /// Adds a row. Row numbers must be increasing.
    ///
    /// # Errors
    ///
    /// Fails if encoding or spilling fails, or the statement is cancelled.
    pub async fn push(&mut self, number: u64, row: Row, handle: Handle) -> Result<()> {
        self.rows += 1;
        self.batch_bytes += row.iter().filter_map(Datum::as_bytes).map(<[u8]>::len).sum::<usize>();
        self.batch.push((number, row, handle));
        if self.batch.len() >= BATCH_ROWS || self.batch_bytes >= BATCH_BYTES {
            self.encode().await?;
        }
        Ok(())
    }

    /// Encodes the current batch on a blocking thread while the next rows are produced.
    async fn encode(&mut self) -> Result<()> {
        self.ctx.check_cancelled()?;
        let encoder = Arc::clone(&self.encoder);
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        self.ctx.eval.stage.add_changed(batch.len() as u64);
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        while self.encoding.len() >= threads {
            self.next_encoded().await?;
        }
        let encode = Priority::Foreground.run(move || encoder.encode(&batch));
        self.encoding.push_back(tokio::spawn(cpu::inherit(encode)));
        Ok(())
    }

    async fn next_encoded(&mut self) -> Result<()> {
        let Some(encoding) = self.encoding.pop_front() else { return Ok(()) };
        let chunks = encoding.await.map_err(|error| Error::internal(error.to_string()))??;
        self.add(chunks).await
    }

    async fn add(&mut self, chunks: Vec<Chunk>) -> Result<()> {
        let bytes = chunks.iter().map(Chunk::bytes).sum();
        self.key_spaces.iter_mut().zip(chunks).for_each(|(space, chunk)| space.add(chunk));
        if !try_buffer(&mut self.reservation, bytes, &self.ctx.memory) {
            for space in &mut self.key_spaces {
                spill(&mut space.sorted, space.prefix_len, Priority::Foreground).await?;
            }
            self.reservation.force_resize(0);
        }
        Ok(())
    }

    /// Resolves duplicates, ingests all pairs and publishes the table.
    ///
    /// # Errors
    ///
    /// Returns `DupEntry` for a duplicate key with `OnDuplicate::Fail`. Also fails if ingestion or publishing
    /// fails.
    pub async fn finish(mut self, on_duplicate: OnDuplicate) -> Result<LoadOutcome> {
        self.encode().await?;
        while !self.encoding.is_empty() {
            self.next_encoded().await?;
        }
        self.ctx.check_past_intact().await?;
        let skipped = self.resolve_duplicates(on_duplicate).await?;
        let count = skipped.count();
        if let Destination::Created = self.destination {
            // The statement can be retried only while the table is still empty.
            publish::end_transaction(&self.ctx).await?;
        }
        let ts = self.ctx.client.ingest_timestamp().await?;
        let snapshot = self.ctx.client.snapshot(ts);
        let journal = match &self.destination {
            Destination::Unpublished(fence) => {
                Some(Journal::new(&self.table, ts, Arc::clone(fence), self.ctx.client.clone()))
            }
            Destination::Staging(_) | Destination::Created => None,
        };
        let skipped = Arc::new(skipped);
        let spaces = std::mem::take(&mut self.key_spaces);
        let ingest = |space: KeySpace| space.ingest(Arc::clone(&skipped), ts, journal.as_ref(), &self.ctx);
        let ingestions: Vec<_> = spaces.into_iter().map(ingest).collect();
        futures::stream::iter(ingestions).buffer_unordered(PARALLEL_KEY_SPACES).try_collect::<()>().await?;
        self.reservation.force_resize(0);
        if let Some(journal) = &journal {
            journal.finish().await?;
        }
        let target = &self.encoder.target;
        if let Destination::Staging(locks) = &self.destination {
            let timeout = PUBLISH_TIMEOUT_MIN.max(self.started_at.elapsed() / 10);
            if !publish::replace(&self.table, target, timeout, locks, &self.ctx, &self.catalog).await? {
                return Ok(LoadOutcome::Fallback(StagedRows::new(target, &self.encoder.eval, snapshot)));
            }
        }
        self.ctx.effects.record_bulk_load(target.id, self.rows - count);
        let rows = rutile_base::stage::IoTarget { table: target.id.0, index: None };
        self.ctx.eval.stage.count_io(rows, |io| io.inserts += self.rows - count);
        self.ctx.vector_indexes.cluster(target, &self.ctx.client, &self.ctx.cancel).await;
        Ok(LoadOutcome::Done { skipped: count })
    }

    /// Finds duplicate rows and returns the numbers of the rows to skip.
    async fn resolve_duplicates(&mut self, on_duplicate: OnDuplicate) -> Result<RowNumbers> {
        let spaces = self.key_spaces.iter().filter(|space| space.may_have_duplicates(&self.table));
        let spaces: Vec<_> = spaces.map(|space| (space.index.clone(), space.open())).collect();
        if spaces.is_empty() {
            return Ok(RowNumbers::default());
        }
        let find = move || duplicates::find(spaces, on_duplicate == OnDuplicate::Fail);
        let Duplicates { reported, rows: skipped } = Priority::Foreground.run(find).await?;
        if reported.is_empty() {
            return Ok(skipped);
        }
        self.reservation.grow(skipped.memory_bytes())?;
        let unreported = skipped.count() - reported.len() as u64;
        let encoder = Arc::clone(&self.encoder);
        let rows = self.key_spaces[0].open();
        let errors = move || duplicates::errors(&reported, rows, &encoder.target, &encoder.eval);
        let errors = Priority::Foreground.run(errors).await?;
        let warnings = &self.ctx.eval.warnings;
        for error in errors {
            if on_duplicate == OnDuplicate::Fail {
                return Err(error);
            }
            warnings.warn(&error);
        }
        warnings.add_count(unreported);
        Ok(skipped)
    }
}

/// Returns whether the stores and the table's definition allow a bulk load.
pub(super) fn can_be_loaded(table: &TableInfo, ctx: &StatementContext) -> bool {
    !ctx.client.is_on_tikv()
        && table.kind == TableKind::Base
        && !table.id.is_temporary()
        && table.change.is_none()
        && table.indexes.iter().all(|index| index.state.is_public())
        && table.columns.iter().all(|column| column.state.is_public())
        // A row's parent must not be among the loaded rows.
        && !(ctx.settings.foreign_key_checks && ctx.schema.referrers(table.id).iter().any(|child| child.table.id == table.id))
}

/// Appends the row number to a value.
fn with_row_number(value: &[u8], number: u64) -> Vec<u8> {
    [value, &number.to_be_bytes()].concat()
}

/// Splits a pair into its stored form and its row number.
pub(super) fn split_row_number(mut pair: KvPair) -> Result<(KvPair, u64)> {
    let suffix_start = pair.value.len().checked_sub(ROW_NUMBER_LEN);
    let suffix_start = suffix_start.ok_or_else(|| Error::internal("bulk load pair has no row number"))?;
    let number = codec::decode_u64(&mut &pair.value[suffix_start..]);
    pair.value.truncate(suffix_start);
    Ok((pair, number.map_err(|error| Error::internal(error.to_string()))?))
}

impl KeySpace {
    fn new(index: Option<Arc<IndexInfo>>, table: &TableInfo) -> KeySpace {
        let prefix_len = match (&table.partitioning, &index) {
            (Some(_), _) => 1,
            (None, None) => PREFIX_LEN,
            (None, Some(_)) => PREFIX_LEN + 8,
        };
        KeySpace { index, prefix_len, sorted: Vec::new(), last: Some(Bytes::new()) }
    }

    fn add(&mut self, chunk: Chunk) {
        if chunk.is_empty() {
            return;
        }
        self.last = match (self.last.take(), chunk.distinct_bounds()) {
            (Some(previous), Some((first, last))) if previous < first => Some(last),
            _ => None,
        };
        self.sorted.push(SortedSource::InMemory(chunk));
    }

    /// Ingests the pairs as committed at `ts`, except those of the `skipped` rows.
    async fn ingest(
        self,
        skipped: Arc<RowNumbers>,
        ts: Timestamp,
        journal: Option<&Journal>,
        ctx: &StatementContext,
    ) -> Result<()> {
        let mut merge = MergeIterator::new(self.sorted, self.prefix_len)?;
        let next = move || {
            while let Some(pair) = merge.next()? {
                let (pair, number) = split_row_number(pair)?;
                if !skipped.contains(number) {
                    return Ok(Some(pair));
                }
            }
            Ok(None)
        };
        match ingest_all(next, FILE_BYTES, ts, Priority::Foreground, journal, ctx).await? {
            IngestOutcome::Ingested(_) => Ok(()),
            IngestOutcome::Duplicate(_) => Err(Error::internal("duplicate key in bulk load")),
        }
    }

    /// Returns whether duplicates are possible. Keys that arrived in strictly ascending order are distinct.
    fn may_have_duplicates(&self, table: &TableInfo) -> bool {
        let is_unique = match &self.index {
            Some(index) => index.unique,
            None => table.primary().is_some_and(|primary| table.is_clustered(primary)),
        };
        is_unique && self.last.is_none()
    }

    /// Returns the sorted sources and prefix length for another pass over all pairs.
    fn open(&self) -> (Vec<SortedSource>, usize) {
        (self.sorted.clone(), self.prefix_len)
    }
}

/// Encodes rows into row and index pairs.
struct Encoder {
    /// The table whose IDs are used in the keys.
    target: Arc<TableInfo>,
    table: Arc<TableInfo>,
    eval: Arc<EvalContext>,
    ctx: Arc<StatementContext>,
}

impl Encoder {
    fn spaces(&self) -> Vec<KeySpace> {
        let entries = self.entry_indexes().map(|index| KeySpace::new(Some(Arc::clone(index)), &self.target));
        std::iter::once(KeySpace::new(None, &self.target)).chain(entries).collect()
    }

    fn builders(&self) -> Vec<ChunkBuilder> {
        self.spaces().iter().map(|space| ChunkBuilder::new(space.prefix_len)).collect()
    }

    fn entry_indexes(&self) -> impl Iterator<Item = &Arc<IndexInfo>> {
        self.target.indexes.iter().filter(|index| !self.target.is_clustered(index))
    }

    /// Returns the position of the key space that contains `key`.
    fn key_space_of(&self, key: &[u8]) -> Result<usize> {
        let Some(id) = decode_index_id(key) else { return Ok(0) };
        let position = self.entry_indexes().position(|index| index.id.0 == id);
        position
            .map(|offset| offset + 1)
            .ok_or_else(|| Error::internal("key belongs to no index of the table"))
    }

    fn encode(&self, rows: &[NumberedRow]) -> Result<Vec<Chunk>> {
        let mut chunks = self.builders();
        let router = self.ctx.row_rules(self.table.id).and_then(|rules| rules.router.as_deref());
        let target = &*self.target;
        let mut buffer = EntryBuffer::default();
        let mut entry_value = Vec::new();
        for (number, row, handle) in rows {
            let table = match router {
                Some(router) => router.physical_table(target, row)?,
                None => target,
            };
            let value = row::encode_row(target, row)?;
            chunks[0].push(&row::row_key(table.id, handle), &with_row_number(&value, *number))?;
            for (chunk, index) in chunks[1..].iter_mut().zip(self.entry_indexes()) {
                index_kind::for_each_entry(table, index, row, handle, &mut buffer, |entry| {
                    entry_value.clear();
                    entry_value.extend_from_slice(entry.value);
                    entry_value.extend_from_slice(&number.to_be_bytes());
                    chunk.push(entry.key, &entry_value)
                })?;
            }
        }
        Ok(chunks.into_iter().map(ChunkBuilder::sorted).collect())
    }
}
