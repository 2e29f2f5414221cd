//! Planned leader transfers and merges, which hand the leader's in-memory state over to the next leader of
//! its keys.
//!
//! 1. An observer freezes its state and serializes it ([`Handover`]).
//! 2. The leader replicates it as a log entry, which every peer keeps in memory.
//! 3. The leader starts the transfer or the merge.
//! 4. The peer that leads the next term in the log, or the merge target, receives the state as
//!    [`RegionEvent::Inherited`](crate::RegionEvent::Inherited).
//!
//! Invariant: the state stays frozen for as long as its entry is in effect, so an inherited state is never
//! stale. An entry stops being in effect at a later term, a new epoch version that does not come from
//! `PrepareMerge`, or an empty handover entry. If step 3 fails, the leader therefore replicates an empty
//! handover entry before it lets the state change.

use std::sync::Arc;
use std::time::Duration;

use rutile_proto::metapb;
use tokio::sync::oneshot;

use crate::api::{Handover, RegionResult, WriteData};
use crate::context::StoreContext;
use crate::messages::{Callback, StoreMsg};
use crate::region::leader_context;
use crate::registry::RegionHandle;
use crate::{command, region_error};

/// Bounds of the growing interval at which the leader checks whether a transfer has ended.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Returns a region that this store leads, and the voter that should lead it next. Successive values of
/// `attempt` rotate through equally good voters.
pub(crate) fn successor(
    ctx: &StoreContext,
    handle: &RegionHandle,
    attempt: usize,
) -> Option<(Arc<metapb::Region>, metapb::Peer)> {
    let delegate = handle.delegate();
    let followers = handle.followers.lock().clone();
    let can_lead = |peer: &metapb::Peer| {
        delegate.is_leader
            && peer.store_id() != ctx.store_id
            && peer.role() == metapb::PeerRole::Voter
            && followers.down.iter().all(|(down, _)| down.id() != peer.id())
    };
    // The transfer waits for the target to catch up.
    let rank = |peer: &metapb::Peer| (followers.pending.contains(peer), ctx.disk.peer_level(peer.store_id()));
    let mut peers: Vec<metapb::Peer> = delegate.region.peers.iter().copied().filter(can_lead).collect();
    let best = peers.iter().map(rank).min()?;
    peers.retain(|peer| rank(peer) <= best);
    let index = (delegate.region.id().get() as usize + attempt).checked_rem(peers.len())?;
    Some((Arc::clone(&delegate.region), peers[index]))
}

/// Transfers the leadership of `region` to `peer`, provided that it answers and has caught up. The task ends
/// when this store has stepped down or the transfer has failed.
pub(crate) fn spawn_transfer(
    ctx: Arc<StoreContext>,
    region: Arc<metapb::Region>,
    peer: metapb::Peer,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let region_id = region.id();
        // PD's knowledge of the target is seconds old, and it repeats its request.
        let (ready, is_ready) = oneshot::channel();
        let _ =
            ctx.store_sender(region_id).send(StoreMsg::ProbeTransfer { region_id, target: peer.id(), ready });
        if is_ready.await.is_err() {
            tracing::debug!(%region_id, store_id = %peer.store_id(), "the target of a leader transfer is not ready");
            return;
        }
        let handover_since = ctx.registry.get(region_id).map(|handle| handle.applied_index());
        let handover = match begin(&ctx, &region).await {
            Ok(handover) => handover,
            Err(error) if error.epoch_not_match.is_some() || error.stale_command.is_some() => return,
            // A store that cannot write must still be able to give up its leadership.
            Err(error) => {
                tracing::debug!(%region_id, ?error, "transferring the leadership without its in-memory state");
                None
            }
        };
        let _ =
            ctx.store_sender(region_id).send(StoreMsg::TransferLeader { region_id, peer, handover_since });
        if let Some(handover) = handover {
            end(&ctx, &region, handover).await;
        }
    })
}

/// Starts merging `region` into `target`. The task returns the region once it has stopped accepting writes.
pub(crate) fn spawn_merge(
    ctx: Arc<StoreContext>,
    region: Arc<metapb::Region>,
    target: metapb::Region,
) -> tokio::task::JoinHandle<RegionResult<metapb::Region>> {
    tokio::spawn(async move {
        let handover = begin(&ctx, &region).await?;
        let region_id = region.id();
        let epoch = region.region_epoch;
        let (tx, rx) = oneshot::channel();
        let callback = Box::new(move |result| drop(tx.send(result)));
        let _ =
            ctx.store_sender(region_id).send(StoreMsg::PrepareMerge { region_id, epoch, target, callback });
        let prepared = rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")));
        if let Some(handover) = handover {
            end(&ctx, &region, handover).await;
        }
        prepared?.into_iter().next().ok_or_else(|| region_error::other("no region"))
    })
}

/// Freezes and replicates the in-memory state. A returned handover must be passed to [`end`].
async fn begin(ctx: &StoreContext, region: &metapb::Region) -> RegionResult<Option<Handover>> {
    let context = leader_context(region, ctx.store_id);
    let preparing = ctx.observers.read().iter().find_map(|observer| observer.prepare_handover(&context));
    let Some(preparing) = preparing else { return Ok(None) };
    let handover = preparing.await?;
    if handover.state.is_empty() {
        return Ok(Some(handover));
    }
    let entry = command::encode_handover(version(region), &handover.state);
    match propose(ctx, region, handover.term, entry).await {
        Some(Ok(())) => Ok(Some(handover)),
        failure => {
            // The entry may be in the log nevertheless.
            end(ctx, region, handover).await;
            Err(failure
                .and_then(Result::err)
                .unwrap_or_else(|| region_error::undetermined("the store is stopping")))
        }
    }
}

/// Waits until the state cannot be inherited any more, or belongs to another leader, and then unfreezes it.
/// Raft drops proposals during a transfer, so an entry that is applied also shows that the transfer has
/// failed.
async fn end(ctx: &StoreContext, region: &metapb::Region, handover: Handover) {
    let is_unchanged = || {
        let current = ctx.registry.get(region.id()).map(|handle| handle.delegate());
        current.is_some_and(|current| {
            current.is_leader && current.term == handover.term && version(&current.region) == version(region)
        })
    };
    let mut interval = POLL_INTERVAL_MIN;
    while is_unchanged() {
        let entry = if handover.state.is_empty() {
            command::encode_write(version(region), &WriteData::default())
        } else {
            command::encode_handover(version(region), &[])
        };
        if !matches!(propose(ctx, region, handover.term, entry).await, Some(Err(_))) {
            break;
        }
        tokio::time::sleep(interval).await;
        interval = (interval * 2).min(POLL_INTERVAL_MAX);
    }
    drop(handover.guard);
}

/// Proposes an entry and waits until it is applied. Returns `None` if the store is stopping.
async fn propose(
    ctx: &StoreContext,
    region: &metapb::Region,
    term: u64,
    data: Vec<u8>,
) -> Option<RegionResult<()>> {
    let (tx, rx) = oneshot::channel();
    let callback = Callback::Write(Box::new(move |result| drop(tx.send(result))));
    let _ = ctx.store_sender(region.id()).send(StoreMsg::Propose {
        region_id: region.id(),
        term,
        data,
        callback,
    });
    rx.await.ok()
}

fn version(region: &metapb::Region) -> u64 {
    region.region_epoch.unwrap_or_default().version
}
