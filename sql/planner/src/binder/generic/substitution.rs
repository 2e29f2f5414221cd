//! Applies a generic plan to an execution: fills its slots, binds its inserted rows and names its columns.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

use rutile_error::Error;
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

    /// Returns the plan to execute: `plan`, or a copy with this text's rows or column names. Returns `None`
    /// if a row or a name is invalid.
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
        let allows_plain = ctx.allows(FastPath::PlainLiterals);
        rows.reserve(count);
        let bound = Binder::new(ctx, 0).nested(|binder| {
            for row in 0..count {
                let mut values = Vec::with_capacity(first.len());
                for (index, value) in first.iter().enumerate() {
                    if has_literals.get(index) != Some(&true) {
                        values.push(value.clone());
                        continue;
                    }
                    let value = &template.values[index];
                    let skipped = row * template.literal_count;
                    let plain = position(value).filter(|_| allows_plain).and_then(
                        |LiteralPosition { element, .. }| {
                            let element = skipped + usize::from(element);
                            plain_literals::bind(text, template.argument, element, ctx.eval)
                        },
                    );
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
