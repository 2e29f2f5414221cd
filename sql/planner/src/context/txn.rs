//! The transaction and read views of a statement.

use std::sync::Arc;

use rutile_client::{Client, ReadFrom, ReadView, Timestamp, Transaction, TxnMode, TxnOptions};
use tokio::sync::OnceCell;

use rutile_catalog::model::TableId;
use rutile_error::{Error, Result};

/// Supported transaction isolation levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationLevel {
    /// Each statement reads the data committed before it starts.
    ReadCommitted,
    /// All statements read one snapshot: snapshot isolation.
    RepeatableRead,
    /// Statements read the latest data and take shared locks, so rows that were read cannot change before the
    /// transaction ends.
    Serializable,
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
    view: OnceCell<ReadView>,
    current_view: OnceCell<ReadView>,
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
            options: TxnOptions { mode, autocommit: true, ..TxnOptions::default() },
            isolation: IsolationLevel::RepeatableRead,
            explicit: false,
            writes: true,
            read_only,
            staleness_s: 0,
            view: OnceCell::new(),
            current_view: OnceCell::new(),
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
            view: OnceCell::new(),
            current_view: OnceCell::new(),
        }
    }

    /// Makes an autocommit write statement validate its reads at commit.
    #[must_use]
    pub fn serializable(mut self) -> StatementTxn {
        self.options.serializable = true;
        self
    }

    /// Selects the replicas that an autocommit statement reads from and the allowed staleness.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom, staleness_s: u64) -> StatementTxn {
        self.options.read_from = from;
        self.staleness_s = staleness_s;
        self
    }

    /// Prepares an autocommit statement for a retry: writes are undone, locks are retained and read views are
    /// reset.
    pub fn for_retry(&self) -> StatementTxn {
        if let Some(txn) = self.txn.get() {
            txn.undo_writes();
        }
        StatementTxn {
            client: self.client.clone(),
            txn: Arc::clone(&self.txn),
            options: self.options.clone(),
            view: OnceCell::new(),
            current_view: OnceCell::new(),
            ..*self
        }
    }

    fn view_at(&self, txn: &Transaction, ts: Timestamp) -> ReadView {
        match (self.explicit, self.writes) {
            // In an autocommit statement all of the transaction's writes are the statement's own, so a plain
            // snapshot suffices.
            (false, _) if !self.options.serializable => {
                self.client.snapshot(ts).read_from(self.options.read_from).into()
            }
            (true, false) => txn.view(ts),
            _ => txn.view(ts).before_statement(),
        }
    }

    /// Whether the transaction outlives the statement (BEGIN, or autocommit off).
    pub fn is_explicit(&self) -> bool {
        self.explicit
    }

    /// Returns whether plain reads take locks implicitly (SERIALIZABLE).
    pub fn locks_reads(&self) -> bool {
        self.explicit && !self.read_only && self.isolation == IsolationLevel::Serializable
    }

    /// Sets how long the commit waits for locks held by other transactions.
    #[must_use]
    pub fn with_lock_wait(mut self, lock_wait_ms: u64) -> StatementTxn {
        self.options.lock_wait_ms = Some(lock_wait_ms);
        self
    }

    /// Returns whether missing keys are also locked, which prevents concurrent inserts.
    pub fn locks_missing_keys(&self) -> bool {
        self.isolation != IsolationLevel::ReadCommitted
    }

    /// Whether writes lock the keys first.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// Returns whether reads are validated at commit.
    pub fn is_serializable(&self) -> bool {
        self.options.serializable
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

    async fn get_or_begin(&self) -> Result<&Transaction> {
        self.txn.get_or_try_init(|| async { Ok(self.client.begin(self.options.clone()).await?) }).await
    }

    /// Returns the transaction if it has begun.
    pub fn active_transaction(&self) -> Option<&Transaction> {
        self.txn.get()
    }

    /// Returns the view for snapshot reads (plain SELECT): one consistent snapshot per statement, overlaid
    /// with the transaction's writes.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained from PD.
    pub async fn read_view(&self) -> Result<ReadView> {
        let view = self.view.get_or_try_init(|| async {
            if !self.explicit && self.txn.get().is_none() && !self.options.serializable {
                let now = self.client.timestamp().await?;
                if self.staleness_s > 0 {
                    let past = now.physical_ms().saturating_sub(self.staleness_s * 1000);
                    let past = self.client.snapshot(Timestamp::compose(past, 0));
                    return Ok(past.read_from(ReadFrom::Stale).into());
                }
                return Ok::<_, Error>(self.client.snapshot(now).read_from(self.options.read_from).into());
            }
            let txn = self.get_or_begin().await?;
            let ts = match self.isolation {
                IsolationLevel::RepeatableRead | IsolationLevel::Serializable => txn.read_ts().await?,
                IsolationLevel::ReadCommitted => self.client.timestamp().await?,
            };
            Ok(self.view_at(txn, ts))
        });
        Ok(view.await?.clone())
    }

    /// Returns a view of the latest committed data that needs no timestamp. It may replace
    /// [`StatementTxn::read_view`] only if the whole statement reads a single key. Returns `None` inside a
    /// transaction.
    pub fn latest_view(&self) -> Option<ReadView> {
        let eligible = !self.explicit && self.txn.get().is_none() && self.staleness_s == 0;
        let eligible = eligible && !self.options.serializable;
        eligible.then(|| self.client.snapshot(Timestamp::MAX).read_from(self.options.read_from).into())
    }

    /// Returns the view for current reads (UPDATE, DELETE and SELECT … FOR UPDATE), overlaid with the
    /// transaction's writes. A pessimistic transaction reads at a fresh `for_update_ts`, taken once per
    /// statement; an optimistic transaction reads its snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained from PD.
    pub async fn current_view(&self) -> Result<ReadView> {
        let view = self.current_view.get_or_try_init(|| async {
            let txn = self.get_or_begin().await?;
            let ts = match self.is_pessimistic() {
                true => txn.refresh_for_update_ts().await?,
                false => txn.start_ts().await?,
            };
            Ok::<_, Error>(self.view_at(txn, ts).read_from(ReadFrom::Leader))
        });
        Ok(view.await?.clone())
    }
}
