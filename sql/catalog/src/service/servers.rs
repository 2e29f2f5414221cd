//! The SQL servers of a cluster, each with a lease and how old the definitions are that it may still use.
//!
//! A server writes its entry when it starts, when that changes, and every second; a thread of its own does that, so
//! that no statement stands before it. The lease is measured in the cluster's timestamps, and what a server commits has a timestamp within
//! it ([`super::commit_gate`]): others may go on as soon as theirs are later, however slow or far away the server is. Until it has written
//! its entry again and learnt the newest schema, it commits nothing.
//!
//! A server that has not renewed its lease for a moment is silent: others take over what any of them can do, its jobs above all.
//!
//! The one with the smallest id of those that are not silent does what one server does for all ([`Membership::leads`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::{Client, Timestamp, TxnMode, TxnOptions};
use rutile_expr::{Stage, StageGuard};
use tokio::sync::watch;

use crate::meta;
use crate::meta::{Meta, ServerEntry};
use crate::metadata_lock::{InUse, Usage};
use crate::model::TableId;
use rutile_error::{Error, Result};

/// How long an entry counts without being written again.
pub const LEASE_MS: u64 = 6_000;
/// How old an entry gets.
const RENEW_MS: u64 = 1_000;
/// A server whose entry is so old is silent.
const SILENT_MS: u64 = 2_000;
/// How often others' entries are looked at while a change waits for them.
const WAIT_REMOTE_MS: u64 = 10;
/// How often this server's own statements and transactions are looked at.
const WAIT_LOCAL_MS: u64 = 2;
/// How often it is told anew whom a change waits for.
const SHOW_PAUSE: Duration = Duration::from_millis(100);

/// This server among the others.
pub struct Membership {
    client: Client,
    id: u64,
    started: Instant,
    lease: watch::Sender<Lease>,
    /// The entry as it was written last.
    written: parking_lot::Mutex<Option<Written>>,
}

/// What this server may assume of its lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct Lease {
    /// When it ends, in milliseconds after the server started: where nobody asks for a timestamp.
    ends_ms: u64,
    /// The last timestamp at which this server may commit.
    pub until: Timestamp,
    /// How often it had none, so that others may have gone on without it.
    pub lapses: u64,
}

/// An entry in the cluster.
#[derive(Debug, Clone)]
struct Written {
    /// In milliseconds after the server started.
    at_ms: u64,
    entry: ServerEntry,
}

/// An entry that was written just now.
#[derive(Debug)]
pub struct Renewal {
    written: Written,
    /// There was none before it, or that was over: the schema may be a newer one than this server knows.
    pub lapsed: bool,
}

impl Membership {
    /// A server that has not told anybody yet.
    pub fn new(client: Client) -> Membership {
        let id = rand::random_range(1..=i64::MAX as u64);
        Membership {
            client,
            id,
            started: Instant::now(),
            lease: watch::Sender::new(Lease::default()),
            written: parking_lot::Mutex::new(None),
        }
    }

    /// This server's id: random, new with every start.
    pub fn id(&self) -> u64 {
        self.id
    }

    fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// What this server may do at present.
    pub fn lease(&self) -> Lease {
        *self.lease.borrow()
    }

    /// Whether the lease runs, as far as this server's clock tells.
    pub fn has_lease(&self) -> bool {
        self.elapsed_ms() < self.lease().ends_ms
    }

    /// Waits until this server may commit at `ts`; fails when it has lost touch with the others for longer than `limit`.
    pub async fn await_lease(&self, ts: Timestamp, limit: Duration) -> Result<Lease> {
        let mut lease = self.lease.subscribe();
        let renewed = lease.wait_for(|lease| ts <= lease.until && self.elapsed_ms() < lease.ends_ms);
        match tokio::time::timeout(limit, renewed).await {
            Ok(Ok(lease)) => Ok(*lease),
            Ok(Err(_)) | Err(_) => Err(Error::SchemaOutOfDate),
        }
    }

    /// Writes the entry if it says something else or is getting old. The lease runs once [`Membership::hold`] is told.
    pub async fn announce(&self, client: &Client, in_use: InUse) -> Result<Option<Renewal>> {
        let now_ms = self.elapsed_ms();
        let before = self.written.lock().clone();
        if let Some(written) = &before
            && written.entry.in_use.as_ref().is_some_and(|told| told.is_as_old_as(&in_use))
            && now_ms < written.at_ms + RENEW_MS
        {
            return Ok(None);
        }
        let until_ms = client.timestamp().await?.physical_ms() + LEASE_MS;
        let entry = ServerEntry { version: in_use.oldest(), until_ms, in_use: Some(in_use) };
        let txn = client.begin(optimistic()).await?;
        Meta::new(&txn).await?.put_server(self.id, &entry)?;
        let committed = txn.commit().await?;
        let still_ran = |before: Written| {
            committed.is_some_and(|committed| committed.physical_ms() <= before.entry.until_ms)
        };
        let lapsed = !before.is_some_and(still_ran);
        Ok(Some(Renewal { written: Written { at_ms: now_ms, entry }, lapsed }))
    }

    /// The lease runs, and this server knows the schema that others may have made without it.
    pub fn hold(&self, renewal: Renewal) {
        *self.written.lock() = Some(renewal.written.clone());
        self.lease.send_modify(|lease| {
            lease.ends_ms = renewal.written.at_ms + LEASE_MS;
            lease.until = Timestamp::compose(renewal.written.entry.until_ms, 0);
            lease.lapses += u64::from(renewal.lapsed);
        });
    }

    /// Takes the entry away: the server stops.
    pub async fn leave(&self, client: &Client) -> Result<()> {
        self.lease.send_modify(|lease| (lease.ends_ms, lease.until) = (0, Timestamp::ZERO));
        let txn = client.begin(optimistic()).await?;
        Meta::new(&txn).await?.delete_server(self.id)?;
        txn.commit().await?;
        Ok(())
    }

    /// The servers whose leases run, this one included; entries of others that are over are removed.
    pub async fn live(&self) -> Result<Vec<(u64, ServerEntry)>> {
        let ts = self.client.timestamp().await?;
        let mut servers = meta::servers(&self.client.snapshot(ts)).await?;
        let over = |id: u64, entry: &ServerEntry| id != self.id && entry.until_ms < ts.physical_ms();
        for (id, _) in servers.iter().filter(|(id, entry)| over(*id, entry)) {
            // As of the same moment: an entry that was written again meanwhile stays.
            let txn = self.client.begin(TxnOptions { start_ts: Some(ts), ..optimistic() }).await?;
            Meta::new(&txn).await?.delete_server(*id)?;
            match txn.commit().await.map_err(Error::from) {
                Ok(_) | Err(Error::WriteConflict { .. } | Error::LockWaitTimeout) => {}
                Err(error) => return Err(error),
            }
        }
        servers.retain(|(id, entry)| !over(*id, entry));
        Ok(servers)
    }

    /// The servers that are not silent, the smallest id first.
    pub async fn responding(&self) -> Result<Vec<u64>> {
        let live = self.live().await?;
        let now_ms = self.client.timestamp().await?.physical_ms();
        let is_silent = |entry: &ServerEntry| entry.until_ms + SILENT_MS < now_ms + LEASE_MS;
        let mut ids: Vec<u64> =
            live.iter().filter(|(_, entry)| !is_silent(entry)).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Whether this server does what one does for all. For a moment two may believe it: a new one with a smaller id, and the one
    /// before it.
    pub async fn leads(&self) -> Result<bool> {
        Ok(self.has_lease() && self.responding().await?.first() == Some(&self.id))
    }

    /// Waits until no statement or transaction anywhere uses a definition of one of the tables from before `version`. `stage` tells
    /// whom it waits for.
    pub async fn wait_for(
        &self,
        usage: &Arc<Usage>,
        tables: &[TableId],
        version: i64,
        timeout: Duration,
        stage: &Stage,
    ) -> Result<()> {
        let waiting = async {
            let mut shown = Shown::new(stage);
            while usage.uses_older(tables, version) {
                shown.show(|| match usage.users_of_older(tables, version).as_slice() {
                    [] => "waiting for a statement that is being planned".to_owned(),
                    [one] => format!("waiting for the transaction of connection {one}"),
                    [one, others @ ..] => {
                        format!(
                            "waiting for the transactions of connection {one} and {} others",
                            others.len()
                        )
                    }
                });
                tokio::time::sleep(Duration::from_millis(WAIT_LOCAL_MS)).await;
            }
            loop {
                let servers = self.live().await?;
                let mut others = servers.iter().filter(|(id, _)| *id != self.id);
                let Some(whom) = others.find_map(|(_, entry)| holds_up(entry, tables, version)) else {
                    return Ok(());
                };
                shown.show(|| format!("waiting for {whom}"));
                tokio::time::sleep(Duration::from_millis(WAIT_REMOTE_MS)).await;
            }
        };
        tokio::time::timeout(timeout, waiting).await.unwrap_or(Err(Error::LockWaitTimeout))
    }
}

/// Who in another server may use a definition of one of the tables from before `version`.
fn holds_up(entry: &ServerEntry, tables: &[TableId], version: i64) -> Option<String> {
    let in_use = entry.in_use.as_ref();
    if let Some(connection) = in_use.and_then(|in_use| in_use.user_of_older(tables, version)) {
        return Some(format!("the transaction of connection {connection} of another SQL server"));
    }
    let schema = in_use.map_or(entry.version, |in_use| in_use.schema);
    (schema < version).then(|| "another SQL server to learn of it".to_owned())
}

/// Tells whom somebody waits for, once that takes long enough to be seen.
struct Shown<'a> {
    stage: &'a Stage,
    guard: Option<StageGuard<'a>>,
    next: Instant,
}

impl<'a> Shown<'a> {
    fn new(stage: &'a Stage) -> Shown<'a> {
        Shown { stage, guard: None, next: Instant::now() + SHOW_PAUSE }
    }

    fn show(&mut self, text: impl FnOnce() -> String) {
        if Instant::now() >= self.next {
            drop(self.guard.take());
            self.guard = Some(self.stage.enter(text()));
            self.next = Instant::now() + SHOW_PAUSE;
        }
    }
}

fn optimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Optimistic, even_on_full_disk: true, ..TxnOptions::default() }
}
