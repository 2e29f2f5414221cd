//! The catalog of one SQL server: the cached schema snapshot, schema changes and schema reload.
//!
//! A schema change is a pure function from the current snapshot to a list of `Change`s, which are written in
//! one optimistic transaction together with the next schema version. Every change writes the version key, so
//! changes are serialized: the later one gets a write conflict, reloads and is decided again. Each server
//! polls the version every `REFRESH_MS`, and more often during an online schema change, because each step
//! waits for all servers to catch up (see `servers`).

pub mod active_changes;
pub(crate) mod bootstrap;
pub mod commit_gate;
pub(crate) mod job_counters;
pub(crate) mod servers;
pub(crate) mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use rutile_client::{Client, Timestamp, TxnOptions};
use rutile_expr::Stage;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use self::active_changes::{OwnChange, Underway};
use self::job_counters::JobTally;
use self::servers::{LEASE_MS, Lease, Membership};
use self::write::{stamp, write};
use super::meta::{self, Meta};
use super::model::{Access, Change, InfoSchema, LockHolder, TableChange, TableId, TableInfo};
use super::system_schema;
use crate::meta::schema_diff;
use crate::meta::schema_diff::Touched;
use crate::metadata_lock::{SchemaPin, TransactionSchema, Usage};
use crate::model::binding::Bindings;
use crate::model::job::{Job, JobId};
use crate::privilege::AccountSet;
use rutile_error::panic::contained;
use rutile_error::{Error, Result};

/// Interval at which a server polls the schema version.
const REFRESH_MS: u64 = 100;
/// How long a schema change is retried after write conflicts.
const CONFLICTS_MAX: Duration = Duration::from_secs(20);
/// Minimum number of attempts regardless of the timeout, which may have elapsed while this server or the
/// stores were stalled.
const TRIES_MIN: u32 = 20;
/// Maximum random backoff between attempts, so that every server gets a turn.
const CONFLICT_PAUSE_MS: u64 = 8;
/// Polling interval during and shortly after a schema change. Schema changes tend to come in bursts.
const REFRESH_CHANGING_MS: u64 = 10;
/// How long fast polling continues after a schema change.
const CHANGES_GO_ON: Duration = Duration::from_secs(3);
/// Interval between checks for schema changes and table locks abandoned by dead servers.
const RECOVER_MS: u64 = 2_000;
/// How long a statement waits for an expired schema lease to be renewed.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// Timeout for deregistering the server at shutdown.
const FAREWELL: Duration = Duration::from_secs(1);

/// Allocates database and table IDs during a schema change.
pub struct Ids {
    last: i64,
}

impl Ids {
    /// Allocates one ID.
    pub fn next_id(&mut self) -> i64 {
        self.last += 1;
        self.last
    }

    /// Allocates consecutive IDs for a table and its partitions, and returns the first.
    pub fn take(&mut self, table: &TableInfo) -> TableId {
        let first = self.next_id();
        self.last += table.ids_taken() - 1;
        TableId(first)
    }

    /// Skips all IDs below `id`.
    pub fn skip_to(&mut self, id: i64) {
        self.last = self.last.max(id - 1);
    }
}

/// One SQL server's view of the catalog.
pub struct Catalog {
    client: Client,
    current: RwLock<SchemaPin>,
    usage: Arc<Usage>,
    membership: Membership,
    next_job: AtomicU64,
    underway: Underway,
    pub tally: JobTally,
    /// When the version of `current` was installed.
    installed: Mutex<Instant>,
    /// Version of the accounts in `current`.
    accounts_version: AtomicI64,
    /// Serializes schema changes within this server. Changes from other servers are serialized by write
    /// conflicts.
    changing: tokio::sync::Mutex<()>,
    stop: CancellationToken,
    /// Cancelled once the server has deregistered or failed to.
    left: CancellationToken,
}

impl Catalog {
    /// Loads the catalog, bootstrapping it in a new cluster, and refreshes it until [`Catalog::stop`].
    ///
    /// # Errors
    ///
    /// Fails if the lease thread cannot start, or if registration or bootstrap fails.
    pub async fn start(client: Client) -> Result<Arc<Catalog>> {
        let catalog = Arc::new(Catalog {
            membership: Membership::new(client.clone()),
            client,
            current: RwLock::new(SchemaPin::new(Arc::new(InfoSchema::default()))),
            installed: Mutex::new(Instant::now()),
            accounts_version: AtomicI64::new(0),
            usage: Arc::default(),
            next_job: AtomicU64::new(1),
            underway: Underway::default(),
            tally: JobTally::default(),
            changing: tokio::sync::Mutex::new(()),
            stop: CancellationToken::new(),
            left: CancellationToken::new(),
        });
        catalog.start_keeper().await?;
        if catalog.snapshot().version() == 0 {
            bootstrap::create(&catalog).await?;
        }
        tokio::spawn(Arc::clone(&catalog).recover());
        Ok(catalog)
    }

    /// Starts the thread that renews the lease and reloads the schema. From then on, schema changes wait for
    /// this server.
    async fn start_keeper(self: &Arc<Self>) -> Result<()> {
        let failed = |error: std::io::Error| Error::internal(format!("cannot start a thread: {error}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (ready, started) = oneshot::channel();
        let keeper = Arc::clone(self);
        let run = move || runtime.block_on(keeper.keep_current(ready));
        std::thread::Builder::new().name("rutile-lease".to_owned()).spawn(run).map_err(failed)?;
        started.await.unwrap_or_else(|_| Err(Error::internal("the schema lease thread has exited")))
    }

    /// Stops the background tasks and deregisters the server.
    pub async fn stop(&self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(FAREWELL, self.left.cancelled()).await;
    }

    /// Returns the latest cached snapshot. Holding it does not block schema changes.
    pub fn snapshot(&self) -> Arc<InfoSchema> {
        Arc::clone(&self.current.read().schema)
    }

    /// Pins the latest snapshot for use by a statement. Schema changes wait while the pin is held.
    pub fn pin(&self) -> SchemaPin {
        self.current.read().clone()
    }

    /// Returns the client for the key-value cluster.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Reloads the schema if the stored version differs from the cached one.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub async fn refresh(&self) -> Result<()> {
        self.refresh_through(&self.client).await
    }

    async fn refresh_through(&self, client: &Client) -> Result<()> {
        let newest = meta::newest_version(&client.snapshot(Timestamp::MAX)).await?;
        if newest != self.snapshot().version() { self.reload(client).await } else { Ok(()) }
    }

    /// Calls [`Catalog::refresh`] and returns whether it loaded a newer schema.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub async fn learn(&self) -> Result<bool> {
        let known = self.snapshot().version();
        self.refresh().await?;
        Ok(self.snapshot().version() > known)
    }

    /// Returns the schema as of `ts`, limited to tables that still exist, because the data of other tables is
    /// not retained.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read at `ts` or decoded.
    pub async fn past(&self, ts: Timestamp) -> Result<Arc<InfoSchema>> {
        let snapshot = self.client.snapshot(ts);
        let current = self.snapshot();
        if meta::newest_version(&snapshot).await? == current.version() {
            return Ok(current);
        }
        let loaded = meta::load(&snapshot).await?;
        let stored = loaded.databases.into_iter().map(|(info, tables)| {
            let tables = tables.into_iter().filter(|table| current.table_by_id(table.id).is_some());
            (info, tables.map(Arc::new).collect())
        });
        let databases = system_schema::databases().chain(stored);
        let schema = InfoSchema::new(crate::metadata_lock::private_version(), databases);
        Ok(Arc::new(schema.with_accounts(Arc::clone(current.accounts()))))
    }

    /// Returns the time since this server installed the current schema version.
    pub fn unchanged_for(&self) -> Duration {
        self.installed.lock().elapsed()
    }

    /// Applies the schema diffs since the cached version, or does a full reload.
    async fn reload(&self, client: &Client) -> Result<()> {
        let snapshot = client.snapshot(client.timestamp().await?);
        let known = self.snapshot();
        if let Some((version, changes)) = schema_diff::since(&known, &snapshot).await? {
            let accounts = meta::accounts(&snapshot, known.accounts()).await?;
            let bindings = meta::bindings(&snapshot).await?;
            let schema = known.with_changes(version, &changes).with_accounts(accounts);
            self.install(schema.with_bindings(bindings));
            return Ok(());
        }
        let loaded = meta::load(&snapshot).await?;
        let accounts = meta::accounts(&snapshot, self.snapshot().accounts()).await?;
        let stored = loaded.databases.into_iter().map(|(info, tables)| {
            let tables = tables.into_iter().map(Arc::new).collect();
            (info, tables)
        });
        let schema = InfoSchema::new(loaded.version, system_schema::databases().chain(stored));
        let bindings = meta::bindings(&snapshot).await?;
        self.install(schema.with_accounts(accounts).with_bindings(bindings));
        Ok(())
    }

    /// Makes a snapshot current unless a newer one already is.
    fn install(&self, schema: InfoSchema) {
        let mut current = self.current.write();
        if schema.version() < current.schema.version() {
            return;
        }
        if schema.version() > current.schema.version() {
            *self.installed.lock() = Instant::now();
        }
        self.accounts_version.store(schema.accounts().version(), Ordering::Relaxed);
        let old = std::mem::replace(&mut *current, SchemaPin::new(Arc::new(schema)));
        self.usage.retire(&old);
    }

    /// Returns the latest accounts version. Privileges computed from an older version must be recomputed.
    pub fn accounts_version(&self) -> i64 {
        self.accounts_version.load(Ordering::Relaxed)
    }

    /// Changes accounts atomically and waits until all servers have loaded the change.
    ///
    /// # Errors
    ///
    /// Returns the error of `change`, or fails if the catalog change cannot be committed.
    pub async fn change_accounts(&self, mut change: impl FnMut(&mut AccountSet) -> Result<()>) -> Result<()> {
        self.change_everywhere(|schema| {
            let mut accounts = AccountSet::clone(schema.accounts());
            change(&mut accounts)?;
            let (put, gone) = schema.accounts().changes(&accounts);
            Ok(put
                .into_iter()
                .map(Change::PutAccount)
                .chain(gone.into_iter().map(Change::DropAccount))
                .collect())
        })
        .await
    }

    /// Changes the global plan bindings and waits until all servers have loaded the change.
    ///
    /// # Errors
    ///
    /// Returns the error of `change`, or fails if the catalog change cannot be committed.
    pub async fn change_bindings(&self, mut change: impl FnMut(&mut Bindings) -> Result<()>) -> Result<()> {
        self.change_everywhere(|schema| {
            let mut bindings = Bindings::clone(schema.bindings());
            change(&mut bindings)?;
            let changed = bindings != **schema.bindings();
            Ok(changed.then(|| Change::PutBindings(Arc::new(bindings))).into_iter().collect())
        })
        .await
    }

    /// Commits a change that affects no table and waits until all servers have loaded it.
    async fn change_everywhere(
        &self,
        mut decide: impl FnMut(&InfoSchema) -> Result<Vec<Change>>,
    ) -> Result<()> {
        let before = self.snapshot().version();
        let version = self.change(|schema, _| decide(schema)).await?.version();
        if version > before {
            // A server that is unreachable for longer loses its lease and reloads before it is used again.
            let limit = Duration::from_millis(LEASE_MS);
            if let Err(error) =
                self.membership.wait_for(&self.usage, &[], version, limit, &Stage::default()).await
            {
                tracing::warn!(%error, "not all servers have loaded the account or binding change yet");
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
        mut decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<Vec<Change>>,
    ) -> Result<Arc<InfoSchema>> {
        self.change_knowing(None, |schema, ids, _| decide(schema, ids)).await
    }

    /// Like [`Catalog::change`], but also passes `decide` the record of `job`, which cannot change before the
    /// commit.
    ///
    /// # Errors
    ///
    /// Returns the error of `decide`, a storage error, or `SchemaChanged` if write conflicts persist.
    pub async fn change_knowing(
        &self,
        job: Option<JobId>,
        mut decide: impl FnMut(&InfoSchema, &mut Ids, Option<Job>) -> Result<Vec<Change>>,
    ) -> Result<Arc<InfoSchema>> {
        let _changing = self.changing.lock().await;
        let (begun, mut tries) = (Instant::now(), 0);
        while begun.elapsed() < CONFLICTS_MAX || tries < TRIES_MIN {
            tries += 1;
            // Allowed on a full disk: the write is small, and a DROP frees space.
            let options = TxnOptions { even_on_full_disk: true, ..TxnOptions::default() };
            let txn = self.client.begin(options).await?;
            let meta = Meta::new(&txn).await?;
            let version = meta.version().await?;
            let schema = self.snapshot();
            if version != schema.version() {
                txn.rollback().await?;
                self.reload(&self.client).await?;
                continue;
            }
            let first_id = meta.last_id().await?;
            let mut ids = Ids { last: first_id };
            let record = match job {
                Some(id) => meta.job(id).await?,
                None => None,
            };
            let changes = match decide(&schema, &mut ids, record) {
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
            let version = version + 1;
            let changes = stamp(changes, version);
            write(&meta, &schema, &changes)?;
            if ids.last != first_id {
                meta.set_last_id(ids.last)?;
            }
            if changes.iter().any(Change::is_of_account) {
                meta.set_accounts_version(version)?;
            }
            meta.put_touched(version, &Touched::by(&changes))?;
            meta.set_version(version)?;
            match txn.commit().await {
                Ok(_) => {
                    self.install(schema.with_changes(version, &changes));
                    self.tally.note(&changes);
                    return Ok(self.snapshot());
                }
                Err(
                    rutile_client::Error::WriteConflict { .. }
                    | rutile_client::Error::KeyIsLocked { .. }
                    | rutile_client::Error::Aborted { .. },
                ) => {
                    let pause_ms = rand::random_range(0..=CONFLICT_PAUSE_MS);
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                    self.refresh().await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::SchemaChanged)
    }

    /// Starts tracking the metadata locks of a transaction or autocommit statement.
    pub fn begin_transaction(&self, connection: u64) -> TransactionSchema {
        self.usage.begin(self.snapshot(), connection)
    }

    /// Returns this server's schema lease.
    pub fn lease(&self) -> Lease {
        self.membership.lease()
    }

    /// Returns whether the schema lease is valid according to the local clock.
    pub fn has_lease(&self) -> bool {
        self.membership.has_lease()
    }

    /// Waits until the schema lease covers a commit at `ts`.
    ///
    /// # Errors
    ///
    /// Returns `SchemaOutOfDate` if the lease is not renewed within the timeout.
    pub async fn await_lease(&self, ts: Timestamp, limit: Duration) -> Result<Lease> {
        self.membership.await_lease(ts, limit).await
    }

    /// Returns whether this server is the leader that runs cluster-wide background tasks.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read.
    pub async fn leads(&self) -> Result<bool> {
        self.membership.leads().await
    }

    /// Returns this server's ID as used in catalog records.
    pub fn server_id(&self) -> u64 {
        self.membership.id()
    }

    /// If the lease has expired, waits briefly for its renewal, so that a stalled server sees the latest
    /// schema.
    pub async fn catch_up(&self) {
        if !self.has_lease() {
            let _ = self.await_lease(Timestamp::ZERO, CATCH_UP_MAX).await;
        }
    }

    /// Returns the IDs of the servers with a valid lease.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read or updated.
    pub async fn live_servers(&self) -> Result<Vec<u64>> {
        Ok(self.membership.live().await?.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns the IDs of the servers that have renewed their lease recently.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read or updated.
    pub async fn responding_servers(&self) -> Result<Vec<u64>> {
        self.membership.responding().await
    }

    /// Registers a job as running on this server. Returns `None` if it already is.
    pub fn take_job(&self, job: JobId) -> Option<OwnChange> {
        let (server, job) = (self.server_id(), job.0 as u64);
        self.underway.take(TableChange { server, job, recorded: true, access: Access::All, creates: false })
    }

    /// Returns whether a change belongs to this server but no task is running it.
    pub fn has_left(&self, change: &TableChange) -> bool {
        change.server == self.server_id() && !self.underway.has(change)
    }

    /// Returns the number of jobs running on this server.
    pub fn job_count(&self) -> usize {
        self.underway.jobs()
    }

    /// Waits until the server stops.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Creates the identity of a session for LOCK TABLES.
    pub fn new_lock_holder(&self) -> LockHolder {
        LockHolder { server: self.membership.id(), job: self.next_job.fetch_add(1, Ordering::Relaxed) }
    }

    /// Starts a table change that has no job record. Whatever remains of it when the guard is dropped is
    /// rolled back.
    pub fn new_change(&self, access: Access) -> OwnChange {
        let (server, job) = (self.server_id(), self.next_job.fetch_add(1, Ordering::Relaxed));
        let change = TableChange { server, job, access, recorded: false, creates: false };
        self.underway.take(change).expect("change IDs are unique")
    }

    /// Ends a change that blocked access to tables without modifying them.
    ///
    /// # Errors
    ///
    /// Fails if the catalog change cannot be committed.
    pub async fn reopen(&self, own: TableChange) -> Result<()> {
        let is_closed = |table: &TableInfo| table.change.is_some_and(|change| change.is(own));
        self.change(|schema, _| {
            let closed = schema.all_tables().filter(|(_, table)| is_closed(table));
            let reopened = closed.map(|(database, table)| {
                let table = TableInfo { change: None, ..TableInfo::clone(table) };
                Change::PutTable(database.id, Arc::new(table))
            });
            Ok(reopened.collect())
        })
        .await?;
        Ok(())
    }

    /// Waits until no session on any server uses an outdated definition of `tables`. Reports the blocker in
    /// `stage`.
    ///
    /// # Errors
    ///
    /// Returns `LockWaitTimeout` after `timeout`, or `SchemaChanged` if none of the tables exists.
    pub async fn wait_for_users(&self, tables: &[TableId], timeout: Duration, stage: &Stage) -> Result<()> {
        let schema = self.snapshot();
        let versions = tables.iter().filter_map(|id| Some(schema.table_by_id(*id)?.1.version));
        let version = versions.max().ok_or(Error::SchemaChanged)?;
        self.wait_for_version(version, tables, timeout, stage).await
    }

    /// Waits until no session on any server uses a definition of `tables` older than `version`.
    ///
    /// # Errors
    ///
    /// Returns `LockWaitTimeout` after `timeout`, or fails if the server registry cannot be read.
    pub async fn wait_for_version(
        &self,
        version: i64,
        tables: &[TableId],
        timeout: Duration,
        stage: &Stage,
    ) -> Result<()> {
        self.membership.wait_for(&self.usage, tables, version, timeout, stage).await
    }

    /// Renews the lease and publishes the oldest definitions in use on this server.
    async fn announce(&self, client: &Client) -> Result<()> {
        let in_use = self.usage.in_use(&self.snapshot());
        let Some(renewal) = self.membership.announce(client, in_use).await? else { return Ok(()) };
        if renewal.lapsed {
            self.reload(client).await?;
        }
        self.membership.hold(renewal);
        Ok(())
    }

    /// Runs one iteration of the lease loop. The lease is renewed first because a reload can be slow; the
    /// second announcement publishes the new version.
    async fn keep(&self, client: &Client) -> Result<()> {
        self.announce(client).await?;
        self.refresh_through(client).await?;
        self.announce(client).await
    }

    fn is_changing(&self) -> bool {
        self.snapshot().all_tables().any(|(_, table)| table.change.is_some())
    }

    /// The lease loop. It has its own thread and connections, so that statements cannot delay it.
    async fn keep_current(self: Arc<Self>, ready: oneshot::Sender<Result<()>>) {
        let client = self.client.apart();
        let first = self.announce(&client).await;
        let failed = first.is_err();
        if ready.send(first).is_err() || failed {
            return;
        }
        loop {
            let is_changing = self.unchanged_for() < CHANGES_GO_ON || self.is_changing();
            let pause_ms = if is_changing { REFRESH_CHANGING_MS } else { REFRESH_MS };
            tokio::select! {
                () = self.stop.cancelled() => break,
                () = tokio::time::sleep(Duration::from_millis(pause_ms)) => {}
            }
            if let Err(error) = contained("lease", self.keep(&client)).await {
                tracing::warn!(%error, "failed to renew the schema lease or reload the schema");
            }
        }
        if let Err(error) = self.membership.leave(&client).await {
            tracing::debug!(%error, "failed to deregister; the server entry will expire with its lease");
        }
        self.left.cancel();
    }

    /// Periodically rolls back the unfinished changes of dead servers.
    async fn recover(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(Duration::from_millis(RECOVER_MS)) => {}
            }
            let is_locked = || self.snapshot().all_tables().any(|(_, table)| !table.locks.is_empty());
            if (self.is_changing() || is_locked())
                && let Err(error) = contained("recovery", self.undo_abandoned()).await
            {
                tracing::warn!(%error, "failed to roll back an abandoned schema change");
            }
        }
    }

    /// Rolls back the table changes and locks of dead servers, and changes abandoned on this server.
    async fn undo_abandoned(&self) -> Result<()> {
        let known = self.snapshot();
        let live = self.membership.live().await?;
        let gone = |server: u64| live.iter().all(|(id, _)| *id != server);
        let is_left =
            |change: TableChange| !change.recorded && (gone(change.server) || self.has_left(&change));
        let is_undone = |table: &TableInfo| table.change.is_some_and(is_left);
        let abandoned =
            |table: &TableInfo| is_undone(table) || table.locks.iter().any(|lock| gone(lock.holder.server));
        // A later change may belong to a server that joined after `live` was read.
        let abandoned = |table: &TableInfo| table.version <= known.version() && abandoned(table);
        if !known.all_tables().any(|(_, table)| abandoned(table)) {
            return Ok(());
        }
        self.change(|schema, _| {
            let mut changes = Vec::new();
            for (database, table) in schema.all_tables().filter(|(_, table)| abandoned(table)) {
                let unlocked = table.without_locks(|lock| gone(lock.holder.server));
                changes.push(match is_undone(table) {
                    true => unlocked.undo_change(database.id),
                    false => Change::PutTable(database.id, Arc::new(unlocked)),
                });
            }
            Ok(changes)
        })
        .await?;
        Ok(())
    }
}

/// Returns the milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    elapsed.map_or(0, |elapsed| elapsed.as_millis() as i64)
}
