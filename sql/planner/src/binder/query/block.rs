//! The operators of a query block above FROM and WHERE: aggregation, HAVING, windows, projection, DISTINCT,
//! ORDER BY and LIMIT.

use rutile_error::{Error, Result};
use rutile_expr::Expr;

use super::aggregate::Aggregates;
use super::cte::Ctes;
use super::dependencies::determined_columns;
use super::distinct::rewrite_distinct_sort_key;
use super::rollup::{grouping_value, roll_up};
use super::select::BoundItem;
use super::subquery::PendingApply;
use super::window::{Windows, add_windows};
use super::with_limit;
use crate::binder::Binder;
use crate::binder::builder::ExprBuilder;
use crate::binder::column_facts::ColumnFacts;
use crate::binder::ids::IdAllocator;
use crate::binder::mode::BindMode;
use crate::plan::exprs::{column_expr, same_expr, with_filter};
use crate::plan::logical::{BoundAggregateCall, LimitClause, LogicalPlan, SortKey};
use crate::plan::schema::{OutputColumn, Schema};

/// The bound clauses of a query block, other than FROM and WHERE.
pub(super) struct BoundClauses {
    pub items: Vec<BoundItem>,
    pub group: Vec<Expr>,
    pub having: Vec<Expr>,
    pub order: Vec<SortKey>,
    pub aggregates: Aggregates,
    pub applies: Vec<PendingApply>,
    pub rollup: bool,
}

/// The parts of a query block that are evaluated after grouping, and so must read the Aggregate node's
/// output.
struct ClausesAboveGrouping<'c> {
    windows: &'c mut Windows,
    items: &'c mut [BoundItem],
    having: &'c mut [Expr],
    order: &'c mut [SortKey],
    applies: &'c mut [PendingApply],
}

/// Builds the operators of a query block from its bound clauses. It binds no syntax, so it does not recurse
/// into the binder.
pub(super) struct BlockPlanner<'b> {
    mode: BindMode<'b>,
    builder: ExprBuilder<'b>,
    ctes: &'b Ctes,
    ids: &'b mut IdAllocator,
    facts: &'b mut ColumnFacts,
}

impl<'b> BlockPlanner<'b> {
    pub fn new(binder: &'b mut Binder<'_>) -> Self {
        BlockPlanner {
            mode: binder.mode,
            builder: binder.params.builder(binder.ctx.eval),
            ctes: &binder.ctes,
            ids: &mut binder.ids,
            facts: &mut binder.facts,
        }
    }

    /// Adds aggregation, HAVING, projection, DISTINCT, ORDER BY and LIMIT on top of the plan for FROM and
    /// WHERE.
    pub fn finish_block(
        &mut self,
        mut plan: LogicalPlan,
        block: BoundClauses,
        distinct: bool,
        limit: LimitClause,
    ) -> Result<LogicalPlan> {
        let BoundClauses { mut items, group, mut having, mut order, mut aggregates, mut applies, rollup } =
            block;
        let mut windows = std::mem::take(&mut aggregates.windows);
        // DISTINCT is redundant if all grouping keys are selected.
        let is_selected = |key: &Expr| items.iter().any(|item| same_expr(&item.expr, key));
        let distinct = distinct && (rollup || group.is_empty() || !group.iter().all(is_selected));
        let is_buffered = distinct || !windows.used.is_empty();
        mark_buffered(&mut items, is_buffered, if rollup { &[] } else { &group[..] }, &aggregates);
        if aggregates.is_grouped {
            let results: Vec<usize> = aggregates.calls.iter().map(|call| call.output.id).collect();
            let argument_subqueries = aggregates.argument_subqueries.clone();
            let group_columns: Vec<usize> = group.iter().flat_map(Expr::columns).collect();
            let (before, after): (Vec<_>, Vec<_>) = applies.into_iter().partition(|apply| {
                argument_subqueries.contains(&apply.output.id) || group_columns.contains(&apply.output.id)
            });
            applies = after;
            plan = PendingApply::attach_all(before, plan);
            let groupings = aggregates.groupings.clone();
            let keys = group.clone();
            let above = ClausesAboveGrouping {
                windows: &mut windows,
                items: &mut items,
                having: &mut having,
                order: &mut order,
                applies: &mut applies,
            };
            plan = self.aggregate(plan, group, aggregates, above)?;
            // A super-aggregate row, or the row for an empty input, has NULL in place of the input columns.
            if rollup || keys.is_empty() {
                let is_input = |id: usize| plan.schema().contains(id) && !results.contains(&id);
                items.iter_mut().for_each(|item| make_nullable(&mut item.expr, &is_input));
            }
            let mut flags = Vec::new();
            if rollup && let LogicalPlan::Aggregate(aggregate) = &plan {
                let (rolled, flag_exprs, rollup_order) =
                    roll_up(self.builder.eval(), self.ids, self.facts, aggregate.clone(), keys.len())?;
                plan = rolled;
                flags = flag_exprs;
                if !windows.used.is_empty() {
                    plan = LogicalPlan::Sort { input: Box::new(plan), keys: rollup_order };
                } else if order.is_empty() && !distinct {
                    order = rollup_order;
                }
            }
            for call in &groupings {
                let value = grouping_value(self.builder, call, &keys, &flags)?;
                let exprs = items.iter_mut().map(|item| &mut item.expr).chain(&mut having);
                let exprs = exprs.chain(order.iter_mut().map(|key| &mut key.expr));
                for expr in exprs.chain(windows.exprs_mut()) {
                    crate::plan::exprs::substitute_column(expr, call.id, &value);
                }
            }
        }
        let depends_on_windows = |apply: &PendingApply| {
            let free = crate::plan::exprs::free_columns(&apply.plan);
            free.iter().flat_map(Expr::columns).any(|id| windows.computes(id))
        };
        let (after, before): (Vec<_>, Vec<_>) = applies.into_iter().partition(depends_on_windows);
        plan = PendingApply::attach_all(before, plan);
        plan = add_windows(self.ids, with_filter(plan, having), windows.used);
        plan = PendingApply::attach_all(after, plan);
        self.project_and_sort(plan, items, order, distinct, limit)
    }

    fn project_and_sort(
        &mut self,
        plan: LogicalPlan,
        items: Vec<BoundItem>,
        order: Vec<SortKey>,
        distinct: bool,
        limit: LimitClause,
    ) -> Result<LogicalPlan> {
        let plain_order = order.iter().all(|key| key.expr.volatility() < rutile_expr::Volatility::Volatile);
        let is_row_wise = items.iter().any(|item| item.expr.is_row_wise());
        let (plan, order, limit) = if is_row_wise && !distinct && plain_order {
            // Variables are assigned and subqueries are called once per returned row, in output order.
            (with_sort_and_limit(plan, order, limit), Vec::new(), LimitClause::default())
        } else {
            (plan, order, limit)
        };
        let mut exprs = Vec::with_capacity(items.len());
        let mut outputs = Vec::with_capacity(items.len());
        let input_schema = plan.schema().clone();
        for mut item in items {
            let output = match (&item.column, &item.expr) {
                // A selected column of an outer query gets a new id in this query.
                (Some(column), Expr::Column { index, field_type, .. }) => {
                    let id = if input_schema.contains(*index) { *index } else { self.ids.new_column() };
                    OutputColumn { id, name: item.title, ty: field_type.clone(), ..column.clone() }
                }
                (None, Expr::Column { index, field_type, .. }) if input_schema.contains(*index) => {
                    OutputColumn::computed(*index, item.title, field_type.clone())
                }
                (_, expr) => {
                    OutputColumn::computed(self.ids.new_column(), item.title, expr.field_type().clone())
                }
            };
            let mut output = self.facts.described_item(output, &item.expr, item.buffered);
            // To an enclosing query, a condition over a table's rows is a plain integer and not a JSON
            // boolean.
            if !input_schema.is_empty() {
                output.ty.boolean = false;
                clear_boolean(&mut item.expr);
            }
            outputs.push(output);
            exprs.push(item.expr);
        }
        let selected_count = outputs.len();
        let mut keys = Vec::with_capacity(order.len());
        for (number, mut key) in order.into_iter().enumerate() {
            // A constant key does not affect the order.
            if key.expr.is_constant() {
                continue;
            }
            // A key that calls a stored function matches only an identical item.
            if key.expr.runs_subquery() && !input_schema.is_empty() {
                clear_boolean(&mut key.expr);
            }
            let position = match exprs.iter().position(|expr| same_expr(expr, &key.expr) || *expr == key.expr)
            {
                Some(item_index) => item_index,
                None if distinct
                    && rewrite_distinct_sort_key(
                        self.mode,
                        self.facts,
                        &mut key,
                        number + 1,
                        &plan,
                        &exprs[..selected_count],
                        &outputs,
                    )? =>
                {
                    keys.push(key);
                    continue;
                }
                None => {
                    outputs.push(match &key.expr {
                        Expr::Column { index, field_type, .. } if input_schema.contains(*index) => {
                            OutputColumn::computed(*index, "", field_type.clone())
                        }
                        expr => OutputColumn::computed(self.ids.new_column(), "", expr.field_type().clone()),
                    });
                    exprs.push(key.expr);
                    exprs.len() - 1
                }
            };
            keys.push(SortKey { expr: column_expr(&outputs[position]), desc: key.desc });
        }
        let mut plan =
            LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs.clone()) };
        if distinct {
            plan = match outputs.split_at(selected_count) {
                (_, []) => LogicalPlan::Distinct { input: Box::new(plan) },
                (selected, extra) => super::distinct::distinct_on(plan, selected, extra),
            };
        }
        if !keys.is_empty() {
            plan = LogicalPlan::Sort { input: Box::new(plan), keys };
        }
        plan = with_limit(plan, limit);
        if outputs.len() > selected_count {
            outputs.truncate(selected_count);
            let exprs = outputs.iter().map(column_expr).collect();
            plan = LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs) };
        }
        Ok(plan)
    }

    /// Adds the Aggregate node, rewrites the clauses above it to use its output, and enforces
    /// ONLY_FULL_GROUP_BY.
    fn aggregate(
        &mut self,
        plan: LogicalPlan,
        group: Vec<Expr>,
        aggregates: Aggregates,
        above: ClausesAboveGrouping<'_>,
    ) -> Result<LogicalPlan> {
        let ClausesAboveGrouping { windows, items, having, order, applies } = above;
        let mut outputs = Vec::with_capacity(group.len());
        for expr in &group {
            outputs.push(match expr {
                Expr::Column { index, name, field_type, .. } if plan.schema().contains(*index) => {
                    OutputColumn::computed(*index, &**name, field_type.clone()).derived_from([expr])
                }
                expr => {
                    let output = self.ids.output("", expr.field_type().clone());
                    self.facts.described_item(output, expr, false)
                }
            });
        }
        let replace = |expr: &mut Expr| crate::plan::exprs::replace(expr, &group, &outputs);
        items.iter_mut().for_each(|item| replace(&mut item.expr));
        having.iter_mut().for_each(replace);
        order.iter_mut().for_each(|key| replace(&mut key.expr));
        windows.exprs_mut().for_each(replace);
        for apply in &mut *applies {
            crate::plan::exprs::for_all_exprs_mut(&mut apply.plan, &mut |expr| replace(expr));
        }

        let determined =
            self.mode.checks_grouping.then(|| determined_columns(self.ctes, self.facts, &plan, &group));
        let input = plan.schema().clone();
        let mut calls = aggregates.calls;
        let mut add_first_row_calls = |expr: &Expr, number: usize, list: &str| -> Result<()> {
            for id in expr.columns() {
                let is_output =
                    outputs.iter().any(|c| c.id == id) || calls.iter().any(|call| call.output.id == id);
                let Some(position) = input.position(id).filter(|_| !is_output) else { continue };
                let column = &input.columns[position];
                let varies_in_group = determined.as_ref().is_some_and(|ids| !ids.contains(&id));
                if varies_in_group && !aggregates.any_value.contains(&id) {
                    // Report the column under its name in the FROM clause.
                    let named = aggregates.scope.columns.iter().find(|named| named.column.id == id);
                    let column = named.map_or(column, |named| &named.column);
                    return Err(not_grouped_error(column, number, list, aggregates.has_group_by));
                }
                let args = vec![column_expr(column)];
                calls.push(BoundAggregateCall::new("first_row", args, column.clone()));
            }
            Ok(())
        };
        for (i, item) in items.iter().enumerate() {
            add_first_row_calls(&item.expr, i + 1, "SELECT list")?;
            for argument in windows.args_used_by(&item.expr) {
                add_first_row_calls(argument, i + 1, "SELECT list")?;
            }
        }
        for (i, expr) in having.iter().enumerate() {
            add_first_row_calls(expr, i + 1, "HAVING clause")?;
        }
        for (i, key) in order.iter().enumerate() {
            add_first_row_calls(&key.expr, i + 1, "ORDER BY clause")?;
            for argument in windows.args_used_by(&key.expr) {
                add_first_row_calls(argument, i + 1, "ORDER BY clause")?;
            }
        }
        for window in &windows.used {
            let clause = format!("PARTITION BY or ORDER BY clause of window '{}'", window.name);
            for (i, key) in window.keys().enumerate() {
                add_first_row_calls(key, i + 1, &clause)?;
            }
        }
        for apply in &*applies {
            let reads = |expr: &Expr| expr.columns().contains(&apply.output.id);
            let item = items.iter().position(|item| reads(&item.expr));
            let (position, list) = match (item, order.iter().position(|key| reads(&key.expr))) {
                (None, Some(item_index)) => (item_index, "ORDER BY clause"),
                (item_index, _) => (item_index.unwrap_or(0), "SELECT list"),
            };
            for column in crate::plan::exprs::free_columns(&apply.plan) {
                add_first_row_calls(&column, position + 1, list)?;
            }
        }
        outputs.extend(calls.iter().map(|call| call.output.clone()));
        Ok(LogicalPlan::Aggregate(crate::plan::logical::LogicalAggregate {
            input: Box::new(plan),
            group,
            calls,
            schema: Schema::new(outputs),
        }))
    }
}

/// Marks the items that MySQL would pass through a temporary table. If `all` is set, these are all items.
/// Otherwise, if GROUP BY cannot use an index, they are the items that are computed before or by the
/// grouping.
fn mark_buffered(items: &mut [BoundItem], all: bool, group: &[Expr], aggregates: &Aggregates) {
    let is_indexed = |key: &Expr| {
        let mut columns = aggregates.scope.columns.iter().map(|named| &named.column);
        columns.any(|c| plain_column(key) == Some(c.id) && (c.key.primary || c.key.unique || c.key.multiple))
    };
    let groups_in_table = !group.iter().all(is_indexed);
    let is_result = |id: &usize| aggregates.calls.iter().any(|call| call.output.id == *id);
    for item in items {
        let is_stored = || plain_column(&item.expr).is_some() || !item.expr.columns().iter().any(is_result);
        item.buffered = all || (groups_in_table && is_stored());
    }
}

fn clear_boolean(expr: &mut Expr) {
    match expr {
        Expr::Call(call) => call.field_type.boolean = false,
        Expr::Column { field_type, .. }
        | Expr::Literal { field_type, .. }
        | Expr::Param { field_type, .. } => {
            field_type.boolean = false;
        }
    }
}

/// Makes the references to the columns for which `applies` returns true nullable.
fn make_nullable(expr: &mut Expr, applies: &dyn Fn(usize) -> bool) {
    match expr {
        Expr::Column { index, field_type, .. } if applies(*index) => field_type.not_null = false,
        Expr::Call(call) => call.args.iter_mut().for_each(|arg| make_nullable(arg, applies)),
        _ => {}
    }
}

pub(super) fn plain_column(expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Column { index, .. } => Some(*index),
        _ => None,
    }
}

fn not_grouped_error(column: &OutputColumn, number: usize, list: &str, has_group_by: bool) -> Error {
    let mut name = column.name.clone();
    for prefix in [&column.table, &column.db] {
        if !prefix.is_empty() {
            name = format!("{prefix}.{name}");
        }
    }
    let clause = list.to_owned();
    if has_group_by {
        Error::WrongFieldWithGroup { number, clause, column: name }
    } else {
        Error::MixOfGroupFuncAndFields { number, clause, column: name }
    }
}

/// Adds Sort and Limit nodes on top of `plan`, as needed.
fn with_sort_and_limit(plan: LogicalPlan, mut keys: Vec<SortKey>, limit: LimitClause) -> LogicalPlan {
    keys.retain(|key| !key.expr.is_constant());
    let plan = if keys.is_empty() { plan } else { LogicalPlan::Sort { input: Box::new(plan), keys } };
    with_limit(plan, limit)
}
