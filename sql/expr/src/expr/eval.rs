//! Expression evaluation over a record batch or a single row.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Float64Array, Int64Array, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::record_batch::RecordBatch;
use rutile_base::checkpoint::{STEP_BYTES, checkpoint, exempt};
use rutile_error::{Error, Result};
use rutile_types::array::{ColumnBuilder, DatumReader, repeat};
use rutile_types::batch_size::{BATCH_ROWS_MAX, string_bytes};
use rutile_types::{Datum, FieldType};

use crate::context::EvalContext;
use crate::convert;
use crate::expr::dictionary::DictColumn;
use crate::expr::{Call, CallContext, Expr, Volatility, dictionary, is_infallible};

/// The memory for each row that the evaluation of an expression may use without a charge. Batches between
/// operators are not charged either.
const LARGE_VALUE_BYTES: usize = 4096;
/// A call for one row with so few and short arguments ends soon, so it need not be interruptible.
const SMALL_CALL_ARGS_MAX: usize = 16;
const SMALL_CALL_BYTES_MAX: usize = 32;
/// Number of values that a vectorized function processes in one step.
const VECTOR_STEP_VALUES: usize = 8;
/// Number of rows between checks of the kill flag.
const KILL_CHECK_INTERVAL_ROWS: usize = 64;

/// The input that column references are evaluated against.
#[derive(Clone, Copy)]
pub enum EvalInput<'a> {
    Batch(&'a RecordBatch),
    /// One row; empty when there are no columns.
    Row(&'a [Datum]),
}

impl EvalInput<'_> {
    /// Number of rows.
    #[must_use]
    pub fn rows(&self) -> usize {
        match self {
            EvalInput::Batch(batch) => batch.num_rows(),
            EvalInput::Row(_) => 1,
        }
    }
}

/// An evaluation result: a scalar shared by all rows, or an array with one value per row.
#[derive(Debug, Clone)]
pub enum EvalValue {
    Scalar(Datum),
    Array(ArrayRef),
}

impl EvalValue {
    /// Converts the result to an array, repeating a scalar `rows` times.
    ///
    /// # Errors
    ///
    /// Fails if a scalar does not match `field_type` or the array would exceed 2 GiB.
    pub fn into_array(self, field_type: &FieldType, rows: usize) -> Result<ArrayRef> {
        match self {
            EvalValue::Array(array) => Ok(array),
            EvalValue::Scalar(value) => repeat(field_type, &value, rows),
        }
    }

    /// Like [`EvalValue::into_array`], but fails before it repeats a long scalar whose copies exceed the
    /// memory quota.
    pub(crate) fn expand(self, ctx: &EvalContext, field_type: &FieldType, rows: usize) -> Result<ArrayRef> {
        let bytes = self.as_scalar().map_or(0, heap_size);
        if bytes > LARGE_VALUE_BYTES {
            ctx.memory.check_available(bytes.saturating_mul(rows))?;
        }
        self.into_array(field_type, rows)
    }

    /// Returns the value if it is a scalar.
    #[must_use]
    pub fn as_scalar(&self) -> Option<&Datum> {
        match self {
            EvalValue::Scalar(value) => Some(value),
            EvalValue::Array(_) => None,
        }
    }

    /// Returns the value at `row`.
    #[must_use]
    pub fn get(&self, field_type: &FieldType, row: usize) -> Datum {
        match self {
            EvalValue::Scalar(value) => value.clone(),
            EvalValue::Array(array) => rutile_types::array::datum_at(array, field_type, row),
        }
    }
}

/// Row-wise access to an evaluated argument.
enum ArgReader<'a> {
    Scalar(&'a Datum),
    Array(DatumReader<'a>),
}

impl Expr {
    /// Evaluates the expression over a batch and returns an array of the corresponding Arrow type.
    ///
    /// # Errors
    ///
    /// Fails if a function fails, the memory quota is exceeded or the statement is killed.
    pub fn eval(&self, ctx: &EvalContext, batch: &RecordBatch) -> Result<ArrayRef> {
        let array = self.eval_uncharged(ctx, batch)?;
        if !matches!(self, Expr::Column { .. }) {
            let bytes = string_bytes(std::slice::from_ref(&array));
            ctx.state.live_results.add(&array, bytes, &ctx.memory)?;
        }
        Ok(array)
    }

    /// Like [`Expr::eval`], for a caller that charges the result itself.
    pub(crate) fn eval_uncharged(&self, ctx: &EvalContext, batch: &RecordBatch) -> Result<ArrayRef> {
        let rows = batch.num_rows();
        let evaluate = || {
            let value = self.eval_value(ctx, &EvalInput::Batch(batch))?;
            value.expand(ctx, self.field_type(), rows)
        };
        if matches!(self, Expr::Column { .. }) || rows == 1 {
            return evaluate();
        }
        let warnings = ctx.warnings.count();
        match with_charges(ctx, rows, evaluate) {
            // Splitting helps only for results of fixed width: the string results of two halves would
            // together be as large as the result for the whole batch.
            Err(Error::MemoryQuotaExceeded)
                if self.can_split(rows) && self.field_type().arrow().is_primitive() =>
            {
                ctx.warnings.truncate(warnings);
                in_halves(batch, |half| self.eval_uncharged(ctx, half))
            }
            result => result,
        }
    }

    /// Returns whether an evaluation that has run out of memory can be repeated for fewer rows at a time.
    fn can_split(&self, rows: usize) -> bool {
        rows > 1 && self.volatility() < Volatility::Volatile
    }

    /// Evaluates the expression as a predicate: true, false or NULL for each row.
    ///
    /// # Errors
    ///
    /// Fails if evaluation or the conversion to a truth value fails.
    pub fn eval_predicate(&self, ctx: &EvalContext, batch: &RecordBatch) -> Result<BooleanArray> {
        let warnings = ctx.warnings.count();
        match with_charges(ctx, batch.num_rows(), || self.truth_values(ctx, batch)) {
            Err(Error::MemoryQuotaExceeded) if self.can_split(batch.num_rows()) => {
                ctx.warnings.truncate(warnings);
                let truths = in_halves(batch, |half| Ok(Arc::new(self.eval_predicate(ctx, half)?)))?;
                Ok(truths.as_boolean().clone())
            }
            result => result,
        }
    }

    fn truth_values(&self, ctx: &EvalContext, batch: &RecordBatch) -> Result<BooleanArray> {
        if let Some((dict, results)) = self.eval_on_dictionary(ctx, &EvalInput::Batch(batch))?
            && results.null_count() == 0
        {
            let truths =
                to_bool_array(ctx, &EvalValue::Array(results), self.field_type(), dict.values().len())?;
            let mut passes = [false; 1 << u8::BITS];
            truths.values().set_indices().for_each(|code| passes[code] = true);
            return Ok(BooleanArray::new(
                collect_bits(dict.keys().values(), |code| passes[usize::from(code)]),
                None,
            ));
        }
        let value = self.eval_value(ctx, &EvalInput::Batch(batch))?;
        to_bool_array(ctx, &value, self.field_type(), batch.num_rows())
    }

    /// Evaluates the expression without expanding a scalar result to an array.
    ///
    /// # Errors
    ///
    /// Fails if a function fails, or with `Internal` if a column or parameter is missing.
    pub fn eval_value(&self, ctx: &EvalContext, input: &EvalInput<'_>) -> Result<EvalValue> {
        match self {
            Expr::Column { index, field_type, .. } => match input {
                EvalInput::Batch(batch) => {
                    let column = batch.columns().get(*index);
                    let column = column.ok_or_else(|| {
                        Error::internal(format!("no column {index} ({field_type:?}) in the input"))
                    })?;
                    dictionary::decode(column).map(EvalValue::Array)
                }
                EvalInput::Row(row) => {
                    let value = row.get(*index).cloned().map(EvalValue::Scalar);
                    value.ok_or_else(|| Error::internal(format!("no column {index} in the input")))
                }
            },
            Expr::Literal { value, .. } => Ok(EvalValue::Scalar(value.clone())),
            Expr::Param { index, field_type, .. } => {
                ctx.state.mark_execution_dependent();
                ctx.state.raise_deferred(*index, &ctx.warnings)?;
                let value = ctx.params.get(*index);
                let value =
                    value.ok_or_else(|| Error::internal(format!("parameter {index} has no value")))?;
                adapt_param(ctx, value, field_type).map(EvalValue::Scalar)
            }
            Expr::Call(call) => match self.eval_on_dictionary(ctx, input)? {
                Some((dict, results)) => {
                    Ok(EvalValue::Array(arrow::compute::take(&results, dict.keys(), None)?))
                }
                None => call.eval_value(ctx, input),
            },
        }
    }

    /// If the expression compares a dictionary-encoded column with constants, returns the column and the
    /// result for each dictionary value.
    fn eval_on_dictionary<'b>(
        &self,
        ctx: &EvalContext,
        input: &EvalInput<'b>,
    ) -> Result<Option<(&'b DictColumn, ArrayRef)>> {
        let Expr::Call(call) = self else { return Ok(None) };
        let EvalInput::Batch(batch) = *input else { return Ok(None) };
        let Some(dict) = call.args.first().and_then(|arg| dictionary::column(arg, batch)) else {
            return Ok(None);
        };
        let is_value = |arg: &Expr| matches!(arg, Expr::Literal { .. } | Expr::Param { .. });
        if call.func.lazy.is_some() || !call.args[1..].iter().all(is_value) || !is_infallible(self) {
            return Ok(None);
        }
        let mut args = vec![EvalValue::Array(dict.values().clone())];
        for arg in &call.args[1..] {
            args.push(arg.eval_value(ctx, input)?);
        }
        let count = dict.values().len();
        Ok(Some((dict, call.apply(ctx, &args, count)?.into_array(&call.field_type, count)?)))
    }
}

/// Runs the evaluation of an expression for `rows` rows, so that all its intermediate results are charged
/// together.
fn with_charges<T>(ctx: &EvalContext, rows: usize, evaluate: impl FnOnce() -> Result<T>) -> Result<T> {
    ctx.interruptible(|| {
        exempt(rows.min(BATCH_ROWS_MAX) * LARGE_VALUE_BYTES);
        evaluate()
    })
}

/// Evaluates the two halves of a batch one after the other, and joins the results.
fn in_halves(batch: &RecordBatch, evaluate: impl Fn(&RecordBatch) -> Result<ArrayRef>) -> Result<ArrayRef> {
    let middle = batch.num_rows() / 2;
    let first = evaluate(&batch.slice(0, middle))?;
    let second = evaluate(&batch.slice(middle, batch.num_rows() - middle))?;
    Ok(arrow::compute::concat(&[first.as_ref(), second.as_ref()])?)
}

/// Converts a parameter value to the type that the plan was built for.
fn adapt_param(ctx: &EvalContext, value: &Datum, to: &FieldType) -> Result<Datum> {
    use rutile_types::field_type::Family as F;
    let fits = match (value, to.family()) {
        (Datum::Null, _)
        | (Datum::Double(_), F::Double)
        | (Datum::Time(_), F::Time)
        | (Datum::Duration(_), F::Duration)
        // A JSON document from an outer row.
        | (Datum::Bytes(_), F::Json)
        | (_, F::Null) => true,
        (Datum::Int(_), F::Int) => !to.unsigned,
        (Datum::UInt(_), F::Int | F::Enum) => to.unsigned,
        (Datum::Decimal(d), F::Decimal) => d.scale() == to.decimals,
        (Datum::String(_), F::String) => !to.is_binary_string(),
        (Datum::Bytes(_), F::String) => to.is_binary_string(),
        _ => false,
    };
    if fits {
        return Ok(value.clone());
    }
    convert::cast(ctx, value, &infer_type(value), to)
}

/// Returns the heap size of a value in bytes.
fn heap_size(value: &Datum) -> usize {
    value.as_bytes().map_or(0, <[u8]>::len)
}

/// Infers a field type from a value.
#[must_use]
pub fn infer_type(value: &Datum) -> FieldType {
    use rutile_types::Collation;
    match value {
        Datum::Null => FieldType::null(),
        Datum::Int(_) => FieldType::bigint(),
        Datum::UInt(_) => FieldType::bigint_unsigned(),
        Datum::Double(_) => FieldType::double(),
        Datum::Decimal(d) => FieldType::decimal(d.precision(), d.scale()),
        Datum::String(s) => FieldType::varchar(s.chars().count() as u32, Collation::DEFAULT),
        Datum::Bytes(b) => FieldType::varchar(b.len() as u32, Collation::Binary),
        Datum::Time(t) => FieldType::datetime(if t.micros() == 0 { 0 } else { 6 }),
        Datum::Duration(d) => FieldType::time(if d.micros() == 0 { 0 } else { 6 }),
    }
}

impl Call {
    fn eval_value(&self, ctx: &EvalContext, input: &EvalInput<'_>) -> Result<EvalValue> {
        let scope = CallContext { ctx, call: self };
        if self.func.volatility != Volatility::Immutable {
            ctx.state.mark_execution_dependent();
        }
        if let Some(lazy) = self.func.lazy {
            return lazy(&scope, input);
        }
        let mut args = Vec::with_capacity(self.args.len());
        let mut bytes = 0;
        for arg in &self.args {
            let value = arg.eval_value(ctx, input)?;
            bytes += value.as_scalar().map_or(0, heap_size);
            let is_large = bytes > LARGE_VALUE_BYTES || value.as_scalar().is_none();
            args.push(value);
            if is_large {
                return ctx.interruptible(|| self.eval_remaining(ctx, input, args));
            }
        }
        self.apply(ctx, &args, input.rows())
    }

    /// Evaluates the arguments that follow `args`, with a checkpoint for each, and applies the function.
    fn eval_remaining(
        &self,
        ctx: &EvalContext,
        input: &EvalInput<'_>,
        mut args: Vec<EvalValue>,
    ) -> Result<EvalValue> {
        for arg in &self.args[args.len()..] {
            checkpoint(1);
            args.push(arg.eval_value(ctx, input)?);
        }
        self.apply(ctx, &args, input.rows())
    }

    /// Applies the function to evaluated arguments.
    ///
    /// # Errors
    ///
    /// Fails if the function fails, the memory quota is exceeded or the statement is killed.
    pub fn apply(&self, ctx: &EvalContext, args: &[EvalValue], rows: usize) -> Result<EvalValue> {
        let scope = CallContext { ctx, call: self };
        let all_scalar = args.iter().all(|arg| matches!(arg, EvalValue::Scalar(_)));
        if all_scalar && (rows == 1 || self.func.volatility < Volatility::Volatile) {
            let values: Vec<Datum> = args.iter().filter_map(|arg| arg.as_scalar().cloned()).collect();
            let call = || self.call_scalar(&scope, &values, self.func.scalar).map(EvalValue::Scalar);
            let is_large = values.len() > SMALL_CALL_ARGS_MAX
                || values.iter().any(|v| heap_size(v) > SMALL_CALL_BYTES_MAX);
            return if is_large { ctx.interruptible(call) } else { call() };
        }
        ctx.interruptible(|| {
            checkpoint(rows.saturating_mul(args.len()) / VECTOR_STEP_VALUES + 1);
            let vectorized = self.func.vector.and_then(|vector| vector(&scope, args, rows));
            vectorized.unwrap_or_else(|| self.apply_row_by_row(&scope, args, rows, self.func.scalar))
        })
    }

    fn call_scalar(
        &self,
        scope: &CallContext<'_>,
        values: &[Datum],
        scalar: impl Fn(&CallContext<'_>, &[Datum]) -> Result<Datum>,
    ) -> Result<Datum> {
        if self.func.null_in_null_out && values.iter().any(Datum::is_null) {
            return Ok(Datum::Null);
        }
        checkpoint(values.len() + values.iter().map(heap_size).sum::<usize>() / STEP_BYTES);
        let value = scalar(scope, values)?;
        if heap_size(&value) > LARGE_VALUE_BYTES {
            // Functions whose result is at most twice the size of their arguments do not check the quota in
            // advance.
            scope.ctx.memory.check_available(heap_size(&value))?;
        }
        Ok(value)
    }

    /// Calls `scalar`, an implementation of the function, for every row.
    pub(crate) fn apply_row_by_row(
        &self,
        scope: &CallContext<'_>,
        args: &[EvalValue],
        rows: usize,
        scalar: impl Fn(&CallContext<'_>, &[Datum]) -> Result<Datum>,
    ) -> Result<EvalValue> {
        let readers: Vec<ArgReader<'_>> = args
            .iter()
            .zip(&self.args)
            .map(|(value, arg)| match value {
                EvalValue::Scalar(value) => ArgReader::Scalar(value),
                EvalValue::Array(array) => ArgReader::Array(DatumReader::new(array, arg.field_type())),
            })
            .collect();
        let mut values: Vec<Datum> = readers
            .iter()
            .map(|reader| if let ArgReader::Scalar(value) = reader { (*value).clone() } else { Datum::Null })
            .collect();
        let mut builder = ColumnBuilder::new(&self.field_type, rows);
        for row in 0..rows {
            if row % KILL_CHECK_INTERVAL_ROWS == 0 {
                scope.ctx.check_killed()?;
            }
            for (value, reader) in values.iter_mut().zip(&readers) {
                if let ArgReader::Array(reader) = reader {
                    *value = reader.get(row);
                }
            }
            let value = self.call_scalar(scope, &values, &scalar)?;
            builder.push(&value)?;
        }
        Ok(EvalValue::Array(builder.finish()))
    }
}

/// Converts each row to a truth value, as WHERE, AND, OR, NOT and IF do.
///
/// # Errors
///
/// Fails in strict DML if a value cannot be converted to a number without loss.
pub fn to_bool_array(
    ctx: &EvalContext,
    value: &EvalValue,
    field_type: &FieldType,
    rows: usize,
) -> Result<BooleanArray> {
    let array = match value {
        EvalValue::Scalar(value) => {
            let truth = convert::to_bool(ctx, value, field_type)?;
            return Ok(match truth {
                Some(truth) => BooleanArray::from(vec![truth; rows]),
                None => BooleanArray::new_null(rows),
            });
        }
        EvalValue::Array(array) => array,
    };
    let nulls = array.nulls().cloned();
    if let Some(ints) = array.as_any().downcast_ref::<Int64Array>() {
        let bits = collect_bits(ints.values(), |v| v != 0);
        return Ok(BooleanArray::new(bits, nulls));
    }
    if let Some(ints) = array.as_any().downcast_ref::<UInt64Array>() {
        let bits = collect_bits(ints.values(), |v| v != 0);
        return Ok(BooleanArray::new(bits, nulls));
    }
    if let Some(doubles) = array.as_any().downcast_ref::<Float64Array>() {
        let bits = collect_bits(doubles.values(), |v| v != 0.0);
        return Ok(BooleanArray::new(bits, nulls));
    }
    let reader = DatumReader::new(array, field_type);
    (0..rows).map(|row| convert::to_bool(ctx, &reader.get(row), field_type)).collect()
}

/// Builds a bitmap with one bit per value. The test results are written as bytes first so that the loop
/// vectorizes; a multiplication then packs eight bytes into one.
fn collect_bits<T: Copy>(values: &[T], test: impl Fn(T) -> bool) -> BooleanBuffer {
    let mut bytes = Vec::with_capacity(values.len().next_multiple_of(8));
    bytes.extend(values.iter().map(|value| u8::from(test(*value))));
    bytes.resize(values.len().next_multiple_of(8), 0);
    let gather =
        |chunk: &[u8; 8]| (u64::from_le_bytes(*chunk).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u8;
    let bits: Vec<u8> = bytes.as_chunks::<8>().0.iter().map(gather).collect();
    BooleanBuffer::new(bits.into(), 0, values.len())
}

/// Converts truth values to an integer array of 1, 0 and NULL.
#[must_use]
pub fn bools_to_ints(truths: &BooleanArray) -> ArrayRef {
    let mut values = vec![0; truths.len()];
    truths.values().set_indices().for_each(|row| values[row] = 1);
    Arc::new(Int64Array::new(values.into(), truths.nulls().cloned()))
}
