//! CLOCK eviction: a hand sweeps over the entries of all regions, and removes the entries that were not read
//! since the hand last passed them. Source: Corbató, "A Paging Experiment with the Multics System" (1968).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_base::memory;
use rutile_proto::ids::RegionId;

use super::{FILL_BYTES_MAX, VersionCache, VersionCaches};

/// Eviction frees one part of this many of the quota.
const FREED_PARTS: usize = 32;

impl VersionCaches {
    /// Makes room for new entries if the quota is used up. Blocks.
    pub fn evict(&self) {
        if !self.quota.has_capacity() {
            let bytes_max = self.quota.bytes_max.load(Ordering::Relaxed);
            self.shrink_to(bytes_max.saturating_sub(FILL_BYTES_MAX + bytes_max / FREED_PARTS));
        }
    }

    /// Evicts entries until at most `bytes` are cached, or the hand has passed all of them twice.
    pub fn shrink_to(&self, bytes: usize) {
        // If the apply thread no longer holds a cache, its region is gone.
        self.regions.retain(|_, cache| Arc::strong_count(cache) > 1);
        let mut regions: Vec<RegionId> = self.regions.iter().map(|cache| *cache.key()).collect();
        regions.sort_unstable();
        let mut hand = self.clock_hand.lock();
        let first = regions.partition_point(|region| *region < hand.0);
        for region in regions.iter().cycle().skip(first).take(2 * regions.len() + 1) {
            let Some(cache) = self.get(*region) else { continue };
            if hand.0 != *region {
                *hand = (*region, Vec::new());
            }
            loop {
                if self.used_bytes() <= bytes {
                    return;
                }
                hand.1 = cache.sweep(&hand.1).unwrap_or_default();
                if hand.1.is_empty() {
                    break;
                }
            }
        }
    }
}

impl memory::Cache for VersionCaches {
    fn trim(&self) {
        let bytes_max = memory::cache_bytes(self.full_bytes.load(Ordering::Relaxed));
        self.quota.bytes_max.store(bytes_max, Ordering::Relaxed);
        self.evict();
    }
}

impl VersionCache {
    /// Passes over a few entries from `from` on. Returns the key at which to continue, if there is one.
    fn sweep(&self, from: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.write();
        // A fill relies on the entry at which it ends.
        if state.is_filling {
            return None;
        }
        let mut freed = 0;
        let mut follows_evicted = false;
        let next = state.entries.retain_from(from, |key, entry| {
            let is_kept = std::mem::take(entry.is_referenced.get_mut()) || entry.pending_changes > 0;
            entry.continuous &= !std::mem::replace(&mut follows_evicted, !is_kept);
            if is_kept {
                entry.leave_arena()
            } else {
                freed += entry.bytes(key)
            }
            is_kept
        });
        if let Some(entry) = next.as_ref().and_then(|next| state.entries.get_mut(next)) {
            entry.continuous &= !follows_evicted;
        }
        state.bytes -= freed;
        self.quota.resize(freed, 0);
        next
    }
}
