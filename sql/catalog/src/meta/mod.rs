//! The persistent form of the catalog.
//!
//! All keys start with `m`. There are no separators, and integers are 8-byte memcomparable.
//!
//! ```text
//! m/v                       schema version, decimal, in a JSON string; every change writes it, which serializes them
//! m/V                       the enabled release as JSON; see `service::upgrade`
//! m/F                       the release with which the cluster was created as JSON; missing if that was before 0.6
//! m/n                       last allocated database or table ID, decimal
//! m/L                       `lower_case_table_names`, decimal; see `name_case`
//! m/d database_id           DatabaseInfo as JSON
//! m/t database_id table_id  TableInfo as JSON
//! m/r database_id kind name  StoredProgram as JSON: a procedure, function or event
//! m/e created_ms            scheduled time of an event's last run, decimal; see `event_runs`
//! m/T table_id              TtlJob as JSON: the progress of row expiry; see `ttl_jobs`
//! m/s server_id             ServerEntry as JSON: an SQL server and the definitions it may use
//! m/S                       IDs of the last servers that stopped in order while they ran jobs, as JSON
//! m/N                       the claimed server numbers as JSON; see `rutile_cluster::peers`
//! m/a                       last schema version that changed accounts, decimal
//! m/b                       Bindings as JSON: global plan bindings
//! m/B                       the most recent backup as JSON; see `rutile_backup::LastBackup`
//! m/R                       ResourceGroups as JSON
//! m/q                       SpatialSystems as JSON: created and dropped spatial reference systems
//! m/f                       StoredVariables as JSON: the values of SET GLOBAL and SET PERSIST, and the replication job
//! m/P kind                  the progress and status of that job as JSON; see `replica`
//! m/w                       the RSA private key for password exchange, PEM in a JSON string
//! m/c version               SchemaDiff as JSON, for recent schema versions
//! m/j job_id                DdlJob as JSON: a running or finished DDL job
//! m/K job_id                the same ID, decimal, while the job is an unfinished clone
//! m/p job_id                JobProgress as JSON
//! m/k job_id                ControlRequest as JSON: a cancel or pause request
//! m/l job_id                the job's rate limit in rows per second, decimal
//! m/h job_id                Subtasks as JSON: backfill work assigned to other servers
//! m/g table_id              DroppedTable as JSON: data awaiting deletion
//! m/G, m/H                  the recycle bin; see `recycle_bin`
//! m/i                       the leader of the AUTO_INCREMENT counters as JSON; see `rutile_cluster::auto_increment`
//! m/C                       the cluster ID whose timeline has been entered, decimal; see `timeline`
//! m/o, m/u                  whether the binary log is enabled; unlogged transactions; see `binlog`
//! m/x, m/y, m/z             prepared XA transactions; see `prepared`
//! ```
//!
//! Accounts are stored as JSON at `m_account/` user NUL host. [`rutile_proto::reserved`] lists the prefixes of
//! the other modules.
//!
//! A function that reads fails if the read does or a record is corrupt. One that writes fails if the transaction
//! rejects the write.
#![allow(clippy::missing_errors_doc)]

pub mod binlog;
pub mod event_runs;
pub mod name_case;
pub mod prepared;
pub mod recycle_bin;
pub mod replica;
pub(crate) mod schema_diff;
pub mod timeline;
pub mod ttl_jobs;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_auth::{Account, AccountName, AccountSet};
use rutile_base::Reservation;
use rutile_client::{ReadView, ScanOptions, Snapshot, Transaction};
use rutile_cluster::auto_increment::sequence;
use rutile_cluster::records::{decode, encode, id_at, id_key};
use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_schema::model::binding::Bindings;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobProgress, Subtasks};
use rutile_schema::model::resource_group::ResourceGroups;
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{
    CatalogChange, DatabaseId, DatabaseInfo, ProgramKey, StoredProgram, TableId, TableInfo,
};
use rutile_types::geometry::SpatialSystems;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::schema_diff::{SchemaDiff, VERSIONS_MAX};

const VERSION_KEY: &[u8] = b"m/v";
/// Follows the number in the record of the schema version. Releases before 0.5.0 expect a plain number, so they cannot
/// start, and their error message quotes this text.
const VERSION_SUFFIX: &str = " (needs Rutile 0.5 or later)";
const LAST_ID_KEY: &[u8] = b"m/n";
const BINDINGS_KEY: &[u8] = b"m/b";
const RESOURCE_GROUPS_KEY: &[u8] = b"m/R";
const SPATIAL_SYSTEMS_KEY: &[u8] = b"m/q";
const VARIABLES_KEY: &[u8] = b"m/f";
/// Key of the RSA private key for password exchange.
pub const RSA_KEY: &[u8] = b"m/w";
const DATABASE_PREFIX: &[u8] = b"m/d";
const TABLE_PREFIX: &[u8] = b"m/t";
const PROGRAM_PREFIX: &[u8] = b"m/r";
/// Release 0.4 started some records of tables with one of these markers. A backup that 0.5.0 wrote can contain them.
const OLD_MARKERS: [&[u8]; 2] = [b"triggers:", b"gated:"];
const DROPPED_PREFIX: &[u8] = b"m/g";
const SCHEMA_DIFF_PREFIX: &[u8] = b"m/c";
const JOB_PREFIX: &[u8] = b"m/j";
const CLONE_PREFIX: &[u8] = b"m/K";
const PROGRESS_PREFIX: &[u8] = b"m/p";
const CONTROL_REQUEST_PREFIX: &[u8] = b"m/k";
const RATE_LIMIT_PREFIX: &[u8] = b"m/l";
const SUBTASKS_PREFIX: &[u8] = b"m/h";
const ACCOUNTS_VERSION_KEY: &[u8] = b"m/a";
/// Key prefix of all accounts.
pub const ACCOUNT_PREFIX: &[u8] = rutile_proto::reserved::ACCOUNTS;

/// Key prefixes of the records included in a backup. Databases come before programs and tables.
pub const BACKUP_PREFIXES: [&[u8]; 8] = [
    RESOURCE_GROUPS_KEY,
    BINDINGS_KEY,
    DATABASE_PREFIX,
    VARIABLES_KEY,
    SPATIAL_SYSTEMS_KEY,
    PROGRAM_PREFIX,
    TABLE_PREFIX,
    ACCOUNT_PREFIX,
];

/// Key prefixes of the records of databases and tables.
pub const DEFINITION_PREFIXES: [&[u8]; 2] = [DATABASE_PREFIX, TABLE_PREFIX];

/// Returns the change that recreates a backed-up record, or `None` for any other key.
pub fn change_from_record(key: &[u8], value: &[u8]) -> Result<Option<CatalogChange>> {
    Ok(Some(match key.strip_prefix(TABLE_PREFIX).and_then(|mut ids| codec::decode_i64(&mut ids).ok()) {
        Some(database) => CatalogChange::PutTable(DatabaseId(database), Arc::new(decode_table(key, value)?)),
        None if key.starts_with(DATABASE_PREFIX) => CatalogChange::PutDatabase(decode(key, value)?),
        None if key.starts_with(PROGRAM_PREFIX) => {
            CatalogChange::PutProgram(program_database(key)?, decode(key, value)?)
        }
        None if key.starts_with(ACCOUNT_PREFIX) => {
            CatalogChange::PutAccount(Arc::new(Account::decode(value)?))
        }
        None if key == BINDINGS_KEY => CatalogChange::PutBindings(decode(key, value)?),
        None if key == RESOURCE_GROUPS_KEY => CatalogChange::PutResourceGroups(decode(key, value)?),
        None if key == VARIABLES_KEY => CatalogChange::PutVariables(decode(key, value)?),
        None if key == SPATIAL_SYSTEMS_KEY => CatalogChange::PutSpatialSystems(decode(key, value)?),
        None => return Ok(None),
    }))
}

/// A dropped table or index whose data has not been deleted yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DroppedTable {
    pub table: TableId,
    /// The dropped index, or `None` if the whole table was dropped.
    #[serde(default)]
    pub index: Option<i64>,
    /// The schema version that dropped it.
    pub version: i64,
    #[serde(default)]
    pub deletion: Deletion,
    /// Inclusive intervals that cover the commit timestamps of the retained changes of purged data. They are stored
    /// before its destruction begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commits: Option<Vec<(u64, u64)>>,
}

/// The state of a deletion. The record remains until the GC safe point has passed the drop, so that readers of the past
/// can tell purged data from an empty table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    /// The data waits for the GC safe point. It may belong to a table that is still being filled.
    #[default]
    Scheduled,
    /// The data has left the recycle bin. It waits for the GC safe point, unless it is purged.
    Evicted,
    /// The data will be destroyed without waiting for the GC safe point.
    Purged,
    /// The purged data has been destroyed.
    Destroyed,
}

impl DroppedTable {
    /// Creates a record for data that cannot be recovered.
    pub fn garbage(table: TableId, index: Option<i64>) -> DroppedTable {
        DroppedTable { table, index, version: 0, deletion: Deletion::Scheduled, commits: None }
    }

    /// Returns the prefix of the keys to delete: `t table_id [_i index_id]`.
    pub fn key_prefix(&self) -> Vec<u8> {
        let mut key = id_key(b"t", &[self.table.0]);
        if let Some(index) = self.index {
            key.extend_from_slice(b"_i");
            codec::encode_i64(&mut key, index);
        }
        key
    }
}

/// A fully loaded schema version.
pub struct LoadedSchema {
    pub version: i64,
    pub name_case: NameCase,
    pub databases: Vec<(DatabaseInfo, Vec<TableInfo>)>,
}

/// Returns the key of a table's definition.
pub fn table_key(database: DatabaseId, table: TableId) -> Vec<u8> {
    id_key(TABLE_PREFIX, &[database.0, table.0])
}

fn decode_table(key: &[u8], value: &[u8]) -> Result<TableInfo> {
    if OLD_MARKERS.iter().any(|marker| value.starts_with(marker)) {
        return Err(Error::OldData { subject: "The definition of a table".to_owned() });
    }
    decode(key, value).map(TableInfo::shared)
}

/// Runs work that grows with the catalog on another thread.
pub(crate) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::internal(error.to_string()))?
}

fn number(key: &[u8], value: Option<Bytes>) -> Result<i64> {
    match value {
        None => Ok(0),
        Some(text) => decode(key, &text),
    }
}

fn old_cluster() -> Error {
    Error::OldData { subject: "This cluster".to_owned() }
}

/// Decodes the record of the schema version. A new cluster has no record, and the version 0.
fn decode_version(record: Option<Bytes>) -> Result<i64> {
    let Some(record) = record else { return Ok(0) };
    let text = serde_json::from_slice::<&str>(&record).ok();
    if let Some(version) = text.and_then(|text| text.strip_suffix(VERSION_SUFFIX)?.parse().ok()) {
        return Ok(version);
    }
    // Releases before 0.5.0 stored a plain number. Anything else is corrupt.
    decode::<i64>(VERSION_KEY, &record)?;
    Err(old_cluster())
}

/// Reads only the schema version. Servers poll it to detect changes, without needing a timestamp.
pub async fn latest_version(snapshot: &Snapshot) -> Result<i64> {
    decode_version(snapshot.get(VERSION_KEY).await?)
}

/// Reads the last allocated database or table ID.
pub async fn last_id(snapshot: &Snapshot) -> Result<i64> {
    number(LAST_ID_KEY, snapshot.get(LAST_ID_KEY).await?)
}

/// Loads all databases and tables from one snapshot.
///
/// # Errors
///
/// Fails if a read fails, a record is corrupt, or a table has no database.
pub fn load(snapshot: &Snapshot) -> BoxFuture<'_, Result<LoadedSchema>> {
    Box::pin(async move { load_charged(snapshot, &mut Reservation::unlimited()).await })
}

/// Like [`load`], but adds the memory of the tables to `reservation` as they are read.
pub(crate) fn load_charged<'a>(
    snapshot: &'a Snapshot,
    reservation: &'a mut Reservation,
) -> BoxFuture<'a, Result<LoadedSchema>> {
    Box::pin(async move {
        let version = latest_version(snapshot).await?;
        let databases =
            snapshot.scan(KeyRange::prefix(DATABASE_PREFIX), ScanOptions::default()).collect().await?;
        let mut loaded: Vec<(DatabaseInfo, Vec<TableInfo>)> = Vec::with_capacity(databases.len());
        let mut positions: HashMap<i64, usize> = HashMap::new();
        for pair in &databases {
            let info: DatabaseInfo = decode(&pair.key, &pair.value)?;
            positions.insert(info.id.0, loaded.len());
            loaded.push((info, Vec::new()));
        }
        let mut scanner = snapshot.scan(KeyRange::prefix(TABLE_PREFIX), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            let decode_page = move || -> Result<Vec<(i64, TableInfo)>> {
                let mut tables = Vec::with_capacity(page.len());
                for pair in &page {
                    tables
                        .push((id_at(&pair.key, TABLE_PREFIX.len())?, decode_table(&pair.key, &pair.value)?));
                }
                Ok(tables)
            };
            for (database, table) in compute(decode_page).await? {
                reservation.grow(table.definition_bytes())?;
                match positions.get(&database) {
                    Some(position) => loaded[*position].1.push(table),
                    None => {
                        return Err(Error::internal(format!("table {} belongs to no database", table.name)));
                    }
                }
            }
        }
        let name_case = name_case::read(snapshot).await?.unwrap_or_default();
        Ok(LoadedSchema { version, name_case, databases: loaded })
    })
}

/// Reads the records of these databases; `None` for a dropped one.
pub async fn get_databases(
    snapshot: &Snapshot,
    databases: impl Iterator<Item = DatabaseId>,
) -> Result<Vec<(DatabaseId, Option<DatabaseInfo>)>> {
    records(snapshot, databases.map(|id| (id, id_key(DATABASE_PREFIX, &[id.0])))).await
}

/// Reads the records of these tables; `None` for a dropped one.
pub async fn get_tables(
    snapshot: &Snapshot,
    tables: Vec<(DatabaseId, TableId)>,
) -> Result<Vec<((DatabaseId, TableId), Option<TableInfo>)>> {
    let key = |(database, table): (DatabaseId, TableId)| id_key(TABLE_PREFIX, &[database.0, table.0]);
    records(snapshot, tables.into_iter().map(|ids| (ids, key(ids)))).await
}

fn program_key(key: &ProgramKey) -> Vec<u8> {
    [&id_key(PROGRAM_PREFIX, &[key.database.0]), &key.kind.name().as_bytes()[..1], key.name.as_bytes()]
        .concat()
}

/// Returns the database of a procedure, function or event from its key, or `None` for any other key.
pub fn database_of_program(key: &[u8]) -> Option<DatabaseId> {
    key.starts_with(PROGRAM_PREFIX).then(|| program_database(key).ok()).flatten()
}

fn program_database(key: &[u8]) -> Result<DatabaseId> {
    id_at(key, PROGRAM_PREFIX.len()).map(DatabaseId)
}

/// Returns the tables and programs of a database.
async fn contents(snapshot: &Snapshot, database: DatabaseId) -> Result<(Vec<TableId>, Vec<ProgramKey>)> {
    let mut tables = Vec::new();
    let mut programs = Vec::new();
    let prefix = id_key(TABLE_PREFIX, &[database.0]);
    let options = ScanOptions { key_only: true, ..ScanOptions::default() };
    for pair in snapshot.scan(KeyRange::prefix(&prefix), options).collect().await? {
        tables.push(TableId(id_at(&pair.key, prefix.len())?));
    }
    let prefix = id_key(PROGRAM_PREFIX, &[database.0]);
    for_each_program(snapshot, &prefix, |_, program| {
        programs.push(ProgramKey::new(database, program.kind(), &program.name));
        Ok(())
    })
    .await?;
    Ok((tables, programs))
}

/// Reads the records of these procedures, functions and events; `None` for a dropped one.
pub async fn get_programs(
    snapshot: &Snapshot,
    keys: Vec<ProgramKey>,
) -> Result<Vec<(ProgramKey, Option<Arc<StoredProgram>>)>> {
    let with_record_key = |key: ProgramKey| (program_key(&key), key);
    records(snapshot, keys.into_iter().map(with_record_key).map(|(record, key)| (key, record))).await
}

/// Loads all procedures, functions and events, with their databases, and adds their memory to `reservation`.
pub(crate) async fn programs(
    snapshot: &Snapshot,
    reservation: &mut Reservation,
) -> Result<Vec<(DatabaseId, Arc<StoredProgram>)>> {
    let mut programs = Vec::new();
    for_each_program(snapshot, PROGRAM_PREFIX, |database, program| {
        reservation.grow(program.definition_bytes())?;
        programs.push((database, Arc::new(program)));
        Ok(())
    })
    .await?;
    Ok(programs)
}

/// Visits the programs whose keys start with `prefix`, holding only one page of them at a time.
async fn for_each_program(
    snapshot: &Snapshot,
    prefix: &[u8],
    mut visit: impl FnMut(DatabaseId, StoredProgram) -> Result<()>,
) -> Result<()> {
    let mut scanner = snapshot.scan(KeyRange::prefix(prefix), ScanOptions::default());
    while let Some(page) = scanner.next_page().await? {
        for pair in page {
            visit(program_database(&pair.key)?, decode(&pair.key, &pair.value)?)?;
        }
    }
    Ok(())
}

async fn records<I, T: DeserializeOwned>(
    snapshot: &Snapshot,
    keys: impl Iterator<Item = (I, Vec<u8>)>,
) -> Result<Vec<(I, Option<T>)>> {
    let keys: Vec<(I, Bytes)> = keys.map(|(id, key)| (id, key.into())).collect();
    let values = snapshot.batch_get(keys.iter().map(|(_, key)| key.clone()).collect()).await?;
    let record =
        |(id, key): (I, Bytes)| Ok((id, values.get(&key).map(|value| decode(&key, value)).transpose()?));
    keys.into_iter().map(record).collect()
}

/// Returns the accounts of `snapshot`. `changed` names all that differ from `cached`, or is empty if they are unknown.
pub fn accounts<'a>(
    snapshot: &'a Snapshot,
    cached: &'a Arc<AccountSet>,
    changed: BTreeSet<AccountName>,
) -> BoxFuture<'a, Result<Arc<AccountSet>>> {
    Box::pin(async move {
        let version = number(ACCOUNTS_VERSION_KEY, snapshot.get(ACCOUNTS_VERSION_KEY).await?)?;
        // The version is 0 until an account has been stored.
        if version > 0 && version == cached.version() {
            return Ok(Arc::clone(cached));
        }
        if !changed.is_empty() && !cached.is_untouched() {
            let keys: Vec<Bytes> = changed.iter().map(|name| Bytes::from(account_key(name))).collect();
            let values = snapshot.batch_get(keys).await?;
            let mut accounts = AccountSet::clone(cached);
            for name in &changed {
                match values.get(account_key(name).as_slice()) {
                    Some(value) => accounts.put(Account::decode(value)?),
                    None => drop(accounts.remove(name)),
                }
            }
            accounts.mark_stored(version);
            return Ok(Arc::new(accounts));
        }
        let pairs = snapshot.scan(KeyRange::prefix(ACCOUNT_PREFIX), ScanOptions::default()).collect().await?;
        let accounts = pairs.iter().map(|pair| Account::decode(&pair.value)).collect::<Result<Vec<_>>>()?;
        Ok(Arc::new(AccountSet::new(version, accounts).with_name_case(cached.name_case())))
    })
}

/// Loads the global plan bindings.
pub async fn bindings(snapshot: &Snapshot) -> Result<Arc<Bindings>> {
    let stored = snapshot.get(BINDINGS_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(BINDINGS_KEY, &value).map(Arc::new))
}

/// Loads the resource groups.
pub async fn resource_groups(snapshot: &Snapshot) -> Result<Arc<ResourceGroups>> {
    let stored = snapshot.get(RESOURCE_GROUPS_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(RESOURCE_GROUPS_KEY, &value).map(Arc::new))
}

/// Loads the spatial reference systems.
pub async fn spatial_systems(snapshot: &Snapshot) -> Result<SpatialSystems> {
    let stored = snapshot.get(SPATIAL_SYSTEMS_KEY).await?;
    stored.map_or_else(|| Ok(SpatialSystems::default()), |value| decode(SPATIAL_SYSTEMS_KEY, &value))
}

/// Loads the stored values of global variables.
pub async fn variables(snapshot: &Snapshot) -> Result<Arc<StoredVariables>> {
    let stored = snapshot.get(VARIABLES_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(VARIABLES_KEY, &value).map(Arc::new))
}

fn account_key(name: &AccountName) -> Vec<u8> {
    [ACCOUNT_PREFIX, name.user.as_bytes(), b"\0", name.host.as_bytes()].concat()
}

/// Transactional access to the stored catalog.
pub struct Meta<'a> {
    txn: &'a Transaction,
    view: ReadView,
    ts: Timestamp,
}

impl<'a> Meta<'a> {
    /// Creates an accessor that reads at the transaction's snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the start timestamp cannot be obtained.
    pub async fn new(txn: &'a Transaction) -> Result<Meta<'a>> {
        let ts = txn.start_ts().await?;
        Ok(Meta { txn, view: txn.view(ts), ts })
    }

    /// Returns the transaction's start timestamp.
    pub fn ts(&self) -> Timestamp {
        self.ts
    }

    /// Makes `table` allocate hidden row IDs above all that `other` has allocated.
    pub async fn continue_row_ids(&self, table: TableId, other: TableId) -> Result<()> {
        let [key, other_key] = [table, other].map(|id| sequence::key(id, sequence::Sequence::RowId));
        let other_bound = sequence::decode_bound(self.view.get(&other_key).await?.as_ref())?;
        if other_bound > 0 && other_bound > sequence::decode_bound(self.txn.get(&key).await?.as_ref())? {
            self.txn.put(key, sequence::encode_bound(other_bound))?;
        }
        Ok(())
    }

    /// Reads the schema version.
    pub async fn version(&self) -> Result<i64> {
        decode_version(self.view.get(VERSION_KEY).await?)
    }

    /// Sets the schema version.
    pub fn set_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(VERSION_KEY.to_vec(), encode(&format!("{version}{VERSION_SUFFIX}"))?)?)
    }

    /// Writes the diff of a schema version and deletes the oldest retained diff.
    pub fn put_schema_diff(&self, version: i64, diff: &SchemaDiff) -> Result<()> {
        if version > VERSIONS_MAX {
            self.txn.delete(id_key(SCHEMA_DIFF_PREFIX, &[version - VERSIONS_MAX]))?;
        }
        Ok(self.txn.put(id_key(SCHEMA_DIFF_PREFIX, &[version]), encode(diff)?)?)
    }

    /// Reads the last allocated ID.
    pub async fn last_id(&self) -> Result<i64> {
        number(LAST_ID_KEY, self.view.get(LAST_ID_KEY).await?)
    }

    /// Writes the last allocated ID.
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
        Ok(self.txn.put(table_key(database, table.id), encode(table)?)?)
    }

    /// Writes a procedure, function or event.
    pub fn put_program(&self, database: DatabaseId, program: &StoredProgram) -> Result<()> {
        let key = ProgramKey::new(database, program.kind(), &program.name);
        Ok(self.txn.put(program_key(&key), encode(program)?)?)
    }

    /// Deletes a procedure, function or event.
    pub fn delete_program(&self, key: &ProgramKey) -> Result<()> {
        Ok(self.txn.delete(program_key(key))?)
    }

    pub fn delete_table(&self, database: DatabaseId, table: TableId) -> Result<()> {
        Ok(self.txn.delete(table_key(database, table))?)
    }

    pub fn put_account(&self, account: &Account) -> Result<()> {
        Ok(self.txn.put(account_key(&account.name), encode(account)?)?)
    }

    pub fn delete_account(&self, name: &AccountName) -> Result<()> {
        Ok(self.txn.delete(account_key(name))?)
    }

    pub fn put_bindings(&self, bindings: &Bindings) -> Result<()> {
        Ok(self.txn.put(BINDINGS_KEY.to_vec(), encode(bindings)?)?)
    }

    pub fn put_resource_groups(&self, groups: &ResourceGroups) -> Result<()> {
        Ok(self.txn.put(RESOURCE_GROUPS_KEY.to_vec(), encode(groups)?)?)
    }

    pub fn put_spatial_systems(&self, systems: &SpatialSystems) -> Result<()> {
        Ok(self.txn.put(SPATIAL_SYSTEMS_KEY.to_vec(), encode(systems)?)?)
    }

    pub fn put_variables(&self, variables: &StoredVariables) -> Result<()> {
        Ok(self.txn.put(VARIABLES_KEY.to_vec(), encode(variables)?)?)
    }

    /// Enables or disables the binary log.
    pub fn set_binlog(&self, enabled: bool) -> Result<()> {
        if enabled {
            Ok(self.txn.put(binlog::ENABLED_KEY.to_vec(), encode(&true)?)?)
        } else {
            Ok(self.txn.delete(binlog::ENABLED_KEY.to_vec())?)
        }
    }

    /// Records the last schema version that changed accounts.
    pub fn set_accounts_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(ACCOUNTS_VERSION_KEY.to_vec(), encode(&version)?)?)
    }

    /// Schedules the data of a dropped table or index for deletion.
    pub fn put_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.put(dropped_key(dropped), encode(dropped)?)?)
    }

    /// Writes a job's record.
    pub fn put_job(&self, job: &DdlJob) -> Result<()> {
        if job.is_unfinished_clone() {
            self.txn.put(id_key(CLONE_PREFIX, &[job.id.0]), encode(&job.id)?)?;
        } else if job.cloning.is_some() {
            self.txn.delete(id_key(CLONE_PREFIX, &[job.id.0]))?;
        }
        Ok(self.txn.put(id_key(JOB_PREFIX, &[job.id.0]), encode(job)?)?)
    }

    /// Reads a job's record.
    pub fn job(&self, id: JobId) -> BoxFuture<'_, Result<Option<DdlJob>>> {
        Box::pin(async move {
            let key = id_key(JOB_PREFIX, &[id.0]);
            self.view.get(&key).await?.map(|value| decode(&key, &value)).transpose()
        })
    }

    /// Writes a job's progress.
    pub fn put_progress(&self, id: JobId, progress: &JobProgress) -> Result<()> {
        Ok(self.txn.put(id_key(PROGRESS_PREFIX, &[id.0]), encode(progress)?)?)
    }

    /// Sets or clears a job's control request.
    pub fn set_control_request(&self, id: JobId, request: Option<ControlRequest>) -> Result<()> {
        let key = id_key(CONTROL_REQUEST_PREFIX, &[id.0]);
        match request {
            Some(request) => Ok(self.txn.put(key, encode(&request)?)?),
            None => Ok(self.txn.delete(key)?),
        }
    }

    /// Sets a job's rate limit in rows per second. 0 means unlimited.
    pub fn set_rate_limit(&self, id: JobId, rows_per_s: u64) -> Result<()> {
        Ok(self.txn.put(id_key(RATE_LIMIT_PREFIX, &[id.0]), encode(&rows_per_s)?)?)
    }

    /// Writes a job's backfill subtasks.
    pub fn put_subtasks(&self, id: JobId, subtasks: &Subtasks) -> Result<()> {
        Ok(self.txn.put(id_key(SUBTASKS_PREFIX, &[id.0]), encode(subtasks)?)?)
    }

    /// Deletes all records of these jobs. Most jobs have only one, and deleting a key that does not exist would cost as
    /// much as any other write.
    pub fn delete_jobs<'b>(&'b self, ids: &'b BTreeSet<JobId>) -> BoxFuture<'b, Result<()>> {
        Box::pin(async move {
            let Some((first, last)) = ids.first().zip(ids.last()) else { return Ok(()) };
            for id in ids {
                self.txn.delete(job_key(*id))?;
            }
            for prefix in [PROGRESS_PREFIX, CONTROL_REQUEST_PREFIX, RATE_LIMIT_PREFIX, SUBTASKS_PREFIX] {
                let range = KeyRange::new(id_key(prefix, &[first.0]), id_key(prefix, &[last.0 + 1]));
                let options = ScanOptions { key_only: true, ..ScanOptions::default() };
                let pairs = self.view.scan(range, options).collect().await?;
                for pair in pairs {
                    if ids.contains(&JobId(id_at(&pair.key, prefix.len())?)) {
                        self.txn.delete(pair.key)?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Deletes the record of a dropped table after its data has been deleted.
    pub fn delete_dropped(&self, dropped: &DroppedTable) -> Result<()> {
        Ok(self.txn.delete(dropped_key(dropped))?)
    }
}

fn dropped_key(dropped: &DroppedTable) -> Vec<u8> {
    id_key(DROPPED_PREFIX, &[dropped.table.0, dropped.index.unwrap_or(0)])
}

/// Returns the key of a job's record.
pub fn job_key(id: JobId) -> Vec<u8> {
    id_key(JOB_PREFIX, &[id.0])
}

/// Reads a job's record.
pub fn job(snapshot: &Snapshot, id: JobId) -> BoxFuture<'_, Result<Option<DdlJob>>> {
    Box::pin(job_record(snapshot, JOB_PREFIX, id))
}

/// Reads the records of the clones that have not ended.
pub async fn unfinished_clones(snapshot: &Snapshot) -> Result<Vec<DdlJob>> {
    let pairs = snapshot.scan(KeyRange::prefix(CLONE_PREFIX), ScanOptions::default()).collect().await?;
    let mut jobs = Vec::new();
    for pair in pairs {
        let id: JobId = decode(&pair.key, &pair.value)?;
        jobs.extend(job(snapshot, id).await?.filter(DdlJob::is_unfinished_clone));
    }
    Ok(jobs)
}

/// Reads a job's progress.
pub async fn progress(snapshot: &Snapshot, id: JobId) -> Result<Option<JobProgress>> {
    job_record(snapshot, PROGRESS_PREFIX, id).await
}

/// Reads a job's control request.
pub async fn control_request(snapshot: &Snapshot, id: JobId) -> Result<Option<ControlRequest>> {
    job_record(snapshot, CONTROL_REQUEST_PREFIX, id).await
}

/// Reads a job's rate limit in rows per second. 0 means unlimited.
pub async fn rate_limit(snapshot: &Snapshot, id: JobId) -> Result<u64> {
    Ok(job_record(snapshot, RATE_LIMIT_PREFIX, id).await?.unwrap_or_default())
}

/// Reads a job's backfill subtasks.
pub async fn subtasks(snapshot: &Snapshot, id: JobId) -> Result<Subtasks> {
    Ok(job_record(snapshot, SUBTASKS_PREFIX, id).await?.unwrap_or_default())
}

async fn job_record<T: DeserializeOwned>(snapshot: &Snapshot, prefix: &[u8], id: JobId) -> Result<Option<T>> {
    let key = id_key(prefix, &[id.0]);
    snapshot.get(&key).await?.map(|value| decode(&key, &value)).transpose()
}

/// Reads all job records, newest first.
pub fn jobs(snapshot: &Snapshot) -> BoxFuture<'_, Result<Vec<DdlJob>>> {
    jobs_from(snapshot, JobId(0))
}

/// Reads the records of the jobs from `first` on, newest first.
pub fn jobs_from(snapshot: &Snapshot, first: JobId) -> BoxFuture<'_, Result<Vec<DdlJob>>> {
    Box::pin(async move {
        let range = KeyRange::new(job_key(first), KeyRange::prefix(JOB_PREFIX).end);
        let pairs = snapshot.scan(range, ScanOptions::default()).collect().await?;
        pairs.iter().rev().map(|pair| decode(&pair.key, &pair.value)).collect()
    })
}

/// Reads the deletion records of those of the physical IDs that have one.
pub async fn get_dropped(snapshot: &Snapshot, ids: &[TableId]) -> Result<Vec<DroppedTable>> {
    let keys: Vec<((), Vec<u8>)> =
        ids.iter().map(|id| ((), dropped_key(&DroppedTable::garbage(*id, None)))).collect();
    Ok(records(snapshot, keys.into_iter()).await?.into_iter().filter_map(|((), dropped)| dropped).collect())
}

/// Reads the dropped tables and indexes whose data has not been deleted yet.
pub fn dropped_tables(snapshot: &Snapshot) -> BoxFuture<'_, Result<Vec<DroppedTable>>> {
    Box::pin(async move {
        let pairs = snapshot.scan(KeyRange::prefix(DROPPED_PREFIX), ScanOptions::default()).collect().await?;
        pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
    })
}
