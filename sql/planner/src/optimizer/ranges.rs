//! Extracts access conditions: the filters that determine which ranges of a key to scan.
//!
//! A filter qualifies if it compares the bare key column, under the column's collation, with values that are
//! constant during execution. The values remain expressions, and the executor encodes them as keys using each
//! execution's parameters. A filter that the ranges express exactly is not evaluated again; the others remain
//! as filters.

use rutile_expr::timestamp;
use rutile_expr::types::field_type::Family;
use rutile_expr::types::json;
use rutile_expr::types::json::Json;
use rutile_expr::types::{Datum, FieldType, MysqlType};
use rutile_expr::{Call, EvalContext, Expr};

use crate::plan::range::{AccessConditions, RangeExpr, RangeOp};
use crate::plan::schema::ColumnId;
use rutile_catalog::table::multi_valued::lookup_values;

/// One column of an index or handle.
#[derive(Debug, Clone)]
pub struct KeyColumn {
    /// The column id, or `None` if the query does not read the column and so has no condition on it.
    pub id: Option<ColumnId>,
    pub ty: FieldType,
    /// Whether the key holds only a prefix of the value.
    pub prefix: bool,
    /// Whether the column is in descending order.
    pub desc: bool,
    /// Whether this is a multi-valued key part, with one entry of type `ty` per array element.
    pub multi: bool,
}

/// The result of matching a table's filters against a key.
#[derive(Debug, Clone, Default)]
pub struct KeyMatch {
    pub conditions: AccessConditions,
    /// Number of columns that are fixed to a single value.
    pub points: usize,
    /// Number of columns that are restricted to a list of values.
    pub lists: usize,
    /// Whether the last condition column is a range.
    pub range: bool,
    /// Indexes of the filters that the ranges make redundant.
    pub exact: Vec<usize>,
    /// Indexes of the filters that the ranges are derived from.
    pub used: Vec<usize>,
}

/// Maximum number of ranges from IN lists on several key columns, whose sizes multiply. From the column that
/// would exceed it, conditions are evaluated as filters instead.
const COMBINED_RANGES_MAX: usize = 10_000;

/// Matches filters with the leading columns of a key.
pub fn match_key(columns: &[KeyColumn], filters: &[Expr]) -> KeyMatch {
    let mut key_match = KeyMatch::default();
    let mut ranges: usize = 1;
    for column in columns {
        let Some(id) = column.id else { break };
        let mut on_column = Vec::new();
        let (mut point, mut list) = (false, false);
        let (mut used, mut exact_filters) = (Vec::new(), Vec::new());
        for (i, filter) in filters.iter().enumerate() {
            let Some((conditions, exact)) = condition_on(filter, id, column) else { continue };
            for condition in &conditions {
                point |= is_point(condition);
                list |= is_list(condition);
            }
            on_column.extend(conditions);
            used.push(i);
            if exact && !column.prefix {
                exact_filters.push(i);
            }
            if column.multi {
                // Different elements of an array can satisfy two conditions, so their ranges do not intersect.
                break;
            }
        }
        let first = key_match.conditions.columns.is_empty();
        ranges = ranges.saturating_mul(count_ranges(&on_column));
        if on_column.is_empty() || (!first && ranges > COMBINED_RANGES_MAX) {
            break;
        }
        key_match.used.extend(used);
        key_match.exact.extend(exact_filters);
        key_match.conditions.columns.push(on_column);
        // After a range or a prefix column, the following key columns are not in order.
        match (point, list) {
            (true, _) if !column.prefix => key_match.points += 1,
            (_, true) if !column.prefix => key_match.lists += 1,
            _ => {
                key_match.range = true;
                break;
            }
        }
    }
    key_match
}

/// Returns an upper bound on the number of ranges that the conditions on one column produce.
fn count_ranges(conditions: &[RangeExpr]) -> usize {
    let range_count = |condition: &RangeExpr| match condition {
        RangeExpr::In(list) => list.len(),
        RangeExpr::Or(alternatives) => alternatives.iter().map(|conjuncts| count_ranges(conjuncts)).sum(),
        RangeExpr::Cmp { .. } | RangeExpr::IsNull | RangeExpr::IsNotNull | RangeExpr::Like { .. } => 1,
    };
    // When range sets are intersected, each range boundary starts at most one new range.
    1 + conditions.iter().map(|condition| range_count(condition).saturating_sub(1)).sum::<usize>()
}

fn is_point(condition: &RangeExpr) -> bool {
    matches!(condition, RangeExpr::Cmp { op: RangeOp::Eq | RangeOp::NullEq, .. } | RangeExpr::IsNull)
}

fn is_list(condition: &RangeExpr) -> bool {
    match condition {
        RangeExpr::In(_) => true,
        RangeExpr::Or(alternatives) => alternatives
            .iter()
            .all(|conjuncts| conjuncts.iter().any(|conjunct| is_point(conjunct) || is_list(conjunct))),
        other => is_point(other),
    }
}

/// Returns the range conditions that a filter puts on a column, and whether they are equivalent to the
/// filter.
fn condition_on(filter: &Expr, id: ColumnId, column: &KeyColumn) -> Option<(Vec<RangeExpr>, bool)> {
    let Expr::Call(call) = filter else { return None };
    let is_column = |expr: &Expr| matches!(expr, Expr::Column { index, .. } if *index == id);
    if column.multi && call.func.name != "or" {
        return elements_condition(call, is_column, column).map(|condition| (vec![condition], false));
    }
    if column.ty.is_timestamp()
        && call.args.iter().any(|arg| timestamp::instant_of(arg).is_some_and(is_column))
    {
        return local_time_condition(call, is_column).map(|condition| (vec![condition], false));
    }
    match (call.func.name, call.args.as_slice()) {
        (name, [left, right]) if compare_op(name).is_some() => {
            let op = compare_op(name)?;
            let (op, value) = match (is_column(left), is_column(right)) {
                (true, _) => (op, right),
                (_, true) => (flip(op), left),
                _ => return None,
            };
            let exact = check_bound(value, call, column)?;
            Some((vec![RangeExpr::Cmp { op, value: value.clone() }], exact))
        }
        ("between", [value, low, high]) if is_column(value) => {
            let exact = check_bound(low, call, column)? & check_bound(high, call, column)?;
            let low = RangeExpr::Cmp { op: RangeOp::Ge, value: low.clone() };
            let high = RangeExpr::Cmp { op: RangeOp::Le, value: high.clone() };
            Some((vec![low, high], exact))
        }
        ("in", [value, list @ ..]) if is_column(value) => {
            let mut exact = true;
            for item in list {
                exact &= check_bound(item, call, column)?;
            }
            Some((vec![RangeExpr::In(list.to_vec())], exact))
        }
        ("is_null", [value]) if is_column(value) => Some((vec![RangeExpr::IsNull], true)),
        ("not", [inner]) => match (inner.function_name(), inner.args()) {
            (Some("is_null"), [value]) if is_column(value) => Some((vec![RangeExpr::IsNotNull], true)),
            _ => None,
        },
        ("like", [value, pattern, rest @ ..]) if is_column(value) => {
            like_condition(call, pattern, rest, column).map(|condition| (vec![condition], false))
        }
        ("or", alternatives) => {
            let mut exact = true;
            let mut disjuncts = Vec::with_capacity(alternatives.len());
            for alternative in alternatives {
                let mut conjuncts = Vec::new();
                let mut parts = Vec::new();
                crate::optimizer::rules::push_down::split_and(alternative.clone(), &mut |part| {
                    parts.push(part)
                });
                for part in &parts {
                    match condition_on(part, id, column) {
                        Some((conditions, part_exact)) => {
                            exact &= part_exact;
                            conjuncts.extend(conditions);
                        }
                        None => exact = false,
                    }
                }
                if column.multi {
                    conjuncts.truncate(1);
                }
                if conjuncts.is_empty() {
                    return None;
                }
                disjuncts.push(conjuncts);
            }
            Some((vec![RangeExpr::Or(disjuncts)], exact))
        }
        _ => None,
    }
}

/// Derives a condition on a TIMESTAMP column from a comparison of its local time with constants. A local time
/// can occur twice, so the condition covers both instants, and the comparison must remain as a filter.
fn local_time_condition(call: &Call, is_column: impl Fn(&Expr) -> bool) -> Option<RangeExpr> {
    let is_local = |expr: &Expr| timestamp::instant_of(expr).is_some_and(&is_column);
    let (op, values) = match (call.func.name, call.args.as_slice()) {
        ("in", [left, list @ ..]) if is_local(left) => (RangeOp::Eq, list),
        (name, [left, right]) if is_local(left) => (compare_op(name)?, std::slice::from_ref(right)),
        (name, [left, right]) if is_local(right) => (flip(compare_op(name)?), std::slice::from_ref(left)),
        _ => return None,
    };
    let is_bound = |value: &Expr| {
        value.is_constant() && matches!(value.field_type().family(), Family::Time | Family::Null)
    };
    if !values.iter().all(is_bound) {
        return None;
    }
    let instants = |value: &Expr| [timestamp::earliest(value.clone()), timestamp::latest(value.clone())];
    let [earliest, latest] = instants(values.first()?);
    Some(match op {
        RangeOp::Eq => RangeExpr::In(values.iter().flat_map(instants).collect()),
        RangeOp::NullEq => {
            RangeExpr::Or([earliest, latest].map(|value| vec![RangeExpr::Cmp { op, value }]).into())
        }
        RangeOp::Lt | RangeOp::Le => RangeExpr::Cmp { op, value: latest },
        // The first instant after a skipped local time is greater than it.
        RangeOp::Gt | RangeOp::Ge => RangeExpr::Cmp { op: RangeOp::Ge, value: earliest },
    })
}

/// Derives a condition for a multi-valued index: the array must contain one element, or at least one of
/// several.
fn elements_condition(
    call: &Call,
    is_column: impl Fn(&Expr) -> bool,
    column: &KeyColumn,
) -> Option<RangeExpr> {
    let eval = EvalContext::default();
    let literal = |value: Datum| Expr::literal(value, column.ty.clone());
    match (call.func.name, call.args.as_slice()) {
        ("member_of", [Expr::Literal { value, field_type }, array]) if is_column(array) => {
            let [value] =
                lookup_values(&eval, &Json::from_datum(value, field_type), &column.ty)?.try_into().ok()?;
            Some(RangeExpr::Cmp { op: RangeOp::Eq, value: literal(value) })
        }
        ("member_of", [value, array]) if is_column(array) && value.is_constant() => {
            let families = (column.ty.family(), value.field_type().family());
            let comparable = matches!(
                families,
                (Family::Int | Family::Decimal, Family::Int | Family::Decimal)
                    | (Family::String, Family::String)
            );
            comparable.then(|| RangeExpr::Cmp { op: RangeOp::Eq, value: value.clone() })
        }
        ("json_contains", [array, document]) if is_column(array) => {
            // An array that contains all elements contains the first. An empty document gives no condition,
            // as every array contains it.
            let first = lookup_values(&eval, &literal_document(document)?, &column.ty)?.into_iter().next()?;
            Some(RangeExpr::Cmp { op: RangeOp::Eq, value: literal(first) })
        }
        ("json_overlaps", [array, document] | [document, array]) if is_column(array) => {
            let elements = lookup_values(&eval, &literal_document(document)?, &column.ty)?;
            Some(RangeExpr::In(elements.into_iter().map(literal).collect()))
        }
        _ => None,
    }
}

/// Returns the JSON document that a literal represents.
fn literal_document(expr: &Expr) -> Option<Json> {
    match expr {
        Expr::Literal { value: Datum::String(text), .. } => json::parse(text).ok(),
        Expr::Literal { value: Datum::Bytes(stored), field_type } if field_type.tp == MysqlType::Json => {
            Some(json::JsonView::new(stored).to_tree())
        }
        _ => None,
    }
}

fn compare_op(name: &str) -> Option<RangeOp> {
    Some(match name {
        "=" => RangeOp::Eq,
        "<=>" => RangeOp::NullEq,
        "<" => RangeOp::Lt,
        "<=" => RangeOp::Le,
        ">" => RangeOp::Gt,
        ">=" => RangeOp::Ge,
        _ => return None,
    })
}

fn flip(op: RangeOp) -> RangeOp {
    match op {
        RangeOp::Lt => RangeOp::Gt,
        RangeOp::Le => RangeOp::Ge,
        RangeOp::Gt => RangeOp::Lt,
        RangeOp::Ge => RangeOp::Le,
        other => other,
    }
}

/// Returns `None` if `value` cannot bound a range of the column, and `Some(true)` if the range is equivalent
/// to the comparison.
fn check_bound(value: &Expr, call: &Call, column: &KeyColumn) -> Option<bool> {
    if !value.is_constant() {
        return None;
    }
    if matches!(value, Expr::Literal { value: Datum::Null, .. }) {
        return Some(true);
    }
    is_comparable(value, call, column).then_some(true)
}

/// Returns the other side of an equality with a key column, if its values can be looked up in the key.
pub fn lookup_value<'e>(condition: &'e Expr, column: &KeyColumn) -> Option<&'e Expr> {
    let (id, Expr::Call(call)) = (column.id?, condition) else { return None };
    let ("=", [left, right]) = (call.func.name, call.args.as_slice()) else { return None };
    let is_column = |expr: &Expr| matches!(expr, Expr::Column { index, .. } if *index == id);
    let value = match (is_column(left), is_column(right)) {
        (true, false) => right,
        (false, true) => left,
        _ => return None,
    };
    (!value.columns().contains(&id) && is_comparable(value, call, column)).then_some(value)
}

/// Returns whether `value` is compared with the column in the column's key order.
fn is_comparable(value: &Expr, call: &Call, column: &KeyColumn) -> bool {
    // YEAR and BIT have their own conversions.
    if matches!(column.ty.tp, MysqlType::Year | MysqlType::Bit) {
        return false;
    }
    match (column.ty.family(), value.field_type().family()) {
        (Family::Int | Family::Decimal, Family::Int | Family::Decimal) => true,
        (Family::Double, Family::Double) => true,
        (Family::String, Family::String) => call.collation == column.ty.collation,
        (Family::Time, Family::Time) | (Family::Duration, Family::Duration) => true,
        _ => false,
    }
}

fn like_condition(call: &Call, pattern: &Expr, rest: &[Expr], column: &KeyColumn) -> Option<RangeExpr> {
    let is_text = column.ty.is_string() && pattern.field_type().is_string();
    if !is_text || !pattern.is_constant() || call.collation != column.ty.collation {
        return None;
    }
    let escape = match rest {
        [] => Some('\\'),
        [Expr::Literal { value, .. }] => match value.as_str()?.chars().collect::<Vec<_>>()[..] {
            [] => None,
            [one] => Some(one),
            _ => return None,
        },
        _ => return None,
    };
    Some(RangeExpr::Like { pattern: pattern.clone(), escape })
}

#[cfg(test)]
mod tests {
    use rutile_expr::{EvalContext, registry};

    use super::*;

    fn int_key() -> Vec<KeyColumn> {
        let column = |id| KeyColumn {
            id: Some(id),
            ty: FieldType::bigint(),
            prefix: false,
            desc: false,
            multi: false,
        };
        vec![column(0), column(1)]
    }

    fn call(name: &str, args: Vec<Expr>) -> Expr {
        registry::resolve(&EvalContext::default(), name, args).expect(name)
    }

    fn column(id: usize) -> Expr {
        Expr::column(id, "c", FieldType::bigint())
    }

    #[test]
    fn equality_prefix_allows_range_on_next_column() {
        let filters = [
            call(">", vec![column(1), Expr::int(5)]),
            call("=", vec![Expr::int(1), column(0)]),
            call("<", vec![column(2), Expr::int(9)]),
        ];
        let key_match = match_key(&int_key(), &filters);
        assert_eq!((key_match.points, key_match.lists, key_match.range), (1, 0, true));
        assert_eq!(key_match.exact, [1, 0]);
    }

    #[test]
    fn match_stops_at_unconstrained_column() {
        let key_match = match_key(&int_key(), &[call("=", vec![column(1), Expr::int(5)])]);
        assert!(key_match.conditions.is_full() && key_match.exact.is_empty());
    }

    #[test]
    fn lists_are_combined_up_to_a_limit() {
        let list =
            |id, length| call("in", std::iter::once(column(id)).chain((0..length).map(Expr::int)).collect());
        let key_match = match_key(&int_key(), &[list(0, 100), list(1, 100)]);
        assert_eq!((key_match.lists, key_match.exact), (2, vec![0, 1]));
        let key_match = match_key(&int_key(), &[list(0, 100), list(1, 101)]);
        assert_eq!((key_match.lists, key_match.exact, key_match.used), (1, vec![0], vec![0]));
        assert_eq!(match_key(&int_key(), &[list(0, 20_000)]).lists, 1);
    }

    #[test]
    fn or_needs_the_column_in_every_disjunct() {
        let one = || call("=", vec![column(0), Expr::int(1)]);
        let two = call("in", vec![column(0), Expr::int(2), Expr::int(3)]);
        assert_eq!(match_key(&int_key(), &[call("or", vec![one(), two])]).lists, 1);
        let other = call("=", vec![column(1), Expr::int(2)]);
        assert!(match_key(&int_key(), &[call("or", vec![one(), other])]).conditions.is_full());
    }
}
