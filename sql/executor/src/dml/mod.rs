//! Code shared by INSERT, UPDATE, DELETE and LOAD DATA: evaluating, converting and checking column values.

pub mod candidates;
pub mod delete;
pub mod expire;
pub mod insert;
mod load_data;
pub(crate) mod load_lines;
mod load_xml;
pub mod source;
mod triggers;
pub mod update;

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, EvalInput, Expr};
use rutile_parser::ast::TriggerEvent;
use rutile_planner::plan::DmlTarget;
use rutile_planner::plan::dml::RowCheck;
use rutile_schema::model::{ForeignKeyInfo, TableInfo};
use rutile_schema::table::constraint::{self, ColumnSlot, RowContext};
use rutile_types::{Datum, FieldType};

use crate::context::{Output, StatementContext};
use crate::operator::ExecContext;
use crate::operator::subquery::subquery_value;
use crate::writer::{is_row_error, is_unchanged};

/// Returns the outcome of a statement with this result. Before it reports a row's error, it takes the
/// deferred locks of the earlier rows, because InnoDB would have waited for these locks first.
pub(crate) async fn finish(result: Result<()>, ctx: &StatementContext) -> Result<Output> {
    if result.as_ref().is_err_and(is_row_error)
        && let Some(txn) = ctx.txn.active_transaction()
    {
        txn.locker().take_deferred_locks().await?;
    }
    result.map(|()| Output::Done)
}

/// Evaluates an expression over one row.
///
/// # Errors
///
/// Returns the expression's evaluation error.
pub fn eval_row_expr(eval: &EvalContext, expr: &Expr, row: &[Datum]) -> Result<Datum> {
    if let Expr::Literal { value, .. } = expr {
        return Ok(value.clone());
    }
    let value = expr.eval_value(eval, &EvalInput::Row(row))?;
    Ok(value.get(expr.field_type(), 0))
}

/// Returns the approximate memory usage of a row.
pub fn row_bytes(row: &[Datum]) -> usize {
    size_of_val(row) + row.iter().filter_map(Datum::as_bytes).map(<[u8]>::len).sum::<usize>()
}

/// Returns a target's columns within a reader row.
pub fn target_row<'r>(target: &DmlTarget, row: &'r [Datum]) -> &'r [Datum] {
    &row[target.first_column..target.first_column + target.table.columns.len()]
}

/// Fills in the automatic columns of an updated row: unassigned `ON UPDATE CURRENT_TIMESTAMP` columns and
/// generated columns.
///
/// # Errors
///
/// Fails if a generated column cannot be evaluated or its value does not fit the column.
pub fn fill_automatic_columns(
    ctx: &StatementContext,
    eval: &EvalContext,
    table: &TableInfo,
    row: &mut [Datum],
    assigned: impl Fn(usize) -> bool,
    row_ctx: RowContext,
) -> Result<()> {
    for (offset, column) in table.columns.iter().enumerate() {
        if column.on_update_now && !assigned(offset) {
            row[offset] = constraint::now(eval, &column.ty)?;
        }
    }
    constraint::generate(eval, table, ctx.generated_columns(table.id), row, row_ctx)
}

/// Converts a value that is assigned to a column of an existing row.
///
/// # Errors
///
/// Fails in strict mode if the value does not fit the column or is NULL for a NOT NULL column.
pub fn convert_assigned(
    eval: &EvalContext,
    value: Datum,
    from: &FieldType,
    slot: ColumnSlot<'_>,
    ignore: bool,
) -> Result<Datum> {
    let value = constraint::convert(eval, value, from, slot)?;
    constraint::check_null(eval, value, slot, false, ignore)
}

/// Converts a value that is assigned to a column of an existing row of `table`. A NULL is left for a BEFORE
/// UPDATE trigger to replace.
fn convert_updated(
    eval: &EvalContext,
    table: &TableInfo,
    (value, from): (Datum, &FieldType),
    slot: ColumnSlot<'_>,
    ignore: bool,
) -> Result<Datum> {
    match value {
        Datum::Null if constraint::null_means_now(eval, slot.column) => {
            constraint::now(eval, &slot.column.ty)
        }
        Datum::Null if triggers::exist_before(table, TriggerEvent::Update) => Ok(value),
        value => convert_assigned(eval, value, from, slot, ignore),
    }
}

/// Fires the BEFORE UPDATE triggers for a row, and then checks its NOT NULL columns. Returns the offsets of
/// the columns that the triggers assign.
async fn before_update(
    ctx: &StatementContext,
    eval: &EvalContext,
    table: &TableInfo,
    (old, new): (&[Datum], &mut [Datum]),
    is_assigned: impl Fn(usize) -> bool,
    row_ctx: RowContext,
) -> Result<Vec<usize>> {
    if !triggers::exist_before(table, TriggerEvent::Update) {
        return Ok(Vec::new());
    }
    if !is_unchanged(old, new) {
        for (offset, column) in table
            .columns
            .iter()
            .enumerate()
            .filter(|(offset, column)| column.on_update_now && !is_assigned(*offset))
        {
            new[offset] = constraint::now(eval, &column.ty)?;
        }
    }
    let assigned = triggers::before(ctx, table, TriggerEvent::Update, old, new).await?;
    for (column, value) in table.columns.iter().zip(new) {
        if value.is_null() && column.auto_increment {
            *value = rutile_expr::convert::assignment::implicit_default(&column.ty);
        } else if value.is_null() && column.generated.is_none() && column.state.is_public() {
            let slot = ColumnSlot { table: &table.name, column, row: row_ctx.number };
            *value = constraint::check_null(eval, Datum::Null, slot, false, row_ctx.ignore)?;
        }
    }
    Ok(assigned)
}

/// Returns whether a row satisfies a view's WITH CHECK OPTION conditions. Under IGNORE, a violation raises a
/// warning and returns false.
///
/// # Errors
///
/// Fails with `CheckOptionFailed` on a violation without IGNORE, or if a condition cannot be evaluated.
pub async fn check_view_conditions(
    ctx: &ExecContext,
    eval: &EvalContext,
    checks: impl IntoIterator<Item = &RowCheck>,
    view: &str,
    row: &[Datum],
    ignore: bool,
) -> Result<bool> {
    for RowCheck { condition, subqueries } in checks {
        let mut values = Vec::with_capacity(subqueries.len());
        for subquery in subqueries {
            let bound = subquery.bindings.iter().map(|(position, slot)| (*slot, row[*position].clone()));
            let inner = ctx.with_params(bound);
            let value = Box::pin(subquery_value(&subquery.plan, subquery.kind, &inner)).await?;
            values.push((subquery.slot, value));
        }
        let value = if values.is_empty() {
            ctx.eval_row(eval, condition, row).await?
        } else {
            let ctx = ctx.with_params(values);
            ctx.eval_row(&ctx.eval, condition, row).await?
        };
        if rutile_expr::convert::to_bool(eval, &value, condition.field_type())? == Some(true) {
            continue;
        }
        let error = Error::CheckOptionFailed { view: view.to_owned() };
        if !ignore {
            return Err(error);
        }
        eval.warn(&error);
        return Ok(false);
    }
    Ok(true)
}

/// Returns whether foreign key cascades may have changed a table's rows since the statement read them: the
/// statement has several targets, or the table references itself.
pub fn may_have_cascaded(targets: usize, table: &TableInfo, ctx: &ExecContext) -> bool {
    let may_cascade = |key: &ForeignKeyInfo| {
        let parent = ctx.statement.schema.permanent(&key.parent_database, &key.parent);
        targets > 1 || parent.is_some_and(|parent| parent.id == table.id)
    };
    ctx.statement.settings.foreign_key_checks && table.foreign_keys.iter().any(may_cascade)
}

/// Implements IGNORE: turns a constraint violation into a warning. Returns whether `result` was a success.
///
/// # Errors
///
/// Returns any error other than a duplicate key, CHECK, foreign key or partition violation.
pub fn ignore_violation(eval: &EvalContext, result: Result<()>) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(
            error @ (Error::DupEntry { .. }
            | Error::CheckViolated { .. }
            | Error::NoReferencedRow { .. }
            | Error::ParentRowIsReferenced { .. }
            | Error::NoPartitionForValue { .. }
            | Error::RowOutsidePartitions),
        ) => {
            eval.warn(&error);
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
