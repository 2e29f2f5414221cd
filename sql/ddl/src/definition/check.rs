//! CHECK constraints in CREATE and ALTER TABLE.

use std::collections::HashSet;

use rutile_base::checkpoint::checkpoint;
use rutile_expr::EvalContext;

use rutile_error::{Error, Result};
use rutile_parser::{IDENT_LENGTH_MAX, ast};
use rutile_schema::model::{CheckInfo, ColumnInfo, TableInfo};

use super::expression;

/// Validates the constraints of CREATE TABLE from its text and the columns of its query. MySQL does so before
/// it looks for an existing table.
///
/// # Errors
///
/// Fails if an expression is not allowed (3814 to 3816) or names an unknown column (3820).
pub fn validate(create: &ast::CreateTable, selected: &[ColumnInfo]) -> Result<()> {
    let checks = create.checks();
    if checks.is_empty() {
        return Ok(());
    }
    let names = create.columns.iter().map(|def| &def.name).chain(selected.iter().map(|column| &column.name));
    let columns: HashSet<String> = names.map(|name| name.to_lowercase()).collect();
    let mut unnamed = 0;
    for def in checks {
        checkpoint(1);
        unnamed += usize::from(def.name.is_none());
        let name = def.name.cloned().unwrap_or_else(|| format!("{}_chk_{unnamed}", create.name.name));
        validate_expr(&name, def.expr)?;
        let mut used = def.expr.column_names().into_iter();
        if let Some(column) = used.find(|column| !columns.contains(&column.name.to_lowercase())) {
            return Err(Error::CheckConstraintUnknownColumn { name, column: column.name.clone() });
        }
    }
    Ok(())
}

fn validate_expr(name: &str, expr: &ast::Expr) -> Result<()> {
    let name = name.to_owned();
    if expression::has_variable(expr) {
        return Err(Error::CheckConstraintVariables { name });
    }
    if expression::has_subquery(expr) {
        return Err(Error::CheckConstraintFunctionIsNotAllowed { name });
    }
    match expression::first_nondeterministic_function(expr) {
        Some(function) => Err(Error::CheckConstraintNamedFunctionIsNotAllowed { name, function }),
        None => Ok(()),
    }
}

/// Adds a CHECK constraint to a table definition.
///
/// # Errors
///
/// Fails if the name is a duplicate (3822), a column is unknown, or the expression is not allowed (3814 to
/// 3818).
pub fn add(table: &mut TableInfo, def: ast::CheckDef<'_>, ctx: &EvalContext) -> Result<()> {
    // Each constraint is compared with the earlier ones.
    checkpoint(table.checks.len());
    ctx.check_killed()?;
    let name = def.name.cloned().map_or_else(|| generated_name(table), Ok)?;
    if position(table, &name).is_some() {
        return Err(Error::CheckConstraintDupName { name });
    }
    validate_expr(&name, def.expr)?;
    for column in def.expr.column_names() {
        let Some(offset) = table.column_offset(&column.name) else {
            return Err(Error::bad_field(&column.name, format!("check constraint {name} expression")));
        };
        if table.columns[offset].auto_increment {
            return Err(Error::CheckConstraintAutoIncrement { name });
        }
    }
    let expr = expression::stored_text(def.expr, def.text, ctx);
    table.checks.push(CheckInfo { name, expr, enforced: def.enforced });
    table.checks.sort_by_key(|check| check.name.to_lowercase());
    Ok(())
}

/// Checks that the generated names of a table's constraints can follow it to a new name.
///
/// # Errors
///
/// Returns `TooLongIdent` if one of them would be too long.
pub fn check_new_table_name(table: &TableInfo, new: &str) -> Result<()> {
    let prefix = format!("{}_chk_", table.name);
    for number in table.checks.iter().filter_map(|check| check.name.strip_prefix(&prefix)) {
        let name = format!("{new}_chk_{number}");
        if name.chars().count() > IDENT_LENGTH_MAX {
            return Err(Error::TooLongIdent { name });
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
