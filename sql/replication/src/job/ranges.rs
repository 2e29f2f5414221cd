//! Copies the rows of a snapshot, on all of its connections at once.
//!
//! A small table is one LOAD DATA statement, which the server can run as a bulk load. A large one is split by
//! the first column of its key. In the initial copy it is *unpublished*, which makes each range a bulk load and
//! hides the table from everything but the job. If the server declines, and in a recopy, each range is a
//! transaction.
//!
//! Bulk loads are read and sorted in parallel, but end in key order. RocksDB would otherwise merge files of distant
//! ranges, and all later files that fall between them would have to be compacted too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;
use rutile_types::Collation;
use tokio::sync::watch;

use super::context::Job;
use super::progress::TableProgress;
use crate::binlog::statement::Changed;
use crate::definitions::Object;
use crate::load::{Meter, Outcome, Selection, copy_rows};
use crate::schema::{Column, Schema, Table};
use crate::source::{Flavor, is_changed_object, read_error};
use crate::values::RowReader;

/// Size from which a table is split.
const SPLIT_BYTES: u64 = 256 << 20;
/// Size of a range that is a transaction.
const RANGE_BYTES: u64 = 16 << 20;
/// Size of a range that is a bulk load. Each writes a file into every region of a secondary index, so smaller
/// ranges need more compactions, while larger ones lose more work in a crash.
const BULK_RANGE_BYTES: u64 = 512 << 20;
/// Longest time for which a bulk load waits for the one before it. The order only saves work.
const TURN_TIMEOUT: Duration = Duration::from_secs(600);
/// Lets the copy wait for such a load.
const WAITING_LOAD_SETUP: &str = "SET net_read_timeout = 3600";
/// Size of a range while the log waits for it.
const SLICED_RANGE_BYTES: u64 = 1 << 20;
/// Pause after a copy that has had to leave out a table, in case the log does not explain that.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Lets the source wait for a reader that keeps to a rate limit.
const SLOW_READER_SETUP: &str = "SET net_write_timeout = 3600";
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const DELETED_ROWS_MAX: u64 = 10_000;
const ER_DUP_ENTRY: u16 = 1062;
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
    /// Whether the table would keep its progress if the copy ended before this range.
    is_resumable: bool,
    /// The number of rows in each range, if the table is split.
    rows: Option<u64>,
    lower: Option<String>,
    upper: Option<String>,
    is_unpublished: bool,
    /// A channel that closes when the bulk load of the range before this one has ended.
    previous: Option<watch::Receiver<()>>,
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

    /// Ends the range after about `rows` of the rows that a connection sees. Returns the rest, unless the
    /// range has fewer.
    async fn split_off(&mut self, conn: &mut Conn, rows: u64) -> mysql_async::Result<Option<Range>> {
        let column = quoted(&self.column().name);
        let table = self.name.quoted();
        let condition = self.condition();
        let query =
            format!("SELECT {column} FROM {table} WHERE {condition} ORDER BY {column} LIMIT {}, 1", rows - 1);
        let Some(value) = conn.query_first::<Vec<u8>, _>(query).await? else { return Ok(None) };
        let data_type = self.column().data_type.as_str();
        let bound = if BINARY_TYPES.contains(&data_type) {
            format!("X'{}'", hex::encode(value))
        } else if NUMBER_TYPES.contains(&data_type) {
            String::from_utf8_lossy(&value).into_owned()
        } else {
            literal(&String::from_utf8_lossy(&value))
        };
        let rest = Range { lower: Some(bound.clone()), ..self.clone() };
        self.upper = Some(bound);
        Ok(Some(rest))
    }
}

/// State shared by the connections that copy ranges.
struct Work {
    /// The rest of each table.
    queue: tokio::sync::Mutex<VecDeque<Range>>,
    saved_at: parking_lot::Mutex<Instant>,
    meter: Meter,
    /// The time from which no range is begun that could be copied later.
    deadline: Option<Instant>,
    /// The reason why a table has been left out, if one has.
    omission: parking_lot::Mutex<Option<Error>>,
}

/// Copies what is missing of the tables, each given as the source lists it and as the copy has it. A table
/// that is altered on the source meanwhile stays incomplete.
///
/// With a `slice_time`, it copies for about that long, as far as the progress can be kept while the log is
/// applied.
pub async fn copy(
    job: &Job,
    mut conns: Vec<Conn>,
    schema: &Schema,
    mut tables: Vec<(Object, Arc<Table>)>,
    mut slice_time: Option<Duration>,
) -> Result<()> {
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
    let repeats_cascades = !job.source.logs_cascades();
    if slice_time.is_some() && repeats_cascades {
        let ready = without_incomplete_parents(schema, &tables);
        // Tables that cascade from each other can only be copied together.
        if ready.is_empty() {
            slice_time = None;
        } else {
            tables = ready;
        }
    }
    let meter = Meter::new(Arc::clone(&job.report), job.definition.settings.copy_rows_per_s);
    for (object, table) in tables {
        let lower = copied.get(&table).and_then(|progress| progress.boundary.clone());
        let is_loose = job.source.flavor != Flavor::Rutile && !object.engine.eq_ignore_ascii_case("InnoDB");
        let needs_all_rows = repeats_cascades && (table.cascades_to_itself || table.has_moving_rows());
        let is_resumable = !is_loose && !needs_all_rows;
        let mut rest = Range {
            name: object.name,
            table,
            is_loose,
            is_resumable,
            rows: None,
            lower,
            upper: None,
            is_unpublished: false,
            previous: None,
        };
        let given_rows = job.definition.settings.copy_range_rows;
        if rest.lower.is_some() {
            delete(job, &rest).await?;
        }
        let is_large = given_rows > 0 || slice_time.is_some() || object.size_bytes > SPLIT_BYTES;
        if rest.lower.is_some() || (is_large && can_split(&mut conns[0], &rest).await?) {
            rest.is_unpublished = !job.is_copied() && unpublish(job, &rest.table).await?;
            let row_bytes = (object.size_bytes / object.rows.max(1)).max(16);
            let rows = if given_rows > 0 {
                given_rows
            } else if slice_time.is_some() {
                let rows_per_s = meter.rows_per_s_max().map_or(u64::MAX, |rate| rate / conns.len() as u64);
                (SLICED_RANGE_BYTES / row_bytes).min(rows_per_s)
            } else if rest.is_unpublished {
                BULK_RANGE_BYTES / row_bytes
            } else {
                RANGE_BYTES / row_bytes
            };
            rest.rows = Some(rows.max(1));
        }
        queue.push_back(rest);
    }
    let work = Work {
        queue: tokio::sync::Mutex::new(queue),
        saved_at: parking_lot::Mutex::new(Instant::now()),
        meter,
        deadline: slice_time.map(|time| Instant::now() + time),
        omission: parking_lot::Mutex::default(),
    };
    let mut workers = Vec::new();
    for conn in conns {
        workers.push(run_worker(job, &work, conn));
    }
    try_join_all(workers).await?;
    // The workers' checkpoints may have overtaken each other.
    job.save().await?;
    if let Some(reason) = work.omission.into_inner() {
        job.report.lock().error = Some(reason.to_string());
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Returns the tables that do not cascade from another one among them.
fn without_incomplete_parents(schema: &Schema, tables: &[(Object, Arc<Table>)]) -> Vec<(Object, Arc<Table>)> {
    let waits = |child: &Table| {
        let keys = child.foreign_keys.iter().filter(|key| key.cascades());
        let mut parents = keys.filter_map(|key| schema.get(&key.parent));
        parents.any(|parent| {
            parent.name != child.name && tables.iter().any(|(_, table)| table.name == parent.name)
        })
    };
    tables.iter().filter(|(_, table)| !waits(table)).cloned().collect()
}

/// Hides an empty table, so that its ranges are bulk loads. Returns whether the table is unpublished.
async fn unpublish(job: &Job, table: &Table) -> Result<bool> {
    let mut conn = job.connect().await?;
    conn.query_drop(format!("ADMIN UNPUBLISH REPLICA TABLE {}", table.name.quoted())).await?;
    Ok(conn.affected_rows() > 0)
}

/// Publishes those tables of a complete copy that are unpublished.
///
/// The server checks their unique keys. A table that fails is void, because one of its rows lacks an index
/// entry.
pub async fn publish(job: &Job, schema: &Schema) -> Result<()> {
    let mut conn = job.connect().await?;
    for table in schema.tables() {
        match conn.query_drop(format!("ADMIN PUBLISH REPLICA TABLE {}", table.name.quoted())).await {
            Err(mysql_async::Error::Server(error)) if error.code == ER_DUP_ENTRY => {
                job.targets(&[Changed::Table(table.name.clone())]).await?;
                return Err(Error::Import(format!(
                    "{}: {}. Change one of the rows on the source, and start the job again",
                    table.name, error.message
                )));
            }
            result => result?,
        }
    }
    Ok(())
}

/// Deletes the rows of a range from the copy. They come from later ranges, and from the binary log.
async fn delete(job: &Job, range: &Range) -> Result<()> {
    let mut conn = job.connect().await?;
    let mut rest = Some(Range { name: range.table.name.clone(), ..range.clone() });
    while let Some(mut part) = rest {
        rest = part.split_off(&mut conn, DELETED_ROWS_MAX).await?;
        conn.query_drop(format!("DELETE FROM {} WHERE {}", part.name.quoted(), part.condition())).await?;
    }
    Ok(())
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
    if work.meter.rows_per_s_max().is_some() {
        source.query_drop(SLOW_READER_SETUP).await?;
    }
    source.query_drop("SAVEPOINT unlocked").await?;
    loop {
        let (turn, end) = watch::channel(());
        let Some(range) = next_range(work, &mut source, end).await? else { break };
        let outcome = copy_range(job, work, &mut source, &range).await?;
        drop(turn);
        // This releases the table's metadata lock, which would keep its DDL waiting, and with that its users.
        source.query_drop("ROLLBACK TO unlocked").await?;
        match outcome {
            Outcome::Copied { rows, warnings } => {
                for warning in warnings {
                    job.host.note(format!("warning: {warning}"));
                }
                if record(job, work, range, rows) {
                    job.save().await?;
                }
            }
            Outcome::Changed(reason) => {
                work.queue.lock().await.retain(|rest| rest.name != range.name);
                *work.omission.lock() = Some(reason);
            }
        }
    }
    // The other workers may be busy for long.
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

/// Takes the next range off the queue. The caller closes `end` when it has copied the range.
async fn next_range(work: &Work, source: &mut Conn, end: watch::Receiver<()>) -> Result<Option<Range>> {
    let mut queue = work.queue.lock().await;
    if work.deadline.is_some_and(|deadline| Instant::now() > deadline) {
        queue.retain(|rest| !rest.is_resumable && rest.lower.is_some());
    }
    let Some(mut range) = queue.pop_front() else { return Ok(None) };
    let Some(rows) = range.rows else { return Ok(Some(range)) };
    let rest = match range.split_off(source, rows).await {
        // The query for the rows will report it.
        Err(error) if is_changed_object(&error) => None,
        result => result.map_err(read_error)?,
    };
    if let Some(rest) = rest {
        queue.push_front(Range { previous: rest.is_unpublished.then_some(end), ..rest });
    }
    Ok(Some(range))
}

async fn copy_range(job: &Job, work: &Work, source: &mut Conn, range: &Range) -> Result<Outcome> {
    let mut copy = job.connect().await?;
    // Outside of a transaction, the first range of a published table would be a bulk load that replaces it.
    if range.rows.is_some() {
        copy.query_drop("BEGIN").await?;
    }
    if range.previous.is_some() {
        copy.query_drop(WAITING_LOAD_SETUP).await?;
    }
    let turn = async {
        if let Some(mut previous) = range.previous.clone() {
            let _ = tokio::time::timeout(TURN_TIMEOUT, previous.changed()).await;
        }
    };
    let selection =
        Selection { source_name: &range.name, table: &range.table, condition: &range.condition() };
    let reader = RowReader::new(Arc::clone(&range.table), &job.source, &job.scope);
    copy_rows(source, copy, selection, &reader, &work.meter, turn).await
}
