//! The `KvResolveLock` command.
//!
//! A request without keys finds its locks itself, a page at a time. The requests for one transaction and
//! region take turns at that, so a statement that meets the locks shares the work of their owner instead of
//! repeating it.

use std::sync::Arc;

use ahash::AHashMap;
use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CommandPri, Context, ResolveLockRequest, ResolveLockResponse};

use super::{check_commit_ts, keys};
use crate::actions;
use crate::actions::reader::LockPage;
use crate::actions::resolve_lock::resolve_found_lock;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;
use crate::scheduler::blocking::run_blocking;

/// Maximum number of keys resolved by one write.
const BATCH_KEYS_MAX: usize = 2048;
/// Maximum number of concurrent writes, which share disk syncs.
const BATCHES_MAX: usize = 8;

/// Returns the number of ascending keys from which their locks are read with one scan.
fn scan_keys_min() -> usize {
    if in_unit_tests!() { 3 } else { 256 }
}

/// The commit timestamps of transactions by their start timestamps. Zero stands for a rollback.
type Statuses = AHashMap<Timestamp, Timestamp>;

/// Commits or rolls back the locks of transactions whose status is known, on the given keys, in one page of
/// the region or in all of it. That may take many writes, so a request that fails may have resolved some of
/// the locks.
///
/// # Errors
///
/// Fails if a commit timestamp is invalid, or on a region or storage error.
pub fn resolve_lock<'a>(
    scheduler: &'a Scheduler,
    req: &'a ResolveLockRequest,
) -> BoxFuture<'a, Result<ResolveLockResponse>> {
    resolve_lock_where(scheduler, req, |_| true)
}

/// Like `resolve_lock`, but a request without keys covers only the keys that pass `filter`.
pub fn resolve_lock_where<'a>(
    scheduler: &'a Scheduler,
    req: &'a ResolveLockRequest,
    filter: fn(&[u8]) -> bool,
) -> BoxFuture<'a, Result<ResolveLockResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let statuses: Statuses = if req.start_version == 0 {
            req.txn_infos.iter().map(|t| (Timestamp(t.txn), Timestamp(t.status))).collect()
        } else {
            AHashMap::from([(Timestamp(req.start_version), Timestamp(req.commit_version))])
        };
        for (start_ts, commit_ts) in statuses.iter().filter(|(_, commit_ts)| !commit_ts.is_zero()) {
            check_commit_ts(*start_ts, *commit_ts)?;
        }
        // As with any rollback, no later commit may use the `start_ts` as its timestamp.
        for start_ts in statuses.keys() {
            scheduler.timestamps().observe_ts(*start_ts).await?;
        }
        let start_ts = Timestamp(req.start_version);
        if !req.keys.is_empty() && !start_ts.is_zero() {
            for concurrent in keys(&req.keys).chunks(BATCHES_MAX * BATCH_KEYS_MAX) {
                let mut writes = Vec::new();
                for batch in concurrent.chunks(BATCH_KEYS_MAX) {
                    writes.push(resolve_keys(scheduler, &ctx, batch, start_ts, &statuses));
                }
                futures::future::try_join_all(writes).await?;
            }
            return Ok(ResolveLockResponse::default());
        }
        let statuses = Arc::new(statuses);
        let mut start = req.page_start.as_deref().unwrap_or_default().to_vec();
        loop {
            let _turn = scheduler.resolution_turn(ctx.region_id(), start_ts).await;
            let LockPage { locks, rest } = find_page(scheduler, &ctx, start, Arc::clone(&statuses)).await?;
            // The start of the next page reveals the last key of this page, so that key must pass the filter.
            let may_stop = req.page_start.is_some() && locks.last().is_some_and(|(key, _)| filter(key.raw()));
            let mut found: Vec<Key> =
                locks.into_iter().map(|(key, _)| key).filter(|key| filter(key.raw())).collect();
            // A key may have the shared locks of several of the transactions.
            found.dedup();
            let mut writes = Vec::new();
            for batch in found.chunks(BATCH_KEYS_MAX) {
                writes.push(resolve_adjacent_keys(scheduler, &ctx, batch, &statuses));
            }
            futures::future::try_join_all(writes).await?;
            match rest {
                Some(rest) if !may_stop => start = rest,
                rest => {
                    return Ok(ResolveLockResponse {
                        next_page_start: rest.map(Bytes::from),
                        ..Default::default()
                    });
                }
            }
        }
    })
}

/// Returns the first locks of the transactions from the encoded bound `start` on.
async fn find_page(
    scheduler: &Scheduler,
    ctx: &Context,
    start: Vec<u8>,
    statuses: Arc<Statuses>,
) -> Result<LockPage> {
    let reader = scheduler.unlatched_reader(ctx).await?;
    let find = move || reader.lock_page(&start, |lock| statuses.contains_key(&lock.start_ts));
    run_blocking(CommandPri::Normal, find).await?
}

async fn resolve_keys(
    scheduler: &Scheduler,
    ctx: &Context,
    keys: &[Key],
    start_ts: Timestamp,
    statuses: &Statuses,
) -> Result<()> {
    if keys.len() >= scan_keys_min() && keys.is_sorted_by(|a, b| a < b) {
        return resolve_adjacent_keys(scheduler, ctx, keys, statuses).await;
    }
    let commit_ts = statuses[&start_ts];
    scheduler
        .run(ctx, keys, |txn, reader| {
            keys.iter().try_for_each(|key| {
                actions::resolve_lock::resolve_lock(txn, reader, key, start_ts, commit_ts)
            })
        })
        .await
}

/// Resolves the locks on some ascending keys. It reads them with one scan, instead of a lookup for each.
async fn resolve_adjacent_keys(
    scheduler: &Scheduler,
    ctx: &Context,
    keys: &[Key],
    statuses: &Statuses,
) -> Result<()> {
    scheduler
        .run(ctx, keys, |txn, reader| {
            let mut locks = reader.lock_cursor(keys)?;
            for key in keys {
                for found in locks.advance_to(key)? {
                    if let Some(commit_ts) = statuses.get(&found.lock.start_ts) {
                        resolve_found_lock(txn, reader, key, &found, *commit_ts)?;
                    }
                }
            }
            Ok(())
        })
        .await
}
