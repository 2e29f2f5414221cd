//! Subquery decorrelation: rewrites correlated subqueries to joins, instead of running them once per outer
//! row.
//!
//! - `EXISTS` (and so `IN`) becomes a *semi join* if its only use is as a filter, an *anti join* if that
//!   filter is negated, and otherwise a *mark join*, which appends 1 or 0 to each outer row.
//! - A scalar aggregate is grouped by the correlated columns and left-joined to the outer rows. An outer row
//!   without a match gets the aggregate of no rows: 0 for COUNT, otherwise NULL.
//! - A scalar subquery on a unique key becomes a left join.
//!
//! A subquery remains an Apply, with parameters for its outer columns, if it is a cheap index lookup for few
//! outer rows, stops at the first of many matching rows, has a LIMIT, or has a non-equality correlation below
//! an aggregate. An Apply that was chosen by cost keeps the join as its fallback.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rutile_expr::{EvalContext, Expr, registry};
use rutile_types::{Datum, FieldType};

use super::min_max::eliminate_min_max;
use super::prune_columns::prune;
use super::pull_up::{groupable_key, hashable_key, pull_up};
use super::push_down::{apply_schema, join_schema, push_down};
use super::push_topn::rows_needed;
use crate::optimizer::cardinality::{Estimates, equated_columns};
use crate::optimizer::demand::{Demand, input_demand};
use crate::optimizer::index_join::find_lookup;
use crate::optimizer::join_order::{FIRST_MATCH_ROWS_MIN, plan_cost, run_cost, start_cost};
use crate::optimizer::locking;
use crate::optimizer::nested_loop::{may_hash_instead, project};
use crate::plan::exprs::{
    bind_outer, children, children_mut, column_expr, count_nodes, first_row, for_each_expr, free_columns,
    is_volatile, is_volatile_by_itself, locks_rows, replace,
};
use crate::plan::logical::{
    JoinKind, LogicalAggregate, LogicalApply, LogicalJoin, LogicalJsonTable, LogicalPlan, SubqueryJoin,
};
use crate::plan::schema::{ColumnId, OutputColumn, Schema, SchemaRef};
use crate::plan::{ApplyKind, SubqueryKind};

/// Applies the rule to a whole tree. New parameter slots are allocated from `next_slot`.
pub fn decorrelate(plan: LogicalPlan, eval: &EvalContext, next_slot: &mut usize) -> LogicalPlan {
    let mut rule = Decorrelate {
        eval,
        next_slot,
        next_id: 0,
        filter_columns: HashMap::new(),
        joined: HashSet::new(),
        last_outer: None,
    };
    let mut uses = HashMap::new();
    rule.collect_uses(&plan, &mut uses);
    rule.filter_columns.retain(|id, _| uses.get(id) == Some(&1));
    rule.visit(plan, None)
}

struct Decorrelate<'a> {
    eval: &'a EvalContext,
    next_slot: &'a mut usize,
    /// One more than the highest column id.
    next_id: ColumnId,
    /// Columns that are used only as one filter condition, and whether that condition is negated.
    filter_columns: HashMap<ColumnId, bool>,
    /// The filter columns whose subquery has become a semi or anti join.
    joined: HashSet<ColumnId>,
    /// The outer rows of the Apply that was rewritten last, if they were estimated and it has kept them all.
    /// The subqueries of a select list form a chain, which is thus estimated only once.
    last_outer: Option<OuterRows>,
}

/// The estimated rows for which a subquery is evaluated.
#[derive(Clone, Copy)]
struct OuterRows {
    count: f64,
    are_locked: bool,
    /// See [`locking::joins::has_few_rows`].
    are_few: bool,
    /// The number of earlier subqueries for the same rows.
    earlier_subqueries: usize,
}

/// Number of subqueries in one select list whose joins take part in the search for a join order. Each such
/// search estimates all the joins below it again.
const REORDERED_SUBQUERIES_MAX: usize = 3;

/// Excludes the topmost join of a plan from reordering.
fn keep_in_place(plan: &mut LogicalPlan) {
    match plan {
        LogicalPlan::Join(join) => join.straight = true,
        LogicalPlan::Project { input, .. } => keep_in_place(input),
        _ => {}
    }
}

/// If `condition` is a column or its negation, returns the column and whether it is negated.
fn tested_column(condition: &Expr) -> Option<(ColumnId, bool)> {
    match (condition, condition.function_name(), condition.args()) {
        (Expr::Column { index, .. }, ..) => Some((*index, false)),
        (_, Some("not"), [Expr::Column { index, .. }]) => Some((*index, true)),
        _ => None,
    }
}

impl Decorrelate<'_> {
    fn collect_uses(&mut self, plan: &LogicalPlan, uses: &mut HashMap<ColumnId, usize>) {
        self.next_id = plan.schema().ids().fold(self.next_id, |next, id| next.max(id + 1));
        for_each_expr(plan, &mut |expr| {
            expr.visit(&mut |part| {
                if let Expr::Column { index, .. } = part {
                    *uses.entry(*index).or_default() += 1;
                }
                true
            });
        });
        match plan {
            LogicalPlan::Filter { predicates, .. } => {
                self.filter_columns.extend(predicates.iter().filter_map(tested_column))
            }
            LogicalPlan::Join(join) if join.kind == JoinKind::Inner => {
                self.filter_columns.extend(join.filter.iter().filter_map(tested_column));
            }
            _ => {}
        }
        children(plan).into_iter().for_each(|child| self.collect_uses(child, uses));
    }

    /// Rewrites a tree. `demand` comes from a limit that `push_topn` will move below this node.
    fn visit(&mut self, mut plan: LogicalPlan, demand: Option<&Demand>) -> LogicalPlan {
        let passes_limit = match &plan {
            LogicalPlan::Limit { limit, .. } => rows_needed(limit).is_some(),
            LogicalPlan::Apply(apply) => matches!(apply.kind, ApplyKind::Value(_)),
            other => matches!(other, LogicalPlan::Sort { .. } | LogicalPlan::Project { .. }),
        };
        let demand = if passes_limit { input_demand(&plan, demand) } else { None };
        let mut outer_rows = None;
        for (position, child) in children_mut(&mut plan).into_iter().enumerate() {
            let input = std::mem::replace(child, LogicalPlan::dual());
            let is_chained = position == 0 && matches!(input, LogicalPlan::Apply(_));
            *child = self.visit(input, demand.as_ref().filter(|_| position == 0));
            if is_chained {
                outer_rows = self.last_outer;
            }
        }
        let is_needed = |condition: &Expr, joined: &HashSet<ColumnId>| {
            tested_column(condition).is_none_or(|(column, _)| !joined.contains(&column))
        };
        match plan {
            LogicalPlan::Apply(apply) => self.apply(apply, outer_rows, demand.as_ref()),
            LogicalPlan::Filter { input, mut predicates } => {
                predicates.retain(|condition| is_needed(condition, &self.joined));
                if predicates.is_empty() { *input } else { LogicalPlan::Filter { input, predicates } }
            }
            LogicalPlan::Join(mut join) if !self.joined.is_empty() => {
                if join.kind == JoinKind::Inner {
                    join.filter.retain(|condition| is_needed(condition, &self.joined));
                }
                join.schema = join_schema(&join);
                LogicalPlan::Join(join)
            }
            other => other,
        }
    }

    /// Rewrites an Apply whose inputs have been rewritten. `outer_rows` is the estimate of its outer input, if
    /// that is known.
    fn apply(
        &mut self,
        apply: LogicalApply,
        outer_rows: Option<OuterRows>,
        demand: Option<&Demand>,
    ) -> LogicalPlan {
        self.last_outer = None;
        let (kind, output) = match (apply.kind, apply.schema.columns.last()) {
            (ApplyKind::Value(kind), Some(output)) => (kind, output.clone()),
            _ => {
                let joined = json_table_join(&apply).or_else(|| lateral_join(&apply));
                return joined.unwrap_or_else(|| self.keep_apply(apply, None));
            }
        };
        let outer = apply.outer.schema();
        let mut new_id = || {
            self.next_id += 1;
            self.next_id - 1
        };
        let join = subquery_join(outer, &apply.inner, kind, &output.ty, self.eval, &mut new_id);
        let Some(join) = join else {
            self.last_outer = outer_rows;
            return self.keep_apply(apply, Some(output));
        };
        if let (SubqueryKind::Exists, Some(negated)) = (kind, self.filter_columns.get(&output.id)) {
            self.joined.insert(output.id);
            return semi_or_anti_join(*apply.outer, join, *negated);
        }
        let outer_rows = outer_rows.unwrap_or_else(|| self.estimate_outer(&apply.outer));
        let earlier_subqueries = outer_rows.earlier_subqueries;
        self.last_outer = Some(OuterRows { earlier_subqueries: earlier_subqueries + 1, ..outer_rows });
        if self.is_batch_of_joins(outer, &join) || !self.is_apply_cheaper(&apply, outer_rows, demand) {
            let mut plan = append_value(*apply.outer, join, output);
            if earlier_subqueries >= REORDERED_SUBQUERIES_MAX {
                keep_in_place(&mut plan);
            }
            return plan;
        }
        let fallback = as_fallback(outer, join);
        self.keep_apply(LogicalApply { fallback, ..apply }, Some(output))
    }

    /// Keeps a subquery as an Apply that runs per row, replacing its outer columns by parameters.
    fn keep_apply(&mut self, apply: LogicalApply, value: Option<OutputColumn>) -> LogicalPlan {
        let LogicalApply { outer, mut inner, kind, schema, fallback, .. } = apply;
        let mut bindings = Vec::new();
        for id in free_columns(&inner).iter().flat_map(Expr::columns) {
            if outer.schema().contains(id) {
                bindings.push((id, *self.next_slot));
                *self.next_slot += 1;
            }
        }
        bind_outer(&mut inner, &bindings);
        if kind == ApplyKind::Value(SubqueryKind::Exists) {
            *inner = first_row(*inner);
        }
        let mut applied = LogicalApply { outer, inner, kind, bindings, schema, fallback };
        applied.schema = apply_schema(&applied, value);
        LogicalPlan::Apply(applied)
    }

    fn estimate_outer(&self, outer: &LogicalPlan) -> OuterRows {
        let outer = push_down(self.parameterized(outer), self.eval);
        OuterRows {
            count: Estimates::default().rows(&outer),
            are_locked: locks_rows(&outer),
            earlier_subqueries: 0,
            are_few: locking::joins::has_few_rows(&outer),
        }
    }

    /// Returns whether a subquery has several tables, and an index join finds its few rows for any number of
    /// `outer` rows with as many requests as one run would take.
    fn is_batch_of_joins(&self, outer: &Schema, join: &SubqueryJoin) -> bool {
        if reads_one_table(&join.right)
            || locks_rows(&join.right)
            || count_nodes(&join.right) > BATCHED_OPERATORS_MAX
        {
            return false;
        }
        let inner = push_down(join.right.clone(), self.eval);
        find_lookup(outer, &inner, &join.conditions).is_some_and(|lookup| lookup.rows <= FIRST_MATCH_ROWS_MIN)
    }

    /// Returns whether running the subquery for each outer row is cheaper than a join. With a `demand`, only
    /// the outer rows that it needs are counted.
    fn is_apply_cheaper(&self, apply: &LogicalApply, outer: OuterRows, demand: Option<&Demand>) -> bool {
        let inner = push_down(self.parameterized(&apply.inner), self.eval);
        if locks_rows(&inner) {
            // A join can still become an Apply in `locking::joins`, but could not stop at the first row of
            // MIN or MAX.
            return outer.are_few && locking::joins::reads_ranges(&inner);
        }
        let is_exists = apply.kind == ApplyKind::Value(SubqueryKind::Exists);
        // The columns that are read decide which indexes cover the subquery.
        let inner = prune(if is_exists { project(inner, Vec::new()) } else { inner });
        let runs_max = demand.filter(|_| !outer.are_locked).map_or(f64::INFINITY, |demand| demand.rows);
        let runs = outer.count.min(runs_max);
        let scan_cost = total_table_rows(&inner);
        let join_cost = start_cost(&inner) + scan_cost + runs;
        // An index join batches the lookups, but reads all matching rows.
        let lookup_cost =
            (runs > APPLY_OUTER_ROWS_MAX && reads_one_table(&inner)).then(|| plan_cost(&inner, None));
        let inner_demand = is_exists.then_some(Demand::ANY_ROW);
        let each = run_cost(&eliminate_min_max(inner, self.eval), inner_demand.as_ref());
        lookup_cost.is_none_or(|lookup_cost| each < lookup_cost && lookup_cost < scan_cost)
            && runs * each < join_cost
    }

    /// Returns a copy of `plan` with its outer columns replaced by parameters, as it would run in an Apply.
    fn parameterized(&self, plan: &LogicalPlan) -> LogicalPlan {
        let free: Vec<ColumnId> = free_columns(plan).iter().flat_map(Expr::columns).collect();
        let bindings: Vec<_> = free.into_iter().zip(*self.next_slot..).collect();
        let mut plan = plan.clone();
        bind_outer(&mut plan, &bindings);
        plan
    }
}

/// Returns a subquery as a join with rows that have the columns of `outer`, if it has such a form.
pub(super) fn subquery_join(
    outer: &SchemaRef,
    inner: &LogicalPlan,
    kind: SubqueryKind,
    result_type: &FieldType,
    eval: &EvalContext,
    new_id: &mut dyn FnMut() -> ColumnId,
) -> Option<SubqueryJoin> {
    match kind {
        SubqueryKind::Exists if is_volatile_by_itself(inner) => None,
        SubqueryKind::Exists => mark_join(outer, inner.clone()),
        SubqueryKind::Scalar if is_volatile(inner) => None,
        SubqueryKind::Scalar => aggregate_join(outer, inner.clone(), result_type, eval, new_id)
            .or_else(|| unique_key_join(outer, inner.clone())),
    }
}

/// Rewrites a scalar aggregate subquery to a left join with an aggregate grouped by the correlated keys.
fn aggregate_join(
    outer: &SchemaRef,
    inner: LogicalPlan,
    result_type: &FieldType,
    eval: &EvalContext,
    new_id: &mut dyn FnMut() -> ColumnId,
) -> Option<SubqueryJoin> {
    let ScalarAggregate { value, having, aggregate } = match_scalar_aggregate(inner)?;
    let (input, conditions) = pull_up(*aggregate.input, true);
    let is_local = |expr: &Expr| expr.columns().iter().all(|id| input.schema().contains(*id));
    let is_local_call = |call: &crate::plan::logical::BoundAggregateCall| {
        call.args.iter().all(is_local) && call.order_by.iter().all(|key| is_local(&key.expr))
    };
    if conditions.is_empty() || !is_uncorrelated(&input, outer) || !aggregate.calls.iter().all(is_local_call)
    {
        return None;
    }
    let mut group = Vec::new();
    let mut columns = Vec::new();
    let mut filter = Vec::new();
    for mut condition in conditions {
        let key = groupable_key(&condition, &input)?;
        let column = OutputColumn::computed(new_id(), "", key.field_type().clone());
        replace(&mut condition, std::slice::from_ref(&key), std::slice::from_ref(&column));
        filter.push(condition);
        group.push(key);
        columns.push(column);
    }
    let mut value = with_empty_defaults(value, &aggregate.calls, eval)?;
    let having = having.into_iter().map(|condition| with_empty_defaults(condition, &aggregate.calls, eval));
    let having: Vec<Expr> = having.collect::<Option<_>>()?;
    if !having.is_empty() {
        let condition = registry::connect(eval, "and", having).ok()?;
        value = registry::case(eval, None, vec![(condition, value)], Some(Expr::null())).ok()?;
    }
    if value.field_type().arrow() != result_type.arrow() {
        return None;
    }
    columns.extend(aggregate.calls.iter().map(|call| call.output.clone()));
    let right = LogicalAggregate {
        input: Box::new(input),
        group,
        calls: aggregate.calls,
        schema: Schema::new(columns),
    };
    let right = LogicalPlan::Aggregate(right);
    Some(SubqueryJoin { kind: JoinKind::Left, right, conditions: filter, value: Some(value) })
}

/// Returns whether a correlated subquery has a form that this rule rewrites to a join. Such a subquery never
/// returns more than one value.
pub fn can_become_join(inner: &LogicalPlan, kind: SubqueryKind) -> bool {
    let is_separable =
        |input: &LogicalPlan, conditions: &[Expr]| !conditions.is_empty() && free_columns(input).is_empty();
    if kind == SubqueryKind::Exists {
        let (input, conditions) = pull_up_exists(inner.clone());
        return is_separable(&input, &conditions);
    }
    if let Some(ScalarAggregate { aggregate, .. }) = match_scalar_aggregate(inner.clone()) {
        let (input, conditions) = pull_up(*aggregate.input, true);
        return is_separable(&input, &conditions)
            && conditions.iter().all(|condition| groupable_key(condition, &input).is_some());
    }
    let (input, conditions) = pull_up(without_limit(inner.clone()), true);
    is_separable(&input, &conditions) && matches_unique_key(&input, &conditions)
}

/// Returns whether at most one row of `inner` satisfies `conditions` for any outer row.
fn matches_unique_key(inner: &LogicalPlan, conditions: &[Expr]) -> bool {
    let fixed = equated_columns(conditions, inner.schema());
    let covered = |key: &Vec<ColumnId>| key.iter().all(|id| fixed.contains(id));
    Estimates::default().unique_keys(inner).iter().any(covered)
}

/// Maximum number of outer rows for which a single-table subquery is preferably run per row.
const APPLY_OUTER_ROWS_MAX: f64 = 2.0;

/// Maximum number of operators in a subquery that is examined for an index join.
const BATCHED_OPERATORS_MAX: usize = 32;

fn reads_one_table(plan: &LogicalPlan) -> bool {
    match children(plan).as_slice() {
        [] => matches!(plan, LogicalPlan::Scan(_)),
        [input] => reads_one_table(input),
        _ => false,
    }
}

/// Returns the total row count of all tables in a plan.
fn total_table_rows(plan: &LogicalPlan) -> f64 {
    match plan {
        LogicalPlan::Scan(_) => Estimates::default().base_rows(plan),
        other => children(other).into_iter().map(total_table_rows).sum(),
    }
}

/// Returns whether a plan references no column of `outer`.
fn is_uncorrelated(plan: &LogicalPlan, outer: &SchemaRef) -> bool {
    !free_columns(plan).iter().any(|column| column.columns().iter().any(|id| outer.contains(*id)))
}

/// Removes a LIMIT from a subquery of which at most one row is used.
fn without_limit(plan: LogicalPlan) -> LogicalPlan {
    match plan {
        LogicalPlan::Limit { input, limit } if limit.keeps_first_row() => *input,
        other => other,
    }
}

/// Rewrites an EXISTS subquery to a mark join.
fn mark_join(outer: &SchemaRef, inner: LogicalPlan) -> Option<SubqueryJoin> {
    let (right, conditions) = pull_up_exists(inner);
    (is_uncorrelated(&right, outer) && !conditions.is_empty()).then_some(SubqueryJoin {
        kind: JoinKind::Mark,
        right,
        conditions,
        value: None,
    })
}

/// Returns an EXISTS subquery without its correlated predicates, and those predicates.
fn pull_up_exists(inner: LogicalPlan) -> (LogicalPlan, Vec<Expr>) {
    // The select list of EXISTS is irrelevant, and an outer column in it would prevent decorrelation.
    let inner = match without_limit(inner) {
        LogicalPlan::Project { input, exprs, .. }
            if exprs.iter().flat_map(Expr::columns).any(|id| !input.schema().contains(id)) =>
        {
            *input
        }
        other => other,
    };
    pull_up(inner, false)
}

/// Turns the mark join of a subquery into a semi join, or an anti join if `negated`.
fn semi_or_anti_join(outer: LogicalPlan, join: SubqueryJoin, negated: bool) -> LogicalPlan {
    let SubqueryJoin { right: inner, conditions: filter, .. } = join;
    let (kind, filter) = match filter.as_slice() {
        _ if !negated => (JoinKind::Semi, filter),
        [condition] => {
            match null_aware_equality(condition).filter(|equal| hashable_key(equal, &inner).is_some()) {
                Some(equal) => (JoinKind::NullAwareAnti, vec![equal.clone()]),
                None => (JoinKind::Anti, filter),
            }
        }
        _ => (JoinKind::Anti, filter),
    };
    let schema = outer.schema().clone();
    let left = Box::new(outer);
    let right = Box::new(inner);
    LogicalPlan::Join(LogicalJoin { kind, left, right, filter, schema, straight: false, looks_up: false })
}

/// Rewrites a lateral derived table to a join on its correlated conditions.
fn lateral_join(apply: &LogicalApply) -> Option<LogicalPlan> {
    let kind = match apply.kind {
        ApplyKind::Rows { optional: true } => JoinKind::Left,
        _ => JoinKind::Inner,
    };
    if is_volatile(&apply.inner) {
        return None;
    }
    let (right, filter) = pull_up((*apply.inner).clone(), true);
    if !is_uncorrelated(&right, apply.outer.schema()) {
        return None;
    }
    let left = apply.outer.clone();
    let schema = apply.schema.clone();
    let mut join =
        LogicalJoin { kind, left, right: Box::new(right), filter, schema, straight: false, looks_up: false };
    join.schema = join_schema(&join);
    Some(LogicalPlan::Join(join))
}

/// Rewrites a correlated JSON_TABLE to take the outer plan as its input.
fn json_table_join(apply: &LogicalApply) -> Option<LogicalPlan> {
    let optional = apply.kind == ApplyKind::Rows { optional: true };
    let (table, conditions) = match &*apply.inner {
        LogicalPlan::JsonTable(table) => (table, &[][..]),
        // In an outer join the conditions decide which rows are padded with NULLs, so they cannot move above
        // it.
        LogicalPlan::Filter { input, predicates } if !optional => match &**input {
            LogicalPlan::JsonTable(table) => (table, &predicates[..]),
            _ => return None,
        },
        _ => return None,
    };
    if !table.input.schema().is_empty() {
        return None;
    }
    let table = LogicalJsonTable { optional, ..table.clone() }.with_input((*apply.outer).clone());
    let input = Box::new(LogicalPlan::JsonTable(table));
    let predicates = conditions.to_vec();
    Some(if predicates.is_empty() { *input } else { LogicalPlan::Filter { input, predicates } })
}

/// Returns the equality in `NOT ((a = b) IS FALSE)`, the condition that NOT IN is bound to.
fn null_aware_equality(condition: &Expr) -> Option<&Expr> {
    let (Some("not"), [test]) = (condition.function_name(), condition.args()) else { return None };
    let (Some("is_false"), [equal]) = (test.function_name(), test.args()) else { return None };
    Some(equal)
}

/// A scalar aggregate subquery: its result expression, the HAVING conditions (the result is NULL if they
/// fail), and the aggregate.
struct ScalarAggregate {
    value: Expr,
    having: Vec<Expr>,
    aggregate: LogicalAggregate,
}

fn match_scalar_aggregate(mut plan: LogicalPlan) -> Option<ScalarAggregate> {
    let first = plan.schema().columns.first()?.clone();
    let mut value = Expr::column(first.id, &first.name, first.ty);
    let mut having: Vec<Expr> = Vec::new();
    loop {
        plan = match plan {
            LogicalPlan::Project { input, exprs, schema } => {
                let inline_projection = |expr: &mut Expr| {
                    let original = std::mem::replace(expr, Expr::null());
                    *expr = original.transform(&mut |part| match &part {
                        Expr::Column { index, .. } => match schema.position(*index) {
                            Some(position) => exprs[position].clone(),
                            None => part,
                        },
                        _ => part,
                    });
                };
                inline_projection(&mut value);
                having.iter_mut().for_each(&inline_projection);
                *input
            }
            LogicalPlan::Filter { input, predicates } => {
                having.extend(predicates);
                *input
            }
            LogicalPlan::Sort { input, .. } => *input,
            LogicalPlan::Limit { input, limit } if limit.keeps_first_row() => *input,
            LogicalPlan::Aggregate(aggregate) if aggregate.group.is_empty() => {
                return Some(ScalarAggregate { value, having, aggregate });
            }
            _ => return None,
        }
    }
}

/// Rewrites an expression over aggregates for outer rows without a match. The left join yields NULL there,
/// but COUNT must be 0 and the bit aggregates their identity.
fn with_empty_defaults(
    expr: Expr,
    calls: &[crate::plan::logical::BoundAggregateCall],
    eval: &EvalContext,
) -> Option<Expr> {
    let mut failed = false;
    let changed = expr.transform(&mut |part| {
        let Expr::Column { index, name, field_type, .. } = &part else { return part };
        let Some(call) = calls.iter().find(|call| call.output.id == *index) else { return part };
        let column = Expr::column(*index, name, field_type.clone().with_not_null(false));
        let empty_value = match call.name.as_str() {
            "count" => Expr::int(0),
            "bit_or" | "bit_xor" => Expr::literal(Datum::UInt(0), FieldType::bigint_unsigned()),
            "bit_and" => Expr::literal(Datum::UInt(u64::MAX), FieldType::bigint_unsigned()),
            _ => return column,
        };
        registry::resolve(eval, "ifnull", vec![column, empty_value]).unwrap_or_else(|_| {
            failed = true;
            part
        })
    });
    (!failed).then_some(changed)
}

/// Rewrites a scalar subquery that matches a unique key to a left join.
fn unique_key_join(outer: &SchemaRef, inner: LogicalPlan) -> Option<SubqueryJoin> {
    let first = inner.schema().columns.first()?.clone();
    let (right, conditions) = pull_up(without_limit(inner), true);
    let is_unique = matches_unique_key(&right, &conditions);
    if !is_unique || !is_uncorrelated(&right, outer) || !right.schema().contains(first.id) {
        return None;
    }
    let value = Some(Expr::column(first.id, &first.name, first.ty.with_not_null(false)));
    Some(SubqueryJoin { kind: JoinKind::Left, right, conditions, value })
}

/// Returns the rows of `outer`, each with the value of a subquery as the column `output`.
pub(super) fn append_value(outer: LogicalPlan, subquery: SubqueryJoin, output: OutputColumn) -> LogicalPlan {
    let SubqueryJoin { kind, right, conditions: filter, value } = subquery;
    let outer_schema = Arc::clone(outer.schema());
    let schema = Schema::new(outer_schema.columns.iter().cloned().chain([output]).collect());
    let left = Box::new(outer);
    let right = Box::new(right);
    let mut join = LogicalJoin { kind, left, right, filter, schema, straight: false, looks_up: false };
    let Some(value) = value else { return LogicalPlan::Join(join) };
    let joined_schema = join_schema(&join);
    let schema = std::mem::replace(&mut join.schema, joined_schema);
    let exprs = outer_schema.columns.iter().map(column_expr).chain([value]).collect();
    LogicalPlan::Project { input: Box::new(LogicalPlan::Join(join)), exprs, schema }
}

/// Returns the join of a subquery as the fallback of its Apply, if it may replace that at run time.
fn as_fallback(outer: &SchemaRef, mut join: SubqueryJoin) -> Option<Box<SubqueryJoin>> {
    let read: HashSet<ColumnId> = join.columns().collect();
    let right = join.right.schema();
    if !read.iter().all(|id| outer.contains(*id) != right.contains(*id))
        || join.value.as_ref().is_some_and(Expr::is_row_wise)
        || !may_hash_instead(join.kind, &join.right, &join.conditions)
    {
        return None;
    }
    let columns = right.columns.iter().filter(|column| read.contains(&column.id)).cloned().collect();
    join.right = project(join.right, columns);
    Some(Box::new(join))
}
