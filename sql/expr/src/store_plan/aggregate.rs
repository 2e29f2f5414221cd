//! Grouping in one stage, or in two: partial groups where the rows are, put together where the query is.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion_physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use futures::StreamExt;

use crate::context::EvalContext;
use crate::error::Result;
use crate::expr::Expr;
use crate::func::{agg, registry};
use crate::operator;
use crate::physical::PhysicalExpression;

/// Which half of the work an operator does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Rows to groups.
    Whole,
    /// Rows to partial groups: keys, then the states of the calls.
    Partial,
    /// Partial groups, of any number of partial stages, to groups.
    Final,
}

/// Keys and calls over an input, ready to be run in any stage.
pub struct Grouping {
    groups: PhysicalGroupBy,
    /// What rows of one group are equal in.
    pub(super) keys: Vec<Expr>,
    pub(super) calls: Vec<Computed>,
    pub(super) ctx: Arc<EvalContext>,
    /// Where each output column stands in what the operator gives: for the keys, then for the calls.
    order: Vec<usize>,
    input: SchemaRef,
}

/// What is computed for each group.
pub(super) struct Computed {
    pub function: Arc<AggregateFunctionExpr>,
    pub args: Vec<Expr>,
    /// Only the group's first row counts.
    pub is_first: bool,
}

impl Grouping {
    /// Over rows of `input`.
    pub fn new(
        group: &[Expr],
        calls: &[agg::AggregateCall],
        input: &SchemaRef,
        ctx: &Arc<EvalContext>,
    ) -> Result<Grouping> {
        let build = |call: agg::AggregateCall, place: usize| -> Result<Computed> {
            let is_first = !group.is_empty() && call.name.eq_ignore_ascii_case("any_value");
            let resolved = agg::resolve(ctx, call)?;
            let args =
                resolved.args.iter().cloned().map(|arg| PhysicalExpression::over(arg, input, ctx)).collect();
            let udaf = if is_first { agg::first::udaf(resolved.field_type.arrow()) } else { resolved.udaf };
            let builder = AggregateExprBuilder::new(udaf, args)
                .schema(Arc::clone(input))
                .alias(format!("a{place}"))
                .with_distinct(resolved.distinct);
            Ok(Computed { function: Arc::new(builder.build()?), args: resolved.args, is_first })
        };
        let mut built = Vec::with_capacity(calls.len());
        let mut order = Vec::with_capacity(group.len() + calls.len());
        let mut keys = Vec::with_capacity(group.len());
        let mut originals = Vec::new();
        for (place, expr) in group.iter().enumerate() {
            let key = registry::sort_key(expr.clone());
            if key == *expr {
                order.push(place);
            } else {
                // Rows of one sort key show the value of one of them.
                order.push(group.len() + calls.len() + originals.len());
                originals.push(expr.clone());
            }
            keys.push(key);
        }
        for (place, call) in calls.iter().enumerate() {
            order.push(group.len() + place);
            built.push(build(call.clone(), place)?);
        }
        for expr in originals {
            let name = "any_value".to_owned();
            let call = agg::AggregateCall { name, args: vec![expr], ..agg::AggregateCall::default() };
            built.push(build(call, built.len())?);
        }
        let named = |(place, key)| (PhysicalExpression::over(key, input, ctx), format!("g{place}"));
        let groups = PhysicalGroupBy::new_single(keys.iter().cloned().enumerate().map(named).collect());
        Ok(Grouping { groups, keys, calls: built, ctx: Arc::clone(ctx), order, input: Arc::clone(input) })
    }

    /// The operator of a stage over an input of rows (of partial groups, in the final stage).
    pub fn operator(&self, stage: Stage, input: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
        let (mode, groups) = match stage {
            Stage::Whole => (AggregateMode::Single, self.groups.clone()),
            Stage::Partial => (AggregateMode::Partial, self.groups.clone()),
            Stage::Final => (AggregateMode::Final, self.groups.as_final()),
        };
        let filters = vec![None; self.calls.len()];
        let calls = self.calls.iter().map(|call| Arc::clone(&call.function)).collect();
        let schema = Arc::clone(&self.input);
        Ok(Arc::new(AggregateExec::try_new(mode, groups, calls, filters, input, schema)?))
    }

    /// Where each output column (the keys, then the calls) stands in the batches of the whole or final stage.
    #[must_use]
    pub fn order(&self) -> &[usize] {
        &self.order
    }

    /// The schema of partial groups.
    pub fn partial_schema(&self) -> Result<SchemaRef> {
        self.schema(Stage::Partial)
    }

    /// The schema of what a stage gives.
    pub(super) fn schema(&self, stage: Stage) -> Result<SchemaRef> {
        let stage = if stage == Stage::Final { Stage::Whole } else { stage };
        let nothing = operator::input(futures::stream::empty().boxed(), Arc::clone(&self.input));
        Ok(self.operator(stage, nothing)?.schema())
    }
}
