//! Splits regions at given keys, and asks PD to spread them over the stores.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::SplitRegionRequest;
use rutile_proto::pdpb::OperatorStatus;
use tokio::time::Instant;

use crate::Client;
use crate::backoff::Backoff;
use crate::error::Result;
use crate::sender::SendOutcome;

/// Maximum number of keys in one split request.
const SPLIT_KEYS_MAX: usize = 128;
/// Number of regions that are scattered at a time. PD leaves a peer where it is if the better stores are at
/// their `store-limit`.
const SCATTER_REGIONS_MAX: usize = 4;
/// Maximum time to wait for one group of regions to be scattered.
const SCATTER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Client {
    /// Splits a region so that `key` becomes the start key of a region.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget.
    pub async fn split_region(&self, key: &[u8]) -> Result<()> {
        self.split_regions(&[Bytes::copy_from_slice(key)]).await
    }

    /// Splits regions so that each of `keys`, which must ascend, becomes the start key of a region.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable beyond the backoff budget. Some splits may have been made.
    pub fn split_regions<'a>(&'a self, keys: &'a [Bytes]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let cluster = &self.core.cluster;
            let mut remaining = keys;
            let mut backoff = Backoff::new(Backoff::WRITE_MS);
            while let Some(first) = remaining.first() {
                let region = cluster.locate(&txn_pd_key(first), &mut backoff).await?;
                let in_region = remaining.partition_point(|key| region.contains(&txn_pd_key(key)));
                let (batch, later) = remaining.split_at(in_region.clamp(1, SPLIT_KEYS_MAX));
                let request = SplitRegionRequest { split_keys: batch.to_vec(), ..Default::default() };
                if let SendOutcome::Response(_) = cluster.send(&region, request, |_| (), &mut backoff).await?
                {
                    remaining = later;
                    backoff = Backoff::new(Backoff::WRITE_MS);
                }
            }
            Ok(())
        })
    }

    /// Spreads the regions that start at `starts` evenly over the stores, and returns how many are in place.
    /// It waits for as long as that makes progress, which it does not while a store is down, for example.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub fn scatter_regions<'a>(&'a self, starts: &'a [Bytes]) -> BoxFuture<'a, Result<usize>> {
        Box::pin(async move {
            let group = format!("split-{}", self.timestamp().await?.0);
            let mut scattered = 0;
            let mut timeout = SCATTER_TIMEOUT;
            for chunk in starts.chunks(SCATTER_REGIONS_MAX) {
                let deadline = Instant::now() + timeout;
                let mut moves = Vec::with_capacity(chunk.len());
                for start in chunk {
                    moves.push(self.scatter_region(start, &group, deadline));
                }
                let outcomes = try_join_all(moves).await?;
                scattered += outcomes.iter().filter(|is_in_place| **is_in_place).count();
                if !outcomes.contains(&true) {
                    timeout = Duration::ZERO;
                }
            }
            Ok(scattered)
        })
    }

    /// Scatters the region that starts at `start`, and returns whether it is in place by the deadline.
    async fn scatter_region(&self, start: &[u8], group: &str, deadline: Instant) -> Result<bool> {
        let pd = self.pd();
        let pd_key = txn_pd_key(start);
        // PD refuses until the new region has a leader and has sent a heartbeat.
        let id = loop {
            if let Some(found) = pd.region(&pd_key).await?
                && found.region.start_key == pd_key
                && pd.scatter_region(found.region.id(), group).await.is_ok()
            {
                break found.region.id();
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        loop {
            let status = pd.operator_status(id).await?;
            if status != OperatorStatus::Running || Instant::now() >= deadline {
                return Ok(status == OperatorStatus::Success);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
