//! One-phase and two-phase aggregation. The partial phase runs in the stores and the final phase in the SQL
//! server.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion_physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use rutile_error::Result;
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::registry;

use crate::agg;
use crate::error::from_datafusion;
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
#[derive(Clone)]
pub struct Grouping {
    /// Sort keys of the GROUP BY expressions.
    pub(super) keys: Vec<Expr>,
    pub(super) calls: Vec<GroupAggregate>,
    pub(super) ctx: Arc<EvalContext>,
    /// Position in the operator's output of each result column: first the keys, then the calls.
    order: Vec<usize>,
    input: SchemaRef,
    computed_input: Option<Arc<ComputedInput>>,
}

/// The columns that a grouping reads instead of the input rows: its keys, and then the arguments of all
/// calls. They are computed beforehand, in parallel or so that DISTINCT can remove duplicates without
/// evaluating anything twice.
pub struct ComputedInput {
    /// The expressions that compute the columns from the input rows.
    pub exprs: Arc<[Expr]>,
    pub schema: SchemaRef,
    pub key_count: usize,
    /// The positions of the columns in which a value must be NULL if its group has had it before.
    pub distinct_args: Vec<usize>,
}

impl ComputedInput {
    /// Moves the expressions out of the keys and calls, and leaves references to the columns in their place.
    fn extract(keys: &mut [Expr], calls: &mut [agg::ResolvedAggregate], input: &Schema) -> ComputedInput {
        let mut exprs = Vec::<Expr>::new();
        let mut fields = Vec::new();
        let mut distinct_args = Vec::new();
        let mut add_column = |expr: &mut Expr, is_distinct: bool| {
            let position = exprs.len();
            distinct_args.extend(is_distinct.then_some(position));
            fields.push(Field::new(format!("c{position}"), data_type(expr, input), true));
            let column = Expr::column(position, "", expr.field_type().clone());
            exprs.push(std::mem::replace(expr, column));
        };
        keys.iter_mut().for_each(|key| add_column(key, false));
        for call in calls {
            call.args.iter_mut().for_each(|arg| add_column(arg, call.distinct));
        }
        let schema = Arc::new(Schema::new(fields));
        ComputedInput { exprs: Arc::from(exprs), schema, key_count: keys.len(), distinct_args }
    }
}

/// Returns the type of the arrays that an expression yields.
fn data_type(expr: &Expr, input: &Schema) -> DataType {
    match expr {
        Expr::Column { index, .. } if *index < input.fields().len() => {
            input.field(*index).data_type().clone()
        }
        _ => expr.field_type().arrow(),
    }
}

/// An aggregate computed for each group.
#[derive(Clone)]
pub(super) struct GroupAggregate {
    pub function: Arc<AggregateFunctionExpr>,
    pub args: Vec<Expr>,
    /// True if only the first row of each group is used.
    pub is_first: bool,
}

impl Grouping {
    /// Resolves the keys and calls against the `input` schema. With DISTINCT calls, the caller must convert
    /// the rows; see [`Grouping::computed_input`].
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
        Grouping::resolve(group, calls, input, false, ctx)
    }

    /// Like [`Grouping::new`], but the caller must convert the rows even without DISTINCT calls.
    ///
    /// # Errors
    ///
    /// Fails if an aggregate call cannot be resolved.
    pub fn with_computed_input(
        group: &[Expr],
        calls: &[agg::AggregateCall],
        input: &SchemaRef,
        ctx: &Arc<EvalContext>,
    ) -> Result<Grouping> {
        Grouping::resolve(group, calls, input, true, ctx)
    }

    fn resolve(
        group: &[Expr],
        calls: &[agg::AggregateCall],
        input: &SchemaRef,
        computes_input: bool,
        ctx: &Arc<EvalContext>,
    ) -> Result<Grouping> {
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
        order.extend(group.len()..group.len() + calls.len());
        let originals = originals.into_iter().map(|expr| agg::AggregateCall {
            name: "any_value".to_owned(),
            args: vec![expr],
            ..agg::AggregateCall::default()
        });
        let mut resolved = Vec::new();
        let mut firsts = Vec::new();
        for call in calls.iter().cloned().chain(originals) {
            firsts.push(!group.is_empty() && call.name.eq_ignore_ascii_case("any_value"));
            resolved.push(agg::resolve(ctx, call)?);
        }
        let computes_input = computes_input || resolved.iter().any(|call| call.distinct);
        let computed_input =
            computes_input.then(|| Arc::new(ComputedInput::extract(&mut keys, &mut resolved, input)));
        let input = Arc::clone(computed_input.as_ref().map_or(input, |columns| &columns.schema));
        let mut built = Vec::with_capacity(resolved.len());
        for (index, (call, is_first)) in resolved.into_iter().zip(firsts).enumerate() {
            let args = call
                .args
                .iter()
                .cloned()
                .map(|arg| PhysicalExpression::with_schema(arg, &input, ctx))
                .collect();
            let udaf = if is_first { agg::first::udaf(call.field_type.arrow()) } else { call.udaf };
            let builder =
                AggregateExprBuilder::new(udaf, args).schema(Arc::clone(&input)).alias(format!("a{index}"));
            let function = Arc::new(builder.build().map_err(from_datafusion)?);
            built.push(GroupAggregate { function, args: call.args, is_first });
        }
        Ok(Grouping { keys, calls: built, ctx: Arc::clone(ctx), order, input, computed_input })
    }

    /// Returns whether there are group keys. Otherwise all rows form one group.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns the columns to which the caller must convert the input rows, if any. A grouping with DISTINCT
    /// calls always has such columns, and supports only the complete phase.
    #[must_use]
    pub fn computed_input(&self) -> Option<&Arc<ComputedInput>> {
        self.computed_input.as_ref()
    }

    /// Returns the schema of the batches that a phase reads.
    ///
    /// # Errors
    ///
    /// Fails if an aggregate cannot describe its state.
    pub fn input_schema(&self, phase: AggregatePhase) -> Result<SchemaRef> {
        if phase == AggregatePhase::Final { self.partial_schema() } else { Ok(Arc::clone(&self.input)) }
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
            Arc::new(Field::new(format!("g{index}"), data_type(key, &self.input), true))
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
