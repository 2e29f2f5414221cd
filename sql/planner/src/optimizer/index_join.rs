//! Whether a join's side is better looked up by the other side's rows than read as a whole.
//!
//! The inner side is a table, or what conditions, computed columns and groups make of one, as long as the joined column comes
//! through unchanged: all rows of a group have the key that is looked up.

use rutile_expr::Expr;

use super::access_path::{self, Path};
use super::cardinality::Estimates;
use crate::plan::logical::{JoinKind, JoinMethod, LogicalPlan, Scan};
use crate::plan::physical::INDEX_JOIN_OUTER_ROWS_MAX;
use crate::plan::schema::{ColumnId, Schema};

/// Above so many outer rows nothing is looked up in a table of which nothing is known.
const GUESSED_LOOKUPS_MAX: f64 = 500.0;

/// More rows are not kept to see how many come.
pub const LOOKUP_ROWS_MAX: f64 = 16_384.0;

/// How the inner side is looked up.
pub struct Choice {
    pub way: Way,
    /// What is saved beside reading the inner side as a whole, in rows of a scan; negative if it costs more.
    pub saved: f64,
    /// By a hint.
    pub wanted: bool,
}

/// From rows of one side to those of the other.
pub struct Way {
    /// Into the table; its conditions are a placeholder for the keys.
    pub path: Path,
    /// What the outer rows are looked up by.
    pub keys: Vec<Expr>,
    /// For so many outer rows looking them up costs as much as reading the inner side as a whole.
    pub rows_max: f64,
}

/// The look-up of `outer`'s rows in `inner`, if there is a key for it that is not forbidden; whether it pays is `saved`.
pub fn choose<'p>(
    kind: JoinKind,
    outer: &'p LogicalPlan,
    inner: &'p LogicalPlan,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Option<Choice> {
    if !matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Semi | JoinKind::Anti) {
        return None;
    }
    let scan = table(inner)?;
    let outer_rows = estimates.rows(outer);
    let wanted = scan.join_method == Some(JoinMethod::Index);
    if scan.stats.is_guess() && outer_rows > GUESSED_LOOKUPS_MAX && !wanted {
        return None;
    }
    let way = way(outer.schema(), inner, conditions)?;
    let lookups = match way.keys.as_slice() {
        [Expr::Column { index, .. }] => {
            let rounds = (outer_rows / INDEX_JOIN_OUTER_ROWS_MAX as f64).ceil();
            outer_rows.min(rounds * estimates.ndv(outer, *index))
        }
        _ => outer_rows,
    };
    let saved = (way.rows_max - lookups) * way.path.cost;
    Some(Choice { way, saved, wanted })
}

/// How rows with the columns `schema` can be looked up in `inner`.
pub fn way(schema: &Schema, inner: &LogicalPlan, conditions: &[Expr]) -> Option<Way> {
    let on_both: Vec<Expr> = conditions
        .iter()
        .filter(|condition| condition.columns().iter().any(|id| schema.contains(*id)))
        .map(|condition| below(inner, condition.clone(), &|id| schema.contains(id)))
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default();
    let scan = table(inner)?;
    let forbidden = matches!(scan.join_method, Some(JoinMethod::Hash | JoinMethod::Merge));
    if forbidden || access_path::point_keys(scan).is_some() {
        return None;
    }
    let (path, keys) = access_path::lookup(scan, &on_both, schema)?;
    // As it is read otherwise: by its own conditions.
    let alone = access_path::choose(scan, &[], false).cost;
    let rows_max = alone / path.cost;
    Some(Way { path, keys, rows_max })
}

/// How a hint wants the table of a plan to be joined.
pub fn hinted(plan: &LogicalPlan) -> Option<JoinMethod> {
    table(plan)?.join_method
}

/// What reading a plan's table as a whole costs; `None` where it reads none, or several.
pub fn scan_cost(plan: &LogicalPlan) -> Option<f64> {
    let scan = table(plan).filter(|scan| !scan.is_virtual)?;
    Some(match access_path::point_keys(scan) {
        Some((keys, _)) => keys.len() as f64,
        None => access_path::choose(scan, &[], false).cost,
    })
}

/// The table that a chain of operators reads, if its rows with one key can be had by reading the table's rows with that key.
fn table(plan: &LogicalPlan) -> Option<&Scan> {
    match plan {
        LogicalPlan::Scan(scan) => scan.limit.is_none().then_some(scan),
        LogicalPlan::Filter { input, .. }
        | LogicalPlan::Project { input, .. }
        | LogicalPlan::Distinct { input } => table(input),
        LogicalPlan::Aggregate(aggregate) if !aggregate.group.is_empty() => table(&aggregate.input),
        _ => None,
    }
}

/// A condition on the chain's columns as one on the table's; columns for which `outer` holds stay. Conditions on what is
/// computed on the way become TRUE.
fn below(plan: &LogicalPlan, condition: Expr, outer: &dyn Fn(ColumnId) -> bool) -> Option<Expr> {
    let (input, columns): (_, Box<dyn Fn(ColumnId) -> Option<ColumnId> + '_>) = match plan {
        LogicalPlan::Scan(_) => return Some(condition),
        LogicalPlan::Filter { input, .. } | LogicalPlan::Distinct { input } => (input, Box::new(Some)),
        LogicalPlan::Project { input, exprs, schema } => {
            (input, Box::new(|id| bare(schema.position(id).map(|place| &exprs[place]))))
        }
        LogicalPlan::Aggregate(aggregate) => {
            let group = |id| bare(aggregate.schema.position(id).and_then(|place| aggregate.group.get(place)));
            (&aggregate.input, Box::new(group))
        }
        _ => return None,
    };
    let known = |id: &ColumnId| outer(*id) || columns(*id).is_some();
    if !condition.columns().iter().all(known) {
        return Some(Expr::int(1));
    }
    let renamed = condition.map_columns(&|id| if outer(id) { id } else { columns(id).unwrap_or(id) });
    below(input, renamed, outer)
}

fn bare(expr: Option<&Expr>) -> Option<ColumnId> {
    match expr {
        Some(Expr::Column { index, .. }) => Some(*index),
        _ => None,
    }
}
