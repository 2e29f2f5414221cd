//! The wait of a schema change for the statements and transactions that still use older definitions, on this
//! server and on the others.

use std::slice;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::stage::{ExecutionStage, StageGuard};
use rutile_cluster::metadata_lock::ListedLock;
use rutile_cluster::registry::ServerEntry;
use rutile_cluster::schema_use::OlderUsers;
use rutile_error::{Error, Result};
use rutile_schema::model::TableId;
use rutile_schema::model::lock::{LockMode, LockRequest};

use super::Catalog;
use crate::meta;

/// Polling interval while a schema change waits for other servers.
const WAIT_REMOTE_MS: u64 = 10;
/// Polling interval while a schema change waits for local statements and transactions.
const WAIT_LOCAL_MS: u64 = 2;
/// Interval between updates of the wait state shown in the process list.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A schema change that waits for the older users of a table.
pub(super) struct WaitingChange {
    connection: u64,
    table: TableId,
}

/// Lists a connection's schema change as waiting, from the time that [`Catalog::wait_for`] first has to wait
/// until this is dropped. It can span several waits.
pub struct WaitListing {
    connection: u64,
    change: Option<Arc<WaitingChange>>,
}

impl WaitListing {
    #[must_use]
    pub fn new(connection: u64) -> WaitListing {
        WaitListing { connection, change: None }
    }
}

/// The schema changes that are waiting. An entry ends when its [`WaitListing`] drops it.
pub(super) type WaitingChanges = Mutex<Vec<Weak<WaitingChange>>>;

impl Catalog {
    /// Lists a schema change as waiting for the first table whose `users` it `awaits`.
    fn list_as_waiting(
        &self,
        listing: Option<&mut WaitListing>,
        users: OlderUsers<'_>,
        awaits: impl Fn(OlderUsers<'_>) -> bool,
    ) {
        let is_awaited = |table: &&TableId| awaits(OlderUsers { tables: slice::from_ref(*table), ..users });
        let table = users.tables.iter().find(is_awaited).or(users.tables.first());
        let (Some(listing), Some(&table)) = (listing, table) else { return };
        if listing.change.as_ref().is_none_or(|change| change.table != table) {
            let change =
                listing.change.insert(Arc::new(WaitingChange { connection: listing.connection, table }));
            let mut changes = self.waiting_changes.lock();
            changes.retain(|change| change.strong_count() > 0);
            changes.push(Arc::downgrade(change));
        }
    }

    /// Returns the metadata locks that this server's sessions hold or wait for. An online schema change that
    /// waits is listed as MySQL's would be: with a pending exclusive lock.
    pub fn list_metadata_locks(&self) -> Vec<ListedLock> {
        let mut locks = self.metadata_locks.list();
        let schema = self.snapshot();
        for change in self.waiting_changes.lock().iter().filter_map(Weak::upgrade) {
            if let Some((database, table)) = schema.owner_of(change.table) {
                let request =
                    LockRequest::table(self.name_case, &database.name, &table.name, LockMode::Exclusive);
                locks.push(ListedLock { connection: change.connection, request, is_granted: false });
            }
        }
        locks
    }

    /// Waits until no server has one of `users`. Reports the blocker in `stage`, and the wait as a pending
    /// metadata lock in `listing`.
    ///
    /// # Errors
    ///
    /// Returns `LockWaitTimeout` after `timeout`, or fails if the server registry cannot be read.
    pub async fn wait_for(
        &self,
        users: OlderUsers<'_>,
        timeout: Duration,
        stage: &ExecutionStage,
        listing: Option<&mut WaitListing>,
    ) -> Result<()> {
        // The last change may not have been announced to the other servers yet.
        self.metadata_locks.outdated().notify_one();
        self.poll_users(users, timeout, stage, listing).await
    }

    fn poll_users<'a>(
        &'a self,
        users: OlderUsers<'a>,
        timeout: Duration,
        stage: &'a ExecutionStage,
        mut listing: Option<&'a mut WaitListing>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let waiting = async {
                let mut reporter = WaitReporter::new(stage);
                while self.schema_users.has(users) {
                    self.list_as_waiting(listing.as_deref_mut(), users, |users| self.schema_users.has(users));
                    reporter.show(|| match self.schema_users.blocking_connections(users).as_slice() {
                        [] => "waiting for a statement that is being planned".to_owned(),
                        [connection] => format!("waiting for the transaction of connection {connection}"),
                        [connection, others @ ..] => {
                            format!(
                                "waiting for the transactions of connection {connection} and {} others",
                                others.len()
                            )
                        }
                    });
                    tokio::time::sleep(Duration::from_millis(WAIT_LOCAL_MS)).await;
                }
                loop {
                    let servers = self.membership.live().await?;
                    let other_servers = servers.iter().filter(|(id, _)| *id != self.membership.server_id());
                    let find_holder = |users: OlderUsers<'_>| {
                        other_servers.clone().find_map(|(_, entry)| blocker(entry, users))
                    };
                    let holder = match find_holder(users) {
                        Some(holder) => holder,
                        // A session gives up its metadata locks only after it has stored its prepared branch,
                        // so the branches are read last.
                        None if self.has_prepared_user(users.tables, users.version).await? => {
                            "a prepared XA transaction".to_owned()
                        }
                        None => return Ok(()),
                    };
                    self.list_as_waiting(listing.as_deref_mut(), users, |users| find_holder(users).is_some());
                    reporter.show(|| format!("waiting for {holder}"));
                    tokio::time::sleep(Duration::from_millis(WAIT_REMOTE_MS)).await;
                }
            };
            tokio::time::timeout(timeout, waiting).await.unwrap_or(Err(Error::LockWaitTimeout))
        })
    }

    /// Returns whether a prepared XA transaction uses a definition of `tables` older than `version`.
    async fn has_prepared_user(&self, tables: &[TableId], version: i64) -> Result<bool> {
        if tables.is_empty() {
            return Ok(false);
        }
        let branches = meta::prepared::branches(&self.client).await?;
        Ok(branches.iter().any(|branch| branch.uses_older(tables, version)))
    }
}

/// Describes one of `users` on another server.
fn blocker(entry: &ServerEntry, users: OlderUsers<'_>) -> Option<String> {
    if let Some(connection) = entry.in_use.blocking_connection(users) {
        return Some(format!("the transaction of connection {connection} of another SQL server"));
    }
    (entry.in_use.schema < users.version).then(|| "another SQL server to load the new schema".to_owned())
}

/// Shows the blocker in the process list once the wait is long enough to be noticed.
struct WaitReporter<'a> {
    stage: &'a ExecutionStage,
    guard: Option<StageGuard<'a>>,
    next: Instant,
}

impl<'a> WaitReporter<'a> {
    fn new(stage: &'a ExecutionStage) -> WaitReporter<'a> {
        WaitReporter { stage, guard: None, next: Instant::now() + WAIT_REPORT_INTERVAL }
    }

    fn show(&mut self, text: impl FnOnce() -> String) {
        if Instant::now() >= self.next {
            drop(self.guard.take());
            self.guard = Some(self.stage.enter(text()));
            self.next = Instant::now() + WAIT_REPORT_INTERVAL;
        }
    }
}
