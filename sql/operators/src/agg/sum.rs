//! SUM and AVG. The result is exact for exact numeric input, and DOUBLE otherwise.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Decimal128Array, Decimal256Array, Float64Array, Int64Array,
    UInt64Array,
};
use arrow::datatypes::{DataType, Decimal256Type, Float64Type, Int64Type};
use datafusion_common::Result as DfResult;
use datafusion_expr::{EmitTo, GroupsAccumulator};
use ethnum::I256;
use rutile_error::Error;
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::{coercion, registry};
use rutile_types::array::{ColumnBuilder, from_arrow_i256, to_arrow_i256};
use rutile_types::field_type::{Family, NOT_FIXED_DECIMALS};
use rutile_types::{Datum, Decimal, FieldType};

use super::single_group::VectorizedAccumulator;
use super::udaf::Udaf;
use super::{AggregateCall, ResolvedAggregate};
use crate::error::to_datafusion;

/// Precision of the sum passed from partial to final aggregation.
const STATE_PRECISION: u8 = 76;

/// Builds SUM or AVG.
pub fn resolve(ctx: &EvalContext, call: AggregateCall) -> ResolvedAggregate {
    let is_avg = call.name.eq_ignore_ascii_case("avg");
    let arg = call.args.into_iter().next().map_or_else(Expr::null, registry::to_number);
    let from = arg.field_type().clone();
    let field_type = if from.family() == Family::Double {
        let increment = if is_avg { ctx.div_precision_increment } else { 0 };
        FieldType::double().with_decimals((from.decimals + increment).min(NOT_FIXED_DECIMALS))
    } else {
        let precision = coercion::precision_of(&arg);
        let scale = from.decimal_scale();
        if is_avg {
            let increment = ctx.div_precision_increment;
            FieldType::decimal(precision + u32::from(increment), scale.saturating_add(increment))
        } else {
            FieldType::decimal(precision + 22, scale)
        }
    };
    let name = if is_avg { "avg" } else { "sum" };
    let scale = from.decimal_scale();
    let exact_sum = DataType::Decimal256(STATE_PRECISION, scale as i8);
    let (totals, sum) = match from.family() {
        Family::Double => (Totals::Double(Vec::new()), DataType::Float64),
        // An i128 holds the sum of 10^10 values of 28 digits.
        _ if from.decimal_precision() <= 28 => (Totals::Small(Vec::new()), exact_sum),
        _ => (Totals::Large(Vec::new()), exact_sum),
    };
    let empty = SumAccumulator { is_avg, scale, to: field_type.clone(), counts: Vec::new(), totals };
    let udaf = Udaf::vectorized(name, field_type.arrow(), vec![sum, DataType::Int64], empty);
    ResolvedAggregate { udaf, args: vec![arg], distinct: call.distinct, field_type, empty: Datum::Null }
}

#[derive(Debug, Clone)]
enum Totals {
    Double(Vec<f64>),
    Small(Vec<i128>),
    Large(Vec<I256>),
}

/// Sums and counts of every group.
#[derive(Debug, Clone)]
struct SumAccumulator {
    is_avg: bool,
    scale: u8,
    to: FieldType,
    counts: Vec<i64>,
    totals: Totals,
}

fn overflow(name: &str) -> datafusion_common::DataFusionError {
    to_datafusion(Error::ValueOutOfRange { kind: "DECIMAL", expression: format!("{name}()") })
}

/// Calls `add` for each non-NULL row that passes the filter.
fn for_each_row(
    array: &dyn Array,
    groups: &[usize],
    filter: Option<&BooleanArray>,
    mut add: impl FnMut(usize, usize) -> DfResult<()>,
) -> DfResult<()> {
    let plain = array.null_count() == 0 && filter.is_none();
    for (row, group) in groups.iter().enumerate() {
        let is_included =
            plain || (array.is_valid(row) && filter.is_none_or(|f| f.is_valid(row) && f.value(row)));
        if is_included {
            add(row, *group)?;
        }
    }
    Ok(())
}

impl SumAccumulator {
    fn name(&self) -> &'static str {
        if self.is_avg { "avg" } else { "sum" }
    }

    fn resize(&mut self, groups: usize) {
        self.counts.resize(groups.max(self.counts.len()), 0);
        let len = self.counts.len();
        match &mut self.totals {
            Totals::Double(v) => v.resize(len, 0.0),
            Totals::Small(v) => v.resize(len, 0),
            Totals::Large(v) => v.resize(len, I256::ZERO),
        }
    }

    #[inline]
    fn add_exact(&mut self, group: usize, value: I256) -> DfResult<()> {
        let name = self.name();
        match &mut self.totals {
            Totals::Small(totals) => {
                let value = i128::try_from(value).map_err(|_| overflow(name))?;
                totals[group] = totals[group].checked_add(value).ok_or_else(|| overflow(name))?;
            }
            Totals::Large(totals) => {
                totals[group] = totals[group].checked_add(value).ok_or_else(|| overflow(name))?;
            }
            Totals::Double(totals) => totals[group] += value.as_f64(),
        }
        self.counts[group] += 1;
        Ok(())
    }

    fn add_small(&mut self, group: usize, value: i128) -> DfResult<()> {
        if let Totals::Small(totals) = &mut self.totals {
            totals[group] = totals[group].checked_add(value).ok_or_else(|| overflow("sum"))?;
            self.counts[group] += 1;
            return Ok(());
        }
        self.add_exact(group, I256::new(value))
    }

    /// Adds one value per row. Dispatch on the input and sum types happens outside the loop.
    fn add_all<V: Copy + Into<i128>>(&mut self, values: &[V], groups: &[usize]) -> DfResult<()> {
        let rows = groups.iter().copied().zip(values.iter().map(|value| (*value).into()));
        let counts = &mut self.counts[..];
        let mut overflows = false;
        match &mut self.totals {
            Totals::Small(totals) => rows.for_each(|(group, value): (usize, i128)| {
                let (total, overflow) = totals[group].overflowing_add(value);
                totals[group] = total;
                overflows |= overflow;
                counts[group] += 1;
            }),
            // No realistic number of 128-bit values can overflow 256 bits.
            Totals::Large(totals) => rows.for_each(|(group, value)| {
                totals[group] = totals[group].wrapping_add(I256::new(value));
                counts[group] += 1;
            }),
            Totals::Double(totals) => rows.for_each(|(group, value)| {
                totals[group] += value as f64;
                counts[group] += 1;
            }),
        }
        if overflows { Err(overflow(self.name())) } else { Ok(()) }
    }

    fn apply(&mut self, array: &ArrayRef, groups: &[usize], filter: Option<&BooleanArray>) -> DfResult<()> {
        let any = array.as_any();
        if filter.is_none() && array.null_count() == 0 {
            if let Some(a) = any.downcast_ref::<Decimal128Array>() {
                return self.add_all(a.values(), groups);
            } else if let Some(a) = any.downcast_ref::<Int64Array>() {
                return self.add_all(a.values(), groups);
            }
        }
        if let Some(a) = any.downcast_ref::<Decimal128Array>() {
            for_each_row(a, groups, filter, |row, group| self.add_small(group, a.value(row)))
        } else if let Some(a) = any.downcast_ref::<Int64Array>() {
            for_each_row(a, groups, filter, |row, group| self.add_small(group, i128::from(a.value(row))))
        } else if let Some(a) = any.downcast_ref::<UInt64Array>() {
            for_each_row(a, groups, filter, |row, group| self.add_small(group, i128::from(a.value(row))))
        } else if let Some(a) = any.downcast_ref::<Decimal256Array>() {
            for_each_row(a, groups, filter, |row, group| self.add_exact(group, from_arrow_i256(a.value(row))))
        } else if let Some(a) = any.downcast_ref::<Float64Array>() {
            for_each_row(a, groups, filter, |row, group| {
                if let Totals::Double(totals) = &mut self.totals {
                    totals[group] += a.value(row);
                }
                self.counts[group] += 1;
                Ok(())
            })
        } else {
            Ok(())
        }
    }

    /// Removes and returns the groups selected by `emit`.
    fn take(&mut self, emit: EmitTo) -> (Vec<i64>, Totals) {
        let counts = emit.take_needed(&mut self.counts);
        let totals = match &mut self.totals {
            Totals::Double(v) => Totals::Double(emit.take_needed(v)),
            Totals::Small(v) => Totals::Small(emit.take_needed(v)),
            Totals::Large(v) => Totals::Large(emit.take_needed(v)),
        };
        (counts, totals)
    }

    fn result(&self, total: I256, count: i64) -> DfResult<Datum> {
        let sum = Decimal::new(total, self.scale);
        if !self.is_avg {
            return Ok(Datum::Decimal(sum));
        }
        let average = sum.div(&Decimal::from(count), self.to.decimals);
        average.map(Datum::Decimal).ok_or_else(|| overflow("avg"))
    }
}

impl GroupsAccumulator for SumAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> DfResult<()> {
        self.resize(total_groups);
        match values.first() {
            Some(array) => self.apply(array, groups, filter),
            None => Ok(()),
        }
    }

    fn evaluate(&mut self, emit: EmitTo) -> DfResult<ArrayRef> {
        let (counts, totals) = self.take(emit);
        if let (Totals::Small(totals), DataType::Decimal128(precision, scale)) = (&totals, self.to.arrow())
            && !self.is_avg
            && scale == self.scale as i8
            && !counts.contains(&0)
        {
            return Ok(Arc::new(
                Decimal128Array::from(totals.clone()).with_precision_and_scale(precision, scale)?,
            ));
        }
        let mut builder = ColumnBuilder::new(&self.to, counts.len());
        for (group, count) in counts.iter().enumerate() {
            if *count == 0 {
                builder.push_null();
                continue;
            }
            let value = match &totals {
                Totals::Double(v) if self.is_avg => Datum::Double(v[group] / *count as f64),
                Totals::Double(v) => Datum::Double(v[group]),
                Totals::Small(v) => self.result(I256::new(v[group]), *count)?,
                Totals::Large(v) => self.result(v[group], *count)?,
            };
            builder.push(&value).map_err(to_datafusion)?;
        }
        Ok(builder.finish())
    }

    fn state(&mut self, emit: EmitTo) -> DfResult<Vec<ArrayRef>> {
        let (counts, totals) = self.take(emit);
        let exact = |values: Vec<arrow::datatypes::i256>| -> DfResult<ArrayRef> {
            let array = Decimal256Array::new(values.into(), None);
            Ok(Arc::new(array.with_precision_and_scale(STATE_PRECISION, self.scale as i8)?))
        };
        let sums: ArrayRef = match totals {
            Totals::Double(v) => Arc::new(Float64Array::from(v)),
            Totals::Small(v) => exact(v.into_iter().map(arrow::datatypes::i256::from_i128).collect())?,
            Totals::Large(v) => exact(v.into_iter().map(to_arrow_i256).collect())?,
        };
        Ok(vec![sums, Arc::new(Int64Array::from(counts))])
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total_groups: usize) -> DfResult<()> {
        self.resize(total_groups);
        let counts = values[1].as_primitive::<Int64Type>();
        let exact = values[0].as_primitive_opt::<Decimal256Type>().map_or(&[][..], |sums| sums.values());
        for (row, group) in groups.iter().enumerate() {
            let count = counts.value(row);
            if count == 0 || counts.is_null(row) {
                continue;
            }
            if let Totals::Double(totals) = &mut self.totals {
                totals[*group] += values[0].as_primitive::<Float64Type>().value(row);
                self.counts[*group] += count;
                continue;
            }
            self.add_exact(*group, from_arrow_i256(exact[row]))?;
            self.counts[*group] += count - 1;
        }
        Ok(())
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> DfResult<Vec<ArrayRef>> {
        let mut per_row = self.clone();
        per_row.take(EmitTo::All);
        let rows = values[0].len();
        let groups: Vec<usize> = (0..rows).collect();
        per_row.update_batch(values, &groups, filter, rows)?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        let total_bytes = match &self.totals {
            Totals::Double(_) => 8,
            Totals::Small(_) => 16,
            Totals::Large(_) => 32,
        };
        self.counts.capacity() * (8 + total_bytes)
    }
}

impl VectorizedAccumulator for SumAccumulator {}
