//! Replica reads: consistent reads from a follower.
//!
//! The leader prepares as for a local read: it raises `max_ts` so that later commits are ordered after the
//! read, waits for in-flight writes, and confirms its leadership. Everything that the read must see is then
//! applied on the leader, as a version or as a lock. The follower waits until it has applied the same index,
//! the *read index*, and reads its own data.
//!
//! Rutile's client obtains read indexes for whole regions (`BatchReadIndex`), and passes them with all reads
//! of a snapshot. For a read without one, as from TiKV's clients, the follower asks its leader (`ReadIndex`).
//! A read of the latest version is redirected to the leader.

use std::time::Duration;

use bytes::Bytes;
use rutile_kv_raftstore::{PeerStatus, RegionSnapshot, region_error};
use rutile_proto::errorpb;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::{
    self, BatchReadIndexRequest, BatchReadIndexResponse, Context, KeyRange, ReadIndexRequest,
    ReadIndexResponse, RegionReadIndex,
};
use rutile_proto::liveness::STALL_SUSPECTED;

use super::{EncodedScope, begin_read, encoded_bound, try_begin_read};
use crate::error::{Error, Result};
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Maximum time that a follower may take to catch up before the read is redirected.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the request to the leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time for which one region may hold up the response to a `BatchReadIndex` request.
const REGION_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys that a read accesses.
#[derive(Clone, Copy)]
pub enum ReadScope<'a> {
    /// Individual keys.
    Keys(&'a [Key]),
    /// The raw key range `[start, end)`; an empty end means unbounded.
    Range(&'a Bytes, &'a Bytes),
}

impl ReadScope<'_> {
    fn ranges(&self) -> Vec<KeyRange> {
        match self {
            ReadScope::Keys(keys) => keys.iter().map(|key| point(key.raw())).collect(),
            ReadScope::Range(start, end) => {
                vec![KeyRange { start_key: (*start).clone(), end_key: (*end).clone() }]
            }
        }
    }
}

fn point(key: &Bytes) -> KeyRange {
    KeyRange { start_key: key.clone(), end_key: [&key[..], &[0]].concat().into() }
}

/// Returns the key if the range contains exactly one.
fn only_key(range: &KeyRange) -> Option<Key> {
    let is_point = range.end_key.strip_suffix(&[0]).is_some_and(|key| *key == range.start_key[..]);
    is_point.then(|| Key::from_raw(&range.start_key))
}

fn not_ready(region_id: RegionId, reason: impl Into<String>) -> Error {
    let reason = reason.into();
    let read_index_not_ready =
        Some(errorpb::ReadIndexNotReady { reason: reason.clone(), region_id: region_id.get() });
    errorpb::Error { message: reason, read_index_not_ready, ..errorpb::Error::default() }.into()
}

/// Returns a snapshot for a read at `options.ts`: a stale, follower or leader read, depending on the
/// request and this peer's role.
///
/// # Errors
///
/// Fails on a region error, if an in-flight lock blocks the read, or if the peer's data is not recent
/// enough.
pub async fn read_snapshot(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    scope: ReadScope<'_>,
) -> Result<RegionSnapshot> {
    match try_read_snapshot(scheduler, ctx, options, scope) {
        Err(Error::MustWait) => {}
        result => return result,
    }
    if let Some(read_index) = &ctx.read_index {
        catch_up(scheduler, read_index.region_id(), read_index.index, read_index.term).await?;
        return Ok(scheduler.raft().local_snapshot(ctx)?);
    }
    if let Some(state) = follower_status(scheduler, ctx) {
        return Box::pin(replica_snapshot(scheduler, ctx, options, &scope, &state)).await;
    }
    match scope {
        ReadScope::Keys(keys) => begin_read(scheduler, EncodedScope::Keys(keys), options).await?,
        ReadScope::Range(start, end) => {
            let lower = encoded_bound(start);
            let upper = encoded_bound(end);
            begin_read(scheduler, EncodedScope::Range(&lower, &upper), options).await?;
        }
    }
    scheduler.snapshot(ctx).await
}

/// Like [`read_snapshot`], but fails with `MustWait` instead of waiting.
pub(crate) fn try_read_snapshot(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    scope: ReadScope<'_>,
) -> Result<RegionSnapshot> {
    if (ctx.stale_read || ctx.replica_read) && scheduler.raft().is_stalled() {
        return Err(region_error::server_is_busy("the store's disk does not respond").into());
    }
    if ctx.stale_read {
        return scheduler.resolver().stale_snapshot(ctx, options.ts);
    }
    if ctx.read_index.is_none() && follower_status(scheduler, ctx).is_some() {
        return Err(Error::MustWait);
    }
    try_order_read(scheduler, ctx, options, scope)?;
    match ctx.read_index {
        Some(_) => Ok(scheduler.raft().local_snapshot(ctx)?),
        None => scheduler.try_snapshot(ctx),
    }
}

/// Returns the status of the local peer, if the request is a replica read and that peer is not the leader.
fn follower_status(scheduler: &Scheduler, ctx: &Context) -> Option<PeerStatus> {
    if !ctx.replica_read {
        return None;
    }
    scheduler.raft().peer_status(ctx.region_id()).filter(|state| !state.is_leader)
}

/// Checks that this peer has applied all that a read must see, and fails with `MustWait` otherwise. A read
/// without a read index must be served by the leader. The caller must validate the request's epoch
/// afterwards.
pub(crate) fn try_order_read(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    scope: ReadScope<'_>,
) -> Result<()> {
    let Some(read_index) = &ctx.read_index else {
        return match scope {
            ReadScope::Keys(keys) => try_begin_read(scheduler, EncodedScope::Keys(keys), options),
            ReadScope::Range(start, end) => try_begin_read(
                scheduler,
                EncodedScope::Range(&encoded_bound(start), &encoded_bound(end)),
                options,
            ),
        };
    };
    let covers_read = read_index.region_id == ctx.region_id
        && read_index.epoch_version == ctx.region_epoch.unwrap_or_default().version
        && options.ts.0 <= read_index.ts;
    if !covers_read {
        return Err(not_ready(ctx.region_id(), "the read index does not cover the read"));
    }
    check_applied(scheduler, read_index.region_id(), read_index.index)
}

/// Fails with `MustWait` unless the local peer of a region has applied a read index.
fn check_applied(scheduler: &Scheduler, region_id: RegionId, index: u64) -> Result<()> {
    if scheduler.raft().stalled_for() >= STALL_SUSPECTED {
        return Err(region_error::server_is_busy("the store's disk does not respond").into());
    }
    match scheduler.raft().peer_status(region_id) {
        Some(state) if state.applied_index >= index => Ok(()),
        _ => Err(Error::MustWait),
    }
}

/// Waits until the local peer of a region has applied a read index, whose entry has `term`.
///
/// # Errors
///
/// Fails with a region error if there is no such peer, it lags behind, or the store's disk seems to hang.
pub async fn catch_up(scheduler: &Scheduler, region_id: RegionId, index: u64, term: u64) -> Result<()> {
    match check_applied(scheduler, region_id, index) {
        Err(Error::MustWait) => {}
        result => return result,
    }
    let caught_up = scheduler.raft().catch_up(region_id, index, term);
    match Box::pin(tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(not_ready(region_id, "this peer lags behind")),
    }
}

/// Returns a follower's snapshot for a read that has no read index.
async fn replica_snapshot(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    scope: &ReadScope<'_>,
    state: &PeerStatus,
) -> Result<RegionSnapshot> {
    let region_id = ctx.region_id();
    // Reject invalid requests before contacting the leader.
    scheduler.raft().check(ctx)?;
    let leader = state.leader.ok_or_else(|| region_error::not_leader(region_id, None))?;
    if options.ts == Timestamp::MAX {
        // It could return a write that this peer has applied before its leader, and that a later read there
        // misses.
        return Err(region_error::not_leader(region_id, Some(leader)).into());
    }
    let request = ReadIndexRequest {
        context: Some(Context {
            region_id: region_id.get(),
            region_epoch: ctx.region_epoch,
            peer: Some(leader),
            isolation_level: ctx.isolation_level,
            resolved_locks: ctx.resolved_locks.clone(),
            committed_locks: ctx.committed_locks.clone(),
            ..Context::default()
        }),
        start_ts: options.ts.0,
        ranges: scope.ranges(),
    };
    let store_rpc =
        scheduler.store_rpc().ok_or_else(|| not_ready(region_id, "no connection to the leader"))?;
    let result =
        tokio::time::timeout(READ_INDEX_TIMEOUT, store_rpc.read_index(leader.store_id(), request)).await;
    let response = match result {
        Ok(Ok(reply)) => reply,
        failed => {
            let reason = failed.map_or_else(|_| "timed out".to_owned(), |f| f.err().unwrap_or_default());
            // The leader may be down. Trigger a `not_leader` rejection, which wakes a hibernating peer.
            let _ = scheduler.raft().check(&Context { replica_read: false, ..ctx.clone() });
            return Err(not_ready(region_id, format!("the leader is not responding: {reason}")));
        }
    };
    if let Some(error) = response.region_error {
        return Err(error.into());
    }
    if let Some(lock) = response.locked {
        return Err(Error::locked(lock));
    }
    catch_up(scheduler, region_id, response.read_index, response.term).await?;
    Ok(scheduler.raft().local_snapshot(ctx)?)
}

/// On the leader: returns the index that a follower must apply before serving a read.
///
/// # Errors
///
/// Fails on a region error or if the read timestamp is rejected. A blocking lock is returned in the
/// response.
pub async fn read_index(scheduler: &Scheduler, req: &ReadIndexRequest) -> Result<ReadIndexResponse> {
    let ctx = req.context.clone().unwrap_or_default();
    let ctx = Context { replica_read: false, stale_read: false, ..ctx };
    if req.start_ts > 0 {
        let options = ReadOptions::from_context(&ctx, Timestamp(req.start_ts));
        // Update `max_ts` and check locks for all ranges before reading the index.
        for range in &req.ranges {
            let ready = match only_key(range) {
                Some(key) => begin_read(scheduler, EncodedScope::Keys(&[key]), &options).await,
                None => {
                    let start = encoded_bound(&range.start_key);
                    let end = encoded_bound(&range.end_key);
                    begin_read(scheduler, EncodedScope::Range(&start, &end), &options).await
                }
            };
            if let Err(error) = ready {
                let Some(lock) = error.lock_info() else { return Err(error) };
                let locked = Some(kvrpcpb::LockInfo::clone(lock));
                return Ok(ReadIndexResponse { locked, ..ReadIndexResponse::default() });
            }
        }
    }
    let (read_index, term) = last_applied_entry(scheduler, &ctx).await?;
    Ok(ReadIndexResponse { read_index, term, ..ReadIndexResponse::default() })
}

/// On the leader: returns read indexes for whole regions. It omits a region after any error.
pub async fn batch_read_index(scheduler: &Scheduler, req: &BatchReadIndexRequest) -> BatchReadIndexResponse {
    let mut calls = Vec::with_capacity(req.regions.len());
    for ctx in &req.regions {
        calls
            .push(tokio::time::timeout(REGION_TIMEOUT, region_read_index(scheduler, ctx, Timestamp(req.ts))));
    }
    let results = futures::future::join_all(calls).await;
    let indexes = results.into_iter().filter_map(|result| result.ok()?.ok()).collect();
    BatchReadIndexResponse { indexes, ..BatchReadIndexResponse::default() }
}

async fn region_read_index(scheduler: &Scheduler, ctx: &Context, ts: Timestamp) -> Result<RegionReadIndex> {
    if ts == Timestamp::MAX {
        return Err(Error::InvalidRequest("a read index needs a timestamp".to_owned()));
    }
    // Both this check and the snapshot require the request's epoch version, so they see the same range.
    let (region, _) = scheduler.raft().check(ctx)?;
    let options = ReadOptions::for_ts(ts);
    begin_read(scheduler, EncodedScope::Range(&region.start_key, &region.end_key), &options).await?;
    let (index, term) = last_applied_entry(scheduler, ctx).await?;
    scheduler.timestamps().check_safe_point(ts)?;
    let epoch_version = region.region_epoch.unwrap_or_default().version;
    Ok(RegionReadIndex { region_id: region.id, epoch_version, ts: ts.0, index, term })
}

/// Confirms the leadership, and returns the index and the term of the last applied entry.
async fn last_applied_entry(scheduler: &Scheduler, ctx: &Context) -> Result<(u64, u64)> {
    let snapshot = scheduler.snapshot(ctx).await?;
    let (index, term) = snapshot.applied_entry()?;
    // A follower may commit the entry by itself only if it was committed in its own term.
    if term != snapshot.term() {
        return Err(region_error::stale_command().into());
    }
    Ok((index, term))
}
