//! Plan baselines: for each statement digest, the statistics under which its accepted plan was built.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use rutile_statistics::StatsSnapshot;

/// Maximum number of digests that have a baseline.
const BASELINES_MAX: usize = 2000;
/// Number of executions after which a rejected plan is verified again.
const EXECUTIONS_PER_VERIFICATION: u32 = 32;

/// The plan baselines of one server, by database and digest.
pub struct PlanBaselines {
    pub(crate) by_digest: Cache<(Option<String>, [u8; 32]), SharedBaseline>,
    /// Number of new plans that were rejected as slower.
    pub rejected: AtomicU64,
    /// Number of new plans that replaced the accepted plan.
    pub replaced: AtomicU64,
}

impl Default for PlanBaselines {
    fn default() -> PlanBaselines {
        PlanBaselines {
            by_digest: Cache::new(BASELINES_MAX),
            rejected: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
        }
    }
}

pub(crate) type SharedBaseline = Arc<Mutex<Baseline>>;

/// The statistics that produce the accepted plans of one digest.
pub(crate) struct Baseline {
    pub(crate) basis: StatsSnapshot,
    /// The latest statistics that were evaluated.
    pub(crate) latest: StatsSnapshot,
    pub(crate) status: BaselineStatus,
}

/// The result of evaluating the latest statistics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BaselineStatus {
    /// The latest statistics are accepted.
    Accepted,
    /// The latest statistics produced a plan that did not finish within `timeout`. The baseline has been used
    /// for `executions` statements since.
    Rejected { timeout: Duration, executions: u32 },
    /// Undecided. Holds the number of statements for which the old and new statistics produced the same plan.
    Pending(u32),
    /// A new plan is being verified.
    Verifying,
}

impl Baseline {
    /// Returns the statistics to plan the statement with, or `None` to use the `latest`.
    pub(crate) fn evaluate(&mut self, latest: StatsSnapshot) -> Option<StatsSnapshot> {
        if self.latest != latest {
            // The statistics of a dropped table say nothing about the one that replaced it.
            if !self.basis.has_same_tables(&latest) {
                self.basis = latest.clone();
            }
            self.status =
                if self.basis == latest { BaselineStatus::Accepted } else { BaselineStatus::Pending(0) };
            self.latest = latest;
        }
        (self.status != BaselineStatus::Accepted).then(|| self.basis.clone())
    }

    /// Makes the latest statistics the baseline.
    pub(crate) fn accept(&mut self) {
        self.status = BaselineStatus::Accepted;
        self.basis = self.latest.clone();
    }

    /// Records that the accepted plan took `elapsed` where the latest statistics give another plan. Returns
    /// whether to verify that plan now. A rejected plan gets another chance when the accepted one has become
    /// slower, and from time to time in case the comparison was unfair.
    pub(crate) fn begin_verification(&mut self, elapsed: Duration) -> bool {
        let is_due = match &mut self.status {
            BaselineStatus::Pending(_) => true,
            BaselineStatus::Rejected { timeout, executions } => {
                *executions += 1;
                elapsed > *timeout * 2 || *executions >= EXECUTIONS_PER_VERIFICATION
            }
            BaselineStatus::Accepted | BaselineStatus::Verifying => false,
        };
        if is_due {
            self.status = BaselineStatus::Verifying;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_plan_is_verified_again() {
        let millis = Duration::from_millis;
        let status = BaselineStatus::Rejected { timeout: millis(10), executions: 0 };
        let rejected =
            || Baseline { basis: StatsSnapshot::default(), latest: StatsSnapshot::default(), status };
        let mut baseline = rejected();
        assert!(!baseline.begin_verification(millis(15)));
        assert!(baseline.begin_verification(millis(25)), "the accepted plan has become slower");
        assert!(!baseline.begin_verification(millis(99)), "a verification is running");
        let mut baseline = rejected();
        let due = (1..100).find(|_| baseline.begin_verification(millis(10)));
        assert_eq!(due, Some(EXECUTIONS_PER_VERIFICATION));
    }
}
