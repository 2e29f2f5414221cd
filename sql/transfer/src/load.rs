//! Streams one table's rows to the server through a running LOAD DATA LOCAL statement.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use parking_lot::Mutex;
use rutile_parser::ast::quote_name as quoted;
use rutile_spatial::GeometryType;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use crate::encoding::ColumnEncoding;
use crate::error::{Error, Result};
use crate::file::SourceLocation;
use crate::remote::{RemoteServer, client_error};

/// Size of the chunks that are sent to the server.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of chunks queued for the server.
const QUEUED_CHUNKS_MAX: usize = 4;
/// Maximum number of warnings shown per table.
const WARNINGS_MAX: usize = 5;
const ER_DUP_ENTRY: u16 = 1062;

/// A database-qualified table name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TableName {
    pub database: String,
    pub table: String,
}

impl std::fmt::Display for TableName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.database, self.table)
    }
}

impl TableName {
    /// Returns the quoted name for use in SQL.
    pub fn quoted(&self) -> String {
        format!("{}.{}", quoted(&self.database), quoted(&self.table))
    }
}

/// Session variables that affect how values are interpreted.
const SETTINGS: [&str; 4] = ["sql_mode", "time_zone", "foreign_key_checks", "unique_checks"];

/// Opens a connection with the same session settings as `control`. Also returns the client character set of
/// `control`.
///
/// # Errors
///
/// Fails if the settings cannot be read or applied, or the connection fails.
pub async fn connect_like(
    control: &mut Conn,
    server: &RemoteServer,
    database: &str,
) -> Result<(Conn, String)> {
    let select_list =
        SETTINGS.iter().map(|name| format!("CAST(@@{name} AS CHAR)")).collect::<Vec<_>>().join(", ");
    let row: Option<Row> = control
        .query_first(format!("SELECT {select_list}, @@character_set_client"))
        .await
        .map_err(|error| client_error(&error))?;
    let texts: Vec<String> = row.map_or_else(Vec::new, |row| {
        (0..row.len())
            .map(|index| row.get::<Option<String>, _>(index).flatten().unwrap_or_default())
            .collect()
    });
    let mut conn = server.connect(database).await?;
    for (name, value) in SETTINGS.iter().zip(&texts) {
        let value = match value.parse::<u8>() {
            Ok(number) => number.to_string(),
            Err(_) => format!("'{value}'"),
        };
        conn.query_drop(format!("SET {name} = {value}")).await.map_err(|error| client_error(&error))?;
    }
    let charset = texts.last().filter(|name| !name.is_empty()).cloned();
    Ok((conn, charset.unwrap_or_else(|| "utf8mb4".to_owned())))
}

/// Keeps a session's writes from firing triggers. Imported rows already include the effects of triggers.
pub const TRIGGERS_OFF: &str = "SET rutile_triggers = OFF";

/// Keeps the connection's writes from firing the triggers of a table.
///
/// # Errors
///
/// Fails if the table has triggers and the account may not turn them off.
pub async fn disable_triggers(conn: &mut Conn, name: &TableName) -> Result<()> {
    let Err(error) = conn.query_drop(TRIGGERS_OFF).await else { return Ok(()) };
    let query =
        "SELECT 1 FROM information_schema.triggers WHERE event_object_schema = ? AND event_object_table = ?";
    let trigger: Option<Row> = conn.exec_first(query, (&name.database, &name.table)).await?;
    match trigger {
        Some(_) => {
            Err(Error::Import(format!("cannot turn off the triggers of {name}: {}", client_error(&error))))
        }
        None => Ok(()),
    }
}

/// Returns the encoding of each column. An empty `columns` is filled with all columns of the table.
///
/// # Errors
///
/// Fails if the table or a column does not exist.
pub async fn column_encodings(
    conn: &mut Conn,
    name: &TableName,
    columns: &mut Vec<String>,
) -> Result<Vec<ColumnEncoding>> {
    let query = "SELECT column_name, data_type FROM information_schema.columns WHERE table_schema = ? AND \
                 table_name = ? ORDER BY ordinal_position";
    let table_columns: Vec<(String, String)> =
        conn.exec(query, (&name.database, &name.table)).await.map_err(|error| client_error(&error))?;
    if table_columns.is_empty() {
        return Err(Error::Import(format!("there is no table {name}")));
    }
    if columns.is_empty() {
        columns.extend(table_columns.iter().map(|(column, _)| column.clone()));
    }
    let encoding = |column: &String| {
        let definition = table_columns.iter().find(|(other, _)| other.eq_ignore_ascii_case(column));
        let Some((_, ty)) = definition else {
            return Err(Error::Import(format!("table {name} has no column {column}")));
        };
        Ok(match ty.to_ascii_lowercase().as_str() {
            "bit" => ColumnEncoding::Bits,
            "json" => ColumnEncoding::Json,
            ty if ty.ends_with("blob") || ty.ends_with("binary") || ty == "vector" || is_geometry(ty) => {
                ColumnEncoding::Bytes
            }
            _ => ColumnEncoding::Text,
        })
    };
    columns.iter().map(encoding).collect()
}

/// Returns whether a `DATA_TYPE` of `information_schema` is a spatial type.
fn is_geometry(data_type: &str) -> bool {
    data_type == "geometry"
        || GeometryType::ALL.iter().any(|subtype| data_type.eq_ignore_ascii_case(subtype.name()))
}

/// Builds the LOAD DATA statement for lines in the format that the `encoding` module writes.
pub fn statement(
    name: &TableName,
    columns: &[String],
    encodings: &[ColumnEncoding],
    charset: &str,
    replaces: bool,
) -> String {
    let mut fields = Vec::new();
    let mut set = Vec::new();
    for (index, (column, encoding)) in columns.iter().zip(encodings).enumerate() {
        match encoding {
            // JSON must be loaded as text, even if the other fields are binary.
            ColumnEncoding::Json if charset == "binary" => {
                fields.push(format!("@v{index}"));
                set.push(format!("{} = CONVERT(@v{index} USING utf8mb4)", quoted(column)));
            }
            ColumnEncoding::TypedJson => {
                fields.push(format!("@v{index}"));
                set.push(format!("{} = RUTILE_FROM_TYPED_JSON(@v{index})", quoted(column)));
            }
            ColumnEncoding::Text | ColumnEncoding::Json => fields.push(quoted(column)),
            ColumnEncoding::Bytes | ColumnEncoding::Bits => {
                fields.push(format!("@v{index}"));
                set.push(format!("{} = UNHEX(@v{index})", quoted(column)));
            }
        }
    }
    let set = if set.is_empty() { String::new() } else { format!(" SET {}", set.join(", ")) };
    format!(
        "LOAD DATA LOCAL INFILE 'rows' {}INTO TABLE {} CHARACTER SET {charset} ({}){set}",
        if replaces { "REPLACE " } else { "" },
        name.quoted(),
        fields.join(", ")
    )
}

/// Loads whose input has been read completely. They finish in the background while other tables are read.
#[derive(Default)]
pub struct PendingLoads(JoinSet<Result<()>>);

impl PendingLoads {
    /// Adds a load.
    pub fn add(&mut self, completion: impl Future<Output = Result<()>> + Send + 'static) {
        self.0.spawn(completion);
    }

    /// Waits until at most `remaining` loads are still running.
    ///
    /// # Errors
    ///
    /// Returns the error of the first load that failed.
    pub async fn wait_until(&mut self, remaining: usize) -> Result<()> {
        while self.0.len() > remaining
            && let Some(result) = self.0.join_next().await
        {
            result.map_err(|error| Error::Import(error.to_string()))??;
        }
        Ok(())
    }
}

/// The result of a finished LOAD DATA statement.
struct LoadOutcome {
    conn: Conn,
    rows: u64,
    warnings: Vec<String>,
}

/// Maps row numbers to source locations. Each entry holds the first row that comes from its location.
type RowLocations = Arc<Mutex<Vec<(u64, SourceLocation)>>>;

/// A running load of one table.
pub struct TableLoad {
    pub name: TableName,
    pub columns: Vec<String>,
    pub encodings: Vec<ColumnEncoding>,
    /// Encoded lines that have not been sent yet.
    pub lines: Vec<u8>,
    pub rows: u64,
    locations: RowLocations,
    sender: mpsc::Sender<Bytes>,
    running: JoinHandle<Result<LoadOutcome>>,
    /// Statements to run after the load.
    pub deferred: Vec<Vec<u8>>,
}

impl TableLoad {
    /// Starts a LOAD DATA LOCAL statement. If `strict` is set, any invalid value fails the whole load.
    pub fn begin(
        mut conn: Conn,
        statement: String,
        name: TableName,
        columns: Vec<String>,
        encodings: Vec<ColumnEncoding>,
        strict: bool,
    ) -> TableLoad {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let locations = RowLocations::default();
        let table_name = name.clone();
        let task_locations = Arc::clone(&locations);
        let running = tokio::spawn(async move {
            conn.set_infile_handler(async move {
                let chunks =
                    futures::stream::unfold(receiver, |mut receiver: mpsc::Receiver<Bytes>| async move {
                        receiver.recv().await.map(|chunk| (Ok(chunk), receiver))
                    });
                Ok(chunks.boxed())
            });
            conn.query_drop(statement).await.map_err(|error| match client_error(&error) {
                Error::Import(message) => Error::Import(format!(
                    "{table_name}: {}",
                    with_location(&message, &task_locations.lock())
                )),
                other => other,
            })?;
            let rows = conn.affected_rows();
            let warnings = check_warnings(&mut conn, &table_name, &task_locations).await?;
            if strict {
                if let Some(first) = warnings.first() {
                    let hint =
                        "no rows were imported into this table; use --lenient to convert invalid values";
                    return Err(Error::Import(format!("{first}; {hint}")));
                }
                conn.query_drop("COMMIT").await.map_err(|error| client_error(&error))?;
            }
            Ok(LoadOutcome { conn, rows, warnings })
        });
        TableLoad {
            name,
            columns,
            encodings,
            lines: Vec::new(),
            rows: 0,
            locations,
            sender,
            running,
            deferred: Vec::new(),
        }
    }

    /// Records the source location of the next row.
    pub fn mark(&self, location: SourceLocation) {
        self.locations.lock().push((self.rows + 1, location));
    }

    /// Sends the buffered lines. Returns false if the server has stopped reading, in which case
    /// [`TableLoad::finish`] returns the error.
    pub async fn send(&mut self) -> bool {
        if self.lines.is_empty() {
            return true;
        }
        let lines = std::mem::replace(&mut self.lines, Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 8));
        self.sender.send(lines.into()).await.is_ok()
    }

    /// Ends the input and waits for the load to complete. Returns the row count and the server's warnings.
    ///
    /// # Errors
    ///
    /// Fails if the server rejected or skipped rows, or a deferred statement failed.
    pub async fn finish(mut self) -> Result<(u64, Vec<String>)> {
        self.send().await;
        drop(self.sender);
        let result = self.running.await.map_err(|error| Error::Import(format!("{}: {error}", self.name)))?;
        let LoadOutcome { mut conn, mut rows, warnings } = result?;
        for statement in self.deferred {
            conn.query_drop(&statement[..]).await.map_err(|error| client_error(&error))?;
            rows += conn.affected_rows();
        }
        let _ = conn.disconnect().await;
        Ok((rows, warnings))
    }
}

/// Returns the load's warnings, or an error if the server skipped rows.
async fn check_warnings(conn: &mut Conn, name: &TableName, locations: &RowLocations) -> Result<Vec<String>> {
    let info = conn.info().into_owned();
    let number = |label: &str| {
        let (_, rest) = info.split_once(label)?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    let skipped = number("Skipped:").unwrap_or(0);
    let count = number("Warnings:").unwrap_or(0);
    if count == 0 && skipped == 0 {
        return Ok(Vec::new());
    }
    let mut warnings: Vec<(String, u16, String)> =
        conn.query("SHOW WARNINGS").await.map_err(|error| client_error(&error))?;
    // A duplicate is the likeliest reason for a skipped row.
    warnings.sort_by_key(|(_, code, _)| *code != ER_DUP_ENTRY);
    let locations = locations.lock();
    let mut texts: Vec<String> = warnings
        .iter()
        .map(|(_, _, message)| with_location(message, &locations))
        .take(WARNINGS_MAX)
        .collect();
    if skipped > 0 {
        let first = texts.first().map_or("", String::as_str);
        return Err(Error::Import(format!("{name}: {skipped} rows cannot be stored: {first}")));
    }
    texts.iter_mut().for_each(|text| *text = format!("{name}: {text}"));
    if count > WARNINGS_MAX as u64 {
        texts.push(format!("{name}: and {} more warnings", count - WARNINGS_MAX as u64));
    }
    Ok(texts)
}

/// Appends the source location to a message that ends in `at row N`.
fn with_location(message: &str, locations: &[(u64, SourceLocation)]) -> String {
    let row = message.rsplit_once("at row ").and_then(|(_, row)| row.trim().parse::<u64>().ok());
    let location = row.and_then(|row| locations.iter().rfind(|(first, _)| *first <= row));
    match location {
        Some((first, location)) if row.is_some() => {
            format!("{message} (row {} of the statement at {location})", row.unwrap_or(*first) + 1 - first)
        }
        _ => message.to_owned(),
    }
}
