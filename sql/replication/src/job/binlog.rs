//! Reads and decodes the source's binary log in a task of its own, a bounded distance ahead of the applier.
//!
//! Rows are decoded with the copy's definitions. At a schema change the reader therefore waits until the
//! applier has made it and sent the new ones. An event that cannot be applied is reported at the end of its
//! transaction, so the message can name the position that skips it.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::sync::Arc;

use mysql_async::binlog::events::{Event, EventData, GtidEvent, QueryEvent, TableMapEvent};
use mysql_async::binlog::{EventFlags, RowsEventFlags};
use mysql_common::io::ParseBuf;
use rutile_schema::model::replica::{BinlogPosition, StatementId};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::batch::RowChange;
use super::cascades::CascadedRows;
use super::context::{Job, Targets};
use super::temporary::{Subject, TemporaryTables};
use super::writes::WriteCheck;
use crate::binlog::cursor::{Cursor, CursorError, Heartbeats};
use crate::binlog::rows::RowDecoder;
use crate::binlog::statement::{Changed, Effect, LoggedStatement, NOT_ROW_FORMAT, SessionId};
use crate::binlog::{kind, table_id};
use crate::host::ReplicaHost;
use crate::source::Flavor;

/// Memory of the decoded changes that wait for the applier.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Memory of the decoded changes from which a batch is full.
const BATCH_BYTES: usize = 2 << 20;
/// Memory of an item, and of a value, besides its text.
const OVERHEAD_BYTES: usize = 32;
const TABLE_MAPS_MAX: usize = 4096;
/// The savepoint that stands for the beginning of a transaction.
pub const BEGINNING: u64 = 0;

/// A statement that is applied outside of a transaction, after everything before it.
pub struct Barrier {
    pub statement: LoggedStatement,
    /// `None` for a statement on accounts.
    pub changed: Option<Vec<Changed>>,
    /// The statement cannot be applied, but changes only tables that are about to be copied again.
    pub is_skipped: bool,
    pub subject: Subject,
    pub id: StatementId,
    /// The position after the statement's transaction, unless the transaction has further events.
    pub position: BinlogPosition,
    /// Takes the tables as they are afterwards. The reader keeps the earlier ones if it is dropped.
    pub reply: oneshot::Sender<Targets>,
}

/// A part of a source transaction.
pub enum Item {
    Begin {
        time_s: u32,
    },
    Rows(Vec<RowChange>),
    Savepoint(u64),
    RollbackTo(u64),
    Barrier(Box<Barrier>),
    /// The end of a transaction, or of an event outside of any, with the position after it.
    Commit(BinlogPosition),
    /// Nothing follows.
    Failed(Error),
}

impl Item {
    fn size_bytes(&self) -> usize {
        let Item::Rows(changes) = self else { return OVERHEAD_BYTES };
        let values = changes.iter().flat_map(|change| change.before.iter().chain(&change.after)).flatten();
        OVERHEAD_BYTES + values.map(|value| value.len() + OVERHEAD_BYTES).sum::<usize>()
    }

    fn ends_batch(&self) -> bool {
        matches!(self, Item::Commit(_) | Item::Barrier(_) | Item::Failed(_))
    }
}

/// The applier's end of the reader. Dropping it ends the reader.
pub struct Feed {
    receiver: mpsc::Receiver<(Item, OwnedSemaphorePermit)>,
    reader: JoinHandle<()>,
    /// The items that have been received, with their sizes.
    items: VecDeque<(Item, usize)>,
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Feed {
    /// Starts reading after the job's position.
    pub async fn open(job: &Job, targets: Targets) -> Result<Feed> {
        let position = job.position().ok_or_else(|| Error::Import("the job has no position".to_owned()))?;
        let cursor = Cursor::open(&job.source, &position, Heartbeats::Count).await?;
        let reader = Reader {
            host: Arc::clone(&job.host),
            is_mariadb: job.source.flavor == Flavor::Mariadb,
            source_version: job.source.parser_version(),
            logs_cascades: job.source.logs_cascades(),
            own_uuid: uuid::Uuid::parse_str(&job.own_uuid).ok().map(uuid::Uuid::into_bytes),
            can_skip: job.is_copied(),
            targets,
            maps: HashMap::new(),
            next: position.clone(),
            position,
            txn: Transaction::default(),
            harmless_xids: HashSet::new(),
            temporary_tables: TemporaryTables::default(),
            write_check: WriteCheck::new(&job.source),
            items: Vec::new(),
            new_targets: None,
        };
        let (sender, receiver) = mpsc::channel(QUEUE_BYTES_MAX / OVERHEAD_BYTES);
        Ok(Feed { receiver, reader: tokio::spawn(reader.run(cursor, sender)), items: VecDeque::new() })
    }

    /// Receives what has arrived, up to a full batch. Waits until the batch is full or has the end of a
    /// transaction.
    pub async fn fill(&mut self) {
        let mut bytes: usize = self.items.iter().map(|(_, bytes)| bytes).sum();
        let mut is_ready = self.items.iter().any(|(item, _)| item.ends_batch());
        while bytes < BATCH_BYTES {
            let received = if is_ready { self.receiver.try_recv().ok() } else { self.receiver.recv().await };
            let (item, size) = match received {
                Some((item, permit)) => (item, permit.num_permits()),
                None if is_ready => return,
                None => (Item::Failed(Error::Import("the binary log cannot be decoded".to_owned())), 0),
            };
            bytes += size;
            is_ready |= item.ends_batch();
            self.items.push_back((item, size));
        }
    }

    /// Returns the source's time of the next transaction, if one begins there.
    pub fn time_s(&self) -> Option<u32> {
        match self.items.front() {
            Some((Item::Begin { time_s }, _)) => Some(*time_s),
            _ => None,
        }
    }

    /// Takes the next batch: whole transactions, up to the first whose position `is_last`. If no whole
    /// transaction has arrived, it takes the beginning of a transaction, up to the first barrier or failure.
    pub fn take(&mut self, is_last: impl Fn(&BinlogPosition) -> bool) -> Vec<Item> {
        let mut count = None;
        for (index, (item, _)) in self.items.iter().enumerate() {
            match item {
                Item::Commit(position) => {
                    count = Some(index + 1);
                    if is_last(position) {
                        break;
                    }
                }
                Item::Barrier(_) | Item::Failed(_) => {
                    count = count.or(Some(index + 1));
                    break;
                }
                _ => {}
            }
        }
        let count = count.unwrap_or(self.items.len());
        self.items.drain(..count).map(|(item, _)| item).collect()
    }
}

/// The state of the transaction that is being read.
#[derive(Default)]
struct Transaction {
    is_begun: bool,
    /// The transaction lasts until an event that ends it. Otherwise it is a single statement.
    is_open: bool,
    /// The transaction comes from the copy's own cluster.
    is_own: bool,
    has_rows: bool,
    statements: u32,
    xid: String,
    refusal: Option<String>,
    /// The last event, if it is a write in statement format that is yet to be checked.
    indirect_write: Option<LoggedStatement>,
    /// The cascades of the statement whose rows are being read.
    cascaded: CascadedRows,
}

impl Transaction {
    fn is_ignored(&self) -> bool {
        self.is_own || self.refusal.is_some()
    }
}

/// A table map, and the decoder of its table if the table's changes are applied.
struct Mapped {
    event: Vec<u8>,
    decoder: Option<RowDecoder>,
    is_lenient: bool,
}

struct Reader {
    host: Arc<dyn ReplicaHost>,
    is_mariadb: bool,
    source_version: u32,
    logs_cascades: bool,
    own_uuid: Option<[u8; 16]>,
    /// Whether the job could be given a position, which needs a complete initial copy.
    can_skip: bool,
    targets: Targets,
    maps: HashMap<u64, Mapped>,
    /// The position after the last whole transaction, and in `next` the position after the transaction that
    /// is being read.
    position: BinlogPosition,
    next: BinlogPosition,
    txn: Transaction,
    /// The prepared XA transactions that have changed no followed table.
    harmless_xids: HashSet<String>,
    temporary_tables: TemporaryTables,
    write_check: WriteCheck,
    /// The items of the last event.
    items: Vec<Item>,
    new_targets: Option<oneshot::Receiver<Targets>>,
}

impl Reader {
    async fn run(mut self, mut cursor: Cursor, sender: mpsc::Sender<(Item, OwnedSemaphorePermit)>) {
        let budget = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        loop {
            let read = match cursor.next().await {
                Ok(event) => self.read(&event, &mut cursor).await,
                Err(error) => Err(self.failure(error)),
            };
            let has_failed = read.is_err();
            self.items.extend(read.err().map(Item::Failed));
            for item in std::mem::take(&mut self.items) {
                let size = item.size_bytes().min(QUEUE_BYTES_MAX) as u32;
                let Ok(permit) = Arc::clone(&budget).acquire_many_owned(size).await else { return };
                if sender.send((item, permit)).await.is_err() {
                    return;
                }
            }
            if has_failed {
                return;
            }
            if let Some(reply) = self.new_targets.take()
                && let Ok(targets) = reply.await
            {
                self.targets = targets;
                self.maps.clear();
            }
        }
    }

    fn failure(&self, error: CursorError) -> Error {
        match error {
            CursorError::Closed => Error::Connection("the source has closed its binary log".to_owned()),
            CursorError::Silent => Error::Connection("the source has stopped sending heartbeats".to_owned()),
            CursorError::Failed(error) => error,
            CursorError::Malformed(error) => {
                Error::Import(format!("the binary log after {} cannot be read: {error}", self.position))
            }
        }
    }

    async fn read(&mut self, event: &Event, cursor: &mut Cursor) -> Result<()> {
        // Events that the server makes up for this stream, and the events within a compressed transaction,
        // have no offset.
        if matches!(self.next, BinlogPosition::File(..)) && event.header().log_pos() > 0 {
            let end = cursor.event_end();
            if end.contains(&self.next) {
                self.next = end;
            }
        }
        let is_end = self.interpret(event).map_err(|error| self.failure(CursorError::Malformed(error)))?;
        if let Some(write) = self.txn.indirect_write.take() {
            let passed = cursor.passed();
            match Box::pin(self.write_check.check(&write, &passed, &self.targets.without_emptied())).await {
                Err(Error::Import(reason)) => {
                    self.refuse(format!("{}: {NOT_ROW_FORMAT}, and {reason}", write.excerpt()));
                }
                result => result?,
            }
        }
        if self.txn.is_begun && !is_end {
            return Ok(());
        }
        let txn = std::mem::take(&mut self.txn);
        if let Some(reason) = txn.refusal {
            let skips = self.can_skip && self.next != self.position;
            return Err(refusal(&self.position, &reason, skips.then_some(&self.next)));
        }
        if txn.is_begun || self.next != self.position {
            self.position.clone_from(&self.next);
            self.items.push(Item::Commit(self.position.clone()));
        }
        if self.maps.len() > TABLE_MAPS_MAX {
            self.maps.clear();
        }
        Ok(())
    }

    /// Returns whether the event ends its transaction.
    fn interpret(&mut self, event: &Event) -> io::Result<bool> {
        let header = event.header();
        let short = || io::Error::other("an event is too short");
        match header.event_type_raw() {
            kind::GTID => {
                let gtid: GtidEvent = event.read_event()?;
                self.begin_next(event)?;
                self.txn.is_own = Some(gtid.sid()) == self.own_uuid;
                if let BinlogPosition::Mysql(set) = &mut self.next {
                    set.insert(gtid.sid(), gtid.gno());
                }
            }
            kind::ANONYMOUS_GTID | kind::TAGGED_GTID => {
                self.begin_next(event)?;
                if !matches!(self.next, BinlogPosition::File(..)) {
                    self.refuse("it has a tagged GTID or none, so continue from a file position".to_owned());
                }
            }
            kind::MARIADB_GTID => {
                let mut data = ParseBuf(event.data());
                let number = data.checked_eat_u64_le().ok_or_else(short)?;
                let domain = data.checked_eat_u32_le().ok_or_else(short)?;
                let is_standalone = data.checked_eat_u8().ok_or_else(short)? & 1 != 0;
                self.begin_next(event)?;
                self.txn.is_open = !is_standalone;
                if let BinlogPosition::Mariadb(domains) = &mut self.next {
                    domains.insert(domain, (header.server_id(), number));
                }
            }
            kind::QUERY => {
                self.begin(event);
                let query: QueryEvent<'_> = event.read_event()?;
                match query.query_raw() {
                    b"BEGIN" => self.txn.is_open = true,
                    _ => {
                        let mut statement = LoggedStatement::new(
                            &query,
                            header.timestamp(),
                            self.is_mariadb,
                            self.source_version,
                        );
                        statement.session =
                            SessionId { server_id: header.server_id(), thread_id: query.thread_id() };
                        statement.is_thread_specific =
                            header.flags().contains(EventFlags::LOG_EVENT_THREAD_SPECIFIC_F);
                        self.statement(statement);
                    }
                }
                return Ok(!self.txn.is_open);
            }
            // The source may have restarted, which drops its temporary tables and reuses the ids of connections.
            kind::FORMAT_DESCRIPTION => self.temporary_tables = TemporaryTables::default(),
            kind::XID => return Ok(true),
            kind::XA_PREPARE => {
                let is_one_phase = *event.data().first().ok_or_else(short)? != 0;
                if !is_one_phase && self.txn.has_rows {
                    self.refuse("two-phase XA transactions are not supported".to_owned());
                } else if !is_one_phase {
                    self.harmless_xids.insert(std::mem::take(&mut self.txn.xid));
                }
                return Ok(true);
            }
            kind::INCIDENT => {
                self.refuse(
                    "the source has logged an incident, so changes are missing from its log".to_owned(),
                );
                return Ok(true);
            }
            kind::EXECUTE_LOAD_QUERY => {
                self.statement(LoggedStatement::of_load(
                    &event.read_event()?,
                    self.is_mariadb,
                    self.source_version,
                ));
            }
            kind::MARIADB_COMPRESSED_QUERY => {
                self.refuse("the source has log_bin_compress = ON".to_owned());
                return Ok(!self.txn.is_open);
            }
            _ if self.txn.is_ignored() => {}
            other => {
                let read = if other == kind::TABLE_MAP { self.map_table(event) } else { self.rows(event) };
                if let Err(error) = read {
                    self.refuse(error.to_string());
                }
            }
        }
        Ok(false)
    }

    fn begin(&mut self, event: &Event) {
        if !std::mem::replace(&mut self.txn.is_begun, true) {
            self.items.push(Item::Begin { time_s: event.header().timestamp() });
        }
    }

    /// Begins a transaction at its GTID.
    fn begin_next(&mut self, event: &Event) -> io::Result<()> {
        if self.txn.is_begun {
            return Err(io::Error::other("a transaction has no end"));
        }
        self.begin(event);
        Ok(())
    }

    fn refuse(&mut self, reason: String) {
        if !self.txn.is_ignored() {
            self.txn.refusal = Some(reason);
        }
    }

    fn map_table(&mut self, event: &Event) -> io::Result<()> {
        // Every statement begins with its table maps.
        self.txn.cascaded = CascadedRows::default();
        if self.maps.get(&table_id(event)).is_some_and(|mapped| mapped.event == event.data()) {
            return Ok(());
        }
        let map: TableMapEvent<'_> = event.read_event()?;
        let name =
            TableName { database: map.database_name().into_owned(), table: map.table_name().into_owned() };
        let Targets { schema, copied, .. } = &self.targets;
        let mut mapped = Mapped { event: event.data().to_vec(), decoder: None, is_lenient: false };
        match schema.get(&name) {
            _ if !schema.scope.follows_table(&name) => {}
            // The table is empty until it is copied again.
            Some(table) if copied.as_ref().is_some_and(|copied| copied.get(table).is_none()) => {}
            Some(table) => {
                let decoder = RowDecoder::new(Arc::clone(table), &map, self.is_mariadb, &schema.scope);
                mapped.decoder = Some(decoder.map_err(|error| io::Error::other(format!("{name}: {error}")))?);
                mapped.is_lenient = copied.as_ref().is_some_and(|copied| copied.is_lenient(table));
            }
            None if copied.is_some() => {}
            None => return Err(io::Error::other(format!("the copy has no table {name}"))),
        }
        self.maps.insert(table_id(event), mapped);
        Ok(())
    }

    /// Decodes an event, if it has rows of a table that is applied.
    fn rows(&mut self, event: &Event) -> io::Result<()> {
        let unsupported = match event.header().event_type_raw() {
            kind::PARTIAL_UPDATE_ROWS => {
                Some("a session of the source has binlog_row_value_options = 'PARTIAL_JSON'")
            }
            other if kind::MARIADB_COMPRESSED_ROWS.contains(&other) => {
                Some("the source has log_bin_compress = ON")
            }
            other if kind::ROWS.contains(&other) => None,
            _ => return Ok(()),
        };
        // An event without rows, which only ends a statement, has no table.
        let Some(Mapped { decoder: Some(decoder), is_lenient, .. }) = self.maps.get(&table_id(event)) else {
            return Ok(());
        };
        if let Some(reason) = unsupported {
            return Err(io::Error::other(reason));
        }
        let Some(EventData::RowsEvent(rows)) = event.read_data()? else { return Ok(()) };
        let has_checks = !rows.flags().contains(RowsEventFlags::NO_FOREIGN_KEY_CHECKS);
        let repeats_cascades = !self.logs_cascades && has_checks;
        let table = &decoder.table;
        let images =
            decoder.decode(&rows).map_err(|error| io::Error::other(format!("{}: {error}", table.name)))?;
        let mut changes = Vec::with_capacity(images.len());
        for (before, after) in images {
            let change = RowChange {
                table: Arc::clone(table),
                before,
                after,
                repeats_cascades,
                is_lenient: *is_lenient,
            };
            if self.logs_cascades {
                // The source logs its cascades as changes without foreign key checks.
                changes.extend(self.txn.cascaded.correct(change, !has_checks));
            } else {
                changes.push(change);
            }
        }
        self.items.push(Item::Rows(changes));
        self.txn.has_rows = true;
        Ok(())
    }

    fn statement(&mut self, statement: LoggedStatement) {
        let scope = &self.targets.schema.scope;
        let mut effect = statement.effect(scope);
        let mut is_skipped = false;
        if matches!(effect, Effect::Refused(_)) && !self.targets.emptied.is_empty() {
            match statement.effect(&self.targets.without_emptied().scope) {
                Effect::Nothing => {
                    effect = Effect::Definition(statement.followed_objects(scope));
                    is_skipped = true;
                }
                Effect::IndirectWrite => effect = Effect::IndirectWrite,
                _ => {}
            }
        }
        let subject = self.temporary_tables.observe(&statement, &effect, scope);
        if subject == Subject::Temporary {
            return;
        }
        let changed = match effect {
            Effect::Definition(changed) => Some(changed),
            Effect::Accounts => None,
            Effect::IndirectWrite if !self.txn.is_ignored() => {
                self.txn.indirect_write = Some(statement);
                return;
            }
            effect => return self.other_statement(effect, &statement),
        };
        if self.txn.has_rows {
            self.refuse("it changes a definition after it has changed rows".to_owned());
        }
        if self.txn.is_ignored() {
            return;
        }
        let (reply, new_targets) = oneshot::channel();
        let id = StatementId { transaction: self.next.to_string(), ordinal: self.txn.statements };
        self.items.push(Item::Barrier(Box::new(Barrier {
            statement,
            changed,
            is_skipped,
            subject,
            id,
            position: self.next.clone(),
            reply,
        })));
        self.txn.statements += 1;
        self.new_targets = Some(new_targets);
    }

    fn other_statement(&mut self, effect: Effect, statement: &LoggedStatement) {
        match effect {
            Effect::Begin => self.txn.is_open = true,
            Effect::Commit => self.txn.is_open = false,
            Effect::Rollback => {
                self.items.extend(self.txn.has_rows.then_some(Item::RollbackTo(BEGINNING)));
                self.txn.is_open = false;
            }
            Effect::Savepoint(name) => self.items.push(Item::Savepoint(name)),
            Effect::RollbackTo(name) => self.items.push(Item::RollbackTo(name)),
            Effect::XaEnd(xid) => self.txn.xid = xid,
            Effect::XaCommit(xid) => {
                if !std::mem::take(&mut self.txn.is_open) && !self.harmless_xids.remove(&xid) {
                    self.refuse(
                        "it commits an XA transaction that was prepared before this position".to_owned(),
                    );
                }
            }
            Effect::XaRollback(xid) => {
                self.harmless_xids.remove(&xid);
            }
            Effect::Unknown if !self.txn.is_ignored() => {
                self.host.note(format!("skipped: {}", statement.excerpt()))
            }
            Effect::Refused(reason) => self.refuse(format!("{}: {reason}", statement.excerpt())),
            Effect::Definition(_)
            | Effect::Accounts
            | Effect::IndirectWrite
            | Effect::Unknown
            | Effect::Nothing => {}
        }
    }
}

/// Returns the error for the transaction after `position`. `end` is the position that would skip it.
pub fn refusal(position: &BinlogPosition, reason: &str, end: Option<&BinlogPosition>) -> Error {
    let advice =
        end.map(|end| format!(". To go on without it, run: rutile migrate start --position '{end}'"));
    Error::Import(format!(
        "cannot apply the transaction after '{position}': {reason}{}",
        advice.unwrap_or_default()
    ))
}
