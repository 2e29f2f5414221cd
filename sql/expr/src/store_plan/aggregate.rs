//! One-phase and two-phase aggregation. The partial phase runs in the stores and the final phase in the SQL
//! server.

use std::sync::Arc;

use arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion_physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};

use crate::context::EvalContext;
use crate::error::{Result, from_datafusion};
use crate::expr::Expr;
use crate::func::{agg, registry};
use crate::physical::PhysicalExpression;

/// The aggregation phase that an operator performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AggregatePhase {
    /// Aggregates rows to final results.
    Complete,
    /// Aggregates rows to partial results: the keys followed by the aggregate states.
    Partial,
    /// Merges the output of any number of partial phases into final results.
    Final,
}

/// Resolved group keys and aggregate calls, which can run in any phase.
pub struct Grouping {
    /// Sort keys of the GROUP BY expressions.
    pub(super) keys: Vec<Expr>,
    pub(super) calls: Vec<GroupAggregate>,
    pub(super) ctx: Arc<EvalContext>,
    /// Position in the operator's output of each result column: first the keys, then the calls.
    order: Vec<usize>,
    input: SchemaRef,
}

/// An aggregate computed for each group.
pub(super) struct GroupAggregate {
    pub function: Arc<AggregateFunctionExpr>,
    pub args: Vec<Expr>,
    /// True if only the first row of each group is used.
    pub is_first: bool,
}

impl Grouping {
    /// Resolves the keys and calls against the `input` schema.
    ///
    /// # Errors
    ///
    /// Fails if an aggregate call cannot be resolved.
    pub fn new(
        group: &[Expr],
        calls: &[agg::AggregateCall],
        input: &SchemaRef,
        ctx: &Arc<EvalContext>,
    ) -> Result<Grouping> {
        let build = |call: agg::AggregateCall, index: usize| -> Result<GroupAggregate> {
            let is_first = !group.is_empty() && call.name.eq_ignore_ascii_case("any_value");
            let resolved = agg::resolve(ctx, call)?;
            let args = resolved
                .args
                .iter()
                .cloned()
                .map(|arg| PhysicalExpression::with_schema(arg, input, ctx))
                .collect();
            let udaf = if is_first { agg::first::udaf(resolved.field_type.arrow()) } else { resolved.udaf };
            let builder = AggregateExprBuilder::new(udaf, args)
                .schema(Arc::clone(input))
                .alias(format!("a{index}"))
                .with_distinct(resolved.distinct);
            let function = Arc::new(builder.build().map_err(from_datafusion)?);
            Ok(GroupAggregate { function, args: resolved.args, is_first })
        };
        let mut built = Vec::with_capacity(calls.len());
        let mut order = Vec::with_capacity(group.len() + calls.len());
        let mut keys = Vec::with_capacity(group.len());
        let mut originals = Vec::new();
        for (index, expr) in group.iter().enumerate() {
            let key = registry::sort_key(expr.clone());
            if key == *expr {
                order.push(index);
            } else {
                // A group reports the original value of one of its rows, not the sort key.
                order.push(group.len() + calls.len() + originals.len());
                originals.push(expr.clone());
            }
            keys.push(key);
        }
        for (index, call) in calls.iter().enumerate() {
            order.push(group.len() + index);
            built.push(build(call.clone(), index)?);
        }
        for expr in originals {
            let name = "any_value".to_owned();
            let call = agg::AggregateCall { name, args: vec![expr], ..agg::AggregateCall::default() };
            built.push(build(call, built.len())?);
        }
        Ok(Grouping { keys, calls: built, ctx: Arc::clone(ctx), order, input: Arc::clone(input) })
    }

    /// Builds the DataFusion operator for a phase. The input of the final phase consists of partial results.
    ///
    /// # Errors
    ///
    /// Returns `Internal` if DataFusion rejects the operator.
    pub fn operator(
        &self,
        phase: AggregatePhase,
        input: Arc<dyn ExecutionPlan>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let named = |(index, key)| {
            (PhysicalExpression::with_schema(key, &self.input, &self.ctx), format!("g{index}"))
        };
        let groups = PhysicalGroupBy::new_single(self.keys.iter().cloned().enumerate().map(named).collect());
        let (mode, groups) = match phase {
            AggregatePhase::Complete => (AggregateMode::Single, groups),
            AggregatePhase::Partial => (AggregateMode::Partial, groups),
            AggregatePhase::Final => (AggregateMode::Final, groups.as_final()),
        };
        let filters = vec![None; self.calls.len()];
        let calls = self.calls.iter().map(|call| Arc::clone(&call.function)).collect();
        let schema = Arc::clone(&self.input);
        Ok(Arc::new(
            AggregateExec::try_new(mode, groups, calls, filters, input, schema).map_err(from_datafusion)?,
        ))
    }

    /// Returns the position of each result column (keys, then calls) in the output of the complete or final
    /// phase.
    #[must_use]
    pub fn order(&self) -> &[usize] {
        &self.order
    }

    /// Returns the schema of the partial results.
    ///
    /// # Errors
    ///
    /// Fails if an aggregate cannot describe its state.
    pub fn partial_schema(&self) -> Result<SchemaRef> {
        self.schema(AggregatePhase::Partial)
    }

    /// Returns the output schema of a phase.
    pub(super) fn schema(&self, phase: AggregatePhase) -> Result<SchemaRef> {
        let key = |(index, key): (usize, &Expr)| {
            let data_type = match key {
                Expr::Column { index, .. } if *index < self.input.fields().len() => {
                    self.input.field(*index).data_type().clone()
                }
                _ => key.field_type().arrow(),
            };
            Arc::new(Field::new(format!("g{index}"), data_type, true))
        };
        let mut fields: Vec<_> = self.keys.iter().enumerate().map(key).collect();
        for call in &self.calls {
            match phase {
                AggregatePhase::Partial => {
                    fields.extend(call.function.state_fields().map_err(from_datafusion)?)
                }
                AggregatePhase::Complete | AggregatePhase::Final => fields.push(call.function.field()),
            }
        }
        Ok(Arc::new(Schema::new(fields)))
    }
}
