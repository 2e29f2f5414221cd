//! Binding of aggregate calls, and functional dependency analysis for ONLY_FULL_GROUP_BY.

use std::collections::HashSet;
use std::rc::Rc;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;

use super::rollup::GroupingCall;
use super::window::Windows;
use crate::binder::scope::Scope;
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_expr, same_expr, varies_by_itself};
use crate::plan::logical::{BoundAggregateCall, CteRows, JoinKind, LogicalPlan, SortKey};
use crate::plan::schema::ColumnId;

/// Aggregate and window calls collected while binding the clauses of a query block.
#[derive(Debug, Default)]
pub(crate) struct Aggregates {
    pub calls: Vec<BoundAggregateCall>,
    pub windows: Windows,
    /// Columns inside ANY_VALUE, which are exempt from the ONLY_FULL_GROUP_BY check.
    pub any_value: HashSet<ColumnId>,
    /// Results of subqueries inside aggregate arguments; they are computed before grouping.
    pub argument_subqueries: Vec<ColumnId>,
    pub groupings: Vec<GroupingCall>,
    pub group_ids: Vec<ColumnId>,
    pub is_grouped: bool,
    /// The name scope of the FROM clause.
    pub scope: Rc<Scope>,
    pub has_group_by: bool,
}

/// The unique keys and columns of one table in the statement, as column ids.
#[derive(Debug)]
pub(crate) struct TableKeys {
    pub keys: Vec<Vec<ColumnId>>,
    pub columns: Vec<ColumnId>,
}

impl Binder<'_> {
    /// Binds an aggregate call and returns a reference to its output column.
    pub(crate) fn bind_aggregate(
        &mut self,
        function: &ast::Function,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        if names.in_aggregate || !(names.aggregates.is_some() || names.chain.outer_allows_aggregates()) {
            return Err(Error::InvalidGroupFunction);
        }
        let applies_before = names.applies.len();
        names.in_aggregate = true;
        let bound = self.bind_call(function, names);
        names.in_aggregate = false;
        let call = bound?;
        let argument_subqueries: Vec<ColumnId> =
            names.applies[applies_before..].iter().map(|apply| apply.output.id).collect();
        let keys = call.order_by.iter().map(|key| &key.expr);
        let columns: Vec<ColumnId> = call.args.iter().chain(keys).flat_map(Expr::columns).collect();
        if argument_subqueries.is_empty()
            && let Some(outer) = names.chain.aggregation_scope(&columns, names.aggregates.is_some())
            && let Some(calls) = &mut *outer.aggregates.borrow_mut()
        {
            let expr = column_expr(&call.output);
            calls.push(call);
            return Ok(expr);
        }
        let Some(aggregates) = &mut names.aggregates else { return Err(Error::InvalidGroupFunction) };
        aggregates.argument_subqueries.extend(argument_subqueries);
        if let Some(existing) = aggregates.calls.iter().find(|other| is_same_call(other, &call)) {
            return Ok(column_expr(&existing.output));
        }
        let expr = column_expr(&call.output);
        aggregates.calls.push(call);
        Ok(expr)
    }

    fn bind_call(
        &mut self,
        function: &ast::Function,
        names: &mut ExprScope<'_>,
    ) -> Result<BoundAggregateCall> {
        let name = canonical_name(&function.name.to_ascii_lowercase()).to_owned();
        let mut args = Vec::with_capacity(function.args.len());
        for arg in &function.args {
            args.push(self.bind_expr(arg, names)?);
        }
        let mut order_by = Vec::with_capacity(function.order_by.len());
        for item in &function.order_by {
            let expr = match super::ordinal(&item.expr) {
                Some(number) => {
                    super::at_ordinal(&args, number, crate::binder::scope::Clause::OrderBy)?.clone()
                }
                None => self.bind_expr(&item.expr, names)?,
            };
            order_by.push(SortKey { expr, desc: item.desc });
        }
        let args = rutile_expr::timestamp::convert_args(&name, args);
        let separator = function.separator.as_ref().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        // DISTINCT does not affect the result of MIN, MAX, BIT_AND and BIT_OR.
        let distinct = function.distinct && !matches!(name.as_str(), "min" | "max" | "bit_and" | "bit_or");
        let ty = self.aggregate_type(rutile_operators::agg::AggregateCall {
            name: name.clone(),
            args: args.clone(),
            distinct,
            order_by: order_by.iter().map(|key| (key.expr.clone(), key.desc)).collect(),
            separator: separator.clone(),
        })?;
        let output = self.output("", ty).derived_from(&args);
        self.describe_aggregate(&output, &name, &args);
        Ok(BoundAggregateCall { name, args, distinct, order_by, separator, output })
    }

    /// Collects functional dependencies `column = f(sources)` from equalities that hold for every row of the
    /// plan and from computed columns of derived tables.
    fn collect_equalities(&self, plan: &LogicalPlan, dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>) {
        match plan {
            LogicalPlan::Filter { input, predicates } => {
                predicates.iter().for_each(|predicate| collect_equality(predicate, dependencies));
                self.collect_equalities(input, dependencies);
            }
            LogicalPlan::Join(join) => {
                let (preserved, nullable) = match join.kind {
                    JoinKind::Right => (&join.right, Some(&join.left)),
                    JoinKind::Left => (&join.left, Some(&join.right)),
                    _ => (&join.left, None),
                };
                self.collect_equalities(preserved, dependencies);
                match nullable {
                    Some(nullable) => {
                        self.collect_nullable_side(preserved, nullable, &join.filter, dependencies)
                    }
                    None if matches!(join.kind, JoinKind::Inner | JoinKind::Semi) => {
                        join.filter.iter().for_each(|predicate| collect_equality(predicate, dependencies));
                        if join.kind == JoinKind::Inner {
                            self.collect_equalities(&join.right, dependencies);
                        }
                    }
                    None => {}
                }
            }
            LogicalPlan::Project { input, exprs, schema } => {
                for (expr, column) in exprs.iter().zip(&schema.columns) {
                    if !varies_by_itself(expr) {
                        dependencies.push((column.id, expr.columns()));
                    }
                }
                self.collect_equalities(input, dependencies);
            }
            LogicalPlan::Aggregate(aggregate) => {
                let group: Vec<ColumnId> = aggregate.schema.ids().take(aggregate.group.len()).collect();
                dependencies.extend(aggregate.schema.ids().skip(group.len()).map(|id| (id, group.clone())));
                self.collect_equalities(&aggregate.input, dependencies);
            }
            LogicalPlan::Distinct { input }
            | LogicalPlan::Sort { input, .. }
            | LogicalPlan::Limit { input, .. } => {
                self.collect_equalities(input, dependencies);
            }
            LogicalPlan::Apply(apply) => self.collect_equalities(&apply.outer, dependencies),
            // The first reference uses the column ids of the CTE's own plan.
            LogicalPlan::CteRead(read) => {
                let CteRows::All(cte) = read.source else { return };
                let cte_plan = &self.bound_ctes[cte].plan;
                if read.schema.ids().eq(cte_plan.schema().ids()) {
                    self.collect_equalities(cte_plan, dependencies);
                }
            }
            LogicalPlan::JsonTable(table) => self.collect_equalities(&table.input, dependencies),
            LogicalPlan::Window(window) => self.collect_equalities(&window.input, dependencies),
            LogicalPlan::Scan(_)
            | LogicalPlan::Values { .. }
            | LogicalPlan::Union { .. }
            | LogicalPlan::Recursion(_) => {}
        }
    }

    /// Collects dependencies from the nullable side of an outer join. They hold only among rows that all
    /// match or all do not, so the preserved side's join columns are added to their sources.
    fn collect_nullable_side(
        &self,
        preserved: &LogicalPlan,
        nullable: &LogicalPlan,
        filter: &[Expr],
        dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>,
    ) {
        if filter.iter().any(|part| part.volatility() == rutile_expr::Volatility::Volatile) {
            return;
        }
        let mut nullable_dependencies = Vec::new();
        self.collect_equalities(nullable, &mut nullable_dependencies);
        filter.iter().for_each(|predicate| collect_equality(predicate, &mut nullable_dependencies));
        nullable_dependencies.retain(|(column, _)| nullable.schema().contains(*column));
        let join_columns: HashSet<ColumnId> =
            filter.iter().flat_map(Expr::columns).filter(|id| preserved.schema().contains(*id)).collect();
        for (column, mut sources) in nullable_dependencies {
            checkpoint(join_columns.len());
            sources.extend(&join_columns);
            dependencies.push((column, sources));
        }
    }

    /// Returns the columns that are constant within a group: the grouping columns and those that functionally
    /// depend on them through keys and equalities.
    pub(crate) fn determined_columns(&self, plan: &LogicalPlan, group: &[Expr]) -> HashSet<ColumnId> {
        let mut determined: HashSet<ColumnId> = group
            .iter()
            .filter_map(|expr| if let Expr::Column { index, .. } = expr { Some(*index) } else { None })
            .collect();
        let mut equalities = Vec::new();
        self.collect_equalities(plan, &mut equalities);
        loop {
            let before = determined.len();
            for (column, sources) in &equalities {
                checkpoint(sources.len());
                if sources.iter().all(|source| determined.contains(source)) {
                    determined.insert(*column);
                }
            }
            for table in &self.keys {
                if table.keys.iter().any(|key| key.iter().all(|id| determined.contains(id))) {
                    determined.extend(&table.columns);
                }
            }
            if determined.len() == before {
                return determined;
            }
        }
    }
}

fn canonical_name(name: &str) -> &str {
    match name {
        "std" | "stddev" => "stddev_pop",
        "variance" => "var_pop",
        other => other,
    }
}

fn is_same_call(a: &BoundAggregateCall, b: &BoundAggregateCall) -> bool {
    a.name == b.name
        && a.distinct == b.distinct
        && a.separator == b.separator
        && a.args.len() == b.args.len()
        && a.args.iter().zip(&b.args).all(|(x, y)| same_expr(x, y))
        && a.order_by.len() == b.order_by.len()
        && a.order_by.iter().zip(&b.order_by).all(|(x, y)| x.desc == y.desc && same_expr(&x.expr, &y.expr))
}

fn collect_equality(predicate: &Expr, dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>) {
    if predicate.function_name() == Some("and") {
        predicate.args().iter().for_each(|part| collect_equality(part, dependencies));
    }
    let (Some("="), [left, right]) = (predicate.function_name(), predicate.args()) else { return };
    for (column, other) in [(left, right), (right, left)] {
        if let Expr::Column { index, .. } = rutile_expr::timestamp::instant_of(column).unwrap_or(column)
            && !other.columns().contains(index)
            && other.volatility() < rutile_expr::Volatility::Volatile
        {
            dependencies.push((*index, other.columns()));
        }
    }
}
