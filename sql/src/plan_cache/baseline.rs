//! Plan baselines: for each statement digest, the statistics under which its accepted plan was built.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use rutile_catalog::statistics::StatsSnapshot;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

/// Maximum number of digests that have a baseline.
const BASELINES_MAX: usize = 2000;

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
    /// Generation of the latest statistics that were evaluated.
    pub(crate) generation: u64,
    pub(crate) status: BaselineStatus,
}

/// The result of evaluating the latest statistics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BaselineStatus {
    /// The latest statistics are accepted.
    Accepted,
    /// The latest statistics produced a plan that was not faster.
    Rejected,
    /// Undecided. Holds the number of statements for which the old and new statistics produced the same plan.
    Pending(u32),
    /// A new plan is being verified.
    Verifying,
}

impl Baseline {
    /// Returns the baseline statistics if those of this generation have been rejected.
    pub(crate) fn pinned_basis(&self, generation: u64) -> Option<StatsSnapshot> {
        (self.status == BaselineStatus::Rejected && self.generation == generation).then(|| self.basis.clone())
    }

    /// Returns the statistics to plan the statement with, or `None` to use the latest.
    pub(crate) fn evaluate(&mut self, plan: &Plan, ctx: &StatementContext) -> Option<StatsSnapshot> {
        let generation = ctx.statistics.generation();
        if self.generation != generation {
            self.generation = generation;
            let same = self.basis == ctx.statistics.snapshot(plan.tables());
            self.status = if same { BaselineStatus::Accepted } else { BaselineStatus::Pending(0) };
        }
        (self.status != BaselineStatus::Accepted).then(|| self.basis.clone())
    }
}
