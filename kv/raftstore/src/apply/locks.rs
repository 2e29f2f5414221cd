//! Collects lock changes during apply and delivers them to the region's lock observer.

use rutile_kv_engine::Cf;

use super::RegionHandle;
use crate::TrackedLock;
use crate::command::ModifyRef;

/// The lock changes of one region in the current batch.
#[derive(Default)]
pub(super) struct LockChanges {
    changes: Vec<(Box<[u8]>, Option<TrackedLock>)>,
    /// Some changes happened without an observer, or affected a whole range.
    missed: bool,
}

impl LockChanges {
    /// Records one change of an entry.
    pub(super) fn record(&mut self, handle: &RegionHandle, change: &ModifyRef<'_>) {
        let (key, lock) = match change {
            ModifyRef::Put(Cf::Lock, key, lock) => (*key, Some(*lock)),
            ModifyRef::Delete(Cf::Lock, key) => (*key, None),
            ModifyRef::DeleteRange(Cf::Lock, ..) => {
                self.missed = true;
                return;
            }
            _ => return,
        };
        match &*handle.lock_observer.read() {
            Some(observer) => {
                self.changes.push((key.into(), lock.and_then(|lock| observer.tracked_ts(lock))))
            }
            None => self.missed = true,
        }
    }

    /// Delivers the changes after the batch is visible. An observer that registered partway through is
    /// notified that it missed changes, because its own scan may or may not include them.
    pub(super) fn deliver(&mut self, handle: &RegionHandle, applied_index: u64) {
        let missed = std::mem::take(&mut self.missed);
        if !missed && self.changes.is_empty() {
            return;
        }
        match &*handle.lock_observer.read() {
            Some(observer) if missed => observer.on_changes_missed(),
            Some(observer) => observer.on_changes(applied_index, &mut self.changes),
            None => {}
        }
        self.changes.clear();
    }
}
