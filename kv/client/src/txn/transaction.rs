//! The transaction API: buffered writes, reads merged with them, and the three ways to end a transaction:
//! commit, prepare and rollback. Locks are taken through its [`Locker`].

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use crate::error::{Error, Result};
use crate::txn::context::TxnContext;
use crate::txn::gate::CommitGate;
use crate::txn::locking::Locker;
use crate::txn::state::{Ending, TxnPhase, TxnProgress};
use crate::txn::{
    Overlay, PreparedTransaction, PrivateWrites, ReadView, Savepoint, ScanOptions, TxnCore, TxnMode,
    TxnOptions, TxnScanner, committer, spilling,
};

/// A transaction. Cheap to clone; all clones are the same transaction.
///
/// Dropping the last clone without commit or rollback releases its locks in the background.
#[derive(Clone)]
pub struct Transaction {
    locker: Locker,
}

impl Transaction {
    pub(crate) async fn begin(core: Arc<TxnCore>, options: TxnOptions) -> Result<Self> {
        let txn = Arc::new(TxnContext::new(core, options));
        if !txn.options().lazy {
            txn.start_ts().await?;
        }
        Ok(Transaction { locker: Locker { txn } })
    }

    fn context(&self) -> &Arc<TxnContext> {
        &self.locker.txn
    }

    /// Returns the locking API, which takes, releases and lists the transaction's locks.
    #[must_use]
    #[inline]
    pub fn locker(&self) -> &Locker {
        &self.locker
    }

    /// Returns the corrections that the transaction's snapshot reads see.
    #[must_use]
    #[inline]
    pub fn overlay(&self) -> Overlay<'_> {
        Overlay { txn: self.context() }
    }

    /// Returns the concurrency control mode.
    #[must_use]
    pub fn mode(&self) -> TxnMode {
        self.context().mode()
    }

    /// Returns the start timestamp, allocating it first if the transaction is lazy.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub fn start_ts(&self) -> impl Future<Output = Result<Timestamp>> {
        self.context().start_ts()
    }

    /// Returns a new timestamp, which also becomes the start timestamp if there is none yet.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub fn timestamp(&self) -> impl Future<Output = Result<Timestamp>> {
        let txn = self.context();
        txn.timestamps().fresh(txn.core())
    }

    /// Returns the start timestamp if it has been allocated.
    #[must_use]
    pub fn try_start_ts(&self) -> Option<Timestamp> {
        self.context().try_start_ts()
    }

    /// Returns the timestamp of the transaction's snapshot, taking the snapshot if there is none yet.
    ///
    /// As in InnoDB, a pessimistic transaction's snapshot dates from the first call of this method, not from
    /// the first lock. The snapshot therefore includes the commits for which the transaction has waited until
    /// then. An optimistic transaction must read at its start timestamp, against which conflicts are checked.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if the timestamp cannot be allocated.
    pub async fn read_ts(&self) -> Result<Timestamp> {
        let txn = self.context();
        match txn.mode() {
            TxnMode::Optimistic => txn.start_ts().await,
            TxnMode::Pessimistic => txn.timestamps().snapshot_ts(txn.core()).await,
        }
    }

    /// Returns the timestamp of the snapshot if it has been taken.
    #[must_use]
    pub fn try_read_ts(&self) -> Option<Timestamp> {
        self.context().try_read_ts()
    }

    /// Returns a view at `ts`, merged with the buffered writes. READ COMMITTED statements and current reads
    /// pass a fresh timestamp; others pass [`Transaction::read_ts`].
    #[must_use]
    pub fn view(&self, ts: Timestamp) -> ReadView {
        ReadView::of_transaction(self.context(), ts)
    }

    /// Returns the view at the start timestamp. A pooled start timestamp may miss recent commits, so in that
    /// case the view is at the snapshot's timestamp.
    async fn start_view(&self) -> Result<ReadView> {
        let ts =
            if self.context().has_pooled_start() { self.read_ts().await? } else { self.start_ts().await? };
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

    /// Returns the values of the `keys` that exist at the start timestamp, merged with the buffered writes.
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
        self.context().state().buffer.get(key)
    }

    /// Writes a value.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let mut state = self.context().state();
        state.check_running()?;
        state.buffer.put(key.into(), value.into());
        Ok(())
    }

    /// Writes a *dependent* key, or deletes it if `value` is `None`. A key is dependent if every transaction
    /// that writes it also writes a certain other key. For example, an index entry is written only together
    /// with its row. The other key reveals any write conflict, so a one-phase commit does not look up the
    /// versions of the dependent key.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn write_dependent(&self, key: Bytes, value: Option<Bytes>) -> Result<()> {
        let mut state = self.context().state();
        state.check_running()?;
        state.buffer.write_dependent(key, value);
        Ok(())
    }

    /// Writes a key that the transaction has seen to exist, or deletes it if `value` is `None`.
    ///
    /// Once the writes have spilled, the key gets no key lock if [`Locker::try_lock_ranges`] has locked it
    /// exclusively. On a stored key, that range lock conflicts with the same requests as a key lock would.
    ///
    /// # Errors
    ///
    /// Returns `Error::TransactionEnded` after commit or rollback.
    pub fn overwrite(&self, key: Bytes, value: Option<Bytes>) -> Result<()> {
        let mut state = self.context().state();
        state.check_running()?;
        if state.buffer.is_spilled()
            && !self.context().is_deferring(&state)
            && state.locks.is_in_whole_range(&key)
            // A key that was written before may exist only in the buffer, and not in the store.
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
        let mut state = self.context().state();
        state.check_running()?;
        let exists = match (self.context().core().private_keys_for(&key), self.mode()) {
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
        let mut state = self.context().state();
        state.check_running()?;
        state.buffer.delete(key.into());
        Ok(())
    }

    /// Creates a savepoint.
    #[must_use]
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.context().state().buffer.savepoint())
    }

    /// Marks the start of a statement and returns a savepoint for it. Views can exclude the statement's own
    /// writes with `ReadView::before_statement`.
    pub fn begin_statement(&self) -> Savepoint {
        let mut state = self.context().state();
        state.buffer.begin_statement();
        Savepoint(state.buffer.savepoint())
    }

    /// Returns the savepoint at which the current statement began.
    #[must_use]
    pub fn statement_start(&self) -> Savepoint {
        Savepoint(self.context().state().buffer.read_savepoint(true))
    }

    /// Continues the statement that began at `start`, after statements that were nested in it.
    pub fn resume_statement(&self, start: Savepoint) {
        self.context().state().buffer.resume_statement(start.0);
    }

    /// Undoes the writes made after the savepoint, which stays valid. Locks are retained; see
    /// [`Locker::release_undone_locks`].
    pub fn rollback_to(&self, savepoint: Savepoint) {
        self.context().state().rollback_to(savepoint.0);
    }

    /// Returns whether anything was written.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.context().has_writes()
    }

    /// Returns whether nothing was written or locked.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        let state = self.context().state();
        state.buffer.is_empty() && state.locks.is_empty()
    }

    /// Returns whether the transaction was committed or rolled back.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.context().state().is_ended()
    }

    /// Returns the total size of the written keys and values, or an upper bound if the transaction is large.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.context().state().buffer.size_bytes()
    }

    /// Returns whether the transaction has spilled writes or locks, or had when it ended.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.context().with_state(|state| state.is_large() || state.spill.progress.is_some())
    }

    /// Returns the progress. The progress of a large transaction stays valid during and after its commit or
    /// rollback.
    #[must_use]
    pub fn progress(&self) -> TxnProgress {
        self.context().with_state(|state| state.progress())
    }

    /// Returns the approximate memory usage of the buffered writes and the locks, without what has spilled.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.context().with_state(|state| state.memory_bytes())
    }

    /// Checks that all reads of buffered writes were complete. Methods that return no `Result`, such as
    /// [`Transaction::buffered_write`], find nothing if a read fails. A caller must therefore make this check
    /// before it reveals their results.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file could not be read. The transaction can then only be rolled
    /// back.
    pub fn check_spill(&self) -> Result<()> {
        self.context().check_spill()
    }

    /// Bounds the transaction's memory usage, if [`TxnOptions::spill`](crate::TxnOptions::spill) is set:
    /// charges the usage to the budget, spills if the usage is too high, and merges range locks if there are
    /// too many. A caller that writes much should call this between batches. Locking keys has the same
    /// effect. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file cannot be written, which leaves the transaction intact. Also
    /// fails as [`Transaction::check_spill`] does, or if a region stays unavailable.
    pub fn spill_if_needed(&self) -> impl Future<Output = Result<()>> {
        self.locker.spill_if_needed()
    }

    /// Spills all writes and key locks now, if [`TxnOptions::spill`](crate::TxnOptions::spill) is set.
    /// Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a spill file cannot be written, which leaves the transaction intact.
    pub fn spill(&self) -> BoxFuture<'_, Result<()>> {
        spilling::spill(self.context())
    }

    /// Commits the transaction and returns the commit timestamp, or `None` if there was nothing to commit.
    /// The transaction ends in either case. Not cancel-safe: a dropped commit has an unknown result.
    ///
    /// # Errors
    ///
    /// Fails on conflicts, lost locks, duplicate keys or unavailable regions. Nothing was committed unless
    /// the error is `Error::ResultUndetermined`, which means that the outcome could not be read either.
    pub async fn commit(&self) -> Result<Option<Timestamp>> {
        self.commit_with_gate(None).await
    }

    /// Commits like [`Transaction::commit`], provided that `gate` allows the commit timestamp.
    ///
    /// # Errors
    ///
    /// Returns `Error::CommitTsRejected` if the gate rejects the timestamp and `Error::Cancelled` if it
    /// cancels the commit, in addition to the errors of [`Transaction::commit`].
    pub fn commit_with_gate(
        &self,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> BoxFuture<'_, Result<Option<Timestamp>>> {
        boxed(|| async move {
            // Spilling comes first, because it can make the transaction large, and the prewrite of a large
            // transaction settles fewer owed locks.
            let settled = async {
                spilling::spill_before_commit(self.context()).await?;
                self.locker.settle(Ending::Commit).await
            };
            if let Err(error) = settled.await {
                drop(self.rollback().await);
                return Err(error);
            }
            let mut state = self.context().end(TxnPhase::Prewriting)?;
            let private_writes = spilling::take_private_writes(self.context(), &mut state);
            state.buffer.clear_undo();
            let result = boxed(|| committer::commit(self.context(), state, gate)).await;
            self.context().timestamps().release_gc_guard();
            if result.is_ok()
                && let Some(private) = &self.context().core().private
            {
                private.commit(private_writes).await;
            }
            result
        })
    }

    /// Ends a pessimistic transaction without committing it: validates its key locks, replicates them and
    /// points them at a new primary key, which starts with `primary_prefix`. The caller must then store the
    /// result and call [`PreparedTransaction::make_permanent`].
    ///
    /// A transaction that wrote nothing to the cluster validates and releases its locks, and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost` or `AlreadyExists`, if the transaction began before the cluster had range locks,
    /// if a spill file cannot be written, or if a region stays unavailable. The transaction must then be
    /// rolled back.
    pub fn prepare<'a>(
        &'a self,
        primary_prefix: &'a [u8],
    ) -> BoxFuture<'a, Result<(Option<PreparedTransaction>, PrivateWrites)>> {
        boxed(|| async move {
            self.spill_if_needed().await?;
            self.locker.settle(Ending::WithoutPrewrite).await?;
            spilling::settle_private_keys(self.context()).await?;
            let writes =
                self.context().with_state(|state| spilling::take_private_writes(self.context(), state));
            let private = PrivateWrites { keys: self.context().core().private.clone(), writes };
            if !self.is_dirty() {
                self.commit().await?;
                return Ok((None, private));
            }
            let prepared = PreparedTransaction::prepare(self.context(), primary_prefix).await?;
            Ok((Some(prepared), private))
        })
    }

    /// Discards all writes and releases the locks. Does nothing if the transaction has already ended. A large
    /// transaction goes on releasing its locks if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the pessimistic locks cannot be released; they then expire.
    pub fn rollback(&self) -> BoxFuture<'_, Result<()>> {
        boxed(|| async move {
            let Ok(state) = self.context().end(TxnPhase::RollingBack) else { return Ok(()) };
            self.context().timestamps().release_gc_guard();
            if self.mode() != TxnMode::Pessimistic {
                return Ok(());
            }
            let Some(start) = self.context().timestamps().try_start() else { return Ok(()) };
            let owner = self.context().lock_owner_at(start);
            let is_large = state.is_large();
            let locks = state.locks;
            let release = async move { locks.release_all(&owner).await };
            if !is_large {
                return release.await;
            }
            // If the task is aborted, the locks expire.
            tokio::spawn(release).await.unwrap_or(Ok(()))
        })
    }
}
