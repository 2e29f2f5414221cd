//! The query optimizer: turns a logical plan into a physical plan. It is pure and does no I/O.
//!
//! The logical rewrite rules run in this order:
//!
//! 1. `rules::ctes`: inline or materialize common table expressions, and filter the materialized ones.
//! 2. `rules::hoist_row_wise`: move subquery calls and variable assignments into projections.
//! 3. `rules::decorrelate`: turn correlated subqueries into joins.
//! 4. `rules::factor_or`: extract common conjuncts from disjunctions.
//! 5. `rules::propagate`: propagate constants through equalities.
//! 6. `rules::push_down`: push predicates down.
//! 7. `rules::generated_columns`: substitute indexed generated columns for their expressions. Then
//!    `rules::full_text`: read tables through the searches that their filters require.
//! 8. `rules::drop_distinct`: remove DISTINCT where rows are already unique.
//! 9. `rules::row_lists`: turn long row IN lists into semi joins.
//! 10. `locking::joins`: plan the joins of locking reads, so that they lock few rows.
//! 11. `rules::min_max`: answer MIN and MAX from the ends of an index.
//! 12. `rules::prune_columns`: remove unused columns and outer joins; then `rules::drop_distinct` again.
//! 13. `rules::push_topn`: push limits below outer joins and subqueries.
//! 14. `join_order`: reorder the other joins by cost, using the estimates of `cardinality` and `demand`.
//! 15. `rules::eager_aggregation`: aggregate below joins.
//! 16. `rules::prune_columns` and `rules::push_topn` again, and `rules::push_limit`: push limits down.
//!
//! Then `physical` chooses operators and `access_path` chooses how each table is read. Finally `join_columns`
//! narrows the inputs of large joins, `coprocessor` pushes operators down to the stores, and
//! `runtime_filters` adds join filters to their scans.
//!
//! `rivals` repeats the steps from `join_order` on with other estimates, and `advice` repeats all this with
//! indexes that do not exist.

pub mod access_path;
mod advice;
pub mod cardinality;
mod constant_table;
mod coprocessor;
mod demand;
mod examined_rows;
mod index_join;
mod index_kind;
mod join_columns;
mod join_graph;
mod join_key;
mod join_order;
mod key_order;
mod locking;
mod nested_loop;
mod physical;
pub mod ranges;
mod rivals;
pub mod rules;
mod runtime_filters;
mod skip_scan;
mod unread_columns;

use std::sync::Arc;

use rutile_expr::EvalContext;
use tokio_util::sync::CancellationToken;

use self::advice::Trial;
pub(crate) use self::index_kind::vector::distance_function;
use crate::plan::advice::IndexAdvice;
use crate::plan::dml::{
    Assignment, DeletePlan, InsertPlan, InsertSource, InsertValue, UpdatePlan, ViewCheck,
};
use crate::plan::estimate::ScanEstimate;
use crate::plan::exprs::{bind_outer, children_mut, first_row};
use crate::plan::logical::{BoundStatement, LogicalApply, LogicalPlan, LogicalStatement, LogicalSubquery};
use crate::plan::physical::{HashJoin, Rivals};
use crate::plan::{
    CtePlan, PhysicalNode, PhysicalPlan, Plan, PlanBody, SubqueryKind, SubqueryPlan, SubqueryTiming,
};
use rutile_error::{Error, Result};

/// Optimizes a bound statement.
///
/// # Errors
///
/// Fails with `QueryInterrupted` if `cancel` fires, or if the plan needs an unsupported operator.
pub fn optimize(bound: BoundStatement, eval: &EvalContext, cancel: &CancellationToken) -> Result<Plan> {
    optimize_with(bound, eval, cancel, None)
}

/// Finds the indexes with which a statement would examine far fewer rows.
pub(crate) fn advise(
    bound: &BoundStatement,
    eval: &EvalContext,
    cancel: &CancellationToken,
) -> Result<IndexAdvice> {
    advice::search(&|trial| optimize_with(bound.clone(), eval, cancel, Some(trial)))
}

fn optimize_with(
    mut bound: BoundStatement,
    eval: &EvalContext,
    cancel: &CancellationToken,
    trial: Option<&mut Trial>,
) -> Result<Plan> {
    rules::ctes::inline_ctes(&mut bound)?;
    rules::ctes::filter_ctes(&mut bound, eval);
    let mut optimizer = Optimizer {
        eval,
        cancel,
        next_slot: bound.next_slot,
        cte_rows: Vec::new(),
        estimates: Vec::new(),
        locks: Vec::new(),
        trial,
    };
    let mut ctes = Vec::with_capacity(bound.ctes.len());
    for cte in bound.ctes {
        let plan = optimizer.query(cte.plan)?;
        optimizer.cte_rows.push(plan.rows);
        ctes.push(CtePlan { name: cte.name, plan: Arc::new(plan), is_speculative: cte.is_speculative });
    }
    let mut subqueries = Vec::with_capacity(bound.subqueries.len());
    for LogicalSubquery { kind, mut plan, slot, timing } in bound.subqueries {
        if let SubqueryTiming::OnDemand { bindings, .. } = &timing {
            bind_outer(&mut plan, bindings);
        }
        if kind == SubqueryKind::Exists {
            plan = first_row(plan);
        }
        let plan = Arc::new(optimizer.query(plan)?);
        subqueries.push(SubqueryPlan { kind, plan, slot, timing });
    }
    let mut rivals = None;
    let may_have_rivals =
        !bound.properties.has_side_effects() && bound.found_rows_limit.is_none() && optimizer.trial.is_none();
    let body = match bound.statement {
        LogicalStatement::Query(plan) if may_have_rivals => {
            let (plan, its_rivals) = optimizer.query_with_rivals(plan)?;
            rivals = its_rivals.map(Arc::new);
            PlanBody::Query(plan)
        }
        LogicalStatement::Query(plan) => PlanBody::Query(optimizer.query(plan)?),
        LogicalStatement::Insert(plan) => PlanBody::Insert(optimizer.insert(plan)?),
        LogicalStatement::Update(UpdatePlan { reader, targets, assignments, checks, ignore, .. }) => {
            let mut reader = optimizer.query(reader)?;
            let depends_on_order = |assignment: &Assignment| match &assignment.value {
                InsertValue::Expr(expr) => expr.depends_on_row_order(),
                InsertValue::Default => false,
            };
            if assignments.iter().any(depends_on_order) {
                coprocessor::keep_scan_order(&mut reader);
            }
            let position_of = |id| reader.schema.position(id).unwrap_or(id);
            let assignments = to_positions(assignments, &position_of);
            let planned = checks.into_iter().map(|ViewCheck { view, check, targets }| {
                let check = check.map_plans(&position_of, &mut |plan| optimizer.query(plan))?;
                Ok(ViewCheck { view, check, targets })
            });
            let checks = planned.collect::<Result<_>>()?;
            let update =
                UpdatePlan { reader, targets, assignments, checks, ignore, unread_columns: Vec::new() };
            PlanBody::Update(UpdatePlan { unread_columns: unread_columns::of_update(&update), ..update })
        }
        LogicalStatement::Delete(DeletePlan { reader, targets, ignore, expired, .. }) => {
            let reader = optimizer.query(reader)?;
            let delete = DeletePlan { reader, targets, ignore, expired, unread_columns: Vec::new() };
            PlanBody::Delete(DeletePlan { unread_columns: unread_columns::of_delete(&delete), ..delete })
        }
    };
    rules::full_text::lock_searches(&mut subqueries, &optimizer.locks);
    let BoundStatement {
        found_rows_limit,
        params,
        derived_params,
        limit_variables,
        uses,
        routines,
        mut properties,
        ..
    } = bound;
    // The statement uses only its own table, apart from the views above that table.
    let uses_one_table = uses.iter().filter(|used| used.table.view.is_none()).count() == 1;
    properties.addressed_by_key = uses_one_table
        && match &body {
            PlanBody::Insert(insert) => !matches!(insert.source, InsertSource::File(_)),
            PlanBody::Update(UpdatePlan { reader, .. }) | PlanBody::Delete(DeletePlan { reader, .. }) => {
                reads_only_by_key(reader)
            }
            PlanBody::Query(_) | PlanBody::Explain(_) => false,
        };
    let has_no_choice = subqueries.is_empty()
        && ctes.is_empty()
        && match &body {
            PlanBody::Query(reader)
            | PlanBody::Update(UpdatePlan { reader, .. })
            | PlanBody::Delete(DeletePlan { reader, .. }) => reads_only_by_key(reader),
            PlanBody::Insert(_) | PlanBody::Explain(_) => false,
        };
    Ok(Plan {
        body,
        rivals,
        ctes,
        found_rows_limit,
        subqueries,
        params,
        derived_params,
        estimates: if has_no_choice { Vec::new() } else { optimizer.estimates },
        limit_variables,
        from_binding: false,
        uses,
        routines,
        properties,
    })
}

/// Returns whether all table reads of a plan are point gets or batch point gets.
fn reads_only_by_key(plan: &PhysicalPlan) -> bool {
    match plan.node {
        PhysicalNode::PointGet(_) | PhysicalNode::BatchPointGet(_) => true,
        _ => plan.access().is_none() && plan.inputs().into_iter().all(reads_only_by_key),
    }
}

/// State shared by all plans of one statement during optimization.
struct Optimizer<'a> {
    eval: &'a EvalContext,
    cancel: &'a CancellationToken,
    /// The next free parameter slot, for correlated subqueries and runtime filters.
    next_slot: usize,
    /// Estimated row count of each materialized common table expression.
    cte_rows: Vec<f64>,
    /// See `Plan::estimates`.
    estimates: Vec<ScanEstimate>,
    locks: rules::full_text::ScanLocks,
    /// The indexes to assume, if the plan is only for index advice.
    trial: Option<&'a mut Trial>,
}

impl Optimizer<'_> {
    fn query(&mut self, plan: LogicalPlan) -> Result<PhysicalPlan> {
        let plan = self.normalize(plan)?;
        self.implement(plan)
    }

    /// Like [`Optimizer::query`], and also returns the plan's rivals.
    fn query_with_rivals(&mut self, plan: LogicalPlan) -> Result<(PhysicalPlan, Option<Rivals>)> {
        let plan = self.normalize(plan)?;
        let Some(candidates) = rivals::Candidates::of(&plan) else {
            return Ok((self.implement(plan)?, None));
        };
        let chosen = self.implement(plan.clone())?;
        let rivals = candidates.plan(&chosen, &mut |assumption| {
            let mut plan = plan.clone();
            assumption.apply(&mut plan);
            let mut plan = physical::plan(&self.order_joins(plan)?)?;
            self.refine(&mut plan);
            Ok::<_, Error>(plan)
        })?;
        Ok((chosen, rivals))
    }

    /// Applies the rules that precede the choice of the join order.
    fn normalize(&mut self, mut plan: LogicalPlan) -> Result<LogicalPlan> {
        if let Some(trial) = &self.trial {
            trial.add_indexes(&mut plan);
        }
        rules::ctes::set_row_estimates(&mut plan, &self.cte_rows);
        let plan = rules::hoist_row_wise::hoist_row_wise(plan);
        let plan = rules::decorrelate::decorrelate(plan, self.eval, &mut self.next_slot);
        self.normalize_decorrelated(plan)
    }

    /// Turns a normalized plan into a physical plan.
    fn implement(&mut self, plan: LogicalPlan) -> Result<PhysicalPlan> {
        let plan = self.order_joins(plan)?;
        if let Some(trial) = &mut self.trial {
            trial.collect_candidates(&plan);
        }
        ScanEstimate::collect(&plan, &mut self.estimates);
        let mut plan = physical::plan(&plan)?;
        self.refine(&mut plan);
        plan.assign_ids();
        Ok(plan)
    }

    /// Applies the rules for physical plans to a plan and to its fallbacks.
    fn refine(&mut self, plan: &mut PhysicalPlan) {
        join_columns::prune(plan);
        let placeholder =
            PhysicalPlan::new(PhysicalNode::Values { rows: Vec::new() }, Arc::clone(&plan.schema), 0.0);
        *plan = coprocessor::push(std::mem::replace(plan, placeholder));
        runtime_filters::add(plan, &mut self.next_slot);
        self.refine_fallbacks(plan);
    }

    fn refine_fallbacks(&mut self, plan: &mut PhysicalPlan) {
        if let Some(fallback) = plan.hash_fallback_mut() {
            self.refine(&mut fallback.inner);
        }
        if let PhysicalNode::HashJoin(HashJoin { lookup: Some(lookup), .. }) = &mut plan.node {
            self.refine_fallbacks(&mut lookup.plan);
        }
        plan.inputs_mut().into_iter().for_each(|input| self.refine_fallbacks(input));
    }

    /// Applies the rules that follow decorrelation to the fallbacks that it has added.
    fn rewrite_fallbacks(&mut self, plan: &mut LogicalPlan) -> Result<()> {
        if let LogicalPlan::Apply(LogicalApply { fallback: Some(join), .. }) = plan {
            let right =
                self.normalize_decorrelated(std::mem::replace(&mut join.right, LogicalPlan::dual()))?;
            join.right = self.order_joins(right)?;
        }
        children_mut(plan).into_iter().try_for_each(|child| self.rewrite_fallbacks(child))
    }

    fn normalize_decorrelated(&mut self, mut plan: LogicalPlan) -> Result<LogicalPlan> {
        self.rewrite_fallbacks(&mut plan)?;
        let eval = self.eval;
        let next_slot = &mut self.next_slot;
        apply_rules(
            plan,
            self.cancel,
            [
                &mut |plan| rules::factor_or::factor_or(plan, eval),
                &mut |plan| rules::propagate::propagate(plan, eval),
                &mut |plan| rules::push_down::push_down(plan, eval),
                &mut |plan| rules::generated_columns::substitute_generated_columns(plan, eval),
                &mut |plan| rules::full_text::use_full_text_indexes(plan, &mut self.locks),
                &mut rules::drop_distinct::drop_distinct,
                &mut |plan| rules::row_lists::join_row_lists(plan, eval),
                &mut |plan| locking::joins::plan_joins(plan, eval, next_slot),
                &mut |plan| rules::min_max::eliminate_min_max(plan, eval),
                &mut rules::prune_columns::prune,
                &mut rules::drop_distinct::drop_distinct,
                &mut rules::push_topn::push_topn,
            ],
        )
    }

    /// Chooses the join order, and applies the remaining rules.
    fn order_joins(&mut self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let eval = self.eval;
        apply_rules(
            plan,
            self.cancel,
            [
                &mut |plan| join_order::reorder(plan, eval, &mut self.next_slot),
                &mut |plan| rules::eager_aggregation::aggregate_below_joins(plan, eval),
                &mut rules::prune_columns::prune,
                &mut rules::push_topn::push_topn,
                &mut rules::push_limit::push_limit,
            ],
        )
    }

    fn insert(&mut self, plan: InsertPlan<LogicalPlan>) -> Result<InsertPlan> {
        let InsertPlan {
            db,
            table,
            columns,
            source,
            defaults,
            on_duplicate,
            ignore,
            replace,
            partitions,
            view,
        } = plan;
        let view = view.map(|view| view.map_plans(&mut |plan| self.query(plan))).transpose()?;
        let width = 2 * table.columns.len();
        let (source, on_duplicate) = match source {
            InsertSource::Values(rows) => (InsertSource::Values(rows), on_duplicate),
            InsertSource::File(file) => (InsertSource::File(file), on_duplicate),
            InsertSource::Query(query) => {
                let query = self.query(*query)?;
                let position_of = |id| match query.schema.position(id) {
                    Some(position) if id >= width => width + position,
                    _ => id,
                };
                let on_duplicate = to_positions(on_duplicate, &position_of);
                (InsertSource::Query(Box::new(query)), on_duplicate)
            }
        };
        Ok(InsertPlan {
            db,
            table,
            columns,
            source,
            defaults,
            on_duplicate,
            ignore,
            replace,
            partitions,
            view,
        })
    }
}

/// Applies rewrite rules in order, unless `cancel` fires.
fn apply_rules<const N: usize>(
    mut plan: LogicalPlan,
    cancel: &CancellationToken,
    rules: [&mut dyn FnMut(LogicalPlan) -> LogicalPlan; N],
) -> Result<LogicalPlan> {
    for rule in rules {
        if cancel.is_cancelled() {
            return Err(Error::QueryInterrupted);
        }
        plan = rule(plan);
    }
    Ok(plan)
}

fn to_positions(assignments: Vec<Assignment>, position_of: &dyn Fn(usize) -> usize) -> Vec<Assignment> {
    let mut mapped = assignments;
    for assignment in &mut mapped {
        if let InsertValue::Expr(expr) = &mut assignment.value {
            *expr = std::mem::replace(expr, rutile_expr::Expr::null()).map_columns(position_of);
        }
    }
    mapped
}
