//! The plan of one statement of a stored program, which is reused while nothing that planning reads has changed.

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_error::Result;
use rutile_planner::binder::bind_all_rules;
use rutile_planner::context::{StatementContext, TableRules};
use rutile_planner::plan::Plan;

use crate::plan_cache::cached_plan::is_reusable;
use crate::variables::SessionSettings;

/// The latest plan of a program's statement. Its variables are parameters with fixed types.
#[derive(Default)]
pub struct ProgramPlan(Mutex<Option<Entry>>);

struct Entry {
    plan: Arc<Plan>,
    rules: Option<TableRules>,
    settings: Arc<SessionSettings>,
    inputs: Inputs,
}

/// The schema version, the generation of the statistics, and whether plain reads take locks.
type Inputs = (i64, u64, bool);

impl ProgramPlan {
    /// Returns the stored plan if it applies to the execution in `ctx`, and otherwise the result of `build`.
    pub(super) fn get_or_build(
        &self,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
        build: impl FnOnce(&StatementContext) -> Result<Plan>,
    ) -> Result<Arc<Plan>> {
        let inputs = (ctx.schema.version(), ctx.statistics.generation(), ctx.txn.locks_reads());
        if let Some(entry) = &*self.0.lock()
            && entry.inputs == inputs
            && (Arc::ptr_eq(&entry.settings, settings) || entry.settings == *settings)
            && entry
                .plan
                .estimates
                .iter()
                .all(|estimate| estimate.holds(&ctx.statistics.table_stats(&estimate.table), &ctx.eval))
        {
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
            *self.0.lock() =
                Some(Entry { plan: Arc::clone(&plan), rules, settings: Arc::clone(settings), inputs });
        }
        Ok(plan)
    }
}
