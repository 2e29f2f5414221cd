//! The `KvUpdateLocks` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::{UpdateLocksRequest, UpdateLocksResponse};

use super::keys;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::txn::actions::pessimistic_rollback::pessimistic_rollback;
use crate::txn::actions::validate_locks::{validate_key, validate_pending_versions};
use crate::txn::error::{Error, Result};
use crate::txn::scheduler::locking::RangeLocks;
use crate::txn::scheduler::{LatchedCommand, Scheduler};

impl Scheduler {
    /// Releases, validates or renews a transaction's key locks and range locks in one region.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost` or `BelowSafePoint` if the validation fails, or on a region or storage error.
    pub async fn update_locks(&self, req: &UpdateLocksRequest) -> Result<UpdateLocksResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        let action = Action::try_from(req.action).map_err(|e| Error::InvalidRequest(e.to_string()))?;
        let (keys, ranges) = (keys(&req.keys), RangeLocks::new(start_ts, &req.range_locks));
        let validates = matches!(action, Action::Validate | Action::ValidateAndRelease);
        if validates {
            // Whatever is written after the validation commits later, even if the locks are lost by then.
            self.observe_ts(Timestamp(req.commit_version)).await?;
        }
        let mut latched = self.start_with_range_locks(&ctx, keys.iter(), &ranges, false).await?;
        validate_pending_versions(&mut latched.reader, &req.pending_versions, start_ts, |key| {
            keys.contains(key)
        })?;
        let mut validation = Ok(());
        if validates {
            let mut lost = ranges.lost(&latched);
            if !lost.is_empty() {
                drop(latched);
                latched = self.start_with_range_locks(&ctx, keys.iter(), &ranges, true).await?;
                lost = ranges.lost(&latched);
            }
            validation = self
                .validate_lost(&latched, start_ts, &lost)
                .and_then(|()| self.validate_keys(&mut latched, start_ts, &keys));
        }
        let mut txn = MvccTxn::new();
        match action {
            Action::Release | Action::ValidateAndRelease => {
                for key in &keys {
                    pessimistic_rollback(&mut txn, &latched.reader, key, start_ts, Timestamp::MAX)?;
                }
                self.cancel_waits(&keys, &ranges);
                latched.release_on_finish(ranges);
            }
            Action::Renew => latched.reader.memory().renew_ranges(start_ts, req.lock_ttl),
            Action::Validate => {}
        }
        latched.reader.memory().check_current()?;
        self.finish(&ctx, latched, txn, None).await?;
        validation.map(|()| UpdateLocksResponse::default())
    }

    fn validate_keys(&self, latched: &mut LatchedCommand, start_ts: Timestamp, keys: &[Key]) -> Result<()> {
        for key in keys {
            if !validate_key(&mut latched.reader, key, start_ts)? {
                self.check_safe_point(start_ts)?;
            }
        }
        Ok(())
    }
}
