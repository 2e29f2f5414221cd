//! Reads of whatever the local replica holds, without any guarantee. A client uses them only to predict its
//! locks.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, RegionReadIndex};
use rutile_proto::liveness::STALL_SUSPECTED;

use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::point_getter::PointGetter;
use crate::scheduler::Scheduler;

/// Returns the newest value of a raw key that this store has applied, without contacting the leader. Returns
/// `None` if the store has no such value or cannot read it, or if a commit of the key is under way.
#[must_use]
pub fn peek(scheduler: &Scheduler, raw: &Bytes) -> Option<Bytes> {
    if scheduler.raft().stalled_for() >= STALL_SUSPECTED {
        return None;
    }
    let key = Key::from_raw(raw);
    let region = scheduler.raft().region_by_key(key.encoded())?;
    let region_id = region.id;
    let region_epoch = region.region_epoch;
    // Every replica has applied the read index zero.
    let read_index = Some(RegionReadIndex::default());
    let ctx = Context { region_id, region_epoch, replica_read: true, read_index, ..Context::default() };
    if let Some(cache) = scheduler.version_caches().get(ctx.region_id())
        && scheduler.raft().check_cached_read(&ctx, &*cache).is_some()
        && let Ok(version) = cache.view(&ctx).get(key.encoded(), Timestamp::MAX)
    {
        return version.map(|version| version.value);
    }
    let snapshot =
        scheduler.raft().local_snapshot(&ctx).ok().filter(|snapshot| snapshot.contains(key.encoded()))?;
    let options = ReadOptions { report_locks: true, ..ReadOptions::for_ts(Timestamp::MAX) };
    let version = PointGetter::new(&snapshot, &options).get(&key).ok()??;
    Some(version.value)
}
