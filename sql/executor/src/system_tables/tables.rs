//! The `information_schema` tables TABLES, COLUMNS and STATISTICS, and the constraint tables.

use futures::future::{BoxFuture, try_join_all};
use rutile_catalog::display::describe;
use rutile_catalog::estimate::{self, Detail, RowSize};
use rutile_client::Snapshot;
use rutile_error::Result;
use rutile_schema::model::{
    CheckInfo, DatabaseInfo, ForeignKeyInfo, IndexColumnInfo, IndexInfo, TableInfo, TableKind,
};
use rutile_types::{Datum, FieldType};

use super::request::TableRequest;
use super::{
    CATALOG, Row, VisibleStatistics, datetime_from_ms, opt_int, opt_string, opt_uint, string, uint, yes_no,
};
use crate::context::StatementContext;

/// Number of tables whose sizes are read concurrently.
const SIZE_READS_MAX: usize = 16;
/// Number of tables whose AUTO_INCREMENT counters are read concurrently.
const COUNTER_READS_MAX: usize = 256;

/// Returns the rows of `TABLES`.
///
/// # Errors
///
/// Fails if a row count or AUTO_INCREMENT value cannot be read.
pub async fn tables(request: &TableRequest<'_>) -> Result<Vec<Row>> {
    let tables: Vec<&TableInfo> = request.tables().map(|(_, table)| table).collect();
    let sizes = requested_sizes(&tables, request).await?;
    let counted = if request.reads("AUTO_INCREMENT") { &tables[..] } else { &[] };
    let mut next_ids = next_auto_ids(counted, request.ctx).await?.into_iter();
    let row =
        |((database, table), size)| table_row(database, table, size, next_ids.next().flatten(), request.ctx);
    Ok(request.tables().zip(sizes).map(row).collect())
}

fn table_row(
    database: &DatabaseInfo,
    table: &TableInfo,
    size: [Datum; 4],
    next_auto_id: Option<u64>,
    ctx: &StatementContext,
) -> Row {
    if table.kind == TableKind::System {
        let mut row = vec![
            string(CATALOG),
            string(&database.name),
            string(&table.name),
            string("SYSTEM VIEW"),
            Datum::Null,
            Datum::Int(10),
        ];
        row.extend(vec![Datum::Null, uint(0), uint(0), uint(0), uint(0), uint(0), uint(0), Datum::Null]);
        row.push(datetime_from_ms(rutile_catalog::service::now_ms(), ctx));
        row.extend(vec![Datum::Null; 4]);
        row.extend([string(""), string("")]);
        return row;
    }
    if table.kind == TableKind::View {
        let mut row = vec![string(CATALOG), string(&database.name), string(&table.name), string("VIEW")];
        row.extend(vec![Datum::Null; 10]);
        row.push(datetime_from_ms(table.create_time_ms, ctx));
        row.extend(vec![Datum::Null; 5]);
        row.push(string("VIEW"));
        return row;
    }
    let [rows, row_length, data_length, index_length] = size;
    vec![
        string(CATALOG),
        string(&database.name),
        string(&table.name),
        string("BASE TABLE"),
        string(table.engine()),
        Datum::Int(10),
        string(describe::row_format(table)),
        rows,
        row_length,
        data_length,
        uint(0),
        index_length,
        uint(0),
        opt_uint(next_auto_id),
        datetime_from_ms(table.create_time_ms, ctx),
        Datum::Null,
        Datum::Null,
        string(table.collation.name()),
        Datum::Null,
        string(describe::create_options(table)),
        string(&table.comment),
    ]
}

/// Returns `TABLE_ROWS`, `AVG_ROW_LENGTH`, `DATA_LENGTH` and `INDEX_LENGTH` of each table or partition, with
/// zeros for what `detail` does not include.
///
/// # Errors
///
/// Fails if a table cannot be sampled or the statement is interrupted.
pub async fn sizes(tables: &[&TableInfo], detail: Detail, ctx: &StatementContext) -> Result<Vec<[Datum; 4]>> {
    if tables.iter().all(|table| table.kind != TableKind::Base) {
        return Ok(zero_sizes(tables.len()));
    }
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let mut sizes = Vec::with_capacity(tables.len());
    for start in (0..tables.len()).step_by(SIZE_READS_MAX) {
        ctx.check_cancelled()?;
        let mut reads = Vec::new();
        for table in tables.iter().skip(start).take(SIZE_READS_MAX) {
            reads.push(size(table, &snapshot, detail, ctx));
        }
        sizes.extend(try_join_all(reads).await?);
    }
    Ok(sizes)
}

fn zero_sizes(count: usize) -> Vec<[Datum; 4]> {
    vec![[0; 4].map(uint); count]
}

/// Returns the [`sizes`] of one table. The row count is exact for a small table, otherwise from statistics if
/// available, otherwise estimated.
fn size<'a>(
    table: &'a TableInfo,
    snapshot: &'a Snapshot,
    detail: Detail,
    ctx: &'a StatementContext,
) -> BoxFuture<'a, Result<[Datum; 4]>> {
    Box::pin(async move {
        let (mut rows, size) = if table.kind == TableKind::Base {
            estimate::size(&ctx.client, snapshot, table, detail).await?
        } else {
            (0, RowSize::default())
        };
        if rows >= estimate::SAMPLE_ROWS as u64 {
            let stats = ctx.statistics.summary_stats(table);
            if !stats.is_pseudo() {
                rows = stats.rows as u64;
            }
        }
        let total = |bytes: f64| uint((bytes * rows as f64).round() as u64);
        Ok([uint(rows), uint(size.data_bytes as u64), total(size.data_bytes), total(size.index_bytes)])
    })
}

/// Returns the values of [`sizes`], with zeros for each value that would cost a request and that the query
/// does not read.
pub(super) async fn requested_sizes(
    tables: &[&TableInfo],
    request: &TableRequest<'_>,
) -> Result<Vec<[Datum; 4]>> {
    let detail = if request.reads("INDEX_LENGTH") {
        Detail::IndexBytes
    } else if request.reads("AVG_ROW_LENGTH") || request.reads("DATA_LENGTH") {
        Detail::DataBytes
    } else if request.reads("TABLE_ROWS") {
        Detail::Rows
    } else {
        return Ok(zero_sizes(tables.len()));
    };
    sizes(tables, detail, request.ctx).await
}

/// Returns the next AUTO_INCREMENT value of a table.
///
/// # Errors
///
/// Fails if the counter cannot be read.
pub async fn next_auto_id(table: &TableInfo, ctx: &StatementContext) -> Result<u64> {
    rutile_catalog::auto_id::peek(ctx.server_catalog()?, table).await
}

/// Returns the next AUTO_INCREMENT value of each table that has such a column. The counters are read in one
/// round of requests for every `COUNTER_READS_MAX` tables.
///
/// # Errors
///
/// Fails if a counter cannot be read or the statement is interrupted.
pub async fn next_auto_ids(tables: &[&TableInfo], ctx: &StatementContext) -> Result<Vec<Option<u64>>> {
    let mut next_ids = Vec::with_capacity(tables.len());
    for start in (0..tables.len()).step_by(COUNTER_READS_MAX) {
        ctx.check_cancelled()?;
        let mut reads: Vec<BoxFuture<'_, Result<Option<u64>>>> = Vec::new();
        for table in tables.iter().skip(start).take(COUNTER_READS_MAX) {
            reads.push(Box::pin(async move {
                match table.auto_column() {
                    Some(_) => Ok(Some(next_auto_id(table, ctx).await?.max(1))),
                    None => Ok(None),
                }
            }));
        }
        next_ids.extend(try_join_all(reads).await?);
    }
    Ok(next_ids)
}

pub fn columns(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    let access = request.ctx.environment.security_context();
    for (database, table) in request.tables() {
        for (position, (offset, column)) in table.public_columns().enumerate() {
            let Some(privileges) = super::column_privileges(&access, &database.name, table, column) else {
                continue;
            };
            let ty = &column.ty;
            let mut row = vec![
                string(CATALOG),
                string(&database.name),
                string(&table.name),
                string(&column.name),
                uint(position as u64 + 1),
                opt_string(describe::display_default(column, &request.ctx.eval.time_zone)),
                yes_no(!ty.not_null),
            ];
            row.extend(type_columns(ty));
            row.extend([
                string(describe::key(table, offset)),
                string(describe::extra(column)),
                string(privileges),
                string(&column.comment),
                string(
                    column
                        .generated
                        .as_ref()
                        .map_or_else(String::new, |g| describe::escape_expression(&g.expr)),
                ),
                opt_uint(column.srid.map(u64::from)),
            ]);
            rows.push(row);
        }
    }
    rows
}

/// Returns the columns from `DATA_TYPE` to `COLUMN_TYPE`.
pub(super) fn type_columns(ty: &FieldType) -> [Datum; 9] {
    let (chars, bytes) = describe::character_lengths(ty);
    let (precision, scale) = describe::numeric_precision(ty);
    let collation = (ty.has_charset() && !ty.is_binary_string()).then_some(ty.collation);
    [
        string(describe::data_type(ty)),
        opt_int(chars),
        opt_int(bytes),
        opt_uint(precision),
        opt_uint(scale),
        opt_uint(describe::datetime_precision(ty)),
        collation.map_or(Datum::Null, |collation| string(collation.charset().name())),
        collation.map_or(Datum::Null, |collation| string(collation.name())),
        string(describe::column_type(ty)),
    ]
}

/// Returns the public indexes of a table.
fn public_indexes(table: &TableInfo) -> impl Iterator<Item = &IndexInfo> {
    table.indexes.iter().map(|index| &**index).filter(|index| index.state.is_public())
}

fn parts(index: &IndexInfo) -> impl Iterator<Item = (u64, &IndexColumnInfo)> {
    index.columns.iter().enumerate().map(|(position, part)| (position as u64 + 1, part))
}

/// Returns the rows of `COLUMN_STATISTICS`: the explicitly requested histograms that the account may see.
///
/// # Errors
///
/// Fails if an analysis cannot be loaded.
pub async fn column_statistics(request: &TableRequest<'_>) -> Result<Vec<Row>> {
    let ctx = request.ctx;
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        if !ctx.statistics.has_histograms(table.id) {
            continue;
        }
        let stats = ctx.statistics.table_stats(&ctx.client, table).await?;
        let visible = VisibleStatistics { access: &access, database: &database.name, table };
        for (_, column) in table.public_columns() {
            if let Some(histogram) =
                stats.columns.get(&column.id).and_then(|column_stats| column_stats.mysql_histogram.as_ref())
                && visible.includes_column(column)
            {
                rows.push(vec![
                    string(&database.name),
                    string(&table.name),
                    string(&column.name),
                    string(&histogram.json),
                ]);
            }
        }
    }
    Ok(rows)
}

pub fn statistics(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let visible = VisibleStatistics { access: &access, database: &database.name, table };
        for index in public_indexes(table) {
            for (position, part) in parts(index) {
                let column = &table.columns[part.offset];
                let (name, expression) = describe::key_part(table, part);
                let (order, length) = describe::key_order_and_length(index, part);
                let cardinality = visible.cardinality(&request.ctx.statistics, index, position as usize - 1);
                rows.push(vec![
                    string(CATALOG),
                    string(&database.name),
                    string(&table.name),
                    Datum::Int(i64::from(!index.unique)),
                    string(&database.name),
                    string(&index.name),
                    uint(position),
                    opt_string(name),
                    order.map_or(Datum::Null, string),
                    opt_int(cardinality.map(|count| count as i64)),
                    opt_int(length.map(i64::from)),
                    Datum::Null,
                    string(if column.ty.not_null { "" } else { "YES" }),
                    string(index.kind.name()),
                    string(""),
                    string(&index.comment),
                    yes_no(!index.invisible),
                    opt_string(expression),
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
                    string(CATALOG),
                    string(&database.name),
                    string(&index.name),
                    string(CATALOG),
                    string(&database.name),
                    string(&table.name),
                    string(&table.columns[part.offset].name),
                    uint(position),
                    Datum::Null,
                    Datum::Null,
                    Datum::Null,
                    Datum::Null,
                ]);
            }
        }
        for key in public_foreign_keys(table) {
            for (position, (column, parent_column)) in key.columns.iter().zip(&key.parent_columns).enumerate()
            {
                let name = table
                    .columns
                    .iter()
                    .find(|candidate| candidate.id == *column)
                    .map(|info| info.name.as_str());
                rows.push(vec![
                    string(CATALOG),
                    string(&database.name),
                    string(&key.name),
                    string(CATALOG),
                    string(&database.name),
                    string(&table.name),
                    opt_string(name),
                    uint(position as u64 + 1),
                    uint(position as u64 + 1),
                    string(&key.parent_database),
                    string(&key.parent),
                    string(parent_column),
                ]);
            }
        }
    }
    rows
}

fn public_foreign_keys(table: &TableInfo) -> impl Iterator<Item = &ForeignKeyInfo> {
    table.foreign_keys.iter().filter(|key| key.state.is_public())
}

pub fn referential_constraints(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for key in public_foreign_keys(table) {
            let parent = request.ctx.schema.permanent(&key.parent_database, &key.parent);
            let unique = parent.and_then(|parent| {
                let columns = key.referenced_columns(parent)?;
                parent
                    .unique_key_on(&columns)
                    .or_else(|| parent.extended_key(&columns).filter(|index| index.unique))
            });
            rows.push(vec![
                string(CATALOG),
                string(&database.name),
                string(&key.name),
                string(CATALOG),
                string(&key.parent_database),
                opt_string(unique.map(|index| index.name.as_str())),
                string("NONE"),
                string(key.on_update.name()),
                string(key.on_delete.name()),
                string(&table.name),
                string(&key.parent),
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
                string(CATALOG),
                string(&database.name),
                string(&index.name),
                string(&database.name),
                string(&table.name),
                string(if index.primary { "PRIMARY KEY" } else { "UNIQUE" }),
                string("YES"),
            ]);
        }
        for key in public_foreign_keys(table) {
            rows.push(vec![
                string(CATALOG),
                string(&database.name),
                string(&key.name),
                string(&database.name),
                string(&table.name),
                string("FOREIGN KEY"),
                string("YES"),
            ]);
        }
        for check in &table.checks {
            rows.push(vec![
                string(CATALOG),
                string(&database.name),
                string(&check.name),
                string(&database.name),
                string(&table.name),
                string("CHECK"),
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
            vec![
                string(CATALOG),
                string(&database.name),
                string(&check.name),
                string(describe::escape_expression(&check.expr)),
            ]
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
            let mut row = vec![string(CATALOG), string(&database.name)];
            row.extend(names);
            row.extend([Datum::Null, Datum::Null]);
            rows.push(row);
        };
        match name {
            "TABLES_EXTENSIONS" => add(vec![string(&table.name)]),
            "COLUMNS_EXTENSIONS" => {
                table
                    .public_columns()
                    .for_each(|(_, column)| add(vec![string(&table.name), string(&column.name)]));
            }
            _ => public_indexes(table).for_each(|index| add(vec![string(&index.name), string(&table.name)])),
        }
    }
    rows
}
