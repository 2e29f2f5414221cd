//! How far a job is: shared by who does the work, who waits for it, and who writes it down for others.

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

/// How soon work that is held back learns of another limit.
const LIMIT_LOOK: Duration = Duration::from_millis(100);

/// Why a job stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Halt {
    /// It is to be undone, as somebody asked for it.
    Cancelled,
    /// The statement was killed that waits for it: it is to be undone.
    Killed,
    /// It goes on later.
    Paused,
    /// Another server goes on with it, or this one stops.
    LetGo,
}

/// What the next server goes on from.
#[derive(Default)]
struct Kept {
    /// Disjoint, in order.
    finished: Vec<KeyRange>,
    /// Those of finished ranges.
    rows: u64,
    anchor: Option<Anchor>,
}

/// Rows that are done, and what there is to say against going on.
#[derive(Default)]
pub struct Progress {
    rows_done: AtomicU64,
    rows_estimated: AtomicU64,
    /// 0 for any number.
    rows_per_s_max: AtomicU64,
    /// When rows were let pass last.
    paced: Mutex<Option<Instant>>,
    kept: Mutex<Kept>,
    /// Versions were kept for it.
    was_anchored: AtomicBool,
    job_stage: Mutex<JobStage>,
    stage: Arc<Stage>,
    halted: Mutex<(Option<Halt>, CancellationToken)>,
    changed: Notify,
    /// What evaluation polls.
    killed: Arc<AtomicBool>,
}

impl Progress {
    /// As it was written down.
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

    /// Rows are looked at in a stage, so many as it seems. What is finished stays so within one stage.
    pub fn enter(&self, stage: JobStage, rows_estimated: u64) {
        self.rows_estimated.store(rows_estimated, Ordering::Relaxed);
        if std::mem::replace(&mut *self.job_stage.lock(), stage) != stage {
            self.restart();
        }
    }

    /// All rows are to be done again.
    pub fn restart(&self) {
        self.rows_done.store(0, Ordering::Relaxed);
        *self.kept.lock() = Kept::default();
    }

    /// The rows of ranges that are not finished are to be done again.
    pub fn rewind(&self) {
        self.rows_done.store(self.kept.lock().rows, Ordering::Relaxed);
    }

    /// What all ranges of this stage have in common, if they have.
    pub fn anchor(&self) -> Option<Anchor> {
        self.kept.lock().anchor.clone()
    }

    /// The timestamp at which whatever goes `into` this id is read and stored: always the same, also in the next server.
    pub async fn anchored(&self, into: TableId, client: &Client) -> Result<Timestamp> {
        if let Some(anchor) = self.anchor() {
            return Ok(Timestamp(anchor.at));
        }
        let ts = client.ingest_timestamp().await?;
        self.was_anchored.store(true, Ordering::Relaxed);
        self.kept.lock().anchor = Some(Anchor { into, at: ts.0, ..Anchor::default() });
        Ok(ts)
    }

    /// Whether there has ever been an anchor.
    pub fn was_anchored(&self) -> bool {
        self.was_anchored.load(Ordering::Relaxed)
    }

    /// Notes what is true of the anchor now.
    pub fn edit_anchor(&self, edit: impl FnOnce(&mut Anchor)) {
        if let Some(anchor) = &mut self.kept.lock().anchor {
            edit(anchor);
        }
    }

    /// The stage in which rows are looked at.
    pub fn job_stage(&self) -> JobStage {
        *self.job_stage.lock()
    }

    /// What the job waits for.
    pub fn stage(&self) -> &Arc<Stage> {
        &self.stage
    }

    /// More rows are done.
    pub fn add_rows(&self, rows: u64) {
        self.rows_done.fetch_add(rows, Ordering::Relaxed);
    }

    /// From now on so many rows a second at most; 0 for any number.
    pub fn set_limit(&self, rows_per_s: u64) {
        self.rows_per_s_max.store(rows_per_s, Ordering::Relaxed);
    }

    /// Rows a second at most.
    pub fn limit(&self) -> Option<u64> {
        Some(self.rows_per_s_max.load(Ordering::Relaxed)).filter(|limit| *limit > 0)
    }

    /// As [`Progress::add_rows`], no faster than the limit allows. For work that no writer waits for.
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

    /// Nothing is left to be done between two keys, whatever happens to this server now. One range is worked on at a time.
    pub fn finish(&self, range: KeyRange) {
        self.finish_with(range, |_| {});
    }

    /// The same; `edit` notes what came of the range.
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

    /// What of a range is still to be done.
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

    /// What the next server is to know.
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

    /// Rows done, and how many there are by estimate.
    pub fn rows(&self) -> (u64, u64) {
        let done = self.rows_done.load(Ordering::Relaxed);
        (done, self.rows_estimated.load(Ordering::Relaxed).max(done))
    }

    /// Asks the work to stop. The first reason counts, but undoing comes before a pause.
    pub fn halt(&self, why: Halt) {
        let mut halted = self.halted.lock();
        // Whatever was wished of a job that is another server's by now, that one says what became of it.
        if why == Halt::LetGo || matches!(halted.0, None | Some(Halt::Paused)) {
            halted.0 = Some(why);
            halted.1.cancel();
            self.killed.store(true, Ordering::Relaxed);
            self.changed.notify_waiters();
        }
    }

    /// Why the work stops.
    pub fn halted(&self) -> Option<Halt> {
        self.halted.lock().0
    }

    /// What has stopped goes on, if only to be undone.
    pub fn go_on(&self) {
        *self.halted.lock() = (None, CancellationToken::new());
        self.killed.store(false, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    /// Returns when something holds of the reason to stop.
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

    /// For the process list: `add index: 1200 of about 5000 rows (24 %)`.
    pub fn describe(&self, kind: &str) -> String {
        let (done, all) = self.rows();
        match (self.halted(), self.stage.text()) {
            (Some(Halt::Paused), _) => format!("{kind}: paused"),
            (_, waits) if !waits.is_empty() => format!("{kind}: {waits}"),
            _ if all == 0 => kind.to_owned(),
            _ => format!("{kind}: {done} of about {all} rows ({} %)", done * 100 / all),
        }
    }

    /// Set when the work is to stop.
    pub fn token(&self) -> CancellationToken {
        self.halted.lock().1.clone()
    }

    /// The same for evaluation.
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
