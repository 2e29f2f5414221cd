//! The row estimates that a plan was chosen for. A cached plan is used only while they stay roughly the same.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::RwLock;
use rutile_expr::{EvalContext, Expr, Volatility};
use rutile_types::Datum;

use super::exprs::children;
use super::logical::{LogicalPlan, LogicalScan};
use super::schema::ColumnId;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::statistics::{TableStats, selectivity};

/// Factor by which an estimate may change before the statement is planned again.
const FACTOR_MAX: f64 = 3.0;
/// Estimates below this number of rows count as equal.
const ROWS_MIN: f64 = 10.0;

/// The size of a scanned table, and the estimates for its filters whose values vary between executions.
#[derive(Debug, Clone)]
pub struct ScanEstimate {
    pub table: Arc<TableInfo>,
    table_rows: f64,
    /// The table offsets of the columns in `conditions`.
    offsets: Vec<(ColumnId, usize)>,
    conditions: Vec<Condition>,
}

/// A group of filters: either those on the same columns, or all filters of a scan.
#[derive(Debug, Clone)]
struct Condition {
    filters: Vec<Expr>,
    /// The number of rows that were estimated to pass.
    rows: f64,
    /// Set if the group is one comparison of a column with a parameter.
    known: Option<Arc<KnownValues>>,
}

/// The values of a parameter for which a condition's estimate need not be computed again. They are valid as
/// long as the plan, which depends on the table's analysis, and while the table's size hardly changes.
#[derive(Debug)]
struct KnownValues {
    param: usize,
    /// Whether the comparison is an inequality, whose estimate rises or falls steadily with the value. All values
    /// between two with the same outcome then have that outcome too.
    is_monotonic: bool,
    ranges: RwLock<KnownRanges>,
}

#[derive(Debug, Default)]
struct KnownRanges {
    table_rows: f64,
    /// The values for which the estimate is much lower than the plan's, similar to it, and much higher.
    by_outcome: [Option<RangeInclusive<i128>>; 3],
}

/// The position in [`KnownRanges::by_outcome`] of the values for which the estimate is similar.
const SIMILAR: usize = 1;
/// Fraction by which a table may grow or shrink before the known values are forgotten.
const GROWTH_MAX: f64 = 0.05;

impl KnownValues {
    /// Returns the parameter's value, if it is a whole number or a time.
    fn value(&self, eval: &EvalContext) -> Option<i128> {
        match eval.params.get(self.param)? {
            Datum::Int(value) => Some((*value).into()),
            Datum::UInt(value) => Some((*value).into()),
            Datum::Time(time) => Some(time.0.into()),
            _ => None,
        }
    }

    fn outcome(&self, value: i128, table_rows: f64) -> Option<usize> {
        let ranges = self.ranges.read();
        let contains =
            |range: &Option<RangeInclusive<i128>>| range.as_ref().is_some_and(|range| range.contains(&value));
        ranges.by_outcome.iter().position(contains).filter(|_| ranges.applies_to(table_rows))
    }

    fn record(&self, value: i128, table_rows: f64, outcome: usize) {
        // Sessions must not queue for what is only a hint.
        let Some(mut ranges) = self.ranges.try_write() else { return };
        if !ranges.applies_to(table_rows) {
            *ranges = KnownRanges { table_rows, ..KnownRanges::default() };
        }
        let known = &mut ranges.by_outcome[outcome];
        *known = Some(match known.take().filter(|_| self.is_monotonic) {
            Some(range) => value.min(*range.start())..=value.max(*range.end()),
            None => value..=value,
        });
    }
}

impl KnownRanges {
    fn applies_to(&self, table_rows: f64) -> bool {
        (table_rows - self.table_rows).abs() <= self.table_rows * GROWTH_MAX
    }
}

/// Returns the column, the function and the parameter of a group that is one comparison of the two.
fn comparison(filters: &[Expr]) -> Option<(ColumnId, &'static str, usize)> {
    let [filter @ Expr::Call(call)] = filters else { return None };
    let ([Expr::Column { .. }, Expr::Param { index, .. }] | [Expr::Param { index, .. }, Expr::Column { .. }]) =
        &call.args[..]
    else {
        return None;
    };
    Some((*filter.columns().first()?, call.func.name, *index))
}

/// Returns whether two row estimates are close enough to share a plan.
pub fn are_similar(a: f64, b: f64) -> bool {
    a.max(b) <= a.min(b).max(ROWS_MIN) * FACTOR_MAX
}

impl ScanEstimate {
    /// Appends the estimates of all scans in `plan`.
    pub(crate) fn collect(plan: &LogicalPlan, estimates: &mut Vec<ScanEstimate>) {
        match plan {
            LogicalPlan::Scan(scan) if !scan.is_virtual => estimates.push(ScanEstimate::new(scan)),
            _ => children(plan).into_iter().for_each(|child| ScanEstimate::collect(child, estimates)),
        }
    }

    fn new(scan: &LogicalScan) -> ScanEstimate {
        let table = Arc::clone(&scan.table);
        let table_rows = scan.stats.rows;
        let mut estimate = ScanEstimate { table, table_rows, offsets: Vec::new(), conditions: Vec::new() };
        if !scan.filters.iter().any(|filter| varies(filter, &scan.eval)) {
            return estimate;
        }
        let mut filters: Vec<_> = scan.filters.iter().map(|filter| (filter.columns(), filter)).collect();
        filters.sort_by(|a, b| a.0.cmp(&b.0));
        let mut groups: Vec<Vec<Expr>> = Vec::new();
        for group in filters.chunk_by(|a, b| a.0 == b.0) {
            estimate.offsets.extend(group[0].0.iter().filter_map(|id| Some((*id, scan.offset_of(*id)?))));
            groups.push(group.iter().map(|(_, filter)| Expr::clone(filter)).collect());
        }
        // With correlated columns, the joint estimate can change even if the estimate for each column does
        // not.
        if groups.len() > 1 {
            groups.push(scan.filters.clone());
        }
        for filters in
            groups.into_iter().filter(|group| group.iter().any(|filter| varies(filter, &scan.eval)))
        {
            let known = match comparison(&filters) {
                // Every value has the same estimate.
                Some((column, "=", _))
                    if scan.offset_of(column).is_some_and(|offset| is_unique(&scan.table, offset)) =>
                {
                    continue;
                }
                Some((_, name @ ("=" | "<" | "<=" | ">" | ">="), param)) => Some(Arc::new(KnownValues {
                    param,
                    is_monotonic: name != "=",
                    ranges: RwLock::default(),
                })),
                _ => None,
            };
            let rows = estimate.rows(&filters, &scan.stats, &scan.eval);
            estimate.conditions.push(Condition { filters, rows, known });
        }
        estimate
    }

    fn rows(&self, filters: &[Expr], stats: &TableStats, eval: &EvalContext) -> f64 {
        let offset_of = |id| self.offsets.iter().find(|(column, _)| *column == id).map(|(_, offset)| *offset);
        stats.rows * selectivity::estimate(stats, &self.table, &offset_of, filters, eval)
    }

    /// Returns whether the estimates are similar for the table's current statistics and this execution's
    /// values.
    pub fn holds(&self, stats: &TableStats, eval: &EvalContext) -> bool {
        are_similar(self.table_rows, stats.rows)
            && self.conditions.iter().all(|condition| self.outcome(condition, stats, eval) == SIMILAR)
    }

    /// Compares the current estimate of a condition with the plan's. See [`KnownRanges::by_outcome`].
    fn outcome(&self, condition: &Condition, stats: &TableStats, eval: &EvalContext) -> usize {
        let known = condition.known.as_deref().and_then(|known| Some((known, known.value(eval)?)));
        if let Some(outcome) = known.and_then(|(known, value)| known.outcome(value, stats.rows)) {
            return outcome;
        }
        let rows = self.rows(&condition.filters, stats, eval);
        let outcome = if are_similar(condition.rows, rows) {
            SIMILAR
        } else if rows < condition.rows {
            SIMILAR - 1
        } else {
            SIMILAR + 1
        };
        if let Some((known, value)) = known {
            known.record(value, stats.rows, outcome);
        }
        outcome
    }
}

/// Returns whether a column alone is a unique key.
fn is_unique(table: &TableInfo, offset: usize) -> bool {
    let is_key = |index: &Arc<IndexInfo>| {
        index.unique
            && index.state.is_public()
            && matches!(&index.columns[..], [part] if part.offset == offset)
    };
    table.indexes.iter().any(is_key)
}

/// Returns whether a filter has a value that differs between executions and is known before they start.
fn varies(filter: &Expr, eval: &EvalContext) -> bool {
    let mut varies = false;
    filter.visit(&mut |part| {
        varies |= match part {
            Expr::Param { index, .. } => *index < eval.params.len(),
            Expr::Call(call) => call.func.volatility == Volatility::Stable,
            Expr::Column { .. } | Expr::Literal { .. } => false,
        };
        !varies
    });
    varies
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_between_known_ones_are_known_only_for_an_inequality() {
        for is_monotonic in [false, true] {
            let known = KnownValues { param: 0, is_monotonic, ranges: RwLock::default() };
            known.record(10, 1000.0, SIMILAR);
            known.record(20, 1000.0, SIMILAR);
            known.record(50, 1000.0, SIMILAR + 1);
            let outcomes = [9, 15, 20, 30, 50].map(|value| known.outcome(value, 1010.0));
            assert_eq!(
                outcomes,
                [None, is_monotonic.then_some(SIMILAR), Some(SIMILAR), None, Some(SIMILAR + 1)]
            );

            // The table has grown.
            assert_eq!(known.outcome(20, 1100.0), None);
            known.record(30, 1100.0, SIMILAR);
            assert_eq!([20, 30].map(|value| known.outcome(value, 1100.0)), [None, Some(SIMILAR)]);
        }
    }
}
