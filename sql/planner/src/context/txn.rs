//! The transaction that a statement reads and writes in.

use std::sync::Arc;

use rutile_client::{Client, ReadFrom, ReadView, Timestamp, Transaction, TxnMode, TxnOptions};
use tokio::sync::OnceCell;

use rutile_catalog::model::TableId;
use rutile_error::{Error, Result};

/// Transaction isolation levels that exist here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement reads what is committed when it starts.
    ReadCommitted,
    /// All statements read one snapshot: snapshot isolation.
    RepeatableRead,
    /// All statements read the newest data and lock it, shared: no row that was read changes before the transaction ends.
    Serializable,
}

/// The transaction one statement runs in. Timestamps and transactions are taken when first asked for, never before: a
/// SELECT of constants costs nothing, a point read outside a transaction no timestamp.
pub struct StatementTxn {
    client: Client,
    /// The open transaction of a session inside BEGIN or with autocommit off; for a lone statement, its own.
    txn: Arc<OnceCell<Transaction>>,
    options: TxnOptions,
    isolation: Isolation,
    /// Whether the transaction outlives the statement.
    explicit: bool,
    /// The statement may write while it still reads: it does not see what it has written itself.
    writes: bool,
    read_only: bool,
    /// How old the data may be that a lone SELECT reads, in seconds.
    staleness_s: u64,
    view: OnceCell<ReadView>,
    current_view: OnceCell<ReadView>,
}

impl StatementTxn {
    /// For those who look on: it does not keep the transaction alive.
    pub fn watched(&self) -> std::sync::Weak<OnceCell<Transaction>> {
        Arc::downgrade(&self.txn)
    }

    /// A lone statement's: its transaction is begun on the first write and committed by the session when it ends.
    pub fn autocommit(client: Client, mode: TxnMode, read_only: bool) -> StatementTxn {
        StatementTxn {
            client,
            txn: Arc::default(),
            options: TxnOptions { mode, autocommit: true, ..TxnOptions::default() },
            isolation: Isolation::RepeatableRead,
            explicit: false,
            writes: true,
            read_only,
            staleness_s: 0,
            view: OnceCell::new(),
            current_view: OnceCell::new(),
        }
    }

    /// A statement's within the session's open transaction.
    pub fn within(
        client: Client,
        txn: Arc<OnceCell<Transaction>>,
        options: TxnOptions,
        isolation: Isolation,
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

    /// The same for a lone statement that writes and must find at its end what it has read.
    #[must_use]
    pub fn serializable(mut self) -> StatementTxn {
        self.options.serializable = true;
        self
    }

    /// The same for a lone statement, with reads of these peers, and of data that may be so old.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom, staleness_s: u64) -> StatementTxn {
        self.options.read_from = from;
        self.staleness_s = staleness_s;
        self
    }

    /// For another try of a lone statement: nothing is written yet, its locks are still there, and its views are new.
    pub fn again(&self) -> StatementTxn {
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

    fn view_of(&self, txn: &Transaction, ts: Timestamp) -> ReadView {
        match (self.explicit, self.writes) {
            // Whatever its transaction has written, it has written itself.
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

    /// Whether what is read is locked although no statement asks for it.
    pub fn locks_reads(&self) -> bool {
        self.explicit && !self.read_only && self.isolation == Isolation::Serializable
    }

    /// The same, whose commit waits so long for others' locks.
    #[must_use]
    pub fn waiting(mut self, lock_wait_ms: u64) -> StatementTxn {
        self.options.lock_wait_ms = Some(lock_wait_ms);
        self
    }

    /// Whether what is not there is locked, too: nobody can insert it then.
    pub fn locks_absent(&self) -> bool {
        self.isolation != Isolation::ReadCommitted
    }

    /// Whether writes lock the keys first.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// Whether what was read is checked when the transaction ends.
    pub fn is_serializable(&self) -> bool {
        self.options.serializable
    }

    /// The transaction, begun if it is not yet. Writes and locks go through it; refused when it is READ ONLY.
    pub async fn transaction(&self) -> Result<&Transaction> {
        if self.read_only {
            return Err(Error::ReadOnlyTransaction);
        }
        self.begun().await
    }

    /// The same to write a table: temporary ones may be written in a READ ONLY transaction, too.
    pub async fn transaction_for(&self, table: TableId) -> Result<&Transaction> {
        if table.is_temporary() { self.begun().await } else { self.transaction().await }
    }

    async fn begun(&self) -> Result<&Transaction> {
        self.txn.get_or_try_init(|| async { Ok(self.client.begin(self.options.clone()).await?) }).await
    }

    /// The transaction if it has begun.
    pub fn begun_transaction(&self) -> Option<&Transaction> {
        self.txn.get()
    }

    /// What a plain SELECT reads: one consistent view for the whole statement, own writes over it.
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
            let txn = self.begun().await?;
            let ts = match self.isolation {
                Isolation::RepeatableRead | Isolation::Serializable => txn.start_ts().await?,
                Isolation::ReadCommitted => self.client.timestamp().await?,
            };
            Ok(self.view_of(txn, ts))
        });
        Ok(view.await?.clone())
    }

    /// What a read of one single key may use instead of [`StatementTxn::read_view`] when the statement is nothing but
    /// that read: the newest committed version, without asking for a timestamp. `None` inside a transaction.
    pub fn newest_view(&self) -> Option<ReadView> {
        let lone = !self.explicit && self.txn.get().is_none() && self.staleness_s == 0;
        let lone = lone && !self.options.serializable;
        lone.then(|| self.client.snapshot(Timestamp::MAX).read_from(self.options.read_from).into())
    }

    /// What UPDATE, DELETE and SELECT … FOR UPDATE read: the newest committed data in a pessimistic transaction (a
    /// fresh for_update_ts, taken once per statement), the transaction's snapshot in an optimistic one; own writes over it.
    pub async fn current_view(&self) -> Result<ReadView> {
        let view = self.current_view.get_or_try_init(|| async {
            let txn = self.begun().await?;
            let ts = match self.is_pessimistic() {
                true => txn.refresh_for_update_ts().await?,
                false => txn.start_ts().await?,
            };
            Ok::<_, Error>(self.view_of(txn, ts).read_from(ReadFrom::Leader))
        });
        Ok(view.await?.clone())
    }
}
