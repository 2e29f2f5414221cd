//! Recognizes the queries that a vector index serves: a TopN by the distance of the indexed column from a
//! constant.
//!
//! The sort key may be any monotonic function of the distance that puts the nearest rows first, such as
//! `(2 - distance) / 2 DESC`.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::vector::distance::{COSINE, EUCLIDEAN};
use rutile_schema::model::{IndexInfo, IndexKind, VectorMetric};
use rutile_types::Datum;

use crate::optimizer::access_path;
use crate::plan::logical::{LogicalScan, SortKey};

/// Cost of a row that a vector search fetches, relative to a row that an ordinary index fetches. To find `k`
/// of `n` rows under a filter that `m` rows pass, a vector search fetches `k × n / m` rows, while an ordinary
/// index fetches `m`.
const SEARCH_COST_PER_ROW: f64 = 5.0;

/// A search of a vector index that can replace a scan.
pub struct Nearest<'s> {
    pub index: &'s Arc<IndexInfo>,
    pub query: Expr,
    /// The scan's filters that only limit the distance. Reading more of the index cannot find rows that pass
    /// them.
    pub thresholds: Vec<Expr>,
    /// The scan's other filters.
    pub filters: Vec<Expr>,
}

/// Returns the search for the first `rows` rows of a scan in the order of `key`, unless an exact plan is
/// better.
pub fn nearest<'s>(scan: &'s LogicalScan, key: &SortKey, rows: f64) -> Option<Nearest<'s>> {
    if scan.lock.is_some() || scan.search.is_some() {
        return None;
    }
    // Some filters have been folded already, so expressions are compared in that form.
    let folded = |expr: &Expr| expr.clone().fold(&scan.eval, false);
    let sorted_by = folded(&key.expr);
    let (distance, _) = monotonic(&sorted_by, scan).filter(|(_, increases)| *increases != key.desc)?;
    let (id, query) = match distance.args() {
        [Expr::Column { index, .. }, query] | [query, Expr::Column { index, .. }] if query.is_constant() => {
            (*index, query.clone())
        }
        _ => return None,
    };
    let offset = scan.offset_of(id)?;
    let index = access_path::visible_indexes(scan).find(|index| {
        index.columns[0].offset == offset && distance_function(index) == distance.function_name()
    })?;
    let path = access_path::choose(scan, &[], None);
    if !path.key_match.conditions.is_full()
        && path.rows.powi(2) <= SEARCH_COST_PER_ROW * rows * scan.stats.rows
    {
        return None;
    }
    let (thresholds, filters) =
        scan.filters.iter().cloned().partition(|filter| is_threshold(&folded(filter), distance, scan));
    Some(Nearest { index, query, thresholds, filters })
}

/// Returns the name of the distance function that an index serves, if it is a vector index.
pub fn distance_function(index: &IndexInfo) -> Option<&'static str> {
    let IndexKind::Vector(options) = &index.kind else { return None };
    Some(match options.metric {
        VectorMetric::Euclidean => EUCLIDEAN,
        VectorMetric::Cosine => COSINE,
    })
}

/// Returns whether a filter is an upper limit on `distance`.
fn is_threshold(filter: &Expr, distance: &Expr, scan: &LogicalScan) -> bool {
    let (smaller, larger) = match (filter.function_name(), filter.args()) {
        (Some("<" | "<="), [smaller, larger]) | (Some(">" | ">="), [larger, smaller]) => (smaller, larger),
        _ => return false,
    };
    (larger.is_constant() && monotonic(smaller, scan) == Some((distance, true)))
        || (smaller.is_constant() && monotonic(larger, scan) == Some((distance, false)))
}

/// If an expression is a monotonic function of a distance, returns the distance and whether the function
/// increases.
fn monotonic<'e>(expr: &'e Expr, scan: &LogicalScan) -> Option<(&'e Expr, bool)> {
    let (operand, increases) = match (expr.function_name()?, expr.args()) {
        (EUCLIDEAN | COSINE, _) => return Some((expr, true)),
        ("neg", [operand]) => (operand, false),
        ("exp", [operand]) | ("round", [operand]) => (operand, true),
        ("+" | "-" | "round", [operand, constant]) if constant.is_constant() => (operand, true),
        (name @ ("+" | "-"), [constant, operand]) if constant.is_constant() => (operand, name == "+"),
        ("*" | "/", [operand, constant]) if constant.is_constant() => (operand, is_positive(constant, scan)?),
        ("*", [constant, operand]) => (operand, is_positive(constant, scan)?),
        ("/", [constant, operand]) if is_above_zero(operand, scan) => {
            (operand, !is_positive(constant, scan)?)
        }
        _ => return None,
    };
    monotonic(operand, scan).map(|(distance, operand_increases)| (distance, operand_increases == increases))
}

/// Returns whether an expression is the sum of a distance and a positive constant.
fn is_above_zero(expr: &Expr, scan: &LogicalScan) -> bool {
    let is_sum = |distance: &Expr, constant: &Expr| {
        matches!(distance.function_name(), Some(EUCLIDEAN | COSINE))
            && is_positive(constant, scan) == Some(true)
    };
    matches!((expr.function_name(), expr.args()), (Some("+"), [a, b]) if is_sum(a, b) || is_sum(b, a))
}

/// Returns the sign of a constant other than zero. If it depends on a parameter, the plan will not be reused.
fn is_positive(constant: &Expr, scan: &LogicalScan) -> Option<bool> {
    if !constant.is_constant() {
        return None;
    }
    let number = match constant.eval_scalar(&scan.eval).ok()? {
        Datum::Double(number) => number,
        Datum::Decimal(number) => number.to_f64(),
        other => other.as_i64()? as f64,
    };
    (number != 0.0).then_some(number > 0.0)
}
