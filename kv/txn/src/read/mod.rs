//! The read path: orders a read against in-flight writes, then serves it from the version cache, the leader
//! or a follower.
//!
//! A read is a plain function that never waits, and fails with `MustWait` instead. The command then awaits
//! [`read_snapshot`](replica::read_snapshot), which waits for whatever is missing, and calls the function again
//! with that *awaited snapshot*.

pub mod cached;
pub mod peek;
pub mod replica;

use std::time::Duration;

use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;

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

/// The encoded keys that a read accesses.
#[derive(Clone, Copy)]
pub(crate) enum EncodedScope<'a> {
    Keys(&'a [Key]),
    /// The range `[lower, upper)`; an empty upper bound means unbounded.
    Range(&'a [u8], &'a [u8]),
}

/// Returns the start timestamps of the locks that a read of a range passes.
fn ignored_locks(options: &ReadOptions) -> Vec<u64> {
    options.bypass_locks.iter().chain(&options.access_locks).copied().collect()
}

/// Returns the first in-flight write that a read must wait for.
fn blocking_lock(
    scheduler: &Scheduler,
    scope: EncodedScope<'_>,
    options: &ReadOptions,
) -> Option<(Key, LockInfo)> {
    if !checks_in_flight_locks(options) {
        return None;
    }
    let concurrency = scheduler.concurrency();
    match scope {
        EncodedScope::Keys(keys) => keys.iter().find_map(|key| {
            let info = concurrency.blocking_lock(key, options.ts, &options.bypass_locks)?;
            Some((key.clone(), info))
        }),
        EncodedScope::Range(lower, upper) => {
            concurrency.blocking_lock_in_range(lower, upper, options.ts, &ignored_locks(options))
        }
    }
}

/// Prepares a read: raises `max_ts` so that later commits are ordered after it, and waits for in-flight
/// writes that it must see. Writes that begin meanwhile commit after the read, so they do not prolong the
/// wait.
pub(crate) async fn begin_read(
    scheduler: &Scheduler,
    scope: EncodedScope<'_>,
    options: &ReadOptions,
) -> Result<()> {
    scheduler.timestamps().observe_ts(options.ts).await?;
    while let Some((key, info)) = blocking_lock(scheduler, scope, options) {
        let ignored = match scope {
            EncodedScope::Keys(_) => options.bypass_locks.to_vec(),
            EncodedScope::Range(..) => ignored_locks(options),
        };
        let released = scheduler.concurrency().wait_released(&key, options.ts, &ignored);
        if tokio::time::timeout(IN_FLIGHT_WAIT_TIMEOUT, released).await.is_err() {
            return Err(Error::locked(info));
        }
    }
    Ok(())
}

/// Like [`begin_read`], but fails with `MustWait` instead of waiting.
fn try_begin_read(scheduler: &Scheduler, scope: EncodedScope<'_>, options: &ReadOptions) -> Result<()> {
    scheduler.timestamps().try_observe_ts(options.ts)?;
    match blocking_lock(scheduler, scope, options) {
        Some(_) => Err(Error::MustWait),
        None => Ok(()),
    }
}
