//! In-memory job progress, shared by the worker, the waiting client and the task that persists it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rutile_base::stage::ExecutionStage;
use rutile_client::Client;
use rutile_cluster::jobs::RateLimiter;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use rutile_error::Result;
use rutile_schema::model::TableId;
use rutile_schema::model::job::{Checkpoint, JobProgress, JobStage};

/// The reason that a job is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// The user cancelled the job; it must roll back.
    Cancelled,
    /// The waiting statement was killed; the job must roll back.
    Killed,
    /// The user paused the job.
    Paused,
    /// Another server has taken over the job, or this server is stopping.
    OwnershipLost,
}

/// The state from which the next job owner resumes.
#[derive(Default)]
struct ResumeState {
    /// Finished ranges, disjoint and sorted.
    finished: Vec<KeyRange>,
    /// Number of rows in the finished ranges.
    rows: u64,
    checkpoint: Option<Checkpoint>,
}

/// The progress, rate limit and stop signal of a running job.
#[derive(Default)]
pub struct ProgressTracker {
    rows_done: AtomicU64,
    rows_estimated: AtomicU64,
    /// Limits the rows per second.
    limiter: RateLimiter,
    resume_state: Mutex<ResumeState>,
    /// Whether a checkpoint was ever created, so that a service safe point may exist.
    had_checkpoint: AtomicBool,
    job_stage: Mutex<JobStage>,
    stage: Arc<ExecutionStage>,
    stop_state: Mutex<(Option<StopReason>, CancellationToken)>,
    changed: Notify,
    /// The flag polled by expression evaluation.
    killed: Arc<AtomicBool>,
}

impl ProgressTracker {
    /// Restores saved progress.
    pub fn resumed(saved: &JobProgress) -> ProgressTracker {
        ProgressTracker {
            rows_done: AtomicU64::new(saved.rows_finished),
            resume_state: Mutex::new(ResumeState {
                finished: saved.ranges(),
                rows: saved.rows_finished,
                checkpoint: saved.checkpoint.clone(),
            }),
            had_checkpoint: AtomicBool::new(saved.checkpoint.is_some()),
            job_stage: Mutex::new(saved.stage),
            ..ProgressTracker::default()
        }
    }

    /// Enters a stage that processes about `rows_estimated` rows. Finished ranges are retained if the stage
    /// is unchanged.
    pub fn enter(&self, stage: JobStage, rows_estimated: u64) {
        self.rows_estimated.store(rows_estimated, Ordering::Relaxed);
        if std::mem::replace(&mut *self.job_stage.lock(), stage) != stage {
            self.restart();
        }
    }

    /// Discards all progress.
    pub fn restart(&self) {
        self.rows_done.store(0, Ordering::Relaxed);
        *self.resume_state.lock() = ResumeState::default();
    }

    /// Resets the row count to that of the finished ranges.
    pub fn rewind(&self) {
        self.rows_done.store(self.resume_state.lock().rows, Ordering::Relaxed);
    }

    /// Returns the checkpoint of the current stage, if any.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        self.resume_state.lock().checkpoint.clone()
    }

    /// Returns the checkpoint timestamp for backfilling the table `target_id`, creating the checkpoint if
    /// necessary. The timestamp survives failover.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained.
    pub async fn checkpoint_ts(&self, target_id: TableId, client: &Client) -> Result<Timestamp> {
        if let Some(checkpoint) = self.checkpoint() {
            return Ok(Timestamp(checkpoint.snapshot_ts));
        }
        let ts = client.ingest_timestamp().await?;
        self.had_checkpoint.store(true, Ordering::Relaxed);
        self.resume_state.lock().checkpoint =
            Some(Checkpoint { target_id, snapshot_ts: ts.0, ..Checkpoint::default() });
        Ok(ts)
    }

    /// Returns whether a checkpoint was ever created.
    pub fn had_checkpoint(&self) -> bool {
        self.had_checkpoint.load(Ordering::Relaxed)
    }

    /// Updates the checkpoint, if there is one.
    pub fn update_checkpoint(&self, edit: impl FnOnce(&mut Checkpoint)) {
        if let Some(checkpoint) = &mut self.resume_state.lock().checkpoint {
            edit(checkpoint);
        }
    }

    /// Returns the stage that the progress applies to.
    pub fn job_stage(&self) -> JobStage {
        *self.job_stage.lock()
    }

    /// Returns the wait state shown in the process list.
    pub fn stage(&self) -> &Arc<ExecutionStage> {
        &self.stage
    }

    /// Adds to the number of processed rows.
    pub fn add_rows(&self, rows: u64) {
        self.rows_done.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns the limiter of the rows per second.
    pub fn limiter(&self) -> &RateLimiter {
        &self.limiter
    }

    /// Like [`Self::add_rows`], but sleeps to respect the rate limit. Must not be used while writers are
    /// blocked.
    pub async fn add_rows_throttled(&self, mut rows: u64) {
        while rows > 0 && self.stop_reason().is_none() {
            let admitted = self.limiter.admit_some(rows).await;
            self.add_rows(admitted);
            rows -= admitted;
        }
        self.add_rows(rows);
    }

    /// Marks a range as durably finished. Only one range may be in progress at a time.
    pub fn finish(&self, range: KeyRange) {
        self.finish_with(range, |_| {});
    }

    /// Like [`Self::finish`], but `edit` also records the range's results in the checkpoint.
    pub fn finish_with(&self, range: KeyRange, edit: impl FnOnce(&mut Checkpoint)) {
        let mut state = self.resume_state.lock();
        state.rows = self.rows_done.load(Ordering::Relaxed);
        if let Some(checkpoint) = &mut state.checkpoint {
            edit(checkpoint);
        }
        let index = state.finished.partition_point(|other| other.start < range.start);
        state.finished.insert(index, range);
        let mut merged: Vec<KeyRange> = Vec::with_capacity(state.finished.len());
        for range in state.finished.drain(..) {
            match merged.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.clone().max(range.end),
                _ => merged.push(range),
            }
        }
        state.finished = merged;
    }

    /// Returns the unfinished parts of `range`.
    pub fn remaining_in(&self, range: &KeyRange) -> Vec<KeyRange> {
        let mut remaining = Vec::new();
        let mut start = range.start.clone();
        for done in &self.resume_state.lock().finished {
            if done.end <= start || done.start >= range.end {
                continue;
            }
            if start < done.start {
                remaining.push(KeyRange::new(start, done.start.clone()));
            }
            start = done.end.clone();
        }
        if start < range.end {
            remaining.push(KeyRange::new(start, range.end.clone()));
        }
        remaining
    }

    /// Returns the progress record to persist for the next job owner.
    pub fn to_record(&self, rows_per_s: f64) -> JobProgress {
        let (rows_done, rows_estimated) = self.rows();
        let stage = self.job_stage();
        let state = self.resume_state.lock();
        JobProgress {
            stage,
            rows_done,
            rows_finished: state.rows,
            rows_estimated,
            rows_per_s,
            finished: JobProgress::encode_ranges(&state.finished),
            checkpoint: state.checkpoint.clone(),
        }
    }

    /// Returns the number of processed rows and the estimated total.
    pub fn rows(&self) -> (u64, u64) {
        let done = self.rows_done.load(Ordering::Relaxed);
        (done, self.rows_estimated.load(Ordering::Relaxed).max(done))
    }

    /// Requests a stop. The first reason wins, except that a pause can be overridden and loss of ownership
    /// overrides everything.
    pub fn stop(&self, reason: StopReason) {
        let mut state = self.stop_state.lock();
        // Once another server owns the job, that server decides the outcome regardless of earlier requests.
        if reason == StopReason::OwnershipLost || matches!(state.0, None | Some(StopReason::Paused)) {
            state.0 = Some(reason);
            state.1.cancel();
            self.killed.store(true, Ordering::Relaxed);
            self.changed.notify_waiters();
        }
    }

    /// Returns the reason for the requested stop, if any.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_state.lock().0
    }

    /// Clears the stop request, so that the job can resume or roll back.
    pub fn resume(&self) {
        *self.stop_state.lock() = (None, CancellationToken::new());
        self.killed.store(false, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    /// Waits until the stop reason satisfies `predicate`.
    pub async fn wait_until(&self, predicate: impl Fn(Option<StopReason>) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if predicate(self.stop_reason()) {
                return;
            }
            changed.await;
        }
    }

    /// Formats the state for the process list, such as `add index: 1200 of about 5000 rows (24 %)`.
    pub fn describe(&self, kind: &str) -> String {
        let (done, total) = self.rows();
        match (self.stop_reason(), self.stage.text()) {
            (Some(StopReason::Paused), _) => format!("{kind}: paused"),
            // Monitoring tools look for MySQL's exact text.
            (_, waits) if waits.starts_with("Waiting for") => waits.to_string(),
            (_, waits) if !waits.is_empty() => format!("{kind}: {waits}"),
            _ if total == 0 => kind.to_owned(),
            _ => format!("{kind}: {done} of about {total} rows ({} %)", done * 100 / total),
        }
    }

    /// Returns a token that is cancelled when a stop is requested.
    pub fn token(&self) -> CancellationToken {
        self.stop_state.lock().1.clone()
    }

    /// Returns the flag that tells expression evaluation to stop.
    pub fn killed(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.killed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ownership_loss_overrides_cancellation() {
        let progress = ProgressTracker::default();
        [StopReason::Cancelled, StopReason::OwnershipLost, StopReason::Cancelled]
            .into_iter()
            .for_each(|reason| progress.stop(reason));
        assert!(progress.stop_reason() == Some(StopReason::OwnershipLost));
    }

    #[test]
    fn remaining_excludes_finished_ranges() {
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);
        let progress = ProgressTracker::default();
        assert_eq!(progress.remaining_in(&range("a", "z")), [range("a", "z")]);
        progress.finish(range("f", "h"));
        progress.finish(range("c", "d"));
        progress.finish(range("d", "e"));
        assert_eq!(progress.resume_state.lock().finished, [range("c", "e"), range("f", "h")]);
        assert_eq!(
            progress.remaining_in(&range("a", "z")),
            [range("a", "c"), range("e", "f"), range("h", "z")]
        );
        assert_eq!(progress.remaining_in(&range("d", "g")), [range("e", "f")]);
        assert_eq!(progress.remaining_in(&range("f", "g")), []);
    }
}
