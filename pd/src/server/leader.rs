//! Leader-only state, loaded from the replicated store when a term begins and discarded when it ends.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use rutile_base::clock::SteadyClock;
use rutile_base::supervisor;
use rutile_proto::liveness::{Keeper, STALL_SUSPECTED};
use rutile_proto::pdpb::Member;
use tokio::task::JoinHandle;
use tonic::Status;

use super::clock::Timekeeper;
use super::roster::Roster;
use super::scheduling::Coordinator;
use super::{nodes, release, scheduling, zones};
use crate::cluster::RaftCluster;
use crate::error::{Error, Result};
use crate::gc_safe_point::SafePoints;
use crate::id_alloc::IdAllocator;
use crate::lease::Leases;
use crate::metrics::Metrics;
use crate::replicated::{Leadership, ReplicatedStore};
use crate::tso::Tso;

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
    /// The clock of heartbeats and operators.
    pub clock: Arc<SteadyClock>,
    /// The start of the term.
    pub since: Instant,
    /// Scheduling configuration and operators.
    pub scheduling: Coordinator,
    /// Prevents stores from joining while the cluster release is being raised. It is taken before
    /// `nodes_lock`.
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

/// Takes up and lays down the leader's role, as Raft elects and deposes this member.
pub(super) struct LeaderRole {
    roster: Arc<Roster>,
    /// The store handle without a term binding, from which each term gets its own.
    store: Arc<ReplicatedStore>,
    tso: Arc<Tso>,
    timekeeper: Arc<Timekeeper>,
    clock: Arc<SteadyClock>,
    metrics: Arc<Metrics>,
    /// Set while this member is the leader.
    state: RwLock<Option<Arc<LeaderState>>>,
}

impl LeaderRole {
    pub fn new(
        roster: Arc<Roster>,
        tso: Arc<Tso>,
        timekeeper: Arc<Timekeeper>,
        clock: Arc<SteadyClock>,
        metrics: Arc<Metrics>,
    ) -> LeaderRole {
        let store = roster.store.clone();
        LeaderRole { roster, store, tso, timekeeper, clock, metrics, state: RwLock::default() }
    }

    /// Returns the leader state, or the "not leader" status that clients recognize.
    pub fn state(&self) -> std::result::Result<Arc<LeaderState>, Status> {
        let state = self.state.read().clone().filter(|leading| leading.is_valid());
        state.ok_or_else(|| Error::NotLeader.into())
    }

    /// Returns whether this member is the serving leader.
    pub fn is_leader(&self) -> bool {
        self.state.read().as_ref().is_some_and(|state| state.is_valid())
    }

    /// Returns the term in which this member is the serving leader, if it is.
    pub fn term(&self) -> Option<u64> {
        self.state().ok().map(|state| state.store.bound_term())
    }

    /// Returns the leader, if it is known.
    pub fn leader_member(&self) -> Option<Member> {
        let leader = self.store.leadership().leader;
        // A stalled leader cannot learn that it has been replaced, but it does lose its lease.
        if leader == self.roster.members.raft_id()
            && self.store.stalled_for() >= STALL_SUSPECTED
            && !self.is_leader()
        {
            return None;
        }
        self.roster.describe_by_raft_id(leader)
    }

    /// Starts serving as the leader of `term`.
    pub async fn become_leader(&self, term: u64) -> Result<()> {
        let now = self.timekeeper.agree_on_time(term).await?;
        release::check_own(&self.store)?;
        self.clock.set(&now);
        let store = self.store.in_term(term);
        let cluster = RaftCluster::open(store.clone(), self.clock.now_ms()).await?;
        self.roster.record_members(&store).await?;
        let leases = Leases::open(store.clone());
        let tasks = vec![
            supervisor::spawn("pd-flush", cluster.clone().run_flush()),
            supervisor::spawn("pd-leases", leases.clone().run()),
        ];
        let leader_state = LeaderState {
            ids: IdAllocator::open(store.clone()),
            safe_points: SafePoints::new(store.clone()),
            store,
            scheduling: Coordinator::open(
                &self.store,
                scheduling::initial_config(&self.roster.config),
                self.clock.now_ms(),
            ),
            cluster,
            leases,
            clock: self.clock.clone(),
            liveness: Mutex::default(),
            since: Instant::now(),
            release_lock: Default::default(),
            nodes_lock: Default::default(),
            tasks: Mutex::new(tasks),
        };
        self.tso.activate(term, now).await?;
        let leader_state = Arc::new(leader_state);
        if self.roster.members.is_node {
            nodes::register_first_node(&self.roster, &leader_state).await?;
            let nodes_task = supervisor::spawn(
                "pd-nodes",
                nodes::run_management(self.roster.clone(), leader_state.clone()),
            );
            leader_state.tasks.lock().push(nodes_task);
        }
        let schedulers = supervisor::spawn(
            "pd-schedulers",
            scheduling::run_schedulers(self.roster.clone(), self.metrics.clone(), leader_state.clone()),
        );
        leader_state.tasks.lock().push(schedulers);
        let zones_task =
            supervisor::spawn("pd-zones", zones::run_zone_check(self.roster.clone(), leader_state.clone()));
        leader_state.tasks.lock().push(zones_task);
        *self.state.write() = Some(leader_state);
        Ok(())
    }

    /// Stops serving as the leader.
    pub fn step_down(&self) -> Option<Arc<LeaderState>> {
        self.tso.deactivate();
        let leader_state = self.state.write().take();
        if let Some(state) = &leader_state {
            state.stop();
        }
        leader_state
    }

    /// Watches Raft leadership and serves while this member is the leader. Runs until dropped.
    pub async fn run(self: Arc<Self>) {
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
                () = self.roster.wait_for_introduction(), if leader_term != 0 => {
                    let store = self.store.in_term(leader_term);
                    if let Err(error) = self.roster.record_members(&store).await {
                        tracing::debug!(%error, "failed to record the members");
                    }
                }
            }
        }
    }
}
