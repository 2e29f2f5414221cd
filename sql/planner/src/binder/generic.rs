//! Generic plans: plans that serve other literals and parameter values than those they were built for.
//!
//! The meaning of a literal depends on its value: `n = '5'` compares integers and `n = '5x'` compares doubles. A
//! generic plan therefore does not treat literals as parameters. It is bound with the literals, and afterwards the
//! converted constants at certain *sites* are replaced by parameter slots:
//!
//! - comparisons, BETWEEN, IN, LIKE, FIELD and the functions of two geometries or vectors, except where they may have
//!   to match a key of GROUP BY or DISTINCT,
//! - assigned values, and the operands of arithmetic, CASE and a few functions in them,
//! - the literals that `INSERT … SELECT` selects,
//! - the search string of `MATCH … AGAINST`.
//!
//! Some literals are nearly always the same, and the optimizer can do more with their values. They become sites only
//! after they were seen to *vary* ([`GenericStatement::generalize`]): the numbers of LIMIT, constant items of the
//! outermost select list, and the operands of arithmetic, CASE and those few functions outside assigned values.
//!
//! Each execution binds the sites again with its own values ([`Substitution::values`]). The plan applies only if
//! that yields the same expressions apart from the contents of the slots. The optimizer sees only the slots. All
//! other literals are *pinned*: the plan applies only to texts in which they are identical.
//!
//! The rows of `INSERT … VALUES` have no slots. They are bound for each execution, so their number may vary.

use std::cell::RefCell;
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;
use std::sync::Arc;

use rutile_expr::result_metadata::{Metadata, MetadataScope};
use rutile_expr::types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_expr::types::{Datum, FieldType, MysqlType};
use rutile_expr::vector::distance::is_distance;
use rutile_expr::{EvalContext, Expr, Volatility, registry};

use super::plain_literals::{self, PlainLiterals};
use super::scope::{Clause, ScopeChain};
use super::titles::{self, Title};
use super::{BindContext, Binder, ExprScope, is_aggregate, params};
use crate::optimizer;
use crate::plan::exprs::same_expr;
use crate::plan::logical::BoundStatement;
use crate::plan::{InsertSource, InsertValue, Plan, PlanBody};
use rutile_catalog::model::TableInfo;
use rutile_catalog::privilege::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::LiteralPosition;
use rutile_parser::text::shape::{ArgumentKind, Shape, list_capacity};

/// Factor by which a number in a LIMIT clause may differ from the one that the plan was built for.
const LIMIT_FACTOR_MAX: u64 = 4;
/// Numbers in a LIMIT clause up to this one count as equal.
const LIMIT_SMALL_MAX: u64 = 10;
/// Precision up to which decimals have the same representation.
const NARROW_DECIMAL_DIGITS: u32 = 38;
/// The functions whose constant arguments get slots in an assigned value, or if they vary.
const VALUE_FUNCTIONS: [&str; 7] = ["coalesce", "concat", "greatest", "if", "ifnull", "json_set", "least"];

/// The text of one execution.
#[derive(Clone, Copy)]
pub struct ShapedText<'a> {
    pub shape: &'a Shape,
    pub text: &'a [u8],
}

impl<'a> ShapedText<'a> {
    /// Returns the text of an argument.
    pub fn argument(self, argument: usize) -> &'a [u8] {
        &self.text[self.shape.arguments[argument].span.clone()]
    }

    fn kind(self, position: LiteralPosition) -> ArgumentKind {
        self.shape.arguments[usize::from(position.argument)].kind
    }

    /// Returns `template` with the literals of this text. `skipped` counts the literals of earlier rows.
    fn instantiate(self, template: &ast::Expr, skipped: usize) -> Option<ast::Expr> {
        if let Some(LiteralPosition { argument, element, .. }) = position(template) {
            return self.shape.literal(self.text, argument.into(), skipped + usize::from(element));
        }
        let mut expr = template.clone();
        self.replace_literals(&mut expr, skipped)?;
        Some(expr)
    }

    fn replace_literals(self, expr: &mut ast::Expr, skipped: usize) -> Option<()> {
        use ast::Expr as E;
        let replace = |part: &mut ast::Expr| self.replace_literals(part, skipped);
        if position(expr).is_some() {
            *expr = self.instantiate(expr, skipped)?;
            return Some(());
        }
        match expr {
            E::Literal(..)
            | E::Column(_)
            | E::Param(_)
            | E::UserVar(_)
            | E::SystemVar { .. }
            | E::Unit(_) => Some(()),
            E::Unary { expr, .. }
            | E::Cast { expr, .. }
            | E::Collate { expr, .. }
            | E::ConvertUsing { expr, .. }
            | E::Interval { value: expr, .. } => replace(expr),
            E::Binary { left, right, .. } => replace(left).and(replace(right)),
            E::Function(function) => function.args.iter_mut().try_for_each(replace),
            E::Row(items) => items.iter_mut().try_for_each(replace),
            E::Case { operand, whens, else_ } => {
                let whens = whens.iter_mut().flat_map(|(when, then)| [when, then]);
                operand
                    .as_deref_mut()
                    .into_iter()
                    .chain(whens)
                    .chain(else_.as_deref_mut())
                    .try_for_each(replace)
            }
            E::Between { expr, low, high, .. } => replace(expr).and(replace(low)).and(replace(high)),
            E::Like { expr, pattern, escape, .. } => {
                replace(expr).and(replace(pattern)).and(escape.as_deref_mut().map_or(Some(()), replace))
            }
            E::InList { expr, list, .. } => {
                replace(expr)?;
                let Some(argument) = self.list_argument(list) else {
                    return list.iter_mut().try_for_each(replace);
                };
                *list = self.list(argument)?;
                Some(())
            }
            _ => None,
        }
    }

    /// Returns the argument that holds all elements of an IN list, if one does.
    fn list_argument(self, list: &[ast::Expr]) -> Option<usize> {
        let first = match list.first()? {
            ast::Expr::Row(items) => position(items.first()?)?,
            scalar => position(scalar)?,
        };
        let is_list = matches!(self.kind(first), ArgumentKind::List | ArgumentKind::RowList { .. });
        is_list.then_some(first.argument.into())
    }

    /// Parses the elements of an IN list that is one argument. A list of rows is padded with its last row.
    fn list(self, argument: usize) -> Option<Vec<ast::Expr>> {
        let literals = |elements: Range<usize>| -> Option<Vec<ast::Expr>> {
            elements.map(|element| self.shape.literal(self.text, argument, element)).collect()
        };
        let count = self.shape.arguments[argument].literal_count();
        let ArgumentKind::RowList { width } = self.shape.arguments[argument].kind else {
            return literals(0..count);
        };
        let starts = (0..list_capacity(count / width)).map(|row| (row * width).min(count - width));
        starts.map(|start| literals(start..start + width).map(ast::Expr::Row)).collect()
    }
}

/// Returns the position of a literal, or of a negated one if the sign is part of its argument.
fn position(expr: &ast::Expr) -> Option<LiteralPosition> {
    match expr {
        ast::Expr::Literal(_, position) => position.filter(|position| !position.is_signed),
        ast::Expr::Unary { op: ast::UnaryOp::Neg, expr } => match **expr {
            ast::Expr::Literal(_, position) => position.filter(|position| position.is_signed),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the positions of all literals in an expression.
fn positions(expr: &ast::Expr) -> Vec<LiteralPosition> {
    let mut positions = Vec::new();
    expr.any(&mut |part| {
        if let ast::Expr::Literal(_, Some(position)) = part {
            positions.push(*position);
        }
        false
    });
    positions
}

/// Returns whether an expression can be bound outside its statement, and calls no function that is more volatile
/// than `volatility_max`.
fn is_standalone(expr: &ast::Expr, volatility_max: Volatility) -> bool {
    use ast::Expr as E;
    !expr.any(&mut |part| match part {
        E::Function(call) => {
            let entry = registry::lookup(&call.name).filter(|_| !is_aggregate(&call.name));
            call.over.is_some() || entry.is_none_or(|entry| entry.function.volatility > volatility_max)
        }
        E::Literal(..) | E::Param(_) | E::UserVar(_) | E::SystemVar { .. } | E::Unit(_) => false,
        E::Unary { .. } | E::Binary { .. } | E::Interval { .. } | E::Row(_) => false,
        E::Cast { .. } | E::Collate { .. } | E::ConvertUsing { .. } => false,
        _ => true,
    })
}

/// Returns whether an expression has a part that can differ between executions.
fn has_input(expr: &ast::Expr) -> bool {
    use ast::Expr as E;
    expr.any(&mut |part| {
        matches!(part, E::Literal(_, Some(_)) | E::Param(_) | E::UserVar(_) | E::SystemVar { .. })
    })
}

/// Returns whether a call of the function with this lowercase name can be a site.
fn is_site_function(name: &str) -> bool {
    name == "field" || rutile_expr::func::spatial::is_binary(name) || is_distance(name)
}

/// Returns whether an expression can be a site because it chooses among values or combines them.
fn is_value_site(expr: &ast::Expr) -> bool {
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
struct Site {
    /// The syntax tree. Its only columns are named by an index into `operands`.
    template: ast::Expr,
    /// The bound operands that are not constant.
    operands: Vec<Expr>,
    /// The type of the column to which the value is assigned, if the whole site is one constant.
    assigned: Option<FieldType>,
    /// Whether the length in the site's type must be exact, because the client may see it.
    keeps_length: bool,
    bound: BoundSite,
    /// The arguments that go to the slots without being bound, in the executions in which they are plain.
    plain: Option<PlainLiterals>,
    /// The execution that built the plan, if nothing but its literals decided the contents of the slots.
    first: Option<SiteValues>,
}

/// What must be the same in all executions of a site.
#[derive(PartialEq)]
struct BoundSite {
    /// The expression in the plan.
    expr: Expr,
    /// The result metadata of the constant in each slot, if the site keeps its length.
    constants: Vec<Metadata>,
}

/// The text of a site's arguments, and the contents of its slots for them.
struct SiteValues {
    arguments: Vec<(usize, Box<[u8]>)>,
    values: Vec<Datum>,
}

impl Site {
    fn new(template: ast::Expr, operands: Vec<Expr>, assigned: Option<FieldType>) -> Site {
        let (bound, keeps_length) = (BoundSite { expr: Expr::null(), constants: Vec::new() }, false);
        Site { template, operands, assigned, keeps_length, bound, plain: None, first: None }
    }

    /// Binds the site, and appends the contents of its slots to `values`, whose first element is that of the
    /// slot after the client's parameters.
    fn bind(&self, text: ShapedText<'_>, ctx: BindContext<'_>, values: &mut Vec<Datum>) -> Option<BoundSite> {
        let expr = text.instantiate(&self.template, 0)?;
        let mut binder = Binder::new(ctx, 0);
        binder.site_operands = &self.operands;
        let chain = Rc::new(ScopeChain::default());
        let mut names = ExprScope::new(&chain, Clause::Values);
        let mut expr = match &self.assigned {
            Some(column) => binder.bind_assigned(&expr, column, &mut names).ok()?,
            None => binder.bind_expr(&expr, &mut names).ok()?,
        };
        let (eval, first) = (&ctx.statement.eval, ctx.param_types.len());
        let metadata = self.keeps_length.then_some(&binder.metadata);
        let mut slots = Slots { eval, first, values, metadata, constants: Vec::new() };
        if self.assigned.is_some() {
            let exact_type = self.keeps_length.then(|| expr.field_type().clone());
            slots.replace(&mut expr, false)?;
            if let (Expr::Param { field_type, .. }, Some(exact_type)) = (&mut expr, exact_type) {
                *field_type = exact_type;
            }
        } else {
            let list = self.list_argument(text).map(|argument| text.shape.arguments[argument].kind);
            // The rows that pad a list would repeat the warnings of the last one.
            if matches!(list, Some(ArgumentKind::RowList { .. })) && expr.may_raise() {
                return None;
            }
            slots.replace_operands(&mut expr, list == Some(ArgumentKind::List))?;
        }
        Some(BoundSite { expr, constants: slots.constants })
    }

    /// Returns the argument that holds all elements of the site's IN list, if there is one.
    fn list_argument(&self, text: ShapedText<'_>) -> Option<usize> {
        let ast::Expr::InList { list, .. } = &self.template else { return None };
        text.list_argument(list)
    }

    /// Appends the contents of the slots if all literals are plain.
    fn copy_plain(&self, text: ShapedText<'_>, values: &mut Vec<Datum>) -> Option<()> {
        self.plain.as_ref()?.copy(text.shape, text.text, values)
    }

    /// Appends the contents of the slots if the literals are those that the plan was built with, as they always are
    /// in `state = 'open'`.
    fn copy_unchanged(&self, text: ShapedText<'_>, values: &mut Vec<Datum>) -> Option<()> {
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
        let (name, args) = (call.func.name, &mut call.args);
        match name {
            "and" | "or" | "not" => args.iter_mut().try_for_each(|arg| self.replace_operands(arg, is_padded)),
            "+" | "-" | "*" | "/" => args.iter_mut().try_for_each(|arg| self.replace(arg, true)),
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

    /// Replaces `expr` by a slot if it is a constant. Fails if it cannot be evaluated. The slot's type omits the
    /// length of the value, which has had its effect on the types of the calls above.
    fn replace(&mut self, expr: &mut Expr, keeps_precision: bool) -> Option<()> {
        let mut field_type = expr.field_type().clone();
        let described = self.metadata.filter(|_| expr.is_constant()).map(|metadata| metadata.describe(expr));
        let value = match expr {
            _ if field_type.family() == Family::Null => return Some(()),
            Expr::Literal { value, .. } => std::mem::take(value),
            Expr::Call(_) if self.is_known(expr) => expr.eval_scalar(self.eval).ok()?,
            _ => return Some(()),
        };
        field_type.not_null = !value.is_null();
        omit_length(&mut field_type, keeps_precision);
        *expr = Expr::Param { index: self.first + self.values.len(), field_type };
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

/// A number in a LIMIT clause, and the values for which the plan is used.
struct LimitNumber {
    template: ast::Expr,
    range: RangeInclusive<u64>,
}

impl LimitNumber {
    fn has_slot(&self) -> bool {
        self.range.start() != self.range.end()
    }
}

/// Returns the value of a number in a LIMIT clause, if it is known and valid.
fn limit_value(number: &ast::Expr, params: &[Datum]) -> Option<u64> {
    match number {
        ast::Expr::Literal(ast::Literal::Int(value), _) => Some(*value),
        ast::Expr::Param(index) => match params.get(*index)? {
            Datum::Int(value) => u64::try_from(*value).ok(),
            Datum::UInt(value) => Some(*value),
            Datum::String(text) => text.parse().ok(),
            _ => None,
        },
        _ => None,
    }
}

enum Step {
    Site(Box<Site>),
    Limit(LimitNumber),
    /// Two parameters or slots whose values must be equal.
    Equal([usize; 2]),
}

/// Returns whether two slots exist and have equal values. The slots in `values` follow those in `params`.
fn are_equal(slots: [usize; 2], params: &[Datum], values: &[Datum]) -> bool {
    let [a, b] = slots.map(|slot| params.iter().chain(values).nth(slot));
    a.is_some() && a == b
}

/// The first row of `INSERT … VALUES`, as the template of all rows.
#[derive(Clone)]
struct RowTemplate {
    argument: usize,
    values: Vec<ast::Expr>,
    literal_count: usize,
}

/// Computes what a generic plan needs from the text and the parameters of an execution.
#[derive(Default)]
pub struct Substitution {
    /// In the order of their slots.
    steps: Vec<Step>,
    rows: Option<RowTemplate>,
    titles: Vec<Title>,
}

impl Substitution {
    /// Returns whether the plan is the same for all executions.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.rows.is_none()
    }

    /// Returns the contents of the slots that follow the client's parameters, or `None` if the plan does not
    /// apply. The caller must also reject the plan if this raises warnings.
    pub fn values(&self, text: ShapedText<'_>, ctx: BindContext<'_>) -> Option<Vec<Datum>> {
        self.values_with(text, &ctx.statement.eval.params, |site, values| {
            let bound = ctx.statement.eval.interruptible(|| Ok::<_, Error>(site.bind(text, ctx, values)));
            (bound.ok()?? == site.bound).then_some(())
        })
    }

    /// Like [`Substitution::values`], but also returns `None` if a site would have to be bound.
    pub fn plain_values(&self, text: ShapedText<'_>, params: &[Datum]) -> Option<Vec<Datum>> {
        self.values_with(text, params, |_, _| None)
    }

    fn values_with(
        &self,
        text: ShapedText<'_>,
        params: &[Datum],
        bind: impl Fn(&Site, &mut Vec<Datum>) -> Option<()>,
    ) -> Option<Vec<Datum>> {
        let mut values = Vec::new();
        for step in &self.steps {
            match step {
                Step::Site(site) => {
                    let start = values.len();
                    if site.copy_plain(text, &mut values).is_none() {
                        values.truncate(start);
                        site.copy_unchanged(text, &mut values).or_else(|| bind(site, &mut values))?;
                    }
                }
                Step::Limit(number) => {
                    let value = limit_value(&text.instantiate(&number.template, 0)?, params);
                    let value = value.filter(|value| number.range.contains(value))?;
                    if number.has_slot() {
                        values.push(Datum::Int(value as i64));
                    }
                }
                Step::Equal(slots) => are_equal(*slots, params, &values).then_some(())?,
            }
        }
        Some(values)
    }

    /// Returns the plan to execute: `plan`, or a copy with this text's rows or column names. Returns `None` if one
    /// of them is invalid.
    pub fn apply(&self, plan: &Arc<Plan>, text: ShapedText<'_>, ctx: BindContext<'_>) -> Option<Arc<Plan>> {
        if self.rows.is_none() && titles::are_unchanged(&self.titles, text.shape, text.text) {
            return Some(Arc::clone(plan));
        }
        let mut plan = Plan::clone(plan);
        if let PlanBody::Query(query) = &mut plan.body {
            query.schema = titles::renamed(&query.schema, &self.titles, text.shape, text.text)?;
            return Some(Arc::new(plan));
        }
        let template = self.rows.as_ref()?;
        let ArgumentKind::Rows { count } = text.shape.arguments[template.argument].kind else { return None };
        let PlanBody::Insert(insert) = &mut plan.body else { return None };
        let InsertSource::Values(rows) = &mut insert.source else { return None };
        let first = rows.pop()?;
        let has_literals: Vec<bool> =
            template.values.iter().map(|value| position(value).is_some() || has_input(value)).collect();
        let chain = Rc::new(ScopeChain::default());
        let mut names = ExprScope::new(&chain, Clause::Values);
        rows.reserve(count);
        let bound = Binder::new(ctx, 0).nested(|binder| {
            for row in 0..count {
                let mut values = Vec::with_capacity(first.len());
                for (index, value) in first.iter().enumerate() {
                    if has_literals.get(index) != Some(&true) {
                        values.push(value.clone());
                        continue;
                    }
                    let (value, skipped) = (&template.values[index], row * template.literal_count);
                    let plain = position(value).and_then(|LiteralPosition { element, .. }| {
                        let element = skipped + usize::from(element);
                        plain_literals::bind(text, template.argument, element, &ctx.statement.eval)
                    });
                    if let Some(literal) = plain {
                        values.push(InsertValue::Expr(literal));
                        continue;
                    }
                    let expr = text.instantiate(value, skipped);
                    let expr = expr.ok_or_else(|| Error::internal("a row does not match its template"))?;
                    values.push(InsertValue::Expr(binder.bind_expr(&expr, &mut names)?));
                }
                rows.push(values);
            }
            Ok(())
        });
        bound.ok().map(|()| Arc::new(plan))
    }
}

/// A table name that binding resolved.
pub struct TableLookup {
    /// The database and the name as written.
    pub db: String,
    pub name: String,
    /// Whether temporary tables were ignored, as they are in a view.
    pub is_in_view: bool,
    /// Binding fails unless the account has one of these privileges on the table. Empty if it needs none.
    pub privileges: Vec<Privileges>,
    /// The name of the database as it was created.
    pub resolved_db: String,
    pub table: Arc<TableInfo>,
}

/// The result of binding a [`GenericStatement`].
pub struct Recording {
    pub substitution: Substitution,
    /// The contents of the slots for this execution.
    pub values: Vec<Datum>,
    /// For each argument, whether it must be identical in all executions.
    pub is_pinned: Vec<bool>,
    /// Whether there are sites that exist only because of [`GenericStatement::generalize`].
    pub is_generalized: bool,
    pub lookups: Vec<TableLookup>,
}

/// The binder's state while it builds a generic plan.
pub(super) struct Recorder<'a> {
    text: ShapedText<'a>,
    /// False while a statement is prepared, because its parameters have no values yet.
    has_values: bool,
    /// See [`GenericStatement::generalize`].
    varying: Option<&'a [usize]>,
    is_generalized: bool,
    steps: Vec<Step>,
    values: Vec<Datum>,
    /// For each argument, whether a step reads it, and whether it was bound outside of steps.
    is_substituted: Vec<bool>,
    is_embedded: Vec<bool>,
    lookups: RefCell<Vec<TableLookup>>,
    /// The column names that follow the text. Literals in other names are pinned.
    titles: Vec<Title>,
    /// The arguments that `INSERT … SELECT` stores as they are.
    inserted: Vec<usize>,
}

impl Recorder<'_> {
    /// Returns whether any literal of the statement is known to vary.
    fn has_varying_literals(&self) -> bool {
        self.varying.is_some_and(|varying| !varying.is_empty())
    }

    /// Returns whether an expression is a constant with a literal that is known to vary.
    fn is_varying_constant(&self, expr: &ast::Expr) -> bool {
        let varying = self.varying.unwrap_or_default();
        self.has_varying_literals()
            && is_standalone(expr, Volatility::Stable)
            && positions(expr).iter().any(|position| varying.contains(&position.argument.into()))
    }

    fn add(&mut self, step: Step) {
        let template = match &step {
            Step::Site(site) => &site.template,
            Step::Limit(number) => &number.template,
            Step::Equal(_) => return self.steps.push(step),
        };
        positions(template)
            .iter()
            .for_each(|position| self.is_substituted[usize::from(position.argument)] = true);
        self.steps.push(step);
    }
}

/// A statement that was parsed to build its generic plan.
pub struct GenericStatement<'a> {
    text: ShapedText<'a>,
    statement: ast::Statement,
    params: usize,
    is_in_title: Vec<bool>,
    rows: Option<RowTemplate>,
    varying: Option<&'a [usize]>,
}

impl<'a> GenericStatement<'a> {
    /// Parses a query or a DML statement that has `params` parameter markers.
    ///
    /// # Errors
    ///
    /// Fails on invalid syntax.
    pub fn parse(text: ShapedText<'a>, params: usize) -> Result<GenericStatement<'a>> {
        let (mut statement, mut is_in_title) = text.shape.parse(text.text)?;
        for argument in titles::inserted_literals(&statement) {
            is_in_title[argument] = false;
        }
        let rows = Self::take_rows(&mut statement, text);
        Ok(GenericStatement { text, statement, params, is_in_title, rows, varying: None })
    }

    /// Sets the arguments that have differed between executions. They get slots wherever that is possible, and so
    /// do the parameters of LIMIT clauses. `None` undoes this.
    pub fn generalize(&mut self, varying: Option<&'a [usize]>) {
        self.varying = varying;
    }

    /// Reduces an INSERT to its first row if all rows can be derived from it.
    fn take_rows(statement: &mut ast::Statement, text: ShapedText<'_>) -> Option<RowTemplate> {
        let ast::Statement::Insert(insert) = statement else { return None };
        let ast::InsertSource::Values(rows) = &mut insert.source else { return None };
        let kind = ArgumentKind::Rows { count: rows.len() };
        let argument = text.shape.arguments.iter().position(|argument| argument.kind == kind)?;
        let literal_count = text.shape.arguments[argument].literal_count() / rows.len();
        let found: Vec<_> = rows[0].iter().flat_map(positions).collect();
        let is_simple = |value: &ast::Expr| {
            *value == ast::Expr::Default(None) || is_standalone(value, Volatility::Volatile)
        };
        if found.len() != literal_count
            || found.iter().any(|position| usize::from(position.argument) != argument)
            || !rows[0].iter().all(is_simple)
        {
            return None;
        }
        rows.truncate(1);
        Some(RowTemplate { argument, values: rows[0].clone(), literal_count })
    }

    /// Returns, for each argument, whether a plan without slots depends on it.
    pub fn embedded_arguments(&self) -> Vec<bool> {
        let arguments = self.text.shape.arguments.iter().zip(&self.is_in_title);
        arguments
            .map(|(argument, is_in_title)| *is_in_title || argument.kind != ArgumentKind::Comment)
            .collect()
    }

    /// Binds the statement to find its slots and dependencies.
    ///
    /// # Errors
    ///
    /// Fails if binding fails.
    pub fn record(&self, ctx: BindContext<'_>) -> Result<Recording> {
        ctx.statement.eval.interruptible(|| self.bind(ctx).map(|(_, recording)| recording))
    }

    /// Builds the generic plan. The context's parameters must include the [`Recording::values`], which reserves
    /// their slots and makes them available to estimates.
    ///
    /// # Errors
    ///
    /// Fails if binding or optimization fails.
    pub fn plan(&self, ctx: BindContext<'_>) -> Result<(Plan, Recording)> {
        ctx.statement.eval.interruptible(|| {
            let (bound, recording) = self.bind(ctx)?;
            Ok((optimizer::optimize(bound, &ctx.statement.eval, &ctx.statement.cancel)?, recording))
        })
    }

    fn bind(&self, ctx: BindContext<'_>) -> Result<(BoundStatement, Recording)> {
        let mut binder = Binder::new(ctx, self.params);
        binder.next_slot = self.params.max(ctx.statement.eval.params.len());
        binder.recorder = Some(Recorder {
            text: self.text,
            has_values: ctx.param_types.len() == self.params,
            varying: self.varying,
            is_generalized: false,
            steps: Vec::new(),
            values: Vec::new(),
            is_substituted: vec![false; self.is_in_title.len()],
            is_embedded: vec![false; self.is_in_title.len()],
            lookups: RefCell::default(),
            titles: Title::find_all(&self.statement, self.text.shape, self.text.text),
            inserted: titles::inserted_literals(&self.statement),
        });
        let (body, found_rows_limit) = binder.bind_statement(&self.statement)?;
        let recorder =
            binder.recorder.take().ok_or_else(|| Error::internal("the binder lost its recorder"))?;
        let mut is_pinned = self.embedded_arguments();
        for (argument, is_pinned) in is_pinned.iter_mut().enumerate() {
            let is_row = self.rows.as_ref().is_some_and(|rows| rows.argument == argument);
            let is_free = recorder.is_substituted[argument] && !recorder.is_embedded[argument];
            let is_renamed = recorder.titles.iter().any(|title| title.arguments.contains(&argument));
            *is_pinned &= (self.is_in_title[argument] && !is_renamed) || !(is_row || is_free);
        }
        let reads_variables = recorder.steps.iter().any(|step| {
            matches!(step, Step::Site(site) if site.template.any(&mut |part| matches!(part, ast::Expr::UserVar(_))))
        });
        let recording = Recording {
            substitution: Substitution {
                steps: recorder.steps,
                rows: self.rows.clone(),
                titles: recorder.titles,
            },
            values: recorder.values,
            is_pinned,
            is_generalized: recorder.is_generalized,
            lookups: recorder.lookups.into_inner(),
        };
        let bound = binder.finish(body, found_rows_limit);
        // A slot is filled once, but a trigger or a stored function can assign the variable for each row.
        if reads_variables && bound.properties.runs_programs {
            ctx.statement.eval.state.mark_execution_dependent();
        }
        Ok((bound, recording))
    }
}

impl Binder<'_> {
    /// Records that a literal becomes part of the plan.
    pub(super) fn pin(&mut self, position: Option<LiteralPosition>) {
        if let (Some(recorder), Some(position)) = (&mut self.recorder, position) {
            recorder.is_embedded[usize::from(position.argument)] = true;
        }
    }

    /// Records that the statement has a derived table, whose column names can affect more than the result's.
    pub(super) fn pin_titles(&mut self) {
        if let Some(recorder) = self.recorder.as_mut().filter(|_| self.views.is_empty()) {
            recorder.titles.clear();
        }
    }

    /// Records that the plan depends on what a table name refers to.
    pub(super) fn record_lookup(&self, lookup: impl FnOnce() -> TableLookup) {
        if let Some(recorder) = &self.recorder {
            recorder.lookups.borrow_mut().push(lookup());
        }
    }

    fn records_sites(&self) -> bool {
        self.recorder.as_ref().is_some_and(|recorder| recorder.has_values) && self.views.is_empty()
    }

    /// Binds `expr` as a site of a generic plan. Returns `None` if it is not one.
    pub(super) fn bind_site(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Option<Expr>> {
        use ast::Expr as E;
        if !self.records_sites() {
            return Ok(None);
        }
        if let (Some(recorder), Some(literal)) = (&self.recorder, position(expr))
            && recorder.inserted.contains(&usize::from(literal.argument))
        {
            // The column's type matters only for parameter markers.
            return Ok(self.bind_assigned_site(expr, &FieldType::bigint()));
        }
        let is_operator = match expr {
            E::Binary { op, .. } => op.is_comparison(),
            E::Function(call) => {
                (is_site_function(&call.name.to_ascii_lowercase()) || self.is_vector_distance(call))
                    && call.schema.is_none()
                    && call.over.is_none()
            }
            _ => matches!(expr, E::Between { .. } | E::InList { .. } | E::Like { .. }),
        };
        let is_generalized = !is_operator && !names.in_assignment && self.has_varying_operand(expr);
        if !(is_operator || ((names.in_assignment || is_generalized) && is_value_site(expr))) {
            return Ok(None);
        }
        let children = expr.children();
        // Other expressions are matched with the keys of GROUP BY or DISTINCT, and slots would keep them apart.
        let is_aggregate_call =
            |operand: &&E| matches!(operand, E::Function(call) if is_aggregate(&call.name));
        let is_allowed = names.in_assignment
            || names.in_aggregate
            || names.is_ungrouped
            || matches!(names.clause, Clause::Where | Clause::On)
            || (names.clause == Clause::Having && children.iter().any(is_aggregate_call));
        let has_rows = children.iter().any(|operand| matches!(operand, E::Row(_)));
        let parts = children.iter().flat_map(|operand| match operand {
            E::Row(items) => items.iter().collect(),
            scalar => vec![*scalar],
        });
        let (constants, others): (Vec<&E>, Vec<&E>) =
            parts.partition(|part| is_standalone(part, Volatility::Stable));
        let is_scalar = |operand: &&E| match operand {
            E::Column(_) => true,
            E::Interval { .. } => false,
            _ => !has_rows,
        };
        // The bound on a relevance decides whether the FULLTEXT index can be used.
        if !is_allowed
            || others.iter().any(|operand| matches!(operand, E::Match { .. }))
            || others.is_empty()
            || !others.iter().all(is_scalar)
            || !constants.into_iter().any(has_input)
        {
            return Ok(None);
        }
        let mut operands = Vec::with_capacity(others.len());
        for operand in others {
            operands.push(self.bind_expr(operand, names)?);
        }
        let resolved = self.with_indexed_distance(expr, &operands, names);
        let expr = resolved.as_ref().unwrap_or(expr);
        let template = site_template(expr, self.recorder.as_ref().map(|recorder| recorder.text));
        // Later executions bind a site without the views, and so without the coercibility of their columns.
        let needs_views = operands.iter().any(|operand| self.view_string(operand).is_some());
        let site = Site { keeps_length: is_generalized, ..Site::new(template, operands, None) };
        let recorded = if needs_views { Err(Box::new(site)) } else { self.record_site(site) };
        match recorded {
            Ok(bound) => Ok(Some(self.first_equal_distance(&bound).unwrap_or(bound))),
            // Binding an operand has effects, such as adding its subqueries, so it must not be bound twice.
            Err(site) => {
                let mut binder = Binder::new(self.ctx, 0);
                binder.site_operands = &site.operands;
                binder.view_strings.clone_from(&self.view_strings);
                let bound = binder.bind_expr(&site_template(expr, None), names)?;
                positions(&site.template).into_iter().for_each(|position| self.pin(Some(position)));
                Ok(Some(bound))
            }
        }
    }

    fn has_varying_operand(&self, expr: &ast::Expr) -> bool {
        self.recorder.as_ref().is_some_and(|recorder| {
            recorder.has_varying_literals()
                && expr.children().into_iter().any(|operand| recorder.is_varying_constant(operand))
        })
    }

    /// Returns whether the constant items of a select list can be sites: no other expression is bound with them as
    /// operands, and they need not match a key of GROUP BY or DISTINCT.
    pub(super) fn has_item_sites(&self, select: &ast::Select, order_by: &[ast::OrderItem]) -> bool {
        self.recorder.as_ref().is_some_and(Recorder::has_varying_literals)
            && self.records_sites()
            && self.depth == 1
            && !self.is_dml
            && titles::has_unreferenced_items(select)
            && order_by.iter().all(|key| matches!(key.expr, ast::Expr::Column(_) | ast::Expr::Literal(..)))
    }

    /// Binds a constant item of a select list as a site. Returns `None` if it is not one.
    pub(super) fn bind_item_site(&mut self, item: &ast::Expr) -> Option<Expr> {
        self.recorder.as_ref().filter(|recorder| recorder.is_varying_constant(item))?;
        // The assigned type matters only for parameter markers.
        let site = Site::new(item.clone(), Vec::new(), Some(FieldType::bigint()));
        self.record_site(Site { keeps_length: true, ..site }).ok()
    }

    /// Returns the first site that computes the same vector distance as `bound`. The optimizer can tell that a
    /// condition or a column is the sort key only if they have the same slot.
    fn first_equal_distance(&mut self, bound: &Expr) -> Option<Expr> {
        let name = bound.function_name().filter(|name| is_distance(name))?;
        let calls = self.recorder.as_ref()?.steps.iter().filter_map(|step| match step {
            Step::Site(site) if site.bound.expr.function_name() == Some(name) => {
                Some(site.bound.expr.clone())
            }
            _ => None,
        });
        let calls: Vec<Expr> = calls.collect();
        calls.into_iter().find(|call| match (call.args(), bound.args()) {
            ([a, b], [c, d]) => {
                (same_expr(a, c) && (same_expr(b, d) || self.assume_equal(b, d)))
                    || (same_expr(b, d) && self.assume_equal(a, c))
            }
            _ => false,
        })
    }

    /// Binds an assigned constant as a site of a generic plan. Returns `None` if it is not one.
    pub(super) fn bind_assigned_site(&mut self, value: &ast::Expr, column: &FieldType) -> Option<Expr> {
        if !self.records_sites() || !is_standalone(value, Volatility::Stable) || !has_input(value) {
            return None;
        }
        self.record_site(Site::new(value.clone(), Vec::new(), Some(column.clone()))).ok()
    }

    /// Binds a site and adds it to the recording. Gives it back if its constants cannot be evaluated in advance
    /// without an error or a warning.
    fn record_site(&mut self, site: Site) -> std::result::Result<Expr, Box<Site>> {
        let (ctx, mut site) = (self.ctx, Box::new(site));
        let Some(recorder) = &mut self.recorder else { return Err(site) };
        let (text, eval, start) = (recorder.text, &ctx.statement.eval, recorder.values.len());
        let list = site.list_argument(text);
        let positions = positions(&site.template);
        let is_whole = |position: &LiteralPosition| {
            text.kind(*position) == ArgumentKind::Literal || list == Some(position.argument.into())
        };
        if !positions.iter().all(is_whole) {
            return Err(site);
        }
        // What the site reads of the execution is read again by the next one, so it does not affect the plan.
        let (warnings, was_dependent) =
            (eval.warnings.count(), eval.state.replace_execution_dependent(false));
        let bound = site.bind(text, ctx, &mut recorder.values);
        let is_dependent = eval.state.replace_execution_dependent(was_dependent);
        let has_warnings = eval.warnings.truncate(warnings);
        let Some(bound) = bound.filter(|_| !has_warnings) else {
            recorder.values.truncate(start);
            return Err(site);
        };
        let argument_of = |literal: &ast::Expr| Some(usize::from(position(literal)?.argument));
        site.plain = PlainLiterals::find(&site.template, &site.operands, eval, argument_of).filter(|plain| {
            let mut copied = Vec::new();
            !site.keeps_length
                && plain.copy(text.shape, text.text, &mut copied).is_some()
                && copied == recorder.values[start..]
        });
        if !is_dependent {
            let arguments = positions.iter().map(|position| usize::from(position.argument));
            let arguments = arguments.map(|argument| (argument, text.argument(argument).into())).collect();
            site.first = Some(SiteValues { arguments, values: recorder.values[start..].to_vec() });
        }
        for (index, metadata) in (ctx.param_types.len() + start..).zip(&bound.constants) {
            self.metadata.record(&Expr::Param { index, field_type: metadata.ty.clone() }, metadata.clone());
        }
        let expr = bound.expr.clone();
        if is_dependent || !positions.is_empty() || recorder.values.len() > start {
            site.bound = bound;
            recorder.is_generalized |= site.keeps_length;
            recorder.add(Step::Site(site));
        }
        Ok(expr)
    }

    /// Binds the count or the offset of a LIMIT clause. Unless the number gets a slot, the optimizer gets its value as a
    /// literal.
    pub(super) fn bind_limit_number(&mut self, number: &ast::Expr, is_offset: bool) -> Result<Expr> {
        self.param_deriver.assign(number, &FieldType::bigint_unsigned());
        let eval = &self.ctx.statement.eval;
        let Some(value) = limit_value(number, &eval.params) else {
            let chain = Rc::new(ScopeChain::default());
            return self.bind_expr(number, &mut ExprScope::new(&chain, Clause::Values));
        };
        let literal = self.bind_literal(&ast::Literal::Int(value))?;
        let Some(recorder) = self.recorder.as_mut().filter(|_| has_input(number)) else {
            if matches!(number, ast::Expr::Param(_)) {
                eval.state.mark_execution_dependent();
            }
            return Ok(literal);
        };
        let is_parameter = matches!(number, ast::Expr::Param(_));
        let varies = (is_parameter && recorder.varying.is_some()) || recorder.is_varying_constant(number);
        // The optimizer has rules for OFFSET 0, LIMIT 0 and LIMIT 1.
        let smallest = if is_offset { 1 } else { 2 };
        if !varies || !(smallest..=u64::from(u32::MAX)).contains(&value) {
            if is_parameter {
                recorder.add(Step::Limit(LimitNumber { template: number.clone(), range: value..=value }));
            }
            return Ok(literal);
        }
        let low =
            if value > LIMIT_SMALL_MAX * LIMIT_FACTOR_MAX { value / LIMIT_FACTOR_MAX } else { smallest };
        let range = low..=value.max(LIMIT_SMALL_MAX) * LIMIT_FACTOR_MAX;
        recorder.add(Step::Limit(LimitNumber { template: number.clone(), range }));
        recorder.is_generalized = true;
        let index = self.ctx.param_types.len() + recorder.values.len();
        recorder.values.push(Datum::Int(value as i64));
        Ok(Expr::Param { index, field_type: FieldType::bigint().with_not_null(true) })
    }

    /// Returns whether two expressions are parameters with equal values. If so, the plan is restricted to the
    /// executions in which they are.
    pub(super) fn assume_equal(&mut self, a: &Expr, b: &Expr) -> bool {
        let (Expr::Param { index: a, .. }, Expr::Param { index: b, .. }) = (a, b) else { return false };
        let (eval, slots) = (&self.ctx.statement.eval, [*a, *b]);
        let Some(params) = eval.params.get(..self.ctx.param_types.len()) else { return false };
        let values = self.recorder.as_ref().map_or(&[][..], |recorder| &recorder.values);
        if !are_equal(slots, params, values) {
            return false;
        }
        match &mut self.recorder {
            Some(recorder) => recorder.add(Step::Equal(slots)),
            None => eval.state.mark_execution_dependent(),
        }
        true
    }

    /// Returns the operand that a column of a site's template stands for.
    pub(super) fn site_operand(&self, name: &ast::ColumnName) -> Option<Expr> {
        self.site_operands.first()?;
        self.site_operands.get(name.name.parse::<usize>().ok()?).cloned()
    }
}

/// Returns an operator with numbered columns in place of the operands that are not constant. An IN list that is
/// one argument of `text` is reduced to its first element.
fn site_template(expr: &ast::Expr, text: Option<ShapedText<'_>>) -> ast::Expr {
    use ast::Expr as E;
    let mut count = 0usize;
    let mut scalar = |operand: &E| match is_standalone(operand, Volatility::Stable) {
        true => operand.clone(),
        false => {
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
