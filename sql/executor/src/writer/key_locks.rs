//! The key locks of a writer, with the values that they protect.
//!
//! InnoDB locks keys one at a time, and never holds a later key while it waits for an earlier one. To get the
//! same result with few requests, a writer first locks the keys of many rows speculatively, without waiting.
//! It then uses them one by one, and releases those that it has not reached before it waits for any other.
//!
//! Some written keys are not known in advance, such as the index entries of a replaced row. They are locked
//! before the writer takes its next key, as long as that costs few requests, and otherwise at the end of the
//! chunk.

use std::sync::Arc;

use ahash::AHashMap;
use bytes::Bytes;
use rutile_base::future::boxed;
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::{AbsentKey, KeyLock, LockOptions, LockWait, LockedValue, Transaction, TxnMode};

use crate::context::StatementContext;
use rutile_error::Result;
use rutile_planner::context::FastPath;

/// Number of requests that a writer spends on locking its writes before its next key, not counting those that
/// wait.
const ORDERING_REQUESTS_MAX: usize = 8;

/// The purpose of a key lock. Each mode includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyMode {
    /// An entry of a non-unique index, whose value is never used. It is only locked in advance.
    Blind,
    /// A foreign key's parent: a shared lock, which does not read the value.
    Parent,
    /// A key to insert: a write intent, or a shared lock on a duplicate.
    Insert,
    /// A key to write whether or not it exists.
    Overwrite,
}

impl KeyMode {
    /// Returns the predicted lock. The gap of a missing parent is locked only when the row is written.
    fn speculative_lock(self) -> KeyLock {
        match self {
            KeyMode::Blind => KeyLock::Blind,
            KeyMode::Parent => KeyLock::Reference,
            KeyMode::Insert => KeyLock::Insert,
            KeyMode::Overwrite => KeyLock::Overwrite,
        }
    }
}

struct LockedKey {
    mode: KeyMode,
    /// The committed value, which is empty in mode `Parent`. `None` if the key does not exist.
    value: Option<Bytes>,
    /// Whether the lock was newly taken, rather than already held by the transaction.
    acquired: bool,
    /// Whether the writer has not used the key yet.
    speculative: bool,
}

/// The keys that a writer has locked for its current rows.
pub(crate) struct KeyLocks<'a> {
    txn: &'a Transaction,
    keys: AHashMap<Bytes, LockedKey>,
    memory: &'a Arc<MemoryTracker>,
    /// Memory reserved for the values in `keys`.
    reservation: Option<Reservation>,
    pub wait: LockWait,
    /// The lock on a parent that does not exist.
    absent_parent: AbsentKey,
    may_prefetch: bool,
    /// Whether the keys of the next rows have been locked speculatively.
    prefetched: bool,
    /// Whether speculative locking stopped at a key that another transaction has locked.
    blocked: bool,
    /// The deleted keys that a check has met since the writes were last locked. InnoDB makes their locks
    /// explicit.
    rechecked: Vec<Bytes>,
    /// The requests that count towards [`ORDERING_REQUESTS_MAX`].
    ordering_requests: usize,
}

impl<'a> KeyLocks<'a> {
    pub fn new(txn: &'a Transaction, ctx: &'a StatementContext) -> KeyLocks<'a> {
        let absent_parent = if ctx.txn.locks_gaps() { AbsentKey::Gap } else { AbsentKey::Ignore };
        KeyLocks {
            txn,
            keys: AHashMap::new(),
            memory: &ctx.memory,
            reservation: None,
            wait: LockWait::TimeoutMs(ctx.settings.lock_wait_timeout_ms),
            absent_parent,
            may_prefetch: ctx.allows(FastPath::SpeculativeLocks),
            prefetched: false,
            blocked: false,
            rechecked: Vec::new(),
            ordering_requests: 0,
        }
    }

    fn options(&self, mode: KeyMode) -> LockOptions {
        LockOptions {
            wait: self.wait,
            shared: mode != KeyMode::Overwrite,
            absent: if mode == KeyMode::Parent { self.absent_parent } else { AbsentKey::WriteIntent },
            return_values: mode != KeyMode::Parent,
            before_statement: false,
        }
    }

    fn record(&mut self, key: Bytes, mode: KeyMode, locked: LockedValue, speculative: bool) -> Result<()> {
        let value = locked.exists.then(|| locked.value.unwrap_or_default());
        let bytes = value.as_ref().map_or(0, Bytes::len);
        let mut new = LockedKey { mode, value, acquired: locked.acquired, speculative };
        if let Some(old) = self.keys.get(&key) {
            new.speculative &= old.speculative;
            // An existing key that was needed in a weaker mode stays locked.
            new.acquired =
                if old.speculative || old.value.is_none() { new.acquired || old.acquired } else { false };
        }
        self.keys.insert(key, new);
        if bytes > 0 {
            let memory = self.memory;
            self.reservation.get_or_insert_with(|| memory.reserve()).grow(bytes)?;
        }
        Ok(())
    }

    /// Returns whether the keys of the next rows should be passed to [`KeyLocks::prefetch`].
    pub fn needs_prefetch(&self) -> bool {
        !self.prefetched
    }

    /// Locks keys speculatively, in order, up to the first that another transaction has locked.
    ///
    /// # Errors
    ///
    /// Fails if a lock request fails, or if the values exceed the memory quota.
    pub async fn prefetch(&mut self, keys: Vec<Bytes>, mode: KeyMode) -> Result<()> {
        self.prefetch_each(keys.into_iter().map(|key| (key, mode)).collect()).await
    }

    /// Like [`KeyLocks::prefetch`], with a mode for each key. No key may occur in two modes.
    ///
    /// # Errors
    ///
    /// Fails as [`KeyLocks::prefetch`] does.
    pub async fn prefetch_each(&mut self, mut keys: Vec<(Bytes, KeyMode)>) -> Result<()> {
        self.prefetched = true;
        if keys.len() > 1 {
            keys.retain(|(key, mode)| {
                self.keys.get(key).is_none_or(|locked| locked.mode < *mode)
                    && self.txn.buffered_write(key).is_none()
            });
        }
        if keys.len() < 2 || !self.may_prefetch {
            return Ok(());
        }
        let (keys, modes): (Vec<Bytes>, Vec<KeyMode>) = keys.into_iter().unzip();
        let locks: Vec<KeyLock> = modes.iter().map(|mode| mode.speculative_lock()).collect();
        let locked = self.txn.locker().try_lock_each(&keys, &locks).await?;
        self.blocked |= locked.len() < keys.len();
        self.keys.reserve(locked.len());
        for ((key, mode), locked) in keys.into_iter().zip(modes).zip(locked) {
            if locked.exists || self.options(mode).absent != AbsentKey::Gap {
                self.record(key, mode, locked, true)?;
            }
        }
        Ok(())
    }

    /// Locks all of `keys` speculatively and without waiting, or else releases the speculative locks and
    /// returns false.
    ///
    /// # Errors
    ///
    /// Fails as [`KeyLocks::prefetch`] does.
    pub async fn prefetch_all(&mut self, mut keys: Vec<Bytes>, mode: KeyMode) -> Result<bool> {
        keys.retain(|key| self.txn.buffered_write(key).is_none());
        let locked = self.txn.locker().try_lock_keys(keys.clone(), self.options(mode)).await?;
        let is_complete = locked.len() == keys.len();
        for (key, locked) in keys.into_iter().zip(locked) {
            self.record(key, mode, locked, true)?;
        }
        if !is_complete {
            self.release(|locked| locked.speculative).await?;
        }
        Ok(is_complete)
    }

    /// Locks a key and returns its current value, which is the transaction's own write if there is one.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_keys`](rutile_client::Locker::lock_keys) and [`KeyLocks::prepare_to_wait`] do,
    /// or if the value exceeds the memory quota.
    pub async fn lock(&mut self, key: &Bytes, mode: KeyMode) -> Result<Option<Bytes>> {
        let written = self.txn.buffered_write(key);
        if written.is_none()
            && self.locks_in_write_order()
            && self.keys.get(key).is_none_or(|locked| locked.speculative || locked.mode < mode)
            && self.txn.locker().has_unlocked_writes()
        {
            Box::pin(self.lock_earlier_writes()).await?;
        }
        let locked = self.keys.get_mut(key).filter(|locked| locked.mode >= mode);
        let committed = locked.map(|locked| {
            locked.speculative = false;
            locked.value.clone()
        });
        if written == Some(None) {
            self.rechecked.push(key.clone());
        }
        match written.or(committed) {
            Some(value) => Ok(value),
            None => boxed(|| self.request(key, mode)).await,
        }
    }

    /// Prepares for writing a key that need not be unique.
    ///
    /// # Errors
    ///
    /// Fails as [`KeyLocks::prepare_to_wait`] does.
    pub async fn prepare_to_put(&mut self, key: &Bytes) -> Result<()> {
        // Once the key is written, a speculative lock on it can no longer be released.
        if self.locks_in_write_order()
            && self.keys.get(key).is_some_and(|locked| locked.speculative)
            && self.txn.locker().has_unlocked_writes()
        {
            Box::pin(self.lock_earlier_writes()).await?;
        }
        Ok(())
    }

    /// Prepares for rejecting a row as a duplicate. InnoDB has changed the row's earlier entries by then, so
    /// it waits for their locks even if IGNORE then undoes the changes. A writer that must not wait fails
    /// instead.
    ///
    /// # Errors
    ///
    /// Fails as [`KeyLocks::prepare_to_wait`] does.
    pub async fn prepare_to_reject(&mut self) -> Result<()> {
        if self.ordering_requests < ORDERING_REQUESTS_MAX && self.txn.locker().has_unlocked_writes() {
            Box::pin(self.lock_earlier_writes()).await?;
        }
        Ok(())
    }

    /// Returns whether the writes so far are locked before the next key is taken.
    fn locks_in_write_order(&self) -> bool {
        self.ordering_requests < ORDERING_REQUESTS_MAX
            && self.wait != LockWait::NoWait
            && !self.txn.locker().defers_write_locks()
    }

    /// Locks the writes so far. The speculative locks are released only if that has to wait.
    async fn lock_earlier_writes(&mut self) -> Result<()> {
        match self.txn.locker().lock_writes(LockWait::NoWait).await {
            Err(rutile_client::Error::LockNoWait { .. }) => self.prepare_to_wait().await,
            result => {
                self.ordering_requests += 1;
                Ok(result?)
            }
        }
    }

    /// Locks a key that the transaction has not written, and returns its committed value.
    async fn request(&mut self, key: &Bytes, mode: KeyMode) -> Result<Option<Bytes>> {
        let options = self.options(mode);
        let mut locked = None;
        if !self.blocked && !self.keys.is_empty() {
            locked = self.txn.locker().try_lock_keys(vec![key.clone()], options).await?.pop();
        }
        if locked.is_none() {
            self.prepare_to_wait().await?;
            locked = self.txn.locker().lock_keys(vec![key.clone()], options).await?.pop();
        }
        self.record(key.clone(), mode, locked.unwrap_or_default(), false)?;
        Ok(self.keys.get(key).and_then(|locked| locked.value.clone()))
    }

    /// Treats the write intent on a key as speculative again, because its row is not inserted after all.
    pub fn abandon(&mut self, key: &Bytes) {
        if let Some(locked) = self.keys.get_mut(key).filter(|locked| locked.value.is_none()) {
            locked.speculative = true;
        }
    }

    /// Returns whether a key has been locked or written.
    pub fn is_locked_or_written(&self, key: &Bytes) -> bool {
        self.keys.contains_key(key) || self.txn.buffered_write(key).is_some()
    }

    /// Returns the current value of a key that has been locked or written.
    pub fn value(&self, key: &Bytes) -> Option<Bytes> {
        self.txn.buffered_write(key).unwrap_or_else(|| self.keys.get(key)?.value.clone())
    }

    /// Releases the speculative locks, and locks everything that has been written so far.
    ///
    /// # Errors
    ///
    /// Fails as [`KeyLocks::release_unused`] and [`KeyLocks::lock_writes`] do.
    pub async fn prepare_to_wait(&mut self) -> Result<()> {
        self.release(|locked| locked.speculative).await?;
        self.lock_writes().await
    }

    /// Locks the written keys that are not locked yet.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_writes`](rutile_client::Locker::lock_writes) does.
    pub async fn lock_writes(&mut self) -> Result<()> {
        let rechecked = std::mem::take(&mut self.rechecked);
        if self.txn.mode() == TxnMode::Pessimistic {
            let locked = self.txn.locker().lock_writes(self.wait).await;
            if !rechecked.is_empty() {
                self.txn.locker().keep_locks(&rechecked);
            }
            locked?;
        }
        Ok(())
    }

    /// Like [`KeyLocks::lock_writes`], but a large statement may postpone the locks of the keys that pass
    /// `may_postpone`.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_writes`](rutile_client::Locker::lock_writes) does.
    pub async fn lock_writes_or_postpone(
        &mut self,
        may_postpone: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<()> {
        if !self.rechecked.is_empty() {
            return Box::pin(self.lock_writes()).await;
        }
        if self.txn.mode() == TxnMode::Pessimistic {
            self.txn.locker().lock_writes_or_postpone(self.wait, may_postpone).await?;
        }
        Ok(())
    }

    /// Releases the locks that were not needed, including the write intents of rows that were not inserted,
    /// and forgets all values.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::unlock_keys`](rutile_client::Locker::unlock_keys) does.
    pub async fn release_unused(&mut self) -> Result<()> {
        self.release(|locked| locked.speculative || locked.value.is_none()).await?;
        self.keys.clear();
        self.reservation = None;
        Ok(())
    }

    async fn release(&mut self, is_unused: fn(&LockedKey) -> bool) -> Result<()> {
        self.prefetched = false;
        self.blocked = false;
        if self.keys.is_empty() {
            return Ok(());
        }
        let txn = self.txn;
        let mut unused = Vec::new();
        self.keys.retain(|key, locked| {
            if is_unused(locked) && locked.acquired && txn.buffered_write(key).is_none() {
                unused.push(key.clone());
            }
            !is_unused(locked)
        });
        if let Some(reservation) = &mut self.reservation {
            reservation.resize(
                self.keys.values().filter_map(|locked| locked.value.as_ref()).map(Bytes::len).sum(),
            )?;
        }
        if !unused.is_empty() {
            Box::pin(txn.locker().unlock_keys(unused)).await?;
        }
        Ok(())
    }
}
