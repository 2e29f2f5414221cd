//! Lets transactions commit what they have written only while every change of their tables waits for them.
//!
//! A commit's timestamp lies within this server's lease. If the lease was over in between, others may have gone on without this server: it waits
//! for the next one, and what used tables that have changed since is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use rutile_client::{CommitGate, Timestamp};

use super::Catalog;
use crate::metadata_lock::TouchedTables;
use rutile_error::{Error, Result};

/// How long a commit waits for this server to be in touch with the others again.
const LEASE_WAIT: Duration = Duration::from_secs(50);

/// The gate of one transaction.
pub struct SchemaGate {
    catalog: Arc<Catalog>,
    /// How often others may have gone on without this server when it was known that they have not changed the tables.
    lapses: AtomicU64,
    /// What it uses; a statement that runs again from its start need not know.
    tables: Option<TouchedTables>,
}

impl SchemaGate {
    /// `lapses`: those of the lease before the transaction began to use the schema.
    pub fn new(catalog: &Arc<Catalog>, lapses: u64, tables: Option<TouchedTables>) -> Arc<SchemaGate> {
        Arc::new(SchemaGate { catalog: Arc::clone(catalog), lapses: AtomicU64::new(lapses), tables })
    }

    /// Waits until the transaction may be committed, as it seems: better before it has locked its keys than afterwards.
    pub async fn wait(&self) -> Result<()> {
        match self.catalog.has_lease() {
            true if self.catalog.lease().lapses == self.lapses.load(Ordering::Relaxed) => Ok(()),
            _ => self.pass(Timestamp::ZERO).await,
        }
    }

    async fn pass(&self, ts: Timestamp) -> Result<()> {
        let lease = self.catalog.await_lease(ts, LEASE_WAIT).await?;
        if lease.lapses != self.lapses.load(Ordering::Relaxed) {
            let schema = self.catalog.snapshot();
            if !self.tables.as_ref().is_some_and(|tables| tables.are_current(&schema)) {
                return Err(Error::SchemaChanged);
            }
            self.lapses.store(lease.lapses, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[async_trait]
impl CommitGate for SchemaGate {
    fn open_until(&self) -> Timestamp {
        let lease = self.catalog.lease();
        if lease.lapses == self.lapses.load(Ordering::Relaxed) { lease.until } else { Timestamp::ZERO }
    }

    async fn admits(&self, ts: Timestamp) -> bool {
        let passed = self.pass(ts).await;
        if let Err(error) = &passed {
            tracing::info!(%error, "a transaction came too late for the schema it used");
        }
        passed.is_ok()
    }
}
