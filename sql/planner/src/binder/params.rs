//! Parameters (`?`) and the types that they take from their context (MySQL manual, "PREPARE Statement").
//!
//! The context is used twice:
//!
//! - When a statement is prepared, the derived types are reported to the client. Drivers encode values by
//!   them: Connector/J marks a number as unsigned only if its parameter is.
//! - When it is executed, a parameter normally has the type of its value. Many drivers bind every value as a
//!   string, which would turn exact arithmetic into floating-point arithmetic. As in MySQL, a string is
//!   therefore read as an exact number if the operands next to it are integers or decimals.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use rutile_error::Result;
use rutile_expr::{EvalContext, Expr, registry};
use rutile_parser::ast;
use rutile_parser::ast::{BinaryOp, UnaryOp};
use rutile_types::decimal::{DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX, DecimalLiteral};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::number::Consumed;
use rutile_types::{Collation, Datum, FieldType, MysqlType, number};

use super::builder::ExprBuilder;
use super::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::DerivedParam;

/// Collects the derived type of each parameter. The first context that determines a type wins.
pub(super) struct ParamDeriver {
    /// One entry per parameter while a statement is being prepared, and none otherwise.
    params: RefCell<Vec<Option<DerivedParam>>>,
}

impl ParamDeriver {
    pub(super) fn new(params: usize) -> Self {
        ParamDeriver { params: RefCell::new(vec![None; params]) }
    }

    /// Derives the type of `value`, if it is a parameter, from the type of its destination.
    pub(super) fn assign(&self, value: &ast::Expr, to: &FieldType) {
        if let ast::Expr::Param(index) = value
            && let Some(param) = self.params.borrow_mut().get_mut(*index)
        {
            param.get_or_insert_with(|| DerivedParam { ty: widest_type(to), is_assigned: true });
        }
    }

    /// Derives the types of the parameters that INSERT … SELECT selects directly.
    pub(super) fn assign_selected<'t>(&self, query: &ast::Query, to: impl Iterator<Item = &'t FieldType>) {
        let ast::SetExpr::Select(select) = &query.body else { return };
        for (item, ty) in select.items.iter().zip(to) {
            // The positions of the items after a wildcard are not known here.
            let ast::SelectItem::Expr { expr, .. } = item else { return };
            self.assign(expr, ty);
        }
    }

    /// Derives the types of the parameters among the operands of `function` from its other operands.
    pub(super) fn call(&self, function: &str, args: &[Expr]) {
        let mut params = self.params.borrow_mut();
        if params.is_empty() {
            return;
        }
        let (operands, is_arithmetic) = match function {
            "+" | "-" | "*" | "/" | "%" | "div" => (args, true),
            "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "in" | "between" => (args, false),
            "coalesce" | "ifnull" | "nullif" | "greatest" | "least" => (args, false),
            "if" => (args.get(1..).unwrap_or_default(), false),
            _ => return,
        };
        // Higher indexes are the slots of subqueries.
        let count = params.len();
        let param_index = |operand: &Expr| match operand {
            Expr::Param { index, .. } if *index < count => Some(*index),
            _ => None,
        };
        let others = operands.iter().filter(|operand| param_index(operand).is_none());
        let mut types = others.map(Expr::field_type).filter(|ty| ty.tp != MysqlType::Null);
        let mut ty = match types.next() {
            Some(first) if is_arithmetic && !first.is_numeric() => FieldType::double(),
            Some(first) => widest_type(first),
            None => return,
        };
        ty.unsigned &= types.all(|other| other.unsigned);
        for index in operands.iter().filter_map(param_index) {
            params[index].get_or_insert_with(|| DerivedParam { ty: ty.clone(), is_assigned: false });
        }
    }

    pub(super) fn finish(self) -> Vec<Option<DerivedParam>> {
        self.params.into_inner()
    }
}

/// Returns the type of a parameter that stands for a value of type `ty`.
fn widest_type(ty: &FieldType) -> FieldType {
    match (ty.tp, ty.family()) {
        (MysqlType::Year | MysqlType::Date | MysqlType::Json, _) => FieldType::new(ty.tp),
        (MysqlType::Geometry, _) => FieldType::geometry(None),
        (MysqlType::Bit, _) => FieldType::new(ty.tp).with_flen(64),
        (_, Family::Int) => FieldType::bigint().with_unsigned(ty.unsigned).with_flen(21),
        (_, Family::Double) => FieldType::double().with_flen(23),
        (_, Family::Decimal) => FieldType::decimal(DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX),
        (_, Family::Time) => FieldType::datetime(6),
        (_, Family::Duration) => FieldType::time(6),
        _ if ty.is_blob() => FieldType::varchar(LENGTH_UNSPECIFIED, ty.collation),
        _ if ty.is_binary_string() => FieldType::varchar(65_535, Collation::Binary),
        _ => DerivedParam::default_type(),
    }
}

/// The type that parameters take from the operands next to them.
#[derive(Clone)]
pub(super) struct ParameterContext {
    /// BIGINT, BIGINT UNSIGNED or the widest DECIMAL.
    ty: FieldType,
    /// Whether a decimal keeps the scale that it is written with, as in MySQL's results of IF and CASE:
    /// `'1.50'` has scale 2. Otherwise it has the maximum scale.
    keeps_scale: bool,
}

/// A parameter in a LIMIT clause that is a variable of a stored program, and the values for which the plan is
/// valid.
type LimitVariable = (usize, RangeInclusive<u64>);

/// The placeholders of the text that is being bound: their types, and the expressions that they stand for.
pub(super) struct Parameters<'a> {
    deriver: ParamDeriver,
    /// Set while operands that consist only of parameters are being bound.
    context: Option<ParameterContext>,
    /// The values that the parameters stand for, in an expression of a stored program that has no plan.
    variable_operands: Option<Vec<Expr>>,
    /// The operands that the numbered columns stand for, while a site of a generic plan is being bound.
    site_operands: &'a [Expr],
    /// See `Plan::limit_variables`. `None` unless a whole statement of a stored program is bound.
    limit_variables: Option<Vec<LimitVariable>>,
}

impl<'a> Parameters<'a> {
    /// Creates the state for a text with `count` parameter markers.
    pub fn new(ctx: BindContext<'_>, count: usize) -> Self {
        let is_being_prepared = ctx.param_types.is_empty();
        Parameters {
            deriver: ParamDeriver::new(if is_being_prepared { count } else { 0 }),
            context: None,
            variable_operands: None,
            site_operands: &[],
            limit_variables: None,
        }
    }

    pub fn deriver(&self) -> &ParamDeriver {
        &self.deriver
    }

    /// Returns a builder of calls, which derives the types of the parameters among their arguments.
    pub fn builder<'b>(&'b self, eval: &'b EvalContext) -> ExprBuilder<'b> {
        ExprBuilder::new(eval, &self.deriver)
    }

    /// Makes parameter `n` stand for `operands[n]`.
    pub fn set_variable_operands(&mut self, operands: Vec<Expr>) {
        self.variable_operands = Some(operands);
    }

    pub fn has_variable_operands(&self) -> bool {
        self.variable_operands.is_some()
    }

    /// Makes the column that is named `n` in a site's template stand for `operands[n]`.
    pub fn set_site_operands(&mut self, operands: &'a [Expr]) {
        self.site_operands = operands;
    }

    /// Starts to record the variables of a stored program that occur in LIMIT clauses.
    pub fn record_limit_variables(&mut self) {
        self.limit_variables = Some(Vec::new());
    }

    /// Returns the variables in LIMIT clauses so far, if they are recorded.
    pub fn limit_variables_mut(&mut self) -> Option<&mut Vec<LimitVariable>> {
        self.limit_variables.as_mut()
    }

    /// Returns `Plan::derived_params` and `Plan::limit_variables`.
    pub fn finish(self) -> (Vec<Option<DerivedParam>>, Vec<LimitVariable>) {
        (self.deriver.finish(), self.limit_variables.unwrap_or_default())
    }

    pub fn bind_param(&self, ctx: BindContext<'_>, index: usize) -> Expr {
        if let Some(operand) = self.variable_operands.as_ref().and_then(|operands| operands.get(index)) {
            return operand.clone();
        }
        if let Some(ty) = ctx.variable_types.and_then(|types| types.get(index)) {
            return Expr::variable(index, ty.clone());
        }
        let eval = ctx.eval;
        let bound_type = ctx.param_types.get(index).cloned();
        let (field_type, context) = match (bound_type, self.context.clone()) {
            (Some(bound), Some(context)) if bound.is_string() => (bound, context),
            // While the statement is being prepared, there is no value yet.
            (Some(field_type), _) | (None, Some(ParameterContext { ty: field_type, .. })) => {
                return Expr::param(index, field_type);
            }
            (None, None) => {
                let field_type = FieldType::varchar(LENGTH_UNSPECIFIED, eval.connection_collation);
                return Expr::param(index, field_type);
            }
        };
        // The type depends on the digits, so the plan is valid for this execution only.
        eval.state.mark_execution_dependent();
        let text = eval.params.get(index).and_then(Datum::as_bytes).map(String::from_utf8_lossy);
        match text.and_then(|text| exact_number(text.trim(), &context)) {
            Some(number) => number,
            // The conversion reports the malformed number.
            None => registry::cast(Expr::param(index, field_type), context.ty),
        }
    }

    /// Returns the operand that a column of a site's template stands for.
    pub fn site_operand(&self, name: &ast::ColumnName) -> Option<Expr> {
        self.site_operands.first()?;
        self.site_operands.get(name.name.parse::<usize>().ok()?).cloned()
    }
}

impl Binder<'_> {
    /// Binds values that are converted to one type, such as the operands of `+` or the arguments of COALESCE.
    /// Parameters take their type from the other values. The operands from position `first_branch` on are
    /// evaluated only if they are needed.
    pub(super) fn bind_operands(
        &mut self,
        operands: &[&ast::Expr],
        first_branch: Option<usize>,
        names: &mut ExprScope<'_>,
    ) -> Result<Vec<Expr>> {
        let mut bound = vec![Expr::null(); operands.len()];
        let mut untyped = Vec::new();
        for (position, operand) in operands.iter().enumerate() {
            if is_untyped(operand) {
                untyped.push(position)
            } else if first_branch.is_some_and(|first| position >= first) {
                bound[position] = self.bind_branch(operand, names)?;
            } else {
                bound[position] = self.bind_expr(operand, names)?;
            }
        }
        if untyped.is_empty() {
            return Ok(bound);
        }
        let context = if untyped.len() == operands.len() {
            self.params.context.clone()
        } else {
            exact_context(bound.iter().map(Expr::field_type), first_branch == Some(0))
        };
        for position in untyped {
            bound[position] = self.bind_in_context(operands[position], context.clone(), names)?;
        }
        Ok(bound)
    }

    /// Binds an assigned expression. If it consists of parameters, they take the type of `column`.
    pub(super) fn bind_assigned(
        &mut self,
        value: &ast::Expr,
        column: &FieldType,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        if let Some(bound) =
            self.recorder.bind_assigned_site(self.ctx, &self.views, &mut self.facts, value, column)
        {
            return Ok(bound);
        }
        if column.tp != MysqlType::Json
            && let Some(digits) = overlong_number(value)
        {
            return Ok(Expr::string(&digits, Collation::DEFAULT));
        }
        // A bare parameter is converted exactly by the assignment itself.
        let takes_type = !matches!(value, ast::Expr::Param(_)) && is_untyped(value);
        let context = if takes_type { exact_context([column], false) } else { None };
        names.in_assignment = true;
        let bound = self.bind_in_context(value, context, names);
        names.in_assignment = false;
        bound
    }

    fn bind_in_context(
        &mut self,
        expr: &ast::Expr,
        context: Option<ParameterContext>,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let saved = std::mem::replace(&mut self.params.context, context);
        let bound = self.bind_expr(expr, names);
        self.params.context = saved;
        bound
    }
}

/// Returns the text of a numeric literal that fits MySQL's decimals but has too many digits for Rutile's.
fn overlong_number(expr: &ast::Expr) -> Option<String> {
    let (sign, expr) = match expr {
        ast::Expr::Unary { op: UnaryOp::Neg, expr } => ("-", &**expr),
        _ => ("", expr),
    };
    let ast::Expr::Literal(ast::Literal::Decimal(text), _) = expr else { return None };
    let literal = DecimalLiteral::new(text);
    (literal.fits_mysql() && literal.to_decimal().is_none()).then(|| format!("{sign}{literal}"))
}

/// Returns whether the operands of `op` are converted to one numeric type.
pub(super) fn is_arithmetic(op: BinaryOp) -> bool {
    use BinaryOp as B;
    matches!(op, B::Add | B::Sub | B::Mul | B::Div | B::IntDiv | B::Mod)
}

/// Returns whether all arguments of a function have the type of its result.
pub(super) fn has_uniform_arguments(function: &str) -> bool {
    const NAMES: [&str; 9] =
        ["abs", "ceil", "ceiling", "coalesce", "floor", "greatest", "ifnull", "least", "mod"];
    NAMES.iter().any(|name| function.eq_ignore_ascii_case(name))
}

/// Returns whether the type of an expression depends on parameters alone.
fn is_untyped(expr: &ast::Expr) -> bool {
    match expr {
        ast::Expr::Param(_) => true,
        ast::Expr::Unary { op: UnaryOp::Neg | UnaryOp::Plus, expr } => is_untyped(expr),
        // Chains of operators nest on the left, so the right operand is the cheaper one to test.
        ast::Expr::Binary { op, left, right } => is_arithmetic(*op) && is_untyped(right) && is_untyped(left),
        ast::Expr::Function(function) => {
            let takes_type =
                has_uniform_arguments(&function.name) || function.name.eq_ignore_ascii_case("round");
            takes_type && function.args.iter().all(is_untyped)
        }
        _ => false,
    }
}

/// Returns the context that values of `types` give a parameter, if they are all exact numbers.
fn exact_context<'t>(
    types: impl IntoIterator<Item = &'t FieldType>,
    keeps_scale: bool,
) -> Option<ParameterContext> {
    let mut context = None;
    for ty in types {
        match ty.family() {
            Family::Null => {}
            Family::Int if ty.tp != MysqlType::Bit => {
                context = context.or_else(|| Some(FieldType::bigint().with_unsigned(ty.unsigned)));
            }
            Family::Decimal => context = Some(widest_type(ty)),
            _ => return None,
        }
    }
    context.map(|ty| ParameterContext { ty, keeps_scale })
}

/// Reads `text` as a constant: an integer if the context is one and the text has only digits, otherwise a
/// decimal. Returns `None` unless the whole text is a number.
fn exact_number(text: &str, context: &ParameterContext) -> Option<Expr> {
    let ty = &context.ty;
    match text.parse::<u64>().ok().filter(|_| ty.is_integer()) {
        Some(integer) if ty.unsigned => return Some(Expr::literal(Datum::UInt(integer), ty.clone())),
        Some(integer) if i64::try_from(integer).is_ok() => {
            return Some(Expr::literal(Datum::Int(integer as i64), ty.clone()));
        }
        _ => {}
    }
    let (value, consumed) = number::parse_decimal(text);
    if consumed != Consumed::All {
        return None;
    }
    let scale_max = if context.keeps_scale { value.scale() } else { DECIMAL_SCALE_MAX };
    let scale = DECIMAL_PRECISION_MAX.checked_sub(value.int_digits())?.min(u32::from(scale_max)) as u8;
    let precision = if context.keeps_scale { value.precision() } else { DECIMAL_PRECISION_MAX };
    Some(Expr::literal(Datum::Decimal(value.rescale(scale)), FieldType::decimal(precision, scale)))
}
