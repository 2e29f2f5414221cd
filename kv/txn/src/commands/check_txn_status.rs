//! The `KvCheckTxnStatus` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse};

use crate::actions;
use crate::actions::check_txn_status::{CheckTxnStatus, TxnStatus};
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Returns the status of a transaction, determined from its primary key.
///
/// # Errors
///
/// Fails with `TxnNotFound` or `PrimaryMismatch`, or on a region error.
pub fn check_txn_status<'a>(
    scheduler: &'a Scheduler,
    req: &'a CheckTxnStatusRequest,
) -> BoxFuture<'a, Result<CheckTxnStatusResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let mut request = CheckTxnStatus {
            primary: Key::from_raw(&req.primary_key),
            lock_ts: Timestamp(req.lock_ts),
            caller_start_ts: Timestamp(req.caller_start_ts),
            current_ts: Timestamp(req.current_ts),
            rollback_if_not_exist: req.rollback_if_not_exist,
            force_sync_commit: req.force_sync_commit,
            resolving_pessimistic_lock: req.resolving_pessimistic_lock,
            verify_is_primary: req.verify_is_primary,
        };
        for ts in [request.lock_ts, request.caller_start_ts, request.current_ts] {
            scheduler.timestamps().observe_ts(ts).await?;
        }
        if !request.caller_start_ts.is_zero() && request.caller_start_ts != Timestamp::MAX {
            scheduler.push_pauses().wait(request.lock_ts, &req.primary_key).await;
        }
        // A stall delays heartbeats too, so no TTL expires after it. A forced check does not depend on the
        // TTL.
        if request.current_ts != Timestamp::MAX && scheduler.raft().has_stalled_lately() {
            request.current_ts = Timestamp::ZERO;
        }
        let keys = std::slice::from_ref(&request.primary);
        let status = scheduler.run(&ctx, keys, |txn, reader| {
            actions::check_txn_status::check_txn_status(
                txn,
                reader,
                &request,
                scheduler.concurrency().max_ts(),
            )
        });
        let status = status.await?;
        let mut response = CheckTxnStatusResponse::default();
        match status {
            TxnStatus::Committed(commit_ts) => response.commit_version = commit_ts.0,
            TxnStatus::RolledBack(action) => response.action = action as i32,
            TxnStatus::Locked(info, action) => {
                response.lock_ttl = info.lock_ttl;
                response.lock_info = Some(info);
                response.action = action as i32;
            }
        }
        Ok(response)
    })
}
