//! The resolve-locks phase of garbage collection. Locks of old transactions must be resolved first, because
//! GC removes the records that hold their status.
//!
//! The stores first report the regions in which they see no old lock, so that only the others are visited.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::ScanLockRequest;
use rutile_proto::reserved;

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::sender::SendOutcome;
use crate::transport::{StoreRequest, StoreResponse};
use crate::txn::TxnCore;
use crate::txn::resolver::{LockResolver, ResolveScope, flatten_shared_locks};

/// Maximum number of locks per `ScanLock` request.
const LOCKS_MAX: u32 = 1024;
/// Time that a store has to report its regions without locks.
const STORE_SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the start and end keys, in PD form, of regions that have no lock from `safe_point` or earlier. The
/// regions of stores that do not respond are left out.
async fn unlocked_regions(core: &TxnCore, safe_point: Timestamp) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut regions = BTreeMap::new();
    if core.is_on_tikv() {
        return Ok(regions);
    }
    let request = ScanLockRequest { max_version: safe_point.0, all_regions: true, ..Default::default() };
    let scan = |store: &rutile_proto::metapb::Store| {
        let call = core.cluster.transport().store(store.id(), StoreRequest::ScanLock(request.clone()));
        tokio::time::timeout(STORE_SCAN_TIMEOUT, call)
    };
    for response in futures::future::join_all(core.cluster.pd().all_stores().await?.iter().map(scan)).await {
        if let Ok(Ok(StoreResponse::ScanLock(response))) = response {
            regions.extend(
                response.unlocked_regions.into_iter().map(|region| (region.start_key, region.end_key)),
            );
        }
    }
    Ok(regions)
}

/// Resolves the locks of all abandoned transactions that started at or before `safe_point`. Returns the
/// highest usable safe point: `safe_point`, or a timestamp just below the oldest live transaction.
pub(crate) async fn resolve_locks_for_gc(core: &TxnCore, safe_point: Timestamp) -> Result<Timestamp> {
    // Any client can lock an unreserved key under the start timestamp of a SQL transaction. The status of
    // such a lock must not be applied to reserved keys, so it goes into a separate cache, and the lock is
    // resolved by key instead of with the rest of its region.
    let unreserved_resolver = LockResolver::new(core.cluster.clone());
    let mut usable = safe_point;
    let mut max_version = safe_point;
    let mut pd_key = Bytes::new();
    let unlocked = unlocked_regions(core, safe_point).await?;
    loop {
        while let Some((_, end)) =
            unlocked.range(..=pd_key.clone()).next_back().filter(|(_, end)| end.is_empty() || **end > pd_key)
        {
            if end.is_empty() {
                return Ok(usable);
            }
            pd_key = end.clone();
        }
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let region = core.cluster.locate(&pd_key, &mut backoff).await?;
        // A region that was split at a raw key has no transactional bounds; its store then limits the scan.
        let (mut start, end) = region.txn_bounds().unwrap_or_default();
        let moved = loop {
            let request = ScanLockRequest {
                max_version: max_version.0,
                start_key: start,
                end_key: end.clone(),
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
            let (sql_locks, other_locks): (Vec<_>, Vec<_>) = flatten_shared_locks(response.locks)
                .into_iter()
                .partition(|lock| reserved::TXN_KEYS.contains(&lock.key));
            for (resolver, locks, scope) in [
                (&*core.resolver, sql_locks, ResolveScope::Regions),
                (&unreserved_resolver, other_locks, ResolveScope::Keys),
            ] {
                let resolution = resolver.resolve(locks, Timestamp::ZERO, scope, &mut backoff).await?;
                if let Some(oldest) = resolution.oldest_alive {
                    usable = usable.min(oldest.prev());
                    // The transaction that holds the safe point back may have millions of locks.
                    if oldest == max_version {
                        max_version = oldest.prev();
                    }
                }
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
