//! The `KvBatchGet` command.

use std::ops::Bound;

use bytes::Bytes;
use rutile_base::future::MaybeReady;
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{BatchGetRequest, BatchGetResponse, Context, KvPair, RowLookup};

use super::bytes_max;
use super::row_lookup::{RowKeyDecoder, rows_of_entries};
use crate::cache_fill::MissKind;
use crate::commands::{context_of, keys};
use crate::error::{Error, Result};
use crate::lock_manager::span::Bounds;
use crate::mvcc::key::Key;
use crate::mvcc::point_getter::{PointGetter, VersionedValue};
use crate::mvcc::{Error as MvccError, ReadOptions};
use crate::read::cached::{CachedRead, begin_cached_read, fill_cache};
use crate::read::replica::{ReadScope, read_snapshot, try_read_snapshot};
use crate::scheduler::Scheduler;
use crate::scheduler::locking::{report_locks, try_report_locks};

fn pair(key: &Key, version: VersionedValue) -> KvPair {
    KvPair { key: key.raw().clone(), value: version.value, commit_ts: version.commit_ts.0, error: None }
}

/// Returns the smallest encoded bounds that contain `keys`.
pub(super) fn span_of(keys: &[Key]) -> Bounds<'_> {
    let first = keys.iter().map(Key::encoded).min().unwrap_or_default();
    let last = keys.iter().map(Key::encoded).max().unwrap_or_default();
    (Bound::Included(first), Bound::Included(last))
}

/// Reads several keys at one timestamp. Returns the keys that exist or are locked, in request order.
///
/// # Errors
///
/// Fails on a region or storage error, a rejected timestamp, or a blocking in-flight lock.
pub fn batch_get<'a>(
    scheduler: &'a Scheduler,
    req: &'a BatchGetRequest,
    row_keys: RowKeyDecoder,
) -> MaybeReady<'a, Result<BatchGetResponse>> {
    match read(scheduler, req, row_keys, None) {
        Err(Error::MustWait) => MaybeReady::Waiting(Box::pin(async move {
            let ctx = context_of(&req.context);
            let snapshot = await_snapshot(scheduler, ctx, Timestamp(req.version), &req.keys).await?;
            read(scheduler, req, row_keys, Some(snapshot))
        })),
        result => MaybeReady::Ready(result),
    }
}

/// Returns the [awaited snapshot](crate::read) for a read of raw keys.
pub(super) async fn await_snapshot(
    scheduler: &Scheduler,
    ctx: &Context,
    ts: Timestamp,
    raw_keys: &[Bytes],
) -> Result<RegionSnapshot> {
    let keys = keys(raw_keys);
    if ctx.report_locks {
        report_locks(scheduler, ctx, ts, &keys).await?;
    }
    read_snapshot(scheduler, ctx, &ReadOptions::from_context(ctx, ts), ReadScope::Keys(&keys)).await
}

/// Serves the request without waiting. See [`crate::read`] for `awaited`.
fn read(
    scheduler: &Scheduler,
    req: &BatchGetRequest,
    row_keys: RowKeyDecoder,
    awaited: Option<RegionSnapshot>,
) -> Result<BatchGetResponse> {
    let ctx = context_of(&req.context);
    let mut options = ReadOptions::from_context(ctx, Timestamp(req.version));
    options.needs_commit_ts = req.need_commit_ts;
    let keys = keys(&req.keys);
    if ctx.report_locks && awaited.is_none() {
        try_report_locks(scheduler, ctx, &keys)?;
    }
    let read = read_keys(scheduler, ctx, &options, &keys, bytes_max(req.max_bytes), awaited)?;
    let left_off = (keys.len() - read.len()) as u32;
    let mut pairs: Vec<KvPair> = read.into_iter().flatten().collect();
    if !req.need_commit_ts {
        pairs.iter_mut().for_each(|pair| pair.commit_ts = 0);
    }
    let mut rows = Vec::new();
    if req.follows_entries {
        // The entries of a unique index have the handle in their value.
        let lookup = RowLookup::default();
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let bytes_left = bytes_max(req.max_bytes).saturating_sub(bytes);
        rows = rows_of_entries(scheduler, ctx, &options, row_keys, &lookup, &pairs, bytes_left);
        rows.retain(|row| !row.key.is_empty());
    }
    Ok(BatchGetResponse { pairs, left_off, rows, ..BatchGetResponse::default() })
}

/// Reads keys of one region, from the version cache where possible, until their size reaches `bytes_max`.
/// Returns an element for each key that was read: its value, the error caused by its lock, or `None`.
///
/// # Errors
///
/// Fails on a region or storage error or a rejected timestamp, or with `MustWait` unless there is an
/// [`awaited`](crate::read) snapshot.
pub(super) fn read_keys(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    keys: &[Key],
    bytes_max: usize,
    awaited: Option<RegionSnapshot>,
) -> Result<Vec<Option<KvPair>>> {
    let mut cached = begin_cached_read(scheduler, ctx, options, ReadScope::Keys(keys), awaited.is_some())?;
    let mut hits = match &mut cached {
        Some(cached) => cached.try_get_all(keys, options.ts),
        None => vec![None; keys.len()],
    };
    let loader = cached.as_ref().filter(|_| awaited.is_none()).and_then(CachedRead::row_loader);
    let snapshot = if !keys.is_empty() && hits.iter().all(Option::is_some) {
        None
    } else if awaited.is_some() {
        awaited
    } else {
        Some(try_read_snapshot(scheduler, ctx, options, ReadScope::Keys(keys))?)
    };
    if let Some(cached) = &cached
        && let Some(loader) = loader
        && let Some(snapshot) = &snapshot
    {
        hits = cached.load(&loader, snapshot, keys, options.ts)?;
    }
    scheduler.timestamps().check_safe_point(options.ts)?;
    let mut options = options.clone();
    if let Some(snapshot) = &snapshot {
        scheduler.pass_decided_locks(snapshot, span_of(keys), &mut options);
    }
    let mut engine = snapshot.as_ref().map(|snapshot| (snapshot, PointGetter::new(snapshot, &options)));
    let mut pairs = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for (key, hit) in keys.iter().zip(hits) {
        if bytes >= bytes_max {
            break;
        }
        let version = match (hit, &mut engine) {
            (None, Some((snapshot, getter))) => {
                if !snapshot.contains(key.encoded()) {
                    return Err(key_not_in_region(key.raw(), snapshot.region()).into());
                }
                let version = getter.get(key);
                let found = version.as_ref().ok().and_then(Option::as_ref);
                snapshot.count_read(1, found.map_or(0, |found| key.raw().len() + found.value.len()));
                version
            }
            (hit, _) => Ok(hit.flatten()),
        };
        pairs.push(match version {
            Ok(None) => None,
            Ok(Some(version)) => {
                bytes += key.raw().len() + version.value.len();
                Some(pair(key, version))
            }
            Err(e @ (MvccError::KeyIsLocked(_) | MvccError::RcCheckTs(_))) => {
                let error = Some(Box::new(Error::from(e).split()?));
                Some(KvPair { key: key.raw().clone(), error, ..KvPair::default() })
            }
            Err(e) => return Err(e.into()),
        });
    }
    fill_cache(scheduler, ctx, cached, MissKind::PointRead);
    Ok(pairs)
}
