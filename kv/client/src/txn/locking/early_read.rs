//! Early reads: an optimistic autocommit statement reads its first key while it waits for its start
//! timestamp.
//!
//! The read returns the newest version, but another version may be committed afterwards and still below the
//! start timestamp, where no check for write conflicts would find it. For example, the read returns the
//! version at 5, another transaction commits at 8, and the start timestamp turns out to be 10. So the exact
//! version is checked before anything depends on it:
//!
//! | Next step of the transaction | Check |
//! |---|---|
//! | A prewrite that includes the key | By the store |
//! | Another locking read | A read at the start timestamp, at the same time |
//! | Any other commit | A read at the start timestamp, beforehand |

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{Context, GetRequest, ReadVersion};

use crate::backoff::Backoff;
use crate::error::{Result, would_wait};
use crate::txn::context::TxnContext;
use crate::txn::snapshot::extract_lock;
use crate::txn::{Snapshot, TxnCore};

/// Returns the values that the keys have at the start timestamp, for a locking read of an optimistic
/// transaction.
pub(super) async fn read_optimistically(txn: &TxnContext, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
    if let [key] = keys
        && may_read_early(txn, key)
    {
        let mut start: BoxFuture<'_, Result<Timestamp>> = Box::pin(txn.start_ts());
        // If PD's leader is in this process, there is no wait to overlap.
        match start.as_mut().now_or_never() {
            Some(started) => started.map(drop)?,
            None => return Box::pin(read_early(txn, key, start)).await.map(|value| vec![value]),
        }
    }
    let Some(early) = txn.with_state(|state| state.owed.early_read.clone()) else {
        return read_at_start(txn, keys).await;
    };
    let ((), values) = Box::pin(try_join(settle_early_read(txn, &early), read_at_start(txn, keys))).await?;
    Ok(values)
}

fn may_read_early(txn: &TxnContext, key: &[u8]) -> bool {
    txn.try_start_ts().is_none()
        && !txn.options().disables_early_read
        && txn.fails_on_locks()
        && txn.uses_range_locks()
        && txn.core().private_keys_for(key).is_none()
}

async fn read_early(
    txn: &TxnContext,
    key: &Bytes,
    start: BoxFuture<'_, Result<Timestamp>>,
) -> Result<Option<Bytes>> {
    let (start_ts, (value, commit_version)) =
        try_join(start, read_newest(txn.core(), key, Timestamp::MAX)).await?;
    if commit_version > start_ts.0 {
        return Err(would_wait(key.clone(), start_ts, Timestamp::ZERO));
    }
    let read = ReadVersion { key: key.clone(), commit_version };
    let other = txn.with_state(|state| state.owed.early_read.replace(read));
    // Only one version is remembered, so a concurrent early read is checked now.
    if let Some(other) = other {
        settle_early_read(txn, &other).await?;
    }
    Ok(value)
}

/// Checks that an early read has returned the version that is visible at the start timestamp. The check is
/// then no longer owed.
///
/// # Errors
///
/// Fails with `WriteConflict` if the key has changed or is locked, or if its region stays unavailable.
pub(super) async fn settle_early_read(txn: &TxnContext, read: &ReadVersion) -> Result<()> {
    let start_ts = txn.start_ts().await?;
    let (_, commit_version) = read_newest(txn.core(), &read.key, start_ts).await?;
    if commit_version != read.commit_version {
        return Err(txn.lacks_lock(read.key.clone()));
    }
    // A concurrent early read may have replaced the owed version. That version is still unchecked, and must
    // stay.
    txn.with_state(|state| state.owed.early_read.take_if(|owed| *owed == *read));
    Ok(())
}

/// Reads keys from the snapshot of an optimistic transaction, failing with `WriteConflict` at another
/// transaction's lock if this transaction must not wait.
async fn read_at_start(txn: &TxnContext, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
    let core = txn.core();
    let start_ts = txn.lock_owner().await?.start_ts;
    let mut snapshot = Snapshot::new(Arc::clone(core), start_ts);
    if txn.fails_on_locks() {
        // Without range locks, reads cannot report locks.
        if !txn.uses_range_locks()
            && let Some(key) = keys.iter().find(|key| core.private_keys_for(key).is_none())
        {
            return Err(would_wait(key.clone(), start_ts, Timestamp::ZERO));
        }
        snapshot = snapshot.reporting_locks();
    }
    match keys {
        [key] => match snapshot.try_get(key) {
            Some(value) => Ok(vec![value]),
            None => Box::pin(snapshot.get(key)).await.map(|value| vec![value]),
        },
        _ => {
            let values = Box::pin(snapshot.batch_get(keys.to_vec())).await?;
            Ok(keys.iter().map(|key| values.get(key).cloned()).collect())
        }
    }
}

/// Returns the newest value of a key and its commit timestamp, which is zero without a value. Fails with
/// `WriteConflict` if the key is locked or has changed since `ts`.
async fn read_newest(core: &TxnCore, key: &Bytes, ts: Timestamp) -> Result<(Option<Bytes>, u64)> {
    let request = GetRequest { key: key.clone(), version: ts.0, need_commit_ts: true, ..Default::default() };
    let report_locks = |context: &mut Context| context.report_locks = true;
    let pd_key = txn_pd_key(key);
    let mut backoff = Backoff::new(Backoff::READ_MS);
    let response = core.cluster.call(&pd_key, &request, report_locks, &mut backoff).await?;
    match response.error {
        None => Ok(((!response.not_found).then_some(response.value), response.commit_ts)),
        Some(error) => Err(would_wait(key.clone(), ts, Timestamp(extract_lock(*error, ts)?.lock_version))),
    }
}
