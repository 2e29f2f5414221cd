//! CHECK constraints in CREATE and ALTER TABLE.

use rutile_base::checkpoint::checkpoint;
use rutile_expr::EvalContext;

use rutile_catalog::model::{CheckInfo, TableInfo};
use rutile_error::{Error, Result};
use rutile_parser::{IDENT_LENGTH_MAX, ast};

use super::expression;

/// Adds a CHECK constraint to a table definition.
///
/// # Errors
///
/// Fails if the name is a duplicate (3822), a column is unknown, or the expression is not allowed (3814 to 3816).
pub fn add(
    table: &mut TableInfo,
    name: Option<&String>,
    expr: &ast::Expr,
    text: &str,
    enforced: bool,
    ctx: &EvalContext,
) -> Result<()> {
    // Each constraint is compared with the earlier ones.
    checkpoint(table.checks.len());
    ctx.check_killed()?;
    let name = name.cloned().map_or_else(|| generated_name(table), Ok)?;
    if position(table, &name).is_some() {
        return Err(Error::CheckConstraintDupName { name });
    }
    for column in expr.column_names() {
        if table.column_offset(&column.name).is_none() {
            return Err(Error::bad_field(&column.name, format!("check constraint {name} expression")));
        }
    }
    if expression::has_variable(expr) {
        return Err(Error::CheckConstraintVariables { name });
    }
    if expression::has_subquery(expr) {
        return Err(Error::CheckConstraintFunctionIsNotAllowed { name });
    }
    if let Some(function) = expression::first_nondeterministic_function(expr) {
        return Err(Error::CheckConstraintNamedFunctionIsNotAllowed { name, function });
    }
    let charset = ctx.connection_collation.charset().name();
    let expr = expr.canonical(charset).unwrap_or_else(|| text.to_owned());
    table.checks.push(CheckInfo { name, expr, enforced });
    table.checks.sort_by_key(|check| check.name.to_lowercase());
    Ok(())
}

/// Adds the CHECK constraints declared in a column definition.
///
/// # Errors
///
/// Fails if a constraint is invalid; see [`add`].
pub fn add_column_checks(table: &mut TableInfo, def: &ast::ColumnDef, ctx: &EvalContext) -> Result<()> {
    for option in &def.options {
        if let ast::ColumnOption::Check { name, expr, text, enforced } = option {
            add(table, name.as_ref(), expr, text, *enforced, ctx)?;
        }
    }
    Ok(())
}

/// Generates a constraint name such as `t_chk_2`.
fn generated_name(table: &TableInfo) -> Result<String> {
    let prefix = format!("{}_chk_", table.name.to_lowercase());
    let number = |check: &CheckInfo| check.name.to_lowercase().strip_prefix(&prefix)?.parse::<u64>().ok();
    let last = table.checks.iter().filter_map(number).max().unwrap_or(0);
    let name = format!("{}_chk_{}", table.name, last + 1);
    if name.chars().count() > IDENT_LENGTH_MAX { Err(Error::TooLongIdent { name }) } else { Ok(name) }
}

/// Regenerates all constraint names from the table name, for CREATE TABLE … LIKE.
///
/// # Errors
///
/// Returns `TooLongIdent` if a generated name is too long.
pub fn regenerate_names(table: &mut TableInfo) -> Result<()> {
    for check in std::mem::take(&mut table.checks) {
        table.checks.push(CheckInfo { name: generated_name(table)?, ..check });
    }
    table.checks.sort_by_key(|check| check.name.to_lowercase());
    Ok(())
}

/// Returns the position of the constraint with this name.
pub fn position(table: &TableInfo, name: &str) -> Option<usize> {
    table.checks.iter().position(|check| check.name.eq_ignore_ascii_case(name))
}

/// Returns the error for an unknown constraint name (3821).
pub fn missing(name: &str) -> Error {
    Error::CheckConstraintNotFound { name: name.to_owned() }
}

/// Drops the constraints that reference only `column`, which is being dropped.
///
/// # Errors
///
/// Fails if a stored expression cannot be parsed.
pub fn drop_with_column(table: &mut TableInfo, column: &str) -> Result<()> {
    let mut retained = Vec::with_capacity(table.checks.len());
    for check in std::mem::take(&mut table.checks) {
        let names = expression::references(&check.expr)?;
        if names.is_empty() || !names.iter().all(|name| name.eq_ignore_ascii_case(column)) {
            retained.push(check);
        }
    }
    table.checks = retained;
    Ok(())
}
