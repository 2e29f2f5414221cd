//! The session's open transaction: BEGIN, COMMIT, ROLLBACK, savepoints, and what each statement sees of it.

pub(crate) mod stale_read;
pub mod tracking;

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_client::{Client, ReadFrom, Savepoint, Timestamp, Transaction, TxnMode, TxnOptions};
use rutile_expr::EvalContext;
use rutile_expr::{Budget, Memory, Reservation};
use tokio::sync::OnceCell;

use self::tracking::Doings;
use rutile_catalog::Catalog;
use rutile_catalog::metadata_lock::TransactionSchema;
use rutile_catalog::model::{InfoSchema, TableInfo, TableKind};
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_catalog::statistics::Change;
use rutile_error::{Error, Result};
use rutile_executor::writer::duplicate_of_key;
use rutile_planner::context::{Isolation, StatementTxn};

/// A transaction that outlives its statements.
pub struct OpenTransaction {
    /// Filled when the first statement needs it (its timestamp is asked for later still).
    cell: Arc<OnceCell<Transaction>>,
    options: TxnOptions,
    isolation: Isolation,
    read_only: bool,
    /// BEGIN was said; else autocommit is off.
    begun: bool,
    /// What it sees of the schema, from its first statement on.
    schema: Option<TransactionSchema>,
    /// The newest schema before it had a timestamp, if it did not have one from the first statement on.
    readable: Mutex<Option<Arc<InfoSchema>>>,
    /// How often the schema may have changed without this server when that began.
    lapses: u64,
    /// It sees the schema as it was.
    past: Option<Arc<InfoSchema>>,
    /// What its statements did to tables.
    changes: Vec<Change>,
    /// The memory of its writes.
    held: Option<Reservation>,
    /// By name in lower case, oldest first.
    savepoints: Vec<(String, Savepoint)>,
    /// What its statements did, for those who track it.
    pub doings: Doings,
    /// Temporary tables were created or dropped in it.
    pub changed_temporary: (bool, bool),
    /// The statements that begin such a transaction, if somebody tracks them.
    characteristics: String,
}

impl OpenTransaction {
    /// A transaction that asks for nothing yet.
    pub fn new(optimistic: bool, isolation: Isolation, read_only: bool, begun: bool) -> OpenTransaction {
        let mode = if optimistic { TxnMode::Optimistic } else { TxnMode::Pessimistic };
        OpenTransaction {
            cell: Arc::default(),
            options: TxnOptions {
                mode,
                lazy: true,
                serializable: isolation == Isolation::Serializable && !read_only,
                ..TxnOptions::default()
            },
            isolation,
            read_only,
            begun,
            schema: None,
            readable: Mutex::default(),
            lapses: 0,
            past: None,
            changes: Vec::new(),
            held: None,
            savepoints: Vec::new(),
            doings: Doings::default(),
            changed_temporary: (false, false),
            characteristics: String::new(),
        }
    }

    /// See [`OpenTransaction::characteristics`].
    pub fn describe(&mut self, characteristics: String) {
        self.characteristics = characteristics;
    }

    /// The statements that begin such a transaction, as far as it was described.
    pub fn characteristics(&self) -> &str {
        &self.characteristics
    }

    /// The same, with reads of these peers.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom) -> OpenTransaction {
        self.options.read_from = from;
        self
    }

    /// A READ ONLY transaction that sees data and schema as they were at a timestamp, from any replica that has them.
    pub fn as_of(ts: Timestamp, schema: Arc<InfoSchema>) -> OpenTransaction {
        let mut open = OpenTransaction::new(true, Isolation::RepeatableRead, true, true);
        open.options.start_ts = Some(ts);
        open.past = Some(schema);
        open.read_from(ReadFrom::Stale)
    }

    /// Its first statement begins.
    pub fn pin(&mut self, catalog: &Catalog, connection: u64) {
        if self.schema.is_none() {
            self.lapses = catalog.lease().lapses;
            self.schema = Some(catalog.begin_transaction(connection));
        }
    }

    /// Refuses tables whose rows were stored, or stored anew, after the moment that it reads: it would find none.
    pub fn check_readable<'a>(
        &self,
        mut tables: impl Iterator<Item = &'a Arc<TableInfo>>,
        current: &Arc<InfoSchema>,
    ) -> Result<()> {
        if self.isolation == Isolation::ReadCommitted || self.past.is_some() {
            return Ok(());
        }
        let mut readable = self.readable.lock();
        if self.begun_transaction().is_none() {
            *readable = Some(Arc::clone(current));
            return Ok(());
        }
        let began = self.schema.as_ref().map(TransactionSchema::began);
        let Some(known) = readable.as_ref().or(began) else { return Ok(()) };
        let is_stored = |table: &TableInfo| table.kind == TableKind::Base && !table.id.is_temporary();
        match tables.any(|table| is_stored(table) && known.table_by_id(table.id).is_none()) {
            true => Err(Error::TableDefinitionChanged),
            false => Ok(()),
        }
    }

    /// Whether changes of tables wait for it.
    pub fn has_tables(&self) -> bool {
        self.schema.as_ref().is_some_and(TransactionSchema::has_tables)
    }

    /// Whether a change of a table waits for it now.
    pub fn is_waited_for(&self, current: &InfoSchema) -> bool {
        self.schema.as_ref().is_some_and(|schema| schema.is_waited_for(current))
    }

    /// What decides whether it may commit, if it has written anything.
    pub fn gate(&self, catalog: &Arc<Catalog>) -> Option<Arc<SchemaGate>> {
        let is_dirty = self.begun_transaction().is_some_and(Transaction::is_dirty);
        let tables = self.schema.as_ref().map(TransactionSchema::tables);
        tables.filter(|_| is_dirty).map(|tables| SchemaGate::new(catalog, self.lapses, Some(tables)))
    }

    /// What its next statement sees when this is the newest schema.
    pub fn schema(&self, current: Arc<InfoSchema>) -> Arc<InfoSchema> {
        match (&self.past, &self.schema) {
            (Some(past), _) => Arc::clone(past),
            (None, Some(schema)) => schema.view(&current),
            (None, None) => current,
        }
    }

    /// Tables that it uses stay as they are until it ends.
    pub fn touch<'a>(&self, tables: impl IntoIterator<Item = &'a Arc<TableInfo>>) {
        if let Some(schema) = &self.schema
            && self.past.is_none()
        {
            schema.touch(tables);
        }
    }

    /// Whether the client is told that it is in a transaction.
    pub fn is_visible(&self) -> bool {
        self.begun || self.cell.get().is_some()
    }

    /// Whether BEGIN was said, rather than autocommit being off.
    pub fn is_begun(&self) -> bool {
        self.begun
    }

    /// What its statements read.
    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Whether it locks what it reads.
    pub fn locks_reads(&self) -> bool {
        self.isolation == Isolation::Serializable && !self.read_only
    }

    /// Whether it is READ ONLY.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Whether writes lock their keys at once.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// What the next chained transaction inherits.
    pub fn chained(&self) -> OpenTransaction {
        let optimistic = self.options.mode == TxnMode::Optimistic;
        let next = OpenTransaction::new(optimistic, self.isolation, self.read_only, true);
        match self.options.read_from {
            // The next one is of now.
            ReadFrom::Stale => next,
            from => next.read_from(from),
        }
    }

    /// What the next statement runs in.
    pub fn statement(&self, client: &Client, writes: bool) -> StatementTxn {
        let (cell, options) = (Arc::clone(&self.cell), self.options.clone());
        StatementTxn::within(client.clone(), cell, options, self.isolation, self.read_only, writes)
    }

    async fn transaction(&self, client: &Client) -> Result<&Transaction> {
        self.cell.get_or_try_init(|| async { Ok(client.begin(self.options.clone()).await?) }).await
    }

    /// WITH CONSISTENT SNAPSHOT: reads are of this moment.
    pub async fn take_snapshot(&self, client: &Client) -> Result<()> {
        self.transaction(client).await?.start_ts().await?;
        Ok(())
    }

    /// A statement that may write begins: the point it goes back to when it fails.
    pub async fn begin_statement(&self, client: &Client) -> Result<Savepoint> {
        Ok(self.transaction(client).await?.begin_statement())
    }

    /// A statement failed: undoes its writes. Its locks stay.
    pub fn undo_statement(&self, savepoint: Savepoint) {
        if let Some(txn) = self.cell.get() {
            txn.rollback_to(savepoint);
        }
    }

    /// The same before it is tried again.
    pub fn try_again(&self, savepoint: Savepoint) {
        if let Some(txn) = self.cell.get() {
            txn.try_again(savepoint);
        }
    }

    /// The begun transaction.
    pub fn begun_transaction(&self) -> Option<&Transaction> {
        self.cell.get()
    }

    /// `SAVEPOINT name`: replaces an older one of the same name.
    pub async fn add_savepoint(&mut self, client: &Client, name: &str) -> Result<()> {
        let savepoint = self.transaction(client).await?.savepoint();
        let name = name.to_lowercase();
        self.savepoints.retain(|(other, _)| *other != name);
        self.savepoints.push((name, savepoint));
        Ok(())
    }

    fn position(&self, name: &str) -> Result<usize> {
        let lower = name.to_lowercase();
        let found = self.savepoints.iter().position(|(other, _)| *other == lower);
        found.ok_or_else(|| no_savepoint(name))
    }

    /// `ROLLBACK TO name`: later savepoints vanish.
    pub fn rollback_to(&mut self, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.savepoints.truncate(position + 1);
        if let Some(txn) = self.cell.get() {
            txn.rollback_to(self.savepoints[position].1);
        }
        Ok(())
    }

    /// `RELEASE SAVEPOINT name`: it and later ones vanish, the writes stay.
    pub fn release_savepoint(&mut self, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.savepoints.truncate(position);
        Ok(())
    }

    /// A statement of it ran to its end.
    pub fn note(&mut self, changes: Vec<Change>) {
        for change in changes {
            match self.changes.iter_mut().find(|known| known.table == change.table) {
                Some(known) => {
                    known.rows += change.rows;
                    known.modified += change.modified;
                }
                None => self.changes.push(change),
            }
        }
    }

    /// Charges what is written and not committed yet; fails when the server has no more memory, and the last statement is to be
    /// undone.
    pub fn charge(&mut self, budget: &Arc<Budget>) -> Result<()> {
        let bytes = self.cell.get().map_or(0, |txn| txn.memory_bytes());
        if bytes == 0 && self.held.is_none() {
            return Ok(());
        }
        let all = || Arc::new(Memory::within(budget, usize::MAX)).reserve();
        Ok(self.held.get_or_insert_with(all).resize(bytes)?)
    }

    /// What its statements did to tables. Work undone by ROLLBACK TO is counted, too.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Makes everything durable and visible.
    pub async fn commit_all(&self, gate: Option<Arc<SchemaGate>>) -> rutile_client::Result<()> {
        if let Some(txn) = self.cell.get() {
            txn.commit_through(gate.map(|gate| gate as _)).await?;
        }
        Ok(())
    }

    /// Takes everything back.
    pub async fn undo(&self) -> Result<()> {
        if let Some(txn) = self.cell.get() {
            txn.rollback().await?;
        }
        Ok(())
    }

    /// Gives everything up.
    pub async fn rollback(self) -> Result<()> {
        self.undo().await
    }
}

/// Error 1305 for a savepoint.
pub fn no_savepoint(name: &str) -> Error {
    Error::DoesNotExist { kind: "SAVEPOINT", name: name.to_owned() }
}

/// What a failed commit says to the client. A key that turned out to exist is named by the row that was to have it.
pub async fn commit_error(
    error: rutile_client::Error,
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    txn: Option<&Transaction>,
) -> Error {
    match error {
        rutile_client::Error::AlreadyExists { key } => {
            duplicate_of_key(schema, client, eval, &key, txn).await
        }
        other => other.into(),
    }
}
