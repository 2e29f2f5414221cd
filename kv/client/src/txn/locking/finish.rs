//! The commit of a transaction that holds locks, but has written nothing.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::update_locks_request::Action;

use super::fallback;
use crate::error::Result;
use crate::txn::lock_owner::{LockOwner, Update};
use crate::txn::state::HeldLocks;

/// Validates and releases all locks of a transaction that has written nothing. The writers that have waited
/// for these locks must commit after everything that the transaction has read. `seen_ts` is an upper bound of
/// the versions that it has read. Without it, a fresh timestamp serves as the bound.
///
/// # Errors
///
/// Fails with `LockLost`, or if a region stays unavailable.
pub(crate) async fn finish_without_writes(
    owner: &LockOwner,
    held: HeldLocks,
    seen_ts: Option<Timestamp>,
) -> Result<()> {
    if !owner.uses_range_locks {
        let valid = Box::pin(fallback::validate_keys(owner, &held)).await;
        return valid.and(held.release_all(owner).await);
    }
    let commit_ts = match seen_ts {
        Some(ts) => Ok(ts),
        None => owner.core.cluster.timestamp().await,
    };
    let commit_ts = match commit_ts {
        Ok(ts) => ts,
        Err(error) => return held.release_all(owner).await.and(Err(error)),
    };
    let grant = |key: &[u8]| held.grant(key);
    let update = Update { grant: Some(&grant), ..Update::new(Action::ValidateAndRelease, commit_ts) };
    let valid = if held.keys().is_spilled() {
        held.apply_in_pages(owner, update).await
    } else {
        owner.apply(update, held.certain()).await
    };
    valid.and(owner.release(held.uncertain.clone()).await)
}
