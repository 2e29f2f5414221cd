//! Leader-only state, loaded from the replicated store when a term begins and discarded when it ends.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::PdService;
use super::scheduling::Scheduling;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::gc_safe_point::SafePoints;
use crate::id_alloc::IdAllocator;
use crate::lease::Leases;
use crate::members::{MemberRecord, RECORD_PREFIX};
use crate::replicated::command::SystemBatch;
use crate::replicated::{Replicated, Role};
use prost::Message as _;

/// The state of the PD leader for one term.
pub struct Leading {
    /// The replicated store, bound to this term so that writes in any other term fail.
    pub store: Arc<Replicated>,
    /// Stores and regions.
    pub cluster: Arc<Cluster>,
    /// Id allocator.
    pub ids: IdAllocator,
    /// Safe points.
    pub safe_points: SafePoints,
    /// Lease deadlines of the etcd service.
    pub leases: Arc<Leases>,
    /// Scheduling configuration and operators.
    pub scheduling: Scheduling,
    /// Prevents stores from joining while the cluster release is being raised.
    pub releasing: tokio::sync::Mutex<()>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Leading {
    /// Returns whether this member still holds the leader lease for this term.
    pub fn is_valid(&self) -> bool {
        self.store.holds_lease(self.store.bound_term())
    }

    /// Flushes pending state on a clean shutdown.
    pub async fn close(&self) {
        self.stop();
        for result in [self.cluster.flush().await, self.ids.close().await] {
            if let Err(error) = result {
                tracing::warn!(%error, "failed to flush state during shutdown; the next start recovers it");
            }
        }
    }

    fn stop(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

impl Drop for Leading {
    fn drop(&mut self) {
        self.stop();
    }
}

impl PdService {
    /// Starts serving as the leader of `term`.
    pub(super) async fn begin(self: &Arc<Self>, term: u64) -> Result<()> {
        let store = self.store.in_term(term);
        let cluster = Cluster::open(store.clone(), self.clock.now_ms()).await?;
        self.record_members(&store).await?;
        let leases = Leases::open(store.clone());
        let tasks = vec![tokio::spawn(cluster.clone().run_flush()), tokio::spawn(leases.clone().run())];
        let leading = Leading {
            ids: IdAllocator::open(store.clone()),
            safe_points: SafePoints::new(store.clone()),
            store,
            scheduling: Scheduling::open(&self.store, self.initial_schedule_config()),
            cluster,
            leases,
            releasing: Default::default(),
            tasks: Mutex::new(tasks),
        };
        self.tso.begin(term).await?;
        let leading = Arc::new(leading);
        let schedulers = tokio::spawn(self.clone().run_schedulers(leading.clone()));
        leading.tasks.lock().push(schedulers);
        *self.leading.write() = Some(leading);
        Ok(())
    }

    /// Stops serving as the leader.
    pub(super) fn end(&self) -> Option<Arc<Leading>> {
        self.tso.end();
        let leading = self.leading.write().take();
        if let Some(leading) = &leading {
            leading.stop();
        }
        leading
    }

    /// Watches Raft leadership and serves while this member is the leader. Runs until dropped.
    pub(super) async fn follow_role(self: Arc<Self>) {
        let mut roles = self.store.roles();
        let mut led = 0;
        loop {
            let role: Role = *roles.borrow_and_update();
            if led != 0 && (!role.leading || role.term != led) {
                tracing::info!(term = led, "this member is no longer the leader");
                drop(self.end());
                led = 0;
            }
            if role.leading && led == 0 {
                match self.begin(role.term).await {
                    Ok(()) => {
                        tracing::info!(term = role.term, "this member became the leader");
                        led = role.term;
                    }
                    Err(error) if self.store.role() == role => {
                        tracing::error!(%error, "failed to start serving as the leader");
                        self.store.transfer_leader(0, std::time::Duration::from_secs(1)).await;
                    }
                    Err(error) => tracing::info!(%error, "lost leadership before serving"),
                }
            }
            if self.store.role() != role {
                continue;
            }
            tokio::select! {
                changed = roles.changed() => if changed.is_err() { return },
                () = self.introduced.notified(), if led != 0 => {
                    let store = self.store.in_term(led);
                    if let Err(error) = self.record_members(&store).await {
                        tracing::debug!(%error, "failed to record the members");
                    }
                }
            }
        }
    }

    /// Persists the members' introductions that differ from their stored records.
    async fn record_members(&self, store: &Replicated) -> Result<()> {
        let mut batch = SystemBatch::default();
        let mut told = self.introductions.lock().clone();
        told.insert(self.members.me().name.clone(), self.introduction());
        for (name, introduction) in told {
            let key = [RECORD_PREFIX, name.as_bytes()].concat();
            let record = MemberRecord {
                incarnation: introduction.incarnation,
                client_url: introduction.client_url,
                version: introduction.version,
                successor_id: introduction.successor_id,
                peer_url: introduction.peer_url,
            };
            let known = self.member_record(&name);
            if known.as_ref() == Some(&record) {
                continue;
            }
            if known.is_some_and(|known| !known.admits(record.incarnation, record.successor_id))
                && self.members.is_group()
            {
                continue; // This member is rejected when it next introduces itself.
            }
            batch = batch.put(key, record.encode_to_vec());
        }
        if !batch.puts.is_empty() {
            store.write_system(batch).await?;
        }
        let records = self.members.others().filter_map(|member| self.member_record(&member.name));
        store
            .seat(
                records
                    .filter(|record| record.incarnation != 0 && record.successor_id != 0)
                    .map(|record| record.successor_id)
                    .collect(),
            )
            .await;
        Ok(())
    }
}
