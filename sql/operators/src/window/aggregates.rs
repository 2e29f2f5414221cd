//! Aggregate functions over window frames. Most use dedicated sliding folds; the others use the GROUP BY
//! accumulators.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Decimal128Array, Decimal256Array, Float64Array, Int64Array, UInt32Array,
    UInt64Array, make_comparator,
};
use arrow::compute::{SortOptions, concat, take};
use arrow::datatypes::{Field, Float64Type, Schema};
use datafusion_common::ScalarValue;
use datafusion_expr::{Accumulator, AggregateUDF};
use datafusion_physical_expr::aggregate::AggregateExprBuilder;
use datafusion_physical_expr::expressions::Column;
use ethnum::I256;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::registry;
use rutile_types::array::{ColumnBuilder, from_arrow_i256};
use rutile_types::batch_size::take_within_quota;
use rutile_types::field_type::Family;
use rutile_types::{Datum, Decimal, FieldType};

use super::CarryState;
use super::frame::FrameSpan;
use super::slide::WindowFold;
use crate::agg::{AggregateCall, ResolvedAggregate};
use crate::error::from_datafusion;

/// The implementation of an aggregate used as a window function.
#[derive(Debug)]
pub enum WindowAggregate {
    Count,
    Sum {
        average: bool,
        scale: u8,
    },
    /// MIN or MAX. The arguments are the values and their sort keys.
    MinMax {
        max: bool,
    },
    Bits(fn(u64, u64) -> u64, u64),
    Deviation {
        sample: bool,
        root: bool,
    },
    Other {
        udaf: Arc<AggregateUDF>,
        types: Vec<FieldType>,
    },
}

/// Returns the implementation, the input expressions and the result type of a window aggregate.
pub fn resolve(
    aggregate: ResolvedAggregate,
    call: &AggregateCall,
) -> (WindowAggregate, Vec<Expr>, FieldType) {
    let ResolvedAggregate { udaf, mut args, field_type, .. } = aggregate;
    let numeric = field_type.is_numeric();
    let kind = match call.name.as_str() {
        "count" => WindowAggregate::Count,
        "sum" | "avg" => {
            WindowAggregate::Sum { average: call.name == "avg", scale: args[0].field_type().decimal_scale() }
        }
        "min" | "max" => {
            args.push(registry::sort_key(args[0].clone()));
            WindowAggregate::MinMax { max: call.name == "max" }
        }
        "bit_and" if numeric => WindowAggregate::Bits(|a, b| a & b, u64::MAX),
        "bit_or" if numeric => WindowAggregate::Bits(|a, b| a | b, 0),
        "bit_xor" if numeric => WindowAggregate::Bits(|a, b| a ^ b, 0),
        "std" | "stddev" | "stddev_pop" => WindowAggregate::Deviation { sample: false, root: true },
        "stddev_samp" => WindowAggregate::Deviation { sample: true, root: true },
        "variance" | "var_pop" => WindowAggregate::Deviation { sample: false, root: false },
        "var_samp" => WindowAggregate::Deviation { sample: true, root: false },
        _ => {
            WindowAggregate::Other { udaf, types: args.iter().map(|arg| arg.field_type().clone()).collect() }
        }
    };
    (kind, args, field_type)
}

impl WindowAggregate {
    /// Returns true if evaluation can resume from the state of earlier rows.
    pub fn can_carry(&self) -> bool {
        !matches!(self, WindowAggregate::Other { .. })
    }

    /// Computes one result per frame.
    ///
    /// # Errors
    ///
    /// Fails on decimal overflow, if the memory quota is exceeded or if the statement is killed.
    pub fn eval(
        &self,
        ctx: &EvalContext,
        args: &[ArrayRef],
        spans: &[FrameSpan],
        field_type: &FieldType,
        carry: &mut CarryState,
    ) -> Result<ArrayRef> {
        let mut results = ColumnBuilder::new(field_type, spans.len());
        match self {
            WindowAggregate::Count => {
                // The array of an untyped NULL has no null buffer, so it would report its rows as valid.
                let nulls = args[0].logical_nulls();
                let row_state = |row: usize| i64::from(nulls.as_ref().is_none_or(|it| it.is_valid(row)));
                let fold = WindowFold { empty: 0, lift: row_state, combine: |a, b| a + b };
                let sum =
                    fold.slide(carry.take().unwrap_or(0), spans, |count| results.push(&Datum::Int(count)))?;
                carry.put(sum);
            }
            WindowAggregate::Sum { average, .. } if field_type.family() == Family::Double => {
                let values = args[0].as_primitive::<Float64Type>();
                let row_state =
                    |row: usize| if values.is_valid(row) { (values.value(row), 1) } else { (0.0, 0) };
                let fold = WindowFold {
                    empty: (0.0, 0),
                    lift: row_state,
                    combine: |a: (f64, i64), b: (f64, i64)| (a.0 + b.0, a.1 + b.1),
                };
                let sums = fold.slide(carry.take().unwrap_or(fold.empty), spans, |(sum, count)| {
                    let sum = if *average { sum / count as f64 } else { sum };
                    results.push(&if count == 0 { Datum::Null } else { Datum::Double(sum) })
                })?;
                carry.put(sums);
            }
            WindowAggregate::Sum { average, scale } => {
                let value = exact_reader(&args[0]);
                let row_state =
                    |row: usize| if args[0].is_valid(row) { (value(row), 1) } else { (I256::ZERO, 0) };
                let fold = WindowFold {
                    empty: (I256::ZERO, 0),
                    lift: row_state,
                    combine: |a: (I256, i64), b: (I256, i64)| (a.0 + b.0, a.1 + b.1),
                };
                let sums = fold.slide(carry.take().unwrap_or(fold.empty), spans, |(sum, count)| {
                    let sum = Decimal::new(sum, *scale);
                    let result = match (count, average) {
                        (0, _) => Datum::Null,
                        (_, false) => Datum::Decimal(sum),
                        (_, true) => {
                            let overflow =
                                || Error::ValueOutOfRange { kind: "DECIMAL", expression: "avg()".to_owned() };
                            let average = sum.div(&Decimal::from(count), field_type.decimals);
                            Datum::Decimal(average.ok_or_else(overflow)?)
                        }
                    };
                    results.push(&result)
                })?;
                carry.put(sums);
            }
            WindowAggregate::MinMax { max } => return min_max(ctx, *max, args, spans, carry),
            WindowAggregate::Bits(combine_bits, empty) => {
                let value = integer_reader(&args[0]);
                let row_state = |row: usize| if args[0].is_valid(row) { value(row) as u64 } else { *empty };
                let fold = WindowFold { empty: *empty, lift: row_state, combine: combine_bits };
                let bits = fold
                    .slide(carry.take().unwrap_or(*empty), spans, |bits| results.push(&Datum::UInt(bits)))?;
                carry.put(bits);
            }
            WindowAggregate::Deviation { sample, root } => {
                deviation(*sample, *root, &args[0], spans, &mut results, carry)?;
            }
            WindowAggregate::Other { udaf, types } => {
                return eval_with_accumulator(ctx, udaf, types, args, spans, field_type);
            }
        }
        Ok(results.finish())
    }
}

/// Returns a reader of exact numeric values. It must not be called for NULL rows.
fn exact_reader(array: &ArrayRef) -> Box<dyn Fn(usize) -> I256 + '_> {
    let any = array.as_any();
    if let Some(values) = any.downcast_ref::<Decimal128Array>() {
        Box::new(|row| I256::new(values.value(row)))
    } else if let Some(values) = any.downcast_ref::<Decimal256Array>() {
        Box::new(|row| from_arrow_i256(values.value(row)))
    } else if let Some(values) = any.downcast_ref::<UInt64Array>() {
        Box::new(|row| I256::from(values.value(row)))
    } else {
        let value = integer_reader(array);
        Box::new(move |row| I256::from(value(row)))
    }
}

/// Returns a reader of the raw 64 bits of integer values.
fn integer_reader(array: &ArrayRef) -> Box<dyn Fn(usize) -> i64 + '_> {
    let any = array.as_any();
    if let Some(values) = any.downcast_ref::<Int64Array>() {
        Box::new(|row| values.value(row))
    } else if let Some(values) = any.downcast_ref::<UInt64Array>() {
        Box::new(|row| values.value(row) as i64)
    } else {
        // The array of an untyped NULL.
        Box::new(|_| 0)
    }
}

/// Computes MIN or MAX by selecting row indexes. The value carried over from earlier rows is prepended to the
/// input.
fn min_max(
    ctx: &EvalContext,
    max: bool,
    args: &[ArrayRef],
    spans: &[FrameSpan],
    carry: &mut CarryState,
) -> Result<ArrayRef> {
    let carried_rows: Vec<ArrayRef> = carry.take().unwrap_or_default();
    let with_carried = |index: usize| match carried_rows.get(index) {
        Some(carried) => concat(&[&**carried, &*args[index]]),
        None => Ok(Arc::clone(&args[index])),
    };
    let values = with_carried(0)?;
    let keys = with_carried(1)?;
    let shift = values.len() - args[0].len();
    let compare = make_comparator(&keys, &keys, SortOptions::default())?;
    let better = |a: usize, b: usize| if max { compare(b, a).is_gt() } else { compare(b, a).is_lt() };
    let fold = WindowFold {
        empty: None,
        lift: |row: usize| Some(row + shift).filter(|at| values.is_valid(*at)),
        combine: |a: Option<usize>, b: Option<usize>| match (a, b) {
            (Some(a), Some(b)) => Some(if better(a, b) { b } else { a }),
            (a, b) => a.or(b),
        },
    };
    let mut indices = Vec::with_capacity(spans.len());
    let last = fold.slide((shift > 0).then_some(0), spans, |index| -> Result<()> {
        indices.push(index.map(|position| position as u32));
        Ok(())
    })?;
    if let Some(last) = last {
        let last = UInt32Array::from(vec![last as u32]);
        carry.put(vec![take(&values, &last, None)?, take(&keys, &last, None)?]);
    }
    take_within_quota(&values, &UInt32Array::from(indices), &ctx.memory)
}

/// Count, mean and sum of squared deviations from the mean.
type Moments = (f64, f64, f64);

/// Computes variance or standard deviation with Welford's algorithm, and Chan's formula for merging the parts
/// of long frames.
fn deviation(
    sample: bool,
    root: bool,
    values: &ArrayRef,
    spans: &[FrameSpan],
    results: &mut ColumnBuilder,
    carry: &mut CarryState,
) -> Result<()> {
    let values: &Float64Array = values.as_primitive();
    let merge = |a: Moments, b: Moments| {
        let count = a.0 + b.0;
        if a.0 == 0.0 || b.0 == 0.0 {
            return if a.0 == 0.0 { b } else { a };
        }
        let delta = b.1 - a.1;
        let mean = a.1 + delta * b.0 / count;
        if b.0 == 1.0 {
            (count, mean, a.2 + delta * (b.1 - mean))
        } else {
            (count, mean, a.2 + b.2 + delta * delta * a.0 * b.0 / count)
        }
    };
    let row_state =
        |row: usize| if values.is_valid(row) { (1.0, values.value(row), 0.0) } else { (0.0, 0.0, 0.0) };
    let fold = WindowFold { empty: (0.0, 0.0, 0.0), lift: row_state, combine: merge };
    let moments = fold.slide(carry.take().unwrap_or(fold.empty), spans, |(count, _, squares)| {
        let count = if sample { count - 1.0 } else { count };
        let variance = squares / count;
        results.push(&if count > 0.0 {
            Datum::Double(if root { variance.sqrt() } else { variance })
        } else {
            Datum::Null
        })
    })?;
    carry.put(moments);
    Ok(())
}

/// Evaluates with a DataFusion accumulator, which is recreated whenever rows leave the frame.
fn eval_with_accumulator(
    ctx: &EvalContext,
    udaf: &Arc<AggregateUDF>,
    types: &[FieldType],
    args: &[ArrayRef],
    spans: &[FrameSpan],
    field_type: &FieldType,
) -> Result<ArrayRef> {
    let fields: Vec<Field> =
        types.iter().enumerate().map(|(index, ty)| ty.arrow_field(&index.to_string())).collect();
    let columns =
        (0..types.len()).map(|index| Arc::new(Column::new(&index.to_string(), index)) as _).collect();
    let function = AggregateExprBuilder::new(Arc::clone(udaf), columns)
        .schema(Arc::new(Schema::new(fields)))
        .alias("window")
        .build()
        .map_err(from_datafusion)?;
    let mut reservation = ctx.memory.reserve();
    let mut results: Vec<ScalarValue> = Vec::with_capacity(spans.len());
    let mut accumulator: Option<(FrameSpan, Box<dyn Accumulator>)> = None;
    for span in spans {
        ctx.check_killed()?;
        let (covered, mut state) = match accumulator.take() {
            Some((seen, state)) if seen.from == span.from && seen.to <= span.to => (seen, state),
            _ => (
                FrameSpan { from: span.from, to: span.from },
                function.create_accumulator().map_err(from_datafusion)?,
            ),
        };
        let result = match results.last() {
            Some(last) if covered == *span && covered.from < covered.to => last.clone(),
            _ => {
                let new_rows: Vec<ArrayRef> = args
                    .iter()
                    .map(|arg| arg.slice(covered.to as usize, (span.to - covered.to) as usize))
                    .collect();
                state.update_batch(&new_rows).map_err(from_datafusion)?;
                state.evaluate().map_err(from_datafusion)?
            }
        };
        reservation.grow(result.size())?;
        results.push(result);
        accumulator = Some((*span, state));
    }
    if results.is_empty() {
        return Ok(ColumnBuilder::new(field_type, 0).finish());
    }
    ScalarValue::iter_to_array(results).map_err(from_datafusion)
}
