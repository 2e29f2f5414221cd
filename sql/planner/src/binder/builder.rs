//! Construction of typed calls from arguments that are already bound.

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, registry};
use rutile_parser::ast::BinaryOp;
use rutile_types::MysqlType;

use super::params::ParamDeriver;

/// Maximum length of a row whose order comparison is expanded column by column.
const ROW_CHAIN_MAX: usize = 16;

/// Builds calls of built-in functions and operators, with MySQL's type inference. It resolves no names.
#[derive(Clone, Copy)]
pub(super) struct ExprBuilder<'a> {
    eval: &'a EvalContext,
    deriver: &'a ParamDeriver,
}

impl<'a> ExprBuilder<'a> {
    pub fn new(eval: &'a EvalContext, deriver: &'a ParamDeriver) -> Self {
        ExprBuilder { eval, deriver }
    }

    pub fn eval(self) -> &'a EvalContext {
        self.eval
    }

    /// Builds a call of the named function, with MySQL's type inference.
    pub fn call(self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        self.deriver.call(name, &args);
        let args = match name {
            "and" | "or" | "xor" | "not" | "is_true" | "is_false" => {
                args.into_iter().map(|arg| self.truth_value(arg)).collect::<Result<_>>()?
            }
            _ => args,
        };
        registry::resolve(self.eval, name, args)
    }

    /// Joins conditions with `and` or `or`.
    pub fn connect(self, name: &str, conditions: Vec<Expr>) -> Result<Expr> {
        registry::connect(self.eval, name, conditions)
    }

    /// Converts a value that is used as a condition. A JSON value is true unless it is the number zero.
    pub fn truth_value(self, value: Expr) -> Result<Expr> {
        match value.field_type().tp {
            MysqlType::Json => self.call("<>", vec![value, Expr::int(0)]),
            _ => Ok(value),
        }
    }

    pub fn negate_if(self, negated: bool, test: Expr) -> Result<Expr> {
        if negated { self.call("not", vec![test]) } else { Ok(test) }
    }

    /// Expands a row comparison such as `(a, b) = (c, d)` into column comparisons.
    pub fn compare_rows(self, op: BinaryOp, left: Vec<Expr>, right: Vec<Expr>) -> Result<Expr> {
        if left.len() != right.len() {
            return Err(Error::OperandColumns { columns: left.len() });
        }
        let compare = |name: &str| {
            let pairs = left.iter().zip(&right).map(|(l, r)| self.call(name, vec![l.clone(), r.clone()]));
            pairs.collect::<Result<Vec<Expr>>>()
        };
        match op {
            BinaryOp::Eq | BinaryOp::NullSafeEq => self.connect("and", compare(op_name(op))?),
            BinaryOp::Ne => self.negate_if(true, self.connect("and", compare("=")?)?),
            _ if left.len() == 1 => self.connect("and", compare(op_name(op))?),
            _ => {
                // Lexicographic order: the first part is strictly ordered, or it is equal and the rest
                // decides. Long rows are halved to keep the tree shallow.
                let split = if left.len() > ROW_CHAIN_MAX { left.len() / 2 } else { 1 };
                let mut left = left;
                let mut right = right;
                let left_rest = left.split_off(split);
                let right_rest = right.split_off(split);
                let strict =
                    if matches!(op, BinaryOp::Lt | BinaryOp::Le) { BinaryOp::Lt } else { BinaryOp::Gt };
                let ordered = self.compare_rows(strict, left.clone(), right.clone())?;
                let equal = self.compare_rows(BinaryOp::Eq, left, right)?;
                let rest = self.call("and", vec![equal, self.compare_rows(op, left_rest, right_rest)?])?;
                self.call("or", vec![ordered, rest])
            }
        }
    }

    /// Coerces an operand of `CASE value WHEN other`. A JSON value is compared as a number if `other` is
    /// numeric, and as text otherwise.
    pub fn coerce_case_operand(self, value: &Expr, other: &Expr) -> Expr {
        if value.field_type().tp != MysqlType::Json {
            value.clone()
        } else if other.field_type().is_numeric() {
            registry::to_double(value.clone())
        } else {
            registry::to_string(self.eval, value.clone(), None)
        }
    }

    /// `CASE WHEN … THEN … ELSE … END`
    pub fn case(self, whens: Vec<(Expr, Expr)>, else_: Option<Expr>) -> Result<Expr> {
        let mut args = Vec::with_capacity(whens.len() * 2 + 1);
        for (when, then) in whens {
            args.push(when);
            args.push(then);
        }
        args.extend(else_);
        self.call("case", args)
    }

    /// Builds a boolean CASE whose results are TRUE, FALSE or NULL.
    pub fn boolean_case(self, whens: Vec<(Expr, Expr)>, otherwise: Option<Expr>) -> Result<Expr> {
        let mut value = self.case(whens, otherwise)?;
        if let Expr::Call(call) = &mut value {
            call.field_type.boolean = true;
        }
        Ok(value)
    }

    /// Builds `left op right`. Two rows are equal if all their values are equal.
    pub fn compare_with_subquery_row(self, left: &[Expr], right: &[Expr], op: &'static str) -> Result<Expr> {
        let compare =
            |(l, r): (&Expr, &Expr)| self.call(if op == "<>" { "=" } else { op }, vec![l.clone(), r.clone()]);
        let outcome = self.connect("and", left.iter().zip(right).map(compare).collect::<Result<_>>()?)?;
        if op == "<>" { self.call("not", vec![outcome]) } else { Ok(outcome) }
    }
}

/// Returns an operator's name in the function registry.
pub(super) fn op_name(op: BinaryOp) -> &'static str {
    match op {
        BinaryOp::IntDiv => "div",
        BinaryOp::Concat => "concat",
        BinaryOp::SoundsLike => "=",
        BinaryOp::JsonExtract | BinaryOp::JsonUnquote => "json_extract",
        _ => op.symbol(),
    }
}
