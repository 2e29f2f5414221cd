//! Sites: the expressions of a generic plan that are bound again for each execution, and their slots.

use std::rc::Rc;

use rutile_expr::func::coercion::derivation;
use rutile_expr::result_metadata::{Metadata, MetadataScope};
use rutile_expr::vector::distance::is_distance;
use rutile_expr::{EvalContext, Expr, Volatility};
use rutile_parser::ast;
use rutile_parser::text::shape::{ArgumentKind, list_capacity};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Datum, FieldType, MysqlType};

use super::plain_literals::PlainLiterals;
use super::text::{ShapedText, is_standalone, positions};
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{BindContext, Binder, ExprScope, params};

/// Precision up to which decimals have the same representation.
const NARROW_DECIMAL_DIGITS: u32 = 38;
/// The functions whose constant arguments get slots in an assigned value, or if they vary.
const VALUE_FUNCTIONS: [&str; 7] = ["coalesce", "concat", "greatest", "if", "ifnull", "json_set", "least"];

/// Returns whether a call of the function with this lowercase name can be a site.
pub(super) fn is_site_function(name: &str) -> bool {
    name == "field" || rutile_expr::func::spatial::is_binary(name) || is_distance(name)
}

/// Returns whether an expression can be a site because it chooses among values or combines them.
pub(super) fn is_value_site(expr: &ast::Expr) -> bool {
    let applies = match expr {
        ast::Expr::Binary { op, .. } => return params::is_arithmetic(*op),
        ast::Expr::Function(call) => {
            let name = call.name.to_ascii_lowercase();
            VALUE_FUNCTIONS.contains(&name.as_str()) && call.schema.is_none() && call.over.is_none()
        }
        _ => matches!(expr, ast::Expr::Case { .. }),
    };
    // The operands of a site are bound as if all were evaluated, which would change when a subquery runs.
    applies && !positions(expr).is_empty() && !expr.any(&mut |part| part.is_subquery())
}

/// An expression that is bound again for each execution.
pub(super) struct Site {
    /// The syntax tree, with each operand that is not constant replaced by a column whose name is its index
    /// in `operands`. For `a + b > 5`, the template is `` `0` > 5 ``.
    pub(super) template: ast::Expr,
    /// The bound operands that are not constant.
    pub(super) operands: Vec<Expr>,
    /// The type of the column to which the value is assigned, if the whole site is one constant.
    pub(super) assigned: Option<FieldType>,
    /// Whether the length in the site's type must be exact, because the client may see it.
    pub(super) keeps_length: bool,
    /// Whether the site is an IN list of rows that is padded with its last row.
    pub(super) pads_rows: bool,
    pub(super) bound: BoundSite,
    /// The arguments that can be copied from the text to the slots without binding the site, whenever they
    /// are plain integers or ASCII strings. `None` if the site must be bound.
    pub(super) plain: Option<PlainLiterals>,
    /// The values of the execution that built this plan. `None` if they also depended on something other than
    /// its literals, such as a parameter or a user variable.
    pub(super) first: Option<SiteValues>,
}

/// The result of binding a site. A cached plan applies only if an execution produces an equal result.
#[derive(PartialEq)]
pub(super) struct BoundSite {
    /// The expression in the plan.
    pub(super) expr: Expr,
    /// The result metadata of the constant in each slot, if the site keeps its length.
    pub(super) constants: Vec<Metadata>,
}

/// The text of a site's arguments in one execution, and the values that its slots got from that text.
pub(super) struct SiteValues {
    pub(super) arguments: Vec<(usize, Box<[u8]>)>,
    pub(super) values: Vec<Datum>,
}

impl Site {
    pub(super) fn new(template: ast::Expr, operands: Vec<Expr>, assigned: Option<FieldType>) -> Site {
        let bound = BoundSite { expr: Expr::null(), constants: Vec::new() };
        let keeps_length = false;
        Site { template, operands, assigned, keeps_length, pads_rows: false, bound, plain: None, first: None }
    }

    /// Binds the site with the literals of `text`, and appends the contents of its slots to `values`. With 2
    /// client parameters, `values[0]` is the content of slot 2.
    pub(super) fn bind(
        &self,
        text: ShapedText<'_>,
        ctx: BindContext<'_>,
        values: &mut Vec<Datum>,
    ) -> Option<BoundSite> {
        let mut expr = text.instantiate(&self.template, 0)?;
        if self.pads_rows
            && let ast::Expr::InList { list, .. } = &mut expr
        {
            list.resize(list_capacity(list.len()), list.last()?.clone());
        }
        let mut binder = Binder::new(ctx, 0);
        binder.params.set_site_operands(&self.operands);
        let chain = Rc::new(ScopeChain::default());
        let mut names = ExprScope::new(&chain, Clause::Values);
        let mut expr = match &self.assigned {
            Some(column) => binder.bind_assigned(&expr, column, &mut names).ok()?,
            None => binder.bind_expr(&expr, &mut names).ok()?,
        };
        let eval = ctx.eval;
        let first = ctx.param_types.len();
        let metadata = self.keeps_length.then_some(binder.facts.metadata());
        let mut slots = Slots { eval, first, values, metadata, constants: Vec::new() };
        if self.assigned.is_some() {
            let exact_type = self.keeps_length.then(|| expr.field_type().clone());
            slots.replace(&mut expr, false)?;
            if let Expr::Param { field_type, .. } = &mut expr
                && let Some(exact_type) = exact_type
            {
                *field_type = exact_type;
            }
        } else {
            let list = self.list_argument(text).map(|argument| text.shape.arguments[argument].kind);
            slots.replace_operands(&mut expr, list == Some(ArgumentKind::List))?;
        }
        Some(BoundSite { expr, constants: slots.constants })
    }

    /// Returns the argument that holds all elements of the site's IN list, if there is one.
    pub(super) fn list_argument(&self, text: ShapedText<'_>) -> Option<usize> {
        let ast::Expr::InList { list, .. } = &self.template else { return None };
        text.list_argument(list)
    }

    /// Appends the contents of the slots if all literals are plain.
    pub(super) fn copy_plain(&self, text: ShapedText<'_>, values: &mut Vec<Datum>) -> Option<()> {
        self.plain.as_ref()?.copy(text.shape, text.text, values)
    }

    /// Appends the values that the plan was built with, if the site's literals have not changed. This saves
    /// binding a site such as `state = 'open'`, whose literal is the same in every execution.
    pub(super) fn copy_unchanged(&self, text: ShapedText<'_>, values: &mut Vec<Datum>) -> Option<()> {
        let first = self.first.as_ref()?;
        let is_same = first.arguments.iter().all(|(argument, first)| **first == *text.argument(*argument));
        is_same.then(|| values.extend_from_slice(&first.values))
    }
}

/// Moves constants to parameter slots.
struct Slots<'a> {
    eval: &'a EvalContext,
    /// The number of the client's parameters, which precede the slots.
    first: usize,
    values: &'a mut Vec<Datum>,
    /// Describes the `constants`. Present if the site [keeps its length](Site::keeps_length).
    metadata: Option<&'a MetadataScope>,
    constants: Vec<Metadata>,
}

impl Slots<'_> {
    /// Replaces the constant operands of the operators that a site was bound to.
    fn replace_operands(&mut self, expr: &mut Expr, is_padded: bool) -> Option<()> {
        let Expr::Call(call) = expr else { return Some(()) };
        let name = call.func.name;
        let args = &mut call.args;
        match name {
            "and" | "or" | "not" => args.iter_mut().try_for_each(|arg| self.replace_operands(arg, is_padded)),
            "+" | "-" | "*" | "/" | "%" | "div" => {
                args.iter_mut().try_for_each(|arg| self.replace(arg, true))
            }
            _ if is_site_function(name) => args.iter_mut().try_for_each(|arg| self.replace(arg, false)),
            _ if name == "case" || VALUE_FUNCTIONS.contains(&name) => {
                if self.metadata.is_none() {
                    omit_length(&mut call.field_type, true);
                }
                args.iter_mut().try_for_each(|arg| match arg.function_name() {
                    // `CASE operand WHEN value` is bound to equalities.
                    Some("=") => self.replace_operands(arg, false),
                    _ => self.replace(arg, true),
                })
            }
            "like" => args.iter_mut().take(2).try_for_each(|arg| self.replace(arg, false)),
            "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "in" => {
                if name == "in" && is_padded {
                    let last = args.last()?.clone();
                    args.resize(1 + list_capacity(args.len() - 1), last);
                }
                args.iter_mut().try_for_each(|arg| self.replace(arg, false))
            }
            _ => Some(()),
        }
    }

    /// Replaces `expr` by a slot if it is a constant. Returns `None` if the constant cannot be evaluated. The
    /// slot's type omits the value's length, because the types of the enclosing calls already reflect it.
    fn replace(&mut self, expr: &mut Expr, keeps_precision: bool) -> Option<()> {
        let mut field_type = expr.field_type().clone();
        let coercibility = derivation(expr).coercibility;
        let described = self.metadata.filter(|_| expr.is_constant()).map(|metadata| metadata.describe(expr));
        let value = match expr {
            _ if field_type.family() == Family::Null => return Some(()),
            Expr::Literal { value, .. } => std::mem::take(value),
            Expr::Call(_) if self.is_known(expr) => expr.eval_scalar(self.eval).ok()?,
            _ => return Some(()),
        };
        field_type.not_null = !value.is_null();
        omit_length(&mut field_type, keeps_precision);
        *expr = Expr::Param { index: self.first + self.values.len(), field_type, coercibility };
        self.values.push(value);
        self.constants.extend(described);
        Some(())
    }

    /// Returns whether an expression can be evaluated before the statement starts.
    fn is_known(&self, expr: &Expr) -> bool {
        let mut is_known = expr.is_constant();
        expr.visit(&mut |part| {
            is_known &= !matches!(part, Expr::Param { index, .. } if *index >= self.first);
            is_known
        });
        is_known
    }
}

/// Removes the length of a value from its type, so that values of other lengths have the same type.
fn omit_length(field_type: &mut FieldType, keeps_precision: bool) {
    field_type.flen = match field_type.family() {
        Family::Int if field_type.tp == MysqlType::LongLong => FieldType::bigint().flen,
        Family::String => LENGTH_UNSPECIFIED,
        Family::Decimal if !keeps_precision => field_type.flen.max(NARROW_DECIMAL_DIGITS),
        _ => field_type.flen,
    };
}

/// Returns the template of a site: `expr` with numbered columns in place of the operands that are not
/// constant. An IN list that is one argument of `text` is reduced to its first element.
pub(super) fn site_template(expr: &ast::Expr, text: Option<ShapedText<'_>>) -> ast::Expr {
    use ast::Expr as E;
    let mut count = 0usize;
    let mut scalar = |operand: &E| {
        if is_standalone(operand, Volatility::Stable) {
            operand.clone()
        } else {
            count += 1;
            E::Column(ast::ColumnName::bare((count - 1).to_string()))
        }
    };
    let mut operand = |operand: &E| match operand {
        E::Row(items) => E::Row(items.iter().map(&mut scalar).collect()),
        other => scalar(other),
    };
    match expr {
        E::Binary { op, left, right } => {
            E::Binary { op: *op, left: operand(left).into(), right: operand(right).into() }
        }
        E::Between { expr, low, high, negated } => E::Between {
            expr: operand(expr).into(),
            low: operand(low).into(),
            high: operand(high).into(),
            negated: *negated,
        },
        E::Like { expr, pattern, escape, negated } => E::Like {
            expr: operand(expr).into(),
            pattern: operand(pattern).into(),
            escape: escape.as_deref().map(|escape| operand(escape).into()),
            negated: *negated,
        },
        E::InList { expr, list, negated } => {
            let length = text.and_then(|text| text.list_argument(list)).map_or(list.len(), |_| 1);
            E::InList {
                expr: operand(expr).into(),
                list: list[..length].iter().map(operand).collect(),
                negated: *negated,
            }
        }
        E::Function(call) => {
            let mut template = call.clone();
            template.args = call.args.iter().map(operand).collect();
            E::Function(template)
        }
        E::Case { operand: value, whens, else_ } => E::Case {
            operand: value.as_deref().map(|value| operand(value).into()),
            whens: whens.iter().map(|(when, then)| (operand(when), operand(then))).collect(),
            else_: else_.as_deref().map(|else_| operand(else_).into()),
        },
        other => other.clone(),
    }
}
