//! Tracks the timestamps of open transactions and snapshots, whose versions GC must preserve.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

/// Reference counts of the timestamps in use by one client.
#[derive(Debug, Default)]
pub(crate) struct ActiveTimestamps(Mutex<BTreeMap<Timestamp, usize>>);

/// Keeps a timestamp registered until dropped.
#[derive(Debug)]
pub(crate) struct ActiveTsGuard {
    registry: Arc<ActiveTimestamps>,
    ts: Timestamp,
}

impl ActiveTimestamps {
    /// Registers `ts`. `Timestamp::MAX` is not registered, because reads of the latest data need no old
    /// versions.
    pub fn register(self: &Arc<Self>, ts: Timestamp) -> Option<ActiveTsGuard> {
        if ts == Timestamp::MAX {
            return None;
        }
        *self.0.lock().entry(ts).or_default() += 1;
        Some(ActiveTsGuard { registry: Arc::clone(self), ts })
    }

    /// Returns the oldest registered timestamp.
    pub fn oldest(&self) -> Option<Timestamp> {
        self.0.lock().first_key_value().map(|(ts, _)| *ts)
    }
}

impl Drop for ActiveTsGuard {
    fn drop(&mut self) {
        let mut counts = self.registry.0.lock();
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
    use super::*;

    #[test]
    fn oldest_timestamp_stays_until_its_last_guard_is_dropped() {
        let open = Arc::new(ActiveTimestamps::default());
        assert!(open.register(Timestamp::MAX).is_none());
        assert_eq!(open.oldest(), None);
        let (first, again, later) =
            (open.register(Timestamp(5)), open.register(Timestamp(5)), open.register(Timestamp(9)));
        drop(first);
        assert_eq!(open.oldest(), Some(Timestamp(5)));
        drop(again);
        assert_eq!(open.oldest(), Some(Timestamp(9)));
        drop(later);
        assert_eq!(open.oldest(), None);
    }
}
