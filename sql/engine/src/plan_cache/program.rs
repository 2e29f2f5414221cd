//! The plans of one statement of a stored program, which are reused while nothing that planning reads has changed.

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_error::Result;
use rutile_planner::binder::bind_all_rules;
use rutile_planner::context::{StatementContext, TableRules};
use rutile_planner::plan::Plan;
use rutile_planner::plan::logical::LockClause;

use crate::plan_cache::cached_plan::is_reusable;
use crate::variables::SessionSettings;

/// Maximum number of plans of one statement. Values with different row estimates need different plans.
const PLANS_MAX: usize = 4;

/// The latest plans of a program's statement, newest first. Its variables are parameters with fixed types.
#[derive(Default)]
pub struct ProgramPlan(Mutex<Vec<Entry>>);

struct Entry {
    plan: Arc<Plan>,
    rules: Option<TableRules>,
    settings: Arc<SessionSettings>,
    inputs: Inputs,
    /// The limit on implicit locks, which depends on the statement that has invoked the program.
    implicit_lock_max: Option<LockClause>,
}

/// The schema version, the generation of the statistics, and whether plain reads take locks.
type Inputs = (i64, u64, bool);

impl ProgramPlan {
    /// Returns a stored plan that applies to the execution in `ctx`, and otherwise the result of `build`.
    pub(super) fn get_or_build(
        &self,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
        build: impl FnOnce(&StatementContext) -> Result<Plan>,
    ) -> Result<Arc<Plan>> {
        let inputs = (ctx.schema.version(), ctx.statistics.generation(), ctx.txn.locks_reads());
        let implicit_lock_max = ctx.txn.implicit_lock_max();
        let applies =
            |entry: &&Entry| {
                entry.inputs == inputs
                    && entry.implicit_lock_max == implicit_lock_max
                    && (Arc::ptr_eq(&entry.settings, settings) || entry.settings == *settings)
                    && entry.plan.estimates.iter().all(|estimate| {
                        estimate.holds(&ctx.statistics.table_stats(&estimate.table), &ctx.eval)
                    })
            };
        if let Some(entry) = self.0.lock().iter().find(applies) {
            if let Some(rules) = &entry.rules {
                ctx.rules = Arc::clone(rules).into();
            }
            return Ok(Arc::clone(&entry.plan));
        }
        let warnings = ctx.eval.warnings.count();
        ctx.eval.state.replace_execution_dependent(false);
        let plan = Arc::new(build(ctx)?);
        if is_reusable(ctx) && ctx.eval.warnings.count() == warnings {
            let related: Vec<_> =
                plan.changed_tables().flat_map(|table| ctx.schema.related_tables(table)).collect();
            let rules = bind_all_rules(plan.changed_tables().chain(&related), ctx).ok();
            let has_warnings = ctx.eval.warnings.truncate(warnings);
            let rules = rules.filter(|_| plan.properties.writes && is_reusable(ctx) && !has_warnings);
            let mut entries = self.0.lock();
            entries.retain(|entry| entry.inputs == inputs);
            entries.truncate(PLANS_MAX - 1);
            entries.insert(
                0,
                Entry {
                    plan: Arc::clone(&plan),
                    rules,
                    settings: Arc::clone(settings),
                    inputs,
                    implicit_lock_max,
                },
            );
        }
        Ok(plan)
    }
}
