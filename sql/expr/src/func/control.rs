//! Flow control functions: CASE, IF, IFNULL, COALESCE, NULLIF and ELT. A branch is evaluated only for the
//! rows that select it.

use std::collections::BTreeMap;

use arrow::array::{Array, ArrayRef, BooleanArray, UInt32Array};
use arrow::compute;
use arrow::record_batch::RecordBatch;
use rutile_base::checkpoint::use_working_memory;
use rutile_error::{Error, Result};
use rutile_types::batch_size::string_bytes;
use rutile_types::{Datum, FieldType};

use super::coercion::common_type;
use super::registry::{self, FunctionEntry, VARIADIC};
use crate::context::EvalContext;
use crate::convert;
use crate::expr::eval::{EvalInput, EvalValue, to_bool_array};
use crate::expr::{CallContext, Expr, ScalarFunction};

/// Registry entries for the flow control functions.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(
        ScalarFunction::with_nulls("case", unreachable_scalar).lazily(case),
        2,
        VARIADIC,
        resolve_case,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("if", unreachable_scalar).lazily(case),
        3,
        3,
        resolve_case,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("coalesce", unreachable_scalar).lazily(coalesce),
        1,
        VARIADIC,
        resolve_coalesce,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("ifnull", unreachable_scalar).lazily(coalesce),
        2,
        2,
        resolve_coalesce,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("nullif", unreachable_scalar).lazily(case),
        2,
        2,
        resolve_nullif,
    ),
];

pub(super) fn unreachable_scalar(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Err(Error::internal(format!("{} must be evaluated lazily", scope.call.func.name)))
}

/// Converts the branch values to their common type.
fn unify(
    ctx: &EvalContext,
    args: &mut [Expr],
    is_value: impl Fn(usize) -> bool,
    name: &str,
) -> Result<FieldType> {
    let values: Vec<&Expr> = args.iter().enumerate().filter(|(i, _)| is_value(*i)).map(|(_, e)| e).collect();
    let field_type = common_type(ctx, &values, name)?;
    for (index, arg) in args.iter_mut().enumerate() {
        if is_value(index) && arg.field_type().family() != rutile_types::field_type::Family::Null {
            let mut owned = std::mem::replace(arg, Expr::null());
            if field_type.is_string() {
                owned = super::coercion::coerce(owned, field_type.collation);
            }
            let exact =
                owned.field_type().arrow() == field_type.arrow() && owned.field_type().tp == field_type.tp;
            *arg = if exact { owned } else { registry::cast(owned, branch_type(&field_type)) };
        }
    }
    // The result is a plain integer even if the branches are booleans.
    Ok(FieldType { boolean: false, ..field_type })
}

/// Returns the cast target for a branch. It has no length limit, so strings are not truncated.
fn branch_type(common: &FieldType) -> FieldType {
    if common.is_string() {
        return FieldType::varchar(rutile_types::field_type::LENGTH_UNSPECIFIED, common.collation);
    }
    common.clone()
}

fn resolve_case(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    let count = args.len();
    let is_value = move |i: usize| i % 2 == 1 || (i == count - 1 && count % 2 == 1);
    let field_type = unify(ctx, &mut args, is_value, entry.function.name)?;
    let not_null = field_type.not_null && count % 2 == 1;
    let collation = field_type.collation;
    Ok(entry.call(args, field_type.with_not_null(not_null), collation))
}

fn resolve_coalesce(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    let any_not_null = args.iter().any(|a| a.field_type().not_null);
    let field_type = unify(ctx, &mut args, |_| true, entry.function.name)?.with_not_null(any_not_null);
    let collation = field_type.collation;
    Ok(entry.call(args, field_type, collation))
}

/// NULLIF(a, b) is CASE WHEN a = b THEN NULL ELSE a END.
fn resolve_nullif(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [a, b] =
        <[Expr; 2]>::try_from(args).map_err(|_| Error::WrongParamCount { function: "nullif".into() })?;
    let field_type = FieldType { boolean: false, ..a.field_type().clone() }.with_not_null(false);
    let collation = field_type.collation;
    let condition = registry::resolve(ctx, "=", vec![a.clone(), b])?;
    Ok(entry.call(vec![condition, Expr::null(), a], field_type, collation))
}

/// Builds `CASE WHEN guard THEN value END` with the exact type of `value`.
#[must_use]
pub fn guarded(guard: Expr, value: Expr) -> Expr {
    let field_type = value.field_type().clone().with_not_null(false);
    let collation = field_type.collation;
    ENTRIES[0].call(vec![guard, value], field_type, collation)
}

/// Builds a CASE that returns the result at the one-based `position`, or `otherwise` if the position is 0.
///
/// # Errors
///
/// Fails if the results have an illegal mix of collations.
pub fn case_by_position(
    ctx: &EvalContext,
    position: Expr,
    results: Vec<Expr>,
    otherwise: Option<Expr>,
) -> Result<Expr> {
    let mut args = vec![registry::resolve(ctx, "+", vec![position, Expr::int(1)])?];
    args.push(otherwise.unwrap_or_else(Expr::null));
    args.extend(results);
    let field_type = unify(ctx, &mut args, |index| index > 0, "case")?.with_not_null(false);
    let entry = registry::lookup("elt").ok_or_else(|| Error::internal("ELT is not registered"))?;
    let collation = field_type.collation;
    Ok(entry.call(args, field_type, collation))
}

/// Returns the selected rows of the input batch.
pub(super) fn filter_input(input: &EvalInput<'_>, selected: &BooleanArray) -> Result<RecordBatch> {
    match input {
        EvalInput::Batch(batch) => Ok(compute::filter_record_batch(batch, selected)?),
        EvalInput::Row(_) => Err(Error::internal("cannot filter a single-row input")),
    }
}

/// Scatters the results for the selected rows back to their positions. Other rows get `filler`.
pub(super) fn scatter(part: &BooleanArray, selected: &BooleanArray, filler: bool) -> BooleanArray {
    let mut values = part.iter();
    selected.iter().map(|s| if s == Some(true) { values.next().flatten() } else { Some(filler) }).collect()
}

fn case(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    match input {
        EvalInput::Row(_) => case_row(scope, input),
        EvalInput::Batch(batch) => case_batch(scope, batch),
    }
}

fn case_row(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let args = &scope.call.args;
    for pair in args.chunks(2) {
        let [condition, then] = pair else { return pair[0].eval_value(scope.ctx, input) };
        let value = condition.eval_value(scope.ctx, input)?.get(condition.field_type(), 0);
        if convert::to_bool(scope.ctx, &value, condition.field_type())? == Some(true) {
            return then.eval_value(scope.ctx, input);
        }
    }
    Ok(EvalValue::Scalar(Datum::Null))
}

/// The rows of the batch that select one branch, and the branch's values for them.
struct Branch {
    rows: Vec<usize>,
    values: ArrayRef,
}

fn case_batch(scope: &CallContext<'_>, batch: &RecordBatch) -> Result<EvalValue> {
    let args = &scope.call.args;
    let mut pending: Vec<usize> = (0..batch.num_rows()).collect();
    let mut rest = batch.clone();
    let mut branches: Vec<Branch> = Vec::new();
    for pair in args.chunks(2) {
        if pending.is_empty() {
            break;
        }
        let [condition, then] = pair else {
            let values = branch_values(scope, &pair[0], &rest)?;
            branches.push(Branch { rows: std::mem::take(&mut pending), values });
            break;
        };
        let value = condition.eval_value(scope.ctx, &EvalInput::Batch(&rest))?;
        let truths = to_bool_array(scope.ctx, &value, condition.field_type(), pending.len())?;
        let selected: BooleanArray = truths.iter().map(|t| Some(t == Some(true))).collect();
        if selected.true_count() == 0 {
            continue;
        }
        let part = compute::filter_record_batch(&rest, &selected)?;
        let values = branch_values(scope, then, &part)?;
        let rows = pending.iter().zip(selected.values()).filter(|(_, t)| *t).map(|(row, _)| *row).collect();
        branches.push(Branch { rows, values });
        rest = compute::filter_record_batch(&rest, &compute::not(&selected)?)?;
        pending = pending.iter().zip(selected.values()).filter(|(_, t)| !*t).map(|(row, _)| *row).collect();
    }
    gather(scope.return_type(), branches, batch.num_rows())
}

fn branch_values(scope: &CallContext<'_>, expr: &Expr, batch: &RecordBatch) -> Result<ArrayRef> {
    let value = expr.eval_value(scope.ctx, &EvalInput::Batch(batch))?;
    let rows = batch.num_rows();
    // A NULL branch has no type of its own.
    if matches!(value, EvalValue::Scalar(Datum::Null))
        || expr.field_type().tp == rutile_types::MysqlType::Null
    {
        return EvalValue::Scalar(Datum::Null).into_array(scope.return_type(), rows);
    }
    value.expand(scope.ctx, scope.return_type(), rows)
}

/// Interleaves the branch values in row order. Rows that select no branch are NULL.
fn gather(field_type: &FieldType, branches: Vec<Branch>, rows: usize) -> Result<EvalValue> {
    if let [only] = branches.as_slice()
        && only.rows.len() == rows
    {
        return Ok(EvalValue::Array(only.values.clone()));
    }
    let null = EvalValue::Scalar(Datum::Null).into_array(field_type, 1)?;
    let mut indices = vec![(branches.len(), 0); rows];
    for (branch_index, branch) in branches.iter().enumerate() {
        for (position, row) in branch.rows.iter().enumerate() {
            indices[*row] = (branch_index, position);
        }
    }
    let mut arrays: Vec<&dyn Array> = branches.iter().map(|b| b.values.as_ref()).collect();
    arrays.push(null.as_ref());
    // The result is a second copy of the branches.
    use_working_memory(
        2 * branches.iter().map(|branch| string_bytes(std::slice::from_ref(&branch.values))).sum::<usize>(),
    );
    Ok(EvalValue::Array(compute::interleave(&arrays, &indices)?))
}

fn coalesce(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let args = &scope.call.args;
    let batch = match input {
        EvalInput::Batch(batch) => batch,
        EvalInput::Row(_) => {
            for arg in args {
                let value = arg.eval_value(scope.ctx, input)?.get(arg.field_type(), 0);
                if !value.is_null() {
                    return Ok(EvalValue::Scalar(value));
                }
            }
            return Ok(EvalValue::Scalar(Datum::Null));
        }
    };
    let mut pending: Vec<usize> = (0..batch.num_rows()).collect();
    let mut rest = (*batch).clone();
    let mut branches: Vec<Branch> = Vec::new();
    for arg in args {
        if pending.is_empty() {
            break;
        }
        let values = branch_values(scope, arg, &rest)?;
        let non_null = compute::is_not_null(&values)?;
        if non_null.true_count() == pending.len() {
            branches.push(Branch { rows: std::mem::take(&mut pending), values });
            break;
        }
        let rows = pending.iter().zip(non_null.values()).filter(|(_, f)| *f).map(|(row, _)| *row).collect();
        branches.push(Branch { rows, values: compute::filter(&values, &non_null)? });
        rest = compute::filter_record_batch(&rest, &compute::not(&non_null)?)?;
        pending = pending.iter().zip(non_null.values()).filter(|(_, f)| !*f).map(|(row, _)| *row).collect();
    }
    gather(scope.return_type(), branches, batch.num_rows())
}

/// ELT(n, a, b, …): the nth of the other arguments, or NULL if there is none.
pub(super) fn elt(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let args = &scope.call.args;
    let numbers = args[0].eval_value(scope.ctx, input)?;
    let chosen = |row: usize| {
        let number = usize::try_from(numbers.get(args[0].field_type(), row).as_u64()?).ok()?;
        (1..args.len()).contains(&number).then_some(number)
    };
    let EvalInput::Batch(batch) = input else {
        return chosen(0)
            .map_or(Ok(EvalValue::Scalar(Datum::Null)), |n| args[n].eval_value(scope.ctx, input));
    };
    let mut rows_by_arg: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for row in 0..batch.num_rows() {
        if let Some(number) = chosen(row) {
            rows_by_arg.entry(number).or_default().push(row);
        }
    }
    let mut branches = Vec::with_capacity(rows_by_arg.len());
    for (number, rows) in rows_by_arg {
        let indices = UInt32Array::from_iter_values(rows.iter().map(|row| *row as u32));
        let columns = batch.columns().iter().map(|column| Ok(compute::take(column, &indices, None)?));
        let part =
            rutile_types::array::from_arrays(&batch.schema(), columns.collect::<Result<_>>()?, rows.len())?;
        branches.push(Branch { values: branch_values(scope, &args[number], &part)?, rows });
    }
    gather(scope.return_type(), branches, batch.num_rows())
}
