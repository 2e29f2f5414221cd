//! Applies a generic plan to an execution: fills its slots, binds its inserted rows and names its columns.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::LiteralPosition;
use rutile_parser::text::shape::ArgumentKind;
use rutile_types::Datum;

use super::plain_literals::{self};
use super::site::Site;
use super::text::{ShapedText, has_input, position};
use super::titles::{self, Title};
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{BindContext, Binder, ExprScope};
use crate::context::FastPath;
use crate::plan::{InsertSource, InsertValue, Plan, PlanBody};

/// A number in a LIMIT clause, and the values for which the plan is used.
pub(super) struct LimitNumber {
    pub(super) template: ast::Expr,
    pub(super) range: RangeInclusive<u64>,
}

impl LimitNumber {
    fn has_slot(&self) -> bool {
        self.range.start() != self.range.end()
    }
}

/// Returns the value of a number in a LIMIT clause, if it is known and valid.
pub(super) fn limit_value(number: &ast::Expr, params: &[Datum]) -> Option<u64> {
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

pub(super) enum Step {
    Site(Box<Site>),
    Limit(LimitNumber),
    /// Two parameters or slots whose values must be equal.
    Equal([usize; 2]),
}

/// Returns whether two slots exist and have equal values. The slots in `values` follow those in `params`.
pub(super) fn are_equal(slots: [usize; 2], params: &[Datum], values: &[Datum]) -> bool {
    let [a, b] = slots.map(|slot| params.iter().chain(values).nth(slot));
    a.is_some() && a == b
}

/// The first row of `INSERT … VALUES`, as the template of all rows.
#[derive(Clone)]
pub(super) struct RowTemplate {
    pub(super) argument: usize,
    pub(super) values: Vec<ast::Expr>,
    pub(super) literal_count: usize,
}

/// Computes what a generic plan needs from the text and the parameters of an execution.
#[derive(Default)]
pub struct Substitution {
    /// In the order of their slots.
    pub(super) steps: Vec<Step>,
    pub(super) rows: Option<RowTemplate>,
    pub(super) titles: Vec<Title>,
}

impl Substitution {
    /// Returns whether the plan is the same for all executions.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.rows.is_none()
    }

    /// Returns the contents of the slots that follow the client's parameters, or `None` if the plan does not
    /// apply. The caller must also reject the plan if this raises warnings.
    pub fn values(&self, text: ShapedText<'_>, ctx: BindContext<'_>) -> Option<Vec<Datum>> {
        self.values_with(text, &ctx.eval.params, |site, values| {
            let bound = ctx.eval.interruptible(|| Ok::<_, Error>(site.bind(text, ctx, values)));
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
        let mut values = Vec::with_capacity(self.steps.len());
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

    /// Returns the plan to execute: `plan`, or a copy with this text's column names. Returns `None` if a name
    /// is invalid.
    pub fn with_titles(&self, plan: &Arc<Plan>, text: ShapedText<'_>) -> Option<Arc<Plan>> {
        if titles::are_unchanged(&self.titles, text.shape, text.text) {
            return Some(Arc::clone(plan));
        }
        let mut plan = Plan::clone(plan);
        let PlanBody::Query(query) = &mut plan.body else { return None };
        query.schema = titles::renamed(&query.schema, &self.titles, text.shape, text.text)?;
        Some(Arc::new(plan))
    }

    /// Returns the rows of this text, if `plan` is an `INSERT … VALUES` that has only their template. Returns
    /// `None` if a row is invalid.
    pub fn inserted_rows(
        &self,
        plan: &Plan,
        text: ShapedText<'_>,
        ctx: BindContext<'_>,
    ) -> Option<Option<Vec<Vec<InsertValue>>>> {
        let Some(template) = &self.rows else { return Some(None) };
        let ArgumentKind::Rows { count } = text.shape.arguments[template.argument].kind else { return None };
        let PlanBody::Insert(insert) = &plan.body else { return None };
        let InsertSource::Values(rows) = &insert.source else { return None };
        let first = rows.last()?;
        let bind_rows = || {
            let mut binder = None;
            let mut rows = Vec::with_capacity(count);
            for row in 0..count {
                rows.push(template.bind_row(row, first, text, ctx, &mut binder)?);
            }
            Ok::<_, Error>(rows)
        };
        ctx.eval.interruptible(bind_rows).ok().map(Some)
    }
}

impl RowTemplate {
    /// Binds the row at a position of `text`. `first` is the bound template, whose values without literals are
    /// the same in all rows. The `binder` is created by the first value that needs it.
    fn bind_row<'a>(
        &self,
        row: usize,
        first: &[InsertValue],
        text: ShapedText<'_>,
        ctx: BindContext<'a>,
        binder: &mut Option<Box<Binder<'a>>>,
    ) -> Result<Vec<InsertValue>> {
        let allows_plain = ctx.allows(FastPath::PlainLiterals);
        let skipped = row * self.literal_count;
        let mut values = Vec::with_capacity(first.len());
        for (index, bound) in first.iter().enumerate() {
            let Some(value) =
                self.values.get(index).filter(|value| position(value).is_some() || has_input(value))
            else {
                values.push(bound.clone());
                continue;
            };
            let plain =
                position(value).filter(|_| allows_plain).and_then(|LiteralPosition { element, .. }| {
                    plain_literals::bind(text, self.argument, skipped + usize::from(element), ctx.eval)
                });
            if let Some(literal) = plain {
                values.push(InsertValue::Expr(literal));
                continue;
            }
            let expr = text.instantiate(value, skipped);
            let expr = expr.ok_or_else(|| Error::internal("a row does not match its template"))?;
            let chain = Rc::new(ScopeChain::default());
            let mut names = ExprScope::new(&chain, Clause::Values);
            let binder = binder.get_or_insert_with(|| Box::new(Binder::new(ctx, 0)));
            values.push(InsertValue::Expr(binder.nested(|binder| binder.bind_expr(&expr, &mut names))?));
        }
        Ok(values)
    }
}
