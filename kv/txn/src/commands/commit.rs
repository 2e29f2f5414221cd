//! The `KvCommit` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CommitRequest, CommitResponse};

use super::{check_commit_ts, keys};
use crate::actions;
use crate::actions::reader::CommandReader;
use crate::error::{Error, Result};
use crate::lock_manager::decisions::Decision;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::scheduler::Scheduler;

/// Commits all keys of the request atomically (the second phase). If lock resolution already committed them
/// at another timestamp, or the store has chosen one, the response reports it. A transaction is never
/// committed at two timestamps. The request may be [deferred](crate::scheduler::deferred_commit).
///
/// # Errors
///
/// Fails with `TxnLockNotFound`, `CommitTsExpired`, or `Committed` if the keys would get different
/// timestamps, or on a region error.
pub fn commit<'a>(scheduler: &'a Scheduler, req: &'a CommitRequest) -> BoxFuture<'a, Result<CommitResponse>> {
    boxed(|| async move {
        let committed = commit_at_allowed_ts(scheduler, req).await;
        scheduler.push_pauses().end(Timestamp(req.start_version), &req.keys);
        Ok(CommitResponse { commit_version: committed?.0, ..CommitResponse::default() })
    })
}

async fn commit_at_allowed_ts(scheduler: &Scheduler, req: &CommitRequest) -> Result<Timestamp> {
    let ctx = req.context.clone().unwrap_or_default();
    let start_ts = Timestamp(req.start_version);
    let commit_ts = Timestamp(req.commit_version);
    check_commit_ts(start_ts, commit_ts)?;
    let keys = keys(&req.keys);
    if req.may_defer && scheduler.defer_commit(&ctx, &keys, Decision { start_ts, commit_ts }).await? {
        return Ok(commit_ts);
    }
    let mut latched = scheduler.start(&ctx, keys.iter()).await?;
    let mut committed = commit_all(&mut latched.reader, &keys, start_ts, commit_ts);
    if matches!(committed, Err(Error::CommitTsExpired { .. }))
        && req.max_commit_version > req.commit_version
        && req.keys == std::slice::from_ref(&req.primary_key)
    {
        // No reader can push the lock while its key is latched. A derived timestamp would save this request,
        // but could equal another transaction's start timestamp, which only async commit is prepared for.
        let now = Box::pin(scheduler.timestamps().required_timestamp()).await?;
        if now > commit_ts && now.0 <= req.max_commit_version {
            committed = commit_all(&mut latched.reader, &keys, start_ts, now);
        }
    }
    latched.reader.memory().check_current()?;
    let (txn, commit_ts) = committed?;
    if !txn.is_empty() {
        scheduler.finish(&ctx, latched, txn, None).await?;
    }
    Ok(commit_ts)
}

/// Returns the changes that commit all `keys`, and their actual commit timestamp.
fn commit_all(
    reader: &mut CommandReader,
    keys: &[Key],
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> Result<(MvccTxn, Timestamp)> {
    let mut txn = MvccTxn::new();
    let mut committed = None;
    for key in keys {
        let actual_ts = actions::commit::commit(&mut txn, reader, key, start_ts, commit_ts)?;
        if *committed.get_or_insert(actual_ts) != actual_ts {
            return Err(Error::Committed { start_ts, commit_ts: actual_ts, key: key.raw().clone() });
        }
    }
    Ok((txn, committed.unwrap_or(commit_ts)))
}
