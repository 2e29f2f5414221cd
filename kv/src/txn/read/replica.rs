//! Follower reads.
//!
//! The follower sends a `ReadIndex` request to its leader, which prepares as for a local read: it raises
//! `max_ts` so that later commits are ordered after the read, waits for in-flight writes, and confirms its
//! leadership. Everything that the read must see is then applied on the leader. The follower waits until it
//! has applied the same index and reads its own data.

use std::time::Duration;

use bytes::Bytes;
use rutile_proto::errorpb;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::{self, Context, KeyRange, ReadIndexRequest, ReadIndexResponse};

use super::encoded_bound;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::raftstore::{PeerStatus, RegionSnapshot, region_error};
use crate::txn::error::{Error, Result};
use crate::txn::scheduler::Scheduler;

/// Maximum time that a follower may take to catch up before the read is redirected.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the request to the leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(1500);

/// The keys that a read accesses.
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

impl Scheduler {
    /// Returns a snapshot for a read at `options.ts`: a stale, follower or leader read, depending on the
    /// request and this peer's role.
    ///
    /// # Errors
    ///
    /// Fails on a region error, if an in-flight lock blocks the read, or if the peer's data is not recent
    /// enough.
    pub async fn read_snapshot(
        &self,
        ctx: &Context,
        options: &ReadOptions,
        scope: ReadScope<'_>,
    ) -> Result<RegionSnapshot> {
        if (ctx.stale_read || ctx.replica_read) && self.raft().is_stalled() {
            return Err(region_error::server_is_busy("the store's disk does not respond").into());
        }
        if ctx.stale_read {
            return self.stale_snapshot(ctx, options.ts);
        }
        if ctx.replica_read
            && let Some(state) = self.raft().peer_status(ctx.region_id())
            && !state.is_leader
        {
            return self.replica_snapshot(ctx, options, &scope, &state).await;
        }
        self.begin_scoped_read(options, scope).await?;
        self.snapshot(ctx).await
    }

    /// Performs the leader's checks before a read; see `Scheduler::begin_read`.
    pub(in crate::txn) async fn begin_scoped_read(
        &self,
        options: &ReadOptions,
        scope: ReadScope<'_>,
    ) -> Result<()> {
        match scope {
            ReadScope::Keys(keys) => self.begin_read(keys, options).await,
            ReadScope::Range(start, end) => {
                self.begin_range_read(&encoded_bound(start), &encoded_bound(end), options).await
            }
        }
    }

    async fn replica_snapshot(
        &self,
        ctx: &Context,
        options: &ReadOptions,
        scope: &ReadScope<'_>,
        state: &PeerStatus,
    ) -> Result<RegionSnapshot> {
        let region_id = ctx.region_id();
        // Reject invalid requests before contacting the leader.
        self.raft().check(ctx)?;
        let leader = state.leader.ok_or_else(|| region_error::not_leader(region_id, None))?;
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
            self.store_rpc().ok_or_else(|| not_ready(region_id, "no connection to the leader"))?;
        let result =
            tokio::time::timeout(READ_INDEX_TIMEOUT, store_rpc.read_index(leader.store_id(), request)).await;
        let response = match result {
            Ok(Ok(reply)) => reply,
            failed => {
                let reason = failed.map_or_else(|_| "timed out".to_owned(), |f| f.err().unwrap_or_default());
                // The leader may be down. Trigger a `not_leader` rejection, which wakes a hibernating peer.
                let _ = self.raft().check(&Context { replica_read: false, ..ctx.clone() });
                return Err(not_ready(region_id, format!("the leader is not responding: {reason}")));
            }
        };
        if let Some(error) = response.region_error {
            return Err(error.into());
        }
        if let Some(lock) = response.locked {
            return Err(Error::locked(lock));
        }
        let caught_up = self.raft().await_applied(region_id, response.read_index);
        match tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await {
            Ok(result) => result?,
            Err(_) => return Err(not_ready(region_id, "this peer lags behind")),
        }
        Ok(self.raft().local_snapshot(ctx)?)
    }

    /// On the leader: returns the index that a follower must apply before serving a read.
    ///
    /// # Errors
    ///
    /// Fails on a region error or if the read timestamp is rejected. A blocking lock is returned in the
    /// response.
    pub async fn read_index(&self, req: &ReadIndexRequest) -> Result<ReadIndexResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let ctx = Context { replica_read: false, stale_read: false, ..ctx };
        if req.start_ts > 0 {
            let options = ReadOptions::from_context(&ctx, Timestamp(req.start_ts));
            // Update `max_ts` and check locks for all ranges before reading the index.
            for range in &req.ranges {
                let ready = match only_key(range) {
                    Some(key) => self.begin_read(&[key], &options).await,
                    None => {
                        let (start, end) = (encoded_bound(&range.start_key), encoded_bound(&range.end_key));
                        self.begin_range_read(&start, &end, &options).await
                    }
                };
                if let Err(error) = ready {
                    let Some(lock) = error.lock_info() else { return Err(error) };
                    let locked = Some(kvrpcpb::LockInfo::clone(lock));
                    return Ok(ReadIndexResponse { locked, ..ReadIndexResponse::default() });
                }
            }
        }
        let snapshot = self.snapshot(&ctx).await?;
        let region_id = snapshot.region().id();
        let state = self.raft().peer_status(region_id);
        let state = state.ok_or_else(|| region_error::region_not_found(region_id))?;
        Ok(ReadIndexResponse { read_index: state.applied_index, ..ReadIndexResponse::default() })
    }
}
