//! The `KvResolveLock` command.

use std::collections::HashMap;

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, ResolveLockRequest, ResolveLockResponse};

use super::{check_commit_ts, keys};
use crate::mvcc::key::Key;
use crate::txn::actions::resolve_lock::resolve_lock;
use crate::txn::error::Result;
use crate::txn::scheduler::Scheduler;

/// Maximum number of keys resolved by one write.
const BATCH_KEYS_MAX: usize = 2048;
/// Maximum number of concurrent writes, which share disk syncs.
const BATCHES_MAX: usize = 8;

impl Scheduler {
    /// Commits or rolls back the locks of transactions whose status is known, on the given keys or in the
    /// whole region. The latter takes many writes, so a request that fails may have resolved some of the locks.
    ///
    /// # Errors
    ///
    /// Fails if a commit timestamp is invalid, or on a region or storage error.
    pub async fn resolve_lock(&self, req: &ResolveLockRequest) -> Result<ResolveLockResponse> {
        self.resolve_lock_where(req, |_| true).await
    }

    /// Like `resolve_lock`, but a request for the whole region covers only the keys that pass `filter`.
    pub(crate) async fn resolve_lock_where(
        &self,
        req: &ResolveLockRequest,
        filter: fn(&[u8]) -> bool,
    ) -> Result<ResolveLockResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let statuses: HashMap<Timestamp, Timestamp> = if req.start_version == 0 {
            req.txn_infos.iter().map(|t| (Timestamp(t.txn), Timestamp(t.status))).collect()
        } else {
            HashMap::from([(Timestamp(req.start_version), Timestamp(req.commit_version))])
        };
        for (start_ts, commit_ts) in statuses.iter().filter(|(_, commit_ts)| !commit_ts.is_zero()) {
            check_commit_ts(*start_ts, *commit_ts)?;
        }
        // As with any rollback, no later commit may use the `start_ts` as its timestamp.
        for start_ts in statuses.keys() {
            self.observe_ts(*start_ts).await?;
        }
        if !req.keys.is_empty() && req.start_version != 0 {
            let start_ts = Timestamp(req.start_version);
            let targets: Vec<_> = keys(&req.keys).into_iter().map(|key| (key, start_ts)).collect();
            self.resolve_targets(&ctx, &targets, &statuses).await?;
            return Ok(ResolveLockResponse::default());
        }
        let mut rest = Some(Vec::new());
        while let Some(start) = rest {
            let reader = self.unlatched_reader(&ctx).await?;
            let mut page = reader.lock_page(&start, |lock| statuses.contains_key(&lock.start_ts))?;
            drop(reader);
            page.locks.retain(|(key, _)| filter(key.raw()));
            self.resolve_targets(&ctx, &page.locks, &statuses).await?;
            rest = page.rest;
        }
        Ok(ResolveLockResponse::default())
    }

    async fn resolve_targets(
        &self,
        ctx: &Context,
        targets: &[(Key, Timestamp)],
        statuses: &HashMap<Timestamp, Timestamp>,
    ) -> Result<()> {
        let mut batches = targets.chunks(BATCH_KEYS_MAX);
        loop {
            let concurrent: Vec<_> = batches.by_ref().take(BATCHES_MAX).collect();
            if concurrent.is_empty() {
                return Ok(());
            }
            let mut writes = Vec::with_capacity(concurrent.len());
            for batch in concurrent {
                writes.push(self.resolve_batch(ctx, batch, statuses));
            }
            futures::future::try_join_all(writes).await?;
        }
    }

    async fn resolve_batch(
        &self,
        ctx: &Context,
        batch: &[(Key, Timestamp)],
        statuses: &HashMap<Timestamp, Timestamp>,
    ) -> Result<()> {
        let keys: Vec<Key> = batch.iter().map(|(key, _)| key.clone()).collect();
        self.run(ctx, &keys, |txn, reader| {
            batch
                .iter()
                .try_for_each(|(key, start_ts)| resolve_lock(txn, reader, key, *start_ts, statuses[start_ts]))
        })
        .await
    }
}
