//! The `KvUpdateLocks` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::{UpdateLocksRequest, UpdateLocksResponse};

use super::keys;
use crate::actions::pessimistic_rollback::release_key;
use crate::actions::validate_locks::{validate_key, validate_pending_versions};
use crate::error::{Error, Result};
use crate::mvcc::txn::MvccTxn;
use crate::scheduler::Scheduler;
use crate::scheduler::locking::RangeLocks;

/// Releases, validates, renews or evicts a transaction's key locks and range locks in one region.
///
/// # Errors
///
/// Fails with `LockLost` if the validation fails, or on a region or storage error.
pub fn update_locks<'a>(
    scheduler: &'a Scheduler,
    req: &'a UpdateLocksRequest,
) -> BoxFuture<'a, Result<UpdateLocksResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        let action = Action::try_from(req.action).map_err(|e| Error::InvalidRequest(e.to_string()))?;
        let keys = keys(&req.keys);
        let ranges = RangeLocks::new(start_ts, &req.range_locks);
        // Whatever is written after this request commits later, even if the locks are gone by then.
        scheduler.timestamps().observe_ts(Timestamp(req.commit_version)).await?;
        let mut latched = scheduler.start_with_range_locks(&ctx, keys.iter(), None, &ranges).await?;
        validate_pending_versions(&mut latched.reader, &req.pending_versions, start_ts, |key| {
            keys.contains(key)
        })?;
        let mut validation = Ok(());
        if matches!(action, Action::Validate | Action::ValidateAndRelease) {
            let grant = |index: usize| GrantId(req.grants.get(index).copied().unwrap_or_default());
            let validate = |(index, key)| validate_key(&latched.reader, key, start_ts, grant(index));
            validation =
                ranges.validate(&latched).and_then(|()| keys.iter().enumerate().try_for_each(validate));
        }
        let mut txn = MvccTxn::new();
        match action {
            Action::Release | Action::ValidateAndRelease => {
                for key in &keys {
                    release_key(&mut txn, &latched.reader, key, start_ts)?;
                }
                scheduler.range_locks().cancel_waits(&keys, &ranges);
                latched.release_on_finish(ranges);
            }
            Action::Renew => latched.reader.memory().renew_ranges(start_ts, req.lock_ttl, ranges.ids()),
            Action::Evict => scheduler.range_locks().evict_ranges(latched.reader.memory(), start_ts),
            Action::Validate => {}
        }
        latched.reader.memory().check_current()?;
        scheduler.finish(&ctx, latched, txn, None).await?;
        validation.map(|()| UpdateLocksResponse::default())
    })
}
