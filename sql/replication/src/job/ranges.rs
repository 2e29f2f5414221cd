//! Copies the rows of a snapshot, on all of its connections at once.
//!
//! A small table is one LOAD DATA statement, which the server can run as a bulk load. A large one is split by
//! the first column of its key, and each range is a transaction.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::encoding::{ColumnEncoding, encode_value};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{self, CHUNK_BYTES, TableLoad, TableName};
use rutile_transfer::remote::literal;
use rutile_types::Collation;

use super::context::Job;
use super::progress::TableProgress;
use crate::definitions::Object;
use crate::schema::{Column, Table};
use crate::source::{Flavor, read_error};

/// Size from which a table is split.
const SPLIT_BYTES: u64 = 256 << 20;
const RANGE_BYTES: u64 = 16 << 20;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const DELETED_ROWS_MAX: u64 = 10_000;
/// The types whose values can be written as the bounds of ranges.
const NUMBER_TYPES: [&str; 6] = ["tinyint", "smallint", "mediumint", "int", "bigint", "decimal"];
const TEXT_TYPES: [&str; 5] = ["char", "varchar", "date", "datetime", "timestamp"];
const BINARY_TYPES: [&str; 2] = ["binary", "varbinary"];

/// The rows of a table whose first key column is above `lower` and at most `upper`.
#[derive(Clone)]
struct Range {
    /// The table's name on the source.
    name: TableName,
    table: Arc<Table>,
    is_loose: bool,
    /// The number of rows in each range, if the table is split.
    rows: Option<u64>,
    lower: Option<String>,
    upper: Option<String>,
}

impl Range {
    fn column(&self) -> &Column {
        &self.table.columns[self.table.key[0]]
    }

    fn condition(&self) -> String {
        let mut condition = "TRUE".to_owned();
        for (operator, bound) in [(">", &self.lower), ("<=", &self.upper)] {
            if let Some(bound) = bound {
                condition += &format!(" AND {} {operator} {bound}", quoted(&self.column().name));
            }
        }
        condition
    }
}

/// State shared by the connections that copy ranges.
struct Work {
    /// The rest of each table.
    queue: tokio::sync::Mutex<VecDeque<Range>>,
    saved_at: parking_lot::Mutex<Instant>,
}

/// Copies what is missing of the tables, each given as the source lists it and as the copy has it.
pub async fn copy(job: &Job, mut conns: Vec<Conn>, mut tables: Vec<(Object, Arc<Table>)>) -> Result<()> {
    // The progress of a child outlives an interruption only if its parents are complete.
    tables.sort_by_key(|(object, table)| (table.depth, std::cmp::Reverse(object.size_bytes)));
    let copied = job.copied_tables();
    let mut queue = VecDeque::new();
    {
        let mut report = job.report.lock();
        report.total_tables = tables.len() as u64;
        report.total_rows = tables.iter().map(|(object, _)| object.rows).sum();
        report.copied_tables = tables.iter().filter(|(_, table)| copied.is_complete(table)).count() as u64;
        report.copied_rows =
            tables.iter().filter_map(|(_, table)| copied.get(table)).map(|done| done.rows).sum();
    }
    tables.retain(|(_, table)| !copied.is_complete(table));
    for (object, table) in tables {
        let lower = copied.get(&table).and_then(|progress| progress.boundary.clone());
        let is_loose = job.source.flavor != Flavor::Rutile && !object.engine.eq_ignore_ascii_case("InnoDB");
        let mut rest = Range { name: object.name, table, is_loose, rows: None, lower, upper: None };
        let given_rows = job.definition.settings.copy_range_rows;
        if rest.lower.is_some() {
            delete(job, &rest).await?;
        }
        let is_large = given_rows > 0 || object.size_bytes > SPLIT_BYTES;
        if rest.lower.is_some() || (is_large && can_split(&mut conns[0], &rest).await?) {
            let row_bytes = (object.size_bytes / object.rows.max(1)).clamp(16, RANGE_BYTES);
            rest.rows = Some(if given_rows > 0 { given_rows } else { RANGE_BYTES / row_bytes });
        }
        queue.push_back(rest);
    }
    let work =
        Work { queue: tokio::sync::Mutex::new(queue), saved_at: parking_lot::Mutex::new(Instant::now()) };
    let mut workers = Vec::new();
    for conn in conns {
        workers.push(run_worker(job, &work, conn));
    }
    try_join_all(workers).await?;
    // The workers' checkpoints may have overtaken each other.
    job.save().await
}

/// Deletes the rows of a range from the copy. They come from unfinished ranges, and from the binary log.
async fn delete(job: &Job, range: &Range) -> Result<()> {
    let mut conn = job.connect().await?;
    let table = range.table.name.quoted();
    let condition = range.condition();
    loop {
        conn.query_drop(format!("DELETE FROM {table} WHERE {condition} LIMIT {DELETED_ROWS_MAX}")).await?;
        if conn.affected_rows() < DELETED_ROWS_MAX {
            return Ok(());
        }
    }
}

/// Returns whether a table has a key whose first column both sides order alike.
async fn can_split(source: &mut Conn, range: &Range) -> Result<bool> {
    if range.table.key.is_empty() {
        return Ok(false);
    }
    let column = range.column();
    let query = format!(
        "SELECT data_type, collation_name FROM information_schema.columns \
         WHERE table_schema = {} AND table_name = {} AND column_name = {}",
        literal(&range.name.database),
        literal(&range.name.table),
        literal(&column.name)
    );
    let found: Vec<(String, Option<String>)> = source.query(query).await?;
    let [(data_type, collation)] = &found[..] else { return Ok(false) };
    let id =
        |name: &Option<String>| name.as_ref().map(|name| Collation::from_name(name).ok().map(Collation::id));
    let is_supported =
        NUMBER_TYPES.iter().chain(&TEXT_TYPES).chain(&BINARY_TYPES).any(|name| name == data_type);
    Ok(is_supported && *data_type == column.data_type && id(collation) == id(&column.collation))
}

async fn run_worker(job: &Job, work: &Work, mut source: Conn) -> Result<()> {
    source.query_drop("SAVEPOINT unlocked").await?;
    while let Some(range) = next_range(work, &mut source).await? {
        let rows = copy_range(job, &mut source, &range).await?;
        // This releases the table's metadata lock, which would keep its DDL waiting, and with that its users.
        source.query_drop("ROLLBACK TO unlocked").await?;
        if record(job, work, range, rows) {
            job.save().await?;
        }
    }
    job.save().await
}

/// Records a finished range. Returns whether a checkpoint is due.
fn record(job: &Job, work: &Work, range: Range, rows: u64) -> bool {
    let mut progress = job.progress.lock();
    let done = TableProgress { rows, boundary: range.upper, is_loose: range.is_loose };
    progress.state.tables.add_range(&range.table, range.lower, done);
    let is_complete = progress.state.tables.is_complete(&range.table);
    drop(progress);
    job.report.lock().copied_tables += u64::from(is_complete);
    let mut saved_at = work.saved_at.lock();
    let is_due = saved_at.elapsed() >= SAVE_INTERVAL;
    if is_due {
        *saved_at = Instant::now();
    }
    is_due
}

/// Takes the next range off the queue.
async fn next_range(work: &Work, source: &mut Conn) -> Result<Option<Range>> {
    let mut queue = work.queue.lock().await;
    let Some(mut range) = queue.pop_front() else { return Ok(None) };
    let Some(rows) = range.rows else { return Ok(Some(range)) };
    let column = quoted(&range.column().name);
    let table = range.name.quoted();
    let condition = range.condition();
    let query =
        format!("SELECT {column} FROM {table} WHERE {condition} ORDER BY {column} LIMIT {}, 1", rows - 1);
    let last: Option<Vec<u8>> = source.query_first(query).await.map_err(read_error)?;
    if let Some(value) = last {
        let data_type = range.column().data_type.as_str();
        let bound = if BINARY_TYPES.contains(&data_type) {
            format!("X'{}'", hex::encode(value))
        } else if NUMBER_TYPES.contains(&data_type) {
            String::from_utf8_lossy(&value).into_owned()
        } else {
            literal(&String::from_utf8_lossy(&value))
        };
        queue.push_front(Range { lower: Some(bound.clone()), ..range.clone() });
        range.upper = Some(bound);
    }
    Ok(Some(range))
}

/// Copies a range, and returns the number of its rows.
async fn copy_range(job: &Job, source: &mut Conn, range: &Range) -> Result<u64> {
    let mut copy = job.connect().await?;
    let name = &range.table.name;
    let mut columns: Vec<String> = range.table.columns.iter().map(|column| column.name.clone()).collect();
    let encodings = load::column_encodings(&mut copy, name, &mut columns).await?;
    let statement = load::statement(name, &columns, &encodings, "utf8mb4", false);
    // Outside of a transaction, the first range would be a bulk load, which needs the table to itself.
    if range.rows.is_some() {
        copy.query_drop("BEGIN").await?;
    }
    let query = format!(
        "SELECT {} FROM {} WHERE {}",
        range.table.select_list(),
        range.name.quoted(),
        range.condition()
    );
    let mut rows = source.query_iter(query).await.map_err(read_error)?;
    let mut load = TableLoad::begin(copy, statement, name.clone(), columns, encodings, false);
    load.deferred.push(b"COMMIT".to_vec());
    let mut reported = 0;
    while let Some(row) = rows.next().await.map_err(read_error)? {
        append_line(row, &load.encodings, &mut load.lines);
        load.rows += 1;
        if load.lines.len() >= CHUNK_BYTES {
            job.report.lock().copied_rows += load.rows - std::mem::replace(&mut reported, load.rows);
            if !load.send().await {
                break;
            }
        }
    }
    let read = load.rows;
    let (stored, warnings) = load.finish().await?;
    if stored != read {
        return Err(Error::Import(format!("{name}: {read} rows were read, but {stored} were stored")));
    }
    for warning in warnings {
        job.host.note(format!("warning: {warning}"));
    }
    job.report.lock().copied_rows += read - reported;
    Ok(read)
}

fn append_line(row: Row, encodings: &[ColumnEncoding], line: &mut Vec<u8>) {
    for (value, encoding) in row.unwrap().into_iter().zip(encodings) {
        match value {
            Value::Bytes(bytes) => encode_value(&bytes, *encoding, line),
            _ => line.extend_from_slice(b"\\N"),
        }
        line.push(b'\t');
    }
    line.pop();
    line.push(b'\n');
}
