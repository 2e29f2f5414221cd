//! Replica selection for reads: leader reads, follower reads and stale reads.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_proto::ids::StoreId;
use rutile_proto::kvrpcpb::Context;
use rutile_proto::metapb;

use crate::random;
use crate::region_cache::Region;

/// Time for which an unresponsive store is skipped.
const AVOID_DURATION: Duration = Duration::from_secs(5);

/// The replicas that may serve a read. All modes except `Stale` see every previously acknowledged commit. A
/// read falls back to the leader if the chosen replica cannot serve it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReadFrom {
    /// The leader.
    #[default]
    Leader,
    /// The replica on the [local store](crate::Transport::local_store) once it has applied the snapshot's
    /// read index, and until then the leader. Coprocessor requests always go to the leader.
    Local,
    /// A follower, after it has applied a read index from the leader.
    Follower,
    /// Any peer.
    Any,
    /// Any peer, without contacting the leader. It is meant for timestamps a few seconds old, at or below the
    /// resolved timestamp.
    Stale,
}

impl ReadFrom {
    /// Picks the peer to try before falling back to the leader.
    pub(crate) fn choose<'a>(
        self,
        region: &'a Region,
        avoided: &AvoidedStores,
        local_store: impl FnOnce() -> Option<StoreId>,
    ) -> Option<&'a metapb::Peer> {
        match self {
            ReadFrom::Leader => return None,
            ReadFrom::Local => return region.follower_on(local_store()?),
            ReadFrom::Follower | ReadFrom::Any | ReadFrom::Stale => {}
        }
        let leader = region.leader().id();
        let is_eligible = |peer: &&metapb::Peer| {
            let serves = !peer.is_witness && peer.role() != metapb::PeerRole::IncomingVoter;
            serves
                && (self != ReadFrom::Follower || peer.id() != leader)
                && !avoided.contains(peer.store_id())
        };
        let count = region.peers().iter().filter(is_eligible).count();
        let index = random::in_range(0..=count.checked_sub(1)? as u64) as usize;
        let chosen = region.peers().iter().filter(is_eligible).nth(index)?;
        (chosen.id() != leader || self == ReadFrom::Stale).then_some(chosen)
    }

    /// Sets the follower-read or stale-read flag in the request context.
    pub(crate) fn set_flags(self, context: &mut Context) {
        match self {
            ReadFrom::Leader => {}
            ReadFrom::Local | ReadFrom::Follower | ReadFrom::Any => context.replica_read = true,
            ReadFrom::Stale => context.stale_read = true,
        }
    }
}

/// Stores that recently failed to respond.
#[derive(Default)]
pub(crate) struct AvoidedStores {
    until: Mutex<HashMap<StoreId, Instant>>,
    /// Whether `until` has entries, which lets most requests skip its lock.
    has_any: AtomicBool,
}

impl AvoidedStores {
    pub(crate) fn contains(&self, store: StoreId) -> bool {
        self.has_any.load(Ordering::Relaxed) && self.change(|stores| stores.contains_key(&store))
    }

    pub(crate) fn add(&self, store: StoreId) {
        self.add_for(store, AVOID_DURATION);
    }

    /// Avoids a store for at least `duration`, unless it responds.
    pub(crate) fn add_for(&self, store: StoreId, duration: Duration) {
        let until = Instant::now() + duration;
        self.change(|stores| {
            let latest = stores.entry(store).or_insert(until);
            *latest = until.max(*latest);
        });
    }

    pub(crate) fn remove(&self, store: StoreId) {
        if self.has_any.load(Ordering::Relaxed) {
            self.change(|stores| stores.remove(&store));
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut HashMap<StoreId, Instant>) -> T) -> T {
        let mut stores = self.until.lock();
        stores.retain(|_, until| Instant::now() < *until);
        let result = change(&mut stores);
        self.has_any.store(!stores.is_empty(), Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region() -> Region {
        let peers =
            (1..=3).map(|store_id| metapb::Peer { id: 10 + store_id, store_id, ..Default::default() });
        let meta = metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: peers.collect(),
            ..Default::default()
        };
        Region::new(meta, Some(&metapb::Peer { id: 12, ..Default::default() })).unwrap()
    }

    #[test]
    fn each_mode_picks_eligible_replicas() {
        let region = region();
        let avoided = AvoidedStores::default();
        let chosen = |from: ReadFrom| -> std::collections::BTreeSet<Option<u64>> {
            (0..200).map(|_| from.choose(&region, &avoided, || None).map(|peer| peer.store_id)).collect()
        };
        let local =
            |store| ReadFrom::Local.choose(&region, &avoided, || Some(StoreId(store))).map(|peer| peer.id);
        assert_eq!([1, 2, 4].map(local), [Some(11), None, None]);
        assert_eq!(chosen(ReadFrom::Leader), [None].into());
        assert_eq!(chosen(ReadFrom::Follower), [Some(1), Some(3)].into());
        assert_eq!(chosen(ReadFrom::Any), [None, Some(1), Some(3)].into());
        assert_eq!(chosen(ReadFrom::Stale), [Some(1), Some(2), Some(3)].into());
        avoided.add(StoreId(1));
        assert_eq!(chosen(ReadFrom::Follower), [Some(3)].into());
        avoided.add(StoreId(3));
        assert_eq!(chosen(ReadFrom::Follower), [None].into());
    }
}
