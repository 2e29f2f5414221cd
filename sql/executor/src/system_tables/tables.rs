//! The `information_schema` tables TABLES, COLUMNS and STATISTICS, and the constraint tables.

use rutile_expr::types::{Datum, FieldType};

use super::request::TableRequest;
use super::{CATALOG, Row, oi, os, ou, s, time_of, u, yes_no};
use rutile_catalog::display::describe;
use rutile_catalog::model::{
    CheckInfo, DatabaseInfo, ForeignKeyInfo, IndexColumnInfo, IndexInfo, TableInfo, TableKind,
};
use rutile_error::Result;
use rutile_planner::context::StatementContext;

/// Returns the rows of `TABLES`.
///
/// # Errors
///
/// Fails if a row count or AUTO_INCREMENT value cannot be read.
pub async fn tables(request: &TableRequest<'_>) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        rows.push(table_row(database, table, request).await?);
    }
    Ok(rows)
}

async fn table_row(database: &DatabaseInfo, table: &TableInfo, request: &TableRequest<'_>) -> Result<Row> {
    let ctx = request.ctx;
    if table.kind == TableKind::System {
        let mut row = vec![
            s(CATALOG),
            s(&database.name),
            s(&table.name),
            s("SYSTEM VIEW"),
            Datum::Null,
            Datum::Int(10),
        ];
        row.extend(vec![Datum::Null, u(0), u(0), u(0), u(0), u(0), u(0), Datum::Null]);
        row.push(time_of(rutile_catalog::service::now_ms(), ctx));
        row.extend(vec![Datum::Null; 4]);
        row.extend([s(""), s("")]);
        return Ok(row);
    }
    if table.kind == TableKind::View {
        let mut row = vec![s(CATALOG), s(&database.name), s(&table.name), s("VIEW")];
        row.extend(vec![Datum::Null; 10]);
        row.push(time_of(table.create_time_ms, ctx));
        row.extend(vec![Datum::Null; 5]);
        row.push(s("VIEW"));
        return Ok(row);
    }
    let next_auto_id = match table.auto_column() {
        Some(_) if request.reads("AUTO_INCREMENT") => Some(next_auto_id(table, ctx).await?.max(1)),
        _ => None,
    };
    let rows = if request.reads("TABLE_ROWS") { row_count(table, ctx).await? } else { 0 };
    Ok(vec![
        s(CATALOG),
        s(&database.name),
        s(&table.name),
        s("BASE TABLE"),
        s(table.engine()),
        Datum::Int(10),
        s(describe::row_format(table)),
        u(rows),
        u(0),
        u(16_384),
        u(0),
        u(0),
        u(0),
        ou(next_auto_id),
        time_of(table.create_time_ms, ctx),
        Datum::Null,
        Datum::Null,
        s(table.collation.name()),
        Datum::Null,
        s(describe::create_options(table)),
        s(&table.comment),
    ])
}

/// Returns the next AUTO_INCREMENT value of a table.
///
/// # Errors
///
/// Fails if the counter cannot be read.
pub async fn next_auto_id(table: &TableInfo, ctx: &StatementContext) -> Result<u64> {
    rutile_catalog::table::auto_id::peek(&ctx.client, table).await
}

pub fn columns(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    let access = request.ctx.environment.access();
    for (database, table) in request.tables() {
        for (position, (offset, column)) in table.public_columns().enumerate() {
            let Some(privileges) = super::column_privileges(&access, &database.name, table, column) else {
                continue;
            };
            let ty = &column.ty;
            let (chars, bytes) = describe::character_lengths(ty);
            let (precision, scale) = describe::numeric_precision(ty);
            let (charset, collation) = collation_of(ty);
            rows.push(vec![
                s(CATALOG),
                s(&database.name),
                s(&table.name),
                s(&column.name),
                u(position as u64 + 1),
                os(describe::display_default(column)),
                yes_no(!ty.not_null),
                s(describe::data_type(ty)),
                oi(chars),
                oi(bytes),
                ou(precision),
                ou(scale),
                ou(describe::datetime_precision(ty)),
                charset,
                collation,
                s(describe::column_type(ty)),
                s(describe::key(table, offset)),
                s(describe::extra(column)),
                s(privileges),
                s(&column.comment),
                s(column
                    .generated
                    .as_ref()
                    .map_or_else(String::new, |g| describe::escape_expression(&g.expr))),
                Datum::Null,
            ]);
        }
    }
    rows
}

/// Returns the character set and collation of a column, or NULLs if it has none.
fn collation_of(ty: &FieldType) -> (Datum, Datum) {
    if !ty.has_charset() || ty.is_binary_string() {
        return (Datum::Null, Datum::Null);
    }
    (s(ty.collation.charset().name()), s(ty.collation.name()))
}

/// Returns the public indexes of a table.
fn public_indexes(table: &TableInfo) -> impl Iterator<Item = &IndexInfo> {
    table.indexes.iter().map(|index| &**index).filter(|index| index.state.is_public())
}

fn parts(index: &IndexInfo) -> impl Iterator<Item = (u64, &IndexColumnInfo)> {
    index.columns.iter().enumerate().map(|(position, part)| (position as u64 + 1, part))
}

/// Returns the rows of `COLUMN_STATISTICS`: the explicitly requested histograms.
pub fn column_statistics(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables().filter(|(_, table)| table.kind == TableKind::Base) {
        let stats = request.ctx.statistics.table_stats(table);
        for (_, column) in table.public_columns() {
            if let Some(histogram) =
                stats.columns.get(&column.id).and_then(|column_stats| column_stats.mysql_histogram.as_ref())
            {
                rows.push(vec![s(&database.name), s(&table.name), s(&column.name), s(&histogram.json)]);
            }
        }
    }
    rows
}

/// Returns the row count for `TABLE_ROWS` and SHOW TABLE STATUS: exact for small tables, otherwise from
/// statistics if available, otherwise estimated.
///
/// # Errors
///
/// Fails if the table cannot be sampled.
pub async fn row_count(table: &TableInfo, ctx: &StatementContext) -> Result<u64> {
    let sampled = rutile_catalog::table::estimate::rows(&ctx.client, table).await?;
    let stats = ctx.statistics.table_stats(table);
    Ok(if sampled < rutile_catalog::table::estimate::SAMPLE_ROWS as u64 || stats.is_pseudo() {
        sampled
    } else {
        stats.rows as u64
    })
}

pub fn statistics(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for index in public_indexes(table) {
            for (position, part) in parts(index) {
                let column = &table.columns[part.offset];
                let (name, expression) = describe::key_part(table, part);
                rows.push(vec![
                    s(CATALOG),
                    s(&database.name),
                    s(&table.name),
                    Datum::Int(i64::from(!index.unique)),
                    s(&database.name),
                    s(&index.name),
                    u(position),
                    os(name),
                    s(if part.desc { "D" } else { "A" }),
                    Datum::Int(request.ctx.statistics.cardinality(table, index, position as usize - 1) as i64),
                    oi(part.prefix.map(i64::from)),
                    Datum::Null,
                    s(if column.ty.not_null { "" } else { "YES" }),
                    s("BTREE"),
                    s(""),
                    s(&index.comment),
                    yes_no(!index.invisible),
                    os(expression),
                ]);
            }
        }
    }
    rows
}

pub fn key_column_usage(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for index in public_indexes(table).filter(|index| index.unique) {
            for (position, part) in parts(index).filter(|(_, part)| !table.columns[part.offset].hidden) {
                rows.push(vec![
                    s(CATALOG),
                    s(&database.name),
                    s(&index.name),
                    s(CATALOG),
                    s(&database.name),
                    s(&table.name),
                    s(&table.columns[part.offset].name),
                    u(position),
                    Datum::Null,
                    Datum::Null,
                    Datum::Null,
                    Datum::Null,
                ]);
            }
        }
        for key in public_keys(table) {
            for (position, (column, parent_column)) in key.columns.iter().zip(&key.parent_columns).enumerate()
            {
                let name = table
                    .columns
                    .iter()
                    .find(|candidate| candidate.id == *column)
                    .map(|own| own.name.as_str());
                rows.push(vec![
                    s(CATALOG),
                    s(&database.name),
                    s(&key.name),
                    s(CATALOG),
                    s(&database.name),
                    s(&table.name),
                    os(name),
                    u(position as u64 + 1),
                    u(position as u64 + 1),
                    s(&key.parent_database),
                    s(&key.parent),
                    s(parent_column),
                ]);
            }
        }
    }
    rows
}

fn public_keys(table: &TableInfo) -> impl Iterator<Item = &ForeignKeyInfo> {
    table.foreign_keys.iter().filter(|key| key.state.is_public())
}

pub fn referential_constraints(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for key in public_keys(table) {
            let parent = request.ctx.schema.permanent(&key.parent_database, &key.parent);
            let unique = parent.and_then(|parent| {
                let id = |name: &String| Some(parent.columns[parent.column_offset(name)?].id);
                parent.unique_key_of(&key.parent_columns.iter().map(id).collect::<Option<Vec<_>>>()?)
            });
            rows.push(vec![
                s(CATALOG),
                s(&database.name),
                s(&key.name),
                s(CATALOG),
                s(&key.parent_database),
                os(unique.map(|index| index.name.as_str())),
                s("NONE"),
                s(key.on_update.name()),
                s(key.on_delete.name()),
                s(&table.name),
                s(&key.parent),
            ]);
        }
    }
    rows
}

pub fn table_constraints(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for index in public_indexes(table).filter(|index| index.unique) {
            rows.push(vec![
                s(CATALOG),
                s(&database.name),
                s(&index.name),
                s(&database.name),
                s(&table.name),
                s(if index.primary { "PRIMARY KEY" } else { "UNIQUE" }),
                s("YES"),
            ]);
        }
        for key in public_keys(table) {
            rows.push(vec![
                s(CATALOG),
                s(&database.name),
                s(&key.name),
                s(&database.name),
                s(&table.name),
                s("FOREIGN KEY"),
                s("YES"),
            ]);
        }
        for check in &table.checks {
            rows.push(vec![
                s(CATALOG),
                s(&database.name),
                s(&check.name),
                s(&database.name),
                s(&table.name),
                s("CHECK"),
                yes_no(check.enforced),
            ]);
        }
    }
    rows
}

pub fn check_constraints(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let row = |check: &CheckInfo| {
            vec![s(CATALOG), s(&database.name), s(&check.name), s(describe::escape_expression(&check.expr))]
        };
        rows.extend(table.checks.iter().map(row));
    }
    rows
}

/// Returns the rows of the `*_EXTENSIONS` tables. Engine attributes are always NULL.
pub fn extensions(name: &str, request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let mut add = |names: Vec<Datum>| {
            let mut row = vec![s(CATALOG), s(&database.name)];
            row.extend(names);
            row.extend([Datum::Null, Datum::Null]);
            rows.push(row);
        };
        match name {
            "TABLES_EXTENSIONS" => add(vec![s(&table.name)]),
            "COLUMNS_EXTENSIONS" => {
                table.public_columns().for_each(|(_, column)| add(vec![s(&table.name), s(&column.name)]));
            }
            _ => public_indexes(table).for_each(|index| add(vec![s(&index.name), s(&table.name)])),
        }
    }
    rows
}
