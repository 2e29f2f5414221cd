//! The resolve-locks phase of garbage collection. Locks of old transactions must be resolved first, because
//! GC removes the records that hold their status.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::ScanLockRequest;

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::sender::SendOutcome;
use crate::txn::TxnCore;

/// Maximum number of locks per `ScanLock` request.
const LOCKS_MAX: u32 = 1024;

/// Resolves the locks of all abandoned transactions that started at or before `safe_point`. Returns the
/// highest usable safe point: `safe_point`, or a timestamp just below the oldest live transaction.
pub(crate) async fn resolve_locks_for_gc(core: &TxnCore, safe_point: Timestamp) -> Result<Timestamp> {
    let mut usable = safe_point;
    let mut pd_key = Bytes::new();
    loop {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let region = core.cluster.locate(&pd_key, &mut backoff).await?;
        let mut start = Bytes::new();
        let moved = loop {
            let request = ScanLockRequest {
                max_version: safe_point.0,
                start_key: start,
                limit: LOCKS_MAX,
                ..Default::default()
            };
            let response = match core.cluster.send(&region, request, |_| (), &mut backoff).await? {
                SendOutcome::Response(reply) => reply,
                SendOutcome::Relocate => break true,
            };
            if let Some(error) = response.error {
                return Err(Error::Protocol(format!("scanning for old locks: {error:?}")));
            }
            let last = response.locks.last().map(|lock| lock.key.clone());
            let full = response.locks.len() >= LOCKS_MAX as usize;
            let resolution = core.resolver.resolve(response.locks, Timestamp::ZERO, &mut backoff).await?;
            if let Some(oldest) = resolution.oldest_alive {
                usable = usable.min(Timestamp(oldest.0 - 1));
            }
            match last.filter(|_| full) {
                Some(last) => start = [&last[..], &[0]].concat().into(),
                None => break false,
            }
        };
        if moved {
            continue;
        }
        if region.end_key().is_empty() {
            return Ok(usable);
        }
        pd_key = region.end_key().clone();
    }
}
