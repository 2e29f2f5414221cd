//! Keeps each replica's copy of its region's [`GcProgress`], and counts the write records since the last
//! sweep began.
//!
//! Invariant: the stored count is zero only if no write record was added since then. Otherwise it may lack a
//! fifth, so that few writes have to store it. A replica without a record knows nothing, and counts nothing.

use std::sync::atomic::Ordering;

use prost::Message as _;
use rutile_kv_engine::{Cf, Engine};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;

use super::{Applier, ApplyDelegate};
use crate::command::{GcProgress, GcProgressCommand};
use crate::keys;

/// A region's progress, with the exact count of written records.
pub(super) struct TrackedProgress {
    progress: GcProgress,
    /// The count in the stored record.
    stored_written: u64,
}

impl TrackedProgress {
    /// Starts to track a progress that is stored.
    pub(super) fn boxed(progress: GcProgress) -> Box<Self> {
        Box::new(TrackedProgress { stored_written: progress.written, progress })
    }
}

/// Returns the stored progress of a region, unless there is none or it cannot be read.
pub(crate) fn load(engine: &Engine, region_id: RegionId) -> Option<GcProgress> {
    GcProgress::decode(engine.get(Cf::Raft, &keys::gc_progress(region_id)).ok()??).ok()
}

impl Applier {
    fn put_gc_progress(&mut self, region_id: RegionId, progress: &GcProgress) {
        self.batch.put(Cf::Raft, &keys::gc_progress(region_id), &progress.encode_to_vec());
    }

    /// Counts the write records that an entry adds.
    pub(super) fn count_written(&mut self, delegate: &mut ApplyDelegate, records: u64) {
        let Some(TrackedProgress { progress, stored_written }) = delegate.gc.as_deref_mut() else { return };
        progress.written += records;
        if progress.written > *stored_written + *stored_written / 4 {
            *stored_written = progress.written;
            self.put_gc_progress(delegate.region.id(), progress);
        }
    }

    /// Stores what the leader reports about its sweep.
    pub(super) fn exec_gc_progress(&mut self, delegate: &mut ApplyDelegate, report: GcProgressCommand) {
        if let Some(sweep) =
            report.progress.as_ref().filter(|sweep| sweep.resume_key.is_none() && sweep.expired > 0)
        {
            // Writes only ever add to the counted size, so an emptied region would never be merged.
            let kept = 1.0 - sweep.expired as f64 / sweep.records as f64;
            for counter in [&delegate.handle.approximate_size, &delegate.handle.unchecked_bytes] {
                counter.store((counter.load(Ordering::Relaxed) as f64 * kept) as u64, Ordering::Relaxed);
            }
        }
        let written = match &delegate.gc {
            _ if report.begins => 0,
            Some(tracked) => tracked.progress.written,
            // This replica has missed the beginning, and so does not know what was written since.
            None => return,
        };
        let progress = GcProgress { written, ..report.progress.unwrap_or_default() };
        self.put_gc_progress(delegate.region.id(), &progress);
        delegate.gc = Some(TrackedProgress::boxed(progress));
    }

    /// Copies the progress to the regions that a split creates. Each may have all of the garbage.
    pub(super) fn split_gc_progress(&mut self, delegate: &mut ApplyDelegate, regions: &[metapb::Region]) {
        let Some(mut progress) = delegate.gc.take().map(|tracked| tracked.progress) else { return };
        progress.records /= regions.len() as u64;
        progress.expired /= regions.len() as u64;
        for region in regions {
            self.put_gc_progress(region.id(), &progress);
        }
        delegate.gc = Some(TrackedProgress::boxed(progress));
    }

    /// Forgets the progress of two regions that are merged.
    pub(super) fn merge_gc_progress(&mut self, target: &mut ApplyDelegate, source_id: RegionId) {
        target.gc = None;
        for region_id in [target.region.id(), source_id] {
            self.batch.delete(Cf::Raft, &keys::gc_progress(region_id));
        }
    }
}
