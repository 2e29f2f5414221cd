//! The catalog's stored form.
//!
//! Keys, all under `m` (no separators; integers are memcomparable, 8 bytes):
//!
//! ```text
//! m/v                      schema version, decimal text; every change writes it, so changes never overlap
//! m/n                      last id given to a database or table, decimal text
//! m/d database_id          DatabaseInfo as JSON
//! m/t database_id table_id  TableInfo as JSON
//! m/s server_id            an SQL server and the definitions it may use: ServerEntry as JSON
//! m/a                      the schema version that changed accounts last, decimal text
//! m/b                      the bindings of plans: Bindings as JSON
//! m/c version              what a schema version has changed, of the last ones: Touched as JSON
//! m/j job_id               a change of the schema, under way or over: Job as JSON
//! m/p job_id               how far it is: JobProgress as JSON
//! m/k job_id               what people ask of it: Wish as JSON
//! m/l job_id               how many rows a second it may do, decimal text
//! m/h job_id               what other servers do for it: Shares as JSON
//! m/g table_id             a dropped table whose data is to be removed: DroppedTable as JSON
//! ```
//!
//! Accounts are at `m_account/` user NUL host, as JSON. Other rooms keep their own keys beside these: `mauto` for AUTO_INCREMENT,
//! `mtask`, `mbackup` and `mrestore` for what is under way, `mconsole` for the console.

pub(crate) mod schema_diff;
pub mod task;

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{Client, KeyRange, ReadView, ScanOptions, Snapshot, Transaction, TxnOptions};
use rutile_proto::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::schema_diff::{Touched, VERSIONS_MAX};
use super::model::{Change, DatabaseId, DatabaseInfo, TableId, TableInfo};
use crate::metadata_lock::InUse;
use crate::model::binding::Bindings;
use crate::model::job::{Job, JobId, JobProgress, Shares, Wish};
use crate::privilege::{Account, AccountName, AccountSet};
use rutile_error::{Error, Result};

const UPDATE_TRIES_MAX: u32 = 10;

const VERSION_KEY: &[u8] = b"m/v";
const LAST_ID_KEY: &[u8] = b"m/n";
const BINDINGS_KEY: &[u8] = b"m/b";
const DATABASE_PREFIX: &[u8] = b"m/d";
const TABLE_PREFIX: &[u8] = b"m/t";
const DROPPED_PREFIX: &[u8] = b"m/g";
const SERVER_PREFIX: &[u8] = b"m/s";
const TOUCHED_PREFIX: &[u8] = b"m/c";
const JOB_PREFIX: &[u8] = b"m/j";
const PROGRESS_PREFIX: &[u8] = b"m/p";
const WISH_PREFIX: &[u8] = b"m/k";
const LIMIT_PREFIX: &[u8] = b"m/l";
const SHARES_PREFIX: &[u8] = b"m/h";
const ACCOUNTS_VERSION_KEY: &[u8] = b"m/a";
/// Of all accounts.
pub const ACCOUNT_PREFIX: &[u8] = b"m_account/";

/// What the keys of the records begin with that a backup takes along; databases come before tables.
pub const BACKED_UP: [&[u8]; 4] = [BINDINGS_KEY, DATABASE_PREFIX, TABLE_PREFIX, ACCOUNT_PREFIX];

/// The change that has made one of these records; `None` for other keys.
pub fn change_of(key: &[u8], value: &[u8]) -> Result<Option<Change>> {
    Ok(Some(match key.strip_prefix(TABLE_PREFIX).and_then(|mut ids| codec::decode_i64(&mut ids).ok()) {
        Some(database) => Change::PutTable(DatabaseId(database), decode(key, value)?),
        None if key.starts_with(DATABASE_PREFIX) => Change::PutDatabase(decode(key, value)?),
        None if key.starts_with(ACCOUNT_PREFIX) => Change::PutAccount(Arc::new(Account::decode(value)?)),
        None if key == BINDINGS_KEY => Change::PutBindings(decode(key, value)?),
        None => return Ok(None),
    }))
}

/// An SQL server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerEntry {
    /// It uses no definition from before this schema version: all that earlier releases tell and heed.
    pub version: i64,
    /// When its lease ends, in the milliseconds of the cluster's timestamps.
    pub until_ms: u64,
    /// The same table by table.
    #[serde(default)]
    pub in_use: Option<InUse>,
}

/// A table that is gone from the catalog and whose keys are still in the store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DroppedTable {
    pub table: TableId,
    /// Only this index's keys; the whole table without it.
    #[serde(default)]
    pub index: Option<i64>,
    /// What it was, if it can be brought back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Definition>,
}

/// A table as it was when it was dropped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    /// Its database's name.
    pub database: String,
    pub table: Arc<TableInfo>,
    /// The schema version that dropped it.
    pub version: i64,
}

impl DroppedTable {
    /// Keys that nobody will ask for.
    pub fn garbage(table: TableId, index: Option<i64>) -> DroppedTable {
        DroppedTable { table, index, definition: None }
    }

    /// What the keys to be removed begin with: `t table_id [_i index_id]`.
    pub fn key_prefix(&self) -> Vec<u8> {
        let mut key = id_key(b"t", &[self.table.0]);
        if let Some(index) = self.index {
            key.extend_from_slice(b"_i");
            codec::encode_i64(&mut key, index);
        }
        key
    }
}

/// A version and what it consists of.
pub struct Loaded {
    pub version: i64,
    pub databases: Vec<(DatabaseInfo, Vec<TableInfo>)>,
}

fn id_key(prefix: &[u8], ids: &[i64]) -> Vec<u8> {
    let mut key = prefix.to_vec();
    for id in ids {
        codec::encode_i64(&mut key, *id);
    }
    key
}

/// The stored form of a record.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value)
        .map_err(|error| Error::internal(format!("a catalog record cannot be written: {error}")))
}

/// A record from its stored form.
pub fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T> {
    serde_json::from_slice(value).map_err(|error| {
        Error::internal(format!("the catalog record at {} is damaged: {error}", hex::encode(key)))
    })
}

fn number(key: &[u8], value: Option<Bytes>) -> Result<i64> {
    match value {
        None => Ok(0),
        Some(text) => decode(key, &text),
    }
}

/// All records whose keys begin so, as they are now.
pub async fn all<T: DeserializeOwned>(client: &Client, prefix: &[u8]) -> Result<Vec<T>> {
    let pairs = client
        .snapshot(client.timestamp().await?)
        .scan(KeyRange::prefix(prefix), ScanOptions::default())
        .collect()
        .await?;
    pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
}

/// Changes one record that is no part of the schema; `None` is its absence. `change` may run several times.
pub async fn update<T: Serialize + DeserializeOwned>(
    client: &Client,
    key: &[u8],
    mut change: impl FnMut(Option<T>) -> Option<T>,
) -> Result<()> {
    let mut tries = 0;
    loop {
        let txn = client.begin(TxnOptions { even_on_full_disk: true, ..TxnOptions::default() }).await?;
        match change(txn.get(key).await?.map(|value| decode(key, &value)).transpose()?) {
            Some(record) => txn.put(key.to_vec(), encode(&record)?)?,
            None => txn.delete(key.to_vec())?,
        }
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && tries < UPDATE_TRIES_MAX => tries += 1,
            done => return Ok(done.map(drop)?),
        }
    }
}

/// The version alone: what servers look at to see whether they are current. No timestamp is taken.
pub async fn newest_version(snapshot: &Snapshot) -> Result<i64> {
    number(VERSION_KEY, snapshot.get(VERSION_KEY).await?)
}

/// Everything, as of one timestamp.
pub async fn load(snapshot: &Snapshot) -> Result<Loaded> {
    let version = newest_version(snapshot).await?;
    let databases =
        snapshot.scan(KeyRange::prefix(DATABASE_PREFIX), ScanOptions::default()).collect().await?;
    let tables = snapshot.scan(KeyRange::prefix(TABLE_PREFIX), ScanOptions::default()).collect().await?;
    let mut loaded = Vec::with_capacity(databases.len());
    for pair in &databases {
        let info: DatabaseInfo = decode(&pair.key, &pair.value)?;
        loaded.push((info, Vec::new()));
    }
    for pair in &tables {
        let mut rest = &pair.key[TABLE_PREFIX.len()..];
        let database = codec::decode_i64(&mut rest)
            .map_err(|_| Error::internal(format!("the catalog key {} is damaged", hex::encode(&pair.key))))?;
        let table: TableInfo = decode(&pair.key, &pair.value)?;
        match loaded.iter_mut().find(|(info, _): &&mut (DatabaseInfo, Vec<TableInfo>)| info.id.0 == database)
        {
            Some((_, tables)) => tables.push(table),
            None => return Err(Error::internal(format!("table {} belongs to no database", table.name))),
        }
    }
    Ok(Loaded { version, databases: loaded })
}

/// What each of these versions has changed; `None` if that is not known of all.
pub async fn touched(snapshot: &Snapshot, versions: RangeInclusive<i64>) -> Result<Option<Vec<Touched>>> {
    let found =
        records(snapshot, versions.map(|version| (version, id_key(TOUCHED_PREFIX, &[version])))).await?;
    Ok(found.into_iter().map(|(_, touched)| touched).collect())
}

/// The records of these databases, `None` for one that is gone.
pub async fn databases_of(
    snapshot: &Snapshot,
    databases: impl Iterator<Item = DatabaseId>,
) -> Result<Vec<(DatabaseId, Option<DatabaseInfo>)>> {
    records(snapshot, databases.map(|id| (id, id_key(DATABASE_PREFIX, &[id.0])))).await
}

/// The records of these tables, `None` for one that is gone.
pub async fn tables_of(
    snapshot: &Snapshot,
    tables: impl Iterator<Item = (DatabaseId, TableId)>,
) -> Result<Vec<((DatabaseId, TableId), Option<TableInfo>)>> {
    let key = |(database, table): (DatabaseId, TableId)| id_key(TABLE_PREFIX, &[database.0, table.0]);
    records(snapshot, tables.map(|ids| (ids, key(ids)))).await
}

async fn records<I, T: DeserializeOwned>(
    snapshot: &Snapshot,
    wanted: impl Iterator<Item = (I, Vec<u8>)>,
) -> Result<Vec<(I, Option<T>)>> {
    let wanted: Vec<(I, Bytes)> = wanted.map(|(id, key)| (id, key.into())).collect();
    let found = snapshot.batch_get(wanted.iter().map(|(_, key)| key.clone()).collect()).await?;
    let record =
        |(id, key): (I, Bytes)| Ok((id, found.get(&key).map(|value| decode(&key, value)).transpose()?));
    wanted.into_iter().map(record).collect()
}

/// All accounts, unless `known` are still the same ones.
pub async fn accounts(snapshot: &Snapshot, known: &Arc<AccountSet>) -> Result<Arc<AccountSet>> {
    let version = number(ACCOUNTS_VERSION_KEY, snapshot.get(ACCOUNTS_VERSION_KEY).await?)?;
    // The first versions did not count changes.
    if version > 0 && version == known.version() {
        return Ok(Arc::clone(known));
    }
    let pairs = snapshot.scan(KeyRange::prefix(ACCOUNT_PREFIX), ScanOptions::default()).collect().await?;
    let accounts = pairs.iter().map(|pair| Account::decode(&pair.value)).collect::<Result<Vec<_>>>()?;
    Ok(Arc::new(AccountSet::new(version, accounts)))
}

/// The bindings of plans.
pub async fn bindings(snapshot: &Snapshot) -> Result<Arc<Bindings>> {
    let stored = snapshot.get(BINDINGS_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(BINDINGS_KEY, &value).map(Arc::new))
}

fn account_key(name: &AccountName) -> Vec<u8> {
    [ACCOUNT_PREFIX, name.user.as_bytes(), b"\0", name.host.as_bytes()].concat()
}

/// The stored catalog within a transaction.
pub struct Meta<'a> {
    txn: &'a Transaction,
    view: ReadView,
}

impl<'a> Meta<'a> {
    /// Through this transaction, at its snapshot.
    pub async fn new(txn: &'a Transaction) -> Result<Meta<'a>> {
        let view = txn.view(txn.start_ts().await?);
        Ok(Meta { txn, view })
    }

    /// The schema version.
    pub async fn version(&self) -> Result<i64> {
        number(VERSION_KEY, self.view.get(VERSION_KEY).await?)
    }

    /// Sets the schema version.
    pub fn set_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(VERSION_KEY.to_vec(), encode(&version)?)?)
    }

    /// Notes what a schema version changes, and forgets an old one.
    pub fn put_touched(&self, version: i64, touched: &Touched) -> Result<()> {
        self.txn.delete(id_key(TOUCHED_PREFIX, &[version - VERSIONS_MAX]))?;
        Ok(self.txn.put(id_key(TOUCHED_PREFIX, &[version]), encode(touched)?)?)
    }

    /// The last id given out.
    pub async fn last_id(&self) -> Result<i64> {
        number(LAST_ID_KEY, self.view.get(LAST_ID_KEY).await?)
    }

    /// Notes the last id given out.
    pub fn set_last_id(&self, id: i64) -> Result<()> {
        Ok(self.txn.put(LAST_ID_KEY.to_vec(), encode(&id)?)?)
    }

    pub fn put_database(&self, info: &DatabaseInfo) -> Result<()> {
        Ok(self.txn.put(id_key(DATABASE_PREFIX, &[info.id.0]), encode(info)?)?)
    }

    pub fn delete_database(&self, id: DatabaseId) -> Result<()> {
        Ok(self.txn.delete(id_key(DATABASE_PREFIX, &[id.0]))?)
    }

    pub fn put_table(&self, database: DatabaseId, table: &TableInfo) -> Result<()> {
        Ok(self.txn.put(id_key(TABLE_PREFIX, &[database.0, table.id.0]), encode(table)?)?)
    }

    pub fn delete_table(&self, database: DatabaseId, table: TableId) -> Result<()> {
        Ok(self.txn.delete(id_key(TABLE_PREFIX, &[database.0, table.0]))?)
    }

    pub fn put_account(&self, account: &Account) -> Result<()> {
        Ok(self.txn.put(account_key(&account.name), account.encode()?)?)
    }

    pub fn delete_account(&self, name: &AccountName) -> Result<()> {
        Ok(self.txn.delete(account_key(name))?)
    }

    pub fn put_bindings(&self, bindings: &Bindings) -> Result<()> {
        Ok(self.txn.put(BINDINGS_KEY.to_vec(), encode(bindings)?)?)
    }

    /// Notes which version changed accounts last.
    pub fn set_accounts_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(ACCOUNTS_VERSION_KEY.to_vec(), encode(&version)?)?)
    }

    /// Notes that a table's data is to be removed.
    pub fn put_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.put(dropped_key(dropped), encode(dropped)?)?)
    }

    /// Writes a job's record.
    pub fn put_job(&self, job: &Job) -> Result<()> {
        Ok(self.txn.put(id_key(JOB_PREFIX, &[job.id.0]), encode(job)?)?)
    }

    /// A job's record.
    pub async fn job(&self, id: JobId) -> Result<Option<Job>> {
        let key = id_key(JOB_PREFIX, &[id.0]);
        self.view.get(&key).await?.map(|value| decode(&key, &value)).transpose()
    }

    /// Notes how far a job is.
    pub fn put_progress(&self, id: JobId, progress: &JobProgress) -> Result<()> {
        Ok(self.txn.put(id_key(PROGRESS_PREFIX, &[id.0]), encode(progress)?)?)
    }

    /// Notes what is asked of a job, or that nothing is.
    pub fn set_wish(&self, id: JobId, wish: Option<Wish>) -> Result<()> {
        let key = id_key(WISH_PREFIX, &[id.0]);
        match wish {
            Some(wish) => Ok(self.txn.put(key, encode(&wish)?)?),
            None => Ok(self.txn.delete(key)?),
        }
    }

    /// Notes how many rows a second a job may do; 0 for any number.
    pub fn set_limit(&self, id: JobId, rows_per_s: u64) -> Result<()> {
        Ok(self.txn.put(id_key(LIMIT_PREFIX, &[id.0]), encode(&rows_per_s)?)?)
    }

    /// Notes what other servers do for a job.
    pub fn put_shares(&self, id: JobId, shares: &Shares) -> Result<()> {
        Ok(self.txn.put(id_key(SHARES_PREFIX, &[id.0]), encode(shares)?)?)
    }

    /// Forgets a job.
    pub fn delete_job(&self, id: JobId) -> Result<()> {
        for prefix in [JOB_PREFIX, PROGRESS_PREFIX, WISH_PREFIX, LIMIT_PREFIX, SHARES_PREFIX] {
            self.txn.delete(id_key(prefix, &[id.0]))?;
        }
        Ok(())
    }

    /// Writes a server's entry.
    pub fn put_server(&self, id: u64, entry: &ServerEntry) -> Result<()> {
        Ok(self.txn.put(id_key(SERVER_PREFIX, &[id as i64]), encode(entry)?)?)
    }

    /// A server is gone.
    pub fn delete_server(&self, id: u64) -> Result<()> {
        Ok(self.txn.delete(id_key(SERVER_PREFIX, &[id as i64]))?)
    }

    /// The data of a dropped table is gone.
    pub fn delete_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.delete(dropped_key(dropped))?)
    }
}

fn dropped_key(dropped: &DroppedTable) -> Vec<u8> {
    id_key(DROPPED_PREFIX, &[dropped.table.0, dropped.index.unwrap_or(0)])
}

/// The SQL servers' entries, by id.
pub async fn servers(snapshot: &Snapshot) -> Result<Vec<(u64, ServerEntry)>> {
    let pairs = snapshot.scan(KeyRange::prefix(SERVER_PREFIX), ScanOptions::default()).collect().await?;
    let mut servers = Vec::with_capacity(pairs.len());
    for pair in &pairs {
        let id = codec::decode_i64(&mut &pair.key[SERVER_PREFIX.len()..])
            .map_err(|_| Error::internal(format!("the catalog key {} is damaged", hex::encode(&pair.key))))?;
        servers.push((id as u64, decode(&pair.key, &pair.value)?));
    }
    Ok(servers)
}

/// Where a job's record is.
pub fn job_key(id: JobId) -> Vec<u8> {
    id_key(JOB_PREFIX, &[id.0])
}

/// A job's record.
pub async fn job(snapshot: &Snapshot, id: JobId) -> Result<Option<Job>> {
    of_job(snapshot, JOB_PREFIX, id).await
}

/// How far a job is.
pub async fn progress(snapshot: &Snapshot, id: JobId) -> Result<Option<JobProgress>> {
    of_job(snapshot, PROGRESS_PREFIX, id).await
}

/// What is asked of a job.
pub async fn wish(snapshot: &Snapshot, id: JobId) -> Result<Option<Wish>> {
    of_job(snapshot, WISH_PREFIX, id).await
}

/// How many rows a second a job may do; 0 for any number.
pub async fn limit(snapshot: &Snapshot, id: JobId) -> Result<u64> {
    Ok(of_job(snapshot, LIMIT_PREFIX, id).await?.unwrap_or_default())
}

/// What other servers do for a job.
pub async fn shares(snapshot: &Snapshot, id: JobId) -> Result<Shares> {
    Ok(of_job(snapshot, SHARES_PREFIX, id).await?.unwrap_or_default())
}

async fn of_job<T: DeserializeOwned>(snapshot: &Snapshot, prefix: &[u8], id: JobId) -> Result<Option<T>> {
    let key = id_key(prefix, &[id.0]);
    snapshot.get(&key).await?.map(|value| decode(&key, &value)).transpose()
}

/// The records of all jobs, the newest first.
pub async fn jobs(snapshot: &Snapshot) -> Result<Vec<Job>> {
    let pairs = snapshot.scan(KeyRange::prefix(JOB_PREFIX), ScanOptions::default()).collect().await?;
    pairs.iter().rev().map(|pair| decode(&pair.key, &pair.value)).collect()
}

/// The ids of all jobs, the oldest first.
pub async fn job_ids(snapshot: &Snapshot) -> Result<Vec<JobId>> {
    let options = ScanOptions { key_only: true, ..ScanOptions::default() };
    let pairs = snapshot.scan(KeyRange::prefix(JOB_PREFIX), options).collect().await?;
    let id = |key: &Bytes| codec::decode_i64(&mut &key[JOB_PREFIX.len()..]).ok().map(JobId);
    Ok(pairs.iter().filter_map(|pair| id(&pair.key)).collect())
}

/// Tables dropped and not yet removed.
pub async fn dropped_tables(snapshot: &Snapshot) -> Result<Vec<DroppedTable>> {
    let pairs = snapshot.scan(KeyRange::prefix(DROPPED_PREFIX), ScanOptions::default()).collect().await?;
    pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
}
