//! Logical to physical plan.
//!
//! Rules rewrite the logical tree: common table expressions are written out or computed once ([`rules::ctes`]), subqueries that depend on
//! the row become joins ([`rules::decorrelate`]), ORs give away what all their alternatives say ([`rules::factor_or`]), constants spread
//! over equalities ([`rules::propagate`]), conditions go down to where their columns come from ([`rules::push_down`]), what an index holds computed is not computed again
//! ([`rules::computed_keys`]), joins are put in the cheapest order ([`join_order`], by the estimates of [`cardinality`]), the
//! greatest and least values come from a key's ends ([`rules::extreme`]), columns nobody reads are dropped
//! ([`rules::prune_columns`]), DISTINCT goes where rows are different already ([`rules::drop_distinct`]), limits go down
//! ([`rules::push_topn`], [`rules::push_limit`]). Then [`physical`] picks operators, and [`access_path`] how each table is read;
//! [`push_to_stores`] lets the stores do what they can, and [`key_sets`] tells them what joins will look for. All of it is pure.

pub mod access_path;
pub mod cardinality;
mod index_join;
mod join_graph;
mod join_key;
pub mod join_order;
mod key_order;
mod physical;
mod push_to_stores;
pub mod ranges;
pub mod rules;
mod runtime_filters;

use std::sync::Arc;

use rutile_expr::EvalContext;
use tokio_util::sync::CancellationToken;

use crate::plan::dml::{
    Assignment, DeletePlan, InsertPlan, InsertSource, InsertValue, UpdatePlan, ViewCheck,
};
use crate::plan::logical::{Bound, LogicalPlan, LogicalStatement};
use crate::plan::{CtePlan, PhysicalPlan, Plan, PlanBody, SubqueryPlan};
use rutile_error::{Error, Result};

/// Optimizes a bound statement; stops when that is cancelled.
pub fn optimize(mut bound: Bound, eval: &EvalContext, cancel: &CancellationToken) -> Result<Plan> {
    rules::ctes::write_out(&mut bound)?;
    let mut optimizer = Optimizer { eval, cancel, next_slot: bound.next_slot, cte_rows: Vec::new() };
    let mut ctes = Vec::with_capacity(bound.ctes.len());
    for cte in bound.ctes {
        let plan = optimizer.query(cte.plan)?;
        optimizer.cte_rows.push(plan.rows);
        ctes.push(CtePlan { name: cte.name, plan: Arc::new(plan) });
    }
    let mut subqueries = Vec::with_capacity(bound.subqueries.len());
    for subquery in bound.subqueries {
        let plan = optimizer.query(subquery.plan)?;
        subqueries.push(SubqueryPlan { kind: subquery.kind, plan, slot: subquery.slot });
    }
    let body = match bound.statement {
        LogicalStatement::Query(plan) => PlanBody::Query(optimizer.query(plan)?),
        LogicalStatement::Insert(plan) => PlanBody::Insert(optimizer.insert(plan)?),
        LogicalStatement::Update(UpdatePlan { reader, targets, assignments, checks, ignore }) => {
            let reader = optimizer.query(reader)?;
            let place = |id| reader.schema.position(id).unwrap_or(id);
            let assignments = to_positions(assignments, &place);
            let planned = checks.into_iter().map(|ViewCheck { view, check, targets }| {
                let check = check.planned(&place, &mut |plan| optimizer.query(plan))?;
                Ok(ViewCheck { view, check, targets })
            });
            let checks = planned.collect::<Result<_>>()?;
            PlanBody::Update(UpdatePlan { reader, targets, assignments, checks, ignore })
        }
        LogicalStatement::Delete(DeletePlan { reader, targets, ignore }) => {
            PlanBody::Delete(DeletePlan { reader: optimizer.query(reader)?, targets, ignore })
        }
    };
    let locks = matches!(&body, PlanBody::Query(query) if query.locks_rows());
    let Bound { counted_limit, params, cacheable, uses, .. } = bound;
    Ok(Plan { body, ctes, counted_limit, subqueries, params, cacheable, bound: false, uses, locks })
}

/// What the plans of one statement are optimized with.
struct Optimizer<'a> {
    eval: &'a EvalContext,
    cancel: &'a CancellationToken,
    /// For the parameters of subqueries that are run by row.
    next_slot: usize,
    /// Estimated, of the common table expressions that are computed once.
    cte_rows: Vec<f64>,
}

impl Optimizer<'_> {
    fn query(&mut self, plan: LogicalPlan) -> Result<PhysicalPlan> {
        let mut plan = push_to_stores::push(physical::plan(&self.rewrite(plan)?)?);
        runtime_filters::add(&mut plan, &mut self.next_slot);
        Ok(plan)
    }

    /// The rules, in order.
    fn rewrite(&mut self, mut plan: LogicalPlan) -> Result<LogicalPlan> {
        rules::ctes::estimate_readings(&mut plan, &self.cte_rows);
        let (eval, cancel) = (self.eval, self.cancel);
        let next_slot = &mut self.next_slot;
        let mut apply = |rule: &mut dyn FnMut(LogicalPlan) -> LogicalPlan| {
            if cancel.is_cancelled() {
                return Err(Error::QueryInterrupted);
            }
            let whole = std::mem::replace(&mut plan, LogicalPlan::dual());
            plan = rule(whole);
            Ok(())
        };
        apply(&mut |plan| rules::decorrelate::decorrelate(plan, eval, next_slot))?;
        apply(&mut |plan| rules::factor_or::factor_or(plan, eval))?;
        apply(&mut rules::propagate::propagate)?;
        apply(&mut |plan| rules::push_down::push_down(plan, eval))?;
        apply(&mut rules::computed_keys::computed_keys)?;
        apply(&mut rules::drop_distinct::drop_distinct)?;
        apply(&mut join_order::reorder)?;
        apply(&mut |plan| rules::min_max::extreme(plan, eval))?;
        apply(&mut rules::prune_columns::prune)?;
        apply(&mut rules::push_topn::push_topn)?;
        apply(&mut rules::push_limit::push_limit)?;
        Ok(plan)
    }

    fn insert(&mut self, plan: InsertPlan<LogicalPlan>) -> Result<InsertPlan> {
        let InsertPlan { db, table, columns, source, defaults, on_duplicate, .. } = plan;
        let (ignore, replace, partitions, view) = (plan.ignore, plan.replace, plan.partitions, plan.view);
        let view = view.map(|view| view.planned(&mut |plan| self.query(plan))).transpose()?;
        let width = 2 * table.columns.len();
        let (source, on_duplicate) = match source {
            InsertSource::Values(rows) => (InsertSource::Values(rows), on_duplicate),
            InsertSource::Query(query) => {
                let query = self.query(*query)?;
                let place = |id| match query.schema.position(id) {
                    Some(place) if id >= width => width + place,
                    _ => id,
                };
                let on_duplicate = to_positions(on_duplicate, &place);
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

fn to_positions(assignments: Vec<Assignment>, place: &dyn Fn(usize) -> usize) -> Vec<Assignment> {
    let mut placed = assignments;
    for assignment in &mut placed {
        if let InsertValue::Expr(expr) = &mut assignment.value {
            *expr = std::mem::replace(expr, rutile_expr::Expr::null()).map_columns(place);
        }
    }
    placed
}
