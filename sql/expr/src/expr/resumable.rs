//! Resumable evaluation of an expression for one row.
//!
//! An [`Evaluation`] evaluates arguments from left to right and skips the branches that are not taken, as the
//! ordinary evaluator does. When it reaches a subquery, it suspends so that its caller can run the subquery
//! asynchronously. Nothing is evaluated twice, so side effects occur once and in order.

use rutile_error::Result;
use rutile_types::Datum;

use super::eval::EvalValue;
use super::{Call, Expr};
use crate::ValueCharge;
use crate::context::EvalContext;
use crate::convert;

/// The state of evaluating one expression for one row.
pub struct Evaluation<'a> {
    ctx: &'a EvalContext,
    row: &'a [Datum],
    /// The calls that are waiting for an argument, outermost first.
    frames: Vec<Frame<'a>>,
}

/// The point at which an [`Evaluation`] stopped.
pub enum Progress<'a> {
    Done(Datum),
    /// The evaluation needs the result of a subquery, to be passed to [`Evaluation::resume`].
    Subquery {
        call: &'a Call,
        outer_values: Vec<Datum>,
    },
}

struct Frame<'a> {
    call: &'a Call,
    /// Index of the argument being evaluated.
    index: usize,
    /// The values of the preceding arguments. A conditional function keeps only those that it still needs.
    values: Vec<Datum>,
    charge: ValueCharge,
}

enum Action<'a> {
    Evaluate(&'a Expr),
    Return(Datum),
    Suspend(Progress<'a>),
}

/// Returns whether a function evaluates its arguments after the first only if they are needed.
#[must_use]
pub fn is_conditional(function: &str) -> bool {
    matches!(function, "and" | "or" | "case" | "if" | "nullif" | "coalesce" | "ifnull" | "elt")
}

impl<'a> Evaluation<'a> {
    /// Creates an evaluation whose column references read `row`.
    #[must_use]
    pub fn new(ctx: &'a EvalContext, row: &'a [Datum]) -> Evaluation<'a> {
        Evaluation { ctx, row, frames: Vec::new() }
    }

    /// Evaluates `expr` up to its result or its first subquery.
    ///
    /// # Errors
    ///
    /// Fails if a function fails.
    pub fn start(&mut self, expr: &'a Expr) -> Result<Progress<'a>> {
        self.run(Action::Evaluate(expr))
    }

    /// Continues with the result of the subquery that the evaluation stopped at.
    ///
    /// # Errors
    ///
    /// Fails if a function fails.
    pub fn resume(&mut self, result: Datum) -> Result<Progress<'a>> {
        self.run(Action::Return(result))
    }

    fn run(&mut self, mut action: Action<'a>) -> Result<Progress<'a>> {
        loop {
            action = match action {
                Action::Evaluate(expr @ Expr::Call(call)) if expr.runs_subquery() => {
                    self.frames.push(Frame {
                        call,
                        index: 0,
                        values: Vec::new(),
                        charge: ValueCharge::default(),
                    });
                    Action::Evaluate(&call.args[0])
                }
                Action::Evaluate(expr) => Action::Return(expr.eval_row(self.ctx, self.row)?),
                Action::Return(value) => match self.frames.pop() {
                    Some(frame) => self.accept_argument(frame, value)?,
                    None => return Ok(Progress::Done(value)),
                },
                Action::Suspend(progress) => return Ok(progress),
            };
        }
    }

    /// Passes the value of its current argument to a call, and returns what the call does next.
    fn accept_argument(&mut self, mut frame: Frame<'a>, value: Datum) -> Result<Action<'a>> {
        let ctx = self.ctx;
        let call = frame.call;
        let index = frame.index;
        let truth = |value: &Datum| convert::to_bool(ctx, value, call.args[index].field_type());
        let is_last = index + 1 == call.args.len();
        let branch =
            |index: usize| call.args.get(index).map_or(Action::Return(Datum::Null), Action::Evaluate);
        frame.index += 1;
        match call.func.name {
            name @ ("and" | "or") => {
                let decisive = name == "or";
                match truth(&value)? {
                    Some(truth) if truth == decisive => return Ok(Action::Return(Datum::bool(decisive))),
                    Some(_) => {}
                    None => frame.values.push(Datum::Null),
                }
                if is_last {
                    return Ok(Action::Return(frame.values.pop().unwrap_or(Datum::bool(!decisive))));
                }
            }
            "case" | "if" | "nullif" => {
                if truth(&value)? == Some(true) {
                    return Ok(branch(index + 1));
                }
                frame.index += 1;
                if frame.index + 1 >= call.args.len() {
                    return Ok(branch(frame.index));
                }
            }
            "coalesce" | "ifnull" if is_last || !value.is_null() => return Ok(Action::Return(value)),
            "coalesce" | "ifnull" => {}
            "elt" => {
                let chosen = value.as_u64().and_then(|n| usize::try_from(n).ok()).filter(|n| *n >= 1);
                return Ok(chosen.map_or(Action::Return(Datum::Null), branch));
            }
            _ if !is_last => {
                frame.charge.add(&value, &ctx.memory)?;
                frame.values.push(value);
            }
            _ => {
                frame.values.push(value);
                if call.subquery_slot().is_some() {
                    let outer_values = frame.values.split_off(1);
                    return Ok(Action::Suspend(Progress::Subquery { call, outer_values }));
                }
                let args: Vec<EvalValue> = frame.values.into_iter().map(EvalValue::Scalar).collect();
                return Ok(Action::Return(call.apply(ctx, &args, 1)?.get(&call.field_type, 0)));
            }
        }
        let next = &call.args[frame.index];
        self.frames.push(frame);
        Ok(Action::Evaluate(next))
    }
}
