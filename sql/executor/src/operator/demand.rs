//! Row demand: tells scans how many rows a LIMIT above them needs.
//!
//! For snapshot reads, the number is a hint: it sets the size of the first batch, and later batches grow.
//!
//! A locking scan locks every row that it returns, so it must not run ahead of its consumer as other scans
//! do. Operators that stream their input pass the demand down in the [`ExecContext`]; those that consume
//! their whole input first remove it. A join that locks both of its inputs also paces its outer input without
//! a LIMIT, so that it holds no later outer row while it waits for an inner one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{StreamExt, TryStreamExt};
use rutile_expr::Expr;

use super::limit::Offset;
use super::{ExecContext, RowStream};
use crate::operator;
use rutile_error::Result;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};

/// Number of rows into which a join is assumed to expand one input row at most. Up to this demand, its input
/// is read one row at a time.
const FAN_OUT_MAX: usize = 64;
/// A scan may run ahead by one row for this many that the operators above it have discarded, which bounds the
/// number of requests below a very selective join.
const DISCARDED_ROWS_PER_READ_AHEAD: usize = 256;
/// Number of outer rows that a locking join without a LIMIT reads one at a time. Its batches then double.
const PACED_ROWS: usize = 8;

/// The number of rows that a LIMIT needs from the operators below it.
#[derive(Clone)]
pub(crate) struct Demand {
    remaining: Arc<AtomicUsize>,
    /// The rows that the LIMIT needs in all, or `usize::MAX` if there is none.
    total: usize,
    /// The number of result rows that one row may become on its way to the LIMIT.
    fan_out: usize,
}

impl Demand {
    /// Returns the size of the next batch of an operator that has returned `returned` rows so far.
    pub(crate) fn batch_rows(&self, returned: usize) -> usize {
        if self.total == usize::MAX {
            return if returned < PACED_ROWS { 1 } else { returned };
        }
        let read_ahead = returned.saturating_sub(self.total) / DISCARDED_ROWS_PER_READ_AHEAD;
        self.remaining.load(Ordering::Relaxed).div_ceil(self.fan_out).max(read_ahead).max(1)
    }
}

impl ExecContext {
    /// Returns the context for an input that is read to its end.
    pub(crate) fn without_demand(&self) -> ExecContext {
        ExecContext { demand: None, rows_wanted: None, ..self.clone() }
    }

    /// Returns whether an operator should avoid reading its input ahead of its own consumer.
    pub(crate) fn has_demand(&self) -> bool {
        self.demand.is_some() || self.rows_wanted.is_some()
    }

    /// Returns the number of rows that a reader will probably have to produce, not counting those it may
    /// skip.
    pub(crate) fn first_batch_rows(&self) -> Option<usize> {
        let skipped = self.offset.as_ref().map_or(0, Offset::rows_left);
        self.rows_wanted.map(|rows| rows.saturating_sub(skipped).max(1))
    }

    /// Returns the context for the outer input of a join that locks both inputs.
    pub(crate) fn paced(&self) -> ExecContext {
        let unlimited =
            || Demand { remaining: Arc::new(AtomicUsize::new(usize::MAX)), total: usize::MAX, fan_out: 1 };
        ExecContext { demand: Some(self.demand.clone().unwrap_or_else(unlimited)), ..self.clone() }
    }

    /// Returns the context for an input whose consumer does not wait for a lock or fail at a row between two
    /// batches, unless it first releases the batch. Such an input may lock several ranges at once if it is a
    /// plain scan.
    pub(crate) fn combining_ranges(&self, input: &PhysicalPlan) -> ExecContext {
        ExecContext { combines_ranges: self.may_lock() && is_plain_scan(input), ..self.clone() }
    }

    /// Like [`ExecContext::combining_ranges`], for a batch of lookups, whose plain scans may also be joined.
    pub(crate) fn for_lookup_batch(&self, inner: &PhysicalPlan) -> ExecContext {
        ExecContext { combines_ranges: self.may_lock() && is_plain_lookup(inner), ..self.clone() }
    }

    /// Returns whether a LIMIT above may stop reading early.
    pub(crate) fn is_limited(&self) -> bool {
        self.demand.as_ref().is_some_and(|demand| demand.total != usize::MAX)
    }

    /// Returns the context for an input whose rows may each become several result rows.
    pub(crate) fn with_fan_out(&self) -> ExecContext {
        let demand = self.demand.clone().map(|demand| Demand { fan_out: FAN_OUT_MAX, ..demand });
        ExecContext { demand, ..self.clone() }
    }
}

/// Returns whether a plan is one scan with expressions that can neither fail nor wait.
fn is_plain_scan(plan: &PhysicalPlan) -> bool {
    let are_total = |exprs: &[Expr]| !exprs.iter().any(Expr::may_raise);
    match &plan.node {
        PhysicalNode::Gather(gather) => is_plain_scan(&gather.input),
        PhysicalNode::Limit { input, .. } => is_plain_scan(input),
        PhysicalNode::Project { input, exprs } => are_total(exprs) && is_plain_scan(input),
        PhysicalNode::TableReader(scan) => are_total(&scan.filter),
        PhysicalNode::IndexReader(scan) => are_total(&scan.filter),
        PhysicalNode::IndexLookup(scan) => are_total(&scan.filter),
        _ => false,
    }
}

fn is_plain_lookup(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::IndexJoin(join) => {
            is_plain_lookup(&join.outer) && !join.filter.iter().any(Expr::may_raise)
        }
        PhysicalNode::Project { input, exprs } => {
            !exprs.iter().any(Expr::may_raise) && is_plain_lookup(input)
        }
        _ => is_plain_scan(plan),
    }
}

/// Opens a plan of which the caller reads at most `rows` rows. The stream may return more.
///
/// # Errors
///
/// Fails if the plan cannot be opened.
pub(crate) fn open(plan: &PhysicalPlan, rows: usize, ctx: &ExecContext) -> Result<RowStream> {
    let rows_wanted = Some(rows).filter(|rows| *rows != usize::MAX);
    if !ctx.may_lock() || !plan.locks_rows() {
        return operator::open(plan, &ExecContext { rows_wanted, ..ctx.clone() });
    }
    if rows == usize::MAX {
        return operator::open(plan, &ctx.without_demand());
    }
    let remaining = Arc::new(AtomicUsize::new(rows));
    let demand = Demand { remaining: Arc::clone(&remaining), total: rows, fan_out: 1 };
    let input = operator::open(plan, &ExecContext { demand: Some(demand), rows_wanted, ..ctx.clone() })?;
    let counted = input.inspect_ok(move |batch| {
        let left = remaining.load(Ordering::Relaxed).saturating_sub(batch.num_rows());
        remaining.store(left, Ordering::Relaxed);
    });
    Ok(counted.boxed())
}

/// Returns whether an operator reads all of its input, however few of its own rows are needed. An aggregate
/// decides that itself.
pub(super) fn ends_at(node: &PhysicalNode) -> bool {
    matches!(
        node,
        PhysicalNode::Sort { .. }
            | PhysicalNode::Window(_)
            | PhysicalNode::CteRead(_)
            | PhysicalNode::Recursion(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_follow_the_remaining_rows_until_many_were_discarded() {
        let demand = Demand { remaining: Arc::new(AtomicUsize::new(3)), total: 10, fan_out: 1 };
        assert_eq!(demand.batch_rows(7), 3);
        assert_eq!(demand.batch_rows(10 + 100 * DISCARDED_ROWS_PER_READ_AHEAD), 100);
        assert_eq!(Demand { fan_out: FAN_OUT_MAX, ..demand }.batch_rows(7), 1);
    }
}
