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
//! m/W                       the key that signs the sessions held by proxies, as a JSON array of bytes
//! m/c version               SchemaDiff as JSON, for recent schema versions
//! m/j job_id                DdlJob as JSON: a running or finished DDL job
//! m/K job_id                the same ID, decimal, while the job is an unfinished clone
//! m/p job_id                JobProgress as JSON
//! m/k job_id                ControlRequest as JSON: a cancel or pause request
//! m/l job_id                the job's rate limit in rows per second, decimal
//! m/h job_id                Subtasks as JSON: backfill work assigned to other servers
//! m/g table_id              DroppedTable as JSON: data awaiting deletion
//! m/G, m/H                  the recycle bin; see `recycle_bin`
//! m/i [seat]                a leader of AUTO_INCREMENT counters as JSON; see `rutile_cluster::auto_increment`
//! m/C                       the cluster ID whose timeline has been entered, decimal; see `timeline`
//! m/o, m/u                  whether the binary log is enabled; unlogged transactions; see `binlog`
//! m/x, m/y, m/z             prepared XA transactions; see `prepared`
//! ```
//!
//! Accounts are stored as JSON at `m_account/` user NUL host. [`rutile_proto::reserved`] lists the prefixes
//! of the other modules.
//!
//! A function that reads fails if the read fails or a record is corrupt. A function that writes fails if the
//! transaction rejects the write.
#![allow(clippy::missing_errors_doc)]

mod backed_up;
pub mod binlog;
mod ddl_jobs;
mod definitions;
mod dropped;
pub mod event_runs;
mod global_objects;
pub mod name_case;
pub mod prepared;
pub mod recycle_bin;
pub mod replica;
pub(crate) mod schema_diff;
pub mod timeline;
pub mod ttl_jobs;
mod version;

use bytes::Bytes;
use rutile_client::{ReadView, Snapshot, Transaction};
use rutile_cluster::auto_increment::sequence;
use rutile_cluster::records::decode;
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::TableId;
use serde::de::DeserializeOwned;

pub use self::backed_up::{BACKUP_PREFIXES, DEFINITION_PREFIXES, change_from_record};
pub use self::ddl_jobs::{
    control_request, job, job_key, jobs, jobs_from, progress, rate_limit, subtasks, unfinished_clones,
};
pub use self::definitions::{
    LoadedSchema, database_of_program, get_databases, get_programs, get_tables, load, table_key,
};
pub(crate) use self::definitions::{load_charged, programs};
pub use self::dropped::{Deletion, DroppedTable, dropped_tables, get_dropped};
pub use self::global_objects::{accounts, bindings, resource_groups, spatial_systems, variables};
pub use self::version::{last_id, latest_version};

const VERSION_KEY: &[u8] = b"m/v";
const LAST_ID_KEY: &[u8] = b"m/n";
const BINDINGS_KEY: &[u8] = b"m/b";
const RESOURCE_GROUPS_KEY: &[u8] = b"m/R";
const SPATIAL_SYSTEMS_KEY: &[u8] = b"m/q";
const VARIABLES_KEY: &[u8] = b"m/f";
/// Key of the RSA private key for password exchange.
pub const RSA_KEY: &[u8] = b"m/w";
/// The secret with which servers sign the sessions that proxies hold.
pub const PROXY_KEY: &[u8] = b"m/W";
const DATABASE_PREFIX: &[u8] = b"m/d";
const TABLE_PREFIX: &[u8] = b"m/t";
const PROGRAM_PREFIX: &[u8] = b"m/r";
/// Release 0.4 started some records of tables with one of these markers. A backup that 0.5.0 wrote can
/// contain them.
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
}
