//! Builds key ranges from access conditions and the current parameter values.
//!
//! A condition on one key column becomes a set of intervals over the column's memcomparable encoding, and
//! sets are intersected and unioned as bytes. Points on the leading columns become key prefixes, to which the
//! last column's intervals are appended.

mod position;
mod spatial;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use rutile_base::checkpoint::checkpoint;
use rutile_expr::func::string::like::Pattern;
use rutile_expr::{EvalContext, Expr, ValueCharge};
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_types::field_type::Family;
use rutile_types::index_key::{self, KeyPart};
use rutile_types::{Datum, FieldType};

pub use self::position::point_value;
use self::position::{ValuePosition, locate_value};
pub(crate) use self::spatial::SpatialSearch;
use super::partitions;
use crate::operator::scan::io_counts;
use crate::partition_use;
use rutile_error::{Error, Result};
use rutile_planner::plan::physical::TableAccess;
use rutile_planner::plan::range::{AccessConditions, RangeExpr, RangeOp};
use rutile_schema::model::{ColumnId, HandleKind, IndexColumnInfo, IndexInfo, TableInfo};
use rutile_schema::table::index::{encode_value, index_prefix, key_part};
use rutile_schema::table::row::{Handle, row_prefix, with_table_id};

/// Returns the row key ranges that conditions on the handle select. Within each partition they are sorted and
/// disjoint.
///
/// # Errors
///
/// Fails if a condition's value cannot be evaluated or encoded.
pub fn for_table(
    access: &TableAccess,
    conditions: &AccessConditions,
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    let ranges = for_table_uncounted(access, conditions, eval)?;
    io_counts::count_ranges(io_counts::target(&access.table, None), conditions, ranges.len(), eval);
    Ok(ranges)
}

/// Like [`for_table`], for a caller that does not read the ranges. They are not counted as searches.
///
/// # Errors
///
/// Fails as [`for_table`] does.
pub fn for_table_uncounted(
    access: &TableAccess,
    conditions: &AccessConditions,
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    let table = &access.table;
    let parts = handle_parts(table);
    let first = match table.handle {
        HandleKind::Int { offset } => Some(offset),
        _ => parts.first().and_then(|part| part.info).map(|info| info.offset),
    };
    let prefix = row_prefix(table.id);
    let prefix_len = prefix.len();
    let ranges = ranges(prefix, &parts, conditions, eval)?;
    in_partitions(access, ranges, (first.zip(parts.into_iter().next()), prefix_len), eval)
}

/// Returns the index key ranges that the conditions select.
///
/// # Errors
///
/// Fails if a condition's value cannot be evaluated or encoded.
pub fn for_index(
    access: &TableAccess,
    index: &IndexInfo,
    conditions: &AccessConditions,
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    Ok(search_index(access, index, conditions, eval)?.0)
}

/// Like [`for_index`], but also returns the search in a SPATIAL index, which can filter the entries.
///
/// # Errors
///
/// Fails as [`for_index`] does.
pub(crate) fn search_index(
    access: &TableAccess,
    index: &IndexInfo,
    conditions: &AccessConditions,
    eval: &EvalContext,
) -> Result<(VecDeque<KeyRange>, Option<SpatialSearch>)> {
    let table = &access.table;
    let prefix = index_prefix(table, index);
    let parts = entry_parts(table, index);
    let prefix_len = prefix.len();
    let spatial = SpatialSearch::new(access, index, conditions, eval)?;
    let ranges = match &spatial {
        Some(search) => search.ranges(&prefix, &table.columns[index.columns[0].offset]),
        None => ranges(prefix, &parts, conditions, eval)?,
    };
    io_counts::count_ranges(io_counts::target(table, Some(index)), conditions, ranges.len(), eval);
    let first = index.leading_columns().next().zip(parts.into_iter().next());
    Ok((in_partitions(access, ranges, (first, prefix_len), eval)?, spatial))
}

/// Repeats the ranges for each partition to read. A range whose first column determines the partition is used
/// only there. `prefix_len` is the length of the table's or index's key prefix.
fn in_partitions(
    access: &TableAccess,
    ranges: VecDeque<KeyRange>,
    (first, prefix_len): (Option<(usize, RangeColumn<'_>)>, usize),
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    let Some(pruning) = &access.partitions else { return Ok(ranges) };
    let indexes = partitions::prune(pruning, &access.table, eval)?;
    let mut candidates = Vec::new();
    if let Some((offset, part)) = first.filter(|_| indexes.len() > 1 && ranges.len() > 1) {
        for range in &ranges {
            let value = part.only_value(range, prefix_len);
            candidates.push(
                value
                    .map(|value| partitions::candidates_for(pruning, &access.table, offset, value))
                    .transpose()?,
            );
        }
    }
    let mut partition_ranges = VecDeque::with_capacity(ranges.len());
    for (position, index) in indexes.into_iter().enumerate() {
        let id = access
            .table
            .partitioning
            .as_ref()
            .map_or(access.table.id, |partitioning| partitioning.at(index).id);
        partition_use::note(&access.table, id, position, eval);
        for (number, range) in ranges.iter().enumerate() {
            let candidate = candidates.get(number).and_then(Option::as_ref);
            if candidate.is_none_or(|candidate| candidate.contains(index)) {
                partition_ranges
                    .push_back(KeyRange::new(with_table_id(id, &range.start), with_table_id(id, &range.end)));
            }
        }
    }
    Ok(partition_ranges)
}

/// Returns the ranges, without a key prefix, that conditions on the leading columns of `types` select. An
/// empty end is unbounded.
///
/// # Errors
///
/// Fails if a condition's value cannot be evaluated or encoded.
pub fn for_types(
    types: &[FieldType],
    mut conditions: Vec<Vec<RangeExpr>>,
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    let leading = conditions.iter().take_while(|conditions| !conditions.is_empty()).count();
    conditions.truncate(leading);
    let parts: Vec<RangeColumn<'_>> =
        types.iter().map(|ty| RangeColumn { ty, info: Some(&PLAIN_KEY_PART) }).collect();
    let conditions = AccessConditions { columns: conditions, ..AccessConditions::default() };
    ranges(Vec::new(), &parts, &conditions, eval)
}

/// A full-length, ascending key part that belongs to no index.
static PLAIN_KEY_PART: IndexColumnInfo =
    IndexColumnInfo { column: ColumnId(0), offset: 0, prefix: None, desc: false, multi: false };

/// Maximum number of integers that are enumerated from ranges.
const ENUMERATED_INTEGERS_MAX: i128 = 32;

/// Returns the values that the conditions allow for a column, if they can be enumerated.
///
/// # Errors
///
/// Fails if a condition's value cannot be evaluated or encoded.
pub fn points(ty: &FieldType, conditions: &[RangeExpr], eval: &EvalContext) -> Result<Option<Vec<Datum>>> {
    let part = RangeColumn { ty, info: Some(&PLAIN_KEY_PART) };
    let mut listed: Option<Vec<Datum>> = None;
    for condition in conditions {
        if let Some(values) = listed_values(condition, ty, eval)?
            && listed.as_ref().is_none_or(|listed| values.len() < listed.len())
        {
            listed = Some(values);
        }
    }
    if listed.is_none() && (conditions.is_empty() || ty.family() != Family::Int) {
        return Ok(None);
    }
    let allowed = part.intersect_conditions(conditions, eval)?;
    let Some(mut values) = listed else { return Ok(enumerate_integers(&allowed, ty)) };
    let mut matching = Vec::with_capacity(values.len());
    for value in values.drain(..) {
        let point = Interval::point(part.encode(&value)?);
        let next = allowed.partition_point(|interval| interval.high.compare(&point.low).is_le());
        if allowed.get(next).is_some_and(|interval| interval.low.compare(&point.high).is_lt()) {
            matching.push(value);
        }
    }
    Ok(Some(matching))
}

/// Returns the values that one condition allows, if it lists them.
fn listed_values(condition: &RangeExpr, ty: &FieldType, eval: &EvalContext) -> Result<Option<Vec<Datum>>> {
    let listed = |list: &[Expr], null_matches: bool| -> Result<Option<Vec<Datum>>> {
        let mut values = Vec::with_capacity(list.len());
        let mut charge = ValueCharge::default();
        for value in list {
            let value = value.eval_scalar(eval)?;
            charge.add(&value, &eval.memory)?;
            match locate_value(value, ty) {
                ValuePosition::Null if null_matches => values.push(Datum::Null),
                ValuePosition::Exact(value) => values.push(value),
                ValuePosition::Span(..) => return Ok(None),
                _ => {}
            }
        }
        Ok(Some(values))
    };
    Ok(match condition {
        RangeExpr::Cmp { op: op @ (RangeOp::Eq | RangeOp::NullEq), value } => {
            listed(std::slice::from_ref(value), *op == RangeOp::NullEq)?
        }
        RangeExpr::In(list) => listed(list, false)?,
        RangeExpr::IsNull => Some(vec![Datum::Null]),
        RangeExpr::Or(alternatives) => {
            let mut union = Vec::new();
            for alternative in alternatives {
                match points(ty, alternative, eval)? {
                    Some(values) => union.extend(values),
                    None => return Ok(None),
                }
            }
            Some(union)
        }
        RangeExpr::Cmp { .. }
        | RangeExpr::NotIn(_)
        | RangeExpr::IsNotNull
        | RangeExpr::Like { .. }
        | RangeExpr::Padded(_)
        | RangeExpr::Near(_)
        | RangeExpr::Guard(_) => None,
    })
}

/// Returns the integers in `intervals`, if there are few.
fn enumerate_integers(intervals: &[Interval], ty: &FieldType) -> Option<Vec<Datum>> {
    let number = |edge: &Edge| match index_key::decode(&mut &edge.bytes[..], &KeyPart::new(ty)) {
        Ok(Some(Datum::Int(value))) => Some(i128::from(value) + i128::from(edge.after)),
        Ok(Some(Datum::UInt(value))) => Some(i128::from(value) + i128::from(edge.after)),
        _ => None,
    };
    let mut values = Vec::new();
    for interval in intervals {
        let low = number(&interval.low)?;
        let high = number(&interval.high)?;
        if high - low + values.len() as i128 > ENUMERATED_INTEGERS_MAX {
            return None;
        }
        let datum = |value| if ty.unsigned { Datum::UInt(value as u64) } else { Datum::Int(value as i64) };
        values.extend((low..high).map(datum));
    }
    Some(values)
}

/// A column of a key; `info` is `None` for an integer handle.
struct RangeColumn<'a> {
    ty: &'a FieldType,
    info: Option<&'a IndexColumnInfo>,
}

fn handle_parts(table: &TableInfo) -> Vec<RangeColumn<'_>> {
    match (&table.handle, table.primary()) {
        (HandleKind::Int { offset }, _) => vec![RangeColumn { ty: &table.columns[*offset].ty, info: None }],
        (HandleKind::Common, Some(primary)) => index_parts(table, primary),
        _ => Vec::new(),
    }
}

/// Returns the columns in the keys of an index's entries.
fn entry_parts<'a>(table: &'a TableInfo, index: &'a IndexInfo) -> Vec<RangeColumn<'a>> {
    let mut parts = index_parts(table, index);
    if !index.unique {
        parts.extend(handle_parts(table));
    }
    parts
}

fn index_parts<'a>(table: &'a TableInfo, index: &'a IndexInfo) -> Vec<RangeColumn<'a>> {
    index
        .columns
        .iter()
        .map(|info| RangeColumn { ty: table.columns[info.offset].key_type(), info: Some(info) })
        .collect()
}

/// A boundary between keys: just before or just after all keys that start with `bytes`. Empty bytes are a
/// prefix of every key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Edge {
    bytes: Vec<u8>,
    after: bool,
}

impl Edge {
    const START: Edge = Edge { bytes: Vec::new(), after: false };
    const END: Edge = Edge { bytes: Vec::new(), after: true };

    fn before(bytes: Vec<u8>) -> Edge {
        Edge { bytes, after: false }
    }

    fn after(bytes: Vec<u8>) -> Edge {
        Edge { bytes, after: true }
    }

    fn compare(&self, other: &Edge) -> std::cmp::Ordering {
        let common = self.bytes.len().min(other.bytes.len());
        self.bytes[..common].cmp(&other.bytes[..common]).then_with(|| {
            // One is a prefix of the other, and its two edges enclose all keys that start with it.
            match self.bytes.len().cmp(&other.bytes.len()) {
                std::cmp::Ordering::Equal => self.after.cmp(&other.after),
                std::cmp::Ordering::Less if self.after => std::cmp::Ordering::Greater,
                std::cmp::Ordering::Less => std::cmp::Ordering::Less,
                std::cmp::Ordering::Greater if other.after => std::cmp::Ordering::Less,
                std::cmp::Ordering::Greater => std::cmp::Ordering::Greater,
            }
        })
    }

    fn inverted(self) -> Edge {
        Edge { bytes: self.bytes.into_iter().map(|byte| !byte).collect(), after: !self.after }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Interval {
    low: Edge,
    high: Edge,
}

impl Interval {
    fn point(bytes: Vec<u8>) -> Interval {
        Interval { low: Edge::before(bytes.clone()), high: Edge::after(bytes) }
    }

    fn is_empty(&self) -> bool {
        self.low.compare(&self.high).is_ge()
    }

    fn is_point(&self) -> bool {
        !self.low.after && self.high.after && self.low.bytes == self.high.bytes && !self.low.bytes.is_empty()
    }
}

fn ranges(
    prefix: Vec<u8>,
    parts: &[RangeColumn<'_>],
    conditions: &AccessConditions,
    eval: &EvalContext,
) -> Result<VecDeque<KeyRange>> {
    if let Some(keys) = &conditions.keys {
        let following = parts.get(keys.first().map_or(0, Vec::len)..).unwrap_or_default();
        let suffixes = Suffixes(key_intervals(Vec::new(), following, &conditions.columns, eval)?);
        return prefix_ranges(&prefix, parts, keys, &suffixes);
    }
    let mut union = Vec::with_capacity(conditions.alternatives.len());
    for columns in &conditions.alternatives {
        union.extend(key_intervals(prefix.clone(), parts, columns, eval)?);
    }
    let mut intervals = key_intervals(prefix, parts, &conditions.columns, eval)?;
    if !conditions.alternatives.is_empty() {
        intervals = intersect(&intervals, &merge_intervals(union));
    }
    let ranges = intervals.into_iter().map(|interval| KeyRange::new(key(interval.low), key(interval.high)));
    // No key lies between two adjacent integers.
    Ok(ranges.filter(|range| range.end.is_empty() || range.start < range.end).collect())
}

/// Returns the sorted, disjoint intervals of keys that start with `prefix` and satisfy the conditions on
/// their leading `columns`.
fn key_intervals(
    prefix: Vec<u8>,
    parts: &[RangeColumn<'_>],
    columns: &[Vec<RangeExpr>],
    eval: &EvalContext,
) -> Result<Vec<Interval>> {
    let mut prefixes = vec![prefix];
    let last = columns.len().min(parts.len());
    for (position, part) in parts.iter().enumerate().take(last) {
        let mut intervals = part.intersect_conditions(&columns[position], eval)?;
        if part.info.is_some_and(|info| info.desc) {
            let invert = |interval: Interval| Interval {
                low: interval.high.inverted(),
                high: interval.low.inverted(),
            };
            intervals = intervals.into_iter().rev().map(invert).collect();
        }
        if position + 1 < last && intervals.iter().all(Interval::is_point) {
            let extend = |prefix: &Vec<u8>| {
                let prefix = prefix.clone();
                intervals
                    .iter()
                    .map(move |interval| [prefix.as_slice(), &interval.low.bytes].concat())
                    .collect::<Vec<_>>()
            };
            prefixes = prefixes.iter().flat_map(extend).collect();
            continue;
        }
        let mut bounds = Vec::with_capacity(prefixes.len() * intervals.len());
        for prefix in &prefixes {
            let prefixed =
                |edge: &Edge| Edge { bytes: [prefix.as_slice(), &edge.bytes].concat(), after: edge.after };
            let prefixed = |interval: &Interval| Interval {
                low: prefixed(&interval.low),
                high: prefixed(&interval.high),
            };
            bounds.extend(intervals.iter().map(prefixed));
        }
        return Ok(bounds);
    }
    Ok(prefixes.into_iter().map(Interval::point).collect())
}

/// The intervals that conditions select on the key columns after a prefix.
pub(crate) struct Suffixes(Vec<Interval>);

impl Suffixes {
    /// Evaluates the conditions on the `columns` after the first `prefix_len` of an index, or of the handle.
    ///
    /// # Errors
    ///
    /// Fails if a condition's value cannot be evaluated or encoded.
    pub(crate) fn new(
        table: &TableInfo,
        index: Option<&IndexInfo>,
        prefix_len: usize,
        columns: &[Vec<RangeExpr>],
        eval: &EvalContext,
    ) -> Result<Suffixes> {
        let parts = index.map_or_else(|| handle_parts(table), |index| entry_parts(table, index));
        Ok(Suffixes(key_intervals(Vec::new(), &parts[prefix_len..], columns, eval)?))
    }

    /// Returns the sorted ranges of the keys that start with `prefix`.
    pub(crate) fn ranges<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = KeyRange> + 'a {
        let bound = move |edge: &Edge| {
            key(Edge { bytes: [prefix, edge.bytes.as_slice()].concat(), after: edge.after })
        };
        let ranges =
            self.0.iter().map(move |interval| KeyRange::new(bound(&interval.low), bound(&interval.high)));
        ranges.filter(|range| range.start < range.end)
    }
}

/// Returns the sorted, disjoint ranges for explicit values of the leading columns. A value that equals
/// several values of its column ends its key.
fn prefix_ranges(
    prefix: &[u8],
    parts: &[RangeColumn<'_>],
    keys: &[Vec<Datum>],
    suffixes: &Suffixes,
) -> Result<VecDeque<KeyRange>> {
    let mut ranges = Vec::with_capacity(keys.len());
    let mut bytes = prefix.to_vec();
    'keys: for values in keys {
        bytes.truncate(prefix.len());
        for (part, value) in parts.iter().zip(values) {
            match locate_value(value.clone(), part.ty) {
                ValuePosition::Exact(value) => bytes.extend(part.encode_as_stored(&value)?),
                ValuePosition::Span(first, last) => {
                    let mut ends = [part.encode_as_stored(&first)?, part.encode_as_stored(&last)?];
                    ends.sort_unstable();
                    let [low, high] = ends.map(|end| [bytes.as_slice(), end.as_slice()].concat());
                    ranges.push(KeyRange::new(key(Edge::before(low)), key(Edge::after(high))));
                    continue 'keys;
                }
                _ => continue 'keys,
            }
        }
        ranges.extend(suffixes.ranges(&bytes));
    }
    // The ranges of two keys are equal or disjoint, as a column value equals only one lookup value.
    ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|a, b| a.start == b.start);
    Ok(ranges.into())
}

fn key(edge: Edge) -> bytes::Bytes {
    if edge.after { codec::prefix_next(&edge.bytes) } else { edge.bytes.into() }
}

impl RangeColumn<'_> {
    /// Returns this column's value if all keys in `range` share it and it can be decoded.
    fn only_value(&self, range: &KeyRange, prefix_len: usize) -> Option<Datum> {
        let key = range.start.get(prefix_len..)?;
        let (value, rest) = match self.info {
            Some(info) => {
                let mut rest = key;
                (index_key::decode(&mut rest, &key_part(self.ty, info)).ok()??, rest)
            }
            None => {
                let (handle, rest) = key.split_at_checked(8)?;
                let handle = Handle::Int(u64::from_be_bytes(handle.try_into().ok()?));
                (handle.to_datum(self.ty.unsigned)?, rest)
            }
        };
        let prefix_end = codec::prefix_next(&range.start[..range.start.len() - rest.len()]);
        (range.end <= prefix_end).then_some(value)
    }

    /// Encodes a value in ascending order.
    fn encode(&self, value: &Datum) -> Result<Vec<u8>> {
        let mut out = Vec::with_capacity(16);
        match self.info {
            Some(info) => {
                encode_value(&mut out, value, self.ty, &IndexColumnInfo { desc: false, ..info.clone() })?
            }
            None => {
                if let Some(handle) = Handle::from_datum(value) {
                    handle.encode(&mut out);
                }
            }
        }
        Ok(out)
    }

    /// Encodes a value in the column's direction.
    fn encode_as_stored(&self, value: &Datum) -> Result<Vec<u8>> {
        let mut bytes = self.encode(value)?;
        if self.info.is_some_and(|info| info.desc) {
            bytes.iter_mut().for_each(|byte| *byte = !*byte);
        }
        Ok(bytes)
    }

    /// Returns the edge at which the non-NULL values start.
    fn not_null(&self) -> Result<Edge> {
        match self.info {
            Some(_) => Ok(Edge::after(self.encode(&Datum::Null)?)),
            None => Ok(Edge::START),
        }
    }

    /// Returns the sorted, disjoint intervals that satisfy all conditions.
    fn intersect_conditions(&self, conditions: &[RangeExpr], eval: &EvalContext) -> Result<Vec<Interval>> {
        match conditions {
            [] => Ok(vec![Interval { low: Edge::START, high: Edge::END }]),
            [condition] => {
                Ok(intersect(&self.intersect_conditions(&[], eval)?, &self.intervals(condition, eval)?))
            }
            _ if eval.killed.load(Ordering::Relaxed) => Err(Error::QueryInterrupted),
            // Each `<>` adds an interval, so intersecting one condition at a time would take quadratic time.
            _ => {
                let (left, right) = conditions.split_at(conditions.len() / 2);
                Ok(intersect(
                    &self.intersect_conditions(left, eval)?,
                    &self.intersect_conditions(right, eval)?,
                ))
            }
        }
    }

    fn intervals(&self, condition: &RangeExpr, eval: &EvalContext) -> Result<Vec<Interval>> {
        eval.interruptible(|| self.compute_intervals(condition, eval))
    }

    fn compute_intervals(&self, condition: &RangeExpr, eval: &EvalContext) -> Result<Vec<Interval>> {
        checkpoint(1);
        match condition {
            RangeExpr::Cmp { op, value } => self.comparison(*op, value.eval_scalar(eval)?),
            RangeExpr::In(list) => {
                let mut intervals = Vec::with_capacity(list.len());
                for value in list {
                    checkpoint(1);
                    intervals.extend(self.comparison(RangeOp::Eq, value.eval_scalar(eval)?)?);
                }
                Ok(merge_intervals(intervals))
            }
            RangeExpr::NotIn(list) => self.not_in(list, eval),
            RangeExpr::Guard(condition) => Ok(match condition.eval_scalar(eval)? {
                Datum::Null | Datum::Int(0) | Datum::UInt(0) => Vec::new(),
                _ => vec![Interval { low: Edge::START, high: Edge::END }],
            }),
            RangeExpr::Near(_) => Err(Error::internal("an ordered key has a spatial condition")),
            RangeExpr::IsNull => self.null(),
            RangeExpr::IsNotNull => Ok(vec![Interval { low: self.not_null()?, high: Edge::END }]),
            RangeExpr::Like { pattern, escape } => {
                self.starting_with(pattern, eval, |text| Pattern::new(text, *escape, self.ty.collation))
            }
            RangeExpr::Padded(value) => self.starting_with(value, eval, |text| {
                let end = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
                let escaped: Vec<u8> = text[..end].iter().flat_map(escape_for_like).collect();
                Pattern::new(&escaped, Some('\\'), self.ty.collation)
            }),
            RangeExpr::Or(alternatives) => {
                let mut intervals = Vec::new();
                for alternative in alternatives {
                    intervals.extend(self.intersect_conditions(alternative, eval)?);
                }
                Ok(merge_intervals(intervals))
            }
        }
    }

    fn null(&self) -> Result<Vec<Interval>> {
        match self.info {
            Some(_) => Ok(vec![Interval::point(self.encode(&Datum::Null)?)]),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the intervals between the listed values, or none if one of them is NULL.
    fn not_in(&self, list: &[Expr], eval: &EvalContext) -> Result<Vec<Interval>> {
        let mut excluded = Vec::with_capacity(list.len());
        for value in list {
            checkpoint(1);
            match value.eval_scalar(eval)? {
                Datum::Null => return Ok(Vec::new()),
                value => excluded.extend(self.comparison(RangeOp::Eq, value)?),
            }
        }
        let mut between = Vec::with_capacity(excluded.len() + 1);
        let mut low = self.not_null()?;
        for interval in merge_intervals(excluded) {
            between.push(Interval { low: std::mem::replace(&mut low, interval.high), high: interval.low });
        }
        between.push(Interval { low, high: Edge::END });
        Ok(merge_intervals(between))
    }

    fn comparison(&self, op: RangeOp, value: Datum) -> Result<Vec<Interval>> {
        let position = locate_value(value, self.ty);
        let is_prefix = self.info.is_some_and(|info| info.prefix.is_some());
        let interval = match (position, op) {
            (ValuePosition::Null, RangeOp::NullEq) => return self.null(),
            (ValuePosition::Null, _) => return Ok(Vec::new()),
            (ValuePosition::Exact(v), RangeOp::Eq | RangeOp::NullEq) => Interval::point(self.encode(&v)?),
            (ValuePosition::Span(first, last), RangeOp::Eq | RangeOp::NullEq) => {
                Interval { low: Edge::before(self.encode(&first)?), high: Edge::after(self.encode(&last)?) }
            }
            (_, RangeOp::Eq | RangeOp::NullEq) => return Ok(Vec::new()),
            (ValuePosition::Span(v, _), RangeOp::Lt | RangeOp::Ge)
            | (ValuePosition::Span(_, v), RangeOp::Le | RangeOp::Gt) => return self.comparison(op, v),
            // In a prefix index, values with the same prefix can lie on either side of the bound.
            (ValuePosition::Exact(v), RangeOp::Lt) if !is_prefix => {
                Interval { low: self.not_null()?, high: Edge::before(self.encode(&v)?) }
            }
            (ValuePosition::Exact(v), RangeOp::Gt) if !is_prefix => {
                Interval { low: Edge::after(self.encode(&v)?), high: Edge::END }
            }
            (ValuePosition::Exact(v), RangeOp::Ge | RangeOp::Gt) => {
                Interval { low: Edge::before(self.encode(&v)?), high: Edge::END }
            }
            (ValuePosition::Exact(v) | ValuePosition::JustAbove(v), RangeOp::Lt | RangeOp::Le) => {
                Interval { low: self.not_null()?, high: Edge::after(self.encode(&v)?) }
            }
            (ValuePosition::JustAbove(v), RangeOp::Gt | RangeOp::Ge) => {
                Interval { low: Edge::after(self.encode(&v)?), high: Edge::END }
            }
            (ValuePosition::BelowAll, RangeOp::Gt | RangeOp::Ge)
            | (ValuePosition::AboveAll, RangeOp::Lt | RangeOp::Le) => {
                Interval { low: self.not_null()?, high: Edge::END }
            }
            (ValuePosition::BelowAll | ValuePosition::AboveAll, _) => return Ok(Vec::new()),
        };
        Ok(if interval.is_empty() { Vec::new() } else { vec![interval] })
    }

    /// Returns the interval of values that start with the literal prefix of the pattern that is made from
    /// `value`.
    fn starting_with(
        &self,
        value: &Expr,
        eval: &EvalContext,
        pattern: impl Fn(&[u8]) -> Pattern,
    ) -> Result<Vec<Interval>> {
        let value = value.eval_scalar(eval)?;
        let not_null = Interval { low: self.not_null()?, high: Edge::END };
        let Some(text) = value.as_bytes() else {
            return Ok(if value.is_null() { Vec::new() } else { vec![not_null] });
        };
        let chars_max = self.info.and_then(|info| info.prefix).map_or(usize::MAX, |chars| chars as usize);
        let sort_key = pattern(text).sort_key_prefix(chars_max);
        if sort_key.is_empty() {
            return Ok(vec![not_null]);
        }
        let mut bytes = self.not_null_flag()?;
        bytes.extend(encode_prefix(&sort_key));
        Ok(vec![Interval { low: Edge::before(bytes.clone()), high: Edge::after(bytes) }])
    }

    /// Returns the flag byte with which every non-NULL value starts.
    fn not_null_flag(&self) -> Result<Vec<u8>> {
        let empty = self.encode(&Datum::String(String::new()))?;
        Ok(empty.into_iter().take(1).collect())
    }
}

/// Returns the bytes of a LIKE pattern that match `byte`.
fn escape_for_like(byte: &u8) -> impl Iterator<Item = u8> + use<> {
    matches!(byte, b'%' | b'_' | b'\\').then_some(b'\\').into_iter().chain([*byte])
}

/// Returns the memcomparable encoding of a string without its trailing padding and marker, so that it is a
/// prefix of the encodings of all longer strings.
fn encode_prefix(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() / 8 * 9 + 8);
    for group in key.chunks(8) {
        out.extend_from_slice(group);
        if group.len() == 8 {
            // The marker of a full group is 0xFF if more data follows. A final marker is removed below, so
            // that a string that ends here is included too.
            out.push(0xFF);
        }
    }
    if key.len().is_multiple_of(8) {
        out.pop();
    }
    out
}

/// Intersects two sorted, disjoint sets of intervals.
fn intersect(left: &[Interval], right: &[Interval]) -> Vec<Interval> {
    let mut left = left.iter().peekable();
    let mut right = right.iter().peekable();
    let mut intersection = Vec::new();
    while let (Some(a), Some(b)) = (left.peek(), right.peek()) {
        let low = if a.low.compare(&b.low).is_ge() { &a.low } else { &b.low };
        let first = a.high.compare(&b.high).is_le();
        let high = if first { &a.high } else { &b.high };
        if low.compare(high).is_lt() {
            intersection.push(Interval { low: low.clone(), high: high.clone() });
        }
        if first {
            left.next()
        } else {
            right.next()
        };
    }
    intersection
}

/// Sorts intervals, merges overlapping ones and drops empty ones.
fn merge_intervals(mut intervals: Vec<Interval>) -> Vec<Interval> {
    intervals.retain(|interval| !interval.is_empty());
    intervals.sort_by(|a, b| a.low.compare(&b.low));
    let mut out: Vec<Interval> = Vec::with_capacity(intervals.len());
    for interval in intervals {
        match out.last_mut() {
            Some(last) if interval.low.compare(&last.high).is_lt() => {
                if interval.high.compare(&last.high).is_gt() {
                    last.high = interval.high;
                }
            }
            _ => out.push(interval),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn int_part(ty: &FieldType) -> RangeColumn<'_> {
        RangeColumn { ty, info: None }
    }

    fn int_edges(conditions: &[RangeExpr]) -> Vec<(Option<i64>, Option<i64>)> {
        let ty = FieldType::bigint();
        let eval = EvalContext::default();
        let value = |edge: &Edge| {
            let bytes: [u8; 8] = edge.bytes.as_slice().try_into().ok()?;
            let value = (u64::from_be_bytes(bytes) ^ (1 << 63)) as i64;
            Some(if edge.after { value + 1 } else { value })
        };
        let intervals = int_part(&ty).intersect_conditions(conditions, &eval).expect("integers");
        intervals.iter().map(|interval| (value(&interval.low), value(&interval.high))).collect()
    }

    fn cmp(op: RangeOp, value: i64) -> RangeExpr {
        RangeExpr::Cmp { op, value: Expr::int(value) }
    }

    #[test]
    fn conditions_on_a_column_intersect() {
        let both = [cmp(RangeOp::Gt, 3), cmp(RangeOp::Le, 9)];
        assert_eq!(int_edges(&both), [(Some(4), Some(10))]);
        assert_eq!(int_edges(&[cmp(RangeOp::Lt, 3), cmp(RangeOp::Gt, 3)]), []);
        assert_eq!(int_edges(&[cmp(RangeOp::Ge, 3)]), [(Some(3), None)]);
    }

    #[test]
    fn long_lists_on_one_column_intersect_in_one_pass() {
        let list = |from: i64| RangeExpr::In((from..from + 100_000).map(Expr::int).collect());
        assert_eq!(int_edges(&[list(0), list(99_999)]), [(Some(99_999), Some(100_000))]);
    }

    #[test]
    fn disjunctions_merge_without_duplicates() {
        let list = RangeExpr::In(vec![Expr::int(5), Expr::int(2), Expr::int(5)]);
        assert_eq!(int_edges(&[list]), [(Some(2), Some(3)), (Some(5), Some(6))]);
        let or = RangeExpr::Or(vec![
            vec![cmp(RangeOp::Lt, 4)],
            vec![cmp(RangeOp::Le, 2)],
            vec![cmp(RangeOp::Gt, 8)],
        ]);
        assert_eq!(int_edges(&[or]), [(None, Some(4)), (Some(9), None)]);
    }

    #[test]
    fn fractions_fall_between_integers() {
        let half = |op| RangeExpr::Cmp { op, value: Expr::number("2.5").expect("a number") };
        assert_eq!(int_edges(&[half(RangeOp::Gt)]), [(Some(3), None)]);
        assert_eq!(int_edges(&[half(RangeOp::Le)]), [(None, Some(3))]);
        assert_eq!(int_edges(&[half(RangeOp::Eq)]), []);
    }

    #[test]
    fn negated_list_selects_the_gaps() {
        let list = |last| [RangeExpr::NotIn(vec![Expr::int(5), Expr::int(2), last])];
        assert_eq!(int_edges(&list(Expr::int(5))), [(None, Some(2)), (Some(3), Some(5)), (Some(6), None)]);
        assert_eq!(int_edges(&list(Expr::null())), []);
    }

    #[test]
    fn large_double_equals_several_integers() {
        let equal = |value| {
            let value = Expr::literal(Datum::Double(value), FieldType::double());
            int_edges(&[RangeExpr::Cmp { op: RangeOp::Eq, value }])
        };
        assert_eq!(equal(7.0), [(Some(7), Some(8))]);
        assert_eq!(equal(7.5), []);
        assert_eq!(equal(9_007_199_254_740_992.0), [(Some(1 << 53), Some((1 << 53) + 2))]);
    }

    #[test]
    fn null_selects_nothing() {
        let null = RangeExpr::Cmp { op: RangeOp::Eq, value: Expr::null() };
        assert_eq!(int_edges(&[null]), []);
    }
}
