//! Prepares a region's in-memory locks for a planned leader transfer or merge.
//!
//! Key locks can be numerous and have a stored form, so they are written to the `lock` column family while
//! the region keeps serving. Range locks become the [`Handover`] state. A latch on the whole region freezes
//! them, and everything that could conflict with them, until the next leader has taken over or the attempt
//! has failed.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_kv_raftstore::{Handover, RegionEvent, RegionObserver, RegionResult, region_error};
use rutile_proto::codec;
use rutile_proto::kvrpcpb::Context;

use super::{Inner, Scheduler};
use crate::error::Result;
use crate::lock_manager::span::KeySpan;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;

/// Maximum number of keys whose locks are replicated in one write.
const KEYS_PER_WRITE: usize = 4096;

/// The observer that hands a scheduler's locks over.
pub(super) struct LockHandover(Weak<Inner>);

impl LockHandover {
    pub fn new(scheduler: &Arc<Inner>) -> Self {
        LockHandover(Arc::downgrade(scheduler))
    }
}

impl RegionObserver for LockHandover {
    fn on_region_event(&self, _: &RegionEvent) {}

    fn prepare_handover(&self, region: &Context) -> Option<BoxFuture<'static, RegionResult<Handover>>> {
        let scheduler = Scheduler(self.0.upgrade()?);
        let region = region.clone();
        Some(Box::pin(async move {
            prepare_handover(&scheduler, &region).await.map_err(|error| match error.split() {
                Ok(error) => region_error::other(error.abort),
                Err(error) => *error,
            })
        }))
    }
}

async fn prepare_handover(scheduler: &Scheduler, ctx: &Context) -> Result<Handover> {
    replicate_key_locks(scheduler, ctx).await?;
    let (region, _) = scheduler.raft().check(ctx)?;
    // A boundary that is not an encoded key only makes the latch wider.
    let raw = |bound: &Bytes| codec::decode_bytes_exact(bound).map(Bytes::from).unwrap_or_default();
    let range = KeySpan { start: raw(&region.start_key), end: raw(&region.end_key) };
    let latched = scheduler.start_with_range(ctx, std::iter::empty(), Some(range)).await?;
    let state = latched.reader.memory().encode_ranges()?;
    Ok(Handover { term: latched.snapshot().term(), state, guard: Box::new(latched.latches) })
}

/// Replicates the region's in-memory key locks, and for a short time has new key locks replicated too.
async fn replicate_key_locks(scheduler: &Scheduler, ctx: &Context) -> Result<()> {
    // A second round finds locks only if the first took so long that the region accepted in-memory locks
    // again.
    loop {
        let view = {
            let snapshot = scheduler.snapshot(ctx).await?;
            scheduler.memory_locks().view(snapshot.region(), snapshot.term())
        };
        view.check_current()?;
        let keys: Vec<Key> = view.close().iter().filter_map(|key| Key::from_encoded(key).ok()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        for keys in keys.chunks(KEYS_PER_WRITE) {
            let latched = scheduler.start(ctx, keys.iter()).await?;
            let mut txn = MvccTxn::new();
            for key in keys {
                latched
                    .reader
                    .memory()
                    .get(key.encoded())
                    .into_iter()
                    .for_each(|lock| txn.put_memory_lock(key, lock));
            }
            scheduler.finish(ctx, latched, txn, None).await?;
        }
    }
}
