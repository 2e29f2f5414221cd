//! The `KvGet` command.

use rutile_base::future::MaybeReady;
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{GetRequest, GetResponse};

use super::batch_get::{await_snapshot, span_of};
use crate::cache_fill::MissKind;
use crate::commands::context_of;
use crate::error::{Error, Result};
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::point_getter::{PointGetter, VersionedValue};
use crate::read::cached::{CachedRead, begin_cached_read, fill_cache};
use crate::read::replica::{ReadScope, try_read_snapshot};
use crate::scheduler::Scheduler;
use crate::scheduler::locking::try_report_locks;

/// Reads one key at a timestamp. A read of the latest version (`Timestamp::MAX`) is blocked by a
/// transaction's primary lock as by its other locks. TiKV instead ignores the primary lock of a two-phase
/// commit, and orders such a read before that commit.
///
/// # Errors
///
/// Fails with `KeyIsLocked` or `BelowSafePoint`, or on a region or storage error.
pub fn get<'a>(scheduler: &'a Scheduler, req: &'a GetRequest) -> MaybeReady<'a, Result<GetResponse>> {
    match read(scheduler, req, None) {
        Err(Error::MustWait) => MaybeReady::Waiting(Box::pin(async move {
            let keys = std::slice::from_ref(&req.key);
            let snapshot =
                await_snapshot(scheduler, context_of(&req.context), Timestamp(req.version), keys).await?;
            read(scheduler, req, Some(snapshot))
        })),
        result => MaybeReady::Ready(result),
    }
}

/// Serves the request without waiting. See [`crate::read`] for `awaited`.
fn read(scheduler: &Scheduler, req: &GetRequest, awaited: Option<RegionSnapshot>) -> Result<GetResponse> {
    let ctx = context_of(&req.context);
    let mut options = ReadOptions::from_context(ctx, Timestamp(req.version));
    options.needs_commit_ts = req.need_commit_ts;
    let key = Key::from_raw(&req.key);
    let keys = std::slice::from_ref(&key);
    if ctx.report_locks && awaited.is_none() {
        try_report_locks(scheduler, ctx, keys)?;
    }
    let mut cached = begin_cached_read(scheduler, ctx, &options, ReadScope::Keys(keys), awaited.is_some())?;
    let cache_hit = cached.as_mut().and_then(|cached_entry| {
        cached_entry.try_read(key.encoded(), |cache, flow| {
            let version = cache.get(key.encoded(), options.ts)?;
            flow.add(1, size(&key, version.as_ref()) as u64);
            Ok(version)
        })
    });
    if let Some(version) = cache_hit {
        scheduler.timestamps().check_safe_point(options.ts)?;
        return Ok(response(version, req));
    }
    let loader = cached.as_ref().filter(|_| awaited.is_none()).and_then(CachedRead::row_loader);
    let snapshot = match awaited {
        Some(snapshot) => snapshot,
        None => try_read_snapshot(scheduler, ctx, &options, ReadScope::Keys(keys))?,
    };
    if !snapshot.contains(key.encoded()) {
        return Err(key_not_in_region(key.raw(), snapshot.region()).into());
    }
    scheduler.timestamps().check_safe_point(options.ts)?;
    let loaded = match cached.as_ref().zip(loader) {
        Some((cached, loader)) => cached.load(&loader, &snapshot, keys, options.ts)?.pop().flatten(),
        None => None,
    };
    let version = match loaded {
        Some(version) => version,
        None => {
            scheduler.pass_decided_locks(&snapshot, span_of(keys), &mut options);
            PointGetter::new(&snapshot, &options).get(&key)?
        }
    };
    snapshot.count_read(1, size(&key, version.as_ref()));
    fill_cache(scheduler, ctx, cached, MissKind::PointRead);
    Ok(response(version, req))
}

fn size(key: &Key, version: Option<&VersionedValue>) -> usize {
    key.raw().len() + version.map_or(0, |version| version.value.len())
}

fn response(version: Option<VersionedValue>, req: &GetRequest) -> GetResponse {
    match version {
        Some(version) => GetResponse {
            value: version.value,
            commit_ts: if req.need_commit_ts { version.commit_ts.0 } else { 0 },
            ..GetResponse::default()
        },
        None => GetResponse { not_found: true, ..GetResponse::default() },
    }
}
