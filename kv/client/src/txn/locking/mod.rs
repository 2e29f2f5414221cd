//! Locking reads: they lock keys or ranges and return the newest committed data, as InnoDB's do.
//!
//! | Transaction | Keys | Scans | Checked at commit |
//! |---|---|---|---|
//! | Pessimistic | `LockRead` | `LockRead`, which takes range locks | Lost locks |
//! | Pessimistic, on TiKV | `PessimisticLock` | A fresh snapshot, and key locks | Lost locks, scanned ranges |
//! | Optimistic | The snapshot | The snapshot | The keys and scanned ranges |
//!
//! A pessimistic transaction chooses between the first two rows of this table when it first locks something.
//! Without range locks, all locks are exclusive.
//!
//! Every lock that a store may have granted is either recorded in [`HeldLocks`](super::state::HeldLocks) or
//! owned by an [`UnrecordedLocks`] guard, so all methods are cancel-safe in the sense that they leak no lock.
//! Every lock that a shortcut leaves out is recorded in [`OwedLocks`](super::state::OwedLocks). A write that
//! a range lock covers owes nothing, because the range lock is held.

mod diagnostics;
mod early_read;
mod escalation;
mod fallback;
mod finish;
mod keys;
mod predicted;
mod scanner;
mod settle;
mod unrecorded;
mod waiter;

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::codec;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::LockReadRequest;

pub use self::diagnostics::GrantedLock;
pub(super) use self::finish::finish_without_writes;
use self::keys::KeyLocker;
pub use self::scanner::{LockScanOptions, LockScanner, LockedPair, LockedRanges};
use self::unrecorded::UnrecordedLocks;
use crate::error::{Error, Result};
use crate::txn::context::TxnContext;
use crate::txn::lock_owner::{LockOwner, LockSet};
use crate::txn::state::{HeldLock, RangeSlot, TxnPhase, TxnState};
use crate::txn::{Savepoint, TxnMode};

/// Policy for waiting on another transaction's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// Fail immediately with `LockNoWait`.
    NoWait,
    /// Fail with `LockWaitTimeout` after waiting this many milliseconds for one key.
    TimeoutMs(u64),
    /// Skip keys locked by others, and mark them as skipped. Optimistic transactions skip nothing.
    SkipLocked,
}

impl Default for LockWait {
    /// Returns the default of `innodb_lock_wait_timeout`.
    fn default() -> Self {
        LockWait::TimeoutMs(50_000)
    }
}

/// The lock to take on a key that does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AbsentKey {
    /// An exclusive key lock, in order to insert the key. It waits for the gap locks of others. Without range
    /// locks, the lock is exclusive even if the key exists.
    #[default]
    WriteIntent,
    /// A gap lock, which keeps others from inserting the key. Without range locks it is a key lock.
    Gap,
    /// No lock.
    Ignore,
}

/// Options for locking keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockOptions {
    /// The lock wait policy.
    pub wait: LockWait,
    /// Whether a key that exists gets a shared lock. A holder can upgrade by locking the key again.
    pub shared: bool,
    /// The lock on a key that does not exist.
    pub absent: AbsentKey,
    /// Whether to return the keys' values.
    pub return_values: bool,
    /// Whether to hide the writes made since
    /// [`Transaction::begin_statement`](crate::Transaction::begin_statement).
    pub before_statement: bool,
}

/// The lock on one of several keys that are requested together for different purposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLock {
    /// An exclusive lock on a key that will be written regardless of its state. The key may be locked without
    /// being read, and its result then shows it as absent.
    Blind,
    /// A shared lock if the key exists, without its value.
    Reference,
    /// A lock if the key exists, with its value.
    Read { shared: bool },
    /// A write intent, or a shared lock and the value if the key exists.
    Insert,
    /// An exclusive lock whether or not the key exists, with its value.
    Overwrite,
}

impl KeyLock {
    fn options(self) -> LockOptions {
        let (shared, absent, return_values) = match self {
            KeyLock::Blind => (false, AbsentKey::WriteIntent, false),
            KeyLock::Reference => (true, AbsentKey::Ignore, false),
            KeyLock::Read { shared } => (shared, AbsentKey::Ignore, true),
            KeyLock::Insert => (true, AbsentKey::WriteIntent, true),
            KeyLock::Overwrite => (false, AbsentKey::WriteIntent, true),
        };
        LockOptions { shared, absent, return_values, ..LockOptions::default() }
    }
}

/// State of a locked key. The transaction's buffered write takes precedence over the committed value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedValue {
    /// Whether the key exists.
    pub exists: bool,
    /// The key's value, if it exists and [`LockOptions::return_values`] was set.
    pub value: Option<Bytes>,
    /// Whether the key was left unlocked because of [`LockWait::SkipLocked`].
    pub skipped: bool,
    /// Whether the call took a new key lock, which [`Locker::unlock_keys`] can release.
    pub acquired: bool,
    /// The gap lock that the call took on an absent key, which [`Locker::unlock_ranges`] can release.
    pub gap: Option<RangeSlot>,
}

/// The locking API of a transaction. See [`Transaction::locker`](crate::Transaction::locker).
///
/// Like the transaction itself, it is cheap to clone, and a clone keeps the transaction alive.
#[derive(Clone)]
pub struct Locker {
    pub(super) txn: Arc<TxnContext>,
}

impl Locker {
    /// Locks keys in the given order and returns one [`LockedValue`] per key. While the transaction waits for
    /// a key, it holds the locks on the earlier keys and no new lock on a later key. An optimistic
    /// transaction instead reads the keys at its start timestamp and adds them to the conflict check at
    /// commit.
    ///
    /// # Errors
    ///
    /// Fails with `LockNoWait`, `LockWaitTimeout`, `Deadlock`, `LockLost` or `Spill`, if a region stays
    /// unavailable, or if the transaction has ended. See also
    /// [`TxnOptions::autocommit`](crate::TxnOptions::autocommit).
    pub async fn lock_keys(&self, keys: Vec<Bytes>, options: LockOptions) -> Result<Vec<LockedValue>> {
        self.lock_in_order(&keys, options, keys.len()).await
    }

    /// Like [`Locker::lock_keys`], but never waits: it returns the results of the leading keys up to the
    /// first conflict. After the first key, it may also stop rather than upgrade a shared lock.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, if a region stays unavailable, or if the transaction has ended.
    pub async fn try_lock_keys(&self, keys: Vec<Bytes>, options: LockOptions) -> Result<Vec<LockedValue>> {
        self.lock_in_order(&keys, options, 0).await
    }

    /// Like [`Locker::try_lock_keys`], with one of `locks` for each key. Without conflicts, it takes one
    /// round of requests even if these are the transaction's first locks. On TiKV, the first lock takes a
    /// round of its own.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::try_lock_keys`] does.
    ///
    /// # Panics
    ///
    /// Panics if a key is repeated with another lock.
    pub fn try_lock_each<'a>(
        &'a self,
        keys: &'a [Bytes],
        locks: &'a [KeyLock],
    ) -> BoxFuture<'a, Result<Vec<LockedValue>>> {
        let options = LockOptions::default();
        match self.txn.mode() {
            TxnMode::Pessimistic => {
                boxed(|| KeyLocker::new(self, keys, options).with_locks(locks).expecting_primary().run(0))
            }
            TxnMode::Optimistic => Box::pin(self.lock_optimistically(keys, locks, options)),
        }
    }

    /// Checks that the store still has the transaction's key lock and range locks on `key`. It does nothing
    /// if the transaction has no such lock, is optimistic, or runs on TiKV.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn validate_lock(&self, key: Bytes) -> Result<()> {
        if self.txn.mode() == TxnMode::Optimistic || !self.txn.uses_range_locks() {
            return Ok(());
        }
        let grant = self.txn.with_state(|state| state.locks.get(&key).map(|lock| lock.grant));
        let mut ranges = self.txn.with_state(|state| state.locks.range_locks());
        ranges.retain(|range| range.start_key <= key && (range.end_key.is_empty() || key < range.end_key));
        if let Some(grant) = grant {
            self.txn.lock_owner().await?.validate_key(key, grant).await?;
        }
        if !ranges.is_empty() {
            self.txn.lock_owner().await?.validate(ranges, Timestamp::ZERO).await?;
        }
        Ok(())
    }

    /// Returns whether the transaction's lock on `key` is a shared one.
    #[must_use]
    pub fn holds_shared_lock(&self, key: &[u8]) -> bool {
        self.txn.with_state(|state| state.locks.get(key).is_some_and(|lock| lock.shared))
    }

    /// Locks `keys`, of which the first `required` follow the wait policy. A conflict at a later key ends the
    /// result there.
    fn lock_in_order<'a>(
        &'a self,
        keys: &'a [Bytes],
        options: LockOptions,
        required: usize,
    ) -> BoxFuture<'a, Result<Vec<LockedValue>>> {
        match self.txn.mode() {
            TxnMode::Pessimistic => {
                let locker = KeyLocker::new(self, keys, options);
                boxed(|| locker.run(required))
            }
            TxnMode::Optimistic => boxed(|| self.lock_optimistically(keys, &[], options)),
        }
    }

    /// Reads keys and adds them to the conflict check. `options` applies if `locks` is empty.
    async fn lock_optimistically(
        &self,
        keys: &[Bytes],
        locks: &[KeyLock],
        options: LockOptions,
    ) -> Result<Vec<LockedValue>> {
        self.spill_if_needed().await?;
        self.txn.with_state(|state| state.check_running())?;
        let is_stored = |key: &Bytes| self.txn.core().private_keys_for(key).is_none();
        let values = match early_read::read_optimistically(&self.txn, keys).await {
            Err(Error::WriteConflict { key, .. }) => return Err(self.require_pessimistic_retry(key)),
            read => read?,
        };
        let may_share = self.txn.uses_range_locks();
        self.txn.with_state(|state| {
            let result = |(position, value): (usize, Option<Bytes>)| {
                let key = &keys[position];
                let exists = value.is_some();
                let options = locks.get(position).map_or(options, |lock| lock.options());
                let shared = may_share && options.shared && (exists || options.absent == AbsentKey::Gap);
                let acquired = is_stored(key)
                    && (exists || options.absent != AbsentKey::Ignore)
                    && state.locks.hold(key, HeldLock { exists, shared, ..HeldLock::default() });
                let mut locked = LockedValue { exists, value, skipped: false, acquired, gap: None };
                locked.apply_write(state.buffer.visible(key, options.before_statement), options);
                locked
            };
            let results: Vec<LockedValue> = values.into_iter().enumerate().map(result).collect();
            state.check_spill().map(|()| results)
        })
    }

    /// Rolls back an optimistic autocommit transaction that cannot continue without locks, and returns its
    /// error.
    fn require_pessimistic_retry(&self, key: Bytes) -> Error {
        drop(self.txn.end(TxnPhase::RollingBack));
        self.txn.lacks_lock(key)
    }

    /// Makes the commit of an optimistic transaction fail if another transaction has written one of `keys`
    /// since the start timestamp. Unlike [`Locker::lock_keys`], it reads nothing.
    ///
    /// # Panics
    ///
    /// Panics if the transaction is pessimistic.
    pub fn check_at_commit(&self, keys: impl IntoIterator<Item = Bytes>) {
        assert_eq!(self.txn.mode(), TxnMode::Optimistic, "a pessimistic transaction must lock its keys");
        self.check_keys_at_commit(keys.into_iter(), false);
    }

    fn check_keys_at_commit(&self, keys: impl Iterator<Item = Bytes>, shared: bool) {
        let shared = shared && self.txn.uses_range_locks();
        self.txn.with_state(|state| {
            for key in keys.filter(|key| self.txn.core().private_keys_for(key).is_none()) {
                state.locks.hold(&key, HeldLock { shared, ..HeldLock::default() });
            }
        });
    }

    /// Takes an exclusive lock on each written key that has no such lock yet: first the postponed locks in
    /// key order, and then the other locks in the order written. In an optimistic transaction, or while
    /// [write locks are deferred](Locker::defers_write_locks), it only [spills if
    /// needed](crate::Transaction::spill_if_needed).
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_keys`] does, or with `AlreadyExists` if an inserted key turns out to exist.
    pub async fn lock_writes(&self, wait: LockWait) -> Result<()> {
        if self.has_postponed_locks() {
            self.take_postponed_locks(wait).await?;
        }
        self.lock_writes_or_postpone(wait, &|_| false).await
    }

    /// Like [`Locker::lock_writes`], but takes no lock that was postponed, and may postpone the locks of the
    /// keys that pass `may_postpone`. It postpones locks only if the current statement has spilled and
    /// [overwrites](crate::Transaction::overwrite) keys under a range lock. The statement must call
    /// [`Locker::lock_writes`] before it relies on these locks or succeeds.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_writes`] does.
    pub async fn lock_writes_or_postpone(
        &self,
        wait: LockWait,
        may_postpone: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<()> {
        self.spill_if_needed().await?;
        if self.txn.mode() == TxnMode::Optimistic || self.defers_write_locks() {
            return Ok(());
        }
        loop {
            let (keys, savepoint, is_last) = self.unlocked_writes(may_postpone)?;
            if !keys.is_empty() {
                self.lock_written_keys(&keys, wait).await?;
                self.txn.with_state(|state| state.on_writes_locked(savepoint));
            }
            if is_last {
                return Ok(());
            }
            tokio::task::yield_now().await;
            self.spill_if_needed().await?;
        }
    }

    /// Returns whether [`Locker::lock_writes`] would request any lock, or may do so. The answer is also
    /// `true` if there are too many writes to examine at once.
    #[must_use]
    pub fn has_unlocked_writes(&self) -> bool {
        if self.txn.mode() != TxnMode::Pessimistic || self.defers_write_locks() {
            return false;
        }
        if self.has_postponed_locks() {
            return true;
        }
        match self.unlocked_writes(&|_| false) {
            Ok((keys, _, is_last)) => !keys.is_empty() || !is_last,
            Err(_) => true,
        }
    }

    /// Examines a bounded number of writes. Returns the written keys whose exclusive locks are missing and
    /// not postponed, in the order written. Also returns the savepoint after the examined writes, and whether
    /// they were the last writes.
    fn unlocked_writes(&self, may_postpone: &dyn Fn(&[u8]) -> bool) -> Result<(Vec<Bytes>, usize, bool)> {
        self.txn.with_state(|state| {
            let start = state.owed.writes_locked_until;
            let statement_start = state.buffer.read_savepoint(true);
            let end = state.buffer.savepoint();
            let postpones =
                state.locks.has_recent_covered_writes() && state.buffer.has_spilled_since(statement_start);
            let is_unlocked = |key: &Bytes| {
                if self.txn.core().private_keys_for(key).is_some() {
                    return false;
                }
                if postpones && may_postpone(key) {
                    state.owed.postponed.add(key, start..end);
                    return false;
                }
                state.locks.needs_write_lock(key)
            };
            let (keys, savepoint) = state.buffer.written_from(start, is_unlocked)?;
            if keys.is_empty() {
                state.on_writes_locked(savepoint);
            }
            Ok((keys, savepoint, savepoint == state.buffer.savepoint()))
        })
    }

    fn lock_written_keys<'a>(&'a self, keys: &'a [Bytes], wait: LockWait) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let wait = if wait == LockWait::SkipLocked { LockWait::NoWait } else { wait };
            let options = LockOptions { wait, ..LockOptions::default() };
            let key_locker = KeyLocker::new(self, keys, options).for_writes();
            let has_unchecked_inserts =
                self.txn.with_state(|state| keys.iter().any(|key| state.buffer.must_not_exist(key)));
            if !has_unchecked_inserts {
                let locks = vec![KeyLock::Blind; keys.len()];
                return key_locker.with_locks(&locks).run(keys.len()).await.map(drop);
            }
            key_locker.run(keys.len()).await?;
            self.txn.with_state(|state| {
                let is_duplicate = |key: &&Bytes| {
                    state.buffer.must_not_exist(key) && state.locks.get(key).is_some_and(|lock| lock.exists)
                };
                match keys.iter().find(is_duplicate) {
                    Some(key) => Err(Error::AlreadyExists { key: key.clone() }),
                    None => Ok(()),
                }
            })
        })
    }

    /// Releases the key locks on the `keys` that were not written.
    ///
    /// Without range locks, or once the key locks have spilled, the primary key stays locked for as long as
    /// other locks refer to it, because they cannot be pointed at another primary.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn unlock_keys(&self, mut keys: Vec<Bytes>) -> Result<()> {
        self.txn.with_state(|state| {
            keys.retain(|key| state.buffer.get(key).is_none());
            state.check_spill()
        })?;
        self.give_back(LockSet { keys, ranges: Vec::new() }).await
    }

    /// Releases range locks, such as the lock in [`LockedValue::gap`].
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn unlock_ranges(&self, slots: &[RangeSlot]) -> Result<()> {
        let ranges = self.txn.with_state(|state| state.locks.forget_ranges(slots));
        self.give_back(LockSet { keys: Vec::new(), ranges }).await
    }

    /// Keeps the lock on each of `keys` that may exist in the store, even if the key's write is rolled back.
    pub fn keep_locks(&self, keys: &[Bytes]) {
        self.txn.with_state(|state| {
            for key in keys {
                if state.locks.get(key).is_some_and(|lock| lock.exists || lock.blind) {
                    state.locks.make_explicit(key);
                }
            }
        });
    }

    /// Keeps the locks of the deletes since `savepoint` that other transactions are waiting for, even if the
    /// deletes are rolled back. InnoDB makes an implicit lock explicit when another transaction meets it. If
    /// a store does not answer, its keys are assumed to have no waiters.
    pub fn keep_awaited_locks(&self, savepoint: Savepoint) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let is_implicit_delete = |state: &TxnState, key: &Bytes| {
                state.buffer.get(key) == Some(None) && state.locks.get(key).is_some_and(|lock| lock.implicit)
            };
            let cluster = &self.txn.core().cluster;
            // If the keys are too many to list, all stores are asked.
            let listed: Option<HashSet<Bytes>> = self.txn.with_state(|state| {
                if state.buffer.has_spilled_since(savepoint.0) {
                    return None;
                }
                let mut keys = HashSet::new();
                let mut position = savepoint.0;
                while position < state.buffer.savepoint() {
                    let (deleted, next) =
                        state.buffer.written_from(position, |key| is_implicit_delete(state, key)).ok()?;
                    keys.extend(deleted);
                    position = next;
                }
                Some(keys)
            });
            let leader = |key: &Bytes| cluster.regions().cached(&codec::encoded_bytes(key))?.leader_store();
            let stores: HashSet<StoreId> = match &listed {
                Some(keys) => keys.iter().filter_map(leader).collect(),
                None => {
                    let stores = cluster.pd().all_stores().await.unwrap_or_default();
                    stores.iter().filter_map(|store| store.id().if_set()).collect()
                }
            };
            let mut waits = cluster.lock_waits(stores.into_iter().collect()).await;
            waits.retain(|wait| Some(Timestamp(wait.wait_for_txn)) == self.txn.try_start_ts());
            let mut keys: Vec<Bytes> = waits.into_iter().map(|wait| wait.key).collect();
            self.txn.with_state(|state| {
                keys.retain(|key| match &listed {
                    Some(listed) => listed.contains(key),
                    None => {
                        is_implicit_delete(state, key) && state.buffer.get_at(key, savepoint.0) != Some(None)
                    }
                });
            });
            self.keep_locks(&keys);
        })
    }

    /// Releases the locks that only protected writes that have since been rolled back: the write intents of
    /// absent keys, and the locks of [`Locker::lock_writes`]. InnoDB drops its implicit locks too. A key
    /// that was also read keeps a shared range lock, or its key lock if the cluster has no range locks.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::unlock_keys`] does.
    pub async fn release_undone_locks(&self) -> Result<()> {
        let (keys, flushed) = self.txn.with_state(|state| state.locks.take_undone());
        if !keys.is_empty() {
            Box::pin(self.release_implicit_locks(keys)).await?;
        }
        for mut undone in flushed {
            while let Some(keys) =
                self.txn.with_state(|state| undone.next_keys(&state.locks, &state.buffer))?
            {
                Box::pin(self.release_implicit_locks(keys)).await?;
                // A full disk is often the reason for the rollback, and the runs may stay in memory.
                match self.spill_if_needed().await {
                    Ok(()) | Err(Error::Spill { is_full: true, .. }) => tokio::task::yield_now().await,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    async fn release_implicit_locks(&self, keys: Vec<Bytes>) -> Result<()> {
        let (mut keys, read) = self.txn.with_state(|state| {
            let is_unread = |key: &Bytes| state.locks.get(key).is_none_or(|lock| !lock.becomes_range_on_undo);
            keys.into_iter().partition::<Vec<Bytes>, _>(is_unread)
        });
        if !read.is_empty() {
            let points: Vec<KeyRange> = read.iter().map(|key| KeyRange::point(key)).collect();
            if Box::pin(self.try_lock_ranges(points, true)).await? {
                // Locking the keys again checks that their locks were not lost. Otherwise the new range locks
                // could be on newer data than the reads have returned.
                let owner = self.txn.lock_owner().await?;
                Box::pin(keys::point_at_primary(self, &owner, read.clone())).await?;
                keys.extend(read);
            }
        }
        if keys.is_empty() { Ok(()) } else { self.unlock_keys(keys).await }
    }

    /// Forgets and releases the key locks of `locks`, and releases its range locks, which the caller has
    /// already forgotten.
    fn give_back(&self, mut locks: LockSet) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let can_repoint = self.txn.mode() == TxnMode::Optimistic || self.txn.uses_range_locks();
            let lost_primary =
                self.txn.with_state(|state| state.locks.forget_keys(&mut locks.keys, can_repoint));
            if self.txn.mode() == TxnMode::Optimistic || locks.is_empty() {
                return Ok(());
            }
            let unrecorded = UnrecordedLocks::new(&self.txn, self.txn.lock_owner().await?, locks);
            if lost_primary {
                Box::pin(keys::replace_primary(self)).await?;
            }
            unrecorded.release().await
        })
    }

    /// Returns a scanner that locks a range as it reads it, merged with the buffered writes.
    #[must_use]
    pub fn lock_scan(&self, range: KeyRange, options: LockScanOptions) -> LockScanner {
        LockScanner::new(self.clone(), range, options)
    }

    /// Locks whole ranges without reading them and without waiting, either all of them or none. Afterwards a
    /// snapshot at a fresh timestamp shows their newest data. Returns `false` after a conflict, and always if
    /// the transaction is optimistic or the cluster has no range locks; the caller must then scan the ranges.
    ///
    /// # Errors
    ///
    /// Fails if PD or a region stays unavailable, or if the transaction has ended.
    pub async fn try_lock_ranges(&self, mut ranges: Vec<KeyRange>, shared: bool) -> Result<bool> {
        ranges.retain(|range| !range.is_empty() && self.txn.core().private_keys_for(&range.start).is_none());
        if ranges.is_empty() {
            return Ok(true);
        }
        if self.txn.mode() == TxnMode::Optimistic || !self.txn.uses_range_locks() {
            return Ok(false);
        }
        self.spill_if_needed().await?;
        let is_locked = scanner::try_lock_ranges(self, ranges.clone(), shared).await?;
        if is_locked && !shared {
            self.txn.with_state(|state| state.locks.set_whole_ranges(ranges));
        }
        Ok(is_locked)
    }

    /// Locks and reads several short ranges at once and without waiting, either all of them or none. Returns
    /// `None` after a conflict, if a range has more than `pairs_max` pairs or large values, and always if the
    /// transaction is optimistic or the cluster has no range locks. The caller must then scan the ranges one
    /// by one.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, or if the transaction has ended.
    pub fn try_lock_scans<'a>(
        &'a self,
        ranges: &'a [KeyRange],
        options: LockScanOptions,
        pairs_max: usize,
    ) -> BoxFuture<'a, Result<Option<LockedRanges>>> {
        Box::pin(scanner::try_lock_scans(self, ranges, options, pairs_max))
    }

    /// Returns the largest commit timestamp that a locking read has seen, deletes included. It is an upper
    /// bound if the stores did not report it.
    #[must_use]
    pub fn newest_commit_ts(&self) -> Timestamp {
        self.txn.newest_commit_ts()
    }

    /// Prepares for lock requests. It waits for the cleanup of cancelled requests, which could otherwise
    /// release a lock that the new requests take.
    async fn begin_locking(&self) -> Result<LockOwner> {
        while let Some(cleanup) = self.txn.with_state(|state| state.locks.running_cleanup()) {
            cleanup.await;
        }
        self.txn.with_state(|state| state.check_running())?;
        self.txn.lock_owner().await
    }

    /// Returns a `LockRead` request without keys or a range.
    fn lock_read_request(&self, owner: &LockOwner) -> LockReadRequest {
        self.txn.with_state(|state| LockReadRequest {
            start_version: owner.start_ts.0,
            primary_lock: state.locks.primary().cloned().unwrap_or_default(),
            lock_ttl: owner.lock_ttl_ms(),
            for_update_ts: state.for_update_ts.max(owner.start_ts).0,
            range_lock_id: state.locks.next_range_lock_id(),
            max_bytes: super::RESPONSE_BYTES_MAX,
            large: state.is_large(),
            weight: state.deadlock_weight(),
            ..Default::default()
        })
    }
}

impl LockedValue {
    /// Replaces the committed state with the transaction's `write`, if any, and drops an unrequested value.
    fn apply_write(&mut self, write: Option<Option<Bytes>>, options: LockOptions) {
        if let Some(value) = write {
            self.exists = value.is_some();
            self.value = value;
        }
        if !options.return_values {
            self.value = None;
        }
    }
}
