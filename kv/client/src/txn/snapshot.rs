//! Snapshot reads at a fixed timestamp.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::cpu;
use rutile_base::future::boxed;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::{
    BatchGetRequest, CommandPri, Context, ExportRequest, ExportResponse, GetRequest, KeyError, LockInfo,
    ResourceControlContext, SampleRowsRequest, SampleRowsResponse,
};
use rutile_proto::lock::is_of_large_txn;
use rutile_proto::release::Release;

use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result, from_key_error, would_wait};
use crate::read_from::ReadFrom;
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::transport::StoreRpc;
use crate::txn::active_ts::ActiveTsGuard;
use crate::txn::read_indexes::{ExpectedReads, ReadIndexes};
use crate::txn::resolver::{ResolutionCount, key_is_locked};
use crate::txn::{RESPONSE_BYTES_MAX, TxnCore};

/// Maximum number of keys per `BatchGet` request.
const BATCH_GET_KEYS_MAX: usize = 4096;
/// The first release whose stores report a primary lock to a `Get` of the latest version, instead of passing
/// it.
const REPORTS_PRIMARY_LOCKS: Release = Release(0, 6, 0);

/// Partial result of a batch get.
#[derive(Default)]
struct BatchGetPage {
    values: HashMap<Bytes, Bytes>,
    /// Keys that were not read because the responses were full.
    unread: Vec<Bytes>,
}

/// The locks that the reads of a snapshot have met.
#[derive(Default)]
struct MetLocks {
    /// Start timestamps of transactions that do not commit before the snapshot.
    ignored: Vec<u64>,
    /// Start timestamps of transactions that have committed before the snapshot.
    committed: Vec<u64>,
    /// The keys at which a lock of a transaction in `committed` was reported again.
    repeated_keys: HashSet<Bytes>,
    /// Whether a read with [`ReadThrough::LargeTransactions`] has met such a transaction.
    has_large_txn: bool,
    resolutions: ResolutionCount,
    /// Whether a read has had locks removed. A follower may still have them, although it has applied its read
    /// index.
    has_removed_locks: bool,
}

impl MetLocks {
    fn reads_through(&self, mode: ReadThrough) -> bool {
        match mode {
            ReadThrough::Always => true,
            ReadThrough::LargeTransactions => self.has_large_txn,
            ReadThrough::Never => false,
        }
    }
}

/// When reads take values from the locks of committed transactions, instead of resolving the locks first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadThrough {
    Always,
    /// Only after meeting a large transaction, because such reads bypass the stores' column caches.
    LargeTransactions,
    Never,
}

/// The committed data as of a timestamp. Cheap to clone.
///
/// At `Timestamp::MAX`, each read sees the latest committed version, but several reads may see different
/// states. Use it only for a single point get. Such a get never just ignores a lock. Like any other reader,
/// it takes a timestamp, and makes the lock's transaction commit above that timestamp.
#[derive(Clone)]
pub struct Snapshot {
    core: Arc<TxnCore>,
    ts: Timestamp,
    from: ReadFrom,
    /// Set if followers serve reads with a read index for the whole snapshot, as always with
    /// `ReadFrom::Local`.
    read_indexes: Option<Arc<ReadIndexes>>,
    locks: Arc<Mutex<MetLocks>>,
    /// Whether point reads fail with `WriteConflict` if a locking read of the key would have to wait.
    reports_locks: bool,
    /// Whether batch gets also return rows that their keys refer to.
    follows_entries: bool,
    read_through: ReadThrough,
    /// Whether requests are sent at low priority.
    background: bool,
    /// Protects `ts` from GC while any clone is alive, for snapshots outside a transaction.
    _gc_guard: Option<Arc<ActiveTsGuard>>,
}

impl Snapshot {
    pub(crate) fn new(core: Arc<TxnCore>, ts: Timestamp) -> Self {
        let from = ReadFrom::Leader;
        let locks = Arc::default();
        Snapshot {
            core,
            ts,
            from,
            read_indexes: None,
            locks,
            reports_locks: false,
            follows_entries: false,
            read_through: ReadThrough::Always,
            background: false,
            _gc_guard: None,
        }
    }

    /// Returns a snapshot whose point reads fail with `WriteConflict` if another transaction has locked the
    /// key.
    pub(crate) fn reporting_locks(self) -> Self {
        Snapshot { reports_locks: true, ..self }
    }

    /// Returns a snapshot whose batch gets treat their keys as entries of a unique index, and also return the
    /// rows that the entries' stores have at hand.
    pub(crate) fn following_entries(self) -> Self {
        Snapshot { follows_entries: self.may_look_up_rows(), ..self }
    }

    /// Returns whether a store may be asked to send the rows of index entries along with them.
    pub(crate) fn may_look_up_rows(&self) -> bool {
        matches!(self.from, ReadFrom::Leader | ReadFrom::Local) && !self.core.is_on_tikv()
    }

    /// Returns a snapshot that reads through locks only as `read_through` allows.
    pub(crate) fn with_read_through(self, read_through: ReadThrough) -> Self {
        Snapshot { read_through, ..self }
    }

    /// Returns a snapshot whose requests have low priority and yield to foreground work.
    #[must_use]
    pub fn in_background(self) -> Self {
        Snapshot { background: true, ..self }
    }

    /// Returns a snapshot that ignores the locks of the given transaction.
    pub(crate) fn ignoring_locks_of(self, start_ts: Timestamp) -> Self {
        let locks = MetLocks { ignored: vec![start_ts.0], ..MetLocks::default() };
        Snapshot { locks: Arc::new(Mutex::new(locks)), ..self }
    }

    /// Returns a snapshot that reads from the given replicas.
    #[must_use]
    pub fn read_from(self, from: ReadFrom) -> Self {
        let read_indexes = ReadIndexes::for_snapshot(&self.core, self.ts, from);
        self.with_read_indexes(from, read_indexes)
    }

    /// Like [`Snapshot::read_from`], with read indexes that were created for this timestamp and for `from`.
    pub(crate) fn with_read_indexes(self, from: ReadFrom, read_indexes: Option<Arc<ReadIndexes>>) -> Self {
        let from = if from == ReadFrom::Local && read_indexes.is_none() { ReadFrom::Leader } else { from };
        Snapshot { from, read_indexes, ..self }
    }

    /// Implements [`ReadView::expect_reads`](crate::ReadView::expect_reads).
    pub(crate) fn expect_reads(&self, ranges: &[KeyRange], reads: ExpectedReads) {
        if let Some(indexes) = &self.read_indexes {
            indexes.request_ranges(ranges, reads);
        }
    }

    /// Returns the replica selection mode.
    pub(crate) fn replica_mode(&self) -> ReadFrom {
        self.from
    }

    /// Creates a standalone snapshot whose timestamp is protected from GC.
    pub(crate) fn open(core: Arc<TxnCore>, ts: Timestamp) -> Self {
        let guard = core.active_ts.register(ts).map(Arc::new);
        Snapshot { _gc_guard: guard, ..Snapshot::new(core, ts) }
    }

    pub(crate) fn core(&self) -> &Arc<TxnCore> {
        &self.core
    }

    /// Returns the read timestamp.
    #[must_use]
    pub fn ts(&self) -> Timestamp {
        self.ts
    }

    /// Returns the value of `key` without waiting, if a store in this process can serve the read and no lock
    /// blocks it. On `None`, call [`Snapshot::get`].
    #[must_use]
    pub fn try_get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(private) = self.core.private_keys_for(key) {
            return private.get(key).ok();
        }
        if !matches!(self.from, ReadFrom::Leader | ReadFrom::Local) {
            return None;
        }
        let region = self.core.cluster.regions().cached(&txn_pd_key(key))?;
        let mut context = Context { report_locks: self.reports_locks, ..region.context() };
        if let Some((peer, index)) = self.read_indexes.as_ref().and_then(|indexes| indexes.applied(&region)) {
            context.peer = Some(peer);
            context.replica_read = true;
            context.read_index = Some(index);
        }
        let store = self.core.cluster.transport().in_process(context.peer?.store_id())?;
        let request = GetRequest {
            context: Some(context),
            key: Bytes::copy_from_slice(key),
            version: self.ts.0,
            ..Default::default()
        };
        let response = store.get(&request).ready()?;
        let served = response.region_error.is_none() && response.error.is_none();
        served.then(|| (!response.not_found).then_some(response.value))
    }

    /// Returns the value of `key`. At `Timestamp::MAX`, it is the latest committed value, which needs no TSO
    /// request unless the key is locked or the stores are TiKV's.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.try_get(key) {
            Some(value) => Ok(value),
            None => self.request_value(key).await,
        }
    }

    fn request_value<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<Option<Bytes>>> {
        boxed(|| async move {
            if let Some(private) = self.core.private_keys_for(key) {
                return private.get(key);
            }
            if self.ts == Timestamp::MAX && self.core.is_on_tikv() {
                // TiKV passes the primary lock of a two-phase commit in every kind of read at the largest
                // timestamp.
                let now = self.core.cluster.timestamp().await?;
                let snapshot =
                    Snapshot { background: self.background, ..Snapshot::open(Arc::clone(&self.core), now) };
                return snapshot.read_from(self.from).request_value(key).await;
            }
            if self.ts == Timestamp::MAX && *self.core.release.read() < REPORTS_PRIMARY_LOCKS {
                // Stores of earlier releases ignore a primary lock only in a `Get`, and not in a `BatchGet`.
                return Ok(self.batch_get(vec![Bytes::copy_from_slice(key)]).await?.remove(key));
            }
            let mut backoff = Backoff::new(Backoff::READ_MS);
            let pd_key = txn_pd_key(key);
            let request =
                GetRequest { key: Bytes::copy_from_slice(key), version: self.ts.0, ..Default::default() };
            loop {
                let region = self.core.cluster.locate(&pd_key, &mut backoff).await?;
                let sent = self.send_read(&region, request.clone(), &mut backoff).await?;
                let SendOutcome::Response(response) = sent else { continue };
                self.core.check_safe_point(self.ts).await?;
                match response.error {
                    None => return Ok((!response.not_found).then_some(response.value)),
                    Some(error) => self.on_locks(vec![extract_lock(*error, self.ts)?], &mut backoff).await?,
                }
            }
        })
    }

    /// Returns the values of the `keys` that exist.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<HashMap<Bytes, Bytes>> {
        let (mut values, mut unread) = self.batch_get_page(keys).await?;
        while !unread.is_empty() {
            let (more, rest) = self.batch_get_page(unread).await?;
            values.extend(more);
            unread = rest;
        }
        Ok(values)
    }

    /// Reads as many of `keys` as fit in one response per request. Returns the values found and the keys not
    /// yet read.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub fn batch_get_page(
        &self,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<(HashMap<Bytes, Bytes>, Vec<Bytes>)>> {
        boxed(|| async move {
            let mut page = BatchGetPage { values: HashMap::with_capacity(keys.len()), unread: Vec::new() };
            let mut backoff = Backoff::new(Backoff::READ_MS);
            let mut pending = keys;
            if let Some(private) = &self.core.private {
                for key in pending.extract_if(.., |key| private.owns(key)) {
                    page.values.extend(private.get(&key)?.map(|value| (key, value)));
                }
            }
            while !pending.is_empty() {
                let encode = |key: &Bytes, out: &mut Vec<u8>| codec::encode_bytes(out, key);
                let batch = std::mem::take(&mut pending);
                let groups = self.core.cluster.group_by_region(batch, encode, &mut backoff).await?;
                let mut batches = Vec::with_capacity(groups.len());
                for (region, keys) in groups {
                    for chunk in keys.chunks(BATCH_GET_KEYS_MAX) {
                        batches.push((region.clone(), chunk.to_vec()));
                    }
                }
                if let [(region, keys)] = &batches[..] {
                    pending = self.batch_get_region(region, keys, &mut page, &mut backoff).await?;
                    continue;
                }
                let calls = batches.iter().map(|(region, keys)| {
                    let mut backoff = backoff.clone();
                    async move {
                        let mut page = BatchGetPage::default();
                        let to_retry = self.batch_get_region(region, keys, &mut page, &mut backoff).await?;
                        Ok::<_, Error>((page, to_retry, backoff))
                    }
                });
                for (part, to_retry, batch_backoff) in futures::future::try_join_all(calls).await? {
                    page.values.extend(part.values);
                    page.unread.extend(part.unread);
                    if !to_retry.is_empty() {
                        pending.extend(to_retry);
                        backoff = batch_backoff;
                    }
                }
            }
            Ok((page.values, page.unread))
        })
    }

    /// Reads keys of one region. Returns the keys to retry because of a region error or a lock.
    async fn batch_get_region(
        &self,
        region: &Arc<Region>,
        keys: &[Bytes],
        page: &mut BatchGetPage,
        backoff: &mut Backoff,
    ) -> Result<Vec<Bytes>> {
        let all_keys = keys;
        let keys = &keys[..keys.len().min(self.core.page_limit(&keys[0]))];
        let request = BatchGetRequest {
            keys: keys.to_vec(),
            version: self.ts.0,
            max_bytes: RESPONSE_BYTES_MAX,
            follows_entries: self.follows_entries,
            ..Default::default()
        };
        let response = match self.send_read(region, request, backoff).await? {
            SendOutcome::Response(reply) => reply,
            SendOutcome::Relocate => return Ok(all_keys.to_vec()),
        };
        self.core.check_safe_point(self.ts).await?;
        if let Some(error) = response.error {
            self.on_locks(vec![extract_lock(*error, self.ts)?], backoff).await?;
            return Ok(all_keys.to_vec());
        }
        let read = keys.len().saturating_sub(response.left_off as usize);
        let sizes = response.pairs.iter().map(|pair| pair.key.len() + pair.value.len());
        let kept = self.core.record_page(&keys[0], keys.len(), sizes);
        let mut locks = Vec::new();
        let mut to_retry = Vec::new();
        for (position, pair) in response.pairs.into_iter().enumerate() {
            match pair.error {
                None if position >= kept => page.unread.push(pair.key),
                None => drop(page.values.insert(pair.key, pair.value)),
                Some(error) => {
                    let lock = extract_lock(*error, self.ts)?;
                    to_retry.push(lock.key.clone());
                    locks.push(lock);
                }
            }
        }
        page.values.extend(response.rows.into_iter().map(|row| (row.key, row.value)));
        page.unread.extend_from_slice(&all_keys[read..]);
        if !locks.is_empty() {
            self.on_locks(locks, backoff).await?;
        }
        Ok(to_retry)
    }

    /// Exports the first part of the request's range as a backup file.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub fn export(&self, request: ExportRequest) -> BoxFuture<'_, Result<ExportResponse>> {
        boxed(|| async move {
            let request = ExportRequest { version: self.ts.0, ..request };
            let pd_key = txn_pd_key(&request.start_key);
            let mut backoff = Backoff::new(Backoff::WRITE_MS);
            let snapshot = self.clone().with_read_through(ReadThrough::Never);
            loop {
                let mut response = self
                    .core
                    .cluster
                    .call(&pd_key, &request, |c| snapshot.fill_context(c), &mut backoff)
                    .await?;
                match response.error.take() {
                    None => return Ok(response),
                    Some(error) => {
                        snapshot.on_locks(vec![extract_lock(error, self.ts)?], &mut backoff).await?
                    }
                }
            }
        })
    }

    /// Has a store sample the rows in the first part of the request's range. TiKV cannot sample rows.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, a lock blocks the read for too long or the snapshot is below the
    /// GC safe point.
    pub fn sample_rows(&self, request: SampleRowsRequest) -> BoxFuture<'_, Result<SampleRowsResponse>> {
        boxed(|| async move {
            let request = SampleRowsRequest { version: self.ts.0, ..request };
            let pd_key = txn_pd_key(&request.start_key);
            let mut backoff = Backoff::new(Backoff::READ_MS);
            loop {
                let mut response =
                    self.core.cluster.call(&pd_key, &request, |c| self.fill_context(c), &mut backoff).await?;
                let Some(error) = response.error.take() else { return Ok(response) };
                self.on_locks(vec![extract_lock(error, self.ts)?], &mut backoff).await?;
            }
        })
    }

    /// Sends one read to a region, and handles errors as
    /// [`ClusterHandle::read`](crate::sender::ClusterHandle::read) does.
    pub(crate) async fn send_read<R: StoreRpc>(
        &self,
        region: &Arc<Region>,
        request: R,
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<R::Response>> {
        if let Some(indexes) = self.read_indexes_for(region) {
            return self.send_with_read_index(indexes, region, request, backoff).await;
        }
        let from = if self.read_indexes.is_some() { ReadFrom::Leader } else { self.from };
        self.core.cluster.read(region, request, from, |c| self.fill_context(c), backoff).await
    }

    /// Returns the read indexes, if a follower may serve the next read of `region` with one.
    fn read_indexes_for(&self, region: &Region) -> Option<&ReadIndexes> {
        let indexes = self.read_indexes.as_deref()?;
        (indexes.has_follower(region) && !self.locks.lock().has_removed_locks).then_some(indexes)
    }

    fn send_with_read_index<'a, R: StoreRpc + 'a>(
        &'a self,
        indexes: &'a ReadIndexes,
        region: &'a Arc<Region>,
        request: R,
        backoff: &'a mut Backoff,
    ) -> BoxFuture<'a, Result<SendOutcome<R::Response>>> {
        boxed(|| async move {
            let cluster = &self.core.cluster;
            indexes.on_read(region);
            let index = if self.from == ReadFrom::Local {
                // The read does not depend on the local replica: unless the replica is ready now, the leader
                // is asked meanwhile.
                let from_leader = async {
                    cluster.send(region, request.clone(), |c| self.fill_context(c), &mut *backoff).await
                };
                tokio::select! {
                    biased;
                    Some(index) = indexes.catch_up(region) => Some(index),
                    sent = from_leader => return sent,
                }
            } else {
                indexes.get(region).await
            };
            let from = if index.is_some() { self.from } else { ReadFrom::Leader };
            let adjust = |context: &mut Context| {
                self.fill_context(context);
                if context.replica_read {
                    context.read_index = index;
                }
            };
            cluster.read(region, request, from, adjust, backoff).await
        })
    }

    /// Resolves or waits for locks that block this snapshot.
    pub(crate) async fn on_locks(&self, locks: Vec<LockInfo>, backoff: &mut Backoff) -> Result<()> {
        let Some(first) = locks.first() else { return Ok(()) };
        if self.reports_locks {
            // The pessimistic retry resolves the lock, should it be a leftover.
            return Err(would_wait(first.key.clone(), self.ts, Timestamp(first.lock_version)));
        }
        let failure = key_is_locked(first);
        let (reads_through, scope) = {
            let mut met = self.locks.lock();
            met.has_large_txn |=
                self.read_through == ReadThrough::LargeTransactions && locks.iter().any(is_of_large_txn);
            // Concurrent requests may meet the same transaction once each. A key that keeps coming back was
            // not read through, for example because the store does not support that.
            let is_stuck =
                met.committed.contains(&first.lock_version) && !met.repeated_keys.insert(first.key.clone());
            (met.reads_through(self.read_through) && !is_stuck, met.resolutions.scope())
        };
        let resolver = &self.core.resolver;
        let resolution = if reads_through {
            Box::pin(resolver.resolve_in_background(locks, self.ts, backoff)).await?
        } else {
            let resolution = resolver.resolve(locks, self.ts, scope, backoff).await?;
            self.locks.lock().resolutions.record(&resolution);
            self.locks.lock().has_removed_locks = true;
            resolution
        };
        self.locks.lock().ignored.extend(resolution.ignore);
        self.locks.lock().committed.extend(resolution.committed);
        if resolution.wait {
            backoff.wait(BackoffKind::TxnLock, failure).await?;
        }
        Ok(())
    }

    pub(crate) fn fill_context(&self, context: &mut Context) {
        context.report_locks = self.reports_locks;
        if self.background {
            context.set_priority(CommandPri::Low);
        } else {
            cpu::with_current(|task| classify(task, context));
        }
        let locks = self.locks.lock();
        if !locks.ignored.is_empty() {
            context.resolved_locks.clone_from(&locks.ignored);
        }
        if locks.reads_through(self.read_through) && !locks.committed.is_empty() {
            context.committed_locks.clone_from(&locks.committed);
        }
    }
}

/// Tells the store how to schedule a read of the task's statement.
fn classify(task: &cpu::Task, context: &mut Context) {
    if task.is_urgent() {
        context.set_priority(CommandPri::High);
    } else if task.is_long() {
        let group = task.group();
        context.resource_control_context = Some(Box::new(ResourceControlContext {
            resource_group_name: group.name().to_owned(),
            weight: group.weight(),
            is_long: true,
        }));
    }
}

/// Extracts the lock from a read's key error, or converts any other key error.
pub(crate) fn extract_lock(error: KeyError, ts: Timestamp) -> Result<LockInfo> {
    match error.locked {
        Some(lock) => Ok(lock),
        // For example, the timestamp is below the GC safe point, or a read that reports locks found a newer
        // version.
        None if !error.abort.is_empty() || error.conflict.is_some() => Err(from_key_error(ts, error)),
        None => Err(Error::Protocol(format!("read: {error:?}"))),
    }
}
