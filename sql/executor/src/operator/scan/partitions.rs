//! Partition pruning at execution time, using the current parameter values.
//!
//! If the conditions restrict each partitioning column to a few values, the partitioning function is
//! evaluated on them. RANGE and LIST partitions are also pruned by key: conditions become ranges in the same
//! encoding as the partition bounds. For a monotonic function, conditions on its column are converted to
//! conditions on its result.

use std::collections::BTreeSet;

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr};
use rutile_planner::plan::physical::{PartitionPruning, TableAccess};
use rutile_planner::plan::range::{RangeExpr, RangeOp};
use rutile_proto::key::KeyRange;
use rutile_schema::model::partition::router::{PartitionKey, PartitionLevel, PartitionMapping};
use rutile_schema::model::{TableId, TableInfo};
use rutile_types::index_key::{self, KeyPart};
use rutile_types::{Datum, FieldType, MysqlType};

use super::key_ranges;

/// Maximum number of value combinations on which the partitioning function is evaluated.
const ENUMERATED_ROWS_MAX: usize = 1024;

/// Returns the physical table ids to read, in partition order.
///
/// # Errors
///
/// Fails if a pruning condition or the partitioning function cannot be evaluated.
pub fn ids(access: &TableAccess, eval: &EvalContext) -> Result<Vec<TableId>> {
    let table = &access.table;
    let Some(pruning) = &access.partitions else { return Ok(vec![table.id]) };
    let Some(partitioning) = &table.partitioning else { return Ok(vec![table.id]) };
    Ok(prune(pruning, table, eval)?.into_iter().map(|index| partitioning.at(index).id).collect())
}

/// Returns the names of the partitions to read, as EXPLAIN shows them, or `None` if the table is not
/// partitioned.
pub fn names(access: &TableAccess, eval: &EvalContext) -> Option<String> {
    let pruning = access.partitions.as_ref()?;
    let partitioning = access.table.partitioning.as_ref()?;
    // Pruning fails if it needs the result of a subquery that has not run.
    let indexes = prune(pruning, &access.table, eval).ok()?;
    if indexes.len() == partitioning.physical().count() {
        return Some("all".to_owned());
    }
    let name = |index: usize| {
        let partition = &partitioning.partitions[index / partitioning.subpartition_count()].name;
        match &partitioning.sub {
            Some(_) => format!("{partition}_{}", partitioning.at(index).name),
            None => partition.clone(),
        }
    };
    Some(if indexes.is_empty() {
        "none".to_owned()
    } else {
        indexes.into_iter().map(name).collect::<Vec<_>>().join(",")
    })
}

/// Returns the indexes of the physical partitions to read.
///
/// # Errors
///
/// Fails if a pruning condition or the partitioning function cannot be evaluated.
pub fn prune(pruning: &PartitionPruning, table: &TableInfo, eval: &EvalContext) -> Result<Vec<usize>> {
    let Some(partitioning) = &table.partitioning else { return Ok(vec![0]) };
    let subpartition_count = pruning.router.subpartition_count;
    let pruner = Pruner { pruning, table, eval };
    let top = pruner.prune_level(&pruning.router.top)?;
    let sub = pruning.router.sub.as_ref().map(|sub| pruner.prune_level(sub)).transpose()?.flatten();
    let is_read = |index: &usize| {
        pruning.named.as_ref().is_none_or(|named| named.contains(index))
            && top.as_ref().is_none_or(|top| top.contains(&(index / subpartition_count)))
            && sub.as_ref().is_none_or(|sub| sub.contains(&(index % subpartition_count)))
    };
    Ok((0..partitioning.partitions.len() * subpartition_count).filter(is_read).collect())
}

/// Returns the physical table that holds the row with these key values, or `None` if no partition accepts
/// them or the statement excludes that partition. `columns` are the offsets of `values`, which
/// must include all partitioning columns.
///
/// # Errors
///
/// Fails if the partitioning function cannot be evaluated.
pub fn physical_table<'a>(
    access: &'a TableAccess,
    columns: impl Iterator<Item = usize>,
    values: &[Datum],
) -> Result<Option<&'a TableInfo>> {
    let table = &*access.table;
    let Some(pruning) = &access.partitions else { return Ok(Some(table)) };
    let Some(partitioning) = &table.partitioning else { return Ok(Some(table)) };
    let mut row = vec![Datum::Null; table.columns.len()];
    columns.zip(values).for_each(|(offset, value)| row[offset] = value.clone());
    match pruning.router.locate(&row) {
        Ok(index) if pruning.named.as_ref().is_none_or(|named| named.contains(&index)) => {
            Ok(Some(table.physical(partitioning.at(index))))
        }
        Ok(_) | Err(Error::NoPartitionForValue { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The partitions that can hold rows with a given value in one column.
pub struct PartitionCandidates {
    subpartition_count: usize,
    /// The partition index, or `None` if the value does not determine it. It is out of range if no partition
    /// accepts the value.
    top: Option<usize>,
    sub: Option<usize>,
}

impl PartitionCandidates {
    /// Returns whether such rows can be in the physical partition `index`.
    pub fn contains(&self, index: usize) -> bool {
        self.top.is_none_or(|top| top == index / self.subpartition_count)
            && self.sub.is_none_or(|sub| sub == index % self.subpartition_count)
    }
}

/// Returns the partitions that can hold rows with `value` in the column at `offset`.
///
/// # Errors
///
/// Fails if the partitioning function cannot be evaluated.
pub fn candidates_for(
    pruning: &PartitionPruning,
    table: &TableInfo,
    offset: usize,
    value: Datum,
) -> Result<PartitionCandidates> {
    let router = &pruning.router;
    let mut row = vec![Datum::Null; table.columns.len()];
    row[offset] = value;
    let locate = |level: &PartitionLevel| -> Result<Option<usize>> {
        if level.key.offsets().iter().all(|other| *other == offset) {
            Ok(Some(level.locate(&router.eval, &row)?.unwrap_or(usize::MAX)))
        } else {
            Ok(None)
        }
    };
    let sub = router.sub.as_ref().map(locate).transpose()?.flatten();
    Ok(PartitionCandidates { subpartition_count: router.subpartition_count, top: locate(&router.top)?, sub })
}

struct Pruner<'a> {
    pruning: &'a PartitionPruning,
    table: &'a TableInfo,
    eval: &'a EvalContext,
}

impl Pruner<'_> {
    /// Returns the matching partitions of one level, or `None` for all.
    fn prune_level(&self, level: &PartitionLevel) -> Result<Option<BTreeSet<usize>>> {
        match self.by_enumeration(level)? {
            Some(indexes) => Ok(Some(indexes)),
            None => self.by_keys(level),
        }
    }

    fn conditions(&self, offset: usize) -> &[RangeExpr] {
        let entry = self.pruning.conditions.iter().find(|(column, _)| *column == offset);
        entry.map_or(&[], |(_, conditions)| conditions)
    }

    /// Returns whether the conditions may select invalid dates, such as day 0 of a month.
    fn may_select_invalid_dates(&self, offset: usize, conditions: &[RangeExpr]) -> Result<bool> {
        let ty = &self.table.columns[offset].ty;
        let ranges = key_ranges::for_types(std::slice::from_ref(ty), vec![conditions.to_vec()], self.eval)?;
        let month = |key: &[u8]| match index_key::decode(&mut &*key, &KeyPart::new(ty)) {
            Ok(Some(Datum::Time(time))) => Some((time.year(), time.month(), time.day() > 0)),
            _ => None,
        };
        let within_month = |range: &KeyRange| {
            let first = month(&range.start);
            first.is_some_and(|(.., is_date)| is_date) && first == month(&range.end)
        };
        Ok(!ranges.iter().all(within_month))
    }

    /// Prunes by evaluating the partitioning function on every value combination that the conditions allow.
    fn by_enumeration(&self, level: &PartitionLevel) -> Result<Option<BTreeSet<usize>>> {
        let mut rows = vec![vec![Datum::Null; self.table.columns.len()]];
        let mut offsets = level.key.offsets();
        offsets.sort_unstable();
        offsets.dedup();
        for offset in offsets {
            let ty = &self.table.columns[offset].ty;
            let values = key_ranges::points(ty, self.conditions(offset), self.eval)?;
            let Some(values) = values.filter(|values| values.len() * rows.len() <= ENUMERATED_ROWS_MAX)
            else {
                return Ok(None);
            };
            let row_with_value = |row: &Vec<Datum>, value: &Datum| {
                let mut row = row.clone();
                row[offset] = value.clone();
                row
            };
            rows =
                rows.iter().flat_map(|row| values.iter().map(|value| row_with_value(row, value))).collect();
        }
        let mut indexes = BTreeSet::new();
        for row in &rows {
            indexes.extend(level.locate(&self.pruning.router.eval, row)?);
        }
        Ok(Some(indexes))
    }

    /// Prunes by comparing the conditions' key ranges with the partition bounds.
    fn by_keys(&self, level: &PartitionLevel) -> Result<Option<BTreeSet<usize>>> {
        let (conditions, or_null) = match &level.key {
            PartitionKey::Columns(columns) => {
                (columns.iter().map(|(offset, _)| self.conditions(*offset).to_vec()).collect(), false)
            }
            PartitionKey::Expr(Expr::Column { index, .. }) => (vec![self.conditions(*index).to_vec()], false),
            PartitionKey::Expr(expr) => match MonotonicFunction::from_expr(expr, self.table) {
                Some(monotonic) => {
                    let conditions = self.conditions(monotonic.offset);
                    let or_null =
                        monotonic.or_null && self.may_select_invalid_dates(monotonic.offset, conditions)?;
                    (vec![monotonic.map_conditions(conditions, self)?], or_null)
                }
                None => return Ok(None),
            },
        };
        if conditions.first().is_none_or(Vec::is_empty) {
            return Ok(None);
        }
        let ranges = key_ranges::for_types(&level.key.types(), conditions, self.eval)?;
        let within = |key: &[u8], range: &KeyRange| {
            range.start[..] <= *key && (range.end.is_empty() || *key < range.end[..])
        };
        let mut indexes = BTreeSet::new();
        match &level.mapping {
            PartitionMapping::Hash { .. } => return Ok(None),
            PartitionMapping::List(list) => {
                let is_in = |key: &Vec<u8>| ranges.iter().any(|range| within(key, range));
                indexes.extend(list.iter().filter(|(key, _)| is_in(key)).map(|(_, index)| *index));
                if or_null {
                    indexes.extend(list.get(&NULL_KEY[..]));
                }
            }
            PartitionMapping::Range(ends) => {
                for range in ranges.iter().filter(|range| range.end.is_empty() || range.start < range.end) {
                    let first = ends.partition_point(|end| end[..] <= range.start[..]);
                    let begins_before = |index: usize| {
                        index == 0 || range.end.is_empty() || ends[index - 1][..] < range.end[..]
                    };
                    indexes.extend((first..ends.len()).take_while(|index| begins_before(*index)));
                }
                if or_null {
                    indexes.insert(0);
                }
            }
        }
        Ok(Some(indexes))
    }
}

/// The key encoding of NULL.
const NULL_KEY: [u8; 1] = [0];

/// A monotonically non-decreasing function of one temporal column.
struct MonotonicFunction<'a> {
    expr: &'a Expr,
    name: &'a str,
    offset: usize,
    /// Whether the function is strictly increasing on the column's values.
    is_strict: bool,
    /// Whether the function returns NULL for invalid dates.
    or_null: bool,
}

impl<'a> MonotonicFunction<'a> {
    fn from_expr(expr: &'a Expr, table: &TableInfo) -> Option<MonotonicFunction<'a>> {
        let name = expr.function_name()?;
        let [argument] = expr.args() else { return None };
        // Skip the wrapper that allows dates with zero parts.
        let argument = match (argument.function_name(), argument.args()) {
            (Some("fuzzy_date" | "fuzzy_time"), [inside]) => inside,
            _ => argument,
        };
        let Expr::Column { index, .. } = argument else { return None };
        if !matches!(name, "year" | "to_days" | "to_seconds" | "timestamp_seconds") {
            return None;
        }
        let by_day = table.columns[*index].ty.tp == MysqlType::Date;
        let or_null = matches!(name, "to_days" | "to_seconds");
        Some(MonotonicFunction { expr, name, offset: *index, is_strict: by_day && or_null, or_null })
    }

    /// Converts conditions on the column to conditions on the function's result. Some are weakened or
    /// dropped.
    fn map_conditions(&self, conditions: &[RangeExpr], pruner: &Pruner<'_>) -> Result<Vec<RangeExpr>> {
        let mut mapped = Vec::with_capacity(conditions.len());
        for condition in conditions {
            mapped.extend(self.map_condition(condition, pruner)?);
        }
        Ok(mapped)
    }

    fn map_condition(&self, condition: &RangeExpr, pruner: &Pruner<'_>) -> Result<Option<RangeExpr>> {
        match condition {
            RangeExpr::Cmp { op, value } => {
                let time = value.eval_scalar(pruner.eval)?;
                let Some(value) = self.value(&time, pruner)? else { return Ok(None) };
                let exact = self.is_exact(&time, *op);
                let op = match op {
                    RangeOp::Lt if !exact => RangeOp::Le,
                    RangeOp::Gt if !exact => RangeOp::Ge,
                    op => *op,
                };
                Ok(Some(RangeExpr::Cmp { op, value }))
            }
            RangeExpr::In(list) => {
                let mut values = Vec::with_capacity(list.len());
                for value in list {
                    let Some(value) = self.value(&value.eval_scalar(pruner.eval)?, pruner)? else {
                        return Ok(None);
                    };
                    values.push(value);
                }
                Ok(Some(RangeExpr::In(values)))
            }
            RangeExpr::IsNull => Ok(Some(RangeExpr::IsNull)),
            RangeExpr::NotIn(_)
            | RangeExpr::IsNotNull
            | RangeExpr::Like { .. }
            | RangeExpr::Padded(_)
            | RangeExpr::Near(_)
            | RangeExpr::Guard(_) => Ok(None),
            RangeExpr::Or(alternatives) => {
                let mut disjuncts = Vec::with_capacity(alternatives.len());
                for alternative in alternatives {
                    let conjuncts = self.map_conditions(alternative, pruner)?;
                    if conjuncts.is_empty() {
                        return Ok(None);
                    }
                    disjuncts.push(conjuncts);
                }
                Ok(Some(RangeExpr::Or(disjuncts)))
            }
        }
    }

    /// Evaluates the function for a value of its column.
    fn value(&self, time: &Datum, pruner: &Pruner<'_>) -> Result<Option<Expr>> {
        let columns = &pruner.table.columns;
        let mut row = vec![Datum::Null; columns.len()];
        row[self.offset] = time.clone();
        let ty = FieldType { unsigned: self.expr.field_type().unsigned, ..FieldType::bigint() };
        Ok(match self.expr.eval_row(&pruner.pruning.router.eval, &row)? {
            Datum::Null => None,
            Datum::UInt(value) if !ty.unsigned => Some(Expr::literal(Datum::Int(value as i64), ty)),
            Datum::Int(value) if ty.unsigned => Some(Expr::literal(Datum::UInt(value as u64), ty)),
            value => Some(Expr::literal(value, ty)),
        })
    }

    /// Returns whether a strict comparison with `time` remains strict on the function's result.
    fn is_exact(&self, time: &Datum, op: RangeOp) -> bool {
        let Datum::Time(time) = time else { return false };
        let at_midnight = time.to_date() == *time;
        match op {
            RangeOp::Lt if self.name == "year" => at_midnight && time.month() == 1 && time.day() == 1,
            RangeOp::Lt if self.name == "to_days" => at_midnight,
            RangeOp::Lt => time.micros() == 0,
            // The last second of a day counts as its end.
            _ if self.name == "to_days" => {
                (self.is_strict && at_midnight) || (time.hour(), time.minute(), time.second()) == (23, 59, 59)
            }
            _ => self.is_strict && at_midnight,
        }
    }
}
