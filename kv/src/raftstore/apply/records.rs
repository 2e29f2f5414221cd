//! Reports record changes to the region's record observer, both before and after they become visible.

use std::sync::Arc;

use super::RegionHandle;
use crate::engine::Cf;
use crate::raftstore::RecordWatch;

/// Notification state for the current batch.
#[derive(Default)]
pub(super) struct RecordChanges {
    told: Option<Arc<dyn RecordWatch>>,
    /// Some changes happened without an observer, or affected more than single records.
    lost: bool,
}

impl RecordChanges {
    /// Announces a put or delete.
    pub(super) fn note(&mut self, handle: &RegionHandle, cf: Cf, key: &[u8], value: Option<&[u8]>) {
        let watch = handle.record_watch.read();
        let Some(watch) = &*watch else {
            self.lost = true;
            return;
        };
        watch.on_change(cf, key, value);
        if !self.told.as_ref().is_some_and(|told| Arc::ptr_eq(told, watch)) {
            self.lost |= self.told.replace(Arc::clone(watch)).is_some();
        }
    }

    /// Announces that any record may change.
    pub(super) fn lose(&mut self, handle: &RegionHandle) {
        self.lost = true;
        if let Some(watch) = &*handle.record_watch.read() {
            watch.on_lost();
        }
    }

    /// Reports that the batch is visible. An observer that registered partway through is told that it missed
    /// changes.
    pub(super) fn deliver(&mut self, handle: &RegionHandle) {
        let (told, lost) = (self.told.take(), std::mem::take(&mut self.lost));
        if let Some(watch) = &*handle.record_watch.read() {
            if lost {
                watch.on_lost();
            }
            if told.is_some() {
                watch.on_visible();
            }
        }
    }
}
