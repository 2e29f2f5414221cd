//! `information_schema.PARTITIONS`: one row per physical partition, and one per non-partitioned table.

use rutile_catalog::display::show_partitions::{description, is_by_columns};
use rutile_error::Result;
use rutile_parser::ast::{PartitionMethod, quote_name};
use rutile_schema::model::partition::{PartitionFunctionInfo, PartitionInput, PartitionValues};
use rutile_schema::model::{DatabaseInfo, PartitionInfo, Partitioning, TableInfo};
use rutile_types::Datum;

use super::tables::requested_sizes;
use super::{CATALOG, Row, TableRequest, datetime_from_ms, opt_uint, string, uint};
use crate::context::StatementContext;

/// Returns the rows of `PARTITIONS`.
///
/// # Errors
///
/// Fails if a row count cannot be estimated.
pub async fn partitions(request: &TableRequest<'_>) -> Result<Vec<Row>> {
    // The physical tables are in the order of the rows.
    let stored: Vec<&TableInfo> = request.tables().flat_map(|(_, table)| table.physical_tables()).collect();
    let mut sizes = requested_sizes(&stored, request).await?.into_iter();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let mut push = |columns: Vec<Datum>, comment: &str, group: &str| {
            let size = sizes.next().unwrap_or_default();
            rows.push(row(database, table, columns, size, [comment, group], request.ctx));
        };
        let Some(partitioning) = &table.partitioning else {
            push(vec![Datum::Null; 10], "", "");
            continue;
        };
        for (position, partition) in partitioning.partitions.iter().enumerate() {
            if partition.subpartitions.is_empty() {
                let columns = partition_columns(partitioning, position, None);
                push(columns, partition.option("COMMENT").unwrap_or_default(), "default");
            }
            for (number, sub) in partition.subpartitions.iter().enumerate() {
                let columns = partition_columns(partitioning, position, Some((number, sub)));
                let comment =
                    sub.option("COMMENT").or_else(|| partition.option("COMMENT")).unwrap_or_default();
                push(columns, comment, "default");
            }
        }
    }
    Ok(rows)
}

/// Returns the values of the columns from `PARTITION_NAME` to `PARTITION_DESCRIPTION`.
fn partition_columns(
    partitioning: &Partitioning,
    position: usize,
    sub: Option<(usize, &PartitionInfo)>,
) -> Vec<Datum> {
    let partition = &partitioning.partitions[position];
    let or_null = |value: Option<Datum>| value.unwrap_or(Datum::Null);
    let expression = |function: &PartitionFunctionInfo| match &function.by {
        PartitionInput::Expr(text) => string(text),
        PartitionInput::Columns(names) if names.is_empty() => Datum::Null,
        PartitionInput::Columns(names) => {
            string(names.iter().map(|name| quote_name(name)).collect::<Vec<_>>().join(","))
        }
    };
    vec![
        string(&partition.name),
        or_null(sub.map(|(_, sub)| string(&sub.name))),
        uint(position as u64 + 1),
        opt_uint(sub.map(|(number, _)| number as u64 + 1)),
        string("0"),
        string(method(&partitioning.function)),
        or_null(partitioning.sub.as_ref().map(|sub| string(method(sub)))),
        expression(&partitioning.function),
        or_null(partitioning.sub.as_ref().map(expression)),
        match &partition.values {
            PartitionValues::None => Datum::Null,
            values => string(description(values)),
        },
    ]
}

fn method(function: &PartitionFunctionInfo) -> &'static str {
    match function.method {
        PartitionMethod::Range if is_by_columns(function) => "RANGE COLUMNS",
        PartitionMethod::Range => "RANGE",
        PartitionMethod::List if is_by_columns(function) => "LIST COLUMNS",
        PartitionMethod::List => "LIST",
        PartitionMethod::Hash { linear: false } => "HASH",
        PartitionMethod::Hash { linear: true } => "LINEAR HASH",
        PartitionMethod::Key { linear: false, .. } => "KEY",
        PartitionMethod::Key { linear: true, .. } => "LINEAR KEY",
    }
}

fn row(
    database: &DatabaseInfo,
    table: &TableInfo,
    columns: Vec<Datum>,
    [rows, row_length, data_length, index_length]: [Datum; 4],
    [comment, group]: [&str; 2],
    ctx: &StatementContext,
) -> Row {
    let mut row = vec![string(CATALOG), string(&database.name), string(&table.name)];
    row.extend(columns);
    row.extend([rows, row_length, data_length, uint(0), index_length, uint(0)]);
    row.extend([datetime_from_ms(table.create_time_ms, ctx), Datum::Null, Datum::Null, Datum::Null]);
    row.extend([string(comment), string(group), Datum::Null]);
    row
}
