//! The `KVPessimisticRollback` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{PessimisticRollbackRequest, PessimisticRollbackResponse};

use super::keys;
use crate::txn::actions::pessimistic_rollback::pessimistic_rollback;
use crate::txn::error::Result;
use crate::txn::scheduler::Scheduler;

impl Scheduler {
    /// Releases the transaction's pessimistic locks on `keys`, or all of them in the region if no keys are
    /// given.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error.
    pub async fn pessimistic_rollback(
        &self,
        req: &PessimisticRollbackRequest,
    ) -> Result<PessimisticRollbackResponse> {
        self.pessimistic_rollback_where(req, |_| true).await
    }

    /// Like `pessimistic_rollback`, but a request for the whole region covers only the keys that pass `filter`.
    pub(crate) async fn pessimistic_rollback_where(
        &self,
        req: &PessimisticRollbackRequest,
        filter: fn(&[u8]) -> bool,
    ) -> Result<PessimisticRollbackResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let (start_ts, for_update_ts) = (Timestamp(req.start_version), Timestamp(req.for_update_ts));
        let keys = if req.keys.is_empty() {
            let reader = self.unlatched_reader(&ctx).await?;
            let locks = reader.find_locks(b"", b"", 0, |l| l.is_pessimistic() && l.start_ts == start_ts)?;
            locks.into_iter().map(|(key, _)| key).filter(|key| filter(key.raw())).collect()
        } else {
            keys(&req.keys)
        };
        self.run(&ctx, &keys, |txn, reader| {
            keys.iter().try_for_each(|key| pessimistic_rollback(txn, reader, key, start_ts, for_update_ts))
        })
        .await?;
        Ok(PessimisticRollbackResponse::default())
    }
}
