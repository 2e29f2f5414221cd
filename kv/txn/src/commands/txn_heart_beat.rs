//! The `KvTxnHeartBeat` command.

use std::time::Duration;

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{TxnHeartBeatRequest, TxnHeartBeatResponse};

use crate::actions;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Extends the TTL of a transaction's primary lock, and can ask readers not to push it for a moment.
///
/// # Errors
///
/// Fails with `TxnNotFound` if the primary lock is gone, or on a region error.
pub fn txn_heart_beat<'a>(
    scheduler: &'a Scheduler,
    req: &'a TxnHeartBeatRequest,
) -> BoxFuture<'a, Result<TxnHeartBeatResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let primary = Key::from_raw(&req.primary_lock);
        let start_ts = Timestamp(req.start_version);
        let min_commit_ts = Timestamp(req.min_commit_ts);
        // The latch then makes the heartbeat wait for the pushes that are already queued.
        if req.pause_pushes_ms > 0 {
            scheduler.push_pauses().start(
                start_ts,
                &req.primary_lock,
                Duration::from_millis(req.pause_pushes_ms),
            );
        }
        let ttl = req.advise_lock_ttl;
        let heartbeat = scheduler.run(&ctx, std::slice::from_ref(&primary), |txn, reader| {
            actions::txn_heart_beat::txn_heart_beat(txn, reader, &primary, start_ts, ttl, min_commit_ts)
        });
        Ok(TxnHeartBeatResponse { lock_ttl: heartbeat.await?, ..TxnHeartBeatResponse::default() })
    })
}
