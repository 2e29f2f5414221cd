//! The transaction API: buffered writes, reads merged with them, locking, commit and rollback.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;

use crate::error::{Error, Result};
use crate::read_from::ReadFrom;
use crate::txn::active_ts::ActiveTsGuard;
use crate::txn::committer::Committer;
use crate::txn::gate::CommitGate;
use crate::txn::membuffer::MemBuffer;
use crate::txn::pessimistic;
use crate::txn::read_set::{ReadSet, ReadValidator};
use crate::txn::{KeyRange, ReadView, ScanOptions, Snapshot, TxnCore, TxnScanner};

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
    /// Whether to allocate the start timestamp only when it is first needed.
    pub lazy: bool,
    /// Whether the transaction is an autocommit statement. Its commit need not be ordered after commits that
    /// finished while it ran, which saves a TSO request.
    pub autocommit: bool,
    /// The replicas that serve its reads. Locking reads always go to the leader.
    pub read_from: ReadFrom,
    /// Whether the commit fails with [`Error::ReadsChanged`] if anything that the transaction read has
    /// changed.
    pub serializable: bool,
    /// Maximum time for which the commit waits for locks on keys that it has not locked itself. `None` means
    /// the write backoff budget.
    pub lock_wait_ms: Option<u64>,
    /// Whether to commit even if the stores' disks are almost full. Meant for small essential writes and for
    /// writes that free space.
    pub allow_on_almost_full: bool,
}

/// Policy for waiting on another transaction's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// Fail immediately with `LockNoWait`.
    NoWait,
    /// Fail with `LockWaitTimeout` after this many milliseconds.
    TimeoutMs(u64),
    /// Skip keys locked by others, and mark them with [`LockedValue::skipped`]. Optimistic transactions skip
    /// nothing.
    SkipLocked,
}

/// Options for locking keys.
#[derive(Clone, Copy, Debug)]
pub struct LockOptions {
    /// The lock wait policy.
    pub wait: LockWait,
    /// Whether to return the keys' current values.
    pub return_values: bool,
    /// Whether to report whether each key exists. Implied by `return_values`.
    pub check_existence: bool,
    /// Handling of a key committed after `for_update_ts`. If set, `for_update_ts` is refreshed and the
    /// lock retried, so that the result is current. Otherwise the call fails with `WriteConflict`, and the
    /// caller retries its statement.
    pub refresh_on_conflict: bool,
    /// Whether to take a shared lock. An exclusive request waits for all other holders, and a holder can
    /// upgrade by locking the key again.
    pub shared: bool,
    /// Whether to leave a key unlocked if it does not exist. Applies only to single-key requests with
    /// `return_values` in pessimistic transactions.
    pub only_existing: bool,
}

impl Default for LockOptions {
    fn default() -> Self {
        LockOptions {
            wait: LockWait::TimeoutMs(50_000),
            return_values: false,
            check_existence: false,
            refresh_on_conflict: true,
            shared: false,
            only_existing: false,
        }
    }
}

/// State of a locked key. The transaction's buffered write takes precedence over the committed value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedValue {
    /// Whether the key exists. Set only with `return_values` or `check_existence`.
    pub exists: bool,
    /// The key's value. Set only with `return_values`.
    pub value: Option<Bytes>,
    /// The `for_update_ts` at which the key was locked. No other transaction has committed it since, but
    /// earlier reads may be stale.
    pub locked_at: Timestamp,
    /// Whether the key was skipped because another transaction has locked it. Set only with
    /// [`LockWait::SkipLocked`].
    pub skipped: bool,
}

/// A point to which writes can be rolled back. Rolling back to it invalidates all later savepoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(usize);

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
    start_ts: OnceCell<Timestamp>,
    /// The timestamp of a pessimistic transaction's snapshot.
    read_ts: OnceCell<Timestamp>,
    started: Instant,
    state: Mutex<TxnState>,
    /// Protects the start timestamp from GC until the transaction ends.
    gc_guard: Mutex<Option<ActiveTsGuard>>,
}

/// A key that this transaction has locked.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldLock {
    /// Whether the key exists in the store, which cannot change while it is locked.
    pub exists: Option<bool>,
    /// The stored value, if it was requested and the key exists.
    pub value: Option<Bytes>,
    /// Whether `value` was requested.
    pub value_known: bool,
    /// Whether the store's response was lost, so that the lock may not exist.
    pub uncertain: bool,
    /// The `for_update_ts` of the lock.
    pub locked_at: Timestamp,
    /// Whether the lock is shared.
    pub shared: bool,
    /// The statement attempt that acquired the lock, and the last attempt that requested it.
    pub attempts: (u64, u64),
}

/// Memory overhead of a held lock beyond its key and value.
const LOCK_OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
pub(crate) struct TxnState {
    pub buffer: MemBuffer,
    pub locked: BTreeMap<Bytes, HeldLock>,
    /// Approximate memory usage of the locks that the current statement has acquired.
    statement_lock_bytes: usize,
    pub primary: Option<Bytes>,
    pub for_update_ts: Timestamp,
    pub heartbeat: Option<AbortHandle>,
    /// Counter of statement attempts, across all statements.
    pub attempt: u64,
    /// The first attempt of the current statement.
    first_attempt: u64,
    /// Whether the next statement is a retry of the current one.
    is_retry: bool,
    /// Read sets to validate at commit, in serializable transactions.
    reads: Vec<ReadSet>,
    ended: bool,
}

impl Transaction {
    pub(crate) async fn begin(core: Arc<TxnCore>, options: TxnOptions) -> Result<Self> {
        let start_ts = OnceCell::new_with(options.start_ts);
        let lazy = options.lazy;
        let gc_guard = Mutex::new(options.start_ts.and_then(|ts| core.active_ts.register(ts)));
        let inner = Inner {
            core,
            options,
            start_ts,
            read_ts: OnceCell::new(),
            started: Instant::now(),
            state: Mutex::default(),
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

    /// Returns the local time at which the transaction began.
    pub(crate) fn started(&self) -> Instant {
        self.inner.started
    }

    /// Returns the milliseconds since the transaction began.
    pub(crate) fn elapsed_ms(&self) -> u64 {
        self.inner.started.elapsed().as_millis() as u64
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
        let allocate = || async {
            let ts = self.inner.core.cluster.timestamp().await?;
            *self.inner.gc_guard.lock() = self.inner.core.active_ts.register(ts);
            Ok(ts)
        };
        self.inner.start_ts.get_or_try_init(allocate).await.copied()
    }

    /// Returns the start timestamp if it has been allocated.
    #[must_use]
    pub fn try_start_ts(&self) -> Option<Timestamp> {
        self.inner.start_ts.get().copied()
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
        let allocate = || async {
            match self.try_start_ts() {
                Some(_) => self.inner.core.cluster.timestamp().await,
                None => self.start_ts().await,
            }
        };
        self.inner.read_ts.get_or_try_init(allocate).await.copied()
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
        let reads = self.inner.options.serializable.then(|| self.with_state(|state| state.reads_at(ts)));
        let snapshot = Snapshot::new(self.inner.core.clone(), ts).with_read_set(reads);
        ReadView::new(snapshot.read_from(self.inner.options.read_from), self.clone())
    }

    /// Returns the value of `key` at the start timestamp, or its buffered write.
    ///
    /// # Errors
    ///
    /// Fails if the start timestamp cannot be allocated or the snapshot read fails.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.view(self.start_ts().await?).get(key).await
    }

    /// Returns the values of those `keys` that exist at the start timestamp, merged with the buffered writes.
    ///
    /// # Errors
    ///
    /// Fails if the start timestamp cannot be allocated or the snapshot read fails.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<HashMap<Bytes, Bytes>> {
        self.view(self.start_ts().await?).batch_get(keys).await
    }

    /// Returns a scanner over a range at the start timestamp, merged with the buffered writes.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the start timestamp cannot be allocated.
    pub async fn scan(&self, range: KeyRange, options: ScanOptions) -> Result<TxnScanner> {
        Ok(self.view(self.start_ts().await?).scan(range, options))
    }

    /// Returns the buffered write of `key`: `Some(None)` for a delete, and `None` if it was not written.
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
            (Some(private), _) => Some(private.get(&key).is_some()),
            (None, TxnMode::Pessimistic) => state.locked.get(&key).and_then(|l| l.exists),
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

    /// Locks keys and returns one [`LockedValue`] per key, with values only if requested. A pessimistic
    /// transaction locks them immediately. An optimistic one adds them to the conflict check at commit and
    /// reads requested values at the start timestamp.
    ///
    /// # Errors
    ///
    /// Fails with `LockNoWait`, `LockWaitTimeout`, `Deadlock` or `WriteConflict`, if a region stays
    /// unavailable, or if the transaction has ended.
    pub async fn lock_keys(&self, keys: Vec<Bytes>, options: LockOptions) -> Result<Vec<LockedValue>> {
        self.inner.state.lock().check_running()?;
        let core = &self.inner.core;
        let options =
            LockOptions { shared: options.shared && core.supports(crate::Feature::SharedLocks), ..options };
        let cluster_keys: Vec<Bytes> =
            keys.iter().filter(|key| core.private_keys_for(key).is_none()).cloned().collect();
        let skipped = match self.mode() {
            _ if cluster_keys.is_empty() => HashSet::new(),
            TxnMode::Pessimistic => Box::pin(pessimistic::lock_keys(self, &cluster_keys, options)).await?,
            TxnMode::Optimistic => {
                Box::pin(self.lock_optimistically(&cluster_keys, options)).await?;
                HashSet::new()
            }
        };
        let state = self.inner.state.lock();
        let value = |key: &Bytes| match (skipped.contains(key), core.private_keys_for(key)) {
            (true, _) => LockedValue { skipped: true, ..LockedValue::default() },
            (false, None) => state.locked_value(key),
            (false, Some(private)) => {
                let value = state.buffer.get(key).unwrap_or_else(|| private.get(key));
                LockedValue { exists: value.is_some(), value, ..LockedValue::default() }
            }
        };
        Ok(keys.iter().map(value).collect())
    }

    async fn lock_optimistically(&self, keys: &[Bytes], options: LockOptions) -> Result<()> {
        let mut values = HashMap::new();
        let start_ts = self.start_ts().await?;
        if options.return_values || options.check_existence {
            let view = Snapshot::new(self.inner.core.clone(), start_ts);
            values = view.batch_get(keys.to_vec()).await?;
        }
        let mut state = self.inner.state.lock();
        for key in keys {
            let value = values.remove(key);
            let exists = Some(value.is_some());
            let shared = state.stays_shared(key, options.shared);
            let locked = HeldLock {
                exists,
                value,
                value_known: true,
                shared,
                locked_at: start_ts,
                ..HeldLock::default()
            };
            state.hold_lock(key, locked);
        }
        Ok(())
    }

    /// Returns the timestamp for current reads and pessimistic locks, which is never below the start
    /// timestamp.
    #[must_use]
    pub fn for_update_ts(&self) -> Timestamp {
        let started = self.try_start_ts().unwrap_or_default();
        self.inner.state.lock().for_update_ts.max(started)
    }

    /// Advances `for_update_ts` to a fresh timestamp, at the start of a statement that reads current data.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub async fn refresh_for_update_ts(&self) -> Result<Timestamp> {
        if self.try_start_ts().is_none() {
            return self.start_ts().await;
        }
        let now = self.inner.core.cluster.timestamp().await?;
        let mut state = self.inner.state.lock();
        state.for_update_ts = state.for_update_ts.max(now);
        Ok(state.for_update_ts)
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
        state.attempt += 1;
        if std::mem::take(&mut state.is_retry) {
            // The reads of earlier attempts were never exposed, so they need no validation.
            let first_attempt = state.first_attempt;
            state.reads.retain(|reads| reads.attempt() < first_attempt);
        } else {
            state.first_attempt = state.attempt;
            state.statement_lock_bytes = 0;
        }
        Savepoint(state.buffer.savepoint())
    }

    /// Undoes the writes made after the savepoint, which stays valid. Locks are retained.
    pub fn rollback_to(&self, savepoint: Savepoint) {
        self.inner.state.lock().buffer.rollback_to(savepoint.0);
    }

    /// Undoes the current statement so that it can be retried. Locks are retained.
    pub fn rollback_for_retry(&self, savepoint: Savepoint) {
        self.rollback_to(savepoint);
        self.inner.state.lock().is_retry = true;
    }

    /// Releases the locks that earlier attempts of the current statement acquired but its last attempt did
    /// not request.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable or a store rejects the release.
    pub async fn release_unused_locks(&self) -> Result<()> {
        let unused: Vec<Bytes> = self.with_state(|state| {
            let (first, last) = (state.first_attempt, state.attempt);
            if first == last || self.mode() == TxnMode::Optimistic {
                return Vec::new();
            }
            let TxnState { locked, buffer, primary, .. } = state;
            let is_unused = |key: &Bytes, lock: &HeldLock| {
                let (locked_in, requested_in) = lock.attempts;
                // The other locks refer to the primary.
                locked_in >= first
                    && requested_in < last
                    && primary.as_ref() != Some(key)
                    && buffer.get(key).is_none()
            };
            let keys: Vec<Bytes> = locked
                .iter()
                .filter(|(key, lock)| is_unused(key, lock))
                .map(|(key, _)| key.clone())
                .collect();
            keys.iter().for_each(|key| drop(locked.remove(key)));
            keys
        });
        match (self.try_start_ts(), unused.is_empty()) {
            (Some(start_ts), false) => pessimistic::release(&self.inner.core, start_ts, unused).await,
            _ => Ok(()),
        }
    }

    /// Releases the locks on those `keys` that were not written. The primary lock is held until the end,
    /// because the other locks refer to it.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable or a store rejects the release.
    pub async fn unlock_keys(&self, mut keys: Vec<Bytes>) -> Result<()> {
        self.with_state(|state| {
            let is_in_cluster = |key: &Bytes| self.inner.core.private_keys_for(key).is_none();
            keys.retain(|key| {
                is_in_cluster(key) && state.primary.as_ref() != Some(key) && state.buffer.get(key).is_none()
            });
            keys.iter().for_each(|key| drop(state.locked.remove(key)));
        });
        match (self.try_start_ts(), keys.is_empty() || self.mode() == TxnMode::Optimistic) {
            (Some(start_ts), false) => pessimistic::release(&self.inner.core, start_ts, keys).await,
            _ => Ok(()),
        }
    }

    /// Undoes all writes. Locks are retained.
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
        state.buffer.is_empty() && state.locked.is_empty()
    }

    /// Returns whether the transaction was committed or rolled back.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.inner.state.lock().ended
    }

    /// Returns the total size of the written keys and values.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.inner.state.lock().buffer.size_bytes()
    }

    /// Returns the approximate memory usage of the buffered writes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.inner.state.lock().buffer.memory_bytes()
    }

    /// Returns the approximate memory usage of the locks that the current statement has acquired, including the
    /// values that they have read.
    #[must_use]
    pub fn statement_lock_bytes(&self) -> usize {
        self.inner.state.lock().statement_lock_bytes
    }

    /// Commits the transaction and returns the commit timestamp, or `None` if there was nothing to commit.
    /// The transaction ends in either case. Not cancel-safe: a dropped commit has an unknown result.
    ///
    /// # Errors
    ///
    /// Fails on conflicts, duplicate keys or unavailable regions. Nothing was committed unless the error is
    /// `Error::ResultUndetermined`.
    pub async fn commit(&self) -> Result<Option<Timestamp>> {
        self.commit_with_gate(None).await
    }

    /// Commits like [`Transaction::commit`], provided that `gate` allows the commit timestamp.
    ///
    /// # Errors
    ///
    /// Returns `Error::CommitTsRejected` if the gate rejects the timestamp, in addition to the errors of
    /// [`Transaction::commit`].
    pub async fn commit_with_gate(&self, gate: Option<Arc<dyn CommitGate>>) -> Result<Option<Timestamp>> {
        let mut state = self.end()?;
        state.buffer.clear_undo();
        let private = self.inner.core.private.as_ref();
        let private = private.map(|private| (private, state.buffer.take(private.range())));
        let result = Box::pin(self.commit_state(state, gate)).await;
        self.inner.gc_guard.lock().take();
        if let (Ok(_), Some((private, writes))) = (&result, private) {
            private.apply(writes);
        }
        result
    }

    async fn commit_state(
        &self,
        mut state: TxnState,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Result<Option<Timestamp>> {
        if state.buffer.is_empty() && state.locked.is_empty() && state.reads.len() < 2 {
            return Ok(None);
        }
        let start_ts = self.start_ts().await?;
        let reads =
            ReadValidator::new(&self.inner.core, start_ts, std::mem::take(&mut state.reads), &state.locked);
        if state.buffer.is_empty() {
            let checked = match reads {
                Some(reads) => reads.run_at_last_read().await,
                None => Ok(()),
            };
            // Nothing was written, so only the locks need to be released.
            if self.mode() == TxnMode::Pessimistic {
                let keys = state.locked.into_keys().collect();
                pessimistic::release(&self.inner.core, start_ts, keys).await?;
            }
            return checked.map(|()| None);
        }
        let result = Committer::new(self, start_ts, &state, reads, gate).run().await;
        if matches!(result, Err(Error::AlreadyExists { .. })) {
            // Restore the buffer, because the caller reads it to describe the duplicate key.
            self.inner.state.lock().buffer = state.buffer;
        }
        result.map(Some)
    }

    /// Discards all writes and releases the locks. Does nothing if the transaction has already ended.
    ///
    /// # Errors
    ///
    /// Fails if the pessimistic locks cannot be released; they then expire.
    pub async fn rollback(&self) -> Result<()> {
        let Ok(state) = self.end() else { return Ok(()) };
        self.inner.gc_guard.lock().take();
        match self.try_start_ts() {
            Some(start_ts) if self.mode() == TxnMode::Pessimistic && !state.locked.is_empty() => {
                let keys = state.locked.into_keys().collect();
                Box::pin(pessimistic::release(&self.inner.core, start_ts, keys)).await
            }
            _ => Ok(()),
        }
    }

    /// Ends the transaction and takes its state.
    fn end(&self) -> Result<TxnState> {
        self.inner.end()
    }
}

impl Inner {
    fn end(&self) -> Result<TxnState> {
        let mut state = self.state.lock();
        state.check_running()?;
        let final_state = std::mem::replace(&mut *state, TxnState { ended: true, ..TxnState::default() });
        if let Some(heartbeat) = &final_state.heartbeat {
            heartbeat.abort();
        }
        Ok(final_state)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let Ok(state) = self.end() else { return };
        let (Some(start_ts), TxnMode::Pessimistic) = (self.start_ts.get().copied(), self.options.mode) else {
            return;
        };
        if state.locked.is_empty() {
            return;
        }
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let core = self.core.clone();
            let keys: Vec<Bytes> = state.locked.into_keys().collect();
            runtime.spawn(async move {
                if let Err(error) = pessimistic::release(&core, start_ts, keys).await {
                    tracing::warn!(%error, %start_ts, "locks of an abandoned transaction were not released");
                }
            });
        }
    }
}

impl TxnState {
    /// Creates the read set for the current statement's reads at `ts`.
    fn reads_at(&mut self, ts: Timestamp) -> ReadSet {
        let reads = ReadSet::new(self.attempt, ts);
        self.reads.push(reads.clone());
        reads
    }

    /// Records a lock, replacing any earlier one on the key.
    pub fn hold_lock(&mut self, key: &Bytes, lock: HeldLock) {
        let size =
            |lock: &HeldLock| LOCK_OVERHEAD_BYTES + key.len() + lock.value.as_ref().map_or(0, Bytes::len);
        let new_bytes = size(&lock);
        let old_bytes = self.locked.insert(key.clone(), lock).map_or(0, |old| size(&old));
        self.statement_lock_bytes += new_bytes.saturating_sub(old_bytes);
    }

    fn check_running(&self) -> Result<()> {
        if self.ended { Err(Error::TransactionEnded) } else { Ok(()) }
    }

    fn locked_value(&self, key: &Bytes) -> LockedValue {
        let lock = self.locked.get(key);
        let locked_at = lock.map_or(Timestamp::ZERO, |k| k.locked_at);
        if let Some(buffered) = self.buffer.get(key) {
            return LockedValue { exists: buffered.is_some(), value: buffered, locked_at, skipped: false };
        }
        LockedValue {
            exists: lock.is_some_and(|k| k.exists == Some(true)),
            value: lock.and_then(|k| k.value.clone()),
            locked_at,
            skipped: false,
        }
    }

    /// Returns whether a key being locked, possibly again, ends up with a shared lock. An exclusive lock is
    /// never downgraded.
    pub fn stays_shared(&self, key: &Bytes, wants_shared: bool) -> bool {
        wants_shared && self.locked.get(key).is_none_or(|lock| lock.shared || lock.uncertain)
    }
}
