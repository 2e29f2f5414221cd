//! Window functions over rows sorted by their PARTITION BY and ORDER BY keys.
//!
//! [`resolve`] turns a name and arguments into a [`WindowFunction`] with MySQL's result type. It is evaluated
//! over whole partitions at a time (see `WindowRows`), with arrays as input and output. Frames only move
//! forward, which allows linear-time evaluation (see the `slide` module).

mod aggregates;
mod frame;
mod ranks;
mod slide;
mod values;

use std::any::Any;
use std::sync::Arc;

use arrow::array::ArrayRef;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::coercion;
use rutile_expr::registry;
use rutile_types::FieldType;
use rutile_types::field_type::{Family, NOT_FIXED_DECIMALS};

use super::agg::{self, AggregateCall};

pub use frame::{Frame, PartitionProgress, WindowBound, WindowRows};

/// An unresolved window function call: `name(args) OVER (… frame)`.
#[derive(Debug, Clone)]
pub struct WindowCall {
    /// Function name in lower case.
    pub name: String,
    pub args: Vec<Expr>,
    /// Whether an aggregate ignores duplicates. Only ST_Collect can.
    pub distinct: bool,
    pub frame: Frame,
}

impl WindowCall {
    /// Returns the arguments and the frame bound expressions.
    pub fn exprs(&self) -> impl Iterator<Item = &Expr> {
        self.args.iter().chain(self.frame.start.exprs()).chain(self.frame.end.exprs())
    }

    /// Mutable version of [`WindowCall::exprs`].
    pub fn exprs_mut(&mut self) -> impl Iterator<Item = &mut Expr> {
        let Frame { start, end, .. } = &mut self.frame;
        self.args.iter_mut().chain(start.exprs_mut()).chain(end.exprs_mut())
    }
}

/// A resolved window function.
#[derive(Debug)]
pub struct WindowFunction {
    kind: WindowKind,
    frame: Frame,
    /// Per-row inputs: the arguments, followed by the expressions of the frame bounds.
    pub inputs: Vec<Expr>,
    pub field_type: FieldType,
    carry: CarryState,
}

/// State carried over from the rows of a partition that have already been output.
#[derive(Debug, Default)]
struct CarryState(Option<Box<dyn Any + Send>>);

impl CarryState {
    fn take<S: 'static>(&mut self) -> Option<S> {
        self.0.take()?.downcast().ok().map(|carried| *carried)
    }

    fn put<S: Send + 'static>(&mut self, carried: S) {
        self.0 = Some(Box::new(carried));
    }
}

/// The rows that must be buffered before a function can produce the result for a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lookahead {
    /// Only the row itself.
    Row,
    /// All peers of the row.
    Peers,
    /// The whole partition.
    Partition,
}

#[derive(Debug)]
enum WindowKind {
    Rank(ranks::Ranking),
    /// NTILE with its constant number of buckets.
    Ntile(Expr),
    Value(values::ValueFunction),
    Aggregate(aggregates::WindowAggregate),
}

/// Resolves a window function call.
///
/// # Errors
///
/// Fails if the function is unknown or its arguments are invalid.
pub fn resolve(ctx: &Arc<EvalContext>, call: WindowCall) -> Result<WindowFunction> {
    let WindowCall { name, args, distinct, frame } = call;
    let (kind, mut inputs, field_type) = match name.as_str() {
        "ntile" => {
            let buckets = args.into_iter().next().unwrap_or_else(Expr::null);
            (WindowKind::Ntile(buckets), Vec::new(), rank_type())
        }
        "first_value" | "last_value" | "nth_value" | "lag" | "lead" => resolve_value(ctx, &name, args)?,
        _ => match ranks::Ranking::from_name(&name) {
            Some(rank) => {
                let field_type = if rank.is_fraction() { fraction_type() } else { rank_type() };
                (WindowKind::Rank(rank), Vec::new(), field_type)
            }
            None => {
                let call = AggregateCall { name, args, distinct, ..AggregateCall::default() };
                let (kind, inputs, field_type) = aggregates::resolve(agg::resolve(ctx, call.clone())?, &call);
                (WindowKind::Aggregate(kind), inputs, field_type)
            }
        },
    };
    inputs.extend(frame.inputs().into_iter().cloned());
    Ok(WindowFunction { kind, frame, inputs, field_type, carry: CarryState::default() })
}

fn resolve_value(
    ctx: &EvalContext,
    name: &str,
    args: Vec<Expr>,
) -> Result<(WindowKind, Vec<Expr>, FieldType)> {
    let mut args = args.into_iter();
    let value = args.next().ok_or_else(|| Error::WrongParamCount { function: name.to_owned() })?;
    let value = match value.field_type().family() {
        Family::Enum => registry::to_string(ctx, value, None),
        _ => value,
    };
    let number = args.next();
    let (value, default) = match args.next() {
        None => (value, None),
        Some(default) => {
            let common = coercion::common_type(ctx, &[&value, &default], name)?;
            (registry::cast(value, common.clone()), Some(registry::cast(default, common)))
        }
    };
    let not_null =
        default.as_ref().is_some_and(|default| default.field_type().not_null) && value.field_type().not_null;
    let field_type = FieldType { not_null, zerofill: false, ..value.field_type().clone() };
    let number = number.unwrap_or_else(|| Expr::int(1));
    let kind = match name {
        "first_value" => values::ValueFunction::First,
        "last_value" => values::ValueFunction::Last,
        "nth_value" => values::ValueFunction::Nth(number),
        "lag" => values::ValueFunction::Lag(number),
        _ => values::ValueFunction::Lead(number),
    };
    Ok((WindowKind::Value(kind), [Some(value), default].into_iter().flatten().collect(), field_type))
}

impl WindowFunction {
    /// Returns which rows must be buffered before a result can be produced.
    #[must_use]
    pub fn lookahead(&self) -> Lookahead {
        match &self.kind {
            WindowKind::Rank(ranks::Ranking::RowNumber) => Lookahead::Row,
            WindowKind::Rank(ranks::Ranking::Rank | ranks::Ranking::DenseRank) => Lookahead::Peers,
            WindowKind::Aggregate(kind) if kind.can_carry() => match (&self.frame.start, &self.frame.end) {
                (WindowBound::Unbounded, WindowBound::CurrentRow) if self.frame.range => Lookahead::Peers,
                (WindowBound::Unbounded, WindowBound::CurrentRow) => Lookahead::Row,
                _ => Lookahead::Partition,
            },
            _ => Lookahead::Partition,
        }
    }

    /// Evaluates the function for all rows. `inputs` are the values of [`WindowFunction::inputs`]. If `rows`
    /// continues a partition, it must be the last partition of the previous call.
    ///
    /// # Errors
    ///
    /// Returns `WrongArguments` or `IllegalFrame` for an invalid count or offset. Also fails on overflow, if
    /// the memory quota is exceeded or if the statement is killed.
    pub fn eval(&mut self, ctx: &EvalContext, inputs: &[ArrayRef], rows: &WindowRows) -> Result<ArrayRef> {
        if rows.before.is_none() {
            self.carry = CarryState::default();
        }
        let (args, bounds) = inputs.split_at(inputs.len() - self.frame.inputs().len());
        match &self.kind {
            WindowKind::Rank(rank) => Ok(rank.eval(rows)),
            WindowKind::Ntile(buckets) => ranks::ntile(eval_positive_arg(ctx, buckets, "ntile")?, rows),
            WindowKind::Value(value) => value.eval(ctx, args, rows, || self.frame.spans(ctx, bounds, rows)),
            WindowKind::Aggregate(kind) => {
                let spans = self.frame.spans(ctx, bounds, rows)?;
                kind.eval(ctx, args, &spans, &self.field_type, &mut self.carry)
            }
        }
    }
}

/// Evaluates a constant argument that must be a positive integer.
fn eval_positive_arg(ctx: &EvalContext, number: &Expr, function: &str) -> Result<usize> {
    let value = number.eval_scalar(ctx)?.as_u64().and_then(|value| usize::try_from(value).ok());
    value.filter(|value| *value > 0).ok_or_else(|| Error::WrongArguments { to: function.to_owned() })
}

fn rank_type() -> FieldType {
    FieldType::bigint_unsigned().with_flen(21).with_not_null(true)
}

fn fraction_type() -> FieldType {
    FieldType::double().with_decimals(NOT_FIXED_DECIMALS).with_not_null(true)
}
