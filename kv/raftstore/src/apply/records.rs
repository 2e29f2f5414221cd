//! Reports record changes to the region's record observer, both before and after they become visible.

use std::sync::Arc;

use rutile_kv_engine::Cf;

use super::RegionHandle;
use crate::RecordObserver;

/// Notification state for the current batch.
#[derive(Default)]
pub(super) struct RecordChanges {
    notified: Option<Arc<dyn RecordObserver>>,
    /// Some changes happened without an observer, or affected more than single records.
    missed: bool,
}

impl RecordChanges {
    /// Announces a put or delete.
    pub(super) fn record(&mut self, handle: &RegionHandle, cf: Cf, key: &[u8], value: Option<&[u8]>) {
        let observer = handle.record_observer.read();
        let Some(observer) = &*observer else {
            self.missed = true;
            return;
        };
        observer.on_change(cf, key, value);
        if !self.notified.as_ref().is_some_and(|notified| Arc::ptr_eq(notified, observer)) {
            self.missed |= self.notified.replace(Arc::clone(observer)).is_some();
        }
    }

    /// Announces that any record may change.
    pub(super) fn invalidate(&mut self, handle: &RegionHandle) {
        self.missed = true;
        if let Some(observer) = &*handle.record_observer.read() {
            observer.on_changes_missed();
        }
    }

    /// Reports that the batch is visible. An observer that registered partway through is notified that it
    /// missed changes.
    pub(super) fn deliver(&mut self, handle: &RegionHandle) {
        let notified = self.notified.take();
        let missed = std::mem::take(&mut self.missed);
        if let Some(observer) = &*handle.record_observer.read() {
            if missed {
                observer.on_changes_missed();
            }
            if notified.is_some() {
                observer.on_visible();
            }
        }
    }
}
