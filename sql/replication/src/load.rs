//! Loads rows of the source into the copy, with one SELECT and one LOAD DATA statement.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Value};
use parking_lot::Mutex;
use rutile_schema::model::replica::ReplicaReport;
use rutile_transfer::encoding::{ColumnEncoding, encode_value};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{self, CHUNK_BYTES, TableLoad, TableName};
use tokio::time::Instant;

use crate::schema::Table;
use crate::source::{is_changed_object, read_error};
use crate::values::RowReader;

/// The largest number of rows that are read before they are counted.
const STEP_ROWS_MAX: u64 = 1000;
/// The number of times per second that the rows are counted under a rate limit.
const STEPS_PER_SECOND: u64 = 20;

/// The rows of a table that meet a condition.
pub struct Selection<'a> {
    /// The table's name on the source.
    pub source_name: &'a TableName,
    /// The table of the copy.
    pub table: &'a Table,
    pub condition: &'a str,
}

/// The result of [`copy_rows`].
pub enum Outcome {
    Copied {
        rows: u64,
        warnings: Vec<String>,
    },
    /// The table has been altered or dropped on the source since the snapshot. Nothing was read.
    Changed(Error),
}

/// Counts the rows that any number of connections copy, and limits their rate.
#[derive(Default)]
pub struct Meter {
    report: Arc<Mutex<ReplicaReport>>,
    rows_per_s_max: Option<u64>,
    /// The time by which the rows counted so far may have been read.
    due_at: Mutex<Option<Instant>>,
}

impl Meter {
    /// Creates a meter that adds to the `copied_rows` of a report. A limit of 0 is none.
    pub fn new(report: Arc<Mutex<ReplicaReport>>, rows_per_s_max: Option<u64>) -> Meter {
        Meter { report, rows_per_s_max: rows_per_s_max.filter(|rate| *rate > 0), due_at: Mutex::default() }
    }

    /// Returns the rate limit, if there is one.
    pub fn rows_per_s_max(&self) -> Option<u64> {
        self.rows_per_s_max
    }

    fn step_rows(&self) -> u64 {
        self.rows_per_s_max.map_or(STEP_ROWS_MAX, |rate| (rate / STEPS_PER_SECOND).clamp(1, STEP_ROWS_MAX))
    }

    /// Returns the time until which a connection must wait that has read `rows` at `now`. Time in which
    /// nothing was read does not allow a burst.
    fn reserve(&self, rows: u64, now: Instant) -> Option<Instant> {
        let duration = Duration::from_secs_f64(rows as f64 / self.rows_per_s_max? as f64);
        let mut due_at = self.due_at.lock();
        *due_at = Some(due_at.map_or(now + duration, |earlier| (earlier + duration).max(now)));
        *due_at
    }

    async fn count(&self, rows: u64) {
        if let Some(due_at) = self.reserve(rows, Instant::now()) {
            tokio::time::sleep_until(due_at).await;
        }
        self.report.lock().copied_rows += rows;
    }
}

/// Copies rows, and commits the transaction of `copy` if it has one. Without one, the server may run a bulk
/// load, and may keep some of the rows after a failure. The load ends only after `turn`.
pub async fn copy_rows(
    source: &mut Conn,
    mut copy: Conn,
    selection: Selection<'_>,
    reader: &RowReader,
    meter: &Meter,
    turn: impl Future<Output = ()>,
) -> Result<Outcome> {
    let Selection { source_name, table, condition } = selection;
    let name = &table.name;
    let columns: Vec<String> = table.columns.iter().map(|column| column.name.clone()).collect();
    let encodings = reader.encodings(&mut copy).await?;
    let statement = load::statement(name, &columns, &encodings, "utf8mb4", false);
    let query = format!("SELECT {} FROM {} WHERE {condition}", reader.select_list(), source_name.quoted());
    let mut rows = match source.query_iter(query).await {
        Ok(rows) => rows,
        Err(error) => return failed_read(error),
    };
    // Once the source has sent a row, its metadata lock keeps the table as it is.
    let mut next = match rows.next().await {
        Ok(first) => first,
        Err(error) => return failed_read(error),
    };
    let mut load = TableLoad::begin(copy, statement, name.clone(), columns, encodings, false);
    load.deferred.push(b"COMMIT".to_vec());
    let step_rows = meter.step_rows();
    while let Some(row) = next {
        let values = reader.convert(row).map_err(|refusal| Error::Import(format!("{name}: {refusal}")))?;
        append_line(values, &load.encodings, &mut load.lines);
        load.rows += 1;
        let ends_step = load.rows.is_multiple_of(step_rows);
        // A slow load would time out if it waited for a whole chunk.
        let is_due = load.lines.len() >= CHUNK_BYTES || (ends_step && meter.rows_per_s_max.is_some());
        if is_due && !load.send().await {
            break;
        }
        if ends_step {
            meter.count(step_rows).await;
        }
        next = rows.next().await.map_err(read_error)?;
    }
    let read = load.rows;
    if load.send().await {
        turn.await;
    }
    let (stored, warnings) = load.finish().await?;
    if stored != read {
        return Err(Error::Import(format!("{name}: {read} rows were read, but {stored} were stored")));
    }
    meter.count(read % step_rows).await;
    Ok(Outcome::Copied { rows: read, warnings })
}

fn failed_read(error: mysql_async::Error) -> Result<Outcome> {
    if is_changed_object(&error) { Ok(Outcome::Changed(read_error(error))) } else { Err(error.into()) }
}

fn append_line(values: Vec<Value>, encodings: &[ColumnEncoding], line: &mut Vec<u8>) {
    for (value, encoding) in values.into_iter().zip(encodings) {
        match value {
            Value::Bytes(bytes) => encode_value(&bytes, *encoding, line),
            _ => line.extend_from_slice(b"\\N"),
        }
        line.push(b'\t');
    }
    line.pop();
    line.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_limit_and_idle_time_is_not_saved() {
        let meter = Meter::new(Arc::default(), Some(100));
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let due = [0, 0, 60, 60].map(|seconds| meter.reserve(100, at(seconds)));
        assert_eq!(due, [1, 2, 60, 61].map(|seconds| Some(at(seconds))));
        assert_eq!(Meter::new(Arc::default(), Some(0)).reserve(100, start), None);
    }
}
