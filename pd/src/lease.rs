//! Lease expiry for the etcd service.
//!
//! Leases and their keys are replicated, but only the leader tracks their deadlines. A new leader resets
//! every lease to its full TTL, so a lease never expires early.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::Result;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::{ApplyResult, CommandOp, LeaseGrant, LeaseRevoke};

/// Maximum lease TTL, in seconds.
const TTL_S_MAX: i64 = 9_000_000;

/// Tracks lease deadlines on the leader.
pub struct Leases {
    store: Arc<ReplicatedStore>,
    deadlines: Mutex<BTreeMap<i64, Instant>>,
    changed: Notify,
}

impl Leases {
    /// Loads the stored leases and gives each its full TTL.
    #[must_use]
    pub fn open(store: Arc<ReplicatedStore>) -> Arc<Self> {
        let now = Instant::now();
        let leases = store.read().leases();
        let deadlines = leases.into_iter().map(|(id, ttl_s)| (id, now + seconds(ttl_s))).collect();
        Arc::new(Leases { store, deadlines: Mutex::new(deadlines), changed: Notify::new() })
    }

    /// Grants a lease, or returns `None` if the id is taken. An id of 0 selects a random id.
    ///
    /// # Errors
    ///
    /// Fails if the grant cannot be replicated.
    pub async fn grant(&self, id: i64, ttl_s: i64) -> Result<Option<LeaseGrant>> {
        let ttl_s = ttl_s.clamp(1, TTL_S_MAX);
        let id = if id == 0 { (rand::random::<u64>() >> 1).max(1) as i64 } else { id };
        let grant = LeaseGrant { id, ttl_s };
        match self.store.propose(CommandOp::LeaseGrant(grant.clone())).await? {
            ApplyResult::LeaseGranted(true) => {
                self.deadlines.lock().insert(id, Instant::now() + seconds(ttl_s));
                self.changed.notify_one();
                Ok(Some(grant))
            }
            _ => Ok(None),
        }
    }

    /// Revokes a lease and deletes its keys. Returns `false` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the revocation cannot be replicated.
    pub async fn revoke(&self, id: i64) -> Result<bool> {
        let outcome = self.store.propose(CommandOp::LeaseRevoke(LeaseRevoke { id })).await?;
        self.deadlines.lock().remove(&id);
        Ok(outcome == ApplyResult::LeaseRevoked(true))
    }

    /// Renews a lease and returns its TTL in seconds, or `None` if it has expired or does not exist.
    pub fn keep_alive(&self, id: i64) -> Option<i64> {
        let ttl_s = self.store.read().lease(id)?.ttl_s;
        let mut deadlines = self.deadlines.lock();
        let deadline = deadlines.get_mut(&id)?;
        let now = Instant::now();
        if *deadline <= now {
            return None; // Its revocation is being proposed.
        }
        *deadline = now + seconds(ttl_s);
        Some(ttl_s)
    }

    /// Returns the remaining TTL in seconds, or `None` if the lease does not exist.
    pub fn remaining_ttl_s(&self, id: i64) -> Option<i64> {
        let deadline = *self.deadlines.lock().get(&id)?;
        Some(deadline.saturating_duration_since(Instant::now()).as_secs() as i64)
    }

    /// Revokes leases as they expire, sleeping until the next deadline. Runs until dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let next = self.deadlines.lock().values().min().copied();
            match next {
                None => self.changed.notified().await,
                Some(deadline) => {
                    tokio::select! {
                        () = tokio::time::sleep_until(deadline) => self.expire().await,
                        () = self.changed.notified() => {}
                    }
                }
            }
        }
    }

    async fn expire(&self) {
        let now = Instant::now();
        let expired: Vec<i64> = self
            .deadlines
            .lock()
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            if let Err(error) = self.revoke(id).await {
                tracing::warn!(lease = id, %error, "failed to revoke an expired lease, retrying");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }
}

fn seconds(s: i64) -> Duration {
    Duration::from_secs(s.clamp(0, TTL_S_MAX) as u64)
}
