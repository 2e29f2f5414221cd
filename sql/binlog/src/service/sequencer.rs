//! The sequencer, which turns the change feed into the transactions of the binary log. It is a
//! [job](rutile_cluster::jobs) that one SQL server runs. Every server keeps its cached head current.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_catalog::meta::binlog as catalog_log;
use rutile_catalog::meta::binlog::FollowedRecord;
use rutile_client::{FeedEvent, FeedOptions, KeyChange, clock};
use rutile_cluster::jobs::{Attempt, Claimant, Fence, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::reserved::TABLES;
use rutile_schema::model::LoggedStatement;
use tokio::sync::mpsc;

use super::Binlog;
use super::appender::{self, APPENDS_MAX};
use super::rows::TransactionRows;
use super::storage::{self, Head};
use super::tables::LoggedTables;
use super::writer::LogWriter;

/// Interval between reads of the head and between checks of the assignment, while the log is on.
const TICK: Duration = Duration::from_millis(250);
/// Interval between reads of the head of a log that is off.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which an idle log stores its checkpoint.
const IDLE_CHECKPOINT_MS: u64 = 2_000;
/// Duration from which a failed attempt of the sequencer is too expensive to repeat at once.
const LONG_ATTEMPT: Duration = Duration::from_secs(5);
/// Age of the checkpoint from which deposing the sequencer may discard much work. It exceeds an ordinary
/// failover.
const LONG_LAG_MS: u64 = 10_000;

/// The job that runs the sequencer whenever the log is on. A new sequencer deposes the old sequencer.
pub struct BinlogSequencer {
    pub binlog: Arc<Binlog>,
    pub server_version: &'static str,
}

impl JobKind for BinlogSequencer {
    fn name(&self) -> &'static str {
        "binlog-sequencer"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.binlog.cached().is_running() {
                tokio::time::sleep(TICK).await;
            } else {
                // The sender lives as long as the handle.
                let _ = self.binlog.head.subscribe().wait_for(|head| head.is_running()).await;
            }
        })
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let head = self.binlog.cached();
        let mut jobs = Vec::new();
        if head.is_running() {
            // A new sequencer starts a large transaction over, so one late renewal of a busy server must not
            // be enough to depose its sequencer then.
            let is_far_behind = clock::age_ms(Timestamp(head.checkpoint)) >= LONG_LAG_MS;
            let delay = if is_far_behind {
                FailoverDelay::UntilLeaseExpires
            } else {
                FailoverDelay::UntilUnresponsive
            };
            let placement = Placement::StartedWhereAssigned { task: ClusterTask::Binlog, delay };
            jobs.push(PendingJob::new(JobKey::BinlogSequencer, placement, |attempt| self.run(attempt)));
        }
        Box::pin(std::future::ready(Ok(jobs)))
    }
}

impl BinlogSequencer {
    /// Runs the sequencer for one epoch. Turning the log off ends the epoch too.
    async fn run(self: Arc<Self>, attempt: Attempt) -> Result<()> {
        let started_at = Instant::now();
        let checkpoint = self.binlog.cached().checkpoint;
        let result = self.binlog.lead(self.server_version, attempt.claimant()).await;
        // A large transaction that does not fit in the spill quota must not be read over and over.
        if started_at.elapsed() >= LONG_ATTEMPT && self.binlog.cached().checkpoint == checkpoint {
            attempt.note_discarded_work();
        }
        result
    }
}

impl Binlog {
    fn is_active(&self) -> bool {
        self.is_enabled() || self.cached().enabled
    }

    /// Keeps the cached head current, until the future is dropped. A cluster that has never had a log sees no
    /// requests after the first.
    pub async fn follow_head(self: Arc<Self>) {
        let mut polled = None::<Instant>;
        loop {
            let is_due = |at: Instant| self.cached().revision > 0 && at.elapsed() >= IDLE_POLL_INTERVAL;
            if (self.is_active() || polled.is_none_or(is_due)) && self.poll().await.is_ok() {
                polled = Some(Instant::now());
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Starts a new epoch and runs the sequencer until the epoch ends.
    async fn lead(self: &Arc<Self>, server_version: &'static str, claimant: Claimant) -> Result<()> {
        let take_over = |head: &mut Head| {
            Fence::claim(head, claimant)?;
            head.check_running()
        };
        let head = self.update(&[], take_over).await?;
        let epoch = head.epoch;
        let fence = Fence::of(&*head);
        let since = head.since;
        tracing::info!(epoch, "this server is now the sequencer of the binary log");
        if !self.hold_safe_point(Timestamp(head.checkpoint)).await? {
            tracing::error!(
                "garbage collection has overtaken the binary log; it continues after an incident"
            );
            let now = self.client().timestamp().await?;
            let skip = |head: &mut Head| {
                if fence.admits(head) {
                    head.restart_at(now);
                }
                Ok(())
            };
            return self.update(&[], skip).await.map(drop);
        }
        let mut changes = self.head.subscribe();
        let deposed = async { changes.wait_for(|head| head.epoch > epoch).await.is_ok() };
        let result = tokio::select! {
            biased;
            _ = deposed => Ok(()),
            result = self.sequence(server_version, &head) => result,
        };
        if let Err(error @ Error::LateCommit { .. }) = &result {
            self.stop_at_incident(since, error).await;
            return Ok(());
        }
        result
    }

    /// Runs the stages of the sequencer in the epoch of `head`, until one fails.
    async fn sequence(self: &Arc<Self>, server_version: &'static str, head: &Head) -> Result<()> {
        let epoch = Fence::of(head);
        storage::delete(self.client(), storage::unpublished(head), |stored| stored.check_epoch(epoch))
            .await?;
        let (sender, queue) = mpsc::channel(APPENDS_MAX);
        // The task is never aborted, because an interrupted commit would leave the head locked. It ends with
        // the queue, or at the next epoch.
        let appending = tokio::spawn(appender::run(Arc::clone(self), epoch, queue));
        let encoding = async move {
            let writer = LogWriter::open(&self.settings, self.uuid, server_version, head, sender).await?;
            Sequencer::run(self, writer).await
        };
        tokio::select! {
            biased;
            ended = appending => ended.map_err(appender::task_error)?,
            result = encoding => result,
        }
    }

    /// Stops the log that began at `since` on all servers. Retries until the incident is stored, because the
    /// next sequencer would continue after the gap.
    async fn stop_at_incident(&self, since: u64, cause: &Error) {
        tracing::error!(error = %cause, "the binary log has stopped: turn it off and on, and provision the replicas again");
        let stop = |head: &mut Head| {
            if head.is_running() && head.since == since {
                head.incident = Some(cause.to_string());
                head.epoch += 1;
            }
            Ok(())
        };
        while let Err(error) = self.update(&[], stop).await {
            tracing::warn!(%error, "failed to store the binary log's incident; will retry");
            tokio::time::sleep(TICK).await;
        }
    }
}

/// A transaction of which the feed has delivered some changes.
struct OpenTransaction {
    start_ts: Timestamp,
    commit_ts: Timestamp,
    is_logged: bool,
    statements: Vec<LoggedStatement>,
    rows: TransactionRows,
}

/// Groups the changes of the feed into transactions and appends them to the log.
struct Sequencer<'a> {
    binlog: &'a Binlog,
    writer: LogWriter<'a>,
    tables: LoggedTables,
    eval: EvalContext,
    open: Option<OpenTransaction>,
}

impl<'a> Sequencer<'a> {
    /// Follows the feed from the checkpoint until an error occurs.
    async fn run(binlog: &'a Binlog, writer: LogWriter<'a>) -> Result<()> {
        let client = binlog.client();
        let checkpoint = writer.checkpoint();
        let mut ranges = catalog_log::followed_ranges();
        ranges.push(KeyRange::prefix(TABLES));
        let options = FeedOptions {
            old_values: true,
            skip_index_entries: true,
            ignore_ingestions: true,
            ..FeedOptions::default()
        };
        let mut feed = client.change_feed(ranges, checkpoint, options);
        let tables = LoggedTables::load(&binlog.catalog, &client.snapshot(checkpoint)).await?;
        let mut sequencer = Sequencer { binlog, writer, tables, eval: EvalContext::default(), open: None };
        loop {
            match feed.next().await? {
                FeedEvent::Changes(changes) => {
                    for change in changes {
                        sequencer.on_change(change).await?;
                    }
                    tokio::task::yield_now().await;
                }
                FeedEvent::Resolved(ts) => sequencer.on_resolved(ts).await?,
                // Rows are ingested only under IDs that are not logged yet. Publishing the table logs its
                // contents.
                FeedEvent::Ingested { .. } => {}
            }
        }
    }

    async fn on_change(&mut self, change: KeyChange) -> Result<()> {
        let KeyChange { key, value, old_value, start_ts, commit_ts } = change;
        if let Some(ended) =
            self.open.take_if(|open| (open.commit_ts, open.start_ts) != (commit_ts, start_ts))
        {
            let ended_ts = ended.commit_ts;
            self.append(ended).await?;
            // A checkpoint cannot separate transactions with the same commit timestamp.
            if ended_ts < commit_ts && self.writer.is_full() {
                self.writer.publish(ended_ts).await?;
            }
        }
        let server_id = self.writer.server_id();
        let open = self.open.get_or_insert_with(|| OpenTransaction {
            start_ts,
            commit_ts,
            is_logged: true,
            statements: Vec::new(),
            rows: TransactionRows::new(server_id, commit_ts),
        });
        // The catalog's keys sort before the rows, so they come first within a transaction.
        if !key.starts_with(TABLES) {
            match catalog_log::decode_record(&key, value.as_deref())? {
                Some(FollowedRecord::Change(change)) => {
                    self.tables.apply(change, &self.binlog.catalog.snapshot());
                }
                Some(FollowedRecord::Diff { diff, .. }) => open.statements.extend(diff.logged),
                Some(FollowedRecord::Unlogged) => open.is_logged = false,
                None => {}
            }
        } else if let Some(table) = self.tables.describe_row(&key).filter(|_| open.is_logged) {
            open.rows.add(&self.eval, table, &key, old_value.as_deref(), value.as_deref());
            open.rows.spill_if_large().await?;
        }
        Ok(())
    }

    async fn on_resolved(&mut self, resolved: Timestamp) -> Result<()> {
        if let Some(ended) = self.open.take() {
            self.append(ended).await?;
        }
        // The head holds the requests. While there are appends, they keep the cached one current.
        let head =
            if self.writer.has_unpublished() { self.binlog.cached() } else { self.binlog.poll().await? };
        self.writer.rotate_if_due(resolved, head.rotate_before);
        let checkpoint = self.writer.checkpoint();
        let is_stale = resolved.physical_ms() >= checkpoint.physical_ms() + IDLE_CHECKPOINT_MS;
        if self.writer.has_unpublished() || head.wanted_ts > checkpoint.0 || is_stale {
            self.writer.publish(resolved).await?;
        }
        Ok(())
    }

    async fn append(&mut self, transaction: OpenTransaction) -> Result<()> {
        let OpenTransaction { commit_ts, is_logged, statements, rows, .. } = transaction;
        if !is_logged {
            return Ok(());
        }
        for statement in statements {
            if !statement.sql.is_empty() {
                self.writer.statement(commit_ts, &statement);
            }
            for id in statement.contents {
                if let Some(table) = self.tables.describe(id) {
                    let snapshot = self.binlog.client().snapshot(commit_ts);
                    self.writer.table_contents(&snapshot, table, &self.eval).await?;
                }
            }
        }
        self.writer.transaction(commit_ts, rows).await
    }
}
