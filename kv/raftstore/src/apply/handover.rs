//! Applies handover entries, which carry a leader's in-memory state to its successor. See
//! [`admin::handover`](crate::admin::handover).

use bytes::Bytes;

use super::{Applier, ApplyDelegate};
use crate::api::RegionEvent;

impl ApplyDelegate {
    /// Replaces the handover that is in effect. An empty state means none.
    pub(super) fn set_handover(&self, state: &[u8]) {
        *self.handle.handover.lock() = Bytes::copy_from_slice(state);
    }
}

impl Applier {
    /// Passes the handover to the observers if this peer leads `term`, whose first entry is about to be
    /// applied. No leader has served a request since the handover, because that requires an entry of its own
    /// term.
    pub(super) fn on_new_term(&self, delegate: &ApplyDelegate, term: u64) {
        let state = {
            let mut handover = delegate.handle.handover.lock();
            // A merge source serves nothing, so the state is still current for the target.
            if delegate.merging { handover.clone() } else { std::mem::take(&mut *handover) }
        };
        let peer = delegate.handle.delegate();
        if !state.is_empty() && peer.is_leader && peer.term == term {
            let event = RegionEvent::Inherited { region: delegate.region.clone(), term, state };
            self.observers.read().iter().for_each(|observer| observer.on_region_event(&event));
        }
    }
}
