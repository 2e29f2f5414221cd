//! Leader-only state, loaded from the replicated store when a term begins and discarded when it ends.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_proto::liveness::Keeper;
use tokio::task::JoinHandle;

use super::PdService;
use super::scheduling::Coordinator;
use crate::cluster::RaftCluster;
use crate::error::Result;
use crate::gc_safe_point::SafePoints;
use crate::id_alloc::IdAllocator;
use crate::lease::Leases;
use crate::members::{MemberRecord, RECORD_PREFIX};
use crate::replicated::command::SystemBatch;
use crate::replicated::{Leadership, ReplicatedStore};
use crate::schedule::affinity::Affinity;
use prost::Message as _;

/// The state of the PD leader for one term.
pub struct LeaderState {
    /// The replicated store, bound to this term so that writes in any other term fail.
    pub store: Arc<ReplicatedStore>,
    /// Stores and regions.
    pub cluster: Arc<RaftCluster>,
    /// Id allocator.
    pub ids: IdAllocator,
    /// Safe points.
    pub safe_points: SafePoints,
    /// Lease deadlines of the etcd service.
    pub leases: Arc<Leases>,
    /// The liveness leases of the SQL servers.
    pub liveness: Mutex<Keeper>,
    /// The start of the term.
    pub since: Instant,
    /// Scheduling configuration and operators.
    pub scheduling: Coordinator,
    /// Prevents stores from joining while the cluster release is being raised. It is taken before `nodes_lock`.
    pub release_lock: tokio::sync::Mutex<()>,
    /// Serializes changes of the node records and of the preferred node.
    pub nodes_lock: tokio::sync::Mutex<()>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl LeaderState {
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

impl Drop for LeaderState {
    fn drop(&mut self) {
        self.stop();
    }
}

impl PdService {
    /// Starts serving as the leader of `term`.
    pub(super) async fn become_leader(self: &Arc<Self>, term: u64) -> Result<()> {
        let now = self.agree_on_time(term).await?;
        self.check_own_release()?;
        self.clock.set(&now);
        let store = self.store.in_term(term);
        let cluster = RaftCluster::open(store.clone(), self.clock.now_ms()).await?;
        self.record_members(&store).await?;
        let leases = Leases::open(store.clone());
        let tasks = vec![
            supervisor::spawn("pd-flush", cluster.clone().run_flush()),
            supervisor::spawn("pd-leases", leases.clone().run()),
        ];
        let affinity = Affinity::new(self.clock.now_ms());
        let leader_state = LeaderState {
            ids: IdAllocator::open(store.clone()),
            safe_points: SafePoints::new(store.clone()),
            store,
            scheduling: Coordinator::open(&self.store, self.initial_schedule_config(), affinity),
            cluster,
            leases,
            liveness: Mutex::default(),
            since: Instant::now(),
            release_lock: Default::default(),
            nodes_lock: Default::default(),
            tasks: Mutex::new(tasks),
        };
        self.tso.activate(term, now).await?;
        let leader_state = Arc::new(leader_state);
        if self.members.is_node {
            self.register_first_node(&leader_state).await?;
            let nodes = supervisor::spawn("pd-nodes", self.clone().run_node_management(leader_state.clone()));
            leader_state.tasks.lock().push(nodes);
        }
        let schedulers =
            supervisor::spawn("pd-schedulers", self.clone().run_schedulers(leader_state.clone()));
        leader_state.tasks.lock().push(schedulers);
        let zones = supervisor::spawn("pd-zones", self.clone().run_zone_check(leader_state.clone()));
        leader_state.tasks.lock().push(zones);
        *self.leader_state.write() = Some(leader_state);
        Ok(())
    }

    /// Stops serving as the leader.
    pub(super) fn step_down(&self) -> Option<Arc<LeaderState>> {
        self.tso.deactivate();
        let leader_state = self.leader_state.write().take();
        if let Some(state) = &leader_state {
            state.stop();
        }
        leader_state
    }

    /// Watches Raft leadership and serves while this member is the leader. Runs until dropped.
    pub(super) async fn run_leader_loop(self: Arc<Self>) {
        let mut leadership = self.store.watch_leadership();
        let mut leader_term = 0;
        loop {
            let role: Leadership = *leadership.borrow_and_update();
            if leader_term != 0 && (!role.is_leader || role.term != leader_term) {
                tracing::info!(term = leader_term, "this member is no longer the leader");
                drop(self.step_down());
                leader_term = 0;
            }
            if role.is_leader && leader_term == 0 {
                match self.become_leader(role.term).await {
                    Ok(()) => {
                        tracing::info!(term = role.term, "this member became the leader");
                        leader_term = role.term;
                    }
                    Err(error) if self.store.leadership() == role => {
                        tracing::error!(%error, "failed to start serving as the leader");
                        self.store.transfer_leader(0, std::time::Duration::from_secs(1)).await;
                    }
                    Err(error) => tracing::info!(%error, "lost leadership before serving"),
                }
            }
            if self.store.leadership() != role {
                continue;
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.introduced.notified(), if leader_term != 0 => {
                    let store = self.store.in_term(leader_term);
                    if let Err(error) = self.record_members(&store).await {
                        tracing::debug!(%error, "failed to record the members");
                    }
                }
            }
        }
    }

    /// Persists the members' introductions that differ from their stored records.
    async fn record_members(&self, store: &ReplicatedStore) -> Result<()> {
        if self.members.is_node {
            return Ok(());
        }
        let mut batch = SystemBatch::default();
        let mut introductions = self.introductions.lock().clone();
        introductions.insert(self.members.local().name.clone(), self.introduction());
        for (name, introduction) in introductions {
            let key = [RECORD_PREFIX, name.as_bytes()].concat();
            let record = MemberRecord {
                incarnation: introduction.incarnation,
                client_url: introduction.client_url,
                version: introduction.version,
                successor_id: introduction.successor_id,
                peer_url: introduction.peer_url,
            };
            let stored = self.member_record(&name);
            if stored.as_ref() == Some(&record) {
                continue;
            }
            if stored.is_some_and(|existing| !existing.admits(record.incarnation, record.successor_id))
                && self.members.is_multi_member()
            {
                continue; // This member is rejected when it next introduces itself.
            }
            batch = batch.put(key, record.encode_to_vec());
        }
        if !batch.puts.is_empty() {
            store.write_system(batch).await?;
        }
        let records = self.members.peers().filter_map(|member| self.member_record(&member.name));
        store
            .set_successors(
                records
                    .filter(|record| record.incarnation != 0 && record.successor_id != 0)
                    .map(|record| record.successor_id)
                    .collect(),
            )
            .await;
        Ok(())
    }
}
