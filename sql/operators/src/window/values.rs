//! Value window functions: FIRST_VALUE, LAST_VALUE, NTH_VALUE, LAG and LEAD.

use arrow::array::{Array, ArrayRef, UInt32Array, new_null_array};
use arrow::compute::{interleave, take};
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_types::batch_size::take_within_quota;

use super::eval_positive_arg;
use super::frame::{FrameSpan, WindowRows};

/// A window function that returns the value of another row.
#[derive(Debug)]
pub enum ValueFunction {
    First,
    Last,
    /// NTH_VALUE with its constant 1-based position in the frame.
    Nth(Expr),
    /// LAG with its row offset. The frame is ignored.
    Lag(Expr),
    Lead(Expr),
}

impl ValueFunction {
    /// Evaluates the function. `args` are the values and the optional default.
    ///
    /// # Errors
    ///
    /// Returns `WrongArguments` or `IllegalFrame` for an invalid position or offset. Also fails if the memory
    /// quota is exceeded.
    pub fn eval(
        &self,
        ctx: &EvalContext,
        args: &[ArrayRef],
        rows: &WindowRows,
        spans: impl FnOnce() -> Result<Vec<FrameSpan>>,
    ) -> Result<ArrayRef> {
        let take_from_frame = |pick: &dyn Fn(&FrameSpan) -> u32| -> Result<ArrayRef> {
            let indices: UInt32Array = spans()?
                .iter()
                .map(|span| Some(pick(span)).filter(|at| (span.from..span.to).contains(at)))
                .collect();
            take_within_quota(&args[0], &indices, &ctx.memory)
        };
        match self {
            ValueFunction::First => take_from_frame(&|span| span.from),
            ValueFunction::Last => take_from_frame(&|span| span.to.wrapping_sub(1)),
            // Only a parameter can be NULL here.
            ValueFunction::Nth(number) if number.eval_scalar(ctx)?.is_null() => {
                Ok(new_null_array(args[0].data_type(), rows.count))
            }
            ValueFunction::Nth(number) => {
                let number = u32::try_from(eval_positive_arg(ctx, number, "nth_value")?).unwrap_or(u32::MAX);
                take_from_frame(&|span| span.from.saturating_add(number - 1))
            }
            ValueFunction::Lag(offset) => {
                let steps = distance(ctx, offset, "lag")?;
                shifted(args, rows, |row, start, _| row.checked_sub(steps).filter(|at| *at >= start))
            }
            ValueFunction::Lead(offset) => {
                let steps = distance(ctx, offset, "lead")?;
                shifted(args, rows, |row, _, end| row.checked_add(steps).filter(|at| *at < end))
            }
        }
    }
}

fn distance(ctx: &EvalContext, offset: &Expr, function: &str) -> Result<usize> {
    let steps = offset.eval_scalar(ctx)?.as_u64();
    let steps = steps.ok_or_else(|| Error::WrongArguments { to: function.to_owned() })?;
    Ok(usize::try_from(steps).unwrap_or(usize::MAX))
}

/// Returns the value of the row selected by `source_row`, or the current row's default.
fn shifted(
    args: &[ArrayRef],
    rows: &WindowRows,
    source_row: impl Fn(usize, usize, usize) -> Option<usize>,
) -> Result<ArrayRef> {
    let sources = rows
        .partitions
        .iter()
        .flat_map(|partition| partition.clone().map(|row| source_row(row, partition.start, partition.end)));
    match args {
        [values, defaults] => {
            let indices: Vec<(usize, usize)> =
                sources.enumerate().map(|(row, at)| at.map_or((1, row), |at| (0, at))).collect();
            Ok(interleave(&[values.as_ref() as &dyn Array, defaults.as_ref()], &indices)?)
        }
        _ => {
            let indices: UInt32Array = sources.map(|at| at.map(|at| at as u32)).collect();
            Ok(take(&args[0], &indices, None)?)
        }
    }
}
