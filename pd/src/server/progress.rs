//! Observes the [progress](rutile_health::progress) of PD's members on request. The leader appends an empty
//! entry, which a member can only acknowledge if it runs, has the whole log and can sync its disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use rutile_health::progress::{MemberProgress, PdProgress, WAIT};
use rutile_proto::ids::StoreId;
use tokio::time::{Instant, timeout_at};

use super::PdService;
use super::http_admin::ApiError;
use super::roster::Roster;
use crate::nodes::NodeRecord;
use crate::replicated::command::SystemBatch;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Answers `GET /pd/api/v1/progress`.
pub(super) async fn observe(State(service): State<Arc<PdService>>) -> Result<Json<PdProgress>, ApiError> {
    let leader_state = service.leader_state()?;
    let deadline = Instant::now() + WAIT;
    if service.store.stats().matched.lock().len() > 1 {
        let written = timeout_at(deadline, leader_state.store.write_system(SystemBatch::default())).await;
        written.map_err(|_| ApiError::Internal("its leader cannot commit an entry".into()))??;
    }
    let target = service.store.stats().applied_index.load(Ordering::Relaxed);
    loop {
        let progress = progress_towards(&service.roster, target);
        if progress.members.iter().all(|member| !member.is_behind) || Instant::now() >= deadline {
            return if leader_state.is_valid() { Ok(Json(progress)) } else { Err(ApiError::NotLeader) };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes all members. Members that lack the entry at index `target` are behind.
fn progress_towards(roster: &Roster, target: u64) -> PdProgress {
    let group = roster.store.membership();
    let matched = roster.store.stats().matched.lock().clone();
    let reached: BTreeSet<u64> =
        matched.into_iter().filter(|(_, index)| *index >= target).map(|(id, _)| id).collect();
    let describe = |id: &u64| {
        let record = NodeRecord::get(&roster.store.read(), *id).filter(|_| roster.members.is_node);
        let configured = roster.members.by_raft_id(*id).filter(|_| !roster.members.is_node);
        let name = record.as_ref().map(|node| &node.address).or(configured.map(|member| &member.name));
        MemberProgress {
            name: name.cloned().unwrap_or_default(),
            node: record
                .as_ref()
                .filter(|node| !node.is_removed)
                .map(|node| (node.id, StoreId(node.store_id))),
            is_voter: group.voters.contains(id),
            is_behind: !reached.contains(id),
        }
    };
    PdProgress {
        members: group.voters.union(&group.learners).map(describe).collect(),
        is_changing: group.is_changing,
    }
}
