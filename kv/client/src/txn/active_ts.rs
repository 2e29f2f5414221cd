//! Tracks the timestamps of open transactions and snapshots, whose versions GC must preserve.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_base::CachePadded;
use rutile_proto::ids::Timestamp;

/// Number of shards. It is prime, so that both the physical and the logical part of a timestamp select one.
const SHARD_COUNT: usize = 31;

/// Reference counts of timestamps, on cache lines of their own.
type Shard = CachePadded<Mutex<BTreeMap<Timestamp, usize>>>;

/// The timestamps in use by one client.
#[derive(Debug, Default)]
pub(crate) struct ActiveTimestamps([Shard; SHARD_COUNT]);

/// Keeps a timestamp registered until dropped.
#[derive(Debug)]
pub(crate) struct ActiveTsGuard {
    registry: Arc<ActiveTimestamps>,
    ts: Timestamp,
}

impl ActiveTimestamps {
    fn shard(&self, ts: Timestamp) -> &Mutex<BTreeMap<Timestamp, usize>> {
        &self.0[(ts.0 % SHARD_COUNT as u64) as usize].0
    }

    /// Registers `ts`. `Timestamp::MAX` is not registered, because reads of the latest data need no old
    /// versions.
    pub fn register(self: &Arc<Self>, ts: Timestamp) -> Option<ActiveTsGuard> {
        if ts == Timestamp::MAX {
            return None;
        }
        *self.shard(ts).lock().entry(ts).or_default() += 1;
        Some(ActiveTsGuard { registry: Arc::clone(self), ts })
    }

    /// Returns the oldest registered timestamp.
    pub fn oldest(&self) -> Option<Timestamp> {
        // All shards are locked at once, or a reader that replaces one timestamp by another could be missed
        // entirely.
        let shards: Vec<_> = self.0.iter().map(|shard| shard.0.lock()).collect();
        shards.iter().filter_map(|counts| counts.keys().next().copied()).min()
    }
}

impl Drop for ActiveTsGuard {
    fn drop(&mut self) {
        let mut counts = self.registry.shard(self.ts).lock();
        if let Some(count) = counts.get_mut(&self.ts) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.ts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn oldest_timestamp_stays_until_its_last_guard_is_dropped() {
        let open = Arc::new(ActiveTimestamps::default());
        assert!(open.register(Timestamp::MAX).is_none());
        assert_eq!(open.oldest(), None);
        let first = open.register(Timestamp(5));
        let again = open.register(Timestamp(5));
        let later = open.register(Timestamp(9));
        drop(first);
        assert_eq!(open.oldest(), Some(Timestamp(5)));
        drop(again);
        assert_eq!(open.oldest(), Some(Timestamp(9)));
        drop(later);
        assert_eq!(open.oldest(), None);
    }

    proptest! {
        #[test]
        fn oldest_is_the_minimum_over_all_guards(steps in prop::collection::vec((0..100u64, 0..20usize), 1..60)) {
            let open = Arc::new(ActiveTimestamps::default());
            let mut guards: Vec<ActiveTsGuard> = Vec::new();
            for (ts, position) in steps {
                guards.extend(open.register(Timestamp(ts)));
                if position < guards.len() {
                    drop(guards.swap_remove(position));
                }
                prop_assert_eq!(open.oldest(), guards.iter().map(|guard| guard.ts).min());
            }
        }
    }
}
