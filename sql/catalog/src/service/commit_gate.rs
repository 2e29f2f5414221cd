//! Commit-time schema validation: a transaction may commit only while schema changes to its tables are
//! guaranteed to wait for it.
//!
//! The commit timestamp must lie within this server's schema lease. If the lease expired during the
//! transaction, other servers may have changed the schema without waiting. The commit then waits for a new
//! lease and fails if any table it used has changed, or if the server has lost its metadata locks and named
//! locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use rutile_client::CommitGate;
use rutile_proto::ids::Timestamp;
use tokio_util::sync::CancellationToken;

use super::Catalog;
use crate::service::leased_locks::LeasedLocks;
use rutile_cluster::membership::{RENEWAL_WAIT, SchemaLease};
use rutile_cluster::schema_use::TouchedTables;
use rutile_error::{Error, Result};

/// The schema validator of one transaction.
pub struct SchemaGate {
    catalog: Arc<Catalog>,
    /// The lease expiration count at which the tables were last known to be unchanged.
    expirations: AtomicU64,
    /// The generation of the session's named locks and table locks, if it holds any.
    generation: Option<u64>,
    /// The tables used by the transaction. `None` for a statement that is simply retried from the start.
    tables: Option<TouchedTables>,
    /// Interrupts the commit of an autocommit statement or a large transaction.
    cancel: Option<CancellationToken>,
}

impl SchemaGate {
    /// Creates a validator. `expirations` is the lease expiration count from before the transaction first
    /// used the schema.
    pub fn new(
        catalog: &Arc<Catalog>,
        expirations: u64,
        locks: &LeasedLocks,
        tables: Option<TouchedTables>,
        cancel: Option<CancellationToken>,
    ) -> Arc<SchemaGate> {
        Arc::new(SchemaGate {
            catalog: Arc::clone(catalog),
            expirations: AtomicU64::new(expirations),
            generation: locks.generation(),
            tables,
            cancel,
        })
    }

    /// Creates the validator of a catalog change that depends on locks from `generation`.
    pub(super) fn for_generation(catalog: &Arc<Catalog>, generation: u64) -> Arc<SchemaGate> {
        let expirations = AtomicU64::new(catalog.membership().lease().expirations);
        let generation = Some(generation);
        Arc::new(SchemaGate {
            catalog: Arc::clone(catalog),
            expirations,
            generation,
            tables: None,
            cancel: None,
        })
    }

    /// Waits until the commit is likely to be admitted. Waiting here avoids waiting after prewrite, while
    /// holding locks.
    ///
    /// # Errors
    ///
    /// Returns `SchemaOutOfDate` if the lease is not renewed in time, `SchemaChanged` if a table changed
    /// while it was expired, or `LockLost`.
    pub async fn wait(&self) -> Result<()> {
        let membership = self.catalog.membership();
        if membership.has_lease() && self.is_unbroken(&membership.lease()) {
            return Ok(());
        }
        self.validate(Timestamp::ZERO).await
    }

    fn has_lost_locks(&self, lease: &SchemaLease) -> bool {
        self.generation.is_some_and(|generation| generation != lease.generation)
    }

    /// Returns whether the transaction has relied on `lease` all along, without an expiration in between.
    fn is_unbroken(&self, lease: &SchemaLease) -> bool {
        lease.expirations == self.expirations.load(Ordering::Relaxed) && !self.has_lost_locks(lease)
    }

    async fn validate(&self, ts: Timestamp) -> Result<()> {
        let lease = self.catalog.membership().await_lease(ts, RENEWAL_WAIT).await?;
        if self.has_lost_locks(&lease) {
            return Err(Error::LockLost);
        }
        if lease.expirations != self.expirations.load(Ordering::Relaxed) {
            if self.tables.is_some() && self.expirations.load(Ordering::Relaxed) < lease.generation_began {
                return Err(Error::LockLost);
            }
            let schema = self.catalog.snapshot();
            if !self.tables.as_ref().is_some_and(|tables| tables.are_current(&schema)) {
                return Err(Error::SchemaChanged);
            }
            self.expirations.store(lease.expirations, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[async_trait]
impl CommitGate for SchemaGate {
    fn max_commit_ts(&self) -> Timestamp {
        let lease = self.catalog.membership().lease();
        if self.is_unbroken(&lease) { lease.until } else { Timestamp::ZERO }
    }

    async fn allows_commit(&self, ts: Timestamp) -> bool {
        let result = self.validate(ts).await;
        if let Err(error) = &result {
            tracing::info!(%error, "commit rejected by schema validation");
        }
        result.is_ok()
    }

    fn is_cancelled(&self) -> bool {
        self.cancel.as_ref().is_some_and(CancellationToken::is_cancelled)
    }
}
