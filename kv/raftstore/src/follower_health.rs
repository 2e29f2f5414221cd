//! A leader's view of the state of its followers.

use std::time::Duration;

use rutile_proto::metapb;

/// Lagging and unresponsive followers, as seen by the leader.
#[derive(Clone, Default)]
pub(crate) struct FollowerHealth {
    /// Peers that are still catching up with the log.
    pub(crate) pending: Vec<metapb::Peer>,
    /// Unresponsive peers, with the time at which they were last heard from.
    pub(crate) down: Vec<(metapb::Peer, Duration)>,
}
