//! The retention of the binary log, as a kind of [job](rutile_cluster::jobs). Its work is safe to repeat.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_catalog::meta::binlog as catalog_log;
use rutile_cluster::jobs::{Attempt, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay};
use rutile_error::Result;
use rutile_proto::ids::Timestamp;

use super::Binlog;
use super::storage::{self, Head};

/// Interval between rounds of retention.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a difference between the catalog's flag and the head is due to an interrupted statement.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(15);

/// The job that applies the retention of the binary log.
pub struct BinlogRetention {
    binlog: Arc<Binlog>,
    /// When the catalog's flag and the head last agreed on whether the log is on.
    consistent_at: Mutex<Instant>,
}

impl BinlogRetention {
    pub fn new(binlog: Arc<Binlog>) -> BinlogRetention {
        BinlogRetention { binlog, consistent_at: Mutex::new(Instant::now()) }
    }

    /// Returns whether a statement that turned the log on or off has been interrupted.
    fn is_switch_interrupted(&self) -> bool {
        let mut consistent_at = self.consistent_at.lock();
        if self.binlog.cached().enabled == self.binlog.is_enabled() {
            *consistent_at = Instant::now();
        }
        consistent_at.elapsed() >= SWITCH_TIMEOUT
    }

    async fn run(self: Arc<Self>, attempt: Attempt) -> Result<()> {
        loop {
            self.binlog.maintain_once(self.is_switch_interrupted()).await?;
            if !attempt.pause(INTERVAL).await {
                return Ok(());
            }
        }
    }
}

impl JobKind for BinlogRetention {
    fn name(&self) -> &'static str {
        "binlog-retention"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let head = self.binlog.cached();
        let mut jobs = Vec::new();
        if self.is_switch_interrupted() || head.enabled || head.swept < head.start() {
            let placement = Placement::WhileAssigned {
                task: ClusterTask::Binlog,
                delay: FailoverDelay::UntilUnresponsive,
            };
            jobs.push(PendingJob::new(JobKey::BinlogRetention, placement, |attempt| self.run(attempt)));
        }
        Box::pin(std::future::ready(Ok(jobs)))
    }
}

impl Binlog {
    /// Advances the GC safe point, applies retention and deletes purged records. If `is_interrupted` is set,
    /// it completes an interrupted statement that turned the log on or off instead.
    async fn maintain_once(&self, is_interrupted: bool) -> Result<()> {
        if is_interrupted {
            let (snapshot, _) = self.snapshot().await?;
            return if catalog_log::is_enabled(&snapshot).await? {
                self.start().await
            } else {
                self.stop().await
            };
        }
        let (snapshot, head) = self.snapshot().await?;
        if head.enabled {
            if head.is_running() {
                self.hold_safe_point(Timestamp(head.checkpoint)).await?;
            }
            // The log may have been turned off in the meantime. A log that has stopped never resumes at its
            // checkpoint.
            if self.poll().await?.is_running() {
                let files = storage::files(&snapshot, &head).await?;
                let first =
                    self.settings.read().first_retained(&files, head.end, snapshot.ts().physical_ms());
                if let Some(first) = first.filter(|first| first.start > head.start()) {
                    self.purge_before(first).await?;
                }
            } else {
                self.release_safe_point().await?;
            }
        }
        if head.swept < head.start() {
            storage::delete(self.client(), storage::purged(&head), |_| Ok(())).await?;
            let start = head.start();
            let sweep = |head: &mut Head| {
                head.swept = head.swept.max(start);
                Ok(())
            };
            self.update(&[], sweep).await?;
        }
        Ok(())
    }
}
