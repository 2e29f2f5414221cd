//! Sends Raft heartbeats on behalf of leaders whose store thread is stalled, for example by a slow disk, so
//! that their followers do not start elections. It stops after a few election timeouts, because the disk may
//! have failed permanently.
//!
//! This is safe: Raft could have sent the same heartbeat before the stall, so it is indistinguishable from a
//! delayed message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use rutile_proto::raft_serverpb::RaftMessage;

use crate::raftstore::context::StoreContext;
use crate::raftstore::peer::{election, wrap_message};

/// Maximum stall that is masked, in election timeouts.
const STALL_ELECTION_TIMEOUTS_MAX: u32 = 3;

/// Checks the store threads once per heartbeat interval.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let interval = ctx.config.tick.0 * ctx.config.heartbeat_ticks as u32;
    let stall_max = ctx.config.tick.0 * ctx.config.election_ticks as u32 * STALL_ELECTION_TIMEOUTS_MAX;
    loop {
        tokio::time::sleep(interval).await;
        let now = ctx.clock.now();
        for (thread, round) in ctx.round_started_at.iter().enumerate() {
            let started_at = round.load(Ordering::Relaxed);
            let stalled_for = now.saturating_sub(Duration::from_nanos(started_at));
            if started_at > 0 && stalled_for >= interval && stalled_for < stall_max {
                heartbeats(&ctx, thread).into_iter().for_each(|message| ctx.transport.send(message));
                ctx.transport.flush();
            }
        }
    }
}

/// Builds heartbeats for the followers of all regions that a store thread leads.
fn heartbeats(ctx: &StoreContext, thread: usize) -> Vec<RaftMessage> {
    let mut messages = Vec::new();
    for handle in ctx.registry.all() {
        let delegate = handle.delegate();
        let is_on_thread = handle.region_id.get() % ctx.round_started_at.len() as u64 == thread as u64;
        if !is_on_thread || !delegate.is_leader || handle.hibernating.load(Ordering::Acquire) {
            continue;
        }
        for to in delegate.region.peers.iter().filter(|to| to.id() != handle.peer.id()) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to, message.term) = (handle.peer.id, to.id, delegate.term);
            // Every log extends beyond index 1, whereas a commit index of 0 would create a peer.
            message.commit = 1;
            let wrapped = wrap_message(&delegate.region, handle.peer, *to, &message);
            messages.extend(
                wrapped.map(|wrapped| RaftMessage { lease_ms: election::lease_ms(&ctx.config), ..wrapped }),
            );
        }
    }
    messages
}
