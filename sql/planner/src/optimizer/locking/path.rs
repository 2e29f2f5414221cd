//! Access path selection for locking reads: ranks the paths by the number of rows that they lock.
//!
//! A path with conditions beats a full scan that reads every row, whatever the statistics say. Among such
//! paths the statistics decide. Where they are missing or cannot tell two paths apart, the selectivity is
//! guessed from the definitions of the columns.

use rutile_expr::Expr;
use rutile_schema::model::{ColumnDefault, IndexInfo};
use rutile_schema::statistics::model::{PSEUDO_ROWS, PSEUDO_ROWS_MIN};
use rutile_types::MysqlType;
use rutile_types::field_type::Family;

use crate::optimizer::access_path::{AccessPath, ordering_columns};
use crate::optimizer::ranges::KeyColumn;
use crate::plan::logical::{LockWaitPolicy, LogicalScan, SortKey};
use crate::plan::range::{AccessConditions, RangeExpr, RangeOp};

/// Size of the table that guessed selectivities refer to.
const GUESSED_TABLE_ROWS: f64 = 100_000.0;
/// Guessed selectivity of an equality on a column that refers to other rows.
const REFERENCE_SELECTIVITY: f64 = 0.001;
/// Guessed selectivity of an equality on any other column with many values.
const VALUE_SELECTIVITY: f64 = 0.005;
/// Guessed selectivity of an equality on a column with a constant default, which is typical of states.
const STATE_SELECTIVITY: f64 = 0.1;
/// Guessed selectivity of `IS NULL`, and of an equality on a type that has few values.
const FLAG_SELECTIVITY: f64 = 0.25;
/// Guessed selectivity of a range with one bound.
const OPEN_RANGE_SELECTIVITY: f64 = 1.0 / 3.0;
/// Guessed selectivity of a range with two bounds.
const CLOSED_RANGE_SELECTIVITY: f64 = 1.0 / 40.0;
/// Guessed selectivity of a condition that only excludes some values.
const EXCLUSION_SELECTIVITY: f64 = 0.9;
/// Minimum size of a range that covers most of its table for a full scan to replace it. A full scan takes one
/// range lock instead of a lock per row.
const BULK_ROWS_MIN: f64 = 100_000.0;

/// The order of preference of access paths: lower is better, and earlier elements count first.
pub type Rank = [f64; 3];

/// Returns the index of the best of `paths`. The parent needs `order` and stops after `wanted` rows.
pub fn choose(
    scan: &LogicalScan,
    paths: &[AccessPath],
    order: &[SortKey],
    wanted: Option<f64>,
) -> Option<usize> {
    let fractions: Vec<f64> = paths.iter().map(|path| guessed_fraction(scan, path)).collect();
    let least_fraction = fractions.iter().copied().fold(1.0, f64::min);
    let is_full = |path: &AccessPath| path.key_match.conditions.is_full();
    let ranged = || paths.iter().filter(|path| !is_full(path));
    let has_equality =
        ranged().any(|path| !path.key_match.range || path.key_match.conditions.columns.len() > 1);
    let is_estimated =
        has_reliable_statistics(scan) && !scan.filters.iter().any(|filter| has_unknown_value(filter, scan));
    let is_bulk = is_estimated && ranged().all(|path| path.rows > BULK_ROWS_MIN.max(scan.stats.rows / 2.0));
    // A sort would lock all candidates and leave none to the other workers of a queue.
    let skips_locked = scan.lock.is_some_and(|lock| lock.wait == LockWaitPolicy::SkipLocked);
    let order_may_win = if has_equality {
        // If the queue is empty, the ordered scan reads the whole table.
        skips_locked && (is_estimated || scan.stats.rows <= PSEUDO_ROWS)
    } else {
        skips_locked || is_estimated || least_fraction > 0.5
    };
    let is_candidate = |path: &AccessPath| {
        if !is_full(path) {
            !paths.iter().any(|other| path.is_dominated_by(other, false, wanted.is_some()))
        } else if path.ordered && wanted.is_some() && order_may_win {
            true
        } else {
            ranged().next().is_none() || (is_bulk && !has_equality)
        }
    };
    let matching_rows = scan.rows();
    let rank = |i: usize| -> Rank {
        let path = &paths[i];
        let mut estimated = path.rows;
        let mut guessed = GUESSED_TABLE_ROWS * fractions[i];
        if let Some(wanted) = wanted.filter(|_| path.ordered && !order.is_empty()) {
            estimated = estimated.min(wanted * (path.rows / matching_rows).max(1.0));
            let needed = if skips_locked { 1.0 } else { wanted };
            guessed = guessed.min(needed * fractions[i] / least_fraction);
        } else if is_bulk && !has_equality {
            estimated = scan.stats.rows;
            guessed = GUESSED_TABLE_ROWS;
        }
        // An exclusive scan of a whole index would also have to lock each of its rows.
        let locks_twice =
            is_full(path) && path.index.is_some() && scan.lock.is_some_and(|lock| lock.exclusive);
        let cost = if locks_twice && !path.ordered { f64::MAX } else { path.cost };
        [if has_statistics(scan) { estimated } else { 0.0 }, guessed, cost]
    };
    let ranked = (0..paths.len()).filter(|i| is_candidate(&paths[*i])).map(|i| (i, rank(i)));
    ranked.reduce(|best, next| if next.1 < best.1 { next } else { best }).map(|(i, _)| i)
}

/// Ranks a lookup by the first `length` columns of a key, which is estimated to find `rows` at this `cost`.
pub fn lookup_rank(
    scan: &LogicalScan,
    index: Option<&IndexInfo>,
    length: usize,
    rows: f64,
    cost: f64,
) -> Rank {
    [if has_statistics(scan) { rows } else { 0.0 }, guessed_lookup_fraction(scan, index, length), cost]
}

/// Guesses the fraction of the table that a lookup by the first `length` columns of a key reads. It is zero
/// for a unique key.
pub fn guessed_lookup_fraction(scan: &LogicalScan, index: Option<&IndexInfo>, length: usize) -> f64 {
    let columns = ordering_columns(scan, index);
    if unique_length(index, &columns) == Some(length) {
        return 0.0;
    }
    columns.iter().take(length).map(|column| equality_selectivity(scan, column)).product()
}

/// Guesses the fraction of the table that a path reads.
pub fn guessed_fraction(scan: &LogicalScan, path: &AccessPath) -> f64 {
    let first = key_fraction(scan, path.index.as_deref(), &path.key_match.conditions);
    let merged =
        path.merged_reads.iter().map(|read| key_fraction(scan, read.index.as_deref(), &read.conditions));
    (first + merged.sum::<f64>()).clamp(f64::MIN_POSITIVE, 1.0)
}

/// Returns whether the statistics describe enough rows to predict how a path scales.
pub fn has_reliable_statistics(scan: &LogicalScan) -> bool {
    !scan.stats.is_pseudo() && scan.stats.analyzed_rows >= PSEUDO_ROWS_MIN
}

/// Returns whether the table has usable statistics. The statistics of a small table are unusable once all of
/// its rows have changed.
fn has_statistics(scan: &LogicalScan) -> bool {
    has_reliable_statistics(scan) || scan.stats.healthy_percent() > 0.0
}

fn has_unknown_value(filter: &Expr, scan: &LogicalScan) -> bool {
    match filter {
        Expr::Param { .. } => scan.eval.peek(filter).is_none(),
        _ => filter.args().iter().any(|arg| has_unknown_value(arg, scan)),
    }
}

/// Returns the number of columns that identify a row, if the key is unique.
fn unique_length(index: Option<&IndexInfo>, columns: &[KeyColumn]) -> Option<usize> {
    index.map_or(Some(columns.len()), |index| index.unique.then_some(index.columns.len()))
}

fn key_fraction(scan: &LogicalScan, index: Option<&IndexInfo>, conditions: &AccessConditions) -> f64 {
    let columns = ordering_columns(scan, index);
    let fraction = |branch: &Vec<Vec<RangeExpr>>| {
        let mut fraction = 1.0;
        for (position, (column, on_column)) in columns.iter().zip(branch).enumerate() {
            if column.repeated {
                continue;
            }
            let mut equality = equality_selectivity(scan, column);
            if unique_length(index, &columns) == Some(position + 1) {
                equality = equality.min(1.0 / (GUESSED_TABLE_ROWS * fraction));
            }
            fraction *= column_selectivity(on_column, equality);
        }
        fraction
    };
    match conditions.alternatives.as_slice() {
        [] => fraction(&conditions.columns),
        alternatives => alternatives.iter().map(fraction).sum::<f64>().min(fraction(&conditions.columns)),
    }
}

/// Guesses the selectivity of the conditions on one column. `equality` is the selectivity of an equality on
/// that column.
fn column_selectivity(conditions: &[RangeExpr], equality: f64) -> f64 {
    let has_bound = |ops: [RangeOp; 2]| {
        conditions.iter().any(|condition| matches!(condition, RangeExpr::Cmp { op, .. } if ops.contains(op)))
    };
    let is_closed = has_bound([RangeOp::Gt, RangeOp::Ge]) && has_bound([RangeOp::Lt, RangeOp::Le]);
    let selectivity = |condition: &RangeExpr| match condition {
        RangeExpr::Cmp { op: RangeOp::Eq | RangeOp::NullEq, .. } => equality,
        RangeExpr::Cmp { .. } if is_closed => CLOSED_RANGE_SELECTIVITY,
        RangeExpr::Cmp { .. } => OPEN_RANGE_SELECTIVITY,
        RangeExpr::In(list) => equality * list.len() as f64,
        RangeExpr::IsNull => FLAG_SELECTIVITY,
        RangeExpr::Near(_) => VALUE_SELECTIVITY,
        RangeExpr::Guard(_) => 0.0,
        RangeExpr::NotIn(_) | RangeExpr::IsNotNull => EXCLUSION_SELECTIVITY,
        RangeExpr::Like { pattern: Expr::Literal { value, .. }, .. }
            if value.as_str().is_some_and(|pattern| pattern.starts_with(['%', '_'])) =>
        {
            EXCLUSION_SELECTIVITY
        }
        RangeExpr::Like { .. } | RangeExpr::Padded(_) => CLOSED_RANGE_SELECTIVITY,
        RangeExpr::Or(branches) => branches.iter().map(|branch| column_selectivity(branch, equality)).sum(),
    };
    conditions.iter().map(selectivity).fold(EXCLUSION_SELECTIVITY, f64::min)
}

/// Guesses the selectivity of an equality on a key column.
fn equality_selectivity(scan: &LogicalScan, column: &KeyColumn) -> f64 {
    let Some(offset) = column.id.and_then(|id| scan.offset_of(id)) else { return VALUE_SELECTIVITY };
    let info = &scan.table.columns[offset];
    let name = info.name.to_lowercase();
    let has_few_values =
        matches!(column.ty.tp, MysqlType::Tiny | MysqlType::Bit | MysqlType::Enum | MysqlType::Set);
    let selectivity = if has_few_values {
        FLAG_SELECTIVITY
    } else if name.ends_with("id") {
        // Schemas rarely declare their foreign keys, but they name them alike.
        REFERENCE_SELECTIVITY
    } else if matches!(info.default, ColumnDefault::Value(_)) || is_state_name(&name) {
        STATE_SELECTIVITY
    } else if column.ty.family() == Family::Int {
        REFERENCE_SELECTIVITY.midpoint(VALUE_SELECTIVITY)
    } else {
        VALUE_SELECTIVITY
    };
    if column.prefix { 2.0 * selectivity } else { selectivity }
}

/// Returns whether a lower-case column name suggests one of a few states or categories.
fn is_state_name(name: &str) -> bool {
    ["state", "status", "type", "kind"].iter().any(|suffix| name.ends_with(suffix))
}
