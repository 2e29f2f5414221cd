//! Collects lock changes during apply and delivers them to the region's lock observer.

use super::RegionHandle;
use crate::engine::Cf;
use crate::raftstore::command::Change;
use rutile_proto::ids::Timestamp;

/// The lock changes of one region in the current batch.
#[derive(Default)]
pub(super) struct LockChanges {
    changes: Vec<(Box<[u8]>, Option<Timestamp>)>,
    /// Some changes happened without an observer, or affected a whole range.
    lost: bool,
}

impl LockChanges {
    /// Records one change of an entry.
    pub(super) fn note(&mut self, handle: &RegionHandle, change: &Change<'_>) {
        let (key, lock) = match change {
            Change::Put(Cf::Lock, key, lock) => (*key, Some(*lock)),
            Change::Delete(Cf::Lock, key) => (*key, None),
            Change::DeleteRange(Cf::Lock, ..) => {
                self.lost = true;
                return;
            }
            _ => return,
        };
        match &*handle.lock_watch.read() {
            Some(watch) => self.changes.push((key.into(), lock.and_then(|lock| watch.digest(lock)))),
            None => self.lost = true,
        }
    }

    /// Delivers the changes after the batch is visible. An observer that registered partway through is told
    /// that it missed changes, because its own scan may or may not include them.
    pub(super) fn deliver(&mut self, handle: &RegionHandle) {
        let lost = std::mem::take(&mut self.lost);
        if !lost && self.changes.is_empty() {
            return;
        }
        match &*handle.lock_watch.read() {
            Some(watch) if lost => watch.on_lost(),
            Some(watch) => watch.on_changes(&mut self.changes),
            None => {}
        }
        self.changes.clear();
    }
}
