//! Selectivity estimation: the fraction of a table's rows that pass its filters.
//!
//! Conditions on one column are combined, for example into a range. Different columns are combined with
//! exponential backoff, because columns are rarely independent: the most selective counts fully, the next by
//! its square root, and so on. Conditions on the leading columns of an index are estimated together, from the
//! statistics of that index.
//!
//! Parameters have the values of the execution that is being planned. A value that is unknown at plan time,
//! such as the result of a subquery, is treated as an average value of its column.

use std::cell::OnceCell;

use rutile_expr::convert::assignment;
use rutile_expr::{Call, EvalContext, Expr, convert};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, MysqlType};

use super::histogram::{NULL_KEY, RangeBound};
use super::model::{ColumnStats, IndexStats, TableStats, encode_key};
use crate::model::{IndexInfo, TableInfo};
use crate::table::index_kind::spatial::Proximity;

/// Selectivity of a condition that cannot be estimated.
const UNKNOWN_SELECTIVITY: f64 = 0.8;
/// Selectivity of a comparison with an unknown value.
const RANGE_SELECTIVITY: f64 = 1.0 / 3.0;
/// Selectivity of a range with two bounds on a column without statistics.
const CLOSED_RANGE_SELECTIVITY: f64 = 1.0 / 40.0;
/// Selectivity of a range between two values that are not known yet, such as those of an outer row.
const CORRELATED_RANGE_SELECTIVITY: f64 = 0.001;
/// Selectivity of a JSON array membership test.
const ELEMENT_SELECTIVITY: f64 = 0.01;
/// The number of rows in a small spatial window, relative to the square root of the table's row count.
const SMALL_WINDOW_FACTOR: f64 = 0.25;
/// Selectivity of `LIKE '%x%'`.
const INNER_LIKE_SELECTIVITY: f64 = 0.1;
/// Minimum estimated row count, because statistics can never prove that no row matches.
const ROWS_MIN: f64 = 0.5;
/// Maximum number of factors that are multiplied. Further conditions are assumed to be implied by these.
const FACTORS_MAX: usize = 4;
/// Maximum number of combinations of values that are searched in the quantiles of an index.
const COMBINATIONS_MAX: usize = 64;
/// Number of quantiles in a range from which their count is a better estimate than the columns' histograms.
const RANGE_QUANTILES_MIN: usize = 3;
/// Number of values of a longer list from which the whole list is estimated.
const LIST_VALUES_MAX: usize = 64;
/// A gap between matching rows that is this many times the average is not put down to chance.
const CHANCE_GAP_FACTOR: f64 = 4.0;
/// Maximum number of disjuncts of an OR that is evaluated on the sampled rows.
const SAMPLED_DISJUNCTS_MAX: usize = 16;

/// The rows that an estimate counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Counted {
    /// The rows that pass the filters.
    Matching,
    /// The rows in the key ranges that are derived from the filters. Other parts of the filters exclude no
    /// row.
    InRanges,
}

/// Estimates the fraction of rows that pass all `filters`. `offset_of` maps a column id to its offset in the
/// table. Parameters and constants such as `NOW()` take their values from `eval`.
pub fn estimate(
    stats: &TableStats,
    table: &TableInfo,
    offset_of: &dyn Fn(usize) -> Option<usize>,
    filters: &[Expr],
    eval: &EvalContext,
) -> f64 {
    Estimator::new(stats, table, offset_of, eval).fraction(filters, Counted::Matching)
}

/// Estimates conditions on one table; see [`estimate`].
pub struct Estimator<'a> {
    stats: &'a TableStats,
    table: &'a TableInfo,
    offset_of: &'a dyn Fn(usize) -> Option<usize>,
    eval: &'a EvalContext,
    /// The context in which constants are converted to the types of columns.
    scratch: OnceCell<EvalContext>,
}

impl<'a> Estimator<'a> {
    /// Creates an estimator with the arguments of [`estimate`].
    pub fn new(
        stats: &'a TableStats,
        table: &'a TableInfo,
        offset_of: &'a dyn Fn(usize) -> Option<usize>,
        eval: &'a EvalContext,
    ) -> Self {
        Estimator { stats, table, offset_of, eval, scratch: OnceCell::new() }
    }

    /// Estimates the fraction of rows in the key ranges that are derived from `filters`. Only the columns of
    /// those ranges may have an offset.
    pub fn range_fraction<'e>(&self, filters: impl IntoIterator<Item = &'e Expr>) -> f64 {
        self.fraction(filters, Counted::InRanges)
    }

    fn fraction<'e>(&self, filters: impl IntoIterator<Item = &'e Expr>, counted: Counted) -> f64 {
        let selectivity = Conjunction::new(self, filters, counted).selectivity();
        selectivity.max(ROWS_MIN / self.stats.rows.max(1.0)).min(1.0)
    }

    /// Estimates the part of a scan that is read in vain because the rows that pass `filters` are
    /// concentrated further on, or missing. Returns 0 if they are spread evenly, and `None` if the sampled
    /// rows cannot tell.
    ///
    /// The scan reads the rows that pass `range_filters`, of which one in `rows_per_match` passes `filters`.
    /// It is ordered by the column at `order`, then by the handle.
    pub fn fraction_before_matches<'e>(
        &self,
        range_filters: impl IntoIterator<Item = &'e Expr>,
        filters: &[Expr],
        rows_per_match: f64,
        order: Option<usize>,
        desc: bool,
    ) -> Option<f64> {
        let in_range = Conjunction::new(self, range_filters, Counted::InRanges);
        let matching = Conjunction::new(self, filters, Counted::Matching);
        let sampled = self.stats.columns.values().map(|column| column.rows.len()).max()?;
        let mut rows: Vec<usize> = (0..sampled).filter(|row| in_range.may_match(*row)).collect();
        let chance_gap = CHANCE_GAP_FACTOR * rows_per_match;
        if rows.len() as f64 <= chance_gap {
            return None;
        }
        if let Some(offset) = order {
            let column = self.column(offset)?;
            rows.sort_by_key(|row| column.rows.get(*row).map(|(_, key)| key));
        }
        if desc {
            rows.reverse();
        }
        let disjunctions: Vec<Vec<Conjunction<'_>>> = filters
            .iter()
            .filter(|filter| {
                filter.function_name() == Some("or") && filter.args().len() <= SAMPLED_DISJUNCTS_MAX
            })
            .map(|or| {
                or.args().iter().map(|part| Conjunction::new(self, [part], Counted::Matching)).collect()
            })
            .collect();
        let may_match = |row: usize| {
            matching.may_match(row)
                && disjunctions.iter().all(|parts| parts.iter().any(|part| part.may_match(row)))
        };
        let skipped = rows.iter().take_while(|row| !may_match(**row)).count() as f64;
        Some(if skipped > chance_gap { skipped / rows.len() as f64 } else { 0.0 })
    }
}

/// The estimate for the equalities, lists, NULL tests and patterns on one column.
struct ValueSet {
    selectivity: f64,
    /// The keys of the values that an equality, list or NULL test allows, each `None` if it is not known.
    /// Empty for other conditions.
    keys: Vec<Option<Vec<u8>>>,
    /// The known keys that a negated condition rules out.
    excluded: Vec<Vec<u8>>,
}

impl ValueSet {
    fn unlisted(selectivity: f64) -> ValueSet {
        ValueSet::listed(selectivity.max(0.0), Vec::new())
    }

    fn listed(selectivity: f64, keys: Vec<Option<Vec<u8>>>) -> ValueSet {
        ValueSet { selectivity, keys, excluded: Vec::new() }
    }

    /// Returns the set of the values that this one does not list, which has the given selectivity.
    fn complement(self, selectivity: f64) -> ValueSet {
        ValueSet { excluded: self.keys.into_iter().flatten().collect(), ..ValueSet::unlisted(selectivity) }
    }

    /// Returns whether the value with this key may be in the set.
    fn admits(&self, key: &[u8]) -> bool {
        let is_listed = |listed: &Option<Vec<u8>>| listed.as_deref().is_none_or(|listed| listed == key);
        (self.keys.is_empty() || self.keys.iter().any(is_listed))
            && self.excluded.iter().all(|excluded| excluded != key)
    }

    /// Returns the more selective of two sets on one column. It is empty if they contradict each other.
    fn intersect(self, other: ValueSet) -> ValueSet {
        let rules_out = |set: &ValueSet, listed: &ValueSet| {
            let is_rejected = |key: &Option<Vec<u8>>| key.as_deref().is_some_and(|key| !set.admits(key));
            !listed.keys.is_empty() && listed.keys.iter().all(is_rejected)
        };
        if rules_out(&self, &other) || rules_out(&other, &self) {
            return ValueSet::unlisted(0.0);
        }
        if other.selectivity < self.selectivity { other } else { self }
    }
}

/// The conditions on one column.
#[derive(Default)]
struct ColumnConditions {
    offset: usize,
    low: Option<RangeBound>,
    high: Option<RangeBound>,
    /// Whether the value of any bound is known at plan time.
    has_known_bound: bool,
    /// The most selective of the column's other conditions.
    values: Option<ValueSet>,
}

struct Conjunction<'a> {
    estimator: &'a Estimator<'a>,
    counted: Counted,
    columns: Vec<ColumnConditions>,
    other_selectivities: Vec<f64>,
    /// Number of conditions that cannot be estimated.
    unknown: i32,
}

impl<'a> Conjunction<'a> {
    fn new<'e>(
        estimator: &'a Estimator<'a>,
        filters: impl IntoIterator<Item = &'e Expr>,
        counted: Counted,
    ) -> Self {
        let columns = Vec::new();
        let other_selectivities = Vec::new();
        let mut conjunction = Conjunction { estimator, counted, columns, other_selectivities, unknown: 0 };
        filters.into_iter().for_each(|filter| conjunction.add(filter));
        conjunction
    }

    /// Returns whether a sampled row satisfies the lists, negated lists and ranges among the conditions.
    fn may_match(&self, row: usize) -> bool {
        self.columns.iter().all(|conditions| {
            let sampled = self.estimator.column(conditions.offset).and_then(|column| column.rows.get(row));
            sampled.is_none_or(|(_, key)| conditions.admits(key))
        })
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
        match filter {
            Expr::Call(call) if matches!(call.func.name, "and" | "is_true") => {
                return call.args.iter().for_each(|part| self.add(part));
            }
            Expr::Call(call) if self.add_range(call) => return,
            _ => {}
        }
        if let Some((offset, values)) = self.estimator.value_set(filter, self.counted) {
            let column = self.column(offset);
            column.values = Some(match column.values.take() {
                Some(current) => current.intersect(values),
                None => values,
            });
        } else if let Some(selectivity) = self.estimator.other_selectivity(filter, self.counted) {
            self.other_selectivities.push(selectivity);
        } else if self.counted == Counted::Matching {
            self.unknown += 1;
        }
    }

    /// Adds a range comparison, BETWEEN, or LIKE with a known prefix. Returns false if `call` is none of
    /// these.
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
                column.has_known_bound |= end.key.is_some() || estimator.eval.peek(value).is_some();
                if is_low {
                    keep_tighter(&mut column.low, end, true)
                } else {
                    keep_tighter(&mut column.high, end, false)
                }
                true
            }
            ("like", [value, pattern, ..]) => {
                let Some(offset) = estimator.offset(value) else { return false };
                let Some((low, high)) = estimator.like_range(offset, pattern) else { return false };
                let column = self.column(offset);
                column.has_known_bound = true;
                keep_tighter(&mut column.low, low, true);
                keep_tighter(&mut column.high, high, false);
                true
            }
            ("between", [value, low, high]) if low.is_constant() && high.is_constant() => {
                let Some(offset) = estimator.offset(value) else { return false };
                let is_known = estimator.eval.peek(low).is_some();
                let low = RangeBound { key: estimator.key(low, offset), inclusive: true };
                let high = RangeBound { key: estimator.key(high, offset), inclusive: true };
                let column = self.column(offset);
                column.has_known_bound |= is_known;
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

    /// If there are conditions on several leading columns of an index, removes those columns and returns
    /// their joint selectivity.
    fn index_selectivity(&mut self) -> Option<f64> {
        if self.columns.len() < 2 {
            return None;
        }
        let estimator = self.estimator;
        let prefixes = estimator.table.indexes.iter().filter_map(|index| {
            let stats = estimator.stats.indexes.get(&index.id)?;
            let mut columns = Vec::new();
            for offset in index.leading_columns() {
                let Some(column) = self.columns.iter().find(|column| column.offset == offset) else {
                    break;
                };
                if !column.keys().is_empty() || column.is_range() {
                    columns.push(column);
                }
                if column.keys().is_empty() {
                    break;
                }
            }
            (columns.len() > 1).then_some((index, stats, columns))
        });
        let (index, stats, columns) = prefixes.max_by_key(|(_, _, columns)| columns.len())?;
        let selectivity = estimator.prefix_selectivity(index, stats, &columns)?;
        let parts = &index.columns[..columns.len()];
        self.columns.retain(|column| parts.iter().all(|part| part.offset != column.offset));
        Some(selectivity)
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
    fn estimate(&self, estimator: &Estimator<'_>) -> f64 {
        let range = match (&self.low, &self.high) {
            (None, None) => 1.0,
            (Some(_), Some(_)) if !self.has_known_bound => CORRELATED_RANGE_SELECTIVITY,
            (low, high) => estimator.range_selectivity(self.offset, low.as_ref(), high.as_ref()),
        };
        self.values.as_ref().map_or(range, |values| values.selectivity.min(range))
    }

    fn keys(&self) -> &[Option<Vec<u8>>] {
        self.values.as_ref().map_or(&[], |values| &values.keys)
    }

    fn admits(&self, key: &[u8]) -> bool {
        self.values.as_ref().is_none_or(|values| values.selectivity > 0.0 && values.admits(key))
            && !(self.is_range() && key == NULL_KEY)
            && self.low.as_ref().is_none_or(|low| low.admits_above(key))
            && self.high.as_ref().is_none_or(|high| high.admits_below(key))
    }

    fn is_range(&self) -> bool {
        self.low.is_some() || self.high.is_some()
    }
}

/// Returns every combination of one key of each column, unless a key is unknown or there are too many.
fn combinations<'c>(columns: &[&'c ColumnConditions]) -> Option<Vec<Vec<&'c [u8]>>> {
    let mut combinations: Vec<Vec<&[u8]>> = vec![Vec::new()];
    for column in columns {
        if combinations.len() * column.keys().len() > COMBINATIONS_MAX {
            return None;
        }
        let mut longer = Vec::new();
        for key in column.keys() {
            let key = key.as_deref()?;
            longer.extend(combinations.iter().map(|prefix| [prefix.as_slice(), &[key]].concat()));
        }
        combinations = longer;
    }
    Some(combinations)
}

impl Estimator<'_> {
    /// Estimates conditions on the leading columns of an index: lists of values, possibly followed by a
    /// range.
    fn prefix_selectivity(
        &self,
        index: &IndexInfo,
        stats: &IndexStats,
        columns: &[&ColumnConditions],
    ) -> Option<f64> {
        let (listed, range) = match columns.split_last()? {
            (last, listed) if last.keys().is_empty() => (listed, Some(*last)),
            _ => (columns, None),
        };
        let average = 1.0 / self.stats.prefix_ndv(index, listed.len())?;
        // A value that is more frequent than average is also more frequent in combinations.
        let mut scaled = average;
        let mut least = 1.0f64;
        for column in listed {
            let selectivity = column.estimate(self);
            scaled *= selectivity * self.stats.ndv(self.table, column.offset);
            least = least.min(selectivity);
        }
        let of_range = range.map_or(1.0, |range| range.estimate(self));
        let has_quantiles = stats.quantiles.first().is_some_and(|first| first.keys.len() >= columns.len());
        let Some(combinations) = combinations(listed).filter(|_| has_quantiles) else {
            return Some(scaled.min(least) * of_range);
        };
        let step = 1.0 / stats.quantiles.len() as f64;
        let modified = self.stats.modified_fraction();
        let each = scaled.min(least) / combinations.len() as f64;
        let is_unknown = |bound: &Option<RangeBound>| bound.as_ref().is_some_and(|bound| bound.key.is_none());
        let estimate = |keys: &Vec<&[u8]>| {
            let equal = match stats.quantiles_with(keys).first().map(|first| first.fractions[keys.len() - 1])
            {
                Some(fraction) if fraction > 0.0 => f64::from(fraction) / self.stats.growth(1.0 / average),
                // A new leading value, such as a new tenant, may account for all modified rows.
                _ if self.column(listed[0].offset).is_some_and(|column| column.is_unseen(keys[0])) => {
                    each.max(average.min(modified))
                }
                _ => each.min(step),
            };
            let Some(range) = range.filter(|range| !is_unknown(&range.low) && !is_unknown(&range.high))
            else {
                return equal * of_range;
            };
            let count = stats.count_between(keys, range.low.as_ref(), range.high.as_ref());
            let counted = count as f64 * step;
            let estimate = if count >= RANGE_QUANTILES_MIN {
                counted
            } else {
                (equal * of_range).clamp(counted / 2.0, counted + step + modified * equal)
            };
            estimate.min(equal).min(of_range)
        };
        Some(combinations.iter().map(estimate).sum())
    }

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
        self.column_key(self.eval.peek(value)?, value.field_type(), offset)
    }

    /// Converts a value to the column's type and encodes it as a key. Rounding is harmless for estimates.
    fn column_key(&self, value: Datum, from: &FieldType, offset: usize) -> Option<Vec<u8>> {
        let to = &self.table.columns[offset].ty;
        let converted = match (to.family(), value) {
            (Family::Json, _) | (_, Datum::Null) => return None,
            (Family::Int, Datum::Int(number)) => Datum::Int(if to.unsigned { number.max(0) } else { number }),
            (Family::Int, Datum::UInt(number)) => {
                Datum::UInt(if to.unsigned { number } else { number.min(i64::MAX as u64) })
            }
            (Family::Enum, value) => match assignment::to_enum(&value, from, to) {
                Some(member) => Datum::UInt(member),
                None => Datum::UInt(if to.tp == MysqlType::Enum { u64::MAX } else { 0 }),
            },
            (family, value) if family == from.family() && family != Family::Decimal => value,
            (_, value) => {
                convert::cast(self.scratch.get_or_init(EvalContext::default), &value, from, to).ok()?
            }
        };
        encode_key(&converted, to)
    }

    /// Estimates a condition on one column that is not a range. Also returns the column's offset.
    fn value_set(&self, filter: &Expr, counted: Counted) -> Option<(usize, ValueSet)> {
        let compared = |left: &Expr, right: &Expr| match (self.offset(left), self.offset(right)) {
            (Some(offset), None) => Some((offset, 1)),
            (None, Some(offset)) => Some((offset, 0)),
            _ => None,
        };
        let nulls = |offset: usize| {
            let keys = vec![Some(NULL_KEY.to_vec())];
            Some((offset, ValueSet::listed(self.null_selectivity(offset), keys)))
        };
        let others = |offset: usize, values: ValueSet| {
            let selectivity = self.not_null_selectivity(offset) - values.selectivity;
            Some((offset, values.complement(selectivity)))
        };
        // An integer that is used as a condition is compared with zero.
        let flag = |expr: &Expr| {
            let is_integer = |offset: &usize| self.table.columns[*offset].ty.family() == Family::Int;
            let offset =
                self.offset(expr).filter(|offset| is_integer(offset) && self.column(*offset).is_some())?;
            Some((offset, self.equal_set(offset, &[Expr::int(0)])))
        };
        let Expr::Call(call) = filter else {
            return flag(filter).and_then(|(offset, zero)| others(offset, zero));
        };
        match (call.func.name, call.args.as_slice()) {
            (name @ ("=" | "<=>" | "<>" | "!="), [left, right]) => {
                let (offset, position) = compared(left, right)?;
                let value = &call.args[position..=position];
                match name {
                    "<>" | "!=" if !value[0].is_constant() => None,
                    "<>" | "!=" => others(offset, self.equal_set(offset, value)),
                    _ if counted == Counted::InRanges && !value[0].is_constant() => None,
                    "<=>" if self.eval.peek(&value[0]) == Some(Datum::Null) => nulls(offset),
                    _ => Some((offset, self.equal_set(offset, value))),
                }
            }
            ("in", [value, list @ ..]) => {
                let offset = self.offset(value)?;
                list.iter().all(Expr::is_constant).then(|| (offset, self.equal_set(offset, list)))
            }
            ("is_null", [value]) => nulls(self.offset(value)?),
            ("like", [value, pattern, ..]) => {
                let offset = self.offset(value)?;
                Some((offset, ValueSet::unlisted(self.like_selectivity(offset, pattern, counted))))
            }
            ("not" | "is_false", [inner @ Expr::Column { .. }]) => flag(inner),
            ("not" | "is_false", [inner]) => {
                let (offset, values) = self.value_set(inner, Counted::Matching)?;
                match inner.function_name() {
                    Some("is_null" | "<=>") => {
                        let selectivity = 1.0 - values.selectivity;
                        Some((offset, values.complement(selectivity)))
                    }
                    Some("like") if counted == Counted::InRanges => None,
                    _ => others(offset, values),
                }
            }
            _ => None,
        }
    }

    fn other_selectivity(&self, filter: &Expr, counted: Counted) -> Option<f64> {
        if let Some(value) = self.eval.peek(filter) {
            return Some(f64::from(!is_false(&value)));
        }
        let Expr::Call(call) = filter else { return None };
        if let Some((column, proximity)) = Proximity::of(call) {
            return Some(self.spatial_selectivity(self.offset(column)?, &proximity));
        }
        match (call.func.name, call.args.as_slice()) {
            ("member_of" | "json_contains" | "json_overlaps", _) => Some(ELEMENT_SELECTIVITY),
            ("or", alternatives) => {
                let selectivities = alternatives
                    .iter()
                    .map(|disjunct| Conjunction::new(self, [disjunct], counted).selectivity());
                // Disjuncts on one column are usually mutually exclusive, so their selectivities add up.
                let selectivity: f64 = if self.same_column(alternatives) {
                    selectivities.sum()
                } else {
                    1.0 - selectivities.map(|part| 1.0 - part.clamp(0.0, 1.0)).product::<f64>()
                };
                Some(selectivity.min(1.0))
            }
            ("not", [inner]) => {
                let is_range = matches!(inner.function_name()?, "<" | "<=" | ">" | ">=")
                    && inner
                        .args()
                        .iter()
                        .filter_map(|arg| self.offset(arg))
                        .any(|o| self.column(o).is_some());
                let is_estimated = is_range || matches!(inner.function_name()?, "or" | "and" | "between");
                is_estimated.then(|| 1.0 - Conjunction::new(self, [inner], Counted::Matching).selectivity())
            }
            _ if counted == Counted::InRanges => None,
            ("=", [left, right]) => {
                let left = self.offset(left)?;
                let right = self.offset(right)?;
                let ndv = self.stats.ndv(self.table, left).max(self.stats.ndv(self.table, right));
                Some(1.0 / ndv)
            }
            ("<" | "<=" | ">" | ">=", [left, right]) => {
                self.offset(left).and(self.offset(right)).map(|_| RANGE_SELECTIVITY)
            }
            _ => None,
        }
    }

    /// Estimates a spatial condition from the sampled rows in its window. A window that holds too few of
    /// them, or is not known yet, is assumed to be small.
    fn spatial_selectivity(&self, offset: usize, proximity: &Proximity) -> f64 {
        let small = SMALL_WINDOW_FACTOR / self.stats.rows.max(1.0).sqrt();
        let rows = self.column(offset).map_or(&[][..], |column| &column.rows[..]);
        let peek = |operand: &Expr| Ok(self.eval.peek(operand).unwrap_or_default());
        let Ok(Some(window)) = proximity.window(self.eval, peek) else { return small };
        match rows
            .iter()
            .filter_map(|(point, _)| point.as_bytes())
            .filter(|point| window.admits_point(point))
            .count()
        {
            0 | 1 => small,
            inside => inside as f64 / rows.len() as f64,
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
            Some(_) if self.table.columns[offset].ty.not_null => 0.0,
            Some(column) => column.null_fraction.max(self.stats.unseen_fraction(column)),
            None if self.table.columns[offset].ty.not_null => 0.0,
            None => (super::model::PSEUDO_ROWS_PER_VALUE / self.stats.rows.max(1.0)).min(1.0),
        }
    }

    fn not_null_selectivity(&self, offset: usize) -> f64 {
        let not_null =
            |column: &ColumnStats| (1.0 - column.null_fraction).max(self.stats.unseen_fraction(column));
        self.column(offset).map_or(1.0, not_null)
    }

    /// Estimates the condition that a column equals one of `values`.
    fn equal_set(&self, offset: usize, values: &[Expr]) -> ValueSet {
        // The plan cache pads lists by repeating their last value.
        let last = values.last().filter(|_| values.len() > 1).and_then(|last| self.eval.peek(last));
        let repeats =
            values.iter().rev().skip(1).take_while(|value| last.is_some() && self.eval.peek(value) == last);
        let values = &values[..values.len() - repeats.count()];
        let Some(column) = self.column(offset) else {
            let selectivity = (values.len() as f64 / self.stats.ndv(self.table, offset)).min(1.0);
            return ValueSet::unlisted(selectivity);
        };
        let step = values.len().div_ceil(LIST_VALUES_MAX).max(1);
        let mut keys = Vec::new();
        for expr in values.iter().step_by(step) {
            match self.eval.peek(expr) {
                Some(Datum::Null) => {}
                value => keys.push(value.and_then(|value| self.column_key(value, expr.field_type(), offset))),
            }
        }
        keys.sort_unstable();
        keys.dedup_by(|a, b| a.is_some() && a == b);
        let growth = self.stats.growth(column.ndv);
        let unseen = self.stats.unseen_fraction(column);
        let fraction = |key: &Option<Vec<u8>>| match key {
            Some(key) => column.equal_fraction(key).max(unseen) / growth,
            None => column.average_fraction() / growth,
        };
        let scale = values.len() as f64 / values.len().div_ceil(step).max(1) as f64;
        let sum = scale * keys.iter().map(fraction).sum::<f64>();
        if step > 1 {
            keys = vec![None];
        }
        ValueSet::listed(sum.min(self.not_null_selectivity(offset)), keys)
    }

    fn range_selectivity(&self, offset: usize, low: Option<&RangeBound>, high: Option<&RangeBound>) -> f64 {
        let unknown = |end: Option<&RangeBound>| end.is_some_and(|end| end.key.is_none());
        let not_null = self.not_null_selectivity(offset);
        match (self.column(offset), unknown(low), unknown(high)) {
            (Some(column), false, false) => {
                // New rows continue a column that ascends with the table, and are spread over any other.
                let growth = (self.stats.rows / self.stats.analyzed_rows.max(1.0) - 1.0).max(0.0);
                let analyzed = column.range_fraction(low, high);
                let ascends = column.correlation.max(0.0).powi(2);
                let fraction = column.extension_between(growth, low, high).map_or(analyzed, |extension| {
                    (analyzed + ascends * extension * not_null) / (1.0 + ascends * growth)
                });
                fraction.max(self.stats.unseen_fraction(column))
            }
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

    /// Returns the range of the literal prefix of a LIKE pattern, if it has one and the column has
    /// statistics.
    fn like_range(&self, offset: usize, pattern: &Expr) -> Option<(RangeBound, RangeBound)> {
        let ty = &self.table.columns[offset].ty;
        self.column(offset).filter(|_| ty.is_string())?;
        let pattern = self.eval.peek(pattern)?;
        let mut prefix = String::new();
        let mut chars = pattern.as_str()?.chars();
        let mut end = "";
        while let Some(next) = chars.next() {
            match next {
                '%' | '_' => {
                    end = "\u{10FFFF}\u{10FFFF}";
                    break;
                }
                '\\' => prefix.push(chars.next().unwrap_or(next)),
                _ => prefix.push(next),
            }
        }
        if prefix.is_empty() {
            return None;
        }
        let bound = |text: String| RangeBound { key: encode_key(&Datum::String(text), ty), inclusive: true };
        Some((bound(prefix.clone()), bound(prefix + end)))
    }

    fn like_selectivity(&self, offset: usize, pattern: &Expr, counted: Counted) -> f64 {
        if let Some((low, high)) = self.like_range(offset, pattern) {
            return self.range_selectivity(offset, Some(&low), Some(&high));
        }
        let selectivity = match self.eval.peek(pattern).as_ref().map(Datum::as_bytes) {
            Some(None) => 0.0,
            Some(Some(text @ [b'%' | b'_', ..])) => {
                let is_all = counted == Counted::InRanges || text.iter().all(|byte| *byte == b'%');
                if is_all { 1.0 } else { INNER_LIKE_SELECTIVITY }
            }
            _ => CLOSED_RANGE_SELECTIVITY,
        };
        selectivity * self.not_null_selectivity(offset)
    }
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
        // A parameter without a value is treated as an average value.
        let param = Expr::param(0, FieldType::bigint());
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
        // A range beyond all values has the rows that the sample may have missed.
        assert_near(selectivity(&stats, &table, &[compare(">", 5000)]), 5e-6);
    }

    #[test]
    fn new_rows_continue_an_ascending_column() {
        let table = table();
        let mut stats = sample_stats(&table).scaled(1.5e6, 0.5e6);
        let beyond = [call(">", vec![column(0), Expr::int(1200)])];
        assert!(selectivity(&stats, &table, &beyond) < 0.002);
        Arc::make_mut(&mut stats.columns).values_mut().for_each(|column| column.correlation = 1.0);
        assert_near(selectivity(&stats, &table, &beyond), 0.18);
    }

    #[test]
    fn parameters_have_the_values_of_the_execution() {
        let table = table();
        let stats = sample_stats(&table);
        let filters = [call("=", vec![column(0), Expr::param(0, FieldType::bigint())])];
        let eval = EvalContext { params: vec![Datum::Int(7)], ..EvalContext::default() };
        assert_near(estimate(&stats, &table, &|id| Some(id), &filters, &eval), 0.5);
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
        let single = selectivity(&stats, &table, std::slice::from_ref(&second));
        let both = selectivity(&stats, &table, &[first, second]);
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
