//! Plan baselines: for each statement digest, the statistics under which its accepted plan was built.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use rutile_catalog::statistics::Basis;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

/// Maximum number of digests that have a baseline.
const PROOFS_MAX: usize = 2000;

/// The plan baselines of one server, by database and digest.
pub struct Proofs {
    pub(crate) by_digest: Cache<(Option<String>, [u8; 32]), Watched>,
    /// Number of new plans that were rejected as slower.
    pub kept: AtomicU64,
    /// Number of new plans that replaced the accepted plan.
    pub replaced: AtomicU64,
}

impl Default for Proofs {
    fn default() -> Proofs {
        Proofs { by_digest: Cache::new(PROOFS_MAX), kept: AtomicU64::new(0), replaced: AtomicU64::new(0) }
    }
}

pub(crate) type Watched = Arc<Mutex<Proof>>;

/// The statistics that produce the accepted plans of one digest.
pub(crate) struct Proof {
    pub(crate) basis: Basis,
    /// Generation of the latest statistics that were evaluated.
    pub(crate) generation: u64,
    pub(crate) verdict: Verdict,
}

/// The result of evaluating the latest statistics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The latest statistics are accepted.
    Newest,
    /// The latest statistics produced a plan that was not faster.
    Kept,
    /// Undecided. Holds the number of statements for which the old and new statistics produced the same plan.
    Open(u32),
    /// A new plan is being verified.
    Trying,
}

impl Proof {
    /// Returns the baseline statistics if those of this generation have been rejected.
    pub(crate) fn kept(&self, generation: u64) -> Option<Basis> {
        (self.verdict == Verdict::Kept && self.generation == generation).then(|| self.basis.clone())
    }

    /// Returns the statistics to plan the statement with, or `None` to use the latest.
    pub(crate) fn judge(&mut self, plan: &Plan, ctx: &StatementContext) -> Option<Basis> {
        let generation = ctx.statistics.generation();
        if self.generation != generation {
            self.generation = generation;
            let same = self.basis == ctx.statistics.basis(plan.tables());
            self.verdict = if same { Verdict::Newest } else { Verdict::Open(0) };
        }
        (self.verdict != Verdict::Newest).then(|| self.basis.clone())
    }
}
