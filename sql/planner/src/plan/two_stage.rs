//! Splits aggregate functions into two stages: the first aggregates rows into small groups, and the second
//! merges those groups.
//!
//! Only functions whose result is exact in any order are split. A floating-point sum would be rounded
//! differently.
//!
//! | Function | First stage | Second stage |
//! |---|---|---|
//! | `SUM(x)` | `s = SUM(x)` | `SUM(s)` |
//! | `COUNT(x)` | `c = COUNT(x)` | `IFNULL(SUM(c), 0)` |
//! | `AVG(x)` | `s` and `c` | `SUM(s) / SUM(c)` |
//! | `MIN(x)`, `MAX(x)`, any value | The function | The function |

use std::sync::Arc;

use rutile_expr::{EvalContext, Expr, registry};
use rutile_operators::agg;
use rutile_types::FieldType;
use rutile_types::decimal::DECIMAL_PRECISION_MAX;
use rutile_types::field_type::Family;

use super::exprs::{column_expr, same_expr};
use super::logical::BoundAggregateCall;
use super::schema::{ColumnId, OutputColumn};

/// The calls of both stages of an aggregation.
pub struct TwoStages<'a> {
    eval: Arc<EvalContext>,
    new_id: &'a mut dyn FnMut() -> ColumnId,
    first: Vec<BoundAggregateCall>,
    second: Vec<BoundAggregateCall>,
}

/// One of the stages.
#[derive(Clone, Copy)]
pub enum Stage {
    First,
    Second,
}

impl<'a> TwoStages<'a> {
    /// Starts without calls. `new_id` allocates the columns of their results.
    pub fn new(eval: &EvalContext, new_id: &'a mut dyn FnMut() -> ColumnId) -> Self {
        TwoStages { eval: Arc::new(eval.for_folding()), new_id, first: Vec::new(), second: Vec::new() }
    }

    /// Adds the calls that compute `call`, and returns its result as an expression over the second stage.
    /// Returns `None` if it cannot be split.
    pub fn split(&mut self, call: &BoundAggregateCall) -> Option<Expr> {
        if call.distinct || !call.order_by.is_empty() {
            return None;
        }
        let result = match call.name.as_str() {
            "min" | "max" | "first_row" => return self.both(&call.name, &call.name, &call.args),
            "count" => {
                let count = self.both("count", "sum", &call.args)?;
                registry::resolve(&self.eval, "ifnull", vec![count, Expr::int(0)]).ok()?
            }
            "sum" if is_exact_sum(call) => self.both("sum", "sum", &call.args)?,
            "avg" if is_exact_sum(call) => {
                let sum = self.both("sum", "sum", &call.args)?;
                let count = self.both("count", "sum", &call.args)?;
                registry::resolve(&self.eval, "/", vec![sum, count]).ok()?
            }
            _ => return None,
        };
        Some(registry::cast(result, call.output.ty.clone()))
    }

    /// Returns the number of rows in a group of the first stage, as a column that may be NULL.
    pub fn row_count(&mut self) -> Option<Expr> {
        let Expr::Column { index, .. } = self.add(Stage::First, "count", Vec::new())? else { return None };
        Some(Expr::column(index, "", FieldType::bigint()))
    }

    /// Returns the calls of the first stage and of the second.
    pub fn finish(self) -> (Vec<BoundAggregateCall>, Vec<BoundAggregateCall>) {
        (self.first, self.second)
    }

    fn both(&mut self, first: &str, second: &str, args: &[Expr]) -> Option<Expr> {
        let partial = self.add(Stage::First, first, args.to_vec())?;
        self.add(Stage::Second, second, vec![partial])
    }

    /// Adds a call to a stage unless it has an equal one, and returns the column of its result.
    pub fn add(&mut self, stage: Stage, name: &str, args: Vec<Expr>) -> Option<Expr> {
        let calls = match stage {
            Stage::First => &mut self.first,
            Stage::Second => &mut self.second,
        };
        let is_equal = |call: &&BoundAggregateCall| {
            call.name == name
                && call.args.len() == args.len()
                && call.args.iter().zip(&args).all(|(a, b)| same_expr(a, b))
        };
        if let Some(existing) = calls.iter().find(is_equal) {
            return Some(column_expr(&existing.output));
        }
        let output = OutputColumn::computed((self.new_id)(), "", FieldType::null());
        let mut call = BoundAggregateCall::new(name, args, output);
        call.output.ty = agg::resolve(&self.eval, call.to_agg_call()).ok()?.field_type.with_not_null(false);
        let result = column_expr(&call.output);
        calls.push(call);
        Some(result)
    }
}

/// Returns whether a SUM or AVG is of exact numbers, and so narrow that no sum of them overflows.
pub fn is_exact_sum(call: &BoundAggregateCall) -> bool {
    /// Number of digits that SUM adds to the precision of its argument.
    const SUM_DIGITS: u32 = 22;
    let is_exact = |ty: &FieldType| {
        matches!(ty.family(), Family::Int | Family::Decimal)
            && ty.decimal_precision() + SUM_DIGITS <= DECIMAL_PRECISION_MAX
    };
    call.args.iter().all(|arg| is_exact(arg.field_type()))
}
