//! Looks for values that the copy would refuse, or cannot read exactly.

use std::sync::Arc;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_replication::schema::{Column, Schema, Table};
use rutile_replication::source::{Flavor, Source, read_error};
use rutile_replication::values::json::{HIDDEN_TYPES, JsonReading};
use rutile_replication::values::{RowReader, checked_charset};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::counted;

use super::findings::Findings;
use super::findings::Level::{Note, Problem, Warning};
use super::findings::Topic::Values;

/// The number of rows that are named in a table.
const NAMED_ROWS_MAX: usize = 10;

/// Reports the columns that are at risk. If it `reads_rows`, it reports the rows instead.
pub async fn check(
    source: &Source,
    schema: &Schema,
    reads_rows: bool,
    findings: &mut Findings,
) -> Result<()> {
    let tables = schema.tables();
    let columns_where = |condition: fn(&Column) -> bool| {
        let mut names = Vec::new();
        for table in &tables {
            let columns = table.columns.iter().filter(|column| condition(column));
            names.extend(columns.map(|column| format!("{}.{}", table.name, column.name)));
        }
        names
    };
    if JsonReading::of(source) == JsonReading::Search {
        let line = format!("{HIDDEN_TYPES}. JSON_TYPE() of such values can differ in the copy of");
        findings.add_list(Values, Warning, &line, columns_where(|column| column.data_type == "json"));
    }
    if source.flavor == Flavor::Rutile {
        return Ok(());
    }
    if !reads_rows {
        let line = "add --data to search for bytes that would stop the copy, which are most likely in";
        let is_legacy =
            |column: &Column| checked_charset(column).is_some_and(|charset| !charset.is_unicode());
        findings.add_list(Values, Note, line, columns_where(is_legacy));
        return Ok(());
    }
    let mut conn = source.connect().await?;
    let mut rows = 0;
    for table in tables.iter().filter_map(|table| checked_part(table)) {
        let name = table.name.clone();
        match read_table(source, schema, &mut conn, table, findings).await {
            Ok(count) => rows += count,
            Err(Error::Import(reason)) => findings.add(Values, Problem, format!("{name}: {reason}")),
            Err(error) => return Err(error),
        }
    }
    findings.add(Values, Note, format!("read the text and JSON of {}", counted(rows, "row")));
    Ok(())
}

/// Returns a table with only the columns that name a row or may be refused. `None` if none may be refused.
fn checked_part(table: &Table) -> Option<Table> {
    let mut part = Table::new(table.name.clone());
    for (index, column) in table.columns.iter().enumerate() {
        if table.key.contains(&index) {
            part.key.push(part.columns.len());
        } else if !table.key.is_empty() && checked_charset(column).is_none() {
            continue;
        }
        part.columns.push(column.clone());
    }
    part.columns.iter().any(|column| checked_charset(column).is_some()).then_some(part)
}

/// Reads a table as the copy would, and returns the number of its rows.
async fn read_table(
    source: &Source,
    schema: &Schema,
    conn: &mut Conn,
    table: Table,
    findings: &mut Findings,
) -> Result<usize> {
    let name = table.name.clone();
    let reader = RowReader::new(Arc::new(table), source, &schema.scope);
    let query = format!("SELECT {} FROM {}", reader.select_list(), name.quoted());
    let mut rows = conn.query_iter(query).await.map_err(read_error)?;
    let mut count = 0;
    let mut refused = 0;
    let mut lines = String::new();
    while let Some(row) = rows.next().await.map_err(read_error)? {
        count += 1;
        if let Err(refusal) = reader.convert(row) {
            refused += 1;
            if refused <= NAMED_ROWS_MAX {
                lines += &format!("\n{refusal}");
            }
        }
    }
    if refused > 0 {
        findings.add(
            Values,
            Problem,
            format!("{name} has {} that would stop the copy{lines}", counted(refused, "row")),
        );
    }
    Ok(count)
}
