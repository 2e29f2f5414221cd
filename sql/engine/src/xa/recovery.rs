//! The background task that finishes interrupted XA statements and watches for old prepared branches. Only
//! the transaction manager knows the outcome of a prepared branch, so the task decides none unless an
//! administrator has set `PREPARED_XA_TIMEOUT`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;

use super::XaManager;
use rutile_catalog::meta::prepared::{self, BranchState};
use rutile_error::Result;
use rutile_error::panic::catch_panic;

const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Ratio of the interval to the duration of the previous round. A round slows down with the number of
/// recently finished branches, whose deleted records it must skip.
const IDLE_RATIO: u32 = 50;
/// Age at which a prepared branch is logged, and the interval between such messages.
const WARNING_AGE: Duration = Duration::from_secs(300);

/// The prepared branches in the cluster, as of the last round.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog {
    pub count: u64,
    /// Time since the oldest was prepared.
    pub oldest_seconds: u64,
    /// The time at which the oldest branch with writes was prepared. The others hold neither row locks nor
    /// garbage collection.
    pub oldest_writer: Option<Timestamp>,
}

impl XaManager {
    /// Returns the number and the age of the prepared branches in the cluster.
    pub fn backlog(&self) -> Backlog {
        *self.backlog.lock()
    }

    /// Runs the recovery until the task is aborted.
    pub fn run_recovery(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut next_warning = Instant::now();
            loop {
                let started = Instant::now();
                if let Err(error) = catch_panic("XA recovery", self.recover()).await {
                    tracing::warn!(%error, "failed to recover XA transactions; retrying");
                }
                let Backlog { count, oldest_seconds, .. } = self.backlog();
                if oldest_seconds >= WARNING_AGE.as_secs() && started >= next_warning {
                    next_warning = started + WARNING_AGE;
                    tracing::warn!(
                        count,
                        oldest_seconds,
                        "a prepared XA transaction is undecided, and may hold locks and stop garbage collection; see XA RECOVER"
                    );
                }
                let interval = started.elapsed() * IDLE_RATIO;
                tokio::time::sleep(interval.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
            }
        })
    }

    async fn recover(&self) -> Result<()> {
        let records = prepared::branches(self.client()).await?;
        let (waiting, unfinished): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|record| record.state == BranchState::Prepared);
        let oldest = waiting.iter().map(|record| Timestamp(record.id)).min();
        let oldest_seconds = oldest.map_or(0, rutile_client::clock::age_ms) / 1000;
        let writers = waiting.iter().filter(|record| record.parts > 0);
        let oldest_writer = writers.map(|record| Timestamp(record.id)).min();
        *self.backlog.lock() = Backlog { count: waiting.len() as u64, oldest_seconds, oldest_writer };
        let mut result = Ok(());
        for record in &waiting {
            let age_ms = rutile_client::clock::age_ms(Timestamp(record.id));
            if record.timeout_ms.is_some_and(|timeout_ms| age_ms > timeout_ms) {
                let gtrid = hex::encode(&record.gtrid);
                tracing::error!(gtrid, "rolling back an XA transaction after PREPARED_XA_TIMEOUT");
                result = result.and(self.abandon(record).await);
            }
        }
        if unfinished.is_empty() {
            return result;
        }
        // The servers are read after the records, so a server that is missing has not joined since.
        let live = self.catalog.membership().live_servers().await?;
        for record in unfinished {
            let is_running = if record.server == self.catalog.membership().server_id() {
                self.attached.contains(&record.id)
            } else {
                live.contains(&record.server)
            };
            result = result.and(match record.state {
                _ if is_running => Ok(()),
                BranchState::Preparing => self.abandon(&record).await,
                _ => self.finish(&record).await,
            });
        }
        result
    }
}
