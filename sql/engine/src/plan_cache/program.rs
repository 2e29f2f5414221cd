//! The plans of one statement of a stored program. Its text does not identify it, because the names of
//! variables and columns look alike, so the program holds the plans. They are valid under the same conditions
//! as any cached plan.

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_base::memory::measure;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_planner::binder::generic::TableLookup;
use rutile_planner::context::TableRules;
use rutile_planner::plan::logical::LockClause;
use rutile_planner::plan::{Plan, TableUse};

use super::cached_plan::{estimates_hold, is_reusable, reusable_rules};
use super::dependencies::{BindingDependency, Conditions, Dependencies};
use super::prepared_bytes;
use super::prepared_locks::PreparedLocks;
use crate::variables::SessionSettings;

/// Maximum number of plans of one statement. Values with different row estimates need different plans.
const PLANS_MAX: usize = 4;
/// Bounds of the memory up to which a session keeps compiled programs and their plans.
const CACHE_BYTES_MIN: usize = 1 << 20;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// Returns how much the programs of a session may keep in `memory`. They only save work, so they take a
/// fraction of what is spare.
pub(crate) fn cache_bytes_max(memory: &MemoryTracker) -> usize {
    (memory.spare_bytes() / 8).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX)
}

/// Charges a plan or an expression that a program wants to keep. Returns `None` if there is no room for it.
pub(crate) fn reserve_cached(memory: &Arc<MemoryTracker>, bytes: usize) -> Option<Reservation> {
    let mut reservation = memory.reserve();
    let fits = memory.used_bytes() + bytes <= cache_bytes_max(memory) && reservation.grow(bytes).is_ok();
    fits.then_some(reservation)
}

/// The latest plans of a program's statement, newest first. Its variables are parameters with fixed types.
#[derive(Default)]
pub struct FragmentPlans {
    entries: Mutex<Vec<Entry>>,
    /// The memory of the session's programs.
    memory: Arc<MemoryTracker>,
}

struct Entry {
    plan: Arc<Plan>,
    locks: Arc<PreparedLocks>,
    rules: Option<TableRules>,
    dependencies: Dependencies,
    /// The limit on implicit locks, which depends on the statement that has invoked the program.
    implicit_lock_max: Option<LockClause>,
    _reservation: Reservation,
}

impl FragmentPlans {
    pub(crate) fn new(memory: &Arc<MemoryTracker>) -> FragmentPlans {
        FragmentPlans { entries: Mutex::default(), memory: Arc::clone(memory) }
    }

    /// Returns a stored plan that applies to the execution in `ctx`, with its locks, and otherwise the result of
    /// `build`.
    pub(crate) fn get_or_build(
        &self,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
        build: impl FnOnce(&StatementContext) -> Result<Plan>,
    ) -> Result<(Arc<Plan>, Option<Arc<PreparedLocks>>)> {
        let implicit_lock_max = ctx.txn.implicit_lock_max();
        let applies = |entry: &&Entry| {
            entry.implicit_lock_max == implicit_lock_max
                && entry.plan.accepts_limits(&ctx.eval.params)
                && entry.dependencies.hold(&entry.plan, &Conditions::new(settings, ctx))
                && estimates_hold(&entry.plan, ctx)
        };
        if let Some(entry) = self.entries.lock().iter().find(applies) {
            if let Some(rules) = &entry.rules {
                ctx.rules = Arc::clone(rules).into();
            }
            return Ok((Arc::clone(&entry.plan), Some(Arc::clone(&entry.locks))));
        }
        let generation = ctx.statistics.generation();
        let warnings = ctx.eval.warnings.count();
        ctx.eval.state.replace_execution_dependent(false);
        let (plan, plan_bytes) = measure(|| build(ctx).map(Arc::new));
        let plan = plan?;
        if is_reusable(ctx)
            && !plan.reads_past()
            && ctx.eval.warnings.count() == warnings
            && ctx.statistics.generation() == generation
        {
            let now = Conditions::new(settings, ctx);
            let binding = BindingDependency::new(&ctx.text, settings.parse, &now);
            let dependencies =
                Dependencies::new(&plan, binding, plan.uses.iter().map(lookup).collect(), &now);
            let (rules, rules_bytes) = measure(|| reusable_rules(&plan, &dependencies, ctx));
            ctx.eval.warnings.truncate(warnings);
            let mut entries = self.entries.lock();
            entries.truncate(PLANS_MAX - 1);
            if let Some(reservation) =
                reserve_cached(&self.memory, plan_bytes + rules_bytes + prepared_bytes(&plan))
            {
                let plan = Arc::clone(&plan);
                entries.insert(
                    0,
                    Entry {
                        plan,
                        locks: Arc::default(),
                        rules,
                        dependencies,
                        implicit_lock_max,
                        _reservation: reservation,
                    },
                );
            }
        }
        Ok((plan, None))
    }
}

fn lookup(used: &TableUse) -> TableLookup {
    TableLookup {
        db: used.db.clone(),
        name: used.table.name.clone(),
        is_in_view: used.view.is_some(),
        privileges: Vec::new(),
        resolved_db: used.db.clone(),
        table: Arc::clone(&used.table),
    }
}
