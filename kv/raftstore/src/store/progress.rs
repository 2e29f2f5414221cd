//! Observes the [progress](rutile_health::progress) of a store's regions on request.
//!
//! The store threads are sampled until every voter has what its leader had in the first sample. No
//! hibernating region is woken, and unloaded peers are skipped: a region hibernates only when all its members
//! have the whole log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rutile_health::progress::{Behind, StoreProgress, VoterSet, WAIT};
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::PeerRole;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::RaftStore;
use crate::context::StoreContext;
use crate::messages::{PeerProgress, StoreMsg};

/// The pause between two samples doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

type Sample = BTreeMap<RegionId, PeerProgress>;

impl RaftStore {
    /// Returns the progress of the regions in which this store votes. It waits up to [`WAIT`] for lagging
    /// replicas.
    pub async fn progress(&self) -> StoreProgress {
        let store_id = self.ctx.store_id;
        let deadline = Instant::now() + WAIT;
        let ctx = Arc::clone(&self.ctx);
        let voter_sets = tokio::task::spawn_blocking(move || voter_sets(&ctx)).await;
        let (Ok(voter_sets), Some(mut open)) = (voter_sets, self.sample(deadline).await) else {
            let error = Some("a Raft thread does not respond".to_owned());
            return StoreProgress { store_id, error, ..StoreProgress::default() };
        };
        let mut latest = open.clone();
        let mut pause = PAUSE_MIN;
        loop {
            let (behind, leaderless) = compare(store_id, &mut open, &latest);
            if !open.is_empty() && Instant::now() + pause < deadline {
                tokio::time::sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
                if let Some(sample) = self.sample(deadline).await {
                    latest = sample;
                    continue;
                }
            }
            return StoreProgress { store_id, voter_sets, behind, leaderless, error: None };
        }
    }

    /// Asks all store threads for the state of their peers. Returns `None` unless all answer in time.
    async fn sample(&self, deadline: Instant) -> Option<Sample> {
        let mut replies = Vec::new();
        for thread in &self.ctx.stores {
            let (reply, receiver) = oneshot::channel();
            let _ = thread.send(StoreMsg::Progress { reply });
            replies.push(receiver);
        }
        let mut sample = Sample::new();
        for receiver in replies {
            let peers = timeout_at(deadline, receiver).await.ok()?.ok()?;
            sample.extend(peers);
        }
        Some(sample)
    }
}

/// Groups the voting replicas of the store by their voters and leader.
fn voter_sets(ctx: &StoreContext) -> Vec<VoterSet> {
    let mut counts: BTreeMap<(Vec<StoreId>, StoreId), (u64, u64)> = BTreeMap::new();
    for handle in ctx.registry.all() {
        let delegate = handle.delegate();
        let is_voter = ctx.local_peer(&delegate.region).is_some_and(|peer| peer.role() != PeerRole::Learner);
        if !is_voter || handle.merged.lock().is_some() {
            continue;
        }
        let half = |changing: PeerRole| {
            let peers = delegate.region.peers.iter();
            let voters = peers.filter(|peer| peer.role() == PeerRole::Voter || peer.role() == changing);
            let mut stores: Vec<StoreId> = voters.map(|peer| peer.store_id()).collect();
            stores.sort_unstable();
            stores
        };
        let mut halves = vec![half(PeerRole::IncomingVoter), half(PeerRole::DemotingVoter)];
        halves.dedup();
        let leader = delegate.leader.map_or(StoreId::UNSET, |leader| leader.store_id());
        for voters in halves {
            let (regions, hibernating) = counts.entry((voters, leader)).or_default();
            *regions += 1;
            *hibernating += u64::from(handle.hibernating.load(Ordering::Acquire));
        }
    }
    let set = |((voters, leader), (regions, hibernating))| VoterSet { voters, leader, regions, hibernating };
    counts.into_iter().map(set).collect()
}

/// Removes from the first sample, `open`, the regions that have caught up with it or are gone. For the
/// others, returns the stores that are behind, and the number without a leader.
fn compare(own: StoreId, open: &mut Sample, latest: &Sample) -> (Vec<Behind>, u64) {
    let mut behind = BTreeMap::<StoreId, Behind>::new();
    let mut leaderless = 0;
    open.retain(|region_id, first| {
        let Some(latest) = latest.get(region_id) else { return false };
        let last_index = first.last_index;
        first.matched.retain(|(store, matched)| {
            match latest.matched.iter().find(|(other, _)| other == store) {
                Some((_, now)) => *now < last_index,
                // It no longer votes, or else the leadership has moved, and its progress is unknown.
                None => !latest.is_leader && *matched < last_index,
            }
        });
        let mut stores: Vec<StoreId> = first.matched.iter().map(|(store, _)| *store).collect();
        stores.extend((latest.applied < first.committed).then_some(own));
        for &store_id in &stores {
            behind.entry(store_id).or_insert(Behind { store_id, regions: 0, example: *region_id }).regions +=
                1;
        }
        leaderless += u64::from(!latest.has_leader);
        !stores.is_empty() || !latest.has_leader
    });
    (behind.into_values().collect(), leaderless)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(last_index: u64, matched: &[(u64, u64)]) -> PeerProgress {
        let matched = matched.iter().map(|(store, index)| (StoreId(*store), *index)).collect();
        PeerProgress { is_leader: true, has_leader: true, last_index, committed: 5, applied: 5, matched }
    }

    fn follower(committed: u64, applied: u64) -> PeerProgress {
        PeerProgress { is_leader: false, committed, applied, ..leader(committed, &[]) }
    }

    /// Returns the stores that store 1 finds behind, and the number of leaderless regions.
    fn lag(first: PeerProgress, latest: Option<PeerProgress>) -> (Vec<u64>, u64) {
        let mut open = Sample::from([(RegionId(7), first)]);
        let latest: Sample = latest.into_iter().map(|peer| (RegionId(7), peer)).collect();
        let (behind, leaderless) = compare(StoreId(1), &mut open, &latest);
        assert_eq!(open.is_empty(), behind.is_empty() && leaderless == 0);
        (behind.iter().map(|behind| behind.store_id.get()).collect(), leaderless)
    }

    #[test]
    fn replicas_must_reach_the_first_sample() {
        let first = || leader(9, &[(2, 9), (3, 8)]);
        assert_eq!(lag(first(), Some(leader(20, &[(2, 20), (3, 9)]))), (vec![], 0));
        assert_eq!(lag(first(), Some(leader(20, &[(2, 20), (3, 8)]))), (vec![3], 0));
        assert_eq!(lag(first(), Some(leader(20, &[(2, 20)]))), (vec![], 0), "the follower was removed");
        assert_eq!(lag(first(), Some(follower(20, 20))), (vec![3], 0), "the leadership has moved");
        assert_eq!(lag(first(), None), (vec![], 0), "the region hibernates");
        assert_eq!(lag(follower(9, 5), Some(follower(20, 9))), (vec![], 0));
        assert_eq!(lag(follower(9, 5), Some(follower(9, 8))), (vec![1], 0));
        assert_eq!(
            lag(follower(9, 9), Some(PeerProgress { has_leader: false, ..follower(9, 9) })),
            (vec![], 1)
        );
    }
}
