//! The time limits of a job's attempts to get a table for itself.
//!
//! A request for an exclusive lock holds up every new statement on the table. A job therefore withdraws its
//! request after a short time, and repeats it when the transactions that were in its way have ended. One long
//! transaction thus causes one short pause. Each further attempt waits a little longer, so that the job also
//! finishes beside an endless series of overlapping transactions.

use std::time::Duration;

use rutile_schema::model::job::JobWork;

/// The length of a rebuild's first attempt, and the amount by which each further attempt is longer.
const REBUILD_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The length of the first attempt of a change in place. It is shorter, because repeating it costs no work.
const IN_PLACE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// A wait for open transactions that ends sooner has met none that a longer attempt would need to outlast.
const IDLE_WAIT_MAX: Duration = Duration::from_millis(200);

/// The attempts that a job has given up.
#[derive(Debug, Default)]
pub struct Withdrawals {
    /// The number of withdrawn attempts after which a transaction was still open.
    extensions: u32,
    /// The time spent in all attempts and between them.
    waited: Duration,
}

impl Withdrawals {
    /// Returns the part of the job's `lock_wait_timeout` that is left.
    pub fn time_left(&self, work: &JobWork) -> Duration {
        Duration::from_millis(work.settings.wait_ms).saturating_sub(self.waited)
    }

    /// Returns the time after which the current attempt is given up.
    pub fn attempt_timeout(&self, work: &JobWork) -> Duration {
        let first = if work.rebuild { REBUILD_ATTEMPT_TIMEOUT } else { IN_PLACE_ATTEMPT_TIMEOUT };
        (first * (self.extensions + 1)).min(self.time_left(work))
    }

    /// Records that the current attempt has been given up.
    pub fn add_attempt(&mut self, work: &JobWork) {
        self.waited += self.attempt_timeout(work);
    }

    /// Records the pause after an attempt, of which `for_transactions` was spent waiting for open
    /// transactions.
    pub fn add_pause(&mut self, pause: Duration, for_transactions: Duration) {
        self.waited += pause;
        // A lock that outlasts transactions, such as that of an idle HANDLER, would not yield to a longer
        // attempt either.
        if for_transactions >= IDLE_WAIT_MAX {
            self.extensions += 1;
        }
    }
}
