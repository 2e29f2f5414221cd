//! Stall monitor: acts for the store threads while they wait for the disk.
//!
//! | Duration of the stall | Action |
//! |---|---|
//! | Up to a few election timeouts | Sends the leaders' heartbeats, so that a short stall causes no election |
//! | From [`STALL_SUSPECTED`] | Makes the idle store threads write too, so that all regions fail over together |
//! | From [`STALL`] | Wakes the followers of hibernating regions, so that they miss their leader |
//!
//! This is safe: the leader could have sent the same messages before the stall, so they are indistinguishable
//! from delayed messages.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use rutile_proto::liveness::{STALL, STALL_SUSPECTED};
use rutile_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};

use crate::context::StoreContext;
use crate::messages::StoreMsg;
use crate::peer::wrap_message;
use crate::registry::RegionHandle;

/// Maximum stall that is masked, in election timeouts.
const MASKED_ELECTION_TIMEOUTS_MAX: u32 = 3;
/// Interval at which the disk is probed, so that an idle store notices that it hangs.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest time after a stall in which no TTL expires. It exceeds the interval between a transaction's
/// heartbeats.
const GRACE_MAX: Duration = Duration::from_secs(15);
/// Number of wake-up messages that are sent at once. The transport's queues hold several times as many.
const WAKE_BATCH_MAX: usize = 1024;
const WAKE_BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Checks the store threads once per heartbeat interval.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let interval = ctx.config.tick.0 * ctx.config.heartbeat_ticks as u32;
    let masked_max = ctx.config.tick.0 * ctx.config.election_ticks as u32 * MASKED_ELECTION_TIMEOUTS_MAX;
    let store_id = ctx.store_id;
    let mut probed_at = ctx.clock.now();
    let mut had_given_up = false;
    loop {
        tokio::time::sleep(interval).await;
        let now = ctx.clock.now();
        let stalled_for = ctx.stalled_for();
        if stalled_for >= interval && stalled_for < masked_max {
            send_heartbeats(&ctx, interval);
        }
        if stalled_for >= STALL_SUSPECTED || now >= probed_at + PROBE_INTERVAL {
            probed_at = now;
            probe(&ctx);
        }
        if stalled_for >= STALL {
            let grace_until = now + (stalled_for * 2).min(GRACE_MAX);
            ctx.stall_grace_until.fetch_max(grace_until.as_nanos() as u64, Ordering::Relaxed);
        }
        let has_given_up = stalled_for >= masked_max.max(STALL);
        match (had_given_up, has_given_up) {
            (false, true) => {
                wake_followers(&ctx).await;
                tracing::warn!(%store_id, "the disk does not respond: leaving the regions to other stores");
            }
            (true, false) => tracing::info!(%store_id, "the disk responds again"),
            _ => {}
        }
        had_given_up = has_given_up;
    }
}

/// Makes each store thread that is between two rounds sync a write. That round starts now, because the thread
/// may be blocked in a read already.
fn probe(ctx: &StoreContext) {
    if !ctx.disk.has_space(true) {
        return;
    }
    let now = (ctx.clock.now().as_nanos() as u64).max(1);
    for (thread, started_at) in ctx.stores.iter().zip(&ctx.round_started_at) {
        if started_at.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            let _ = thread.send(StoreMsg::Probe);
        }
    }
}

/// Sends the heartbeats of the leaders that are awake, and whose thread has been stalled for `interval`.
fn send_heartbeats(ctx: &StoreContext, interval: Duration) {
    let is_due = |handle: &RegionHandle| {
        !handle.hibernating.load(Ordering::Acquire)
            && ctx.thread_stalled_for(ctx.thread_of(handle.region_id)) >= interval
    };
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    // Every log extends beyond index 1, whereas a commit index of 0 would create a peer.
    heartbeat.commit = 1;
    for message in to_followers(ctx, heartbeat, is_due) {
        ctx.transport.send(message);
    }
    ctx.transport.flush();
}

/// Wakes the followers of the hibernating leaders. If a message is lost, the first request to that follower
/// wakes it.
async fn wake_followers(ctx: &StoreContext) {
    let messages = to_followers(ctx, Message::default(), |handle| handle.hibernating.load(Ordering::Acquire));
    for batch in messages.chunks(WAKE_BATCH_MAX) {
        for message in batch {
            let wake_up =
                ExtraMessage { r#type: ExtraMessageType::MsgRegionWakeUp.into(), ..Default::default() };
            ctx.transport.send(RaftMessage { extra_msg: Some(wake_up), ..message.clone() });
        }
        ctx.transport.flush();
        tokio::time::sleep(WAKE_BATCH_INTERVAL).await;
    }
}

/// Addresses a copy of `message` to each follower of the regions that this store leads and that pass
/// `filter`.
fn to_followers(
    ctx: &StoreContext,
    mut message: Message,
    filter: impl Fn(&RegionHandle) -> bool,
) -> Vec<RaftMessage> {
    let mut messages = Vec::new();
    for handle in ctx.registry.all() {
        let delegate = handle.delegate();
        if !delegate.is_leader || !filter(&handle) {
            continue;
        }
        for to in delegate.region.peers.iter().filter(|to| to.id() != handle.peer.id()) {
            message.from = handle.peer.id;
            message.to = to.id;
            message.term = delegate.term;
            messages.extend(wrap_message(&delegate.region, handle.peer, *to, &message));
        }
    }
    messages
}
