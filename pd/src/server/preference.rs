//! The replicated record of the [preferred node](crate::schedule::preferred_node): the leader updates it, and every
//! node reads its own copy.
//!
//! A node relies on its copy only within a lease from its last heartbeat, and only if the copy is as new as
//! the leader's record was at that heartbeat. A node that was cut off or paused therefore does not take
//! itself for preferred after it has been replaced.

use rutile_proto::ids::StoreId;

use super::leader::LeaderState;
use super::roster::Roster;
use crate::error::{Error, Result};
use crate::nodes::NodeRecord;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::schedule::config::LEADER_AFFINITY;
use crate::schedule::preferred_node::{Candidate, LeaderPreferences, NodeAvailability, PdRole, Preference};

/// Key of the record, stored as JSON.
const PREFERENCE_KEY: &[u8] = b"preferred-node";

/// Returns this member's copy of the record.
pub(super) fn stored(store: &ReplicatedStore) -> Preference {
    let record = store.system_get(PREFERENCE_KEY);
    record.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}

/// Returns where the leaders belong. A playground ignores the record of the node that had its data directory.
pub(super) fn leader_preferences(
    roster: &Roster,
    leader_state: &LeaderState,
    now_ms: u64,
) -> LeaderPreferences {
    if !roster.members.is_node || !leader_state.scheduling.config().is_enabled(LEADER_AFFINITY) {
        return LeaderPreferences::default();
    }
    let preference = stored(&roster.store);
    leader_state.scheduling.preferred_node.lock().leader_preferences(preference, now_ms)
}

/// Returns the nodes that can serve clients.
pub(super) fn availability(roster: &Roster, leader_state: &LeaderState, now_ms: u64) -> NodeAvailability {
    let candidates = candidates(roster, leader_state, now_ms);
    leader_state.scheduling.preferred_node.lock().availability(&candidates, now_ms)
}

/// Chooses the preferred node again, and stores the record if the choice has changed.
pub(super) async fn update(roster: &Roster, leader_state: &LeaderState) -> Result<()> {
    // No heartbeat may renew a node's lease between the decision to replace it and the write.
    let _guard = leader_state.nodes_lock.lock().await;
    let current = stored(&roster.store);
    let now_ms = leader_state.clock.now_ms();
    let candidates = candidates(roster, leader_state, now_ms);
    let config = leader_state.scheduling.config();
    let next = leader_state.scheduling.preferred_node.lock().decide(current, &candidates, &config, now_ms);
    if next != current {
        let json = serde_json::to_vec(&next).map_err(|error| Error::Invalid(error.to_string()))?;
        leader_state.store.write_system(SystemBatch::default().put(PREFERENCE_KEY, json)).await?;
        tracing::info!(store = %next.store, gathering = ?next.gathering, "the preferred node was updated");
        leader_state.scheduling.wake();
    }
    Ok(())
}

fn candidates(roster: &Roster, leader_state: &LeaderState, now_ms: u64) -> Vec<Candidate> {
    let nodes = roster.nodes();
    let voters = roster.store.membership().voters;
    let role = |node: &NodeRecord| {
        if node.id == roster.members.raft_id() {
            PdRole::Leader
        } else if voters.contains(&node.id) {
            PdRole::Voter
        } else {
            PdRole::Learner
        }
    };
    leader_state.with_view(now_ms, |cluster, _| {
        let members = nodes.iter().filter(|node| !node.is_removed);
        members.filter_map(|node| Candidate::new(cluster, StoreId(node.store_id), role(node))).collect()
    })
}
