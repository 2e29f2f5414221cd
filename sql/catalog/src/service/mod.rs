//! The catalog of one server: a cached snapshot of everything, how it is changed, and how it learns of others' changes.
//!
//! A change is decided by a pure function from the current snapshot to a list of [`Change`]s and written in one optimistic
//! transaction together with the next schema version. Every change writes the version's key, so two never overlap: the
//! later one conflicts, refreshes and decides again. A server looks at the version every [`REFRESH_MS`], and more often while a
//! table is being changed in steps: each step waits until every server has come along ([`self::servers`]).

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

/// How often a server looks whether another one changed the schema.
const REFRESH_MS: u64 = 100;
/// How long a change is tried again after conflicts with others' before it gives up.
const CONFLICTS_MAX: Duration = Duration::from_secs(20);
/// It is tried so often in any case: the time may have passed while the server stood still, or the stores.
const TRIES_MIN: u32 = 20;
/// Between two tries it waits up to this, so that each server has its turn.
const CONFLICT_PAUSE_MS: u64 = 8;
/// As [`REFRESH_MS`], while a table is being changed or was a moment ago: changes seldom come alone.
const REFRESH_CHANGING_MS: u64 = 10;
/// How long such a moment is.
const CHANGES_GO_ON: Duration = Duration::from_secs(3);
/// How often, while a table is being changed, whether the server that does so still lives.
const RECOVER_MS: u64 = 2_000;
/// How long a statement waits for that.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// Time the last write takes, at most, when the server stops.
const FAREWELL: Duration = Duration::from_secs(1);

/// Gives out ids for new databases and tables while a change is decided.
pub struct Ids {
    last: i64,
}

impl Ids {
    /// A fresh id.
    pub fn next_id(&mut self) -> i64 {
        self.last += 1;
        self.last
    }

    /// Ids for a table and its partitions; the first one.
    pub fn take(&mut self, table: &TableInfo) -> TableId {
        let first = self.next_id();
        self.last += table.ids_taken() - 1;
        TableId(first)
    }

    /// Leaves out what is below an id.
    pub fn skip_to(&mut self, id: i64) {
        self.last = self.last.max(id - 1);
    }
}

/// The catalog as one server sees it.
pub struct Catalog {
    client: Client,
    current: RwLock<SchemaPin>,
    usage: Arc<Usage>,
    membership: Membership,
    next_job: AtomicU64,
    underway: Underway,
    pub tally: JobTally,
    /// When `current` got its version.
    installed: Mutex<Instant>,
    /// Of the accounts in `current`.
    accounts_version: AtomicI64,
    /// One change at a time within this server; others are kept apart by write conflicts.
    changing: tokio::sync::Mutex<()>,
    stop: CancellationToken,
    /// The server's entry is gone, or was given up.
    left: CancellationToken,
}

impl Catalog {
    /// Loads the catalog, creating it in an empty cluster, and keeps it current until [`Catalog::stop`].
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

    /// Starts the thread that keeps lease and schema current; from then on changes wait for this server.
    async fn start_keeper(self: &Arc<Self>) -> Result<()> {
        let failed = |error: std::io::Error| Error::internal(format!("cannot start a thread: {error}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (ready, started) = oneshot::channel();
        let keeper = Arc::clone(self);
        let run = move || runtime.block_on(keeper.keep_current(ready));
        std::thread::Builder::new().name("rutile-lease".to_owned()).spawn(run).map_err(failed)?;
        started.await.unwrap_or_else(|_| Err(Error::internal("the thread of the lease has ended")))
    }

    /// Ends the background work, and tells the other servers so.
    pub async fn stop(&self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(FAREWELL, self.left.cancelled()).await;
    }

    /// The newest snapshot this server knows. Whoever changes the schema does not wait for those who look at it.
    pub fn snapshot(&self) -> Arc<InfoSchema> {
        Arc::clone(&self.current.read().schema)
    }

    /// The newest snapshot, for somebody who will use its tables: schema changes wait while this is held.
    pub fn pin(&self) -> SchemaPin {
        self.current.read().clone()
    }

    /// The cluster.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Loads everything if the stored version is another one than ours.
    pub async fn refresh(&self) -> Result<()> {
        self.refresh_through(&self.client).await
    }

    async fn refresh_through(&self, client: &Client) -> Result<()> {
        let newest = meta::newest_version(&client.snapshot(Timestamp::MAX)).await?;
        if newest != self.snapshot().version() { self.reload(client).await } else { Ok(()) }
    }

    /// [`Catalog::refresh`]; whether that brought a newer schema.
    pub async fn learn(&self) -> Result<bool> {
        let known = self.snapshot().version();
        self.refresh().await?;
        Ok(self.snapshot().version() > known)
    }

    /// The schema as it was at `ts`, of the tables that are still there: of the others nothing is kept.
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

    /// For how long this server has known the present version of the schema.
    pub fn unchanged_for(&self) -> Duration {
        self.installed.lock().elapsed()
    }

    /// Learns of what others have changed, or loads everything.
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

    /// Which version of the accounts is the newest: what was made from an older one is to be made again.
    pub fn accounts_version(&self) -> i64 {
        self.accounts_version.load(Ordering::Relaxed)
    }

    /// Changes accounts: all of them or, after an error, none. Returns when every server knows.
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

    /// Changes the bindings of plans. Returns when every server knows.
    pub async fn change_bindings(&self, mut change: impl FnMut(&mut Bindings) -> Result<()>) -> Result<()> {
        self.change_everywhere(|schema| {
            let mut bindings = Bindings::clone(schema.bindings());
            change(&mut bindings)?;
            let changed = bindings != **schema.bindings();
            Ok(changed.then(|| Change::PutBindings(Arc::new(bindings))).into_iter().collect())
        })
        .await
    }

    /// Changes what is no table, and waits until every server knows.
    async fn change_everywhere(
        &self,
        mut decide: impl FnMut(&InfoSchema) -> Result<Vec<Change>>,
    ) -> Result<()> {
        let before = self.snapshot().version();
        let version = self.change(|schema, _| decide(schema)).await?.version();
        if version > before {
            // A server that is out of touch for longer learns it before it is used again.
            let limit = Duration::from_millis(LEASE_MS);
            if let Err(error) =
                self.membership.wait_for(&self.usage, &[], version, limit, &Stage::default()).await
            {
                tracing::warn!(%error, "not all servers know of changed accounts or bindings yet");
            }
        }
        Ok(())
    }

    /// Changes the schema. `decide` may run several times, each time on the newest snapshot; an empty list changes nothing.
    pub async fn change(
        &self,
        mut decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<Vec<Change>>,
    ) -> Result<Arc<InfoSchema>> {
        self.change_knowing(None, |schema, ids, _| decide(schema, ids)).await
    }

    /// The same; `decide` is also told the record of a job, which stays as it is until the change is made.
    pub async fn change_knowing(
        &self,
        job: Option<JobId>,
        mut decide: impl FnMut(&InfoSchema, &mut Ids, Option<Job>) -> Result<Vec<Change>>,
    ) -> Result<Arc<InfoSchema>> {
        let _changing = self.changing.lock().await;
        let (begun, mut tries) = (Instant::now(), 0);
        while begun.elapsed() < CONFLICTS_MAX || tries < TRIES_MIN {
            tries += 1;
            // What is dropped frees room, and few words are written.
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

    /// A transaction, or a statement on its own, begins to use the schema.
    pub fn begin_transaction(&self, connection: u64) -> TransactionSchema {
        self.usage.begin(self.snapshot(), connection)
    }

    /// What this server may do at present without asking the others.
    pub fn lease(&self) -> Lease {
        self.membership.lease()
    }

    /// Whether that seems to be anything.
    pub fn has_lease(&self) -> bool {
        self.membership.has_lease()
    }

    /// Waits until this server may commit at `ts`.
    pub async fn await_lease(&self, ts: Timestamp, limit: Duration) -> Result<Lease> {
        self.membership.await_lease(ts, limit).await
    }

    /// Whether this server does what one of them does for all.
    pub async fn leads(&self) -> Result<bool> {
        self.membership.leads().await
    }

    /// This server, as records name it.
    pub fn server_id(&self) -> u64 {
        self.membership.id()
    }

    /// A server that stood still learns first what others have done meanwhile, if they can be reached.
    pub async fn catch_up(&self) {
        if !self.has_lease() {
            let _ = self.await_lease(Timestamp::ZERO, CATCH_UP_MAX).await;
        }
    }

    /// The servers whose leases run.
    pub async fn live_servers(&self) -> Result<Vec<u64>> {
        Ok(self.membership.live().await?.into_iter().map(|(id, _)| id).collect())
    }

    /// The servers that have renewed their leases lately.
    pub async fn responding_servers(&self) -> Result<Vec<u64>> {
        self.membership.responding().await
    }

    /// This server runs a job from now on; `None` if it does so already.
    pub fn take_job(&self, job: JobId) -> Option<OwnChange> {
        let (server, job) = (self.server_id(), job.0 as u64);
        self.underway.take(TableChange { server, job, recorded: true, access: Access::All, creates: false })
    }

    /// Whether a change is one of this server that nobody here is at.
    pub fn has_left(&self, change: &TableChange) -> bool {
        change.server == self.server_id() && !self.underway.has(change)
    }

    /// How many jobs this server runs.
    pub fn job_count(&self) -> usize {
        self.underway.jobs()
    }

    /// Returns when this server stops.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// A session that will lock tables.
    pub fn new_lock_holder(&self) -> LockHolder {
        LockHolder { server: self.membership.id(), job: self.next_job.fetch_add(1, Ordering::Relaxed) }
    }

    /// A new change of tables that has no record. What is left of it when this is dropped is undone.
    pub fn new_change(&self, access: Access) -> OwnChange {
        let (server, job) = (self.server_id(), self.next_job.fetch_add(1, Ordering::Relaxed));
        let change = TableChange { server, job, access, recorded: false, creates: false };
        self.underway.take(change).expect("no number is given twice")
    }

    /// Ends a change that closed tables and left them as they were.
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

    /// Waits until nobody, in this server or another, uses older definitions of the tables than the newest.
    /// `stage` tells whom it waits for.
    pub async fn wait_for_users(&self, tables: &[TableId], timeout: Duration, stage: &Stage) -> Result<()> {
        let schema = self.snapshot();
        let versions = tables.iter().filter_map(|id| Some(schema.table_by_id(*id)?.1.version));
        let version = versions.max().ok_or(Error::SchemaChanged)?;
        self.wait_for_version(version, tables, timeout, stage).await
    }

    /// Waits until nobody, in this server or another, uses definitions of the tables from before `version`.
    pub async fn wait_for_version(
        &self,
        version: i64,
        tables: &[TableId],
        timeout: Duration,
        stage: &Stage,
    ) -> Result<()> {
        self.membership.wait_for(&self.usage, tables, version, timeout, stage).await
    }

    /// Tells the other servers how old the definitions in use here are.
    async fn announce(&self, client: &Client) -> Result<()> {
        let in_use = self.usage.in_use(&self.snapshot());
        let Some(renewal) = self.membership.announce(client, in_use).await? else { return Ok(()) };
        if renewal.lapsed {
            self.reload(client).await?;
        }
        self.membership.hold(renewal);
        Ok(())
    }

    /// One turn: the lease first, for a newer schema may be long to read; then the others learn that it is known here.
    async fn keep(&self, client: &Client) -> Result<()> {
        self.announce(client).await?;
        self.refresh_through(client).await?;
        self.announce(client).await
    }

    fn is_changing(&self) -> bool {
        self.snapshot().all_tables().any(|(_, table)| table.change.is_some())
    }

    /// Runs on a thread of its own, over connections of its own: what statements do is not to delay it.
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
                tracing::warn!(%error, "this server's lease or schema cannot be renewed");
            }
        }
        if let Err(error) = self.membership.leave(&client).await {
            tracing::debug!(%error, "the server's entry stays until its lease is over");
        }
        self.left.cancel();
    }

    /// Undoes, again and again, what servers left undone that are gone.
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
                tracing::warn!(%error, "an abandoned schema change cannot be undone");
            }
        }
    }

    /// Undoes changes and locks of tables whose servers are gone, and changes that were left behind here.
    async fn undo_abandoned(&self) -> Result<()> {
        let known = self.snapshot();
        let live = self.membership.live().await?;
        let gone = |server: u64| live.iter().all(|(id, _)| *id != server);
        let is_left =
            |change: TableChange| !change.recorded && (gone(change.server) || self.has_left(&change));
        let is_undone = |table: &TableInfo| table.change.is_some_and(is_left);
        let abandoned =
            |table: &TableInfo| is_undone(table) || table.locks.iter().any(|lock| gone(lock.holder.server));
        // What was changed later may be of a server that has come since.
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

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    elapsed.map_or(0, |elapsed| elapsed.as_millis() as i64)
}
