//! System tables for transactions, row locks, lock waits and metadata locks.

use std::hash::{DefaultHasher, Hash, Hasher};

use ahash::{AHashMap, AHashSet};
use rutile_cluster::metadata_lock::ListedLock;
use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::WaitForEntry;
use rutile_schema::model::lock::LockKey;
use rutile_schema::model::{HandleKind, TableId, TableInfo};
use rutile_schema::table::row::{handle_of_row_key, table_of_key};
use rutile_types::scan::PREFIX_LEN;
use rutile_types::{Datum, Duration};

use super::{NamedRow, age_ms, now_ms};
use crate::context::{RowLockInfo, SessionInfo, StatementContext, TransactionInfo};
use crate::system_tables::cluster::{self, ListMetadataLocks, ListSessions};
use crate::system_tables::{datetime_from_ms, opt_string, opt_uint, string, uint};
use crate::writer::decode_index_id;

/// Maximum number of key bytes in `LOCK_DATA`.
const LOCK_DATA_BYTES_MAX: usize = 256;
/// The mode of a lock that no session has reported.
const UNKNOWN_MODE: &str = "UNKNOWN";

/// The table and index that a key belongs to.
#[derive(Clone, Copy)]
pub struct KeyOwner<'a> {
    pub database: &'a str,
    pub table: &'a TableInfo,
    pub index: &'a str,
}

/// The transactions and the lock waits of the cluster, at about the same time.
pub struct Snapshot<'a> {
    ctx: &'a StatementContext,
    waits: Vec<WaitForEntry>,
    sessions: Vec<SessionInfo>,
    /// The position in `sessions` of each transaction.
    positions: AHashMap<u64, usize>,
}

fn mode(shared: bool) -> &'static str {
    if shared { "S" } else { "X" }
}

/// Returns an `ENGINE_LOCK_ID`. `kind` distinguishes the locks and the request of a transaction on one key.
fn lock_id(txn: u64, key: &[u8], kind: char) -> String {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    format!("{txn}:{:016x}:{kind}", hasher.finish())
}

fn granted_id(txn: u64, lock: &RowLockInfo) -> String {
    lock_id(txn, &lock.key, if lock.end.is_some() { 'r' } else { 'k' })
}

fn request_id(wait: &WaitForEntry) -> String {
    lock_id(wait.txn, &wait.key, 'w')
}

fn age(ms: u64) -> Datum {
    Datum::Duration(Duration((ms / 1000 * 1_000_000) as i64))
}

/// Returns the primary key value of an integer row key, and otherwise the encoded key in hexadecimal.
fn lock_data(table: &TableInfo, key: &[u8]) -> String {
    if let (HandleKind::Int { offset }, None) = (&table.handle, decode_index_id(key))
        && let Ok(handle) = handle_of_row_key(table, key)
    {
        match handle.to_datum(table.columns[*offset].ty.unsigned) {
            Some(Datum::Int(value)) => return value.to_string(),
            Some(Datum::UInt(value)) => return value.to_string(),
            _ => {}
        }
    }
    let encoded = key.get(PREFIX_LEN..).unwrap_or_default();
    format!("0x{}", hex::encode_upper(&encoded[..encoded.len().min(LOCK_DATA_BYTES_MAX)]))
}

/// Returns the table that has the given ID, or a partition with that ID, and the name of its database.
fn table_by_physical_id(id: TableId, ctx: &StatementContext) -> Option<(&str, &TableInfo)> {
    let (database, table) = ctx.schema.owner_of(id)?;
    Some((database.name.as_str(), &**table))
}

/// Returns the owner of a key, or `None` if it belongs to no table.
pub fn key_owner<'a>(key: &[u8], ctx: &'a StatementContext) -> Option<KeyOwner<'a>> {
    let (database, table) = table_by_physical_id(table_of_key(key), ctx)?;
    let index = match decode_index_id(key) {
        Some(id) => table.indexes.iter().find(|index| index.id.0 == id)?.name.as_str(),
        None if table.handle == HandleKind::Hidden => "GEN_CLUST_INDEX",
        None => "PRIMARY",
    };
    Some(KeyOwner { database, table, index })
}

impl<'a> Snapshot<'a> {
    /// Takes a snapshot of all transactions, without their locks.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub async fn of_transactions(ctx: &'a StatementContext) -> Result<Snapshot<'a>> {
        let waits = ctx.client.lock_waits().await?;
        Ok(Snapshot::new(waits, cluster::sessions(ListSessions::default(), ctx).await, ctx))
    }

    /// Takes a snapshot of all transactions and their locks.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub async fn of_locks(ctx: &'a StatementContext) -> Result<Snapshot<'a>> {
        let waits = ctx.client.lock_waits().await?;
        let request = ListSessions { with_locks: true, ..ListSessions::default() };
        Ok(Snapshot::new(waits, cluster::sessions(request, ctx).await, ctx))
    }

    /// Takes a snapshot of the transactions that wait or block others, and their locks.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub async fn of_waits(ctx: &'a StatementContext) -> Result<Snapshot<'a>> {
        let waits = ctx.client.lock_waits().await?;
        let transactions = Some(waits.iter().flat_map(|wait| [wait.txn, wait.wait_for_txn]).collect());
        let request = ListSessions { transactions, with_locks: true, ..ListSessions::default() };
        Ok(Snapshot::new(waits, cluster::sessions(request, ctx).await, ctx))
    }

    pub fn new(
        waits: Vec<WaitForEntry>,
        sessions: Vec<SessionInfo>,
        ctx: &'a StatementContext,
    ) -> Snapshot<'a> {
        let positions = sessions.iter().enumerate();
        let positions =
            positions.filter_map(|(at, session)| Some((session.transaction.as_ref()?.id, at))).collect();
        Snapshot { ctx, waits, sessions, positions }
    }

    /// Returns the sessions that have a transaction, with its id.
    pub fn active(&self) -> impl Iterator<Item = (&SessionInfo, u64, &TransactionInfo)> {
        self.sessions
            .iter()
            .filter_map(|session| session.transaction.as_ref().map(|txn| (session, txn.id, txn)))
    }

    /// Returns the session of a transaction, unless it has none or its server has not answered.
    pub fn session(&self, txn: u64) -> Option<&SessionInfo> {
        self.positions.get(&txn).map(|position| &self.sessions[*position])
    }

    fn transaction(&self, txn: u64) -> Option<&TransactionInfo> {
        self.session(txn)?.transaction.as_ref()
    }

    fn thread(&self, txn: u64) -> Datum {
        opt_uint(self.session(txn).map(|session| session.process.id))
    }

    /// Returns the mode of the lock that a transaction waits for.
    pub fn requested_mode(&self, txn: u64) -> &'static str {
        self.transaction(txn).map_or(UNKNOWN_MODE, |txn| mode(txn.requests_shared_lock))
    }

    /// Returns the id and mode of the lock that blocks each wait. The mode is unknown if the lock is not
    /// listed.
    fn blockers(&self) -> Vec<(String, &'static str)> {
        let blocker = |wait: &WaitForEntry| {
            let holder = wait.wait_for_txn;
            let covers = |lock: &&RowLockInfo| match &lock.end {
                None => lock.key == wait.key,
                Some(end) => rutile_proto::key::in_range(&wait.key, &lock.key, end),
            };
            match self.transaction(holder).and_then(|txn| txn.locks.iter().find(covers)) {
                Some(lock) => (granted_id(holder, lock), mode(lock.shared)),
                None => (lock_id(holder, &wait.key, 'k'), UNKNOWN_MODE),
            }
        };
        self.waits.iter().map(blocker).collect()
    }

    fn started(&self, txn: u64) -> Datum {
        datetime_from_ms(rutile_client::clock::wall_ms(Timestamp(txn)) as i64, self.ctx)
    }

    fn wait_started(&self, wait: &WaitForEntry) -> Datum {
        datetime_from_ms(now_ms(self.ctx).saturating_sub(wait.wait_time) as i64, self.ctx)
    }

    /// Returns the rows of `INNODB_TRX`.
    pub fn transactions(&self) -> Vec<NamedRow> {
        let rows = self.active().map(|(SessionInfo { process, properties, .. }, id, txn)| {
            let wait = self.waits.iter().find(|wait| wait.txn == id);
            let locks = txn.lock_count;
            let is_non_locking = !properties.is_explicit && !txn.has_writes && wait.is_none();
            vec![
                ("trx_id", uint(id)),
                ("trx_state", string(if wait.is_some() { "LOCK WAIT" } else { "RUNNING" })),
                ("trx_started", self.started(id)),
                ("trx_requested_lock_id", opt_string(wait.map(request_id))),
                ("trx_wait_started", wait.map_or(Datum::Null, |wait| self.wait_started(wait))),
                ("trx_weight", uint(locks + properties.rows_modified)),
                ("trx_mysql_thread_id", uint(process.id)),
                ("trx_query", opt_string(process.info.as_deref())),
                ("trx_lock_structs", uint(locks)),
                ("trx_rows_locked", uint(locks)),
                ("trx_rows_modified", uint(properties.rows_modified)),
                ("trx_isolation_level", string(properties.isolation.name())),
                ("trx_unique_checks", Datum::bool(true)),
                ("trx_foreign_key_checks", Datum::bool(properties.foreign_key_checks)),
                ("trx_is_read_only", Datum::bool(properties.is_read_only)),
                ("trx_autocommit_non_locking", Datum::bool(is_non_locking)),
            ]
        });
        rows.collect()
    }

    /// Returns the rows of `data_locks`: the locks of the sessions, and both sides of each wait.
    pub fn data_locks(&self) -> Vec<NamedRow> {
        let mut rows = Vec::new();
        let mut listed = AHashSet::new();
        let mut push = |id: String, txn: u64, key: &[u8], mode: &str, status: &str| {
            if !listed.insert(id.clone()) {
                return;
            }
            let owner = key_owner(key, self.ctx);
            rows.push(vec![
                ("ENGINE", string("INNODB")),
                ("ENGINE_LOCK_ID", string(id)),
                ("ENGINE_TRANSACTION_ID", uint(txn)),
                ("THREAD_ID", self.thread(txn)),
                ("OBJECT_SCHEMA", opt_string(owner.map(|owner| owner.database))),
                ("OBJECT_NAME", opt_string(owner.map(|owner| owner.table.name.as_str()))),
                ("INDEX_NAME", opt_string(owner.map(|owner| owner.index))),
                ("LOCK_TYPE", string("RECORD")),
                ("LOCK_MODE", string(mode)),
                ("LOCK_STATUS", string(status)),
                ("LOCK_DATA", opt_string(owner.map(|owner| lock_data(owner.table, key)))),
            ]);
        };
        for (_, id, txn) in self.active() {
            for lock in &txn.locks {
                let extent = if lock.end.is_some() { "" } else { ",REC_NOT_GAP" };
                push(
                    granted_id(id, lock),
                    id,
                    &lock.key,
                    &format!("{}{extent}", mode(lock.shared)),
                    "GRANTED",
                );
            }
        }
        for (wait, (blocking_id, blocking_mode)) in self.waits.iter().zip(self.blockers()) {
            push(blocking_id, wait.wait_for_txn, &wait.key, blocking_mode, "GRANTED");
            push(request_id(wait), wait.txn, &wait.key, self.requested_mode(wait.txn), "WAITING");
        }
        rows
    }

    /// Returns the rows of `data_lock_waits`.
    pub fn data_lock_waits(&self) -> Vec<NamedRow> {
        let rows = self.waits.iter().zip(self.blockers()).map(|(wait, (blocking_id, _))| {
            vec![
                ("ENGINE", string("INNODB")),
                ("REQUESTING_ENGINE_LOCK_ID", string(request_id(wait))),
                ("REQUESTING_ENGINE_TRANSACTION_ID", uint(wait.txn)),
                ("REQUESTING_THREAD_ID", self.thread(wait.txn)),
                ("BLOCKING_ENGINE_LOCK_ID", string(blocking_id)),
                ("BLOCKING_ENGINE_TRANSACTION_ID", uint(wait.wait_for_txn)),
                ("BLOCKING_THREAD_ID", self.thread(wait.wait_for_txn)),
            ]
        });
        rows.collect()
    }

    /// Returns the rows of `sys.innodb_lock_waits`.
    pub fn innodb_lock_waits(&self) -> Vec<NamedRow> {
        let query = |txn| opt_string(self.session(txn).and_then(|session| session.process.info.as_deref()));
        let locked = |txn| opt_uint(self.transaction(txn).map(|txn| txn.lock_count));
        let modified = |txn| opt_uint(self.session(txn).map(|session| session.properties.rows_modified));
        let rows = self.waits.iter().zip(self.blockers()).map(|(wait, (blocking_id, blocking_mode))| {
            let waiter = wait.txn;
            let holder = wait.wait_for_txn;
            let owner = key_owner(&wait.key, self.ctx);
            let table = owner.map(|owner| format!("`{}`.`{}`", owner.database, owner.table.name));
            let blocking_pid = self.session(holder).map(|session| session.process.id);
            vec![
                ("wait_started", self.wait_started(wait)),
                ("wait_age", age(wait.wait_time)),
                ("wait_age_secs", Datum::Int((wait.wait_time / 1000) as i64)),
                ("locked_table", opt_string(table)),
                ("locked_table_schema", opt_string(owner.map(|owner| owner.database))),
                ("locked_table_name", opt_string(owner.map(|owner| owner.table.name.as_str()))),
                ("locked_index", opt_string(owner.map(|owner| owner.index))),
                ("locked_type", string("RECORD")),
                ("waiting_trx_id", uint(waiter)),
                ("waiting_trx_started", self.started(waiter)),
                ("waiting_trx_age", age(age_ms(waiter, self.ctx))),
                ("waiting_trx_rows_locked", locked(waiter)),
                ("waiting_trx_rows_modified", modified(waiter)),
                ("waiting_pid", self.thread(waiter)),
                ("waiting_query", query(waiter)),
                ("waiting_lock_id", string(request_id(wait))),
                ("waiting_lock_mode", string(self.requested_mode(waiter))),
                ("blocking_trx_id", uint(holder)),
                ("blocking_pid", opt_uint(blocking_pid)),
                ("blocking_query", query(holder)),
                ("blocking_lock_id", string(blocking_id)),
                ("blocking_lock_mode", string(blocking_mode)),
                ("blocking_trx_started", self.started(holder)),
                ("blocking_trx_age", age(age_ms(holder, self.ctx))),
                ("blocking_trx_rows_locked", locked(holder)),
                ("blocking_trx_rows_modified", modified(holder)),
                ("sql_kill_blocking_query", opt_string(blocking_pid.map(|id| format!("KILL QUERY {id}")))),
                ("sql_kill_blocking_connection", opt_string(blocking_pid.map(|id| format!("KILL {id}")))),
            ]
        });
        rows.collect()
    }
}

/// Returns the rows of `metadata_locks`.
pub async fn metadata_locks(ctx: &StatementContext) -> Vec<NamedRow> {
    let Some(catalog) = &ctx.catalog else { return Vec::new() };
    let locks = cluster::list_all(ListMetadataLocks, ctx).await;
    let schema = catalog.snapshot();
    let row = |ListedLock { connection, request, is_granted }| {
        // Keys are in lowercase.
        let (database, name) = match &request.key {
            LockKey::Schema(database) => (Some(&**database), None),
            key => key.table_name().unzip(),
        };
        let table = database.zip(name).and_then(|(database, name)| schema.permanent(database, name));
        let name = table.map(|table| table.name.as_str()).or(name);
        let database = database.map(|name| schema.database(name).map_or(name, |entry| &entry.info.name));
        vec![
            ("OBJECT_TYPE", string(request.key.object_type())),
            ("OBJECT_SCHEMA", database.map_or(Datum::Null, string)),
            ("OBJECT_NAME", name.map_or(Datum::Null, string)),
            ("LOCK_TYPE", string(request.mode.name())),
            ("LOCK_DURATION", string(request.duration())),
            ("LOCK_STATUS", string(if is_granted { "GRANTED" } else { "PENDING" })),
            ("OWNER_THREAD_ID", opt_uint(Some(connection).filter(|id| *id != 0))),
        ]
    };
    locks.into_iter().map(row).collect()
}
