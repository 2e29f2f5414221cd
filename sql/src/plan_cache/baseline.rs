//! Plan baselines: for each statement digest, the statistics under which its accepted plan was built.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use rutile_catalog::statistics::Basis;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

/// Digests whose plans are watched at most.
const PROOFS_MAX: usize = 2000;

/// Of one server: what is known of the plans of each digest, by database.
pub struct Proofs {
    pub(crate) by_digest: Cache<(Option<String>, [u8; 32]), Watched>,
    /// New plans that were slower, and those that were not.
    pub kept: AtomicU64,
    pub replaced: AtomicU64,
}

impl Default for Proofs {
    fn default() -> Proofs {
        Proofs { by_digest: Cache::new(PROOFS_MAX), kept: AtomicU64::new(0), replaced: AtomicU64::new(0) }
    }
}

pub(crate) type Watched = Arc<Mutex<Proof>>;

/// Under which statistics the plans of a digest have proven themselves.
pub(crate) struct Proof {
    pub(crate) basis: Basis,
    /// Of the newest statistics that were looked at.
    pub(crate) generation: u64,
    pub(crate) verdict: Verdict,
}

/// What came of the newest statistics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// They serve.
    Newest,
    /// They lead to a plan that was not faster.
    Kept,
    /// So many statements have got the same plan from both.
    Open(u32),
    /// A new plan is being tried.
    Trying,
}

impl Proof {
    /// The earlier statistics, if it is settled that they serve better than those of this generation.
    pub(crate) fn kept(&self, generation: u64) -> Option<Basis> {
        (self.verdict == Verdict::Kept && self.generation == generation).then(|| self.basis.clone())
    }

    /// The statistics that a statement is to be planned by, if not the newest.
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
