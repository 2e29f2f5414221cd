//! Binding of subqueries in expressions.
//!
//! Each subquery is bound once, and its outer references remain column references. `subquery_timing` decides
//! whether its value is a parameter, the output of an `Apply` or the result of a call.

use std::collections::HashSet;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_parser::ast::BinaryOp;

use super::quantified::COPIED_NODES_MAX;
use super::subquery_timing::SubqueryPlanner;
use crate::binder::mode::ScanPurpose;
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{append_columns, column_expr, column_id, count_nodes, free_columns, varies};
use crate::plan::logical::{LogicalApply, LogicalPlan};
use crate::plan::schema::{OutputColumn, Schema};
use crate::plan::{ApplyKind, SubqueryKind};

/// A subquery to run per row of the clause's input; expressions refer to `output`.
#[derive(Debug, Clone)]
pub(crate) struct PendingApply {
    pub plan: LogicalPlan,
    pub kind: SubqueryKind,
    pub output: OutputColumn,
}

impl PendingApply {
    /// Adds subqueries on top of `plan`. One projection makes all those that are only calls, so that their
    /// number does not affect the depth of the plan.
    pub fn attach_all(applies: Vec<PendingApply>, mut plan: LogicalPlan) -> LogicalPlan {
        let mut calls: Vec<(Expr, OutputColumn)> = Vec::new();
        let mut call_outputs = HashSet::new();
        for apply in applies {
            let reads_call = |column: &Expr| column_id(column).is_some_and(|id| call_outputs.contains(&id));
            if !calls.is_empty() && free_columns(&apply.plan).iter().any(reads_call) {
                plan = append_columns(plan, std::mem::take(&mut calls));
                call_outputs.clear();
            }
            if let Some(call) = apply.call() {
                call_outputs.insert(apply.output.id);
                calls.push((call.clone(), apply.output));
            } else {
                plan = apply.attach_to(plan);
            }
        }
        if calls.is_empty() { plan } else { append_columns(plan, calls) }
    }

    /// Returns the call of another subquery, if this one consists of nothing else.
    pub fn call(&self) -> Option<&Expr> {
        let LogicalPlan::Values { rows, .. } = &self.plan else { return None };
        let [row] = rows.as_slice() else { return None };
        let [value @ Expr::Call(call)] = row.as_slice() else { return None };
        let is_call = self.kind == SubqueryKind::Scalar && call.subquery_slot().is_some() && !varies(value);
        is_call.then_some(value)
    }

    /// Adds the subquery as an Apply node on top of `plan`.
    pub fn attach_to(self, plan: LogicalPlan) -> LogicalPlan {
        let columns = plan.schema().columns.iter().cloned().chain([self.output]).collect();
        LogicalPlan::Apply(LogicalApply {
            outer: Box::new(plan),
            inner: Box::new(self.plan),
            kind: ApplyKind::Value(self.kind),
            bindings: Vec::new(),
            schema: Schema::new(columns),
            fallback: None,
        })
    }
}

impl Binder<'_> {
    fn subquery_planner(&mut self) -> SubqueryPlanner<'_> {
        SubqueryPlanner {
            ctx: self.ctx,
            builder: self.params.builder(self.ctx.eval),
            nesting: &self.nesting,
            routines: &self.routines,
            ids: &mut self.ids,
            ctes: &mut self.ctes,
            subqueries: &mut self.subqueries,
        }
    }

    /// `(SELECT …)` as a value.
    pub(crate) fn bind_scalar_subquery(
        &mut self,
        query: &ast::Query,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let plan = self.bind_inner(query, names)?;
        if plan.schema().len() != 1 {
            return Err(Error::OperandColumns { columns: 1 });
        }
        let metadata = self.facts.metadata().describe(&column_expr(&plan.schema().columns[0])).into_operand();
        let value = self.subquery_planner().subquery_value(plan, SubqueryKind::Scalar, names);
        self.facts.record_metadata(&value, metadata);
        Ok(value)
    }

    /// `(SELECT a, b …)` as a row: one value per column.
    pub(crate) fn bind_row_subquery(
        &mut self,
        query: &ast::Query,
        names: &mut ExprScope<'_>,
    ) -> Result<Vec<Expr>> {
        let plan = self.bind_inner(query, names)?;
        let columns = plan.schema().columns.clone();
        if count_nodes(&plan) * columns.len() > COPIED_NODES_MAX * 16 {
            return Err(Error::not_supported("a row of values from a subquery of this size"));
        }
        let mut values = Vec::with_capacity(columns.len());
        for column in columns {
            let exprs = vec![column_expr(&column)];
            let projection = LogicalPlan::Project {
                input: Box::new(plan.clone()),
                exprs,
                schema: Schema::new(vec![column]),
            };
            values.push(self.subquery_planner().subquery_value(projection, SubqueryKind::Scalar, names));
        }
        Ok(values)
    }

    /// `EXISTS (…)` as a value.
    pub(crate) fn bind_exists(&mut self, query: &ast::Query, names: &mut ExprScope<'_>) -> Result<Expr> {
        self.nesting.ignore_columns_of(query);
        let plan = self.bind_unordered(query, names)?;
        Ok(self.subquery_planner().subquery_value(plan, SubqueryKind::Exists, names))
    }

    /// Binds a condition. FALSE and NULL both reject the row, so `IN` need not distinguish them.
    pub(crate) fn bind_condition(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        match expr {
            ast::Expr::InSubquery { expr, query, negated } => self.in_condition(expr, query, *negated, names),
            ast::Expr::Quantified { left, op: BinaryOp::Eq, all: false, query } => {
                self.in_condition(left, query, false, names)
            }
            ast::Expr::Quantified { left, op: BinaryOp::Ne, all: true, query } => {
                self.in_condition(left, query, true, names)
            }
            ast::Expr::Unary { op: ast::UnaryOp::Not, expr: inner } => match &**inner {
                ast::Expr::InSubquery { expr, query, negated } => {
                    self.in_condition(expr, query, !negated, names)
                }
                _ => self.bind_predicate(expr, names),
            },
            _ => self.bind_predicate(expr, names),
        }
    }

    /// Binds `left [NOT] IN (query)` as a condition.
    fn in_condition(
        &mut self,
        left: &ast::Expr,
        query: &ast::Query,
        negated: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let left = self.bind_compared_row(left, names)?;
        let plan = self.bind_unordered(query, names)?;
        self.subquery_planner().in_test(left, plan, negated, names)
    }

    /// `left op ANY|ALL (SELECT …)` as a value; `IN` is `= ANY`, `NOT IN` is `<> ALL`.
    pub(crate) fn bind_quantified(
        &mut self,
        left: &ast::Expr,
        op: &'static str,
        all: bool,
        query: &ast::Query,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let left = self.bind_compared_row(left, names)?;
        let plan = self.bind_unordered(query, names)?;
        self.subquery_planner().quantified(left, op, all, plan, names)
    }

    fn bind_inner(&mut self, query: &ast::Query, names: &mut ExprScope<'_>) -> Result<LogicalPlan> {
        let collects = names.aggregates.is_some() && !names.in_aggregate;
        let saved = names.chain.aggregates.replace(collects.then(Vec::new));
        let plan = self.with_mode(self.mode.with_purpose(ScanPurpose::Read), |binder| {
            binder.bind_query(query, Some(names.chain))
        });
        let outer_aggregates = names.chain.aggregates.replace(saved);
        if let Some(aggregates) = &mut names.aggregates {
            aggregates.calls.extend(outer_aggregates.into_iter().flatten());
        }
        plan
    }

    /// Binds the subquery of EXISTS, IN, ANY or ALL, whose order matters only under a LIMIT.
    fn bind_unordered(&mut self, query: &ast::Query, names: &mut ExprScope<'_>) -> Result<LogicalPlan> {
        self.nesting.ignore_order_of(query);
        self.bind_inner(query, names)
    }
}

/// Returns whether a plan produces exactly one row: an aggregate without GROUP BY or HAVING.
pub(super) fn is_single_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Project { input, .. } => is_single_row(input),
        LogicalPlan::Aggregate(aggregate) => aggregate.group.is_empty(),
        _ => false,
    }
}
