//! SHOW DATABASES, TABLES, TABLE STATUS and CREATE.

use std::sync::Arc;

use rutile_auth::pattern;
use rutile_catalog::display::{describe, show_create};
use rutile_catalog::estimate::Detail;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables;
use rutile_executor::system_tables::{datetime_from_ms, string, uint};
use rutile_parser::ast::ObjectName;
use rutile_parser::keywords;
use rutile_parser::text::charset::survives_encoding;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{NameCase, ParseOptions};
use rutile_planner::binder;
use rutile_schema::model::{TableInfo, TableKind, is_plain_name};
use rutile_schema::system_schema::{name_collation, text};
use rutile_types::{Charset, Datum, FieldType, SqlMode};

use super::resolve_table;
use super::result::ShowResult;

/// Appends the LIKE pattern to a column title.
fn title(base: String, pattern: Option<String>) -> String {
    match pattern {
        Some(pattern) => format!("{base} ({pattern})"),
        None => base,
    }
}

/// Returns the type of a column that lists databases or tables.
fn name_type(case: NameCase) -> FieldType {
    FieldType::varchar(64, name_collation(case))
}

/// Lists the databases that are visible to the account.
pub fn databases(pattern: Option<String>, ctx: &StatementContext) -> ShowResult {
    let columns = vec![(title("Database".into(), pattern), name_type(ctx.schema.name_case()))];
    let access = ctx.environment.security_context();
    let visible = ctx.schema.databases().filter(|entry| access.can_see_database(&entry.info.name));
    ShowResult { columns, rows: visible.map(|entry| vec![string(&entry.info.name)]).collect() }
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
    let case = ctx.schema.name_case().within(database);
    let mut columns = vec![(title(format!("Tables_in_{database}"), pattern), name_type(case))];
    if full {
        columns.push(("Table_type".into(), text(11)));
    }
    let access = ctx.environment.security_context();
    let visible = entry.tables.values().filter(|table| access.can_see_table(database, &table.name));
    let rows = visible.map(|table| {
        let mut row = vec![string(&table.name)];
        if full {
            row.push(string(table.kind.name()));
        }
        row
    });
    Ok(ShowResult { columns, rows: rows.collect() })
}

/// Returns `false` only if `name` does not match a LIKE pattern, whether or not backslashes escape.
fn may_match(like: &str, name: &str) -> bool {
    !is_plain_name(like) || !is_plain_name(name) || pattern::matches(&like.replace('\\', "%"), name)
}

/// Builds the result of SHOW TABLE STATUS. It may omit the tables that do not match `like`.
///
/// # Errors
///
/// Fails if the database does not exist, or if sizes or auto-increment values cannot be read.
pub async fn table_status(
    database: &str,
    like: Option<String>,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let entry = ctx.schema.database(database).ok_or_else(|| Error::BadDb { db: database.into() })?;
    let mut rows = Vec::new();
    let access = ctx.environment.security_context();
    let mut tables: Vec<&Arc<TableInfo>> = entry.tables.values().collect();
    tables.retain(|table| {
        like.as_deref().is_none_or(|like| may_match(like, &table.name))
            && access.can_see_table(database, &table.name)
    });
    let stored: Vec<&TableInfo> = tables.iter().map(|table| &***table).collect();
    let sizes = system_tables::sizes(&stored, Detail::IndexBytes, ctx).await?;
    let next_ids = system_tables::next_auto_ids(&stored, ctx).await?;
    for ((table, size), next_id) in tables.into_iter().zip(sizes).zip(next_ids) {
        let [row_count, row_length, data_length, index_length] = size;
        if table.kind == TableKind::View {
            rows.push(view_status(database, table, ctx));
            continue;
        }
        let system = table.kind == TableKind::System;
        let next_auto_id = next_id.map_or(Datum::Null, uint);
        let null_if_system = |value: Datum| if system { Datum::Null } else { value };
        rows.push(vec![
            string(&table.name),
            null_if_system(string(table.engine())),
            uint(10),
            null_if_system(string(describe::row_format(table))),
            row_count,
            row_length,
            data_length,
            uint(0),
            index_length,
            uint(0),
            next_auto_id,
            null_if_system(datetime_from_ms(table.create_time_ms, ctx)),
            Datum::Null,
            Datum::Null,
            null_if_system(string(table.collation.name())),
            Datum::Null,
            string(describe::create_options(table)),
            string(&table.comment),
        ]);
    }
    let titles = "Name:64 Engine:64 Version:int Row_format:10 Rows:n Avg_row_length:n Data_length:n Max_data_length:n Index_length:n Data_free:n \
                  Auto_increment:n Create_time Update_time Check_time Collation:64 Checksum:n Create_options:256 Comment:text";
    let mut result = ShowResult::empty(titles).with_rows(rows);
    result.columns[0].1.collation = name_collation(ctx.schema.name_case().within(database));
    for (_, ty) in &mut result.columns[11..14] {
        *ty = FieldType::datetime(0);
    }
    Ok(result)
}

/// Returns the status row of a view, which has only a name, creation time and comment.
fn view_status(database: &str, table: &Arc<TableInfo>, ctx: &StatementContext) -> Vec<Datum> {
    let mut row = vec![Datum::Null; 18];
    row[0] = string(&table.name);
    row[11] = datetime_from_ms(table.create_time_ms, ctx);
    let bind_ctx = ctx.bind_context(&[]);
    row[17] = match binder::view_columns(database, table, bind_ctx) {
        Ok(_) => string("VIEW"),
        Err(error) => {
            ctx.eval.warn(&error);
            string(error.to_string())
        }
    };
    row
}

/// Returns a CREATE or GRANT statement with its names quoted as `sql_quote_show_create` and `ANSI_QUOTES`
/// request.
pub(super) fn definition(sql: &str, ctx: &StatementContext) -> Result<Datum> {
    let quotes_all = ctx.environment.variable(None, "sql_quote_show_create")?.0.as_u64() != Some(0);
    let quote = if ctx.eval.sql_mode.contains(SqlMode::ANSI_QUOTES) { "\"" } else { "`" };
    let mut editor = TokenEditor::new(sql, ParseOptions::default());
    for at in 0..editor.end() {
        let Some((prefix, name)) = editor.quoted_name(at) else { continue };
        let text = if !quotes_all && needs_no_quotes(&name) {
            format!("{prefix}{name}")
        } else {
            format!("{prefix}{quote}{}{quote}", name.replace(quote, &quote.repeat(2)))
        };
        editor.replace(at..at + 1, &text);
    }
    Ok(string(editor.statement_string()))
}

/// Returns the character set in which a view or program is shown. A dump reads the statement without
/// conversion, and declares that character set when it is loaded. It is the creator's, unless the statement
/// would mean something else in that.
pub(super) fn shown_charset(sql: &str, creator_charset: &str, options: ParseOptions) -> Charset {
    let charset = Charset::from_name(creator_charset).ok();
    charset.filter(|charset| survives_encoding(sql, *charset, options)).unwrap_or(Charset::Utf8mb4)
}

/// Returns true if a name needs no quotes.
fn needs_no_quotes(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$'))
        && keywords::keyword(name).is_none()
}

/// Builds the result of SHOW CREATE TABLE.
///
/// # Errors
///
/// Fails if the table does not exist or its auto-increment value cannot be read.
pub async fn create_table(name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let (database, table) = resolve_table(name, ctx)?;
    if table.kind == TableKind::View {
        return create_view(name, ctx);
    }
    let next_auto_id = match table.auto_column() {
        Some(_) => system_tables::next_auto_id(table, ctx).await?,
        None => 0,
    };
    let row = vec![
        string(&table.name),
        definition(&show_create::table(&database.info.name, table, next_auto_id, &ctx.eval.time_zone), ctx)?,
    ];
    Ok(ShowResult::empty("Table:64 Create~Table").with_rows(vec![row]))
}

/// Builds the result of SHOW CREATE VIEW.
///
/// # Errors
///
/// Fails if the view does not exist, or with `WrongObject` if it is a table.
pub fn create_view(name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let (entry, table) = resolve_table(name, ctx)?;
    let database = &entry.info.name;
    let Some(view) = &table.view else {
        return Err(Error::WrongObject { name: format!("{database}.{}", table.name), expected: "VIEW" });
    };
    let bind_ctx = ctx.bind_context(&[]);
    if let Err(error) = binder::view_columns(database, table, bind_ctx) {
        ctx.eval.warn(&error);
    }
    let is_ansi = ctx.eval.sql_mode.contains(SqlMode::ANSI);
    let text = ctx
        .eval
        .interruptible(|| show_create::view(database, table, view, ctx.database.as_deref(), is_ansi))?;
    let charset = shown_charset(&text, &view.client_charset, ParseOptions::default());
    let row = vec![
        string(&table.name),
        definition(&text, ctx)?,
        string(charset.name()),
        string(view.collation.name()),
    ];
    let mut result = ShowResult::empty("View:64 Create~View character_set_client:32 collation_connection:32");
    result.columns[1].1.collation = charset.default_collation();
    Ok(result.with_rows(vec![row]))
}

/// Builds the result of SHOW CREATE DATABASE.
///
/// # Errors
///
/// Fails with `BadDb` if the database does not exist.
pub fn create_database(name: &str, if_not_exists: bool, ctx: &StatementContext) -> Result<ShowResult> {
    let entry = ctx.schema.database(name).ok_or_else(|| Error::BadDb { db: name.into() })?;
    let row =
        vec![string(&entry.info.name), definition(&show_create::database(&entry.info, if_not_exists), ctx)?];
    Ok(ShowResult::empty("Database:64 Create~Database").with_rows(vec![row]))
}
