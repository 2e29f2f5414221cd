//! The `KVPessimisticRollback` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, PessimisticRollbackRequest, PessimisticRollbackResponse};

use super::keys;
use crate::actions::pessimistic_rollback::pessimistic_rollback;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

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
    pub async fn pessimistic_rollback_where(
        &self,
        req: &PessimisticRollbackRequest,
        filter: fn(&[u8]) -> bool,
    ) -> Result<PessimisticRollbackResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        let for_update_ts = Timestamp(req.for_update_ts);
        if !req.keys.is_empty() {
            self.roll_back_pessimistic_keys(&ctx, keys(&req.keys), start_ts, for_update_ts).await?;
            return Ok(PessimisticRollbackResponse::default());
        }
        let mut rest = Some(Vec::new());
        while let Some(start) = rest {
            let reader = self.unlatched_reader(&ctx).await?;
            let page = reader.lock_page(&start, |lock| lock.is_pessimistic() && lock.start_ts == start_ts)?;
            drop(reader);
            let keys: Vec<Key> =
                page.locks.into_iter().map(|(key, _)| key).filter(|key| filter(key.raw())).collect();
            self.roll_back_pessimistic_keys(&ctx, keys, start_ts, for_update_ts).await?;
            rest = page.rest;
        }
        Ok(PessimisticRollbackResponse::default())
    }

    async fn roll_back_pessimistic_keys(
        &self,
        ctx: &Context,
        keys: Vec<Key>,
        start_ts: Timestamp,
        for_update_ts: Timestamp,
    ) -> Result<()> {
        self.run(ctx, &keys, |txn, reader| {
            keys.iter().try_for_each(|key| pessimistic_rollback(txn, reader, key, start_ts, for_update_ts))
        })
        .await
    }
}
