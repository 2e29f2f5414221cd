//! Selectivity estimation: the fraction of a table's rows that pass its filters.
//!
//! Conditions on one column are combined, for example into a range. Different columns are combined with
//! exponential backoff, because columns are rarely independent: the most selective counts fully, the next by
//! its square root, and so on. A value that is unknown at plan time (a parameter) is treated as an average
//! value of its column.

use rutile_expr::convert;
use rutile_expr::convert::assignment;
use rutile_expr::types::field_type::Family;
use rutile_expr::types::{Datum, FieldType, MysqlType};
use rutile_expr::{Call, EvalContext, Expr};

use super::histogram::RangeBound;
use super::model::{ColumnStats, TableStats, encode_key};
use crate::model::TableInfo;

/// Selectivity of a condition that cannot be estimated.
const UNKNOWN_SELECTIVITY: f64 = 0.8;
/// Selectivity of a comparison with an unknown value.
const RANGE_SELECTIVITY: f64 = 1.0 / 3.0;
/// Selectivity of a range with two unknown bounds.
const CLOSED_RANGE_SELECTIVITY: f64 = 1.0 / 40.0;
/// Selectivity of a JSON array membership test.
const ELEMENT_SELECTIVITY: f64 = 0.01;
/// Selectivity of `LIKE '%x%'`.
const INNER_LIKE_SELECTIVITY: f64 = 0.1;
/// Minimum estimated row count, because statistics can never prove that no row matches.
const ROWS_MIN: f64 = 0.5;
/// Maximum number of factors that are multiplied. Further conditions are assumed to be implied by these.
const FACTORS_MAX: usize = 4;

/// Estimates the fraction of rows that pass all `filters`. `offset_of` maps a column id to its offset in the
/// table. Constants such as `NOW()` take their values from `eval`.
pub fn estimate(
    stats: &TableStats,
    table: &TableInfo,
    offset_of: &dyn Fn(usize) -> Option<usize>,
    filters: &[Expr],
    eval: &EvalContext,
) -> f64 {
    let conjunction = Conjunction::new(Estimator { stats, table, offset_of, eval }, filters);
    conjunction.selectivity().max((ROWS_MIN / stats.rows.max(1.0)).min(1.0)).min(1.0)
}

/// The statistics and table definition that estimates are based on.
#[derive(Clone, Copy)]
struct Estimator<'a> {
    stats: &'a TableStats,
    table: &'a TableInfo,
    offset_of: &'a dyn Fn(usize) -> Option<usize>,
    eval: &'a EvalContext,
}

/// The conditions on one column.
#[derive(Default)]
struct ColumnConditions {
    offset: usize,
    low: Option<RangeBound>,
    high: Option<RangeBound>,
    /// The lowest selectivity among the column's equalities, lists, NULL tests and patterns.
    selectivity: Option<f64>,
    /// Whether one of the conditions is an equality.
    point: bool,
}

struct Conjunction<'a> {
    estimator: Estimator<'a>,
    columns: Vec<ColumnConditions>,
    other_selectivities: Vec<f64>,
    /// Number of conditions that cannot be estimated.
    unknown: i32,
}

impl<'a> Conjunction<'a> {
    fn new(estimator: Estimator<'a>, filters: &[Expr]) -> Self {
        let mut conjunction =
            Conjunction { estimator, columns: Vec::new(), other_selectivities: Vec::new(), unknown: 0 };
        filters.iter().for_each(|filter| conjunction.add(filter));
        conjunction
    }

    fn column(&mut self, offset: usize) -> &mut ColumnConditions {
        let index = match self.columns.iter().position(|column| column.offset == offset) {
            Some(position) => position,
            None => {
                self.columns.push(ColumnConditions { offset, ..ColumnConditions::default() });
                self.columns.len() - 1
            }
        };
        &mut self.columns[index]
    }

    fn add(&mut self, filter: &Expr) {
        let Expr::Call(call) = filter else {
            match filter {
                Expr::Literal { value, .. } if is_false(value) => self.other_selectivities.push(0.0),
                Expr::Literal { .. } => {}
                _ => self.unknown += 1,
            }
            return;
        };
        if call.func.name == "and" {
            call.args.iter().for_each(|part| self.add(part));
        } else if !self.add_range(call) {
            match self.estimator.column_selectivity(call) {
                Some((offset, selectivity, point)) => {
                    let column = self.column(offset);
                    column.selectivity =
                        Some(column.selectivity.map_or(selectivity, |current: f64| current.min(selectivity)));
                    column.point |= point;
                }
                None => match self.estimator.other_selectivity(call) {
                    Some(selectivity) => self.other_selectivities.push(selectivity),
                    None => self.unknown += 1,
                },
            }
        }
    }

    /// Adds a range comparison or BETWEEN. Returns false if `call` is neither.
    fn add_range(&mut self, call: &Call) -> bool {
        let estimator = self.estimator;
        match (call.func.name, call.args.as_slice()) {
            ("<" | "<=" | ">" | ">=", [left, right]) => {
                let (offset, value, swapped) = match (estimator.offset(left), estimator.offset(right)) {
                    (Some(offset), None) if right.is_constant() => (offset, right, false),
                    (None, Some(offset)) if left.is_constant() => (offset, left, true),
                    _ => return false,
                };
                let inclusive = call.func.name.len() == 2;
                let is_low = call.func.name.starts_with('>') != swapped;
                let end = RangeBound { key: estimator.key(value, offset), inclusive };
                let column = self.column(offset);
                match is_low {
                    true => keep_tighter(&mut column.low, end, true),
                    false => keep_tighter(&mut column.high, end, false),
                }
                true
            }
            ("between", [value, low, high]) if low.is_constant() && high.is_constant() => {
                let Some(offset) = estimator.offset(value) else { return false };
                let low = RangeBound { key: estimator.key(low, offset), inclusive: true };
                let high = RangeBound { key: estimator.key(high, offset), inclusive: true };
                let column = self.column(offset);
                keep_tighter(&mut column.low, low, true);
                keep_tighter(&mut column.high, high, false);
                true
            }
            _ => false,
        }
    }

    fn selectivity(mut self) -> f64 {
        let index = self.index_selectivity();
        let estimator = self.estimator;
        let mut factors = std::mem::take(&mut self.other_selectivities);
        factors.extend(self.columns.iter().map(|column| column.estimate(estimator)));
        factors.extend(index);
        factors.sort_by(f64::total_cmp);
        let mut selectivity = 1.0;
        for (rank, factor) in factors.iter().take(FACTORS_MAX).enumerate() {
            selectivity *= factor.max(0.0).powf(0.5f64.powi(rank as i32));
        }
        selectivity * UNKNOWN_SELECTIVITY.powi(self.unknown)
    }

    /// If an index prefix of several columns is fixed by equalities, removes those columns and returns their
    /// joint selectivity from the index's NDV.
    fn index_selectivity(&mut self) -> Option<f64> {
        let mut best: Option<(Vec<usize>, f64)> = None;
        for index in &self.estimator.table.indexes {
            let Some(ndvs) = self.estimator.stats.indexes.get(&index.id) else { continue };
            let equated = |offset: usize| self.columns.iter().any(|c| c.offset == offset && c.point);
            let offsets: Vec<usize> =
                index.columns.iter().map(|column| column.offset).take_while(|o| equated(*o)).collect();
            let Some(ndv) = offsets.len().checked_sub(1).and_then(|last| ndvs.get(last)) else { continue };
            if offsets.len() > 1
                && best.as_ref().is_none_or(|(best_offsets, _)| best_offsets.len() < offsets.len())
            {
                best = Some((offsets, 1.0 / ndv.max(1.0)));
            }
        }
        let (offsets, average) = best?;
        let estimator = self.estimator;
        // The result is capped by the most selective single column.
        let (index_columns, rest): (Vec<ColumnConditions>, Vec<ColumnConditions>) =
            self.columns.drain(..).partition(|column| offsets.contains(&column.offset));
        self.columns = rest;
        let selectivities = index_columns.iter().map(|column| column.estimate(estimator));
        // A value that is more frequent than average is also more frequent in combinations.
        let mut scale = 1.0;
        for column in &index_columns {
            let average_selectivity = 1.0 / estimator.stats.ndv(estimator.table, column.offset);
            scale *= (column.estimate(estimator) / average_selectivity).max(0.0);
        }
        Some((average * scale).min(selectivities.fold(1.0, f64::min)))
    }
}

fn is_false(value: &Datum) -> bool {
    matches!(value, Datum::Null | Datum::Int(0) | Datum::UInt(0))
}

/// Replaces `current` by `end` if that is the tighter bound.
fn keep_tighter(current: &mut Option<RangeBound>, end: RangeBound, is_low: bool) {
    let tighter = match current {
        None => true,
        Some(bound) => match (&bound.key, &end.key) {
            (Some(a), Some(b)) if is_low => b > a || (a == b && !end.inclusive),
            (Some(a), Some(b)) => b < a || (a == b && !end.inclusive),
            (None, Some(_)) => true,
            _ => false,
        },
    };
    if tighter {
        *current = Some(end);
    }
}

impl ColumnConditions {
    fn estimate(&self, estimator: Estimator<'_>) -> f64 {
        let range = match (&self.low, &self.high) {
            (None, None) => 1.0,
            (low, high) => estimator.range_selectivity(self.offset, low.as_ref(), high.as_ref()),
        };
        self.selectivity.map_or(range, |selectivity| selectivity.min(range))
    }
}

impl Estimator<'_> {
    fn offset(&self, expr: &Expr) -> Option<usize> {
        // An estimate can ignore the offset between local time and UTC.
        match rutile_expr::timestamp::instant_of(expr).unwrap_or(expr) {
            Expr::Column { index, .. } => {
                (self.offset_of)(*index).filter(|offset| *offset < self.table.columns.len())
            }
            // The conversions that comparisons apply to numbers and to ENUM and SET values.
            Expr::Call(call) if call.func.name == "cast" => {
                let column = call.args.first()?;
                match (column.field_type().family(), call.field_type.family()) {
                    (Family::Int | Family::Decimal, Family::Decimal | Family::Double)
                    | (Family::Enum, Family::String) => self.offset(column),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn column(&self, offset: usize) -> Option<&ColumnStats> {
        self.stats.column(self.table, offset)
    }

    /// Encodes a constant as a key of the column, or returns `None` if its value is not known yet.
    fn key(&self, value: &Expr, offset: usize) -> Option<Vec<u8>> {
        self.column(offset)?;
        let datum = constant_value(value, self.eval)?;
        column_key(&datum, value.field_type(), &self.table.columns[offset].ty)
    }

    /// Estimates a non-range condition on one column. Returns the column's offset, the selectivity, and
    /// whether it is an equality.
    fn column_selectivity(&self, call: &Call) -> Option<(usize, f64, bool)> {
        match (call.func.name, call.args.as_slice()) {
            ("=" | "<=>", [left, right]) => {
                let (offset, value) = match (self.offset(left), self.offset(right)) {
                    (Some(offset), None) => (offset, right),
                    (None, Some(offset)) => (offset, left),
                    _ => return None,
                };
                if call.func.name == "<=>" && constant_value(value, self.eval) == Some(Datum::Null) {
                    return Some((offset, self.null_selectivity(offset), true));
                }
                Some((offset, self.equal_selectivity(offset, value), true))
            }
            ("<>" | "!=", [left, right]) => {
                let (offset, value) = match (self.offset(left), self.offset(right)) {
                    (Some(offset), None) if right.is_constant() => (offset, right),
                    (None, Some(offset)) if left.is_constant() => (offset, left),
                    _ => return None,
                };
                Some((
                    offset,
                    self.not_null_selectivity(offset) - self.equal_selectivity(offset, value),
                    false,
                ))
            }
            ("in", [value, list @ ..]) => {
                let offset = self.offset(value)?;
                if !list.iter().all(Expr::is_constant) {
                    return None;
                }
                let sum: f64 = list.iter().map(|item| self.equal_selectivity(offset, item)).sum();
                Some((offset, sum.min(self.not_null_selectivity(offset)), list.len() == 1))
            }
            ("is_null", [value]) => {
                let offset = self.offset(value)?;
                Some((offset, self.null_selectivity(offset), true))
            }
            ("like", [value, pattern, ..]) => {
                let offset = self.offset(value)?;
                Some((offset, self.like_selectivity(offset, pattern), false))
            }
            ("not", [inner]) => {
                let Expr::Call(inner) = inner else { return None };
                let (offset, selectivity, _) = self.column_selectivity(inner)?;
                let total =
                    if inner.func.name == "is_null" { 1.0 } else { self.not_null_selectivity(offset) };
                Some((offset, (total - selectivity).max(0.0), false))
            }
            _ => None,
        }
    }

    fn other_selectivity(&self, call: &Call) -> Option<f64> {
        match (call.func.name, call.args.as_slice()) {
            ("member_of" | "json_contains" | "json_overlaps", _) => Some(ELEMENT_SELECTIVITY),
            ("or", alternatives) => {
                let selectivities = alternatives
                    .iter()
                    .map(|disjunct| Conjunction::new(*self, std::slice::from_ref(disjunct)).selectivity());
                // Disjuncts on one column are usually mutually exclusive, so their selectivities add up.
                let selectivity: f64 = match self.same_column(alternatives) {
                    true => selectivities.sum(),
                    false => 1.0 - selectivities.map(|part| 1.0 - part.clamp(0.0, 1.0)).product::<f64>(),
                };
                Some(selectivity.min(1.0))
            }
            ("not", [inner]) if !matches!(inner.function_name(), Some("exists")) => {
                let selectivity = Conjunction::new(*self, std::slice::from_ref(inner)).selectivity();
                inner
                    .function_name()
                    .is_some_and(|name| matches!(name, "or" | "and" | "between"))
                    .then_some(1.0 - selectivity)
            }
            ("=", [left, right]) => {
                let (left, right) = (self.offset(left)?, self.offset(right)?);
                let ndv = self.stats.ndv(self.table, left).max(self.stats.ndv(self.table, right));
                Some(1.0 / ndv)
            }
            ("<" | "<=" | ">" | ">=", [left, right]) => {
                self.offset(left).and(self.offset(right)).map(|_| RANGE_SELECTIVITY)
            }
            _ => None,
        }
    }

    fn same_column(&self, alternatives: &[Expr]) -> bool {
        let mut columns = alternatives.iter().map(Expr::columns);
        let Some(first) = columns.next() else { return false };
        let first: std::collections::HashSet<usize> = first.into_iter().collect();
        first.len() == 1 && columns.all(|other| other.iter().all(|id| first.contains(id)))
    }

    fn null_selectivity(&self, offset: usize) -> f64 {
        match self.column(offset) {
            Some(column) => column.null_fraction,
            None if self.table.columns[offset].ty.not_null => 0.0,
            None => (super::model::PSEUDO_ROWS_PER_VALUE / self.stats.rows.max(1.0)).min(1.0),
        }
    }

    fn not_null_selectivity(&self, offset: usize) -> f64 {
        self.column(offset).map_or(1.0, |column| 1.0 - column.null_fraction)
    }

    fn equal_selectivity(&self, offset: usize, value: &Expr) -> f64 {
        let Some(column) = self.column(offset) else { return 1.0 / self.stats.ndv(self.table, offset) };
        let selectivity = match self.key(value, offset) {
            Some(key) => column.equal_fraction(&key),
            None if constant_value(value, self.eval) == Some(Datum::Null) => 0.0,
            None => column.average_fraction(),
        };
        selectivity / self.stats.growth(column)
    }

    fn range_selectivity(&self, offset: usize, low: Option<&RangeBound>, high: Option<&RangeBound>) -> f64 {
        let unknown = |end: Option<&RangeBound>| end.is_some_and(|end| end.key.is_none());
        let not_null = self.not_null_selectivity(offset);
        match (self.column(offset), unknown(low), unknown(high)) {
            (Some(column), false, false) => column.range_fraction(low, high),
            (Some(column), true, false) if high.is_some() => {
                column.range_fraction(None, high) * RANGE_SELECTIVITY
            }
            (Some(column), false, true) if low.is_some() => {
                column.range_fraction(low, None) * RANGE_SELECTIVITY
            }
            _ if low.is_some() && high.is_some() => CLOSED_RANGE_SELECTIVITY * not_null,
            _ => RANGE_SELECTIVITY * not_null,
        }
    }

    fn like_selectivity(&self, offset: usize, pattern: &Expr) -> f64 {
        let not_null = self.not_null_selectivity(offset);
        let Some(text) = constant_value(pattern, self.eval) else {
            return CLOSED_RANGE_SELECTIVITY * not_null;
        };
        let Some(text) = text.as_str() else { return 0.0 };
        let literal: String = text.chars().take_while(|c| !matches!(c, '%' | '_' | '\\')).collect();
        if literal.is_empty() {
            return if text.chars().all(|c| c == '%') { not_null } else { INNER_LIKE_SELECTIVITY * not_null };
        }
        let ty = &self.table.columns[offset].ty;
        let Some(column) = self.column(offset).filter(|_| ty.is_string()) else {
            return CLOSED_RANGE_SELECTIVITY * not_null;
        };
        if literal.len() == text.len() {
            let key = encode_key(&Datum::String(literal), ty);
            return key.map_or(CLOSED_RANGE_SELECTIVITY, |key| column.equal_fraction(&key));
        }
        let low = encode_key(&Datum::String(literal.clone()), ty);
        let high = encode_key(&Datum::String(literal + "\u{10FFFF}\u{10FFFF}"), ty);
        let end = |key| Some(RangeBound { key, inclusive: true });
        let (low, high) = (end(low), end(high));
        column.range_fraction(low.as_ref(), high.as_ref())
    }
}

/// Evaluates a constant expression that contains no parameter.
fn constant_value(expr: &Expr, eval: &EvalContext) -> Option<Datum> {
    if let Expr::Literal { value, .. } = expr {
        return Some(value.clone());
    }
    let mut has_param = false;
    expr.visit(&mut |part| {
        has_param |= matches!(part, Expr::Param { .. });
        true
    });
    if has_param || !expr.is_constant() {
        return None;
    }
    expr.eval_scalar(&eval.for_folding()).ok()
}

/// Converts a value to the column's type and encodes it as a key. Rounding is harmless for estimates.
fn column_key(value: &Datum, from: &FieldType, to: &FieldType) -> Option<Vec<u8>> {
    if value.is_null() || to.family() == Family::Json {
        return None;
    }
    let eval = EvalContext::default();
    let converted = match to.family() {
        Family::Enum => {
            let member = match assignment::to_enum(value, from, to) {
                Some(member) => member,
                None if to.tp == MysqlType::Enum => return None,
                None => 0,
            };
            Datum::UInt(member)
        }
        family if family == from.family() && !matches!(family, Family::Int | Family::Decimal) => {
            value.clone()
        }
        _ => convert::cast(&eval, value, from, to).ok()?,
    };
    encode_key(&converted, to)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::Arc;

    use rutile_expr::registry;

    use super::super::model::{Bucket, Histogram, TopValue};
    use super::*;
    use crate::system_schema;

    /// Returns a table whose first two columns are integers.
    fn table() -> TableInfo {
        let mut databases = system_schema::databases();
        let (_, tables) =
            databases.find(|(info, _)| info.name == "information_schema").expect("information_schema exists");
        let mut table = TableInfo::clone(&tables[0]);
        table.columns[0].ty = FieldType::bigint();
        table.columns[1].ty = FieldType::bigint();
        table
    }

    /// Returns statistics for 1,000,000 rows. The first column is 10% NULL, 50% the value 7, and otherwise
    /// 200 values from 0 to 1,000.
    fn sample_stats(table: &TableInfo) -> TableStats {
        let ty = FieldType::bigint();
        let key = |value: i64| encode_key(&Datum::Int(value), &ty).expect("an integer has a key");
        let bucket = |low: i64, high: i64| Bucket {
            low: Datum::Int(low),
            high: Datum::Int(high),
            low_key: key(low),
            high_key: key(high),
            fraction: 0.2,
            high_fraction: 0.002,
            ndv: 100.0,
        };
        let column = ColumnStats {
            ndv: 201.0,
            null_fraction: 0.1,
            top_n: vec![TopValue { value: Datum::Int(7), key: key(7), fraction: 0.5 }],
            histogram: Histogram { buckets: vec![bucket(0, 500), bucket(501, 1000)] },
            ..ColumnStats::default()
        };
        let columns = Arc::new(HashMap::from([(table.columns[0].id, column)]));
        let rows = 1e6;
        TableStats { rows, version: 1, analyzed_rows: rows, modified: 0.0, columns, indexes: Arc::default() }
    }

    fn call(name: &str, args: Vec<Expr>) -> Expr {
        registry::resolve(&EvalContext::default(), name, args).expect(name)
    }

    fn column(id: usize) -> Expr {
        Expr::column(id, "c", FieldType::bigint())
    }

    fn selectivity(stats: &TableStats, table: &TableInfo, filters: &[Expr]) -> f64 {
        estimate(stats, table, &|id| Some(id), filters, &EvalContext::default())
    }

    fn assert_near(actual: f64, expected: f64) {
        assert!((actual - expected).abs() <= expected * 0.1 + 1e-9, "{actual} is not {expected}");
    }

    #[test]
    fn equality_uses_value_frequencies() {
        let table = table();
        let stats = sample_stats(&table);
        let equal = |value: i64| call("=", vec![column(0), Expr::int(value)]);
        assert_near(selectivity(&stats, &table, &[equal(7)]), 0.5);
        assert_near(selectivity(&stats, &table, &[equal(500)]), 0.002);
        assert_near(selectivity(&stats, &table, &[equal(3)]), 0.002);
        assert_near(selectivity(&stats, &table, &[call("or", vec![equal(7), equal(500)])]), 0.502);
        assert_near(
            selectivity(&stats, &table, &[call("in", vec![column(0), Expr::int(7), Expr::int(8)])]),
            0.502,
        );
        assert_near(selectivity(&stats, &table, &[call("is_null", vec![column(0)])]), 0.1);
        // A parameter is treated as an average value.
        let param = Expr::Param { index: 0, field_type: FieldType::bigint() };
        assert_near(selectivity(&stats, &table, &[call("=", vec![column(0), param])]), 0.9 / 201.0);
    }

    #[test]
    fn range_uses_both_bounds() {
        let table = table();
        let stats = sample_stats(&table);
        let compare = |op: &str, value: i64| call(op, vec![column(0), Expr::int(value)]);
        assert_near(selectivity(&stats, &table, &[compare(">", 500)]), 0.2);
        assert_near(selectivity(&stats, &table, &[compare(">=", 0), compare("<=", 1000)]), 0.9);
        assert_near(selectivity(&stats, &table, &[compare(">", 600), compare("<", 700)]), 0.04);
        let between = call("between", vec![column(0), Expr::int(600), Expr::int(700)]);
        assert_near(selectivity(&stats, &table, &[between]), 0.041);
        // A range beyond all values is estimated at no more than one row.
        assert!(selectivity(&stats, &table, &[compare(">", 5000)]) <= 1e-6);
    }

    #[test]
    fn current_time_comes_from_the_statement() {
        let table = table();
        let stats = sample_stats(&table);
        let filters = [call(">", vec![column(0), call("unix_timestamp", Vec::new())])];
        let eval = EvalContext { now_micros: 500_000_000, ..EvalContext::default() };
        assert_near(estimate(&stats, &table, &|id| Some(id), &filters, &eval), 0.2);
    }

    #[test]
    fn conjunction_is_more_selective_than_each_column() {
        let table = table();
        let stats = sample_stats(&table);
        let first = call("=", vec![column(0), Expr::int(500)]);
        let second = call("=", vec![column(1), Expr::int(1)]);
        let (single, both) = (
            selectivity(&stats, &table, std::slice::from_ref(&second)),
            selectivity(&stats, &table, &[first, second]),
        );
        assert!(both < single && both < 0.002 && both > single * 0.002, "{both} of {single}");
    }

    #[test]
    fn pseudo_statistics_use_default_selectivities() {
        let table = table();
        let stats = TableStats::pseudo(None);
        assert_near(selectivity(&stats, &table, &[call("=", vec![column(0), Expr::int(1)])]), 0.001);
        assert_near(selectivity(&stats, &table, &[call(">", vec![column(0), Expr::int(1)])]), 1.0 / 3.0);
        assert_near(selectivity(&stats, &table, &[Expr::int(0)]), 0.5 / 10_000.0);
    }
}
