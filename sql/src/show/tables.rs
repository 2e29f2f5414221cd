//! SHOW DATABASES, TABLES, TABLE STATUS and CREATE.

use std::sync::Arc;

use rutile_expr::context::WarningLevel;
use rutile_expr::types::{Datum, FieldType};

use super::result::ShowResult;
use super::table_of;
use rutile_catalog::display::{describe, show_create};
use rutile_catalog::model::{TableInfo, TableKind};
use rutile_catalog::system_schema::text;
use rutile_error::{Error, Result};
use rutile_executor::system_tables;
use rutile_executor::system_tables::{s, time_of, u};
use rutile_parser::ast::ObjectName;
use rutile_planner::binder;
use rutile_planner::binder::BindContext;
use rutile_planner::context::StatementContext;

/// Appends the LIKE pattern to a column title.
fn title(base: String, pattern: Option<String>) -> String {
    match pattern {
        Some(pattern) => format!("{base} ({pattern})"),
        None => base,
    }
}

/// Lists the databases that are visible to the account.
pub fn databases(pattern: Option<String>, ctx: &StatementContext) -> ShowResult {
    let columns = vec![(title("Database".into(), pattern), text(64))];
    let access = ctx.environment.access();
    let visible = ctx.schema.databases().filter(|entry| access.sees_database(&entry.info.name));
    ShowResult { columns, rows: visible.map(|entry| vec![s(&entry.info.name)]).collect() }
}

/// Lists the tables of a database that are visible to the account.
///
/// # Errors
///
/// Fails with `BadDb` if the database does not exist.
pub fn tables(
    full: bool,
    database: &str,
    pattern: Option<String>,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let entry = ctx.schema.database(database).ok_or_else(|| Error::BadDb { db: database.into() })?;
    let mut columns = vec![(title(format!("Tables_in_{database}"), pattern), text(64))];
    if full {
        columns.push(("Table_type".into(), text(11)));
    }
    let access = ctx.environment.access();
    let visible = entry.tables.values().filter(|table| access.sees_table(database, &table.name));
    let rows = visible.map(|table| {
        let mut row = vec![s(&table.name)];
        if full {
            row.push(s(table.kind.name()));
        }
        row
    });
    Ok(ShowResult { columns, rows: rows.collect() })
}

/// Builds the result of SHOW TABLE STATUS.
///
/// # Errors
///
/// Fails if the database does not exist, or if row counts or auto-increment values cannot be read.
pub async fn table_status(database: &str, ctx: &StatementContext) -> Result<ShowResult> {
    let entry = ctx.schema.database(database).ok_or_else(|| Error::BadDb { db: database.into() })?;
    let mut rows = Vec::new();
    let access = ctx.environment.access();
    for table in entry.tables.values().filter(|table| access.sees_table(database, &table.name)) {
        if table.kind == TableKind::View {
            rows.push(view_status(database, table, ctx));
            continue;
        }
        let system = table.kind == TableKind::System;
        let next_auto_id = match table.auto_column() {
            Some(_) => u(system_tables::next_auto_id(table, ctx).await?.max(1)),
            None => Datum::Null,
        };
        let null_if_system = |value: Datum| if system { Datum::Null } else { value };
        rows.push(vec![
            s(&table.name),
            null_if_system(s(table.engine())),
            u(10),
            null_if_system(s(describe::row_format(table))),
            u(if system { 0 } else { system_tables::row_count(table, ctx).await? }),
            u(0),
            u(if system { 0 } else { 16_384 }),
            u(0),
            u(0),
            u(0),
            next_auto_id,
            null_if_system(time_of(table.create_time_ms, ctx)),
            Datum::Null,
            Datum::Null,
            null_if_system(s(table.collation.name())),
            Datum::Null,
            s(describe::create_options(table)),
            s(&table.comment),
        ]);
    }
    let titles = "Name:64 Engine:64 Version:int Row_format:10 Rows:n Avg_row_length:n Data_length:n Max_data_length:n Index_length:n Data_free:n \
                  Auto_increment:n Create_time Update_time Check_time Collation:64 Checksum:n Create_options:256 Comment:text";
    let mut result = ShowResult::empty(titles).with_rows(rows);
    for (_, ty) in &mut result.columns[11..14] {
        *ty = FieldType::datetime(0);
    }
    Ok(result)
}

/// Returns the status row of a view, which has only a name, creation time and comment.
fn view_status(database: &str, table: &Arc<TableInfo>, ctx: &StatementContext) -> Vec<Datum> {
    let mut row = vec![Datum::Null; 18];
    row[0] = s(&table.name);
    row[11] = time_of(table.create_time_ms, ctx);
    let names = BindContext { statement: ctx, param_types: &[] };
    row[17] = match binder::view_columns(database, table, names) {
        Ok(_) => s("VIEW"),
        Err(error) => {
            ctx.eval.warnings.push(WarningLevel::Warning, error.code(), error.to_string());
            s(error.to_string())
        }
    };
    row
}

/// Builds the result of SHOW CREATE TABLE.
///
/// # Errors
///
/// Fails if the table does not exist or its auto-increment value cannot be read.
pub async fn create_table(name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let (database, table) = table_of(name, ctx)?;
    if table.kind == TableKind::View {
        return create_view(name, ctx);
    }
    let next_auto_id = match table.auto_column() {
        Some(_) => system_tables::next_auto_id(table, ctx).await?,
        None => 0,
    };
    let row = vec![s(&table.name), s(show_create::table(&database.info.name, table, next_auto_id))];
    Ok(ShowResult::empty("Table:64 Create~Table").with_rows(vec![row]))
}

/// Builds the result of SHOW CREATE VIEW.
///
/// # Errors
///
/// Fails if the view does not exist, or with `WrongObject` if it is a table.
pub fn create_view(name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let (entry, table) = table_of(name, ctx)?;
    let database = &entry.info.name;
    let Some(view) = &table.view else {
        return Err(Error::WrongObject { name: format!("{database}.{}", table.name), expected: "VIEW" });
    };
    let names = BindContext { statement: ctx, param_types: &[] };
    if let Err(error) = binder::view_columns(database, table, names) {
        ctx.eval.warnings.push(WarningLevel::Warning, error.code(), error.to_string());
    }
    let text = show_create::view(database, table, view, ctx.database.as_deref())?;
    let row = vec![s(&table.name), s(text), s(&view.client_charset), s(view.collation.name())];
    Ok(ShowResult::empty("View:64 Create~View character_set_client:32 collation_connection:32")
        .with_rows(vec![row]))
}

/// Builds the result of SHOW CREATE DATABASE.
///
/// # Errors
///
/// Fails with `BadDb` if the database does not exist.
pub fn create_database(name: &str, if_not_exists: bool, ctx: &StatementContext) -> Result<ShowResult> {
    let entry = ctx.schema.database(name).ok_or_else(|| Error::BadDb { db: name.into() })?;
    let row = vec![s(&entry.info.name), s(show_create::database(&entry.info, if_not_exists))];
    Ok(ShowResult::empty("Database:64 Create~Database").with_rows(vec![row]))
}
