//! Finds the sites, the pinned literals and the tables of a statement while it is bound.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use rutile_error::Result;
use rutile_expr::vector::distance::is_distance;
use rutile_expr::{Expr, Volatility};
use rutile_parser::ast;
use rutile_parser::ast::LiteralPosition;
use rutile_parser::text::shape::ArgumentKind;
use rutile_types::function_names::is_aggregate;
use rutile_types::{Datum, FieldType};

use super::plain_literals::PlainLiterals;
use super::site::{Site, SiteValues, is_site_function, is_value_site, site_template};
use super::substitution::{LimitNumber, Step, are_equal, limit_value};
use super::text::{ShapedText, has_input, is_standalone, position, positions};
use super::titles::Title;
use super::{TableLookup, titles};
use crate::binder::column_facts::ColumnFacts;
use crate::binder::expr::literal::bind_literal;
use crate::binder::expr::vector::{is_vector_distance, with_indexed_distance};
use crate::binder::mode::BindMode;
use crate::binder::nesting::Nesting;
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::view::ViewStack;
use crate::binder::{Binder, ExprScope};
use crate::context::{BindContext, FastPath};
use crate::plan::exprs::same_expr;

/// Factor by which a number in a LIMIT clause may differ from the number that the plan was built for. The
/// plan for `LIMIT 100` serves limits from 25 to 400.
const LIMIT_FACTOR_MAX: u64 = 4;
/// Smaller numbers in a LIMIT clause are treated like this number. The plan for `LIMIT 3` thus serves limits
/// from 2 to 40.
const LIMIT_SMALL_MAX: u64 = 10;

/// Returns the numbers in a LIMIT clause that can share a plan with `value`, or `None` if `value` must be a
/// literal.
fn limit_slot_range(value: u64, is_offset: bool) -> Option<RangeInclusive<u64>> {
    // The optimizer has rules for OFFSET 0, LIMIT 0 and LIMIT 1.
    let smallest = if is_offset { 1 } else { 2 };
    let low = if value > LIMIT_SMALL_MAX * LIMIT_FACTOR_MAX { value / LIMIT_FACTOR_MAX } else { smallest };
    let fits_slot = (smallest..=u64::from(u32::MAX)).contains(&value);
    fits_slot.then(|| low..=value.max(LIMIT_SMALL_MAX) * LIMIT_FACTOR_MAX)
}

/// The recording in progress for the statement of a generic plan.
pub(super) struct RecorderState<'a> {
    pub(super) text: ShapedText<'a>,
    /// False while a statement is prepared, because its parameters have no values yet.
    pub(super) has_values: bool,
    /// See [`GenericStatement::generalize`].
    pub(super) varying: Option<&'a [usize]>,
    pub(super) is_generalized: bool,
    pub(super) steps: Vec<Step>,
    pub(super) values: Vec<Datum>,
    /// For each argument, whether a step reads it in each execution.
    pub(super) is_substituted: Vec<bool>,
    /// For each argument, whether it was bound outside the steps, and so is part of the plan.
    pub(super) is_embedded: Vec<bool>,
    pub(super) lookups: RefCell<Vec<TableLookup>>,
    /// The names of result columns that each execution takes from its own text. A literal in any other name
    /// is pinned.
    pub(super) titles: Vec<Title>,
    /// The arguments that `INSERT … SELECT` stores as they are.
    pub(super) inserted: Vec<usize>,
}

impl RecorderState<'_> {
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
        for position in positions(template) {
            self.is_substituted[usize::from(position.argument)] = true;
        }
        self.steps.push(step);
    }
}

/// Records what a generic plan depends on while its statement is bound. By default it records nothing.
#[derive(Default)]
pub(in crate::binder) struct Recorder<'a> {
    state: Option<RecorderState<'a>>,
}

impl<'a> Recorder<'a> {
    pub(super) fn start(state: RecorderState<'a>) -> Self {
        Recorder { state: Some(state) }
    }

    /// Ends the recording and returns it.
    pub(super) fn stop(&mut self) -> Option<RecorderState<'a>> {
        self.state.take()
    }

    /// Records that a literal becomes part of the plan.
    pub fn pin(&mut self, position: Option<LiteralPosition>) {
        if let Some(recorder) = &mut self.state
            && let Some(position) = position
        {
            recorder.is_embedded[usize::from(position.argument)] = true;
        }
    }

    /// Records that the plan depends on what a table name refers to.
    pub fn record_lookup(&self, lookup: impl FnOnce() -> TableLookup) {
        if let Some(recorder) = &self.state {
            recorder.lookups.borrow_mut().push(lookup());
        }
    }

    fn has_varying_operand(&self, expr: &ast::Expr) -> bool {
        self.state.as_ref().is_some_and(|recorder| {
            recorder.has_varying_literals()
                && expr.children().into_iter().any(|operand| recorder.is_varying_constant(operand))
        })
    }

    /// Pins the literals in all column names. The statement has a derived table or a CTE, whose column names
    /// can affect name resolution as well as the result.
    pub fn pin_titles(&mut self, views: &ViewStack) {
        if let Some(recorder) = self.state.as_mut().filter(|_| !views.in_view()) {
            recorder.titles.clear();
        }
    }

    fn records_sites(&self, views: &ViewStack) -> bool {
        self.state.as_ref().is_some_and(|recorder| recorder.has_values) && !views.in_view()
    }

    /// Returns whether the constant items of a select list can be sites. They can if no other expression
    /// refers to them, and they need not match a key of GROUP BY or DISTINCT.
    pub fn has_item_sites(
        &self,
        mode: BindMode<'_>,
        nesting: &Nesting,
        views: &ViewStack,
        select: &ast::Select,
        order_by: &[ast::OrderItem],
    ) -> bool {
        self.state.as_ref().is_some_and(RecorderState::has_varying_literals)
            && self.records_sites(views)
            && nesting.query_depth() == 1
            && !mode.is_dml
            && titles::has_unreferenced_items(select)
            && order_by.iter().all(|key| matches!(key.expr, ast::Expr::Column(_) | ast::Expr::Literal(..)))
    }

    /// Binds a constant item of a select list as a site. Returns `None` if it is not one.
    pub fn bind_item_site(
        &mut self,
        ctx: BindContext<'_>,
        facts: &mut ColumnFacts,
        item: &ast::Expr,
    ) -> Option<Expr> {
        self.state.as_ref().filter(|recorder| recorder.is_varying_constant(item))?;
        // The assigned type matters only for parameter markers.
        let site = Site::new(item.clone(), Vec::new(), Some(FieldType::bigint()));
        self.record_site(ctx, facts, Site { keeps_length: true, ..site }).ok()
    }

    /// Binds a site and adds it to the recording. Returns the site as the error if its constants cannot be
    /// evaluated in advance without an error or a warning.
    fn record_site(
        &mut self,
        ctx: BindContext<'_>,
        facts: &mut ColumnFacts,
        site: Site,
    ) -> std::result::Result<Expr, Box<Site>> {
        let mut site = Box::new(site);
        let Some(recorder) = &mut self.state else { return Err(site) };
        let text = recorder.text;
        let eval = ctx.eval;
        let start = recorder.values.len();
        let list = site.list_argument(text);
        let positions = positions(&site.template);
        let is_whole = |position: &LiteralPosition| {
            text.kind(*position) == ArgumentKind::Literal || list == Some(position.argument.into())
        };
        if !positions.iter().all(is_whole) {
            return Err(site);
        }
        // Every execution binds the site again, so a variable or parameter that the site reads does not tie
        // the plan to this execution.
        let warnings = eval.warnings.count();
        let was_dependent = eval.state.replace_execution_dependent(false);
        let mut bound = site.bind(text, ctx, &mut recorder.values);
        let has_rows = list.is_some_and(|list| text.shape.arguments[list].kind != ArgumentKind::List);
        // A list is padded with copies of its last row, which would repeat that row's warnings.
        if has_rows && bound.as_ref().is_some_and(|bound| !bound.expr.may_raise()) {
            site.pads_rows = true;
            recorder.values.truncate(start);
            bound = site.bind(text, ctx, &mut recorder.values);
        }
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
                && ctx.allows(FastPath::PlainLiterals)
                && plain.copy(text.shape, text.text, &mut copied).is_some()
                && copied == recorder.values[start..]
        });
        if !is_dependent {
            let arguments = positions.iter().map(|position| usize::from(position.argument));
            let arguments = arguments.map(|argument| (argument, text.argument(argument).into())).collect();
            site.first = Some(SiteValues { arguments, values: recorder.values[start..].to_vec() });
        }
        for (index, metadata) in (ctx.param_types.len() + start..).zip(&bound.constants) {
            facts.record_metadata(&Expr::param(index, metadata.ty.clone()), metadata.clone());
        }
        let expr = bound.expr.clone();
        if is_dependent || !positions.is_empty() || recorder.values.len() > start {
            site.bound = bound;
            recorder.is_generalized |= site.keeps_length;
            recorder.add(Step::Site(site));
        }
        Ok(expr)
    }

    /// Binds an assigned constant as a site of a generic plan. Returns `None` if it is not one.
    pub fn bind_assigned_site(
        &mut self,
        ctx: BindContext<'_>,
        views: &ViewStack,
        facts: &mut ColumnFacts,
        value: &ast::Expr,
        column: &FieldType,
    ) -> Option<Expr> {
        if !self.records_sites(views) || !is_standalone(value, Volatility::Stable) || !has_input(value) {
            return None;
        }
        self.record_site(ctx, facts, Site::new(value.clone(), Vec::new(), Some(column.clone()))).ok()
    }

    /// Returns the first site that computes the same vector distance as `bound`. The optimizer can tell that
    /// a condition or a column is the sort key only if they have the same slot.
    fn first_equal_distance(&mut self, ctx: BindContext<'_>, bound: &Expr) -> Option<Expr> {
        let name = bound.function_name().filter(|name| is_distance(name))?;
        let calls = self.state.as_ref()?.steps.iter().filter_map(|step| match step {
            Step::Site(site) if site.bound.expr.function_name() == Some(name) => {
                Some(site.bound.expr.clone())
            }
            _ => None,
        });
        let calls: Vec<Expr> = calls.collect();
        calls.into_iter().find(|call| match (call.args(), bound.args()) {
            ([a, b], [c, d]) => {
                (same_expr(a, c) && (same_expr(b, d) || self.assume_equal(ctx, b, d)))
                    || (same_expr(b, d) && self.assume_equal(ctx, a, c))
            }
            _ => false,
        })
    }

    /// Returns whether two expressions are parameters with equal values. If so, the plan is restricted to the
    /// executions in which those parameters are equal.
    pub fn assume_equal(&mut self, ctx: BindContext<'_>, a: &Expr, b: &Expr) -> bool {
        let Expr::Param { index: a, .. } = a else { return false };
        let Expr::Param { index: b, .. } = b else { return false };
        let eval = ctx.eval;
        let slots = [*a, *b];
        let Some(params) = eval.params.get(..ctx.param_types.len()) else { return false };
        let values = self.state.as_ref().map_or(&[][..], |recorder| &recorder.values);
        if !are_equal(slots, params, values) {
            return false;
        }
        match &mut self.state {
            Some(recorder) => recorder.add(Step::Equal(slots)),
            None => eval.state.mark_execution_dependent(),
        }
        true
    }
}

/// Binds `expr` as a site of a generic plan. Returns `None` if it is not one.
pub(in crate::binder) fn bind_site(
    binder: &mut Binder<'_>,
    expr: &ast::Expr,
    names: &mut ExprScope<'_>,
) -> Result<Option<Expr>> {
    use ast::Expr as E;
    if !binder.recorder.records_sites(&binder.views) {
        return Ok(None);
    }
    if let Some(recorder) = &binder.recorder.state
        && let Some(literal) = position(expr)
        && recorder.inserted.contains(&usize::from(literal.argument))
    {
        // The column's type matters only for parameter markers.
        return Ok(binder.recorder.bind_assigned_site(
            binder.ctx,
            &binder.views,
            &mut binder.facts,
            expr,
            &FieldType::bigint(),
        ));
    }
    let is_operator = match expr {
        E::Binary { op, .. } => op.is_comparison(),
        E::Function(call) => {
            (is_site_function(&call.name.to_ascii_lowercase())
                || is_vector_distance(binder.ctx, &binder.uses, &mut binder.properties, call))
                && call.schema.is_none()
                && call.over.is_none()
        }
        _ => matches!(expr, E::Between { .. } | E::InList { .. } | E::Like { .. }),
    };
    let is_generalized = !is_operator && !names.in_assignment && binder.recorder.has_varying_operand(expr);
    if !(is_operator || ((names.in_assignment || is_generalized) && is_value_site(expr))) {
        return Ok(None);
    }
    let children = expr.children();
    // Outside these places, an expression may have to match a key of GROUP BY or DISTINCT. In
    // `SELECT a > 1 … GROUP BY a > 1`, two different slots would make the two expressions unequal.
    let is_aggregate_call = |operand: &&E| matches!(operand, E::Function(call) if is_aggregate(&call.name));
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
        operands.push(binder.bind_expr(operand, names)?);
    }
    let resolved = with_indexed_distance(&binder.uses, expr, &operands, names);
    let expr = resolved.as_ref().unwrap_or(expr);
    let template = site_template(expr, binder.recorder.state.as_ref().map(|recorder| recorder.text));
    let site = Site { keeps_length: is_generalized, ..Site::new(template, operands, None) };
    match binder.recorder.record_site(binder.ctx, &mut binder.facts, site) {
        Ok(bound) => Ok(Some(binder.recorder.first_equal_distance(binder.ctx, &bound).unwrap_or(bound))),
        // Binding an operand has effects, such as adding its subqueries, so it must not be bound twice.
        Err(site) => {
            let mut site_binder = Binder::new(binder.ctx, 0);
            site_binder.params.set_site_operands(&site.operands);
            let bound = site_binder.bind_expr(&site_template(expr, None), names)?;
            for position in positions(&site.template) {
                binder.recorder.pin(Some(position));
            }
            Ok(Some(bound))
        }
    }
}

/// Binds the count or the offset of a LIMIT clause. Unless the number gets a slot, the optimizer gets its
/// value as a literal.
pub(in crate::binder) fn bind_limit_number(
    binder: &mut Binder<'_>,
    number: &ast::Expr,
    is_offset: bool,
) -> Result<Expr> {
    binder.params.deriver().assign(number, &FieldType::bigint_unsigned());
    let eval = binder.ctx.eval;
    let Some(value) = limit_value(number, &eval.params) else {
        let chain = Rc::new(ScopeChain::default());
        return binder.bind_expr(number, &mut ExprScope::new(&chain, Clause::Values));
    };
    let literal = bind_literal(binder.builder(), binder.mode, &ast::Literal::Int(value))?;
    if let Some(variables) = binder.params.limit_variables_mut()
        && let ast::Expr::Param(index) = number
    {
        // The count stays a literal, because a stored program does not compare this plan with a plan that was
        // optimized for the actual count.
        let may_be_slot = is_offset && matches!(eval.params.get(*index), Some(Datum::Int(_)));
        let range = limit_slot_range(value, is_offset).filter(|_| may_be_slot);
        let slot = range.is_some().then(|| Expr::param(*index, FieldType::bigint().with_not_null(true)));
        variables.push((*index, range.unwrap_or(value..=value)));
        return Ok(slot.unwrap_or(literal));
    }
    let Some(recorder) = binder.recorder.state.as_mut().filter(|_| has_input(number)) else {
        if matches!(number, ast::Expr::Param(_)) {
            eval.state.mark_execution_dependent();
        }
        return Ok(literal);
    };
    let is_parameter = matches!(number, ast::Expr::Param(_));
    let varies = (is_parameter && recorder.varying.is_some()) || recorder.is_varying_constant(number);
    let Some(range) = limit_slot_range(value, is_offset).filter(|_| varies) else {
        if is_parameter {
            recorder.add(Step::Limit(LimitNumber { template: number.clone(), range: value..=value }));
        }
        return Ok(literal);
    };
    recorder.add(Step::Limit(LimitNumber { template: number.clone(), range }));
    recorder.is_generalized = true;
    let index = binder.ctx.param_types.len() + recorder.values.len();
    recorder.values.push(Datum::Int(value as i64));
    Ok(Expr::param(index, FieldType::bigint().with_not_null(true)))
}
