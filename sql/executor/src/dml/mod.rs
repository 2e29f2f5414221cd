//! What INSERT, UPDATE, DELETE and LOAD DATA share: values out of expressions, and what becomes of them.

pub mod candidates;
pub mod delete;
pub mod insert;
pub mod load_data;
pub(crate) mod load_lines;
pub mod update;

use rutile_expr::types::Datum;
use rutile_expr::{EvalContext, Expr, FieldType, Input};

use crate::operator::{ExecContext, subquery_value};
use rutile_catalog::model::{ForeignKeyInfo, TableInfo};
use rutile_catalog::table::constraint;
use rutile_catalog::table::constraint::{RowAt, Slot};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;
use rutile_planner::plan::DmlTarget;
use rutile_planner::plan::dml::RowCheck;

/// The value of an expression over one row.
pub fn value_of(eval: &EvalContext, expr: &Expr, row: &[Datum]) -> Result<Datum> {
    if let Expr::Literal { value, .. } = expr {
        return Ok(value.clone());
    }
    let value = expr.eval_value(eval, &Input::Row(row))?;
    Ok(value.get(expr.field_type(), 0))
}

/// A target's part of a reader's row.
pub fn target_row<'r>(target: &DmlTarget, row: &'r [Datum]) -> &'r [Datum] {
    &row[target.first_column..target.first_column + target.table.columns.len()]
}

/// Computes what a changed row has of itself: `ON UPDATE CURRENT_TIMESTAMP` columns, unless assigned, and generated ones.
pub fn complete(
    ctx: &StatementContext,
    eval: &EvalContext,
    table: &TableInfo,
    row: &mut [Datum],
    assigned: impl Fn(usize) -> bool,
    at: RowAt,
) -> Result<()> {
    for (offset, column) in table.columns.iter().enumerate() {
        if column.on_update_now && !assigned(offset) {
            row[offset] = constraint::now(eval, &column.ty)?;
        }
    }
    constraint::generate(eval, table, ctx.generated_of(table.id), row, at)
}

/// Converts an assigned value for its column of an existing row.
pub fn assigned(
    eval: &EvalContext,
    value: Datum,
    from: &FieldType,
    slot: Slot<'_>,
    ignore: bool,
) -> Result<Datum> {
    let value = constraint::convert(eval, value, from, slot)?;
    constraint::check_null(eval, value, slot, false, ignore)
}

/// Whether a row meets the conditions of a view WITH CHECK OPTION: an error if not, or a warning under IGNORE.
pub async fn meets(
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
            let bound = subquery.bindings.iter().map(|(place, slot)| (*slot, row[*place].clone()));
            let inner = ctx.with_params(bound);
            let value = Box::pin(subquery_value(&subquery.plan, subquery.kind, &inner)).await?;
            values.push((subquery.slot, value));
        }
        let value = match values.is_empty() {
            true => value_of(eval, condition, row)?,
            false => value_of(&ctx.with_params(values).eval, condition, row)?,
        };
        if rutile_expr::convert::truth(eval, &value, condition.field_type())? == Some(true) {
            continue;
        }
        let error = Error::CheckOptionFailed { view: view.to_owned() };
        if !ignore {
            return Err(error);
        }
        eval.warnings.push(rutile_expr::context::Level::Warning, error.code(), error.to_string());
        return Ok(false);
    }
    Ok(true)
}

/// Whether foreign keys may have changed rows of a table since a statement read them: it changes other tables, whose rows they follow,
/// or they refer to each other.
pub fn may_have_followed(targets: usize, table: &TableInfo, ctx: &ExecContext) -> bool {
    let follows = |key: &ForeignKeyInfo| {
        let parent = ctx.statement.schema.permanent(&key.parent_database, &key.parent);
        targets > 1 || parent.is_some_and(|parent| parent.id == table.id)
    };
    ctx.statement.settings.foreign_key_checks && table.foreign_keys.iter().any(follows)
}

/// A statement under IGNORE goes on after a row that violates a key, with a warning.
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
            eval.warnings.push(rutile_expr::context::Level::Warning, error.code(), error.to_string());
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
