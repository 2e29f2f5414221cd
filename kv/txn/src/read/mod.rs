//! The read path: orders a read against in-flight writes, then serves it from the version cache, the leader
//! or a follower.

pub mod cached;
pub mod peek;
pub mod replica;

use std::time::Duration;

use rutile_proto::codec;
use rutile_proto::ids::Timestamp;

use super::error::{Error, Result};
use super::scheduler::Scheduler;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;

/// Maximum time that a read waits for an in-flight write before it fails with `KeyIsLocked`.
const IN_FLIGHT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Encodes a range bound. An empty bound stays empty.
pub fn encoded_bound(raw: &[u8]) -> Vec<u8> {
    if raw.is_empty() { Vec::new() } else { codec::encoded_bytes(raw) }
}

/// Returns whether a read must check in-flight locks. A read of the latest version may be ordered before
/// writes that are not yet applied.
fn checks_in_flight_locks(options: &ReadOptions) -> bool {
    options.ts != Timestamp::MAX && options.isolation != rutile_proto::kvrpcpb::IsolationLevel::Rc
}

/// Returns the start timestamps of the locks that the read's options let it pass.
fn ignored_locks(options: &ReadOptions) -> Vec<u64> {
    options.bypass_locks.iter().chain(&options.access_locks).copied().collect()
}

/// Prepares a read: raises `max_ts` so that later commits are ordered after it, and waits for in-flight
/// writes that it must see.
pub(super) async fn begin_read(scheduler: &Scheduler, keys: &[Key], options: &ReadOptions) -> Result<()> {
    scheduler.timestamps().observe_ts(options.ts).await?;
    if !checks_in_flight_locks(options) {
        return Ok(());
    }
    let bypass = &options.bypass_locks;
    for key in keys {
        let Some(info) = scheduler.concurrency().blocking_lock(key, options.ts, bypass) else { continue };
        let released = scheduler.concurrency().wait_released(key, options.ts, bypass);
        if tokio::time::timeout(IN_FLIGHT_WAIT_TIMEOUT, released).await.is_err() {
            return Err(Error::locked(info));
        }
    }
    Ok(())
}

/// Like `begin_read`, for the encoded key range `[lower, upper)`.
pub(super) async fn begin_range_read(
    scheduler: &Scheduler,
    lower: &[u8],
    upper: &[u8],
    options: &ReadOptions,
) -> Result<()> {
    scheduler.timestamps().observe_ts(options.ts).await?;
    if !checks_in_flight_locks(options) {
        return Ok(());
    }
    let ignored = ignored_locks(options);
    let concurrency = scheduler.concurrency();
    while let Some((key, info)) = concurrency.blocking_lock_in_range(lower, upper, options.ts, &ignored) {
        let released = concurrency.wait_released(&key, options.ts, &ignored);
        if tokio::time::timeout(IN_FLIGHT_WAIT_TIMEOUT, released).await.is_err() {
            return Err(Error::locked(info));
        }
    }
    Ok(())
}
