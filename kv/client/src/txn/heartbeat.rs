//! Heartbeats, which keep a transaction's primary lock from expiring.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::TxnHeartBeatRequest;

use crate::backoff::Backoff;
use crate::sender::ClusterHandle;

/// Time for which a pessimistic lock stays valid after its owner's last heartbeat.
pub(crate) const LOCK_TTL_MS: u64 = 20_000;
/// A TTL that outlasts the largest timestamp, so that not even a forced resolution removes the lock.
pub(crate) const ENDLESS_TTL_MS: u64 = 1 << 62;

/// Extends the primary lock's TTL until the future is dropped. The lock outlives this process by at most
/// `ttl_ms`. It is not an error if the primary is not locked yet.
pub(crate) async fn keep_alive(
    cluster: Arc<ClusterHandle>,
    start_ts: Timestamp,
    started: Instant,
    primary: Bytes,
    ttl_ms: u64,
) -> Infallible {
    let interval = Duration::from_millis(ttl_ms / 2);
    let mut delay = interval;
    loop {
        tokio::time::sleep(delay).await;
        // Retry sooner unless the heartbeat succeeds.
        delay = interval / 3;
        let request = TxnHeartBeatRequest {
            primary_lock: primary.clone(),
            start_version: start_ts.0,
            advise_lock_ttl: started.elapsed().as_millis() as u64 + ttl_ms,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let key = txn_pd_key(&primary);
        match Box::pin(cluster.call(&key, &request, |_| (), &mut backoff)).await {
            Ok(response) if response.error.is_none() => delay = interval,
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, %start_ts, "heartbeat of a transaction failed"),
        }
    }
}
