//! Passes committed entries to the apply threads, in one message per thread.
//!
//! Entries that no request needs are delayed, and released for all regions together, at most once in
//! [`StoreContext::apply_delay_max`]. The first entries after a pause are therefore not delayed.
//!
//! Invariant: between rounds, a peer that has committed entries is either pending or listed as delayed.

use std::collections::BTreeSet;
use std::time::Duration;

use rutile_proto::ids::RegionId;

use super::peers::Peers;
use crate::context::StoreContext;
use crate::messages::{ApplyMsg, ApplyTask};
use crate::peer::Peer;
use crate::threads;

/// The committed entries of a store thread on their way to the apply threads.
pub(super) struct ApplyBatches {
    /// The next message for each apply thread.
    tasks: Vec<Vec<ApplyTask>>,
    /// Regions whose peers hold entries back.
    delayed: BTreeSet<RegionId>,
    /// Earliest time of the next release, by the store's clock.
    next_release: Duration,
}

impl ApplyBatches {
    pub(super) fn new(ctx: &StoreContext) -> Self {
        let tasks = ctx.appliers.iter().map(|_| Vec::new()).collect();
        Self { tasks, delayed: BTreeSet::new(), next_release: Duration::ZERO }
    }

    /// Returns the time at which the delayed entries are due, if there are any.
    pub(super) fn due_at(&self) -> Option<Duration> {
        (!self.delayed.is_empty()).then_some(self.next_release)
    }

    /// Returns whether a region's peer is listed as holding entries back.
    pub(super) fn is_delayed(&self, region_id: RegionId) -> bool {
        self.delayed.contains(&region_id)
    }

    /// Takes a peer's committed entries for the next [`ApplyBatches::send`], unless they may be delayed.
    pub(super) fn collect(&mut self, ctx: &StoreContext, peer: &mut Peer) {
        if !peer.has_committed() {
            return;
        }
        if peer.may_delay_apply(ctx) {
            self.delayed.insert(peer.region.id());
        } else {
            self.delayed.remove(&peer.region.id());
            self.take(peer);
        }
    }

    /// Takes the delayed entries for the next [`ApplyBatches::send`].
    pub(super) fn release(&mut self, ctx: &StoreContext, peers: &mut Peers) {
        self.next_release = ctx.clock.now() + ctx.apply_delay_max();
        for region_id in std::mem::take(&mut self.delayed) {
            if let Some(peer) = peers.get(region_id) {
                self.take(peer);
            }
        }
    }

    /// Sends the entries that have been taken.
    pub(super) fn send(&mut self, ctx: &StoreContext) {
        for (tasks, applier) in self.tasks.iter_mut().zip(&ctx.appliers) {
            if !tasks.is_empty() {
                let _ = applier.send(ApplyMsg::Apply(std::mem::take(tasks)));
            }
        }
    }

    fn take(&mut self, peer: &mut Peer) {
        let thread = threads::index_of(peer.region.id(), self.tasks.len());
        peer.take_committed(&mut self.tasks[thread]);
    }
}
