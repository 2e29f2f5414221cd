//! One plan in the plan cache: how it is built, and how it is applied to an execution.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rutile_executor::context::StatementContext;
use rutile_executor::operator::scan::point_read::PointRead;
use rutile_parser::text::hint_transfer::with_hints_of;
use rutile_parser::text::shape::Shape;
use rutile_planner::binder::bind_all_rules;
use rutile_planner::binder::generic::{GenericStatement, Recording, ShapedText, Substitution};
use rutile_planner::context::{FastPath, StatisticsSource, TableRules};
use rutile_planner::plan::Plan;
use rutile_planner::plan::estimate::are_similar;
use rutile_planner::plan::explain::{ExplainNode, describe};
use rutile_types::Datum;
use rutile_types::MysqlType;

use super::SummaryCache;
use super::dependencies::{BindingDependency, Conditions, Dependencies};
use super::prepared_locks::PreparedLocks;
use crate::variables::SessionSettings;

/// A plan and the executions that it applies to.
pub struct CachedPlan {
    pub plan: Arc<Plan>,
    /// The summary of the executions of a text statement.
    pub summary: SummaryCache,
    pub locks: Arc<PreparedLocks>,
    /// Estimated memory.
    pub(super) bytes: usize,
    substitution: Substitution,
    /// The arguments that the plan embeds, with their text.
    pinned: Vec<(usize, Box<[u8]>)>,
    /// The arguments that had differed between executions when the plan was built.
    varying: Vec<usize>,
    dependencies: Dependencies,
    /// The rules of the tables that the plan may modify, unless they depend on the execution.
    rules: Option<TableRules>,
    point: Option<Arc<PointRead>>,
    is_used: AtomicBool,
}

impl CachedPlan {
    /// Builds the plan to cache for the statement in `ctx`, which has `params` markers and was just planned
    /// as `specific`. That plan itself is cached, with all literals pinned, unless a generic plan is as good.
    /// May raise warnings, which the caller must discard. `older` are the cached plans of the same shape.
    pub(super) fn build(
        specific: &Arc<Plan>,
        shape: &Shape,
        params: usize,
        older: &[Arc<CachedPlan>],
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
    ) -> Option<CachedPlan> {
        let is_specific_reusable = is_reusable(ctx);
        let original = ctx.text.clone();
        let original = ShapedText { shape, text: &original };
        let binding = BindingDependency::new(original.text, shape.options, &Conditions::new(settings, ctx));
        let hinted = binding
            .hinted
            .as_ref()
            .map(|hinted| with_hints_of(hinted.as_bytes(), original.text, shape.options));
        let hinted_shape;
        let mut text = original;
        if let Some(hinted) = &hinted {
            hinted_shape = Shape::scan(hinted, shape.options, b"", shape.is_prepared)?;
            text = ShapedText { shape: &hinted_shape, text: hinted };
            let count = shape.arguments.len();
            if hinted_shape.arguments.len() != count
                || (0..count).any(|i| text.argument(i) != original.argument(i))
            {
                return None;
            }
        }
        let mut varying: Vec<usize> =
            older.iter().flat_map(|plan| plan.varying_arguments(original)).collect();
        varying.sort_unstable();
        varying.dedup();
        let mut statement = ctx.eval.interruptible(|| GenericStatement::parse(text, params)).ok()?;
        statement.generalize(Some(&varying));
        let (mut first, mut generic) = plan_generic(&statement, specific, ctx)?;
        if generic.is_none() && first.is_generalized {
            statement.generalize(None);
            (first, generic) = plan_generic(&statement, specific, ctx)?;
        }
        let (plan, recording) = match generic {
            Some((plan, recording)) => {
                (Arc::new(Plan { from_binding: specific.from_binding, ..plan }), recording)
            }
            None if is_specific_reusable => {
                let substitution = Substitution::default();
                let is_pinned = statement.embedded_arguments();
                (Arc::clone(specific), Recording { substitution, is_pinned, ..first })
            }
            None => return None,
        };
        let Recording { substitution, is_pinned, lookups, .. } = recording;
        let pinned = (0..is_pinned.len()).filter(|argument| is_pinned[*argument]);
        let pinned: Vec<(usize, Box<[u8]>)> =
            pinned.map(|argument| (argument, original.argument(argument).into())).collect();
        let dependencies = Dependencies::new(&plan, binding, lookups, &Conditions::new(settings, ctx));
        let rules = reusable_rules(&plan, &dependencies, ctx);
        Some(CachedPlan {
            summary: SummaryCache::default(),
            locks: Arc::default(),
            bytes: 0,
            substitution,
            pinned,
            varying,
            dependencies,
            rules,
            point: PointRead::from_plan(&plan).map(Arc::new),
            is_used: AtomicBool::new(false),
            plan,
        })
    }

    /// Returns whether this caches `plan` itself, and not a generic form of it.
    pub(super) fn holds(&self, plan: &Arc<Plan>) -> bool {
        Arc::ptr_eq(&self.plan, plan)
    }

    /// Returns the arguments that are known to vary, including the pinned ones that differ in `text`.
    fn varying_arguments<'a>(&'a self, text: ShapedText<'a>) -> impl Iterator<Item = usize> + 'a {
        let changed =
            self.pinned.iter().filter(move |(argument, pinned)| **pinned != *text.argument(*argument));
        changed.map(|(argument, _)| *argument).chain(self.varying.iter().copied())
    }

    /// Checks everything but the values of the slots.
    fn applies(
        &self,
        conditions: &Conditions<'_>,
        text: ShapedText<'_>,
        params: &[Datum],
        dates: &[usize],
    ) -> bool {
        let is_date = |position: &usize| {
            self.plan.params[*position].tp == MysqlType::Date && !params[*position].is_null()
        };
        self.pinned.iter().all(|(argument, pinned)| **pinned == *text.argument(*argument))
            && self.plan.accepts(params)
            && (0..params.len()).filter(is_date).eq(dates.iter().copied())
            && self.dependencies.hold(&self.plan, conditions)
    }

    /// Returns the plan to execute and adds the values of its slots to the context's parameters. The plan of
    /// an `INSERT … VALUES` has only a template, and its rows go into `inserted_rows` of the context. Returns
    /// `None` and leaves the context unchanged if the plan does not apply.
    pub(super) fn instantiate(
        &self,
        shape: &Shape,
        settings: &Arc<SessionSettings>,
        ctx: &mut StatementContext,
    ) -> Option<Arc<Plan>> {
        let text = ShapedText { shape, text: &ctx.text };
        if !self.applies(&Conditions::new(settings, ctx), text, &ctx.eval.params, &ctx.date_params) {
            return None;
        }
        let params = ctx.eval.params.len();
        let warnings = ctx.eval.warnings.count();
        let bind_ctx = ctx.bind_context(&self.plan.params);
        let values = self.substitution.values(text, bind_ctx);
        let bound = values.and_then(|values| {
            let plan = self.substitution.with_titles(&self.plan, text)?;
            Some((values, plan, self.substitution.inserted_rows(&self.plan, text, bind_ctx)?))
        });
        let has_warnings = ctx.eval.warnings.truncate(warnings);
        let (values, plan, inserted_rows) = bound.filter(|_| !has_warnings)?;
        if params == 0 {
            *ctx.params_mut() = values;
        } else {
            ctx.params_mut().extend(values);
        }
        if !estimates_hold(&plan, ctx) {
            ctx.params_mut().truncate(params);
            return None;
        }
        *ctx.inserted_rows.get_mut() = inserted_rows;
        if let Some(rules) = &self.rules {
            ctx.rules = Arc::clone(rules).into();
        }
        Some(plan)
    }

    pub(super) fn has_point_read(&self) -> bool {
        self.point.is_some()
    }

    /// Returns the point get fast path and the values of the slots, if the plan has one and applies.
    pub(super) fn point_read(
        &self,
        conditions: &Conditions<'_>,
        text: ShapedText<'_>,
        params: &[Datum],
    ) -> Option<(Arc<PointRead>, Vec<Datum>)> {
        let read = self.point.as_ref().filter(|_| self.applies(conditions, text, params, &[]))?;
        Some((Arc::clone(read), self.substitution.plain_values(text, params)?))
    }

    /// Records a hit. Returns whether it is the first.
    pub(super) fn mark_used(&self) -> bool {
        !self.is_used.load(Ordering::Relaxed) && !self.is_used.swap(true, Ordering::Relaxed)
    }
}

/// Binds `statement` to find its slots, and returns that recording. Also returns the generic plan and its
/// recording, if it is as good as the `specific` plan.
fn plan_generic(
    statement: &GenericStatement<'_>,
    specific: &Plan,
    ctx: &mut StatementContext,
) -> Option<(Recording, Option<(Plan, Recording)>)> {
    let types = ctx.param_types();
    let first = statement.record(ctx.bind_context(&types)).ok()?;
    if first.substitution.is_empty() {
        return Some((first, None));
    }
    ctx.params_mut().extend_from_slice(&first.values);
    ctx.eval.state.replace_execution_dependent(false);
    let warnings = ctx.eval.warnings.count();
    let planned = statement.plan(ctx.bind_context(&types)).ok();
    let is_valid = is_reusable(ctx) && ctx.eval.warnings.count() == warnings;
    ctx.params_mut().truncate(types.len());
    let generic = planned
        .filter(|(plan, second)| is_valid && second.values == first.values && is_equivalent(plan, specific));
    Some((first, generic))
}

/// Returns whether the plan that was just built in `ctx` may be cached. It must neither embed a value of this
/// execution, nor hold on to its context, nor have missed an analysis.
pub(crate) fn is_reusable(ctx: &StatementContext) -> bool {
    !ctx.eval.state.replace_execution_dependent(false)
        && Arc::strong_count(&ctx.eval) == 1
        && ctx.allows(FastPath::PlanCache)
        && !ctx.lacks_statistics()
}

/// Binds the rules of the tables that a plan may modify, unless they depend on the execution. May raise
/// warnings.
pub(super) fn reusable_rules(
    plan: &Plan,
    dependencies: &Dependencies,
    ctx: &StatementContext,
) -> Option<TableRules> {
    let warnings = ctx.eval.warnings.count();
    let rules =
        bind_all_rules(plan.changed_tables().chain(&dependencies.related), ctx.bind_context(&[])).ok();
    rules.filter(|_| plan.properties.writes && is_reusable(ctx) && ctx.eval.warnings.count() == warnings)
}

/// Returns whether the row estimates for the parameters in `ctx` are similar to those of the plan. If an
/// analysis is missing, the plan is kept: the runner loads the analysis and asks again.
pub(super) fn estimates_hold(plan: &Plan, ctx: &StatementContext) -> bool {
    plan.estimates.iter().all(|estimate| {
        let stats = ctx.table_statistics(&estimate.table);
        ctx.lacks_statistics() || estimate.holds(&stats, &ctx.eval)
    })
}

/// Returns whether a generic plan does the same work as the plan for the values that it was built with. It
/// does not if an optimization needs the value of a literal.
fn is_equivalent(generic: &Plan, specific: &Plan) -> bool {
    let columns = |plan: &Plan| format!("{:?}", plan.schema().columns);
    generic.properties == specific.properties
        && columns(generic) == columns(specific)
        && is_same_plan(generic, specific, &are_similar)
}

/// Returns whether two plans have the same operators and indexes, with row estimates that `is_close` accepts.
pub fn is_same_plan(a: &Plan, b: &Plan, is_close: &dyn Fn(f64, f64) -> bool) -> bool {
    fn are_same(a: &[ExplainNode], b: &[ExplainNode], is_close: &dyn Fn(f64, f64) -> bool) -> bool {
        a.len() == b.len()
            && a.iter().zip(b).all(|(a, b)| {
                (a.name, a.task, &a.object) == (b.name, b.task, &b.object)
                    && is_close(a.rows.unwrap_or_default(), b.rows.unwrap_or_default())
                    && are_same(&a.inputs, &b.inputs, is_close)
            })
    }
    are_same(&describe(a, &|_| None, &|_| None), &describe(b, &|_| None, &|_| None), is_close)
}
