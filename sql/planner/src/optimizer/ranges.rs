//! Extracts access conditions: the filters that determine which ranges of a key to scan.
//!
//! A filter qualifies if it compares the key column, under the column's collation, with values that are
//! constant during execution. The column may be wrapped in the conversion that the comparison needs (see
//! `KeyForm`). The values remain expressions, and the executor encodes them as keys using each
//! execution's parameters. A filter that the ranges express exactly is not evaluated again; the others remain
//! as filters.

use std::collections::HashSet;

use rutile_expr::{Call, Expr, timestamp};
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use super::index_kind::InvertedPart;
use crate::plan::range::{AccessConditions, RangeExpr, RangeOp};
use crate::plan::schema::ColumnId;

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
    /// The tokens that the key holds instead of the column's value, if any.
    pub inverted: Option<InvertedPart>,
    /// Whether this is a column of the handle that is also one of the index's own columns, and so occurs
    /// twice in the key.
    pub repeated: bool,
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

/// Maximum number of ranges from IN lists on several key columns, whose sizes multiply. Lists of 100 and 100
/// values give 10,000 ranges. With 100 and 101 values, only the first list gives ranges, and the second is a
/// filter.
const COMBINED_RANGES_MAX: usize = 10_000;

/// Maximum number of ranges from the branches of a disjunction over several key columns.
const BRANCH_RANGES_MAX: usize = 100_000;

/// Maximum nesting depth of disjunctions over several key columns.
const BRANCH_DEPTH_MAX: usize = 4;

/// Matches filters with the leading columns of a key.
pub fn match_key(columns: &[KeyColumn], filters: &[Expr]) -> KeyMatch {
    let filters: Vec<&Expr> = filters.iter().collect();
    let mut key_match = match_columns(columns, &filters);
    let mut budget = BRANCH_RANGES_MAX;
    if !key_match.conditions.is_full()
        && let Some(Branches { position, alternatives, exact }) =
            match_branches(columns, &filters, 1, &mut budget)
    {
        key_match.conditions.alternatives = alternatives;
        if exact && !key_match.exact.contains(&position) {
            key_match.exact.push(position);
        }
        if !key_match.used.contains(&position) {
            key_match.used.push(position);
        }
    }
    key_match
}

/// Matches filters with one key column after the other.
fn match_columns(columns: &[KeyColumn], filters: &[&Expr]) -> KeyMatch {
    let mut key_match = KeyMatch::default();
    let mut ranges: usize = 1;
    for (position, column) in columns.iter().enumerate() {
        let mut on_column = Vec::new();
        let mut extent = Extent::Range;
        let mut used = Vec::new();
        let mut exact_filters = Vec::new();
        for (i, filter) in filters.iter().enumerate() {
            let Some(found) = condition_on(filter, false, column) else { continue };
            extent = extent.min(found.extent);
            on_column.extend(found.conditions);
            used.push(i);
            if found.exact && !column.prefix {
                exact_filters.push(i);
            }
            if column.inverted.is_some() {
                // Different tokens of a row can satisfy two conditions, so their ranges do not intersect.
                break;
            }
        }
        ranges = ranges.saturating_mul(count_ranges(&on_column));
        if on_column.is_empty()
            || (position > 0 && ranges > COMBINED_RANGES_MAX)
            || (column.repeated && (extent != Extent::Point || column.prefix))
        {
            break;
        }
        if !column.repeated {
            used.retain(|i| !key_match.used.contains(i));
            key_match.used.extend(used);
            key_match.exact.extend(exact_filters);
        }
        key_match.conditions.columns.push(on_column);
        // After a range or a prefix column, the following key columns are not in order.
        match extent {
            Extent::Point if !column.prefix => key_match.points += 1,
            Extent::List if !column.prefix => key_match.lists += 1,
            _ => {
                key_match.range = true;
                break;
            }
        }
    }
    // A repeated column narrows nothing, but only leads to the next column.
    while key_match.conditions.columns.len().checked_sub(1).is_some_and(|last| columns[last].repeated) {
        key_match.conditions.columns.pop();
        key_match.points -= 1;
    }
    key_match
}

/// The ranges of a disjunction over several key columns.
struct Branches {
    /// The index of the disjunction among the filters.
    position: usize,
    alternatives: Vec<Vec<Vec<RangeExpr>>>,
    /// Whether every key in the ranges satisfies the disjunction.
    exact: bool,
}

/// Matches each branch of the first disjunction over several key columns, such as a row comparison or a row
/// IN list. Returns `None` if their ranges exceed `budget`.
fn match_branches(
    columns: &[KeyColumn],
    filters: &[&Expr],
    depth: usize,
    budget: &mut usize,
) -> Option<Branches> {
    if columns.len() < 2 || depth > BRANCH_DEPTH_MAX || columns.iter().any(|column| column.inverted.is_some())
    {
        return None;
    }
    let spans_columns = |filter: &Expr| {
        filter.function_name() == Some("or") && {
            let mut ids = filter.columns().into_iter().filter(|id| columns.iter().any(|c| c.id == Some(*id)));
            ids.next().is_some_and(|first| ids.any(|id| id != first))
        }
    };
    let position = filters.iter().position(|filter| spans_columns(filter))?;
    let mut shared = Vec::new();
    let mut shared_ranges = 0;
    for filter in filters.iter().filter(|filter| !spans_columns(filter)) {
        if let Some(found) = columns.iter().find_map(|column| condition_on(filter, false, column)) {
            shared_ranges += count_ranges(&found.conditions);
            shared.push(*filter);
        }
    }
    let mut branches = Vec::new();
    operands(filters[position], "or", &mut branches);
    *budget = budget.checked_sub(branches.len().saturating_mul(shared_ranges))?;
    let mut alternatives = Vec::with_capacity(branches.len());
    let mut exact = true;
    for branch in branches {
        let mut conjuncts = shared.clone();
        operands(branch, "and", &mut conjuncts);
        if let Some(nested) = match_branches(columns, &conjuncts, depth + 1, budget) {
            alternatives.extend(nested.alternatives);
            exact = false;
            continue;
        }
        let matched = match_columns(columns, &conjuncts);
        exact &= (shared.len()..conjuncts.len()).all(|own| matched.exact.contains(&own));
        let matched = matched.conditions.columns;
        *budget = budget.checked_sub(matched.iter().map(|on_column| count_ranges(on_column)).product())?;
        alternatives.push(matched);
    }
    let is_useful = alternatives.iter().any(|matched| matched.len() > 1);
    (is_useful && !alternatives.iter().any(Vec::is_empty)).then_some(Branches {
        position,
        alternatives,
        exact,
    })
}

/// Collects the operands of a tree of AND or OR.
fn operands<'e>(expr: &'e Expr, operator: &str, out: &mut Vec<&'e Expr>) {
    if expr.function_name() == Some(operator) {
        expr.args().iter().for_each(|arg| operands(arg, operator, out))
    } else {
        out.push(expr)
    }
}

/// Returns an upper bound on the number of ranges that the conditions on one column produce.
pub fn count_ranges(conditions: &[RangeExpr]) -> usize {
    let range_count = |condition: &RangeExpr| match condition {
        RangeExpr::In(list) => list.len(),
        RangeExpr::NotIn(list) => list.len() + 1,
        RangeExpr::Or(alternatives) => alternatives.iter().map(|conjuncts| count_ranges(conjuncts)).sum(),
        RangeExpr::Cmp { .. }
        | RangeExpr::IsNull
        | RangeExpr::IsNotNull
        | RangeExpr::Like { .. }
        | RangeExpr::Padded(_)
        | RangeExpr::Near(_)
        | RangeExpr::Guard(_) => 1,
    };
    // When range sets are intersected, each range boundary starts at most one new range.
    1 + conditions.iter().map(|condition| range_count(condition).saturating_sub(1)).sum::<usize>()
}

/// The values of a key column that a condition allows, from narrowest to widest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Extent {
    Point,
    List,
    Range,
}

/// The range conditions that a filter puts on one column.
struct ColumnMatch {
    conditions: Vec<RangeExpr>,
    extent: Extent,
    /// Whether the conditions are equivalent to the filter.
    exact: bool,
}

impl ColumnMatch {
    fn new(condition: RangeExpr, exact: bool) -> ColumnMatch {
        let extent = match condition {
            RangeExpr::Cmp { op: RangeOp::Eq | RangeOp::NullEq, .. } | RangeExpr::IsNull => Extent::Point,
            RangeExpr::In(_) => Extent::List,
            _ => Extent::Range,
        };
        ColumnMatch { conditions: vec![condition], extent, exact }
    }
}

/// Returns the conditions that hold for a column when `filter` is true. If `negated` is set, returns the
/// conditions that hold when `filter` is false.
fn condition_on(filter: &Expr, negated: bool, column: &KeyColumn) -> Option<ColumnMatch> {
    let id = column.id?;
    let is_column = |expr: &Expr| matches!(expr, Expr::Column { index, .. } if *index == id);
    let Expr::Call(call) = filter else {
        // An integer that is used as a condition is compared with zero.
        let condition = if negated {
            RangeExpr::Cmp { op: RangeOp::Eq, value: Expr::int(0) }
        } else {
            RangeExpr::NotIn(vec![Expr::int(0)])
        };
        let is_integer = is_column(filter) && column.ty.family() == Family::Int && column.inverted.is_none();
        return is_integer.then(|| ColumnMatch::new(condition, true));
    };
    let is_local_time = |arg: &Expr| timestamp::instant_of(arg).is_some_and(is_column);
    match (call.func.name, negated, call.args.as_slice()) {
        ("not", _, [inner]) => condition_on(inner, !negated, column),
        ("is_true", false, [inner]) => condition_on(inner, false, column),
        ("is_false", false, [inner]) => condition_on(inner, true, column),
        ("and", false, parts) | ("or", true, parts) => conjunction_on(parts, negated, column),
        ("or", false, parts) | ("and", true, parts) => disjunction_on(parts, negated, column),
        _ if column.inverted.is_some() => {
            let condition = column.inverted?.condition(call, is_column, &column.ty).filter(|_| !negated)?;
            Some(ColumnMatch::new(condition, false))
        }
        (_, _, args) if column.ty.is_timestamp() && args.iter().any(is_local_time) => {
            Some(ColumnMatch::new(local_time_condition(call, negated, is_column)?, false))
        }
        ("is_null", _, [value]) if is_column(value) => {
            Some(ColumnMatch::new(if negated { RangeExpr::IsNotNull } else { RangeExpr::IsNull }, true))
        }
        ("like", false, [value, pattern, rest @ ..]) if is_column(value) => {
            Some(ColumnMatch::new(like_condition(call, pattern, rest, column)?, false))
        }
        _ => comparison_on(call, negated, column),
    }
}

fn conjunction_on(parts: &[Expr], negated: bool, column: &KeyColumn) -> Option<ColumnMatch> {
    let mut all = ColumnMatch { conditions: Vec::new(), extent: Extent::Range, exact: true };
    for part in parts {
        match condition_on(part, negated, column) {
            Some(found) if column.inverted.is_none() || all.conditions.is_empty() => {
                all.conditions.extend(found.conditions);
                all.extent = all.extent.min(found.extent);
                all.exact &= found.exact;
            }
            _ => all.exact = false,
        }
    }
    (!all.conditions.is_empty()).then_some(all)
}

fn disjunction_on(parts: &[Expr], negated: bool, column: &KeyColumn) -> Option<ColumnMatch> {
    let mut disjuncts = Vec::with_capacity(parts.len());
    let mut extent = Extent::List;
    let mut exact = true;
    let is_guard = |part: &Expr| {
        !negated
            && column.inverted.is_none()
            && part.field_type().family() == Family::Int
            && part.is_constant()
    };
    for part in parts {
        let guard = || is_guard(part).then(|| ColumnMatch::new(RangeExpr::Guard(part.clone()), true));
        let found = condition_on(part, negated, column).or_else(guard)?;
        extent = extent.max(found.extent);
        exact &= found.exact;
        disjuncts.push(found.conditions);
    }
    let tests_column = disjuncts.iter().any(|conditions| !matches!(conditions[..], [RangeExpr::Guard(_)]));
    tests_column.then(|| ColumnMatch { conditions: vec![RangeExpr::Or(disjuncts)], extent, exact })
}

/// Matches a comparison or an IN list whose other operands are constants.
fn comparison_on(call: &Call, negated: bool, column: &KeyColumn) -> Option<ColumnMatch> {
    let (op, negated) = match call.func.name {
        "in" => (RangeOp::Eq, negated),
        "<>" => (RangeOp::Eq, !negated),
        name => (compare_op(name)?, negated),
    };
    let (first, rest) = call.args.split_first()?;
    let (form, op, values) = match (KeyForm::of(first, call, column), rest) {
        (Some(form), _) => (form, op, rest),
        (None, [second]) => (KeyForm::of(second, call, column)?, flip(op), std::slice::from_ref(first)),
        (None, _) => return None,
    };
    let is_null = |value: &Expr| matches!(value, Expr::Literal { value: Datum::Null, .. });
    let is_bound =
        |value: &Expr| value.is_constant() && (is_null(value) || form.accepts(value, call, column));
    let exact = !matches!(form, KeyForm::AmbiguousText | KeyForm::Bytes | KeyForm::PaddedBytes);
    let is_equality = matches!(op, RangeOp::Eq | RangeOp::NullEq);
    if !(is_equality || form.keeps_order()) || !values.iter().all(is_bound) {
        return None;
    }
    let condition = match (op, negated, values) {
        (RangeOp::Eq, false, _) if form == KeyForm::PaddedBytes => {
            RangeExpr::Or(values.iter().map(|value| vec![RangeExpr::Padded(value.clone())]).collect())
        }
        _ if form == KeyForm::PaddedBytes => return None,
        (RangeOp::Eq, true, _) if exact && !column.prefix => RangeExpr::NotIn(values.to_vec()),
        (_, true, [value]) => RangeExpr::Cmp { op: negate(op)?, value: value.clone() },
        (_, true, _) => return None,
        (_, false, [value]) => RangeExpr::Cmp { op, value: value.clone() },
        (_, false, _) => RangeExpr::In(values.to_vec()),
    };
    let mut found = ColumnMatch::new(condition, exact);
    if matches!(form, KeyForm::RoundedDouble | KeyForm::AmbiguousText) {
        found.extent = Extent::Range;
    }
    Some(found)
}

/// The form in which a key column appears in a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyForm {
    /// The column itself, or a number that is widened to a DECIMAL.
    Value,
    /// An exact number that is converted to DOUBLE without loss, as when it is compared with a string.
    Double,
    /// An exact number that is converted to DOUBLE, so that several adjacent values may equal one constant.
    RoundedDouble,
    /// The text of an ENUM or SET, which is indexed by its number.
    Text,
    /// The text of an ENUM in which several numbers have the same text.
    AmbiguousText,
    /// The bytes of a UTF-8 string, as in `c = BINARY 'a'` or under a `_bin` collation. Equal bytes are equal
    /// under any collation.
    Bytes,
    /// Like `Bytes`, if the comparison ignores trailing spaces and the key does not.
    PaddedBytes,
}

impl KeyForm {
    /// Returns the form in which `operand` of the comparison `call` contains the column, if it does.
    fn of(operand: &Expr, call: &Call, column: &KeyColumn) -> Option<KeyForm> {
        let is_column = |expr: &Expr| matches!(expr, Expr::Column { index, .. } if Some(*index) == column.id);
        let is_converted = match (operand.function_name(), operand.args()) {
            _ if is_column(operand) => false,
            (Some("cast"), [inner]) if is_column(inner) => true,
            _ => return None,
        };
        let from = &column.ty;
        let to = operand.field_type();
        let compares_bytes = call.collation != from.collation
            && call.collation.is_bin()
            && from.collation.charset().name().starts_with("utf8")
            && (call.collation == Collation::Binary
                || !is_converted && call.collation.charset() == from.collation.charset());
        match (from.family(), to.family()) {
            (Family::String, Family::String) if compares_bytes => {
                let ignores_more = call.collation.pads_space() && !from.collation.pads_space();
                Some(if ignores_more { KeyForm::PaddedBytes } else { KeyForm::Bytes })
            }
            _ if !is_converted => Some(KeyForm::Value),
            (Family::Int | Family::Decimal, Family::Decimal) => {
                (to.decimals >= from.decimal_scale() && !operand.may_raise()).then_some(KeyForm::Value)
            }
            (Family::Int | Family::Decimal, Family::Double) => {
                let form = match from.tp {
                    MysqlType::Decimal if from.flen > i128::MAX.ilog10() => return None,
                    MysqlType::Decimal if from.flen > f64::DIGITS => KeyForm::RoundedDouble,
                    MysqlType::LongLong | MysqlType::Bit => KeyForm::RoundedDouble,
                    _ => KeyForm::Double,
                };
                (to.tp == MysqlType::Double && to.decimals == FieldType::double().decimals).then_some(form)
            }
            (Family::Enum, Family::String) if call.collation == from.collation => {
                let members = from.elems.as_deref().unwrap_or_default();
                // Number 0 has the empty text.
                let texts = members.iter().map(String::as_bytes).chain([&b""[..]]);
                let distinct: HashSet<Vec<u8>> = texts.map(|text| from.collation.sort_key(text)).collect();
                if distinct.len() > members.len() {
                    Some(KeyForm::Text)
                } else {
                    (from.tp == MysqlType::Enum).then_some(KeyForm::AmbiguousText)
                }
            }
            _ => None,
        }
    }

    /// Returns whether values in this form are ordered as the key is.
    fn keeps_order(self) -> bool {
        matches!(self, KeyForm::Value | KeyForm::Double | KeyForm::RoundedDouble)
    }

    /// Returns whether the executor can locate `value` among the values of a column in this form.
    fn accepts(self, value: &Expr, call: &Call, column: &KeyColumn) -> bool {
        match self {
            KeyForm::Value => is_comparable(value, call, column),
            KeyForm::Double | KeyForm::RoundedDouble => value.field_type().family() == Family::Double,
            KeyForm::Text | KeyForm::AmbiguousText | KeyForm::Bytes | KeyForm::PaddedBytes => {
                value.field_type().is_string()
            }
        }
    }
}

/// Derives a condition on a TIMESTAMP column from a comparison of its local time with constants. A local time
/// can occur twice, so the condition covers both instants, and the comparison must remain as a filter.
fn local_time_condition(call: &Call, negated: bool, is_column: impl Fn(&Expr) -> bool) -> Option<RangeExpr> {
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
    let op = if negated { negate(op)? } else { op };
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

/// Returns the inequality that is true exactly when `op` is false.
fn negate(op: RangeOp) -> Option<RangeOp> {
    match op {
        RangeOp::Lt => Some(RangeOp::Ge),
        RangeOp::Le => Some(RangeOp::Gt),
        RangeOp::Gt => Some(RangeOp::Le),
        RangeOp::Ge => Some(RangeOp::Lt),
        RangeOp::Eq | RangeOp::NullEq => None,
    }
}

/// Returns the other side of an equality with a key column, if its values can be looked up in the key. If
/// `allows_inexact` is set, a lookup may also find rows that fail the equality: the key may hold only a
/// prefix, or the column may be converted to another type, as when a number or an ENUM is compared with a
/// string.
pub fn lookup_value<'e>(condition: &'e Expr, column: &KeyColumn, allows_inexact: bool) -> Option<&'e Expr> {
    let id = column.id?;
    let Expr::Call(call) = condition else { return None };
    let ("=", [left, right]) = (call.func.name, call.args.as_slice()) else { return None };
    let is_key_and_value = |(operand, value): &(&Expr, &Expr)| {
        let is_exact = matches!(operand, Expr::Column { .. }) && !column.prefix;
        (is_exact || allows_inexact)
            && KeyForm::of(operand, call, column).is_some_and(|form| {
                (form.keeps_order() || form == KeyForm::Text) && form.accepts(value, call, column)
            })
            && !value.columns().contains(&id)
    };
    [(left, right), (right, left)].into_iter().find(is_key_and_value).map(|(_, value)| value)
}

/// Returns whether `value` is compared with the column in the column's key order.
fn is_comparable(value: &Expr, call: &Call, column: &KeyColumn) -> bool {
    match (column.ty.family(), value.field_type().family()) {
        (Family::Int | Family::Decimal, Family::Int | Family::Decimal) => true,
        (Family::Int | Family::Enum, Family::Int | Family::Enum) | (Family::Double, Family::Double) => true,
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
            inverted: None,
            repeated: false,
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
    fn row_list_is_matched_branch_by_branch() {
        let row = |a, b| {
            call(
                "and",
                vec![call("=", vec![column(0), Expr::int(a)]), call("=", vec![column(1), Expr::int(b)])],
            )
        };
        let key_match = match_key(&int_key(), &[call("or", vec![row(1, 2), row(3, 4)])]);
        let lengths: Vec<usize> = key_match.conditions.alternatives.iter().map(Vec::len).collect();
        assert_eq!((lengths, key_match.exact), (vec![2, 2], vec![0]));
        let with_other_column = call("and", vec![row(3, 4), call(">", vec![column(2), Expr::int(0)])]);
        assert!(match_key(&int_key(), &[call("or", vec![row(1, 2), with_other_column])]).exact.is_empty());
    }

    #[test]
    fn negated_conjunction_needs_the_column_in_every_part() {
        let above = |id| call(">", vec![column(id), Expr::int(5)]);
        let negated = |operator| [call("not", vec![call(operator, vec![above(0), above(2)])])];
        assert!(match_key(&int_key(), &negated("and")).conditions.is_full());
        let key_match = match_key(&int_key(), &negated("or"));
        assert!(matches!(key_match.conditions.columns[0][..], [RangeExpr::Cmp { op: RangeOp::Le, .. }]));
        assert!(key_match.exact.is_empty());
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
