//! The transaction and read views of a statement.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rutile_base::MemoryBudget;
use rutile_client::{
    Client, ExpectedReads, ReadFrom, ReadView, SpillConfig, Transaction, TxnMode, TxnOptions,
};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::OnceCell;

use rutile_error::{Error, Result};
use rutile_planner::plan::logical::LockClause;
use rutile_schema::model::TableId;

/// Supported transaction isolation levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum IsolationLevel {
    /// Each statement reads the data committed before it starts.
    ReadCommitted,
    /// All statements read one snapshot: snapshot isolation.
    RepeatableRead,
    /// Statements read the latest data and take shared locks, so rows that were read cannot change before the
    /// transaction ends.
    Serializable,
}

impl IsolationLevel {
    /// Returns the SQL keywords of the level.
    pub fn name(self) -> &'static str {
        match self {
            IsolationLevel::ReadCommitted => "READ COMMITTED",
            IsolationLevel::RepeatableRead => "REPEATABLE READ",
            IsolationLevel::Serializable => "SERIALIZABLE",
        }
    }
}

/// The state that a statement shares with its stored functions and triggers, which InnoDB treats as part of
/// it.
pub struct SharedReads {
    /// The lock on the tables that the outermost statement only reads. Its programs take no stronger one
    /// implicitly.
    implicit_lock: Option<LockClause>,
    /// The snapshot under READ COMMITTED, once a plain read has taken it.
    snapshot_ts: Mutex<Option<Timestamp>>,
}

impl SharedReads {
    /// Makes the next plain read under READ COMMITTED take a new snapshot.
    pub fn discard_snapshot(&self) {
        *self.snapshot_ts.lock() = None;
    }
}

/// The transaction of one statement. Timestamps and transactions are acquired lazily: a SELECT of constants
/// needs neither, and an autocommit point get needs no timestamp.
pub struct StatementTxn {
    client: Client,
    /// The session's open transaction (after BEGIN or with autocommit off), or the autocommit statement's own
    /// transaction.
    txn: Arc<OnceCell<Transaction>>,
    options: TxnOptions,
    isolation: IsolationLevel,
    /// Whether the transaction outlives the statement.
    explicit: bool,
    /// Whether the statement may write while still reading. If so, it must not see its own writes.
    writes: bool,
    read_only: bool,
    /// Staleness allowed for an autocommit SELECT, in seconds.
    staleness_s: u64,
    /// Whether even a read of a single key takes a timestamp.
    requires_timestamp: bool,
    view: OnceCell<ReadView>,
    /// The reads to [announce](ReadView::expect_reads) when `view` is created.
    expected_reads: OnceLock<(Vec<KeyRange>, ExpectedReads)>,
    /// Set if the statement runs stored functions or triggers, or belongs to one.
    shared: Option<Arc<SharedReads>>,
}

impl StatementTxn {
    /// Returns a weak reference for monitoring, which does not keep the transaction alive.
    pub fn downgrade(&self) -> std::sync::Weak<OnceCell<Transaction>> {
        Arc::downgrade(&self.txn)
    }

    /// Creates the transaction of an autocommit statement. It begins on the first write, and the session
    /// commits it when the statement ends.
    pub fn autocommit(client: Client, mode: TxnMode, read_only: bool) -> StatementTxn {
        StatementTxn {
            client,
            txn: Arc::default(),
            options: TxnOptions {
                mode,
                autocommit: true,
                spill: Some(SpillConfig::default()),
                ..TxnOptions::default()
            },
            isolation: IsolationLevel::RepeatableRead,
            explicit: false,
            writes: true,
            read_only,
            staleness_s: 0,
            requires_timestamp: false,
            view: OnceCell::new(),
            expected_reads: OnceLock::new(),
            shared: None,
        }
    }

    /// Creates a statement's view of the session's open transaction.
    pub fn explicit(
        client: Client,
        txn: Arc<OnceCell<Transaction>>,
        options: TxnOptions,
        isolation: IsolationLevel,
        read_only: bool,
        writes: bool,
    ) -> StatementTxn {
        StatementTxn {
            client,
            txn,
            options,
            isolation,
            explicit: true,
            writes,
            read_only,
            staleness_s: 0,
            requires_timestamp: false,
            view: OnceCell::new(),
            expected_reads: OnceLock::new(),
            shared: None,
        }
    }

    /// Sets the state that a statement of a stored function or trigger inherits from the invoking statement.
    #[must_use]
    pub fn with_shared_reads(mut self, shared: Option<Arc<SharedReads>>) -> StatementTxn {
        self.shared = shared;
        self
    }

    /// Prepares for running stored functions and triggers. `implicit_lock` is the statement's lock on the
    /// tables that it only reads, which has no effect if the statement itself belongs to such a program.
    pub fn share_reads(&mut self, implicit_lock: Option<LockClause>) {
        self.shared
            .get_or_insert_with(|| Arc::new(SharedReads { implicit_lock, snapshot_ts: Mutex::new(None) }));
    }

    /// Returns the state that the statement's stored functions and triggers inherit.
    pub fn shared_reads(&self) -> Option<Arc<SharedReads>> {
        self.shared.clone()
    }

    /// Returns the strongest lock that the statement may take on a table without a locking clause.
    pub fn implicit_lock_max(&self) -> Option<LockClause> {
        self.shared.as_ref().map_or(Some(LockClause::SHARED), |shared| shared.implicit_lock)
    }

    /// Sets the isolation level of an autocommit statement.
    #[must_use]
    pub fn with_isolation(mut self, isolation: IsolationLevel) -> StatementTxn {
        self.isolation = isolation;
        self
    }

    /// Selects the replicas that an autocommit statement reads from and the allowed staleness.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom, staleness_s: u64) -> StatementTxn {
        self.options.read_from = from;
        self.staleness_s = staleness_s;
        self
    }

    /// Returns whether followers may serve the statement's reads with a read index.
    pub(crate) fn may_read_followers(&self) -> bool {
        match self.options.read_from {
            ReadFrom::Leader | ReadFrom::Stale => false,
            ReadFrom::Local => self.client.has_local_store(),
            ReadFrom::Follower | ReadFrom::Any => true,
        }
    }

    /// Records the reads that will follow if the statement takes a snapshot.
    pub(crate) fn expect_reads(&self, ranges: Vec<KeyRange>, reads: ExpectedReads) {
        let _ = self.expected_reads.set((ranges, reads));
    }

    fn announce_reads(&self, view: ReadView) -> ReadView {
        if let Some((ranges, reads)) = self.expected_reads.get() {
            view.expect_reads(ranges, *reads);
        }
        view
    }

    fn view_at(&self, txn: &Transaction, ts: Timestamp) -> ReadView {
        match (self.explicit, self.writes) {
            // In an autocommit statement all of the transaction's writes are the statement's own, so a plain
            // snapshot suffices.
            (false, _) => self.client.snapshot(ts).read_from(self.options.read_from).into(),
            (true, false) => txn.view(ts),
            (true, true) => txn.view(ts).before_statement(),
        }
    }

    /// Whether the transaction outlives the statement (BEGIN, or autocommit off).
    pub fn is_explicit(&self) -> bool {
        self.explicit
    }

    /// Returns whether plain reads take locks implicitly (SERIALIZABLE).
    pub fn locks_reads(&self) -> bool {
        self.explicit && self.isolation == IsolationLevel::Serializable
    }

    /// Sets how long the commit waits for locks held by other transactions.
    #[must_use]
    pub fn with_lock_wait(mut self, lock_wait_ms: u64) -> StatementTxn {
        self.options.lock_wait_ms = Some(lock_wait_ms);
        self
    }

    /// Sets the [budget](TxnOptions::memory_budget) of an autocommit statement's writes and locks.
    #[must_use]
    pub fn with_memory_budget(mut self, budget: Option<Arc<MemoryBudget>>) -> StatementTxn {
        self.options.memory_budget = budget;
        self
    }

    /// Sets whether an autocommit statement [defers its write locks](TxnOptions::defers_write_locks).
    #[must_use]
    pub fn deferring_write_locks(mut self, defers: bool) -> StatementTxn {
        self.options.defers_write_locks = defers;
        self
    }

    /// Sets whether an autocommit statement takes its start timestamp [lazily](TxnOptions::lazy).
    #[must_use]
    pub fn starting_lazily(mut self, is_lazy: bool) -> StatementTxn {
        self.options.lazy = is_lazy;
        self
    }

    /// Sets whether a lazy autocommit statement may read its first key while it waits for its start
    /// timestamp.
    #[must_use]
    pub fn reading_early(mut self, is_allowed: bool) -> StatementTxn {
        self.options.disables_early_read = !is_allowed;
        self
    }

    /// Sets whether an autocommit statement must do without [`StatementTxn::latest_view`].
    #[must_use]
    pub fn requiring_timestamp(mut self, is_required: bool) -> StatementTxn {
        self.requires_timestamp = is_required;
        self
    }

    /// Sets whether an autocommit statement is [pipelined](TxnOptions::pipelined).
    #[must_use]
    pub fn pipelined(mut self, is_pipelined: bool) -> StatementTxn {
        self.options.pipelined = is_pipelined;
        self
    }

    /// Returns whether the transaction is READ ONLY.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns the isolation level.
    pub fn isolation(&self) -> IsolationLevel {
        self.isolation
    }

    /// Returns whether locking reads keep the gaps and non-matching rows that they examine locked. An
    /// optimistic transaction conflicts only on the rows that it uses, unless it is SERIALIZABLE.
    pub fn locks_gaps(&self) -> bool {
        match self.isolation {
            IsolationLevel::ReadCommitted => false,
            IsolationLevel::RepeatableRead => self.is_pessimistic(),
            IsolationLevel::Serializable => self.is_pessimistic() || self.explicit,
        }
    }

    /// Returns the lock that a scan takes at this isolation level, given the lock clause in its plan.
    pub fn effective_lock(&self, lock: Option<LockClause>) -> Option<LockClause> {
        lock.filter(|clause| !clause.source || self.locks_gaps())
    }

    /// Returns whether this is the optimistic first attempt of an autocommit statement.
    pub fn is_first_attempt(&self) -> bool {
        !self.explicit && !self.is_pessimistic()
    }

    /// Checks that the statement may lock a range.
    ///
    /// # Errors
    ///
    /// Returns `WriteConflict` in the optimistic attempt of an autocommit statement, which is then run again
    /// with locks.
    pub fn check_may_lock_ranges(&self) -> Result<()> {
        if self.is_first_attempt() {
            Err(Error::WriteConflict { detail: "the statement needs range locks".to_owned() })
        } else {
            Ok(())
        }
    }

    /// Whether writes lock the keys first.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// Returns the transaction for writing or locking, beginning it if necessary.
    ///
    /// # Errors
    ///
    /// Returns `ReadOnlyTransaction` in a READ ONLY transaction, or fails if the transaction cannot begin.
    pub async fn transaction(&self) -> Result<&Transaction> {
        if self.read_only {
            return Err(Error::ReadOnlyTransaction);
        }
        self.get_or_begin().await
    }

    /// Returns the transaction for writing to `table`. Temporary tables are writable even in a READ ONLY
    /// transaction.
    ///
    /// # Errors
    ///
    /// Returns `ReadOnlyTransaction` for a permanent table in a READ ONLY transaction, or fails if the
    /// transaction cannot begin.
    pub async fn transaction_for(&self, table: TableId) -> Result<&Transaction> {
        if table.is_temporary() { self.get_or_begin().await } else { self.transaction().await }
    }

    /// Returns the transaction for a locking read of `table`. Shared locks are allowed in a READ ONLY
    /// transaction on current data.
    ///
    /// # Errors
    ///
    /// Fails as [`StatementTxn::transaction_for`] does.
    pub async fn transaction_for_lock(&self, table: TableId, clause: LockClause) -> Result<&Transaction> {
        if clause.exclusive || self.options.read_from == ReadFrom::Stale {
            self.transaction_for(table).await
        } else {
            self.get_or_begin().await
        }
    }

    async fn get_or_begin(&self) -> Result<&Transaction> {
        if let Some(txn) = self.txn.get() {
            return Ok(txn);
        }
        // Boxed, because the future is large and would be part of every read and write.
        let begin = || async { Ok(self.client.begin(self.options.clone()).await?) };
        Box::pin(self.txn.get_or_try_init(begin)).await
    }

    /// Begins the transaction of an autocommit statement, but leaves its start timestamp to the first step
    /// that needs it.
    ///
    /// # Errors
    ///
    /// Fails if the transaction cannot begin.
    pub async fn begin_lazily(&self) -> Result<()> {
        if !self.explicit && self.txn.get().is_none() {
            let begin = || self.client.begin(TxnOptions { lazy: true, ..self.options.clone() });
            Box::pin(self.txn.get_or_try_init(begin)).await?;
        }
        Ok(())
    }

    /// Returns the transaction if it has begun and may get its start timestamp early, because that does not
    /// fix the snapshot of later statements.
    pub fn startable(&self) -> Option<&Transaction> {
        self.txn.get().filter(|_| !self.explicit || self.is_pessimistic())
    }

    /// Returns the transaction if it has begun.
    pub fn active_transaction(&self) -> Option<&Transaction> {
        self.txn.get()
    }

    /// Returns the timestamp of the snapshot that plain reads use, if it has been taken.
    pub fn snapshot_ts(&self) -> Option<Timestamp> {
        let of_transaction =
            || self.txn.get().filter(|_| self.isolation != IsolationLevel::ReadCommitted)?.try_read_ts();
        self.view.get().map(ReadView::ts).or_else(of_transaction)
    }

    /// Returns the view for snapshot reads (plain SELECT): one consistent snapshot per statement, overlaid
    /// with the transaction's writes.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained from PD.
    pub async fn read_view(&self) -> Result<ReadView> {
        let view = self.view.get_or_try_init(|| async {
            if !self.explicit && self.txn.get().is_none() {
                let now = self.client.timestamp().await?;
                if self.staleness_s > 0 {
                    let past = now.physical_ms().saturating_sub(self.staleness_s * 1000);
                    let past = self.client.snapshot(Timestamp::compose(past, 0));
                    return Ok(past.read_from(ReadFrom::Stale).into());
                }
                let snapshot = self.client.snapshot(now).read_from(self.options.read_from);
                return Ok::<_, Error>(self.announce_reads(snapshot.into()));
            }
            let txn = self.get_or_begin().await?;
            let ts = match self.isolation {
                IsolationLevel::RepeatableRead | IsolationLevel::Serializable => txn.read_ts().await?,
                IsolationLevel::ReadCommitted => self.read_committed_ts(txn).await?,
            };
            Ok(self.announce_reads(self.view_at(txn, ts)))
        });
        Ok(view.await?.clone())
    }

    /// Returns the timestamp of a plain read under READ COMMITTED. A statement and its programs share one,
    /// until the transaction may have written on top of newer rows, whose index entries the older snapshot
    /// lacks.
    async fn read_committed_ts(&self, txn: &Transaction) -> Result<Timestamp> {
        let Some(shared) = &self.shared else { return Ok(self.client.timestamp().await?) };
        let is_usable = |ts: &Timestamp| !txn.is_dirty() || txn.locker().newest_commit_ts() <= *ts;
        let taken = *shared.snapshot_ts.lock();
        if let Some(ts) = taken.filter(is_usable) {
            return Ok(ts);
        }
        let now = self.client.timestamp().await?;
        let mut snapshot_ts = shared.snapshot_ts.lock();
        let ts = (*snapshot_ts).filter(is_usable).unwrap_or(now);
        *snapshot_ts = Some(ts);
        Ok(ts)
    }

    /// Returns a view of the data that is committed now, overlaid with the transaction's writes. It shows
    /// which rows a locking read will find, but locks nothing.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained from PD.
    pub async fn current_view(&self) -> Result<ReadView> {
        let now = self.client.timestamp().await?;
        Ok(self.txn.get().map_or_else(|| self.client.snapshot(now).into(), |txn| self.view_at(txn, now)))
    }

    /// Returns a view of the latest committed data that needs no timestamp. It may replace
    /// [`StatementTxn::read_view`] only if the whole statement reads a single key. Returns `None` inside a
    /// transaction.
    pub fn latest_view(&self) -> Option<ReadView> {
        let eligible =
            !self.explicit && self.txn.get().is_none() && self.staleness_s == 0 && !self.requires_timestamp;
        eligible.then(|| self.client.snapshot(Timestamp::MAX).read_from(self.options.read_from).into())
    }

    /// Locks whole ranges of `table` without waiting, and returns a view of their newest data for the
    /// coprocessor. Returns `None` if they must be locked and read page by page instead.
    ///
    /// # Errors
    ///
    /// Fails if a store or PD is unavailable.
    pub async fn lock_ranges(
        &self,
        table: TableId,
        ranges: &[KeyRange],
        clause: LockClause,
    ) -> Result<Option<ReadView>> {
        if !self.is_pessimistic() || !self.locks_gaps() {
            return Ok(None);
        }
        let txn = self.transaction_for_lock(table, clause).await?;
        let view = |ts| txn.view(ts).before_statement().read_from(ReadFrom::Leader);
        if view(Timestamp::MAX).has_local_data(ranges)
            || !txn.locker().try_lock_ranges(ranges.to_vec(), !clause.exclusive).await?
        {
            return Ok(None);
        }
        Ok(Some(view(self.client.timestamp().await?)))
    }
}
