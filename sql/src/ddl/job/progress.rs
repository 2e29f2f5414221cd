//! In-memory job progress, shared by the worker, the waiting client and the task that persists it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_client::{Client, KeyRange, Timestamp};
use rutile_expr::Stage;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use rutile_catalog::model::TableId;
use rutile_catalog::model::job::{Anchor, JobProgress, Stage as JobStage};
use rutile_error::Result;

/// Maximum time before throttled work notices a new rate limit.
const LIMIT_LOOK: Duration = Duration::from_millis(100);

/// The reason that a job is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Halt {
    /// The user cancelled the job; it must roll back.
    Cancelled,
    /// The waiting statement was killed; the job must roll back.
    Killed,
    /// The user paused the job.
    Paused,
    /// Another server has taken over the job, or this server is stopping.
    LetGo,
}

/// The state from which the next job owner resumes.
#[derive(Default)]
struct Kept {
    /// Finished ranges, disjoint and sorted.
    finished: Vec<KeyRange>,
    /// Number of rows in the finished ranges.
    rows: u64,
    anchor: Option<Anchor>,
}

/// The progress, rate limit and stop signal of a running job.
#[derive(Default)]
pub struct Progress {
    rows_done: AtomicU64,
    rows_estimated: AtomicU64,
    /// Rate limit; 0 means unlimited.
    rows_per_s_max: AtomicU64,
    /// When the rate limiter last admitted rows.
    paced: Mutex<Option<Instant>>,
    kept: Mutex<Kept>,
    /// Whether a checkpoint was ever created, so that a service safe point may exist.
    was_anchored: AtomicBool,
    job_stage: Mutex<JobStage>,
    stage: Arc<Stage>,
    halted: Mutex<(Option<Halt>, CancellationToken)>,
    changed: Notify,
    /// The flag polled by expression evaluation.
    killed: Arc<AtomicBool>,
}

impl Progress {
    /// Restores saved progress.
    pub fn resumed(known: &JobProgress) -> Progress {
        Progress {
            rows_done: AtomicU64::new(known.rows_finished),
            kept: Mutex::new(Kept {
                finished: known.ranges(),
                rows: known.rows_finished,
                anchor: known.anchor.clone(),
            }),
            was_anchored: AtomicBool::new(known.anchor.is_some()),
            job_stage: Mutex::new(known.stage),
            ..Progress::default()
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
        *self.kept.lock() = Kept::default();
    }

    /// Resets the row count to that of the finished ranges.
    pub fn rewind(&self) {
        self.rows_done.store(self.kept.lock().rows, Ordering::Relaxed);
    }

    /// Returns the checkpoint of the current stage, if any.
    pub fn anchor(&self) -> Option<Anchor> {
        self.kept.lock().anchor.clone()
    }

    /// Returns the checkpoint timestamp for backfilling the table `target_id`, creating the checkpoint if
    /// necessary. The timestamp survives failover.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained.
    pub async fn anchored(&self, into: TableId, client: &Client) -> Result<Timestamp> {
        if let Some(anchor) = self.anchor() {
            return Ok(Timestamp(anchor.at));
        }
        let ts = client.ingest_timestamp().await?;
        self.was_anchored.store(true, Ordering::Relaxed);
        self.kept.lock().anchor = Some(Anchor { into, at: ts.0, ..Anchor::default() });
        Ok(ts)
    }

    /// Returns whether a checkpoint was ever created.
    pub fn was_anchored(&self) -> bool {
        self.was_anchored.load(Ordering::Relaxed)
    }

    /// Updates the checkpoint, if there is one.
    pub fn edit_anchor(&self, edit: impl FnOnce(&mut Anchor)) {
        if let Some(anchor) = &mut self.kept.lock().anchor {
            edit(anchor);
        }
    }

    /// Returns the stage that the progress applies to.
    pub fn job_stage(&self) -> JobStage {
        *self.job_stage.lock()
    }

    /// Returns the wait state shown in the process list.
    pub fn stage(&self) -> &Arc<Stage> {
        &self.stage
    }

    /// Adds to the number of processed rows.
    pub fn add_rows(&self, rows: u64) {
        self.rows_done.fetch_add(rows, Ordering::Relaxed);
    }

    /// Sets the rate limit in rows per second. 0 means unlimited.
    pub fn set_limit(&self, rows_per_s: u64) {
        self.rows_per_s_max.store(rows_per_s, Ordering::Relaxed);
    }

    /// Returns the rate limit in rows per second, if any.
    pub fn limit(&self) -> Option<u64> {
        Some(self.rows_per_s_max.load(Ordering::Relaxed)).filter(|limit| *limit > 0)
    }

    /// Like [`Self::add_rows`], but sleeps to respect the rate limit. Must not be used while writers are
    /// blocked.
    pub async fn pace(&self, mut rows: u64) {
        let mut since = self.paced.lock().unwrap_or_else(Instant::now);
        while let Some(limit) = self.limit().filter(|_| rows > 0 && self.halted().is_none()) {
            let some = rows.min(((limit as f64 * LIMIT_LOOK.as_secs_f64()) as u64).max(1));
            since += Duration::from_secs_f64(some as f64 / limit as f64);
            tokio::time::sleep_until(since.into()).await;
            self.add_rows(some);
            rows -= some;
        }
        self.add_rows(rows);
        *self.paced.lock() = Some(Instant::now());
    }

    /// Marks a range as durably finished. Only one range may be in progress at a time.
    pub fn finish(&self, range: KeyRange) {
        self.finish_with(range, |_| {});
    }

    /// Like [`Self::finish`], but `edit` also records the range's results in the checkpoint.
    pub fn finish_with(&self, range: KeyRange, edit: impl FnOnce(&mut Anchor)) {
        let mut kept = self.kept.lock();
        kept.rows = self.rows_done.load(Ordering::Relaxed);
        if let Some(anchor) = &mut kept.anchor {
            edit(anchor);
        }
        let at = kept.finished.partition_point(|other| other.start < range.start);
        kept.finished.insert(at, range);
        let mut merged: Vec<KeyRange> = Vec::with_capacity(kept.finished.len());
        for range in kept.finished.drain(..) {
            match merged.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.clone().max(range.end),
                _ => merged.push(range),
            }
        }
        kept.finished = merged;
    }

    /// Returns the unfinished parts of `range`.
    pub fn left_of(&self, range: &KeyRange) -> Vec<KeyRange> {
        let mut left = Vec::new();
        let mut start = range.start.clone();
        for done in &self.kept.lock().finished {
            if done.end <= start || done.start >= range.end {
                continue;
            }
            if start < done.start {
                left.push(KeyRange::new(start, done.start.clone()));
            }
            start = done.end.clone();
        }
        if start < range.end {
            left.push(KeyRange::new(start, range.end.clone()));
        }
        left
    }

    /// Returns the progress record to persist for the next job owner.
    pub fn to_be_kept(&self, rows_per_s: f64) -> JobProgress {
        let (rows_done, rows_estimated) = self.rows();
        let stage = self.job_stage();
        let kept = self.kept.lock();
        JobProgress {
            stage,
            rows_done,
            rows_finished: kept.rows,
            rows_estimated,
            rows_per_s,
            finished: JobProgress::encode_ranges(&kept.finished),
            anchor: kept.anchor.clone(),
        }
    }

    /// Returns the number of processed rows and the estimated total.
    pub fn rows(&self) -> (u64, u64) {
        let done = self.rows_done.load(Ordering::Relaxed);
        (done, self.rows_estimated.load(Ordering::Relaxed).max(done))
    }

    /// Requests a stop. The first reason wins, except that a pause can be overridden and loss of ownership
    /// overrides everything.
    pub fn halt(&self, why: Halt) {
        let mut halted = self.halted.lock();
        // Once another server owns the job, that server decides the outcome regardless of earlier requests.
        if why == Halt::LetGo || matches!(halted.0, None | Some(Halt::Paused)) {
            halted.0 = Some(why);
            halted.1.cancel();
            self.killed.store(true, Ordering::Relaxed);
            self.changed.notify_waiters();
        }
    }

    /// Returns the reason for the requested stop, if any.
    pub fn halted(&self) -> Option<Halt> {
        self.halted.lock().0
    }

    /// Clears the stop request, so that the job can resume or roll back.
    pub fn go_on(&self) {
        *self.halted.lock() = (None, CancellationToken::new());
        self.killed.store(false, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    /// Waits until the stop reason satisfies `predicate`.
    pub async fn until(&self, holds: impl Fn(Option<Halt>) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if holds(self.halted()) {
                return;
            }
            changed.await;
        }
    }

    /// Formats the state for the process list, such as `add index: 1200 of about 5000 rows (24 %)`.
    pub fn describe(&self, kind: &str) -> String {
        let (done, all) = self.rows();
        match (self.halted(), self.stage.text()) {
            (Some(Halt::Paused), _) => format!("{kind}: paused"),
            (_, waits) if !waits.is_empty() => format!("{kind}: {waits}"),
            _ if all == 0 => kind.to_owned(),
            _ => format!("{kind}: {done} of about {all} rows ({} %)", done * 100 / all),
        }
    }

    /// Returns a token that is cancelled when a stop is requested.
    pub fn token(&self) -> CancellationToken {
        self.halted.lock().1.clone()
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
    fn a_cancelled_job_can_be_lost_to_another_server() {
        let progress = Progress::default();
        [Halt::Cancelled, Halt::LetGo, Halt::Cancelled].into_iter().for_each(|why| progress.halt(why));
        assert!(progress.halted() == Some(Halt::LetGo));
    }

    #[test]
    fn finished_ranges_are_left_out() {
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);
        let progress = Progress::default();
        assert_eq!(progress.left_of(&range("a", "z")), [range("a", "z")]);
        progress.finish(range("f", "h"));
        progress.finish(range("c", "d"));
        progress.finish(range("d", "e"));
        assert_eq!(progress.kept.lock().finished, [range("c", "e"), range("f", "h")]);
        assert_eq!(progress.left_of(&range("a", "z")), [range("a", "c"), range("e", "f"), range("h", "z")]);
        assert_eq!(progress.left_of(&range("d", "g")), [range("e", "f")]);
        assert_eq!(progress.left_of(&range("f", "g")), []);
    }
}
