//! Window partitions, peer groups and frame boundaries.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, make_comparator};
use arrow::compute::{SortOptions, partition};
use arrow::datatypes::{DataType, Float64Type};
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;

/// Partition and peer boundaries of a batch of rows. The first partition may continue from an earlier batch.
#[derive(Debug)]
pub struct WindowRows {
    pub count: usize,
    pub partitions: Vec<Range<usize>>,
    /// Peer groups: rows of one partition with equal ORDER BY keys.
    pub peers: Vec<Range<usize>>,
    pub before: Option<PartitionProgress>,
}

/// The part of a partition that was output in earlier batches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PartitionProgress {
    pub rows: usize,
    /// Number of peer groups.
    pub peers: usize,
}

impl WindowRows {
    /// Computes the boundaries from the sort keys of PARTITION BY and ORDER BY.
    ///
    /// # Errors
    ///
    /// Returns `Internal` if Arrow cannot compare the keys.
    pub fn new(count: usize, partition_by: &[ArrayRef], order_by: &[ArrayRef]) -> Result<WindowRows> {
        let keys: Vec<ArrayRef> = partition_by.iter().chain(order_by).map(normalize_zero).collect();
        let equal_ranges = |keys: &[ArrayRef]| -> Result<Vec<Range<usize>>> {
            match keys {
                [] if count == 0 => Ok(Vec::new()),
                [] => Ok(std::iter::once(0..count).collect()),
                keys => Ok(partition(keys)?.ranges()),
            }
        };
        let partitions = equal_ranges(&keys[..partition_by.len()])?;
        Ok(WindowRows { count, partitions, peers: equal_ranges(&keys)?, before: None })
    }

    /// Returns the progress of the last partition after all these rows have been output.
    #[must_use]
    pub fn progress(&self) -> PartitionProgress {
        let Some(last) = self.partitions.last() else { return self.before.unwrap_or_default() };
        let before = self.before.filter(|_| last.start == 0).unwrap_or_default();
        let peers = self.peers.iter().rev().take_while(|peers| peers.start >= last.start).count();
        PartitionProgress { rows: before.rows + last.len(), peers: before.peers + peers }
    }
}

/// Normalizes -0.0 to 0.0 so that they compare equal.
fn normalize_zero(key: &ArrayRef) -> ArrayRef {
    match key.data_type() {
        DataType::Float64 => {
            let values: Float64Array = key.as_primitive::<Float64Type>().unary(|value| value + 0.0);
            Arc::new(values)
        }
        _ => Arc::clone(key),
    }
}

/// `ROWS|RANGE BETWEEN start AND end`.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    /// True for RANGE, whose bounds are based on peer groups rather than on single rows.
    pub range: bool,
    pub start: WindowBound,
    pub end: WindowBound,
    /// Window name, for error messages.
    pub window: Arc<str>,
}

/// One bound of a frame.
#[derive(Debug, Clone, PartialEq)]
pub enum WindowBound {
    /// The first or last row of the partition.
    Unbounded,
    CurrentRow,
    /// ROWS: `count` rows preceding or following.
    Rows {
        count: Expr,
        following: bool,
    },
    /// RANGE: the first or last row whose `key` does not exceed the current row's `limit`.
    Range {
        key: Expr,
        limit: Expr,
        desc: bool,
    },
}

impl WindowBound {
    pub(super) fn exprs(&self) -> Vec<&Expr> {
        match self {
            WindowBound::Range { key, limit, .. } => vec![key, limit],
            WindowBound::Rows { count, .. } => vec![count],
            WindowBound::Unbounded | WindowBound::CurrentRow => Vec::new(),
        }
    }

    pub(super) fn exprs_mut(&mut self) -> Vec<&mut Expr> {
        match self {
            WindowBound::Range { key, limit, .. } => vec![key, limit],
            WindowBound::Rows { count, .. } => vec![count],
            WindowBound::Unbounded | WindowBound::CurrentRow => Vec::new(),
        }
    }
}

/// The frame of one row, as the half-open row range `from..to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameSpan {
    pub from: u32,
    pub to: u32,
}

impl Frame {
    /// Returns the per-row expressions that the bounds depend on.
    pub(super) fn inputs(&self) -> Vec<&Expr> {
        let is_per_row = |bound: &&WindowBound| matches!(bound, WindowBound::Range { .. });
        [&self.start, &self.end].into_iter().filter(is_per_row).flat_map(WindowBound::exprs).collect()
    }

    /// Computes the frame of each row. Within a partition, both bounds only move forward.
    pub(super) fn spans(
        &self,
        ctx: &EvalContext,
        inputs: &[ArrayRef],
        rows: &WindowRows,
    ) -> Result<Vec<FrameSpan>> {
        let (first, last) = match self.start {
            WindowBound::Range { .. } => inputs.split_at(2),
            _ => (&[][..], inputs),
        };
        let starts = self.edges(&self.start, false, ctx, first, rows)?;
        let ends = self.edges(&self.end, true, ctx, last, rows)?;
        Ok(starts.into_iter().zip(ends).map(|(from, to)| FrameSpan { from, to: to.max(from) }).collect())
    }

    /// Computes one bound for each row: the frame start, or the exclusive end if `end` is set.
    fn edges(
        &self,
        bound: &WindowBound,
        end: bool,
        ctx: &EvalContext,
        inputs: &[ArrayRef],
        rows: &WindowRows,
    ) -> Result<Vec<u32>> {
        let edge = |range: &Range<usize>| if end { range.end } else { range.start } as u32;
        let mut edges = Vec::with_capacity(rows.count);
        match bound {
            WindowBound::Unbounded => {
                rows.partitions
                    .iter()
                    .for_each(|partition_rows| edges.resize(partition_rows.end, edge(partition_rows)));
            }
            WindowBound::CurrentRow if self.range => {
                rows.peers.iter().for_each(|peers| edges.resize(peers.end, edge(peers)));
            }
            WindowBound::CurrentRow => {
                edges.extend((0..rows.count).map(|row| (row + usize::from(end)) as u32))
            }
            WindowBound::Rows { count, following } => {
                let count = self.distance(ctx, count)?;
                for partition_rows in &rows.partitions {
                    edges.extend(partition_rows.clone().map(|row| {
                        let row = row + usize::from(end);
                        let moved =
                            if *following { row.saturating_add(count) } else { row.saturating_sub(count) };
                        moved.clamp(partition_rows.start, partition_rows.end) as u32
                    }));
                }
            }
            WindowBound::Range { desc, .. } => {
                // NULLs compare equal, so the frame of a row with a NULL key ends at its peers.
                let options = SortOptions { descending: *desc, nulls_first: !desc };
                let compare = make_comparator(&inputs[0], &inputs[1], options)?;
                for partition_rows in &rows.partitions {
                    let mut position = partition_rows.start;
                    for row in partition_rows.clone() {
                        while position < partition_rows.end
                            && match compare(position, row) {
                                Ordering::Less => true,
                                Ordering::Equal => end,
                                Ordering::Greater => false,
                            }
                        {
                            position += 1;
                        }
                        edges.push(position as u32);
                    }
                }
            }
        }
        Ok(edges)
    }

    fn distance(&self, ctx: &EvalContext, count: &Expr) -> Result<usize> {
        let value = count.eval_scalar(ctx)?.as_u64();
        let value = value.ok_or_else(|| Error::IllegalFrame { window: self.window.to_string() })?;
        Ok(usize::try_from(value).unwrap_or(usize::MAX))
    }
}
