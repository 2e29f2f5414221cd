//! The peer's handling of committed and applied splits.

use std::sync::Arc;

use raft::eraftpb::Entry;
use rutile_proto::metapb;

use super::Peer;
use crate::command;
use crate::context::StoreContext;

impl Peer {
    /// Adopts and publishes the original region's new range and epoch, unless a snapshot in progress
    /// supersedes them.
    pub(crate) fn on_split(&mut self, ctx: &StoreContext, region: Arc<metapb::Region>) {
        assert!(
            region.id() == self.region.id(),
            "the split of region {} reached region {}",
            region.id(),
            self.region.id()
        );
        self.finish_split();
        if self.is_applying_snapshot() {
            return;
        }
        assert!(
            region.start_key >= self.region.start_key && region.end_key == self.region.end_key,
            "region {} does not keep its rightmost range in a split",
            region.id()
        );
        self.region = region;
        ctx.registry.publish(&self.handle, self.read_delegate());
        // Assume an even split; the next split check measures the size.
        let size = self.handle.approximate_size.load(std::sync::atomic::Ordering::Relaxed);
        self.handle.approximate_size.store(size / 2, std::sync::atomic::Ordering::Relaxed);
        ctx.heartbeat(self.region.id());
    }

    /// Records that the result of a committed split has arrived.
    pub(crate) fn finish_split(&mut self) {
        self.pending_splits = self.pending_splits.saturating_sub(1);
    }

    /// Counts committed splits. From now on another store may lead and write to a new region while this peer
    /// still has the whole range, so no read is confirmed until the smaller range is published.
    pub(super) fn on_splits_committed(&mut self, entries: &[Entry]) {
        self.pending_splits +=
            entries.iter().filter(|e| e.data.first() == Some(&command::KIND_SPLIT)).count();
    }
}
