//! The context of a transaction: what its reads, its locking code and its committer share.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rutile_proto::ids::Timestamp;

use crate::error::{Error, Result, would_wait};
use crate::spill::MemoryCharge;
use crate::txn::lock_owner::LockOwner;
use crate::txn::membuffer::MemBuffer;
use crate::txn::read_indexes::ReadIndexes;
use crate::txn::state::{Deferral, TxnPhase, TxnState};
use crate::txn::timestamps::{Start, TxnTimestamps};
use crate::txn::{TxnCore, TxnMode, TxnOptions};

/// The options, timestamps and state of one transaction. Its handles, views and scanners all refer to it.
///
/// Dropping the context of a running pessimistic transaction releases its locks in the background.
pub(crate) struct TxnContext {
    core: Arc<TxnCore>,
    options: TxnOptions,
    /// The read indexes of the snapshot, which its views share.
    read_indexes: OnceLock<Option<Arc<ReadIndexes>>>,
    /// Whether the cluster had range locks when the transaction first needed to know.
    uses_range_locks: OnceLock<bool>,
    /// It is boxed, because the end of the transaction moves it.
    state: Mutex<Box<TxnState>>,
    timestamps: TxnTimestamps,
}

impl TxnContext {
    pub(super) fn new(core: Arc<TxnCore>, mut options: TxnOptions) -> Self {
        let mut state = Box::<TxnState>::default();
        if let Some(config) = &mut options.spill
            && let Some(budget) = &options.memory_budget
        {
            config.fit_into(budget.limit_bytes());
            state.spill.charge = MemoryCharge::in_budget(budget);
        }
        let timestamps = TxnTimestamps::new(&core, options.start_ts);
        if options.defers_write_locks && options.mode == TxnMode::Pessimistic {
            state.owed.deferral = Deferral::Active;
        }
        TxnContext {
            core,
            options,
            read_indexes: OnceLock::new(),
            uses_range_locks: OnceLock::new(),
            state: Mutex::new(state),
            timestamps,
        }
    }

    pub(super) fn core(&self) -> &Arc<TxnCore> {
        &self.core
    }

    pub(super) fn options(&self) -> &TxnOptions {
        &self.options
    }

    pub(super) fn mode(&self) -> TxnMode {
        self.options.mode
    }

    pub(super) fn timestamps(&self) -> &TxnTimestamps {
        &self.timestamps
    }

    /// Locks the state. The guard must not be held across an `await`.
    pub(super) fn state(&self) -> MutexGuard<'_, Box<TxnState>> {
        self.state.lock()
    }

    pub(super) fn with_state<T>(&self, f: impl FnOnce(&mut TxnState) -> T) -> T {
        f(&mut self.state.lock())
    }

    /// Returns whether the write buffer has any writes.
    pub(super) fn has_writes(&self) -> bool {
        !self.state.lock().buffer.is_empty()
    }

    /// Fails if a spill file could not be read.
    pub(super) fn check_spill(&self) -> Result<()> {
        self.state.lock().check_spill()
    }

    /// Returns whether the transaction locks with `LockRead`. The answer never changes.
    pub(super) fn uses_range_locks(&self) -> bool {
        *self.uses_range_locks.get_or_init(|| !self.core.is_on_tikv())
    }

    /// Returns the start timestamp, allocating it if necessary.
    pub(super) async fn start_ts(&self) -> Result<Timestamp> {
        Ok(self.timestamps.start(&self.core, || self.has_pooled_start()).await?.0)
    }

    pub(super) fn try_start_ts(&self) -> Option<Timestamp> {
        self.timestamps.try_start().map(|(ts, _)| ts)
    }

    /// Returns the timestamp of the snapshot, if the snapshot has been taken.
    pub(super) fn try_read_ts(&self) -> Option<Timestamp> {
        match self.mode() {
            TxnMode::Optimistic => self.try_start_ts(),
            TxnMode::Pessimistic => self.timestamps.try_snapshot_ts(),
        }
    }

    /// Returns the read indexes for a view at `ts`. All views of the transaction's snapshot get the same read
    /// indexes.
    pub(super) fn read_indexes_at(&self, ts: Timestamp) -> Option<Arc<ReadIndexes>> {
        let create = || ReadIndexes::for_snapshot(&self.core, ts, self.options.read_from);
        if self.try_read_ts() == Some(ts) { self.read_indexes.get_or_init(create).clone() } else { create() }
    }

    /// Returns the owner of the transaction's locks, allocating the start timestamp if necessary.
    pub(super) async fn lock_owner(&self) -> Result<LockOwner> {
        let start = match self.timestamps.try_start() {
            Some(start) => start,
            None => Box::pin(self.timestamps.start(&self.core, || self.has_pooled_start())).await?,
        };
        Ok(self.lock_owner_at(start))
    }

    /// Returns the owner of the transaction's locks, for a caller that knows the start.
    pub(super) fn lock_owner_at(&self, (start_ts, started): Start) -> LockOwner {
        let core = Arc::clone(&self.core);
        let uses_range_locks = self.uses_range_locks();
        LockOwner { core, start_ts, started, uses_range_locks }
    }

    /// Returns the largest commit timestamp that a locking read has seen.
    pub(super) fn newest_commit_ts(&self) -> Timestamp {
        self.state.lock().locks.newest_commit_ts
    }

    /// Records that a locking read has seen a commit at `ts`, or may have.
    pub(super) fn observe_commit_ts(&self, ts: Timestamp) {
        self.with_state(|state| state.locks.newest_commit_ts = state.locks.newest_commit_ts.max(ts));
    }

    /// Returns whether [`TxnOptions::pipelined`] applies.
    pub(super) fn is_pipelined(&self) -> bool {
        self.options().pipelined && self.uses_range_locks()
    }

    /// Returns the newest timestamp that the transaction has from PD, if that timestamp is a sufficient lower
    /// bound for the commit timestamp. The commit then saves a request to PD.
    ///
    /// The bound is sufficient for an autocommit statement that has neither waited for a lock nor seen a
    /// newer commit. Any transaction that has held a conflicting lock since that timestamp has left a record
    /// or raised the store's `max_ts`, which TiKV does not guarantee.
    pub(super) fn sufficient_commit_bound(&self, state: &TxnState) -> Option<Timestamp> {
        let newest_ts = state.for_update_ts.max(self.try_start_ts()?);
        let is_sufficient = self.options().autocommit && self.uses_range_locks() && !state.locks.has_waited && !state.locks.has_blind_locks && !self.is_deferring(state)
            // A store, and not PD, may have chosen a commit timestamp that the transaction has seen, so such
            // a timestamp cannot serve as the bound.
            && state.locks.newest_commit_ts <= newest_ts;
        is_sufficient.then_some(newest_ts)
    }

    /// Returns whether the transaction gives up instead of waiting for a lock.
    pub(super) fn fails_on_locks(&self) -> bool {
        let options = self.options();
        options.mode == TxnMode::Optimistic && options.autocommit && !options.waits_for_locks
    }

    /// Returns whether [`TxnOptions::pooled_start`] applies.
    pub(super) fn has_pooled_start(&self) -> bool {
        let TxnOptions { pooled_start, mode, autocommit, .. } = *self.options();
        pooled_start && mode == TxnMode::Pessimistic && !autocommit && self.uses_range_locks()
    }

    /// Returns the timestamp for `PessimisticLock` requests, which is never below the start timestamp.
    pub(super) fn for_update_ts(&self) -> Timestamp {
        self.advance_for_update_ts(self.try_start_ts().unwrap_or_default())
    }

    /// Raises `for_update_ts` to at least `ts`, and returns it.
    pub(super) fn advance_for_update_ts(&self, ts: Timestamp) -> Timestamp {
        let mut state = self.state.lock();
        state.for_update_ts = state.for_update_ts.max(ts);
        state.for_update_ts
    }

    pub(super) fn with_buffer<T>(&self, f: impl FnOnce(&MemBuffer) -> T) -> T {
        f(&self.state.lock().buffer)
    }

    /// Returns the error of a transaction that relies on a lock which it cannot get without waiting. The
    /// caller should run the transaction again with all locks.
    pub(super) fn lacks_lock(&self, key: Bytes) -> Error {
        would_wait(key, self.try_start_ts().unwrap_or_default(), Timestamp::ZERO)
    }

    /// Returns whether written keys are still left unlocked. See
    /// [`TxnOptions::defers_write_locks`](crate::TxnOptions::defers_write_locks).
    pub(super) fn defers_write_locks(&self) -> bool {
        self.options().defers_write_locks && self.with_state(|state| self.is_deferring(state))
    }

    /// Like [`TxnContext::defers_write_locks`], for a caller that has locked the state.
    pub(super) fn is_deferring(&self, state: &TxnState) -> bool {
        state.owed.deferral == Deferral::Active && self.uses_range_locks()
    }

    /// Ends the transaction and takes its state. A large transaction reports `phase` from now on.
    pub(super) fn end(&self, phase: TxnPhase) -> Result<Box<TxnState>> {
        self.state.lock().end(phase)
    }
}

impl Drop for TxnContext {
    fn drop(&mut self) {
        if self.mode() != TxnMode::Pessimistic {
            return;
        }
        let Some(start) = self.timestamps.try_start() else { return };
        let Ok(locks) = self.end(TxnPhase::RollingBack).map(|state| state.locks) else { return };
        let has_no_locks = locks.is_empty() && locks.uncertain.is_empty();
        if has_no_locks || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let owner = self.lock_owner_at(start);
        tokio::spawn(async move {
            if let Err(error) = locks.release_all(&owner).await {
                tracing::warn!(%error, start_ts = %owner.start_ts, "locks are left to expire");
            }
        });
    }
}
