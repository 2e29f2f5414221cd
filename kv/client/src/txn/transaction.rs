//! The transaction API: buffered writes, reads merged with them, commit and rollback. Locking reads are in
//! the `locking` module.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::MemoryBudget;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::OnceCell;

use crate::error::{Error, Result};
use crate::read_from::ReadFrom;
use crate::spill::{MemoryCharge, SpillConfig};
use crate::txn::active_ts::ActiveTsGuard;
use crate::txn::committer::Committer;
use crate::txn::gate::CommitGate;
use crate::txn::locking::{Deferral, Ending, HeldLocks, LastRequest, LockOwner, OwedLocks};
use crate::txn::membuffer::MemBuffer;
use crate::txn::mutations::build_mutations;
use crate::txn::read_indexes::ReadIndexes;
use crate::txn::read_set::ReadValidator;
use crate::txn::spilling::{SpillState, TxnPhase};
use crate::txn::{ReadView, ScanOptions, Snapshot, TxnCore, TxnScanner};

/// The concurrency control mode, which determines when conflicts are detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnMode {
    /// Conflicts are detected at commit. [`Transaction::lock_keys`] adds keys to that check.
    #[default]
    Optimistic,
    /// Conflicts are detected when [`Transaction::lock_keys`] locks a key, before it is written.
    Pessimistic,
}

/// Options for beginning a transaction.
#[derive(Clone, Debug, Default)]
pub struct TxnOptions {
    /// Optimistic or pessimistic.
    pub mode: TxnMode,
    /// Start timestamp to use instead of allocating one.
    pub start_ts: Option<Timestamp>,
    /// Whether to allocate the start timestamp only when it is first needed. An optimistic autocommit transaction then
    /// reads its first locked key meanwhile, and fails with `WriteConflict` later if that has changed in between.
    pub lazy: bool,
    /// Whether a lazy transaction waits for its start timestamp before its first locking read, like any other.
    pub disables_early_read: bool,
    /// Whether the start timestamp may come from a pool, which saves a request. It can then precede commits that
    /// finished before the transaction began, so it only identifies the transaction. This has no effect on TiKV, or in an
    /// optimistic or autocommit transaction, whose start timestamp is also its snapshot or the bound of its commit.
    pub pooled_start: bool,
    /// Whether the transaction is an autocommit statement. Unless it has waited for a lock, its commit need not be
    /// ordered after commits that finished while it ran, which saves a TSO request.
    ///
    /// In optimistic mode it also never waits for a lock. Where a pessimistic transaction would wait, its locking
    /// reads and its commit roll it back and fail with `WriteConflict`, and the caller should run it again
    /// pessimistically. So do the locking reads that cannot find out: scans, and any without range locks.
    pub autocommit: bool,
    /// Whether an optimistic autocommit transaction waits for locks like any other optimistic transaction.
    pub waits_for_locks: bool,
    /// Whether a pessimistic transaction leaves the keys that it writes unlocked until it has to wait for a lock.
    /// If a written key then turns out to be locked or a duplicate, or does so at commit, the transaction fails
    /// with `WriteConflict` without having waited. The caller should run it again without this option.
    pub defers_write_locks: bool,
    /// Whether a pessimistic transaction may lock and read keys whose previous commit is not durable yet, and lets
    /// others do so with its own one-phase commit. Successive writers of a key then share an fsync.
    ///
    /// The caller must not reveal anything that it has read until the commit or [`Transaction::confirm_reads`] has
    /// succeeded. After `LockLost`, which even a region split can cause, it should run again without this option.
    pub pipelined: bool,
    /// The replicas that serve its reads. Locking reads always go to the leader.
    pub read_from: ReadFrom,
    /// Maximum time for which the commit waits for locks on keys that it has not locked itself. `None` means
    /// the write backoff budget.
    pub lock_wait_ms: Option<u64>,
    /// Whether to commit even if the stores' disks are almost full. Meant for small essential writes and for
    /// writes that free space.
    pub allow_on_almost_full: bool,
    /// Whether [`TxnOptions::allow_on_almost_full`] holds only while half of the stores' reserve is free, because the
    /// transaction is large. Not for TiKV.
    pub spares_reserve: bool,
    /// When the writes and key locks spill to local disk, or `None` to keep them in memory. See
    /// [`Transaction::spill_if_needed`].
    pub spill: Option<SpillConfig>,
    /// The budget that a transaction which can spill is charged to, or `None` for that of the process. The transaction never
    /// fails for lack of room in it, but spills earlier.
    pub memory_budget: Option<Arc<MemoryBudget>>,
}

/// A point to which writes can be rolled back. Rolling back to it invalidates all later savepoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(pub(super) usize);

/// A transaction. Cheap to clone; all clones are the same transaction.
///
/// Dropping the last clone without commit or rollback releases its locks in the background.
#[derive(Clone)]
pub struct Transaction {
    inner: Arc<Inner>,
}

struct Inner {
    core: Arc<TxnCore>,
    options: TxnOptions,
    /// The start timestamp and the local time of its allocation, from which lock TTLs are measured.
    start: OnceCell<(Timestamp, Instant)>,
    /// The timestamp of a pessimistic transaction's snapshot.
    read_ts: OnceCell<Timestamp>,
    /// The read indexes of the snapshot, which its views share.
    read_indexes: OnceLock<Option<Arc<ReadIndexes>>>,
    /// Whether the cluster had range locks when the transaction first needed to know.
    uses_range_locks: OnceLock<bool>,
    state: Mutex<TxnState>,
    /// Protects the start timestamp from GC until the transaction ends.
    gc_guard: Mutex<Option<ActiveTsGuard>>,
}

#[derive(Default)]
pub(crate) struct TxnState {
    pub buffer: MemBuffer,
    pub locks: HeldLocks,
    pub owed: OwedLocks,
    pub last_request: LastRequest,
    /// The newest timestamp that was allocated for a lock, or zero.
    pub for_update_ts: Timestamp,
    pub(super) spill: SpillState,
    ended: bool,
}

impl Transaction {
    pub(crate) async fn begin(core: Arc<TxnCore>, mut options: TxnOptions) -> Result<Self> {
        let mut state = TxnState::default();
        if let (Some(config), Some(budget)) = (&mut options.spill, &options.memory_budget) {
            config.fit_into(budget.limit_bytes());
            state.spill.charge = MemoryCharge::in_budget(budget);
        }
        let start = OnceCell::new_with(options.start_ts.map(|ts| (ts, Instant::now())));
        let lazy = options.lazy;
        let gc_guard = Mutex::new(options.start_ts.and_then(|ts| core.active_ts.register(ts)));
        if options.defers_write_locks && options.mode == TxnMode::Pessimistic {
            state.owed.deferral = Deferral::Active;
        }
        let inner = Inner {
            core,
            options,
            start,
            read_ts: OnceCell::new(),
            read_indexes: OnceLock::new(),
            uses_range_locks: OnceLock::new(),
            state: Mutex::new(state),
            gc_guard,
        };
        let txn = Transaction { inner: Arc::new(inner) };
        if !lazy {
            txn.start_ts().await?;
        }
        Ok(txn)
    }

    pub(crate) fn core(&self) -> &Arc<TxnCore> {
        &self.inner.core
    }

    pub(crate) fn options(&self) -> &TxnOptions {
        &self.inner.options
    }

    pub(crate) fn with_state<T>(&self, f: impl FnOnce(&mut TxnState) -> T) -> T {
        f(&mut self.inner.state.lock())
    }

    /// Returns whether the transaction locks with `LockRead`. The answer never changes.
    pub(crate) fn uses_range_locks(&self) -> bool {
        self.inner.uses_range_locks()
    }

    /// Returns whether [`TxnOptions::pipelined`] applies.
    pub(crate) fn is_pipelined(&self) -> bool {
        self.options().pipelined && self.uses_range_locks()
    }

    /// Returns the newest timestamp that the transaction has from PD, if its commit need only follow that one.
    ///
    /// That is so for an autocommit statement that has neither waited nor seen a newer commit. Whoever has held a
    /// conflicting lock since has left a record or raised the store's `max_ts`, which TiKV does not guarantee.
    pub(crate) fn sufficient_commit_bound(&self, state: &TxnState) -> Option<Timestamp> {
        let newest_ts = state.for_update_ts.max(self.try_start_ts()?);
        let is_sufficient = self.options().autocommit
            && self.uses_range_locks()
            && !(state.locks.has_waited || state.locks.has_blind_locks || self.is_deferring(state))
            // A commit timestamp that it has seen may not have been issued by PD, so it cannot be a bound itself.
            && state.locks.newest_commit_ts <= newest_ts;
        is_sufficient.then_some(newest_ts)
    }

    /// Returns whether the transaction gives up instead of waiting for a lock.
    pub(crate) fn fails_on_locks(&self) -> bool {
        let options = self.options();
        options.mode == TxnMode::Optimistic && options.autocommit && !options.waits_for_locks
    }

    /// Returns the owner of the transaction's locks, allocating the start timestamp if necessary.
    pub(crate) async fn lock_owner(&self) -> Result<LockOwner> {
        let start = match self.inner.start.get() {
            Some(start) => *start,
            None => Box::pin(self.start()).await?,
        };
        Ok(self.inner.lock_owner(start))
    }

    /// Returns the concurrency control mode.
    #[must_use]
    pub fn mode(&self) -> TxnMode {
        self.inner.options.mode
    }

    /// Returns the start timestamp, allocating it first if the transaction is lazy.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub async fn start_ts(&self) -> Result<Timestamp> {
        Ok(self.start().await?.0)
    }

    async fn start(&self) -> Result<(Timestamp, Instant)> {
        let cluster = &self.inner.core.cluster;
        let allocate = || async {
            let recent = if self.has_pooled_start() { cluster.try_recent_timestamp() } else { None };
            Ok(self.protect_start(match recent {
                Some(start) => start,
                None => (cluster.timestamp().await?, Instant::now()),
            }))
        };
        self.inner.start.get_or_try_init(allocate).await.copied()
    }

    /// Keeps GC from passing a new start timestamp, and returns it.
    fn protect_start(&self, start: (Timestamp, Instant)) -> (Timestamp, Instant) {
        *self.inner.gc_guard.lock() = self.inner.core.active_ts.register(start.0);
        start
    }

    /// Returns whether [`TxnOptions::pooled_start`] applies.
    fn has_pooled_start(&self) -> bool {
        let TxnOptions { pooled_start, mode, autocommit, .. } = *self.options();
        pooled_start && mode == TxnMode::Pessimistic && !autocommit && self.uses_range_locks()
    }

    /// Returns a new timestamp, which also becomes the start timestamp if there is none yet.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        let ts = self.inner.core.cluster.timestamp().await?;
        let adopt = || async { self.protect_start((ts, Instant::now())) };
        // A concurrent call may have started the transaction at a later one.
        Ok(ts.max(self.inner.start.get_or_init(adopt).await.0))
    }

    /// Returns the start timestamp if it has been allocated.
    #[must_use]
    pub fn try_start_ts(&self) -> Option<Timestamp> {
        self.inner.start.get().map(|(ts, _)| *ts)
    }

    /// Returns the timestamp of the transaction's snapshot, taking the snapshot if there is none yet.
    ///
    /// As in InnoDB, a pessimistic transaction's snapshot dates from this call, not from its first lock, so it
    /// includes whatever was committed by the transactions that it has waited for. An optimistic transaction
    /// must read at its start timestamp, against which conflicts are checked.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub async fn read_ts(&self) -> Result<Timestamp> {
        if self.mode() == TxnMode::Optimistic {
            return self.start_ts().await;
        }
        // GC keeps the versions at the start timestamp and all later ones.
        self.inner.read_ts.get_or_try_init(|| self.timestamp()).await.copied()
    }

    /// Returns the timestamp of the snapshot if it has been taken.
    #[must_use]
    pub fn try_read_ts(&self) -> Option<Timestamp> {
        match self.mode() {
            TxnMode::Optimistic => self.try_start_ts(),
            TxnMode::Pessimistic => self.inner.read_ts.get().copied(),
        }
    }

    /// Returns a view at `ts`, merged with the buffered writes. READ COMMITTED statements and current reads
    /// pass a fresh timestamp; others pass [`Transaction::read_ts`].
    #[must_use]
    pub fn view(&self, ts: Timestamp) -> ReadView {
        let core = &self.inner.core;
        let from = self.inner.options.read_from;
        let create = || ReadIndexes::for_snapshot(core, ts, from);
        let read_indexes = if self.try_read_ts() == Some(ts) {
            self.inner.read_indexes.get_or_init(create).clone()
        } else {
            create()
        };
        ReadView::new(Snapshot::new(core.clone(), ts).with_read_indexes(from, read_indexes), self.clone())
    }

    /// Returns the view at the start timestamp. A pooled one is never read at, so the snapshot takes its place.
    async fn start_view(&self) -> Result<ReadView> {
        let ts = if self.has_pooled_start() { self.read_ts().await? } else { self.start_ts().await? };
        Ok(self.view(ts))
    }

    /// Returns the value of `key` at the start timestamp, or its buffered write.
    ///
    /// # Errors
    ///
    /// Fails if the start timestamp cannot be allocated or the snapshot read fails.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.start_view().await?.get(key).await
    }

    /// Returns the values of those `keys` that exist at the start timestamp, merged with the buffered writes.
    ///
    /// # Errors
    ///
    /// Fails if the start timestamp cannot be allocated or the snapshot read fails.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<HashMap<Bytes, Bytes>> {
        self.start_view().await?.batch_get(keys).await
    }

    /// Returns a scanner over a range at the start timestamp, merged with the buffered writes.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the start timestamp cannot be allocated.
    pub async fn scan(&self, range: KeyRange, options: ScanOptions) -> Result<TxnScanner> {
        Ok(self.start_view().await?.scan(range, options))
    }

    /// Returns the buffered write of `key`: `Some(None)` for a delete, and `None` if it was not written. See
    /// [`Transaction::check_spill`].
    #[must_use]
    pub fn buffered_write(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.inner.state.lock().buffer.get(key)
    }

    pub(crate) fn with_buffer<T>(&self, f: impl FnOnce(&MemBuffer) -> T) -> T {
        f(&self.inner.state.lock().buffer)
    }

    /// Writes a value.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        state.buffer.put(key.into(), value.into());
        Ok(())
    }

    /// Writes a key, or deletes it if `value` is `None`, whose conflicts are those of another key. Every transaction
    /// that writes it must also write that other key, as an index entry is written only together with its row. A
    /// one-phase commit then saves looking up the key's versions.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn write_dependent(&self, key: Bytes, value: Option<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        state.buffer.write_dependent(key, value);
        Ok(())
    }

    /// Writes a key that the transaction has seen to exist, or deletes it if `value` is `None`.
    ///
    /// Once the writes have spilled, it gets no key lock if [`Transaction::try_lock_ranges`] has locked it exclusively. On a
    /// stored key, that lock conflicts with the same requests.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn overwrite(&self, key: Bytes, value: Option<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        if state.buffer.is_spilled()
            && !self.is_deferring(&state)
            && state.locks.is_in_whole_range(&key)
            // Otherwise it may exist only in the buffer.
            && state.buffer.get(&key).is_none()
        {
            state.locks.add_covered_write(key.clone());
        }
        match value {
            Some(value) => state.buffer.put(key, value),
            None => state.buffer.delete(key),
        }
        Ok(())
    }

    /// Inserts a key that must not exist. This is checked at commit, unless the key is locked and known to be
    /// absent.
    ///
    /// # Errors
    ///
    /// Returns `Error::AlreadyExists` if a buffered write or a lock shows that the key exists, and
    /// `Error::TransactionEnded` after commit or rollback.
    pub fn insert(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        let mut state = self.inner.state.lock();
        state.check_running()?;
        let exists = match (self.inner.core.private_keys_for(&key), self.mode()) {
            (Some(private), _) => Some(private.get(&key)?.is_some()),
            (None, TxnMode::Pessimistic) => {
                state.locks.get(&key).filter(|lock| !lock.blind).map(|lock| lock.exists)
            }
            (None, TxnMode::Optimistic) => None,
        };
        if exists == Some(true) && state.buffer.get(&key).is_none() {
            return Err(Error::AlreadyExists { key });
        }
        state.buffer.insert(key, value.into(), exists == Some(false))
    }

    /// Deletes a key.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        state.buffer.delete(key.into());
        Ok(())
    }

    /// Returns the timestamp for `PessimisticLock` requests, which is never below the start timestamp.
    pub(crate) fn for_update_ts(&self) -> Timestamp {
        self.advance_for_update_ts(self.try_start_ts().unwrap_or_default())
    }

    /// Raises `for_update_ts` to at least `ts`, and returns it.
    pub(crate) fn advance_for_update_ts(&self, ts: Timestamp) -> Timestamp {
        let mut state = self.inner.state.lock();
        state.for_update_ts = state.for_update_ts.max(ts);
        state.for_update_ts
    }

    /// Creates a savepoint.
    #[must_use]
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.inner.state.lock().buffer.savepoint())
    }

    /// Marks the start of a statement and returns a savepoint for it. Views can exclude the statement's own
    /// writes with `ReadView::before_statement`.
    pub fn begin_statement(&self) -> Savepoint {
        let mut state = self.inner.state.lock();
        state.buffer.begin_statement();
        Savepoint(state.buffer.savepoint())
    }

    /// Returns the savepoint at which the current statement began.
    #[must_use]
    pub fn statement_start(&self) -> Savepoint {
        Savepoint(self.inner.state.lock().buffer.read_savepoint(true))
    }

    /// Continues the statement that began at `start`, after statements that were nested in it.
    pub fn resume_statement(&self, start: Savepoint) {
        self.inner.state.lock().buffer.resume_statement(start.0);
    }

    /// Undoes the writes made after the savepoint, which stays valid. Locks are retained; see
    /// [`Transaction::release_undone_locks`].
    pub fn rollback_to(&self, savepoint: Savepoint) {
        self.with_state(|state| {
            state.buffer.rollback_to(savepoint.0);
            state.locks.on_rollback(savepoint.0, &state.buffer);
            state.owed.on_rollback(savepoint.0);
        });
    }

    /// Undoes all writes. Locks are retained. If the writes take effect by other means, use
    /// [`Transaction::hand_over_writes`] instead.
    pub fn undo_writes(&self) {
        self.rollback_to(Savepoint(0));
    }

    /// Returns whether anything was written.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        !self.inner.state.lock().buffer.is_empty()
    }

    /// Returns whether nothing was written or locked.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        let state = self.inner.state.lock();
        state.buffer.is_empty() && state.locks.is_empty()
    }

    /// Returns whether the transaction was committed or rolled back.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.inner.state.lock().ended
    }

    /// Returns the total size of the written keys and values, or an upper bound if the transaction is large.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.inner.state.lock().buffer.size_bytes()
    }

    /// Commits the transaction and returns the commit timestamp, or `None` if there was nothing to commit.
    /// The transaction ends in either case. Not cancel-safe: a dropped commit has an unknown result.
    ///
    /// # Errors
    ///
    /// Fails on conflicts, lost locks, duplicate keys or unavailable regions. Nothing was committed unless the
    /// error is `Error::ResultUndetermined`, which means that the outcome could not be read either.
    pub async fn commit(&self) -> Result<Option<Timestamp>> {
        self.commit_with_gate(None).await
    }

    /// Commits like [`Transaction::commit`], provided that `gate` allows the commit timestamp.
    ///
    /// # Errors
    ///
    /// Returns `Error::CommitTsRejected` if the gate rejects the timestamp and `Error::Cancelled` if it cancels
    /// the commit, in addition to the errors of [`Transaction::commit`].
    pub fn commit_with_gate(
        &self,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> BoxFuture<'_, Result<Option<Timestamp>>> {
        Box::pin(async move {
            // Spilling comes first, because the prewrite of a large transaction settles less.
            let settled = async {
                self.spill_before_commit().await?;
                self.settle(Ending::Commit).await
            };
            if let Err(error) = settled.await {
                drop(self.rollback().await);
                return Err(error);
            }
            let mut state = self.end(TxnPhase::Prewriting)?;
            let private_writes = self.take_private_writes(&mut state);
            state.buffer.clear_undo();
            let result = Box::pin(self.commit_state(state, gate)).await;
            self.inner.gc_guard.lock().take();
            if let (Ok(_), Some(private)) = (&result, &self.inner.core.private) {
                private.commit(private_writes).await;
            }
            result
        })
    }

    async fn commit_state(
        &self,
        mut state: TxnState,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Result<Option<Timestamp>> {
        let is_pessimistic = self.mode() == TxnMode::Pessimistic;
        let holds_locks = is_pessimistic && !(state.locks.is_empty() && state.locks.uncertain.is_empty());
        let has_writes = !state.buffer.is_empty();
        // A debt remains only if a clone has used the transaction during its commit, or if the writes that were to settle
        // it are all private.
        let is_settled = match state.next_debt(self.mode(), Ending::Commit) {
            None => Ok(()),
            Some(_) => Err(self.lacks_lock(Bytes::new())),
        };
        if !has_writes && !holds_locks {
            return is_settled.map(|()| None);
        }
        let owner = self.lock_owner().await?;
        // Below the safe point, the stores may have removed the versions that the transaction conflicts with.
        let is_safe = owner.core.check_safe_point(owner.start_ts).await;
        let reads = ReadValidator::new(&owner.core, owner.start_ts, state.locks.unlocked_ranges());
        if let Err(error) = is_safe.and(state.check_spill()).and(is_settled) {
            if holds_locks {
                drop(Box::pin(owner.release_all(state.locks)).await);
            }
            return Err(error);
        }
        if !has_writes {
            let valid = match reads {
                // No client can have relied on an autocommit statement's locks after its last read.
                Some(reads) if self.options().autocommit => {
                    Box::pin(reads.run(state.locks.newest_commit_ts)).await
                }
                Some(reads) => Box::pin(reads.run_now()).await,
                None => Ok(()),
            };
            let seen_ts = self.sufficient_commit_bound(&state);
            return valid
                .and(Box::pin(owner.finish_without_writes(state.locks, seen_ts)).await)
                .map(|()| None);
        }
        // `state` keeps the heartbeats of the pessimistic locks running.
        let result = if state.is_large() {
            Committer::run_large(self, owner, &mut state, reads, gate).await
        } else {
            let items = build_mutations(&state, is_pessimistic);
            Committer::new(self, owner, &state, items, reads, gate).run().await
        };
        if let Err(Error::AlreadyExists { key }) = &result {
            if !state.owed.pending_versions.is_empty() {
                // The duplicate may have been computed from a version that was never committed.
                return Err(Error::LockLost { key: key.clone() });
            }
            // Restore the buffer, because the caller reads it to describe the duplicate key.
            self.inner.state.lock().buffer = state.buffer;
        }
        result.map(Some)
    }

    /// Discards all writes and releases the locks. Does nothing if the transaction has already ended. A large
    /// transaction goes on releasing its locks if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the pessimistic locks cannot be released; they then expire.
    pub fn rollback(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Ok(state) = self.end(TxnPhase::RollingBack) else { return Ok(()) };
            self.inner.gc_guard.lock().take();
            match self.inner.start.get().copied() {
                Some(start) if self.mode() == TxnMode::Pessimistic => {
                    let owner = self.inner.lock_owner(start);
                    let is_large = state.is_large();
                    let locks = state.locks;
                    let release = async move { owner.release_all(locks).await };
                    if !is_large {
                        return release.await;
                    }
                    // If the task is aborted, the locks expire.
                    tokio::spawn(release).await.unwrap_or(Ok(()))
                }
                _ => Ok(()),
            }
        })
    }

    /// Ends the transaction and takes its state. A large transaction reports `phase` from now on.
    pub(crate) fn end(&self, phase: TxnPhase) -> Result<TxnState> {
        self.inner.end(phase)
    }
}

impl Inner {
    fn uses_range_locks(&self) -> bool {
        *self.uses_range_locks.get_or_init(|| !self.core.is_on_tikv())
    }

    fn lock_owner(&self, (start_ts, started): (Timestamp, Instant)) -> LockOwner {
        let core = Arc::clone(&self.core);
        let uses_range_locks = self.uses_range_locks();
        LockOwner { core, start_ts, started, uses_range_locks }
    }

    fn end(&self, phase: TxnPhase) -> Result<TxnState> {
        let mut state = self.state.lock();
        if state.ended {
            return Err(Error::TransactionEnded);
        }
        let spill = state.share_progress(phase);
        Ok(std::mem::replace(&mut *state, TxnState { ended: true, spill, ..TxnState::default() }))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let (Some(start), TxnMode::Pessimistic) = (self.start.get().copied(), self.options.mode) else {
            return;
        };
        let Ok(TxnState { locks, .. }) = self.end(TxnPhase::RollingBack) else { return };
        if (locks.is_empty() && locks.uncertain.is_empty()) || tokio::runtime::Handle::try_current().is_err()
        {
            return;
        }
        let owner = self.lock_owner(start);
        tokio::spawn(async move {
            if let Err(error) = owner.release_all(locks).await {
                tracing::warn!(%error, start_ts = %owner.start_ts, "locks are left to expire");
            }
        });
    }
}

impl TxnState {
    /// Checks that the transaction can go on.
    ///
    /// # Errors
    ///
    /// Fails with `TransactionEnded` after commit or rollback, and with `Spill` after a failed read of a spill file.
    pub fn check_running(&self) -> Result<()> {
        if self.ended { Err(Error::TransactionEnded) } else { self.check_spill() }
    }
}
