//! The row estimates that a plan was chosen for. A cached plan is used only while they stay roughly the same.

use std::sync::Arc;

use rutile_expr::{EvalContext, Expr, Volatility};

use super::exprs::children;
use super::logical::{LogicalPlan, LogicalScan};
use super::schema::ColumnId;
use rutile_schema::model::TableInfo;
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
    /// Groups of filters, each with the number of rows that pass it. A group holds either the filters on the
    /// same columns, or all filters.
    conditions: Vec<(Vec<Expr>, f64)>,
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
            let rows = estimate.rows(&filters, &scan.stats, &scan.eval);
            estimate.conditions.push((filters, rows));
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
            && self
                .conditions
                .iter()
                .all(|(filters, rows)| are_similar(*rows, self.rows(filters, stats, eval)))
    }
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
