//! Index join planning: decides whether to look up a join's inner side by the outer rows instead of scanning
//! it.
//!
//! The inner side is a table, possibly below filters, projections and aggregates, provided that the join
//! column passes through them unchanged. All rows of a group then have the lookup key.

use rutile_expr::Expr;

use super::access_path::{self, AccessPath};
use super::cardinality::Estimates;
use crate::plan::exprs::column_id;
use crate::plan::logical::{JoinKind, JoinMethod, LogicalPlan, LogicalScan};
use crate::plan::physical::INDEX_JOIN_OUTER_ROWS_MAX;
use crate::plan::schema::{ColumnId, Schema};

/// Maximum number of outer rows for an index join into a table without statistics.
const PSEUDO_STATS_LOOKUPS_MAX: f64 = 500.0;

/// Maximum number of build rows for which a hash join may switch to lookups at run time.
pub const LOOKUP_ROWS_MAX: f64 = 16_384.0;

/// Cost of starting a hash join, in scanned rows. It makes the index join the usual join of small inputs.
pub const HASH_JOIN_COST: f64 = 200.0;

/// A candidate index join and its benefit.
pub struct IndexJoinChoice {
    pub lookup: LookupPath,
    /// Cost saved compared with scanning the inner side, in scanned rows; negative if the lookups cost more.
    pub saved: f64,
    /// Whether a hint requests this index join.
    pub hinted: bool,
}

/// The way in which outer rows are looked up in the inner table.
pub struct LookupPath {
    /// The access path into the table; its conditions are a placeholder for the keys.
    pub path: AccessPath,
    /// The lookup keys, as expressions over the outer rows.
    pub keys: Vec<Expr>,
    /// The number of outer rows at which lookups cost as much as scanning the inner side.
    pub rows_max: f64,
}

/// Returns the index join of `outer_rows` rows of `outer` into `inner`, if a usable key exists. `saved` says
/// whether it is worthwhile.
pub fn choose<'p>(
    kind: JoinKind,
    (outer, outer_rows): (&'p LogicalPlan, f64),
    inner: &'p LogicalPlan,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Option<IndexJoinChoice> {
    if matches!(kind, JoinKind::Right | JoinKind::NullAwareAnti) {
        return None;
    }
    let scan = base_scan(inner)?;
    let is_hinted = scan.join_method == Some(JoinMethod::Index);
    if scan.stats.is_pseudo() && outer_rows > PSEUDO_STATS_LOOKUPS_MAX && !is_hinted {
        return None;
    }
    let lookup = find_lookup(outer.schema(), inner, conditions)?;
    let lookups = match lookup.keys.as_slice() {
        [Expr::Column { index, .. }] => {
            let rounds = (outer_rows / INDEX_JOIN_OUTER_ROWS_MAX as f64).ceil();
            outer_rows.min(rounds * estimates.ndv(outer, *index))
        }
        _ => outer_rows,
    };
    // Point gets are cheaper than any lookup.
    let start = if lookup.rows_max > 0.0 { HASH_JOIN_COST } else { 0.0 };
    let saved = start + (lookup.rows_max - lookups) * lookup.path.cost;
    Some(IndexJoinChoice { lookup, saved, hinted: is_hinted })
}

/// Finds the best way to look up rows with the columns of `schema` in `inner`.
pub fn find_lookup(schema: &Schema, inner: &LogicalPlan, conditions: &[Expr]) -> Option<LookupPath> {
    let join_conditions: Vec<Expr> = conditions
        .iter()
        .filter(|condition| condition.columns().iter().any(|id| schema.contains(*id)))
        .map(|condition| rewrite_for_table(inner, condition.clone(), &|id| schema.contains(id)))
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default();
    let scan = base_scan(inner)?;
    let forbidden = matches!(scan.join_method, Some(JoinMethod::Hash | JoinMethod::Merge));
    let is_point_get = access_path::point_keys(scan).is_some();
    if forbidden || (is_point_get && scan.lock.is_some()) {
        return None;
    }
    let (path, keys) = access_path::lookup(scan, &join_conditions, schema)?;
    // The alternative is to scan the table using only its own filters.
    let rows_max =
        if is_point_get { 0.0 } else { access_path::choose(scan, &[], None).cost_in_join(scan) / path.cost };
    Some(LookupPath { path, keys, rows_max })
}

/// Returns the join method that a hint requests for the plan's table.
pub fn hinted_method(plan: &LogicalPlan) -> Option<JoinMethod> {
    base_scan(plan)?.join_method
}

/// Returns the table below a chain of operators, if a key filter on the chain's output can be pushed down to
/// it.
pub fn base_scan(plan: &LogicalPlan) -> Option<&LogicalScan> {
    match plan {
        LogicalPlan::Scan(scan) => scan.limit.is_none().then_some(scan),
        LogicalPlan::Filter { input, .. }
        | LogicalPlan::Project { input, .. }
        | LogicalPlan::Distinct { input } => base_scan(input),
        LogicalPlan::Aggregate(aggregate) if !aggregate.group.is_empty() => base_scan(&aggregate.input),
        _ => None,
    }
}

/// Rewrites a condition on the chain's output in terms of the table's columns, leaving the columns for which
/// `outer` is true. A condition on a computed column becomes TRUE.
fn rewrite_for_table(plan: &LogicalPlan, condition: Expr, outer: &dyn Fn(ColumnId) -> bool) -> Option<Expr> {
    let (input, columns): (_, Box<dyn Fn(ColumnId) -> Option<ColumnId> + '_>) = match plan {
        LogicalPlan::Scan(_) => return Some(condition),
        LogicalPlan::Filter { input, .. } | LogicalPlan::Distinct { input } => (input, Box::new(Some)),
        LogicalPlan::Project { input, exprs, schema } => {
            (input, Box::new(|id| column_id(&exprs[schema.position(id)?])))
        }
        LogicalPlan::Aggregate(aggregate) => {
            let group = |id| column_id(aggregate.group.get(aggregate.schema.position(id)?)?);
            (&aggregate.input, Box::new(group))
        }
        _ => return None,
    };
    let is_mapped = |id: &ColumnId| outer(*id) || columns(*id).is_some();
    if !condition.columns().iter().all(is_mapped) {
        return Some(Expr::int(1));
    }
    let renamed = condition.map_columns(&|id| if outer(id) { id } else { columns(id).unwrap_or(id) });
    rewrite_for_table(input, renamed, outer)
}
