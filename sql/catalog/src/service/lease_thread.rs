//! The thread that keeps a server in touch with the others. It has its own connections, so that statements
//! cannot delay it.
//!
//! One loop writes the server's [registry](rutile_cluster::membership) entry, and another reads the registry
//! and the catalog, so that a slow read does not cost the lease. Whoever writes an entry notifies the readers
//! that it concerns. They also poll, in case a notification is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::try_join3;
use rutile_client::Client;
use rutile_cluster::liveness::spawn_thread;
use rutile_cluster::metadata_lock::{Audience, ClusterView};
use rutile_cluster::peers::PeerRequest;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

use super::{Catalog, upgrade};
use crate::meta::{self, prepared};

/// Polling interval of both loops.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval while a schema change or a lock request waits for transactions, whose end is not
/// notified.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time without a successful read after which the lease is no longer renewed.
const VIEW_AGE_MAX: Duration = Duration::from_secs(15);

/// Prompts a server to read the registry and the catalog.
#[derive(Clone, Serialize, Deserialize)]
struct EntryWritten;

impl PeerRequest for EntryWritten {
    const METHOD: &'static str = "EntryWritten";
    type Response = ();
}

impl Catalog {
    /// Registers the server and starts the thread. From then on, schema changes and locks wait for this
    /// server.
    pub(super) async fn start_lease_thread(self: &Arc<Self>) -> Result<()> {
        let catalog = Arc::clone(self);
        self.peers().handle(move |EntryWritten| {
            catalog.metadata_locks.has_news().notify_one();
            async {}
        });
        let (ready, started) = oneshot::channel();
        spawn_thread("rutile-lease", Arc::clone(self).keep_in_touch(ready))?;
        started.await.unwrap_or_else(|_| Err(Error::internal("the schema lease thread has exited")))
    }

    async fn keep_in_touch(self: Arc<Self>, ready: oneshot::Sender<Result<()>>) {
        let client = self.client.with_dedicated_connections();
        let first = self.announce(&client).await;
        let failed = first.is_err();
        if ready.send(first).is_err() || failed {
            return;
        }
        let writing = async {
            while self.pause(self.metadata_locks.outdated(), self.is_changing()).await {
                // A server that cannot follow the others lets its lease expire, so that they stop waiting for
                // it. So does a server whose disk hangs, although it could renew the lease through the new
                // leaders.
                if self.metadata_locks.view_age() < VIEW_AGE_MAX
                    && !client.suspects_local_stall()
                    && let Err(error) = catch_panic("lease", self.announce(&client)).await
                {
                    tracing::warn!(%error, "failed to renew the schema lease");
                }
            }
        };
        let reading = async {
            while self.pause(self.metadata_locks.has_news(), self.metadata_locks.has_strong_request()).await {
                if let Err(error) = catch_panic("lease", self.follow(&client)).await {
                    tracing::warn!(%error, "failed to read the server registry or reload the schema");
                }
            }
        };
        tokio::join!(writing, self.stop.run_until_cancelled(reading));
        if let Err(error) = self.membership.deregister(&client).await {
            tracing::debug!(%error, "failed to deregister; the server entry will expire with its lease");
        }
        self.deregistered.cancel();
    }

    /// Waits for `signal` or for the next poll. Returns false if the server is stopping.
    async fn pause(&self, signal: &Notify, is_busy: bool) -> bool {
        let interval = if is_busy { BUSY_POLL_INTERVAL } else { POLL_INTERVAL };
        self.stop.run_until_cancelled(tokio::time::timeout(interval, signal.notified())).await.is_some()
    }

    /// Writes the registry entry if it has changed or the lease is due for renewal.
    async fn announce(self: &Arc<Self>, client: &Client) -> Result<()> {
        if !self.membership.has_lease() {
            // A server whose release is refused must not write an entry, because the other servers would wait
            // for it.
            upgrade::refresh(client).await?;
        }
        let has_committed = self.has_committed.swap(false, Ordering::Relaxed);
        let locks = self.metadata_locks.published();
        let in_use = self.schema_users.in_use(&self.snapshot());
        let retained = || self.retained.sizes();
        let Some(renewal) = self.membership.announce(client, in_use, locks, retained).await? else {
            if has_committed {
                self.notify(&Audience::All);
            }
            return Ok(());
        };
        if renewal.expired {
            upgrade::admit(client).await?;
            self.reload(client).await?;
            self.follow(client).await?;
        }
        if renewal.was_deleted {
            self.metadata_locks.lose_all();
        }
        self.notify(if has_committed { &Audience::All } else { &renewal.audience });
        self.membership.activate(renewal);
        Ok(())
    }

    /// Prompts servers to read the registry and the catalog.
    fn notify(self: &Arc<Self>, audience: &Audience) {
        let servers = match audience {
            Audience::All => {
                // This server reads its own entry along with the acknowledgements, if there will be any.
                let others = self.peers().others();
                if others.is_empty() {
                    self.metadata_locks.has_news().notify_one();
                }
                others
            }
            Audience::Servers(servers) => servers.clone(),
        };
        for server in servers {
            let catalog = Arc::clone(self);
            tokio::spawn(async move { catalog.peers().call(server, EntryWritten, POLL_INTERVAL).await });
        }
    }

    /// Reads the registry, loads the catalog, and only then acts on the metadata locks in the registry.
    async fn follow(&self, client: &Client) -> Result<()> {
        let sequence = self.metadata_locks.sequence();
        let started = Instant::now();
        let ts = client.timestamp().await?;
        // A lock is released after its holder's commit, so the changes and branches up to `ts` suffice. A
        // read of the newest version would also wait for all later changes, and a busy cluster may always
        // have a change in progress.
        let snapshot = client.snapshot(ts);
        let read_prepared = async {
            if self.metadata_locks.has_strong_request() {
                prepared::tables(&snapshot).await
            } else {
                Ok(Vec::new())
            }
        };
        let read_servers = self.membership.lock_servers(client, started, ts);
        let (servers, prepared, version) =
            try_join3(read_servers, read_prepared, meta::latest_version(&snapshot)).await?;
        let cached = self.snapshot();
        if version > cached.version() {
            self.load(&cached, &snapshot, version).await?;
        }
        self.membership.record_load(started);
        self.metadata_locks.set_view(ClusterView { ts, sequence, servers, prepared });
        Ok(())
    }
}
