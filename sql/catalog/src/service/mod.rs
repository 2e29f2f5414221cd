//! The catalog of one SQL server: the cached schema snapshot, schema changes and schema reload.
//!
//! A schema change is a pure function from the current snapshot to a list of `CatalogChange`s, which are
//! written in one optimistic transaction together with the next schema version. Every change writes the
//! version key, so changes are serialized: the later of two changes gets a write conflict, reloads the schema
//! and is recomputed. The server that commits a change notifies the others, which also poll the version (see
//! `lease_thread`).

pub mod active_changes;
pub(crate) mod bootstrap;
pub mod commit_gate;
pub mod definition_limits;
pub(crate) mod job_counters;
mod lease_thread;
pub mod leased_locks;
mod load;
pub mod older_users;
mod retained;
pub mod system_zone;
pub mod upgrade;
pub(crate) mod write;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, try_join};
use parking_lot::{Mutex, RwLock};
use rutile_auth::AccountSet;
use rutile_base::stage::ExecutionStage;
use rutile_base::supervisor;
use rutile_client::{Client, TxnOptions};
use rutile_cluster::auto_increment::{Counters, Seat};
use rutile_cluster::homes::{Home, HomeDirectory};
use rutile_cluster::jobs::{self, JobGuard, JobKey, JobKind, LocalJobs};
use rutile_cluster::membership::{LEASE_MS, Membership, RENEWAL_WAIT};
use rutile_cluster::metadata_lock::LockManager;
use rutile_cluster::peers::Peers;
use rutile_cluster::schema_use::{OlderUsers, SchemaPin, SchemaUsers, TransactionSchema};
use rutile_cluster::{liveness, registry};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::binding::Bindings;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId};
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{
    CatalogChange, InfoSchema, TableAccess, TableChange, TableId, TableInfo, TableKey,
};
use tokio_util::sync::CancellationToken;

use self::active_changes::{ActiveChanges, ChangeGuard};
use self::definition_limits::DefinitionLimits;
use self::job_counters::JobCounters;
use self::retained::RetainedDefinitions;
use self::write::{check_identities, continue_row_ids, stamp, take_from_bin, write};
use super::foreign_data;
use super::meta::{self, Meta};
use crate::meta::schema_diff::SchemaDiff;

/// Time limit for retrying a schema change after write conflicts.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum number of attempts regardless of the timeout, which may have elapsed while this server or the
/// stores were stalled.
const ATTEMPTS_MIN: u32 = 20;
/// Maximum random backoff between attempts, so that every server gets a turn.
const CONFLICT_BACKOFF_MS_MAX: u64 = 8;
/// Interval between checks for schema changes abandoned by dead servers.
const RECOVER_MS: u64 = 1_000;
/// Maximum time that a client waits for the catalog to become current. A read retries as long, which outlasts
/// a failover.
const CURRENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for recording that a server with jobs stops in order.
const RECORD_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for deregistering the server at shutdown.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Allocates database and table IDs during a schema change.
pub struct IdAllocator {
    last: i64,
}

impl IdAllocator {
    /// Allocates one ID.
    pub fn next_id(&mut self) -> i64 {
        self.last += 1;
        self.last
    }

    /// Allocates consecutive IDs for a table and its partitions, and returns the first.
    pub fn allocate_for(&mut self, table: &TableInfo) -> TableId {
        let first = self.next_id();
        self.last += table.id_count() - 1;
        TableId(first)
    }

    /// Skips all IDs below `id`.
    pub fn skip_to(&mut self, id: i64) {
        self.last = self.last.max(id - 1);
    }
}

type VariablesObserver = Box<dyn Fn(&Arc<StoredVariables>) + Send + Sync>;

type Decide<'a> = &'a mut (
            dyn FnMut(
    &InfoSchema,
    &mut IdAllocator,
    Option<DdlJob>,
    Option<ControlRequest>,
) -> Result<Vec<CatalogChange>>
                + Send
        );

/// One SQL server's view of the catalog.
pub struct Catalog {
    client: Client,
    name_case: NameCase,
    current: RwLock<SchemaPin>,
    schema_users: Arc<SchemaUsers>,
    waiting_changes: older_users::WaitingChanges,
    metadata_locks: Arc<LockManager>,
    membership: Membership,
    retained: RetainedDefinitions,
    next_job: AtomicU64,
    active_changes: ActiveChanges,
    local_jobs: LocalJobs,
    pub(crate) counters: Arc<Counters>,
    homes: OnceLock<HomeDirectory>,
    pub job_counters: JobCounters,
    /// The latest schema version in which this server has found the columns of all views up to date.
    pub views_checked: AtomicI64,
    /// When the version of `current` was installed.
    installed_at: Mutex<Instant>,
    /// Version of `current`.
    version: AtomicI64,
    /// Version of the accounts in `current`.
    accounts_version: AtomicI64,
    /// Whether this server has committed a change of which it has not notified the others.
    has_committed: AtomicBool,
    /// The limits as configured, with 0 for a default.
    definition_limits: Mutex<DefinitionLimits>,
    variables_observer: OnceLock<VariablesObserver>,
    /// Serializes schema changes within this server. Changes from other servers are serialized by write
    /// conflicts.
    change_lock: tokio::sync::Mutex<()>,
    /// Admits one load of a past schema at a time, because its records are charged only after they have been
    /// read.
    past_load_lock: tokio::sync::Mutex<()>,
    stop: CancellationToken,
    /// Cancelled once the server has deregistered or failed to.
    deregistered: CancellationToken,
}

impl Catalog {
    /// Loads the catalog, bootstrapping it in a new cluster, and refreshes it until [`Catalog::stop`]. Until
    /// then it also keeps the client's liveness lease, whose id it saves in `lease_file` for the next
    /// process. That file must be in a directory that this process has locked. `name_case` is the result of
    /// [`meta::name_case::initialize`].
    ///
    /// # Errors
    ///
    /// Fails if the lease thread cannot start, or if registration or bootstrap fails.
    pub fn start(
        client: Client,
        lease_file: Option<&Path>,
        peers: Arc<Peers>,
        name_case: NameCase,
    ) -> BoxFuture<'_, Result<Arc<Catalog>>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let predecessor = liveness::start(&client, lease_file, stop.clone()).await?;
            let may_be_alone = lease_file.is_some() && client.lease_id().is_some();
            let catalog = Arc::new(Catalog {
                counters: Counters::new(client.clone(), Arc::clone(&peers)),
                homes: OnceLock::new(),
                metadata_locks: LockManager::new(client.clone(), peers.id(), may_be_alone),
                membership: Membership::new(client.clone(), peers, predecessor),
                retained: RetainedDefinitions::default(),
                client,
                name_case,
                current: RwLock::new(SchemaPin::new(Arc::new(InfoSchema::empty(name_case)))),
                installed_at: Mutex::new(Instant::now()),
                views_checked: AtomicI64::new(0),
                version: AtomicI64::new(0),
                accounts_version: AtomicI64::new(0),
                has_committed: AtomicBool::new(false),
                definition_limits: Mutex::default(),
                variables_observer: OnceLock::new(),
                schema_users: Arc::default(),
                waiting_changes: older_users::WaitingChanges::default(),
                next_job: AtomicU64::new(1),
                active_changes: ActiveChanges::default(),
                local_jobs: LocalJobs::default(),
                job_counters: JobCounters::default(),
                change_lock: tokio::sync::Mutex::new(()),
                past_load_lock: tokio::sync::Mutex::new(()),
                stop,
                deregistered: CancellationToken::new(),
            });
            // Schema changes wait for a registered server, so most of the loading is done before. The lease
            // takes effect only after another reload.
            catalog.reload(&catalog.client).await?;
            catalog.start_lease_thread().await?;
            catalog.peers().broadcast_registry_change().await;
            if catalog.snapshot().version() == 0 {
                bootstrap::create(&catalog).await?;
            }
            supervisor::spawn("schema-recovery", Arc::clone(&catalog).recover());
            let this = Arc::clone(&catalog);
            supervisor::spawn(
                "auto-increment-lease",
                Arc::clone(&catalog.counters).maintain(move || this.snapshot(), catalog.stop.clone()),
            );
            let this = Arc::clone(&catalog);
            supervisor::spawn(
                "auto-increment-claims",
                Arc::clone(&catalog.counters)
                    .pursue_claims(move |id| this.home_seat(id), catalog.stop.clone()),
            );
            Ok(catalog)
        })
    }

    /// Stops the background tasks and deregisters the server.
    pub async fn stop(&self) {
        if self.job_count() > 0 {
            let recorded = registry::record_orderly_stop(&self.client, self.membership.server_id());
            let _ = tokio::time::timeout(RECORD_STOP_TIMEOUT, recorded).await;
        }
        let _ = tokio::time::timeout(DEREGISTER_TIMEOUT, self.counters.resign()).await;
        self.stop.cancel();
        let _ = tokio::time::timeout(DEREGISTER_TIMEOUT, self.deregistered.cancelled()).await;
        self.peers().broadcast_registry_change().await;
        self.peers().close();
    }

    /// Sets whether this server takes the shared seat of the AUTO_INCREMENT counters over from a working leader.
    /// At most one server should claim them.
    pub fn claim_counters(&self, is_claimed: bool) {
        self.counters.is_claimed.store(is_claimed, Ordering::Relaxed);
    }

    /// Returns how often this server has called another for AUTO_INCREMENT values.
    pub fn counter_calls(&self) -> u64 {
        self.counters.calls.load(Ordering::Relaxed)
    }

    /// Makes this the server of a node, which knows the homes of the databases.
    pub fn attach_homes(&self, directory: HomeDirectory) {
        self.homes.get_or_init(|| directory);
    }

    /// Returns the home of a database, whether or not it exists. Returns `None` if this server is not part of a
    /// node, or its knowledge may be out of date.
    pub fn home_of(&self, database: &str) -> Option<Home> {
        let id = self.snapshot().database(database).map(|entry| entry.info.id);
        self.homes.get()?(id, &self.name_case.database_key(database))
    }

    /// Returns this node's seat, if it should lead the AUTO_INCREMENT counter of a table.
    fn home_seat(&self, table: TableId) -> Option<Seat> {
        let home = self.home_of(&self.snapshot().table_by_id(table)?.0.name)?;
        (home.is_local && home.is_gathered).then(|| Seat::of_node(home.store))
    }

    /// Returns the RPC service between SQL servers.
    pub fn peers(&self) -> &Peers {
        self.membership.peers()
    }

    /// Returns this server's membership in the cluster: its ID, its schema lease and its tasks.
    #[inline]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the cluster's `lower_case_table_names`.
    pub fn name_case(&self) -> NameCase {
        self.name_case
    }

    /// Returns the latest cached snapshot. Holding it does not block schema changes.
    pub fn snapshot(&self) -> Arc<InfoSchema> {
        Arc::clone(&self.current.read().schema)
    }

    /// Returns the version of the latest snapshot, without taking a lock.
    pub fn version(&self) -> i64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Pins the latest snapshot for use by a statement. Schema changes wait while the pin is held.
    pub fn pin(&self) -> SchemaPin {
        self.current.read().clone()
    }

    /// Returns the client for the key-value cluster.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Reloads the schema if the stored version is newer than the cached version.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub async fn refresh(&self) -> Result<()> {
        let started = Instant::now();
        let latest = meta::latest_version(&self.client.snapshot(Timestamp::MAX)).await?;
        if latest > self.snapshot().version() {
            self.reload(&self.client).await?;
        }
        self.membership.record_load(started);
        Ok(())
    }

    /// Returns the time since this server installed the current schema version.
    pub fn unchanged_for(&self) -> Duration {
        self.installed_at.lock().elapsed()
    }

    /// Makes a snapshot current unless the current snapshot is newer.
    fn install(&self, schema: InfoSchema) {
        let mut current = self.current.write();
        if schema.version() < current.schema.version() {
            return;
        }
        if schema.version() > current.schema.version() {
            *self.installed_at.lock() = Instant::now();
        }
        if schema.variables().revision != current.schema.variables().revision
            && let Some(observer) = self.variables_observer.get()
        {
            observer(schema.variables());
        }
        self.version.store(schema.version(), Ordering::Relaxed);
        self.accounts_version.store(schema.accounts().privileges_version(), Ordering::Relaxed);
        let old = std::mem::replace(&mut *current, SchemaPin::new(Arc::new(schema)));
        self.schema_users.retire(&old);
        self.metadata_locks.set_schema(Arc::clone(&current.schema));
        // Statements must not wait while the old snapshot is freed.
        drop(current);
    }

    /// Waits until every live server has loaded this server's catalog version and knows which metadata locks
    /// it has released. A server that cannot be reached loses its lease, and catches up before it is used
    /// again.
    pub async fn sync(&self) {
        let synced: BoxFuture<'_, Result<()>> = Box::pin(async {
            if self.peers().others().is_empty() {
                // A server that registers after this read loads everything afterwards.
                self.peers().refresh().await?;
            }
            if !self.peers().others().is_empty() {
                self.metadata_locks.await_acknowledgement().await;
            }
            Ok(())
        });
        let synced = self.stop.run_until_cancelled(self.client.timeout(RENEWAL_WAIT, synced)).await;
        if let Some(Err(error)) = synced.map(|synced| synced.unwrap_or(Err(Error::SchemaOutOfDate))) {
            tracing::warn!(%error, "not all servers have confirmed the catalog change");
        }
    }

    /// Returns this server's metadata locks.
    pub fn metadata_locks(&self) -> &Arc<LockManager> {
        &self.metadata_locks
    }

    /// Passes the stored variables to `observer`, now and before each snapshot that changes them becomes
    /// current. The observer must neither block nor use the catalog.
    ///
    /// # Panics
    ///
    /// Panics if there is an observer already.
    pub fn observe_variables(&self, observer: impl Fn(&Arc<StoredVariables>) + Send + Sync + 'static) {
        let current = self.current.write();
        observer(current.schema.variables());
        assert!(self.variables_observer.set(Box::new(observer)).is_ok(), "the variables have one observer");
    }

    /// Changes the stored variables and waits until all servers have loaded the change.
    ///
    /// # Errors
    ///
    /// Returns the error of `change`, or `PartialRevokesExist` if it turns off `partial_revokes` while there
    /// are any, or fails if the catalog change cannot be committed.
    pub async fn change_variables(
        &self,
        mut change: impl FnMut(&mut StoredVariables) -> Result<()> + Send,
    ) -> Result<()> {
        self.change_and_sync(|schema| {
            let mut variables = StoredVariables::clone(schema.variables());
            variables.revision += 1;
            change(&mut variables)?;
            let turns_off = schema.variables().partial_revokes() && !variables.partial_revokes();
            if turns_off && schema.accounts().has_restrictions() {
                return Err(Error::PartialRevokesExist);
            }
            Ok(vec![CatalogChange::PutVariables(Arc::new(variables))])
        })
        .await
    }

    /// Returns the latest [`AccountSet::privileges_version`]. Privileges computed from another version must
    /// be recomputed.
    pub fn accounts_version(&self) -> i64 {
        self.accounts_version.load(Ordering::Relaxed)
    }

    /// Changes accounts atomically and waits until all servers have loaded the change.
    ///
    /// # Errors
    ///
    /// Returns the error of `change`, or fails if the catalog change cannot be committed.
    pub async fn change_accounts(
        &self,
        mut change: impl FnMut(&mut AccountSet) -> Result<()> + Send,
    ) -> Result<()> {
        self.change_and_sync(|schema| account_changes(schema, &mut change)).await
    }

    /// Changes the global plan bindings and waits until all servers have loaded the change.
    ///
    /// # Errors
    ///
    /// Returns the error of `change`, or fails if the catalog change cannot be committed.
    pub async fn change_bindings(
        &self,
        mut change: impl FnMut(&mut Bindings) -> Result<()> + Send,
    ) -> Result<()> {
        self.change_and_sync(|schema| {
            let mut bindings = Bindings::clone(schema.bindings());
            change(&mut bindings)?;
            let changed = bindings != **schema.bindings();
            Ok(changed.then(|| CatalogChange::PutBindings(Arc::new(bindings))).into_iter().collect())
        })
        .await
    }

    /// Commits a change that affects no table and waits until all servers have loaded it.
    ///
    /// # Errors
    ///
    /// Returns the error of `decide`, or fails if the catalog change cannot be committed.
    pub async fn change_and_sync(
        &self,
        mut decide: impl FnMut(&InfoSchema) -> Result<Vec<CatalogChange>> + Send,
    ) -> Result<()> {
        let previous_version = self.snapshot().version();
        let version = self.change(|schema, _| decide(schema)).await?.version();
        if version > previous_version {
            // A server that is unreachable for longer loses its lease and reloads before it is used again.
            let limit = Duration::from_millis(LEASE_MS);
            let users = OlderUsers::all(&[], version);
            if let Err(error) = self.wait_for(users, limit, &ExecutionStage::default(), None).await {
                tracing::warn!(%error, "not all servers have loaded the catalog change yet");
            }
        }
        Ok(())
    }

    /// Commits a schema change. `decide` may run several times, each time on the latest snapshot. An empty
    /// list changes nothing.
    ///
    /// # Errors
    ///
    /// Returns the error of `decide`, a storage error, or `SchemaChanged` if write conflicts persist.
    pub async fn change(
        &self,
        mut decide: impl FnMut(&InfoSchema, &mut IdAllocator) -> Result<Vec<CatalogChange>> + Send,
    ) -> Result<Arc<InfoSchema>> {
        self.change_with_job(None, |schema, ids, _, _| decide(schema, ids)).await
    }

    /// Like [`Catalog::change`], but also passes `decide` the record of `job`, which cannot change before the
    /// commit, and its control request. A request to cancel the job writes its record too, so a change that
    /// writes the record cannot miss such a request.
    ///
    /// # Errors
    ///
    /// Returns the error of `decide`, a storage error, or `SchemaChanged` if write conflicts persist.
    pub async fn change_with_job(
        &self,
        job: Option<JobId>,
        mut decide: impl FnMut(
            &InfoSchema,
            &mut IdAllocator,
            Option<DdlJob>,
            Option<ControlRequest>,
        ) -> Result<Vec<CatalogChange>>
        + Send,
    ) -> Result<Arc<InfoSchema>> {
        self.commit_change(job, &mut decide).await
    }

    fn commit_change<'a>(
        &'a self,
        job: Option<JobId>,
        decide: Decide<'a>,
    ) -> BoxFuture<'a, Result<Arc<InfoSchema>>> {
        Box::pin(async move {
            let _changing = self.change_lock.lock().await;
            let started_at = Instant::now();
            let mut attempts = 0;
            while started_at.elapsed() < CONFLICT_RETRY_TIMEOUT || attempts < ATTEMPTS_MIN {
                attempts += 1;
                let gate = Box::pin(leased_locks::session_gate()).await?;
                // Allowed on a full disk: the write is small, and a DROP frees space.
                let options = TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() };
                let txn = self.client.begin(options).await?;
                let meta = Meta::new(&txn).await?;
                let (version, first_id) = try_join(meta.version(), meta.last_id()).await?;
                let cached = self.snapshot();
                if version > cached.version() {
                    let snapshot = self.client.snapshot(txn.start_ts().await?);
                    self.load(&cached, &snapshot, version).await?;
                }
                let schema = self.snapshot();
                if version != schema.version() {
                    // A later change has committed since the transaction began.
                    txn.rollback().await?;
                    continue;
                }
                let mut ids = IdAllocator { last: first_id };
                let (record, request) = match job {
                    Some(id) => try_join(meta.job(id), meta.control_request(id)).await?,
                    None => (None, None),
                };
                let has_reserved_room = record.as_ref().is_some_and(|job| job.work.is_some());
                let changes = match decide(&schema, &mut ids, record, request) {
                    Ok(changes) => changes,
                    Err(error) => {
                        txn.rollback().await?;
                        return Err(error);
                    }
                };
                if changes.is_empty() {
                    txn.rollback().await?;
                    return Ok(schema);
                }
                if let Some(access) = leased_locks::session_replica_access()
                    && let Err(error) = Box::pin(access.admit_change(&txn, &schema, &changes)).await
                {
                    txn.rollback().await?;
                    return Err(error);
                }
                let version = version + 1;
                let changes = stamp(changes, &schema, version);
                check_identities(&schema, &changes)?;
                let changed = schema.with_changes(version, &changes);
                if !has_reserved_room {
                    self.check_definition_limits(&schema, &changed, &changes)?;
                }
                write(&meta, &schema, &changes)?;
                continue_row_ids(&meta, &changes).await?;
                take_from_bin(&meta, &changes).await?;
                if ids.last != first_id {
                    Box::pin(foreign_data::check(&self.client)).await?;
                    meta.set_last_id(ids.last)?;
                }
                if changes.iter().any(CatalogChange::is_account_change) {
                    meta.set_accounts_version(version)?;
                }
                let mut diff = SchemaDiff::from_changes(&changes);
                if !schema.binlog_enabled() {
                    diff.logged.clear();
                }
                meta.put_schema_diff(version, &diff)?;
                meta.set_version(version)?;
                let is_under_locks = gate.is_some();
                match txn.commit_with_gate(gate).await {
                    Ok(_) => {
                        self.retained.record(&schema, &changes);
                        self.install(changed);
                        self.has_committed.store(true, Ordering::Relaxed);
                        // A statement announces a finished change in the entry that releases its locks.
                        if !is_under_locks || self.is_changing() {
                            self.metadata_locks.outdated().notify_one();
                        }
                        self.job_counters.record(&changes);
                        return Ok(self.snapshot());
                    }
                    Err(
                        rutile_client::Error::WriteConflict { .. }
                        | rutile_client::Error::KeyIsLocked { .. }
                        | rutile_client::Error::Aborted { .. }
                        | rutile_client::Error::CommitTsRejected,
                    ) => {
                        let backoff_ms = rand::random_range(0..=CONFLICT_BACKOFF_MS_MAX);
                        tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
                    }
                    Err(error) => {
                        if is_under_locks && matches!(error, rutile_client::Error::ResultUndetermined(_)) {
                            // Either the reload succeeds in time, or the server has stopped serving its
                            // outdated catalog.
                            let _ =
                                tokio::time::timeout(RENEWAL_WAIT, Box::pin(self.reload_after_lease())).await;
                        }
                        return Err(error.into());
                    }
                }
            }
            Err(Error::SchemaChanged)
        })
    }

    /// Reloads the schema as of a timestamp beyond the current lease, when no commit that was sent before can
    /// still take effect. The locks of a change whose outcome is unknown must be kept until then.
    async fn reload_after_lease(&self) {
        let until = self.membership.lease().until;
        while !(self.client.timestamp().await.is_ok_and(|now| now > until)
            && self.reload(&self.client).await.is_ok())
        {
            tokio::time::sleep(Duration::from_millis(RECOVER_MS)).await;
        }
    }

    /// Starts tracking the definitions that a transaction or autocommit statement uses.
    pub fn begin_transaction(&self, connection: u64) -> TransactionSchema {
        self.schema_users.begin(self.snapshot(), connection)
    }

    /// Returns whether the cached catalog may serve clients: the lease is valid, and the last successful
    /// check for changes is no older than a lease.
    pub fn is_current(&self) -> bool {
        self.membership.is_current()
    }

    /// Waits until [`Catalog::is_current`].
    ///
    /// # Errors
    ///
    /// Returns `SchemaOutOfDate` if that takes longer than any ordinary failover.
    pub async fn await_current(&self) -> Result<()> {
        self.client
            .timeout(CURRENT_TIMEOUT, self.membership.until_current())
            .await
            .ok_or(Error::SchemaOutOfDate)
    }

    /// Runs this server's share of the jobs of a kind, until the future is dropped. See [`jobs::run`].
    pub fn run_jobs(self: Arc<Self>, kind: Arc<dyn JobKind>) -> BoxFuture<'static, ()> {
        Box::pin(async move { jobs::run(kind, &self.membership, &self.local_jobs).await })
    }

    /// Registers a schema change or clone that a statement starts. Returns `None` if this server already runs
    /// it.
    pub fn register_job(&self, job: JobId) -> Option<JobGuard> {
        self.local_jobs.register(JobKey::Ddl(job))
    }

    /// Returns whether a change without a job record belongs to this server but no task is running it.
    fn is_abandoned(&self, change: &TableChange) -> bool {
        change.server == self.membership.server_id() && !self.active_changes.contains(change)
    }

    /// Returns the number of schema changes and clones running on this server.
    pub fn job_count(&self) -> usize {
        self.local_jobs.ddl_count()
    }

    /// Returns a token that is cancelled when the server stops.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.child_token()
    }

    /// Waits until the server stops.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Starts a table change that has no job record. Whatever remains of it when the guard is dropped is
    /// rolled back.
    pub fn new_change(&self, access: TableAccess) -> ChangeGuard {
        let server = self.membership.server_id();
        let job = self.next_job.fetch_add(1, Ordering::Relaxed);
        let change =
            TableChange { server, job, access, recorded: false, creates: false, reserved_bytes: None };
        self.active_changes.register(change).expect("change IDs are unique")
    }

    fn is_changing(&self) -> bool {
        self.snapshot().tables_with(TableKey::Changing).next().is_some()
    }

    /// Periodically rolls back the unfinished changes of dead servers.
    async fn recover(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(Duration::from_millis(RECOVER_MS)) => {}
            }
            if self.is_changing()
                && let Err(error) = catch_panic("recovery", self.undo_abandoned()).await
            {
                tracing::warn!(%error, "failed to roll back an abandoned schema change");
            }
        }
    }

    /// Rolls back the table changes of dead servers, and changes abandoned on this server.
    async fn undo_abandoned(&self) -> Result<()> {
        let checked = self.snapshot();
        let live = self.membership.live().await?;
        let is_dead = |server: u64| live.iter().all(|(id, _)| *id != server);
        let is_orphaned =
            |change: TableChange| !change.recorded && (is_dead(change.server) || self.is_abandoned(&change));
        // A later change may belong to a server that joined after `live` was read.
        let abandoned =
            |table: &TableInfo| table.version <= checked.version() && table.change.is_some_and(is_orphaned);
        if !checked.tables_with(TableKey::Changing).any(|(_, table)| abandoned(table)) {
            return Ok(());
        }
        self.change(|schema, _| {
            let tables = schema.tables_with(TableKey::Changing).filter(|(_, table)| abandoned(table));
            Ok(tables.map(|(database, table)| table.undo_change(database.id)).collect())
        })
        .await?;
        Ok(())
    }
}

/// Returns the catalog changes that result from applying `change` to the accounts.
///
/// # Errors
///
/// Returns the error of `change`.
pub fn account_changes(
    schema: &InfoSchema,
    change: impl FnOnce(&mut AccountSet) -> Result<()>,
) -> Result<Vec<CatalogChange>> {
    let mut accounts = AccountSet::clone(schema.accounts());
    change(&mut accounts)?;
    let (put, dropped) = schema.accounts().changes(&accounts);
    let put = put.into_iter().map(CatalogChange::PutAccount);
    Ok(put.chain(dropped.into_iter().map(CatalogChange::DropAccount)).collect())
}

/// Returns the catalog changes that make the table that `table_change` has created visible.
///
/// # Errors
///
/// Returns `SchemaOutOfDate` if another server has dropped the table, because this server's lease had
/// expired.
pub fn publishing_changes(schema: &InfoSchema, table_change: TableChange) -> Result<Vec<CatalogChange>> {
    let is_created =
        |table: &TableInfo| table.change.is_some_and(|change| change.is_same_change(table_change));
    let mut changing = schema.tables_with(TableKey::Changing);
    let (database, table) = changing.find(|(_, table)| is_created(table)).ok_or(Error::SchemaOutOfDate)?;
    let table = TableInfo { change: None, ..TableInfo::clone(table) };
    Ok(vec![CatalogChange::PutTable(database.id, Arc::new(table))])
}

/// Returns the cluster time in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    rutile_base::clock::now_us() / 1000
}
