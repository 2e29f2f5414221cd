//! Decides when a subquery in an expression runs.
//!
//! MySQL runs a subquery when evaluation reaches it. Running it earlier is much faster where that enables a
//! join, an index range or pushdown, but it must not be observable. A subquery takes one of these forms:
//!
//! | Form | Used for | Runs |
//! |---|---|---|
//! | Parameter | Uncorrelated subqueries | Before the statement; its error is raised when the value is read |
//! | Apply | Correlated subqueries | For every input row, usually as a join |
//! | Call | Volatile subqueries, and those in a branch that may not be taken | When evaluation reaches the call |
//! | Batched call | The later correlated subqueries of a long select list | For every input row, as an index join |
//!
//! As in MySQL, stored functions do not make an uncorrelated subquery volatile. Such a subquery is a call
//! whose result is kept.

use rutile_error::Result;
use rutile_expr::func::coercion::derivation;
use rutile_expr::func::subquery;
use rutile_expr::{Coercibility, Expr};
use rutile_parser::ast;
use rutile_schema::statistics::model::PSEUDO_ROWS;
use rutile_types::FieldType;
use rutile_types::field_type::Family;

use super::cte::Ctes;
use super::from::has_no_table;
use super::subqueries::Subqueries;
use super::subquery::PendingApply;
use crate::binder::builder::ExprBuilder;
use crate::binder::expr::search_key::SearchRole;
use crate::binder::ids::IdAllocator;
use crate::binder::nesting::Nesting;
use crate::binder::routines::Routines;
use crate::binder::scope::Clause;
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::optimizer::rules::batched_calls::as_index_join;
use crate::optimizer::rules::decorrelate::can_become_join;
use crate::plan::exprs::{
    any_expr, children, column_expr, for_all_exprs_mut, for_each_expr, free_columns, is_volatile,
    is_volatile_by_itself, locks_rows, values_may_raise, varies,
};
use crate::plan::logical::{CteRows, LogicalCteRead, LogicalPlan, LogicalSubquery};
use crate::plan::schema::{ColumnId, Schema};
use crate::plan::{SubqueryKind, SubqueryTiming};

/// Row count above which a table is too large to scan once per outer row.
const RESCANNED_ROWS_MAX: f64 = 5_000.0;
/// Number of subqueries of a select list that become Apply nodes before calls are preferred. Each node passes
/// on the values of all earlier ones, so their planning time grows with the square of their number.
const PREFERRED_APPLIES_MAX: usize = 8;
/// Number of Apply nodes in one clause. Further subqueries are calls, even if they then run row by row.
const APPLIES_MAX: usize = 256;

/// Turns the bound plan of a subquery into an expression. It binds no syntax, so it does not recurse into the
/// binder.
pub(super) struct SubqueryPlanner<'b> {
    pub ctx: BindContext<'b>,
    pub builder: ExprBuilder<'b>,
    pub nesting: &'b Nesting,
    pub routines: &'b Routines,
    pub ids: &'b mut IdAllocator,
    pub ctes: &'b mut Ctes,
    pub subqueries: &'b mut Subqueries,
}

impl SubqueryPlanner<'_> {
    /// Returns the expression for a subquery's value.
    pub fn subquery_value(
        &mut self,
        mut plan: LogicalPlan,
        mut kind: SubqueryKind,
        names: &mut ExprScope<'_>,
    ) -> Expr {
        let (ty, coercibility) = match kind {
            SubqueryKind::Exists => (FieldType::boolean().with_not_null(true), Coercibility::Numeric),
            SubqueryKind::Scalar => (
                plan.schema().columns[0].ty.clone().with_not_null(false),
                derivation(&column_expr(&plan.schema().columns[0])).coercibility,
            ),
        };
        let outer_columns = free_columns(&plan);
        let outer_ids: Vec<_> = outer_columns.iter().flat_map(Expr::columns).collect();
        let is_correlated = !outer_ids.is_empty();
        let volatile = self.subqueries.has_volatile_alias(&outer_columns)
            || (is_volatile(&plan) && self.runs_each_time(&plan, kind, is_correlated, names));
        let mut on_demand = volatile || self.must_run_on_demand(&plan, kind, &outer_ids, names);
        // Whether the subquery becomes a call that is made for every row, like an Apply.
        let mut is_called_early = false;
        let mut is_batched = false;
        if !on_demand && is_correlated {
            let is_in_long_list =
                names.clause == Clause::FieldList && names.applies.len() >= PREFERRED_APPLIES_MAX;
            if is_in_long_list && !locks_rows(&plan) {
                let new_id = &mut || self.ids.new_column();
                if let Some(join) = as_index_join(&plan, kind, &ty, &outer_columns, self.ctx.eval, new_id) {
                    plan = join;
                    kind = SubqueryKind::Scalar;
                    is_batched = true;
                }
                // An Apply that cannot become a join runs row by row as well.
                is_called_early = is_batched || !can_become_join(&plan, kind);
            }
            on_demand = is_called_early
                || names.applies.iter().filter(|apply| apply.call().is_none()).count() >= APPLIES_MAX;
            if !on_demand {
                return self.add_apply(plan, kind, ty, coercibility, names);
            }
        }
        let slot = self.ids.new_slot();
        if !on_demand {
            let timing = if names.in_branch { SubqueryTiming::Speculative } else { SubqueryTiming::Eager };
            self.subqueries.push(LogicalSubquery { kind, plan, slot, timing });
            return Expr::Param { index: slot, field_type: ty, coercibility };
        }
        if volatile {
            stabilize_variables(&mut plan);
        }
        let outer_values =
            outer_columns.into_iter().map(|column| self.subqueries.resolve_alias(column)).collect();
        let bindings = outer_ids.into_iter().map(|id| (id, self.ids.new_slot())).collect();
        let timing = SubqueryTiming::OnDemand { bindings, is_batched };
        self.subqueries.push(LogicalSubquery { kind, plan, slot, timing });
        let call = subquery::call(slot, outer_values, ty.clone(), coercibility, volatile);
        if !is_called_early {
            return call;
        }
        let schema = Schema::new(vec![self.ids.output("", ty.clone())]);
        let plan = LogicalPlan::Values { rows: vec![vec![call]], schema };
        self.add_apply(plan, SubqueryKind::Scalar, ty, coercibility, names)
    }

    /// Has a subquery run for every row of the clause's input, and returns the column of its values.
    fn add_apply(
        &mut self,
        plan: LogicalPlan,
        kind: SubqueryKind,
        ty: FieldType,
        coercibility: Coercibility,
        names: &mut ExprScope<'_>,
    ) -> Expr {
        let mut output = self.ids.output("", ty);
        if output.ty.has_charset() {
            output.coercibility = coercibility;
        }
        let column = column_expr(&output);
        names.applies.push(PendingApply { plan, kind, output });
        column
    }

    /// Returns whether a subquery that is not volatile must still wait until evaluation reaches it.
    /// `outer_ids` are the outer columns that it reads.
    fn must_run_on_demand(
        &self,
        plan: &LogicalPlan,
        kind: SubqueryKind,
        outer_ids: &[ColumnId],
        names: &ExprScope<'_>,
    ) -> bool {
        if outer_ids.is_empty() {
            if !self.routines.is_empty() && self.may_call_functions(plan) {
                return true;
            }
            // Other clauses see many more rows than the result has, and gain from pushdown and index ranges.
            let in_outermost_select_list =
                names.clause == Clause::FieldList && !names.in_aggregate && self.nesting.query_depth() <= 1;
            return names.in_branch && in_outermost_select_list;
        }
        let reads_assigned_column = outer_ids.iter().any(|id| names.assigned_columns.contains(id));
        if !names.has_input || reads_assigned_column {
            return true;
        }
        let may_run_early = || can_become_join(plan, kind) && (!may_raise(plan) || reads_large_table(plan));
        names.in_branch && !may_run_early()
    }

    /// Returns whether a subquery with volatile expressions must run whenever evaluation reaches it.
    fn runs_each_time(
        &self,
        plan: &LogicalPlan,
        kind: SubqueryKind,
        is_correlated: bool,
        names: &ExprScope<'_>,
    ) -> bool {
        if is_volatile_by_itself(plan) {
            return true;
        }
        if is_correlated {
            let may_join = kind == SubqueryKind::Exists && names.has_input && !names.in_branch;
            return !may_join || self.routines.may_write(self.ctx) || !can_become_join(plan, kind);
        }
        // MySQL replaces a subquery without tables by its expression.
        has_no_table(plan)
            && (names.search_role == SearchRole::None
                || any_expr(plan, &|expr| !self.routines.is_deterministic(expr)))
    }

    /// Returns whether a plan may call stored functions: itself, in a subquery or in a common table
    /// expression.
    fn may_call_functions(&self, plan: &LogicalPlan) -> bool {
        let mut calls = matches!(
            plan,
            LogicalPlan::CteRead(LogicalCteRead { source: CteRows::All(cte), .. })
                if any_expr(self.ctes.plan(*cte), &Expr::runs_subquery)
        );
        for_each_expr(plan, &mut |expr| calls |= expr.runs_subquery());
        calls || children(plan).into_iter().any(|child| self.may_call_functions(child))
    }

    /// Keeps an uncorrelated subquery that is joined in a branch from raising errors and warnings until the
    /// branch is taken. Its rows are computed before the statement, and `plan` becomes a read of them.
    /// Returns a parameter that is true if there are rows, and whose evaluation raises the diagnostics.
    pub fn defer_diagnostics(&mut self, plan: &mut LogicalPlan) -> Option<Expr> {
        if !(values_may_raise(plan) || self.subqueries.is_read_by(plan)) || reads_large_table(plan) {
            return None;
        }
        let read =
            self.ctes.read_as_speculative_cte("<subquery>", std::mem::replace(plan, LogicalPlan::dual()));
        *plan = read.clone();
        let kind = SubqueryKind::Exists;
        let slot = self.ids.new_slot();
        let timing = SubqueryTiming::Speculative;
        self.subqueries.push(LogicalSubquery { kind, plan: read, slot, timing });
        Some(Expr::param(slot, FieldType::boolean().with_not_null(true)))
    }
}

impl Binder<'_> {
    /// Binds an operand that is evaluated only if the preceding operands do not decide the result.
    pub(crate) fn bind_branch(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        let in_case = std::mem::replace(&mut names.in_case, true);
        let bound = self.bind_logical_branch(expr, names);
        names.in_case = in_case;
        bound
    }

    /// Like [`Binder::bind_branch`], for the right operand of AND or OR.
    pub(crate) fn bind_logical_branch(
        &mut self,
        expr: &ast::Expr,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let in_branch = std::mem::replace(&mut names.in_branch, true);
        let bound = self.bind_expr(expr, names);
        names.in_branch = in_branch;
        bound
    }

    /// Binds the left operand of IN, ANY or ALL, which becomes part of the subquery's plan. A value that
    /// must not be evaluated for each of the subquery's rows is computed outside it.
    pub(super) fn bind_compared_row(
        &mut self,
        left: &ast::Expr,
        names: &mut ExprScope<'_>,
    ) -> Result<Vec<Expr>> {
        let mut values = self.bind_searched_row(left, names)?;
        for value in values.iter_mut().filter(|value| varies(value)) {
            *value = self.subqueries.alias_volatile(&mut self.ids, std::mem::replace(value, Expr::null()));
        }
        Ok(values)
    }
}

/// Returns the expression by which a subquery refers to an item of an outer select list. A volatile item
/// is evaluated once before each run of the subquery, instead of for each of the subquery's rows.
pub(in crate::binder) fn outer_item_value(
    builder: ExprBuilder<'_>,
    ids: &mut IdAllocator,
    subqueries: &mut Subqueries,
    item: Expr,
) -> Result<Expr> {
    let value = match (item.function_name(), item.args()) {
        // The item has been evaluated already, and its variable holds the result.
        (Some("setvar"), [name, _]) => {
            let sample = Expr::literal(rutile_types::Datum::Null, item.field_type().clone());
            let mut read = builder.call("getvar_now", vec![name.clone(), sample])?;
            if let Expr::Call(call) = &mut read
                && [&call.field_type, item.field_type()].iter().all(|ty| ty.family() == Family::Decimal)
            {
                call.field_type.decimals = item.field_type().decimals;
            }
            read
        }
        _ => item,
    };
    if !varies(&value) {
        return Ok(value);
    }
    Ok(subqueries.alias_volatile(ids, value))
}

/// Lets a subquery that assigns no user variables treat them as constants of one run, so that they can be
/// index keys.
fn stabilize_variables(plan: &mut LogicalPlan) {
    if any_expr(plan, &Expr::may_assign) {
        return;
    }
    let Some(stable) = rutile_expr::registry::function("getvar") else { return };
    for_all_exprs_mut(plan, &mut |expr| {
        *expr = std::mem::replace(expr, Expr::null()).transform(&mut |mut part| {
            if let Expr::Call(call) = &mut part
                && call.func.name == "getvar_now"
            {
                call.func = stable;
            }
            part
        });
    });
}

/// Returns whether running a plan may raise an error or a warning that depends on the data.
fn may_raise(plan: &LogicalPlan) -> bool {
    // A locking read can wait and fail, and its locks are observable.
    locks_rows(plan) || values_may_raise(plan)
}

/// Returns whether a plan reads a table that is known to be large.
fn reads_large_table(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Scan(scan) => {
            let is_guess = scan.stats.is_pseudo() && scan.stats.rows == PSEUDO_ROWS;
            scan.stats.rows > RESCANNED_ROWS_MAX && !is_guess
        }
        other => children(other).into_iter().any(reads_large_table),
    }
}
