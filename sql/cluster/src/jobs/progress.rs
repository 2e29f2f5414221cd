//! The rate limit of a job, and the report of its progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rutile_schema::model::job::{DdlJob, JobProgress, JobStage, JobState};
use tokio::time::{Instant, sleep_until};

/// The time by which a job may catch up after it has fallen behind its rate.
const BURST: Duration = Duration::from_millis(500);
/// The work of this time is admitted at once, so that a waiting job soon notices a new limit.
const SLICE: Duration = Duration::from_millis(100);

/// Limits the units of work per second, such as rows or bytes, for all workers of a job together.
///
/// It uses the generic cell rate algorithm: work moves a deadline into the future, and the worker sleeps
/// until the deadline. At 1,000 rows per second, 300 rows that took 100 ms to write are followed by a sleep
/// of 200 ms.
#[derive(Default)]
pub struct RateLimiter {
    /// 0 means unlimited.
    units_per_s_max: AtomicU64,
    /// The time at which the work admitted so far is within the limit.
    deadline: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Sets the limit in units per second. 0 means unlimited.
    pub fn set_limit(&self, units_per_s: u64) {
        self.units_per_s_max.store(units_per_s, Ordering::Relaxed);
    }

    /// Returns the limit in units per second, if there is one.
    pub fn limit(&self) -> Option<u64> {
        Some(self.units_per_s_max.load(Ordering::Relaxed)).filter(|limit| *limit > 0)
    }

    /// Sleeps until `units` more are within the limit.
    pub async fn admit(&self, mut units: u64) {
        while units > 0 {
            units -= self.admit_some(units).await;
        }
    }

    /// Like [`RateLimiter::admit`], but admits only as many of the `units` as take about 100 ms, and at least
    /// one. Returns their number.
    pub async fn admit_some(&self, units: u64) -> u64 {
        let (admitted, deadline) = self.reserve(units, Instant::now());
        if let Some(deadline) = deadline {
            sleep_until(deadline).await;
        }
        admitted
    }

    /// Returns the number of admitted units, and the time until which the worker must sleep, if it must.
    fn reserve(&self, units: u64, now: Instant) -> (u64, Option<Instant>) {
        let Some(limit) = self.limit() else { return (units, None) };
        let units_per_slice = (limit as f64 * SLICE.as_secs_f64()) as u64;
        let admitted = units.min(units_per_slice.max(1));
        let mut deadline = self.deadline.lock();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let start = deadline.map_or(now, |deadline| deadline.max(earliest));
        *deadline = Some(start + Duration::from_secs_f64(admitted as f64 / limit as f64));
        (admitted, deadline.filter(|deadline| *deadline > now))
    }
}

/// The progress of a job, for display.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ProgressReport {
    /// The units of work that are done.
    pub done: u64,
    /// `None` if the total is unknown. Only a successful job has 100.
    pub percent: Option<u64>,
    pub units_per_s: Option<f64>,
    pub seconds_left: Option<u64>,
}

impl ProgressReport {
    /// Reports on a job that has not succeeded. `total` is an estimate, and 0 if it is unknown.
    pub fn unfinished(done: u64, total: u64, units_per_s: Option<f64>) -> ProgressReport {
        let percent = done.saturating_mul(100).checked_div(total).map(|percent| percent.min(99));
        let seconds_left = units_per_s.map(|rate| (total.saturating_sub(done) as f64 / rate).ceil() as u64);
        ProgressReport { done, percent, units_per_s, seconds_left }
    }

    /// Reports on a job that has succeeded.
    pub fn succeeded(done: u64) -> ProgressReport {
        ProgressReport { done, percent: Some(100), units_per_s: None, seconds_left: None }
    }

    /// Reports on a schema change or a clone, in rows, from the progress that it has last saved.
    pub fn of_ddl_job(job: &DdlJob, saved: Option<&JobProgress>) -> ProgressReport {
        if job.state == JobState::Done {
            return ProgressReport::succeeded(job.rows_done);
        }
        let stage = job.work.as_ref().map(|work| work.stage);
        let stage = stage.or(job.is_unfinished_clone().then_some(JobStage::Copying));
        // Progress that was saved in another stage does not apply to the current stage.
        let Some(saved) = saved.filter(|saved| Some(saved.stage) == stage) else {
            return ProgressReport::unfinished(job.rows_done, 0, None);
        };
        let rows_per_s = Some(saved.rows_per_s).filter(|rate| *rate >= 1.0);
        ProgressReport::unfinished(saved.rows_done, saved.rows_estimated, rows_per_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_admitted_in_slices_and_idle_time_earns_one_burst() {
        let limiter = RateLimiter::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(limiter.reserve(5000, at(0)), (5000, None));
        limiter.set_limit(1000);
        assert_eq!(limiter.reserve(5000, at(0)), (100, Some(at(100))));
        assert_eq!(limiter.reserve(50, at(0)), (50, Some(at(150))), "workers share the limit");
        for _ in 0..5 {
            assert_eq!(limiter.reserve(100, at(60_000)), (100, None));
        }
        assert_eq!(limiter.reserve(100, at(60_000)), (100, Some(at(60_100))));
        limiter.set_limit(1);
        assert_eq!(limiter.reserve(100, at(60_100)), (1, Some(at(61_100))));
    }

    #[test]
    fn only_a_successful_job_is_complete() {
        let report = ProgressReport::unfinished(250, 1000, Some(100.0));
        assert_eq!((report.percent, report.seconds_left), (Some(25), Some(8)));
        assert_eq!(ProgressReport::unfinished(2000, 1000, None).percent, Some(99));
        assert_eq!(ProgressReport::unfinished(2000, 0, None).percent, None);
    }
}
