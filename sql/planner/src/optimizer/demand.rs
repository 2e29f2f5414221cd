//! Row demand: the rows that a LIMIT or EXISTS needs from the operators below it.
//!
//! Filters, projections, nested loops and stream aggregations return their first rows without reading all of
//! their input. The demand passes through them, so that a plan is costed by the rows that it reads before it
//! stops. A demand guides only the choice among correct plans.

use rutile_expr::Expr;
use rutile_types::field_type::Family;

use super::cardinality::Estimates;
use crate::plan::ApplyKind;
use crate::plan::exprs::{children, column_expr, column_id, same_expr};
use crate::plan::logical::{LogicalAggregate, LogicalPlan, SortKey};
use crate::plan::schema::{ColumnId, Schema};

/// Maximum fraction of the groups that are read in key order. For more, hash aggregation in the stores is
/// faster.
const STREAMED_GROUPS_FRACTION_MAX: f64 = 0.125;

/// The rows that an operator above needs: the first `rows` in this `order`.
#[derive(Clone)]
pub struct Demand {
    pub order: Vec<SortKey>,
    pub rows: f64,
}

impl Demand {
    /// The demand of EXISTS.
    pub const ANY_ROW: Demand = Demand { order: Vec::new(), rows: 1.0 };
}

/// Returns the demand on the first input of `plan`, given the `demand` on `plan` itself. `None` stands for
/// all rows.
pub fn input_demand(plan: &LogicalPlan, demand: Option<&Demand>) -> Option<Demand> {
    match (plan, demand) {
        (LogicalPlan::Limit { limit, .. }, _) => {
            Some(Demand { order: Vec::new(), rows: limit.rows_consumed()? })
        }
        (_, None) => None,
        (LogicalPlan::Sort { keys, .. }, Some(demand)) => {
            starts_with(keys, &demand.order).then(|| Demand { order: keys.clone(), rows: demand.rows })
        }
        (_, Some(demand)) => Some(Demand {
            order: input_order(plan, &demand.order)?,
            rows: input_rows(plan, demand.rows, &Estimates::default())?,
        }),
    }
}

/// Returns whether rows that are sorted by `keys` are also sorted by `order`.
pub fn starts_with(keys: &[SortKey], order: &[SortKey]) -> bool {
    order.len() <= keys.len()
        && order.iter().zip(keys).all(|(a, b)| a.desc == b.desc && same_expr(&a.expr, &b.expr))
}

/// Returns whether all keys of `order` are columns of `schema`.
pub fn is_ordered_by(order: &[SortKey], schema: &Schema) -> bool {
    order.iter().all(|key| column_id(&key.expr).is_some_and(|id| schema.contains(id)))
}

/// Estimates how many of `input` rows are read until they have yielded `wanted` of their `output` rows.
///
/// The rows that yield nothing may all come first, as old rows do in a search for recent rows. The estimate
/// is therefore the geometric mean of that worst case and of an even distribution, which counts twice. To get
/// 10 of 100 matches among 10,000 rows, an even distribution needs 1,000 rows and the worst case 9,910, so
/// the estimate is about 2,150.
pub fn rows_read_for(wanted: f64, input: f64, output: f64) -> f64 {
    let even = (wanted * input / output).min(input);
    let worst = (input - output + wanted).min(input).max(even);
    (even * even * worst).cbrt().max(1.0)
}

/// Estimates how many rows a streaming operator reads from its first input to return `wanted` rows. Returns
/// `None` if it is better not to stream.
pub fn input_rows<'p>(plan: &'p LogicalPlan, wanted: f64, estimates: &Estimates<'p>) -> Option<f64> {
    let input = *children(plan).first()?;
    match plan {
        LogicalPlan::Project { .. } => Some(wanted),
        LogicalPlan::Apply(apply) if matches!(apply.kind, ApplyKind::Value(_)) => Some(wanted),
        LogicalPlan::Aggregate(_) | LogicalPlan::Distinct { .. } => {
            let fraction = wanted / estimates.rows(plan);
            (fraction <= STREAMED_GROUPS_FRACTION_MAX).then(|| fraction * estimates.rows(input))
        }
        _ => Some(rows_read_for(wanted, estimates.rows(input), estimates.rows(plan))),
    }
}

/// Returns the order that the first input of `plan` must have for `plan` to stream its rows in `order`.
/// Returns `None` if no order of the input achieves this.
pub fn input_order(plan: &LogicalPlan, order: &[SortKey]) -> Option<Vec<SortKey>> {
    match plan {
        LogicalPlan::Filter { .. } => Some(order.to_vec()),
        LogicalPlan::Apply(apply) => is_ordered_by(order, apply.outer.schema()).then(|| order.to_vec()),
        LogicalPlan::Project { exprs, schema, .. } => {
            map_order(order, schema, |position| exprs.get(position))
        }
        LogicalPlan::Distinct { input } => {
            let columns = input.schema().columns.iter();
            let keys: Vec<Expr> = columns.map(column_expr).collect();
            grouped_order(input, &keys, order.to_vec())
        }
        LogicalPlan::Aggregate(LogicalAggregate { input, group, calls, schema }) => {
            let source = |position: usize| match position.checked_sub(group.len()) {
                None => group.get(position),
                Some(call) => calls.get(call).filter(|call| call.name == "first_row")?.args.first(),
            };
            grouped_order(input, group, map_order(order, schema, source)?)
        }
        _ => None,
    }
}

/// Replaces each key, a column of `schema`, by the column that is its `source`. Returns `None` if any key is
/// computed.
pub fn map_order<'e>(
    order: &[SortKey],
    schema: &Schema,
    source: impl Fn(usize) -> Option<&'e Expr>,
) -> Option<Vec<SortKey>> {
    let map_key = |key: &SortKey| {
        let expr = source(schema.position(column_id(&key.expr)?)?)?;
        column_id(expr).map(|_| SortKey { expr: expr.clone(), desc: key.desc })
    };
    order.iter().map(map_key).collect()
}

/// Extends `order` so that it makes the rows with equal grouping `keys` adjacent. Returns `None` if the rows
/// of a group may differ in `order`.
fn grouped_order(input: &LogicalPlan, keys: &[Expr], mut order: Vec<SortKey>) -> Option<Vec<SortKey>> {
    let ids: Vec<ColumnId> = keys.iter().map(column_id).collect::<Option<_>>()?;
    let mut dependent = Vec::new();
    collect_dependent_columns(input, &ids, &mut dependent);
    let is_constant_in_group =
        |key: &SortKey| column_id(&key.expr).is_some_and(|id| ids.contains(&id) || dependent.contains(&id));
    if ids.is_empty() || !order.iter().all(is_constant_in_group) {
        return None;
    }
    let desc = order.last().is_some_and(|key| key.desc);
    for (key, _) in keys.iter().zip(&ids).filter(|(_, id)| !dependent.contains(id)) {
        // Floating-point zeros are signed.
        if key.field_type().family() == Family::Double {
            return None;
        }
        if !order.iter().any(|earlier| same_expr(&earlier.expr, key)) {
            order.push(SortKey { expr: key.clone(), desc });
        }
    }
    Some(order)
}

/// Collects the columns that `ids` determine: for each table that has a unique key among `ids`, the columns
/// outside that key.
fn collect_dependent_columns(plan: &LogicalPlan, ids: &[ColumnId], dependent: &mut Vec<ColumnId>) {
    match plan {
        LogicalPlan::Scan(scan) => {
            let keys = Estimates::default().unique_keys(plan);
            if let Some(key) = keys.iter().find(|key| key.iter().all(|id| ids.contains(id))) {
                dependent.extend(scan.schema.ids().filter(|id| !key.contains(id)));
            }
        }
        LogicalPlan::Filter { .. } | LogicalPlan::Project { .. } | LogicalPlan::Join(_) => {
            children(plan).into_iter().for_each(|child| collect_dependent_columns(child, ids, dependent));
        }
        LogicalPlan::Apply(apply) => collect_dependent_columns(&apply.outer, ids, dependent),
        _ => {}
    }
}
