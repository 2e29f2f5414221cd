//! PD worker: sends store and region heartbeats, and executes the operator steps that PD returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt;
use raft::eraftpb::ConfChangeType;
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::RaftMessage;
use rutile_proto::{metapb, pdpb};
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::{disk, split_check};
use crate::admin::{handover, split};
use crate::api::RegionResult;
use crate::context::StoreContext;
use crate::messages::{PdEvent, StoreMsg};
use crate::metrics;
use crate::pd_client::PdClient;
use crate::registry::{RegionHandle, data_range};

/// Delay before the region heartbeat stream is opened again. Clients that wait for a stalled leader learn of
/// its successor through that stream.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Interval between the store heartbeats of a stalled store, so that a new PD leader soon knows to move
/// nothing here.
const STALL_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of region heartbeats queued for PD.
const QUEUE_MAX: usize = 1024;

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns whether PD should move leaders away from this store, and none to it.
fn is_busy(ctx: &StoreContext) -> bool {
    ctx.is_stalled() || ctx.engine.failure().is_some() || ctx.disk.is_slow() || !ctx.disk.has_space(false)
}

/// Sends store heartbeats periodically, when the broken replicas or [`is_busy`] change, and more often from
/// the start of a stall to its end.
pub(super) async fn store_heartbeats(ctx: Arc<StoreContext>, pd: Arc<dyn PdClient>, start_time_s: u32) {
    let mut ticks = tokio::time::interval(ctx.config.store_heartbeat_interval.0);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last = now_s();
    let mut reported = FlowTotals::default();
    let mut was_stalled = false;
    let mut was_busy = false;
    loop {
        let is_due = tokio::time::timeout(STALL_REPORT_INTERVAL, ticks.tick()).await.is_ok();
        let has_changed = ctx.repair.take_change() || is_busy(&ctx) != was_busy;
        if !is_due && !has_changed && !was_stalled && !ctx.is_stalled() {
            continue;
        }
        let now = now_s();
        let totals = FlowTotals::collect(&ctx);
        let mut stats = store_stats(&ctx, start_time_s, last, now);
        was_stalled = stats.is_stalled;
        was_busy = stats.is_busy;
        // The totals can decrease when a peer is removed.
        stats.bytes_written = totals.written.0.saturating_sub(reported.written.0);
        stats.keys_written = totals.written.1.saturating_sub(reported.written.1);
        stats.bytes_read = totals.read.0.saturating_sub(reported.read.0);
        stats.keys_read = totals.read.1.saturating_sub(reported.read.1);
        last = now;
        reported = totals;
        if let Err(error) = pd.store_heartbeat(stats).await {
            tracing::warn!(%error, "store heartbeat failed");
        }
    }
}

/// Total bytes and keys across all peers of a store.
#[derive(Default)]
struct FlowTotals {
    written: (u64, u64),
    read: (u64, u64),
}

impl FlowTotals {
    fn collect(ctx: &StoreContext) -> Self {
        let sum = |(b, k): (u64, u64), (bytes, keys): (u64, u64)| (b + bytes, k + keys);
        ctx.registry.all().iter().fold(FlowTotals::default(), |totals, handle| FlowTotals {
            written: sum(totals.written, handle.flow.written.total()),
            read: sum(totals.read, handle.flow.read.total()),
        })
    }
}

fn store_stats(ctx: &StoreContext, start_time: u32, from: u64, to: u64) -> pdpb::StoreStats {
    let handles = ctx.registry.all();
    let leaders = handles.iter().filter(|h| h.delegate().is_leader).count();
    let label = [ctx.store_id.to_string()];
    metrics::REGIONS.with_label_values(&label).set(handles.len() as i64);
    metrics::LEADERS.with_label_values(&label).set(leaders as i64);
    metrics::RAFT_LOG_BYTES.with_label_values(&label).set(ctx.raft_log.used_size_bytes() as i64);
    let broken_peers = ctx.repair.broken();
    metrics::BROKEN_REPLICAS.with_label_values(&label).set(broken_peers.len() as i64);
    pdpb::StoreStats {
        store_id: ctx.store_id.get(),
        capacity: disk::capacity_bytes(ctx),
        available: ctx.disk.usable_bytes(),
        is_busy: is_busy(ctx),
        is_stalled: ctx.is_stalled(),
        broken_peers,
        region_count: handles.len() as u32,
        start_time,
        used_size: ctx.engine.used_size_bytes() + ctx.raft_log.used_size_bytes(),
        interval: Some(pdpb::TimeInterval { start_timestamp: from, end_timestamp: to }),
        ..Default::default()
    }
}

/// Sends region heartbeats and split reports, and executes PD's responses.
pub(super) async fn region_heartbeats(
    ctx: Arc<StoreContext>,
    pd: Arc<dyn PdClient>,
    mut events: UnboundedReceiver<PdEvent>,
) {
    let mut is_reported = false;
    loop {
        let (tx, rx) = mpsc::channel(QUEUE_MAX);
        match pd.region_heartbeats(rx).await {
            Ok(responses) => {
                is_reported = false;
                run_stream(&ctx, &pd, &mut events, tx, responses).await;
            }
            Err(_) if is_reported => {}
            Err(error) => {
                is_reported = true;
                tracing::warn!(%error, "failed to open the region heartbeat stream");
            }
        }
        if events.is_closed() {
            return;
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

type HeartbeatResponses =
    futures::stream::BoxStream<'static, crate::pd_client::Result<pdpb::RegionHeartbeatResponse>>;

/// Runs one heartbeat stream, starting with a heartbeat for every locally led region.
///
/// Responses are read while heartbeats wait for queue space, because PD may not accept more heartbeats until
/// its responses are consumed.
async fn run_stream(
    ctx: &Arc<StoreContext>,
    pd: &Arc<dyn PdClient>,
    events: &mut UnboundedReceiver<PdEvent>,
    tx: mpsc::Sender<pdpb::RegionHeartbeatRequest>,
    mut responses: HeartbeatResponses,
) {
    let mut ticks = tokio::time::interval(ctx.config.region_heartbeat_interval.0);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut due = DueHeartbeats::default();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                due.regions.extend(ctx.registry.all().iter().map(|handle| handle.delegate().region.id()));
            }
            permit = tx.reserve(), if !due.regions.is_empty() => {
                let Ok(permit) = permit else { return };
                let handle = due.next().and_then(|region_id| ctx.registry.get(region_id));
                if let Some(heartbeat) = handle.and_then(|handle| heartbeat(ctx, &handle)) {
                    permit.send(heartbeat);
                }
            }
            event = events.recv() => match event {
                Some(PdEvent::Heartbeat { region_id }) => drop(due.regions.insert(region_id)),
                Some(PdEvent::Split { regions }) => {
                    let regions = regions.iter().map(|r| (**r).clone()).collect();
                    if let Err(error) = pd.report_batch_split(regions).await {
                        tracing::info!(%error, "failed to report the split; heartbeats will report it");
                    }
                }
                Some(PdEvent::ValidatePeer { region_id, peer }) => {
                let ctx = Arc::clone(ctx);
                let pd = Arc::clone(pd);
                tokio::spawn(async move { validate_peer(&ctx, &*pd, region_id, peer).await });
            }
                None => return,
            },
            response = responses.next() => match response {
                Some(Ok(reply)) if requests_heartbeat(&reply) => drop(due.regions.insert(reply.region_id())),
                Some(Ok(response)) => execute_step(ctx, pd, response),
                Some(Err(error)) => {
                    tracing::warn!(%error, "the region heartbeat stream failed");
                    return;
                }
                None => return,
            },
        }
    }
}

/// The set of regions that are due for a heartbeat.
#[derive(Default)]
struct DueHeartbeats {
    regions: BTreeSet<RegionId>,
    last: RegionId,
}

impl DueHeartbeats {
    /// Takes the next region in round-robin order.
    fn next(&mut self) -> Option<RegionId> {
        let later = self.regions.range(RegionId(self.last.get().saturating_add(1))..).next();
        self.last = later.or(self.regions.first()).copied()?;
        self.regions.take(&self.last)
    }
}

/// Estimates a region's size. The counters restart at zero after a restart, split or snapshot, so the SST
/// estimate is a lower bound.
fn size_bytes(ctx: &StoreContext, handle: &RegionHandle, region: &metapb::Region) -> u64 {
    let counted =
        handle.approximate_size.load(Ordering::Relaxed) + handle.unchecked_bytes.load(Ordering::Relaxed);
    let (start, end) = data_range(region);
    counted.max(ctx.engine.approximate_size_bytes(&start, &end))
}

/// Builds the heartbeat of a region, if this store leads it.
fn heartbeat(ctx: &StoreContext, handle: &RegionHandle) -> Option<pdpb::RegionHeartbeatRequest> {
    let delegate = handle.delegate();
    let load = handle.flow.unreported_load.lock().take();
    if !delegate.is_leader {
        return None;
    }
    let version = delegate.region.region_epoch.unwrap_or_default().version;
    let followers = handle.followers.lock().clone();
    let (bytes_written, keys_written) = handle.flow.written.take();
    let (bytes_read, keys_read) = handle.flow.read.take();
    let now = ctx.clock.now();
    let down = |(peer, since): (metapb::Peer, Duration)| pdpb::PeerStats {
        peer: Some(peer),
        down_seconds: now.saturating_sub(since).as_secs(),
    };
    Some(pdpb::RegionHeartbeatRequest {
        region: Some((*delegate.region).clone()),
        leader: delegate.region.peers.iter().find(|p| p.store_id() == ctx.store_id).copied(),
        bytes_written,
        keys_written,
        bytes_read,
        keys_read,
        approximate_size: size_bytes(ctx, handle, &delegate.region),
        term: delegate.term,
        load: load.filter(|(measured_at, _)| *measured_at == version).map(|(_, load)| *load),
        pending_peers: followers.pending,
        down_peers: followers.down.into_iter().map(down).collect(),
        ..Default::default()
    })
}

/// Returns whether a response has no operator step, which requests an immediate heartbeat.
fn requests_heartbeat(response: &pdpb::RegionHeartbeatResponse) -> bool {
    response.region_id() != RegionId::UNSET
        && response.header.as_ref().is_none_or(|header| header.error.is_none())
        && response.change_peer.is_none()
        && response.change_peer_v2.is_none()
        && response.transfer_leader.is_none()
        && response.merge.is_none()
        && response.split_region.is_none()
}

/// Executes one operator step, if the region's leader and epoch still match.
fn execute_step(
    ctx: &Arc<StoreContext>,
    pd: &Arc<dyn PdClient>,
    mut response: pdpb::RegionHeartbeatResponse,
) {
    let Some(handle) = ctx.registry.get(response.region_id()) else { return };
    let delegate = handle.delegate();
    if !delegate.is_leader || response.region_epoch != delegate.region.region_epoch {
        return;
    }
    if let Some(peer) = response.transfer_leader.as_ref().and_then(|t| t.peer) {
        handover::spawn_transfer(Arc::clone(ctx), Arc::clone(&delegate.region), peer);
    } else if let Some(step) = response.split_region.clone() {
        let ctx = Arc::clone(ctx);
        let pd = Arc::clone(pd);
        tokio::spawn(async move {
            let keys =
                if step.keys.is_empty() { midpoint_keys(&ctx, &delegate.region).await } else { step.keys };
            if let Err(error) = split::split(&ctx, &*pd, &delegate, keys).await {
                tracing::info!(region_id = %delegate.region.id(), ?error, "the requested split failed");
            }
        });
    } else if let Some(changes) = conf_changes(&response) {
        let region_id = response.region_id();
        let epoch = response.region_epoch;
        // PD's knowledge of the other voters is seconds old.
        if let [(ConfChangeType::RemoveNode, voter)] = changes[..]
            && delegate.region.peers.iter().any(|p| p.id == voter.id && p.role() == metapb::PeerRole::Voter)
        {
            let _ = ctx.store_sender(region_id).send(StoreMsg::RemoveVoter { region_id, epoch, voter });
            return;
        }
        let callback = Box::new(move |result: RegionResult<_>| {
            if let Err(error) = result {
                tracing::info!(%region_id, ?error, "the requested membership change failed");
            }
        });
        let _ =
            ctx.store_sender(region_id).send(StoreMsg::ChangePeers { region_id, epoch, changes, callback });
    } else if let Some(target) = response.merge.take().and_then(|m| m.target) {
        let merge = handover::spawn_merge(Arc::clone(ctx), Arc::clone(&delegate.region), target);
        tokio::spawn(async move {
            if let Ok(Err(error)) = merge.await {
                tracing::info!(region_id = %delegate.region.id(), ?error, "the requested merge failed to start");
            }
        });
    }
}

/// Finds the midpoint of a region, for a split request without keys.
async fn midpoint_keys(ctx: &Arc<StoreContext>, region: &Arc<metapb::Region>) -> Vec<Bytes> {
    let ctx = Arc::clone(ctx);
    let region = Arc::clone(region);
    let midpoint = tokio::task::spawn_blocking(move || split_check::midpoint(&ctx, &region)).await;
    midpoint.ok().and_then(Result::ok).flatten().into_iter().collect()
}

/// Returns the membership change in a response, or `None` if there is none or it is invalid.
fn conf_changes(response: &pdpb::RegionHeartbeatResponse) -> Option<Vec<(ConfChangeType, metapb::Peer)>> {
    let changes = match (&response.change_peer, &response.change_peer_v2) {
        (Some(change), _) => std::slice::from_ref(change),
        (None, Some(joint)) => &joint.changes[..],
        (None, None) => return None,
    };
    let change = |c: &pdpb::ChangePeer| {
        let kind = match c.change_type {
            0 => ConfChangeType::AddNode,
            1 => ConfChangeType::RemoveNode,
            2 => ConfChangeType::AddLearnerNode,
            _ => return None,
        };
        Some((kind, c.peer?))
    };
    changes.iter().map(change).collect()
}

/// Destroys a peer that, according to PD, is no longer a member of its region.
async fn validate_peer(ctx: &StoreContext, pd: &dyn PdClient, region_id: RegionId, peer: metapb::Peer) {
    let Ok(Some((region, _))) = pd.get_region_by_id(region_id).await else { return };
    if let Some(tombstone) = tombstone_message(&region, peer) {
        let _ = ctx.store_sender(region_id).send(StoreMsg::Raft(Box::new(tombstone), None));
    }
}

/// Returns a tombstone message for `peer` if it is not a member of `region`.
pub fn tombstone_message(region: &metapb::Region, peer: metapb::Peer) -> Option<RaftMessage> {
    region.peers.iter().all(|p| p.id() != peer.id()).then(|| RaftMessage {
        region_id: region.id,
        from_peer: Some(peer),
        to_peer: Some(peer),
        region_epoch: region.region_epoch,
        is_tombstone: true,
        ..Default::default()
    })
}
