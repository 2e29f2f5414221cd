//! Heartbeats of leaders whose store thread is stuck in a round, as on a disk that does not answer for a second: their followers need not
//! elect others. After a few election timeouts they must, as the disk may be gone for good.
//!
//! Such a heartbeat is one that raft might have sent before, and says nothing that was not true then: like one that comes late.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use rutile_proto::raft_serverpb::RaftMessage;

use crate::raftstore::context::StoreContext;
use crate::raftstore::peer::wrap;

/// Election timeouts for which a store thread may be stuck.
const ELECTIONS_MAX: u32 = 3;

/// Looks at the store threads at every heartbeat.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let interval = ctx.config.tick.0 * ctx.config.heartbeat_ticks as u32;
    let longest = ctx.config.tick.0 * ctx.config.election_ticks as u32 * ELECTIONS_MAX;
    loop {
        tokio::time::sleep(interval).await;
        let now = ctx.clock.now();
        for (thread, round) in ctx.rounds.iter().enumerate() {
            let begun = round.load(Ordering::Relaxed);
            let stuck = now.saturating_sub(Duration::from_nanos(begun));
            if begun > 0 && stuck >= interval && stuck < longest {
                heartbeats(&ctx, thread).into_iter().for_each(|message| ctx.transport.send(message));
                ctx.transport.flush();
            }
        }
    }
}

/// To the followers of all regions that a store thread leads.
fn heartbeats(ctx: &StoreContext, thread: usize) -> Vec<RaftMessage> {
    let mut messages = Vec::new();
    for handle in ctx.registry.all() {
        let state = handle.published();
        let is_here = handle.region_id.get() % ctx.rounds.len() as u64 == thread as u64;
        if !is_here || !state.is_leader || handle.asleep.load(Ordering::Acquire) {
            continue;
        }
        for to in state.region.peers.iter().filter(|to| to.id() != handle.peer.id()) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to, message.term) = (handle.peer.id, to.id, state.term);
            // Every log reaches further; 0 would ask for a peer to be made.
            message.commit = 1;
            messages.extend(wrap(&state.region, handle.peer, *to, &message));
        }
    }
    messages
}
