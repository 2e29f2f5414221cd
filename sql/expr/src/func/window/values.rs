//! Value window functions: FIRST_VALUE, LAST_VALUE, NTH_VALUE, LAG and LEAD.

use arrow::array::{Array, ArrayRef, UInt32Array, new_null_array};
use arrow::compute::{interleave, take};

use super::frame::{Rows, Span};
use super::positive;
use crate::context::EvalContext;
use crate::error::{Error, Result};
use crate::expr::Expr;

/// A window function that returns the value of another row.
#[derive(Debug)]
pub enum Value {
    First,
    Last,
    /// NTH_VALUE with its constant 1-based position in the frame.
    Nth(Expr),
    /// LAG with its row offset. The frame is ignored.
    Lag(Expr),
    Lead(Expr),
}

impl Value {
    /// Evaluates the function. `args` are the values and the optional default.
    ///
    /// # Errors
    ///
    /// Returns `WrongArguments` or `IllegalFrame` for an invalid position or offset.
    pub fn eval(
        &self,
        ctx: &EvalContext,
        args: &[ArrayRef],
        rows: &Rows,
        spans: impl FnOnce() -> Result<Vec<Span>>,
    ) -> Result<ArrayRef> {
        let of_frame = |place: &dyn Fn(&Span) -> u32| -> Result<ArrayRef> {
            let places: UInt32Array = spans()?
                .iter()
                .map(|span| Some(place(span)).filter(|at| (span.from..span.to).contains(at)))
                .collect();
            Ok(take(&args[0], &places, None)?)
        };
        match self {
            Value::First => of_frame(&|span| span.from),
            Value::Last => of_frame(&|span| span.to.wrapping_sub(1)),
            // Only a parameter can be NULL here.
            Value::Nth(number) if number.eval_scalar(ctx)?.is_null() => {
                Ok(new_null_array(args[0].data_type(), rows.count))
            }
            Value::Nth(number) => {
                let number = u32::try_from(positive(ctx, number, "nth_value")?).unwrap_or(u32::MAX);
                of_frame(&|span| span.from.saturating_add(number - 1))
            }
            Value::Lag(by) => {
                let by = distance(ctx, by, "lag")?;
                moved(args, rows, |row, start, _| row.checked_sub(by).filter(|at| *at >= start))
            }
            Value::Lead(by) => {
                let by = distance(ctx, by, "lead")?;
                moved(args, rows, |row, _, end| row.checked_add(by).filter(|at| *at < end))
            }
        }
    }
}

fn distance(ctx: &EvalContext, by: &Expr, function: &str) -> Result<usize> {
    let by = by.eval_scalar(ctx)?.as_u64();
    let by = by.ok_or_else(|| Error::WrongArguments { function: function.to_owned() })?;
    Ok(usize::try_from(by).unwrap_or(usize::MAX))
}

/// Returns the value of the row selected by `source_row`, or the current row's default.
fn moved(
    args: &[ArrayRef],
    rows: &Rows,
    place: impl Fn(usize, usize, usize) -> Option<usize>,
) -> Result<ArrayRef> {
    let places = rows.partitions.iter().flat_map(|all| all.clone().map(|row| place(row, all.start, all.end)));
    match args {
        [values, defaults] => {
            let places: Vec<(usize, usize)> =
                places.enumerate().map(|(row, at)| at.map_or((1, row), |at| (0, at))).collect();
            Ok(interleave(&[values.as_ref() as &dyn Array, defaults.as_ref()], &places)?)
        }
        _ => {
            let places: UInt32Array = places.map(|at| at.map(|at| at as u32)).collect();
            Ok(take(&args[0], &places, None)?)
        }
    }
}
