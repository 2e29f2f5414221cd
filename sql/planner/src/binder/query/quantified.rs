//! Comparisons with the rows of a subquery: IN, ANY and ALL.
//!
//! `IN` is rewritten to EXISTS. Where NULL must be distinguished from FALSE, `x op ANY (…)` is evaluated with
//! MIN and MAX or by counting comparison results, which preserves three-valued logic.

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_types::field_type::Family;

use super::from::has_no_table;
use super::subquery::is_single_row;
use super::subquery_timing::SubqueryPlanner;
use crate::binder::ExprScope;
use crate::binder::types::simple_aggregate;
use crate::plan::SubqueryKind;
use crate::plan::exprs::{
    column_expr, count_nodes, free_columns, is_volatile, is_volatile_by_itself, locks_rows, varies,
    with_filter,
};
use crate::plan::logical::{LogicalAggregate, LogicalPlan};
use crate::plan::schema::Schema;

/// Maximum number of plan nodes in a subquery that may be duplicated by a rewrite. A larger subquery is
/// evaluated in a single pass.
pub(super) const COPIED_NODES_MAX: usize = 40;

/// Maximum number of values in a row whose comparison with a subquery is split into cases by their NULLs.
const MATCHED_VALUES_MAX: usize = 3;

impl SubqueryPlanner<'_> {
    /// Builds `left IN (SELECT  …)` as "an equal row exists", and `NOT IN` as "no row is equal or compares as
    /// NULL".
    pub fn in_test(
        &mut self,
        left: Vec<Expr>,
        plan: LogicalPlan,
        negated: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let right: Vec<Expr> = plan.schema().columns.iter().map(column_expr).collect();
        let may_join = || {
            let is_copied = negated && left.len() > 1;
            !(names.in_branch
                || is_copied
                || has_no_table(&plan)
                || is_volatile_by_itself(&plan)
                || self.routines.may_write(self.ctx))
        };
        let volatile = (is_volatile(&plan) && !may_join()) || self.subqueries.has_volatile_alias(&left);
        if left.len() != right.len() || volatile || is_single_row(&plan) {
            return self.quantified(left, if negated { "<>" } else { "=" }, negated, plan, names);
        }
        let is_nullable = |(l, r): (&Expr, &Expr)| !(l.field_type().not_null && r.field_type().not_null);
        // Without one plain equality, a join of rows would have no hash key.
        if negated && left.iter().zip(&right).all(is_nullable) && has_few_match_cases(&left, &plan) {
            let cases = self.match_cases(&left, &right, &plan, names)?;
            let may_match = self.builder.connect("or", cases)?;
            return self.builder.call("not", vec![may_match]);
        }
        let mut conditions = Vec::with_capacity(left.len());
        for (l, r) in left.iter().zip(&right) {
            let equal = self.builder.call("=", vec![l.clone(), r.clone()])?;
            conditions.push(if negated && is_nullable((l, r)) {
                let differs = self.builder.call("is_false", vec![equal])?;
                self.builder.call("not", vec![differs])?
            } else {
                equal
            });
        }
        let exists = self.has_matching_row(&left, plan, conditions, names)?;
        if negated { self.builder.call("not", vec![exists]) } else { Ok(exists) }
    }

    /// Builds one test for each way in which a row of `plan` may match `left`: in each pair of values, either
    /// both are equal or one is NULL. Two nullable pairs give 3 × 3 = 9 tests. The first test is for an equal
    /// row. Each test becomes a join on equalities.
    fn match_cases(
        &mut self,
        left: &[Expr],
        right: &[Expr],
        plan: &LogicalPlan,
        names: &mut ExprScope<'_>,
    ) -> Result<Vec<Expr>> {
        // Each case has conditions on `left` alone, and conditions on the row.
        let mut cases: Vec<(Vec<Expr>, Vec<Expr>)> = vec![(Vec::new(), Vec::new())];
        let and =
            |conditions: &[Expr], last: Expr| conditions.iter().cloned().chain([last]).collect::<Vec<_>>();
        for (l, r) in left.iter().zip(right) {
            for (outer, inner) in std::mem::take(&mut cases) {
                cases.push((outer.clone(), and(&inner, self.builder.call("=", vec![l.clone(), r.clone()])?)));
                if !r.field_type().not_null {
                    cases.push((outer.clone(), and(&inner, self.builder.call("is_null", vec![r.clone()])?)));
                }
                if !l.field_type().not_null {
                    cases.push((and(&outer, self.builder.call("is_null", vec![l.clone()])?), inner));
                }
            }
        }
        let mut tests = Vec::with_capacity(cases.len());
        for (outer, inner) in cases {
            let exists = self.has_matching_row(left, plan.clone(), inner, names)?;
            tests.push(self.builder.connect("and", and(&outer, exists))?);
        }
        Ok(tests)
    }

    /// Builds the test for a row of an IN subquery that satisfies `conditions`, its comparisons with `left`.
    fn has_matching_row(
        &mut self,
        left: &[Expr],
        mut plan: LogicalPlan,
        conditions: Vec<Expr>,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        // MySQL computes an uncorrelated IN subquery once. Even in a branch it must become a join, and not be
        // scanned again for each row.
        let is_join = left.iter().any(|value| !value.columns().is_empty())
            && !left.iter().any(Expr::may_raise)
            && free_columns(&plan).is_empty();
        let in_branch = names.in_branch;
        let has_rows = if in_branch && is_join { self.defer_diagnostics(&mut plan) } else { None };
        names.in_branch = in_branch && !is_join;
        let exists = self.subquery_value(with_filter(plan, conditions), SubqueryKind::Exists, names);
        names.in_branch = in_branch;
        match has_rows {
            Some(has_rows) => self.builder.call("and", vec![has_rows, exists]),
            None => Ok(exists),
        }
    }

    pub fn quantified(
        &mut self,
        left: Vec<Expr>,
        op: &'static str,
        all: bool,
        plan: LogicalPlan,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let right: Vec<Expr> = plan.schema().columns.iter().map(column_expr).collect();
        if left.len() != right.len() {
            return Err(Error::OperandColumns { columns: left.len() });
        }
        let by_equality = matches!((op, all), ("=", false) | ("<>", true));
        if left.len() > 1 && !by_equality {
            return Err(Error::OperandColumns { columns: 1 });
        }
        if let [left] = left.as_slice()
            && is_single_row(&plan)
        {
            let value = self.subquery_value(plan, SubqueryKind::Scalar, names);
            return self.builder.call(op, vec![self.subqueries.resolve_alias(left.clone()), value]);
        }
        // The stored functions of an uncorrelated subquery are called once for each of its rows, when it is
        // first read.
        let is_stored = is_volatile(&plan)
            && !is_volatile_by_itself(&plan)
            && !has_no_table(&plan)
            && free_columns(&plan).is_empty();
        let plan = if is_stored { self.ctes.read_as_cte("<subquery>", plan) } else { plan };
        // A join would read the stored rows, and so call the functions, even if the branch is not taken.
        let volatile =
            is_volatile(&plan) || self.subqueries.has_volatile_alias(&left) || (is_stored && names.in_branch);
        let can_duplicate = !volatile && count_nodes(&plan) <= COPIED_NODES_MAX;
        match (left.as_slice(), right.as_slice()) {
            ([left], [right]) if can_duplicate && by_equality => self.in_value(left, right, plan, all, names),
            ([left], [right]) if can_duplicate && have_same_ordering(left, right) => {
                self.compare_with_min_max(left, right, plan, op, all, names)
            }
            _ if can_duplicate && has_few_match_cases(&left, &plan) => {
                let cases = self.match_cases(&left, &right, &plan, names)?.into_iter().enumerate();
                let whens =
                    cases.map(|(i, case)| (case, if i == 0 { Expr::bool(!all) } else { Expr::null() }));
                self.builder.boolean_case(whens.collect(), Some(Expr::bool(all)))
            }
            _ => {
                let outcome = self.builder.compare_with_subquery_row(&left, &right, op)?;
                let plan = self.count_outcomes(plan, outcome, all)?;
                Ok(self.subquery_value(plan, SubqueryKind::Scalar, names))
            }
        }
    }

    /// Builds `left IN (plan)` as a value: 1 if an equal row exists, else NULL if a comparison is unknown,
    /// else 0. Each case is tested by an EXISTS.
    fn in_value(
        &mut self,
        left: &Expr,
        right: &Expr,
        plan: LogicalPlan,
        negated: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let equal = self.builder.call("=", vec![left.clone(), right.clone()])?;
        let has_match =
            self.has_matching_row(std::slice::from_ref(left), plan.clone(), vec![equal], names)?;
        let mut whens = vec![(has_match, Expr::bool(!negated))];
        if !right.field_type().not_null {
            let is_null = self.builder.call("is_null", vec![right.clone()])?;
            let unknown =
                self.subquery_value(with_filter(plan.clone(), vec![is_null]), SubqueryKind::Exists, names);
            whens.push((unknown, Expr::null()));
        }
        if !left.field_type().not_null {
            let has_rows = self.subquery_value(plan, SubqueryKind::Exists, names);
            let is_null = self.builder.call("is_null", vec![left.clone()])?;
            whens.push((self.builder.call("and", vec![is_null, has_rows])?, Expr::null()));
        }
        self.builder.boolean_case(whens, Some(Expr::bool(negated)))
    }

    /// Builds `left op ANY|ALL (plan)` for an inequality, `= ALL` or `<> ANY` from the subquery's MIN and
    /// MAX, whether it contains NULL, and whether it is empty.
    fn compare_with_min_max(
        &mut self,
        left: &Expr,
        right: &Expr,
        plan: LogicalPlan,
        op: &'static str,
        all: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let functions: &[&str] = match (op, all) {
            ("<" | "<=", true) | (">" | ">=", false) => &["min"],
            ("<" | "<=", false) | (">" | ">=", true) => &["max"],
            _ => &["min", "max"],
        };
        // Geometries have no order, but equal geometries have the same bytes.
        let compares_bytes = right.field_type().is_geometry() && functions.len() == 2;
        let right =
            if compares_bytes { self.builder.call("binary", vec![right.clone()])? } else { right.clone() };
        let mut outcome: Option<Expr> = None;
        let mut min_or_max = Expr::null();
        for name in functions {
            let call = simple_aggregate(self.ctx.eval, self.ids, name, vec![right.clone()])?;
            let schema = Schema::new(vec![call.output.clone()]);
            let input = Box::new(plan.clone());
            let group = Vec::new();
            let aggregate =
                LogicalPlan::Aggregate(LogicalAggregate { input, group, calls: vec![call], schema });
            min_or_max = self.subquery_value(aggregate, SubqueryKind::Scalar, names);
            let comparison = self.builder.call(op, vec![left.clone(), min_or_max.clone()])?;
            outcome = Some(match outcome {
                None => comparison,
                Some(previous) => {
                    self.builder.call(if all { "and" } else { "or" }, vec![previous, comparison])?
                }
            });
        }
        let outcome = outcome.ok_or_else(|| Error::internal("quantified comparison has no MIN or MAX"))?;
        let is_decisive =
            self.builder.call(if all { "is_false" } else { "is_true" }, vec![outcome.clone()])?;
        let mut whens = vec![(is_decisive, Expr::bool(!all))];
        if !right.field_type().not_null {
            let is_null = self.builder.call("is_null", vec![right.clone()])?;
            let unknown = self.subquery_value(with_filter(plan, vec![is_null]), SubqueryKind::Exists, names);
            whens.push((unknown, Expr::null()));
        }
        // The subquery is empty.
        whens.push((self.builder.call("is_null", vec![min_or_max])?, Expr::bool(all)));
        self.builder.boolean_case(whens, Some(outcome))
    }

    /// Builds a one-row plan that says whether `outcome` is true for any (or all) rows of `plan`. The result
    /// is NULL if it depends on unknown outcomes.
    fn count_outcomes(&mut self, plan: LogicalPlan, outcome: Expr, all: bool) -> Result<LogicalPlan> {
        let truth = if all { self.builder.call("not", vec![outcome])? } else { outcome };
        let non_null = simple_aggregate(self.ctx.eval, self.ids, "count", vec![truth.clone()])?;
        let decisive = simple_aggregate(self.ctx.eval, self.ids, "max", vec![truth])?;
        let total = simple_aggregate(self.ctx.eval, self.ids, "count", Vec::new())?;
        let non_null_column = column_expr(&non_null.output);
        let decisive_column = column_expr(&decisive.output);
        let total_column = column_expr(&total.output);
        let schema =
            Schema::new(vec![non_null.output.clone(), decisive.output.clone(), total.output.clone()]);
        let counted = LogicalPlan::Aggregate(LogicalAggregate {
            input: Box::new(plan),
            group: Vec::new(),
            calls: vec![non_null, decisive, total],
            schema,
        });
        let decided = self.builder.call("=", vec![decisive_column, Expr::int(1)])?;
        let unknown = self.builder.call("<", vec![non_null_column, total_column])?;
        let value = self.builder.boolean_case(
            vec![(decided, Expr::bool(!all)), (unknown, Expr::null())],
            Some(Expr::bool(all)),
        )?;
        let output = self.ids.output("", value.field_type().clone());
        Ok(LogicalPlan::Project {
            input: Box::new(counted),
            exprs: vec![value],
            schema: Schema::new(vec![output]),
        })
    }
}

/// Returns whether a comparison of the row `left` with an uncorrelated subquery may copy it for each of its
/// `match_cases`.
fn has_few_match_cases(left: &[Expr], plan: &LogicalPlan) -> bool {
    (2..=MATCHED_VALUES_MAX).contains(&left.len())
        && left.iter().any(|value| !value.columns().is_empty())
        && !left.iter().any(|value| varies(value) || value.runs_subquery())
        && count_nodes(plan) * 3usize.pow(left.len() as u32) <= COPIED_NODES_MAX * 4
        && free_columns(plan).is_empty()
        && !locks_rows(plan)
}

/// Returns whether both types sort in the same order, so that comparing with MIN or MAX is equivalent to
/// comparing with all values.
fn have_same_ordering(left: &Expr, right: &Expr) -> bool {
    let l = left.field_type();
    let r = right.field_type();
    match (l.family(), r.family()) {
        (Family::Int | Family::Decimal, Family::Int | Family::Decimal) => true,
        (Family::Double, Family::Int | Family::Decimal | Family::Double)
        | (Family::Int | Family::Decimal, Family::Double)
        | (Family::Duration, Family::Duration) => true,
        // A TIMESTAMP is compared with other types in local time, which can go backwards.
        (Family::Time, Family::Time) => l.is_timestamp() == r.is_timestamp(),
        (Family::String, Family::String) => l.collation == r.collation,
        _ => false,
    }
}
