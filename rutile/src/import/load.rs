//! One table's rows on their way into a server: a LOAD DATA LOCAL that is fed while it runs.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use super::text::Place;
use super::values::Form;
use crate::error::{Error, Result};
use crate::remote::{Server, quoted, refused};

/// Bytes that are sent together.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Chunks that wait for the server.
const CHUNKS_AHEAD: usize = 4;
/// Warnings of a table that are shown.
const WARNINGS_SHOWN: usize = 5;

/// A table with its database.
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
    /// As it stands in statements.
    pub fn quoted(&self) -> String {
        format!("{}.{}", quoted(&self.database), quoted(&self.table))
    }
}

/// What of a session decides how values are read.
const SETTINGS: [&str; 4] = ["sql_mode", "time_zone", "foreign_key_checks", "unique_checks"];

/// A connection with the settings of another, and the character set in which that one sends texts.
pub async fn beside(control: &mut Conn, server: &Server, database: &str) -> Result<(Conn, String)> {
    let asked = SETTINGS.iter().map(|name| format!("CAST(@@{name} AS CHAR)")).collect::<Vec<_>>().join(", ");
    let row: Option<Row> = control
        .query_first(format!("SELECT {asked}, @@character_set_client"))
        .await
        .map_err(|error| refused(&error))?;
    let texts: Vec<String> = row.map_or_else(Vec::new, |row| {
        (0..row.len())
            .map(|place| row.get::<Option<String>, _>(place).flatten().unwrap_or_default())
            .collect()
    });
    let mut conn = server.connect(database).await?;
    for (name, value) in SETTINGS.iter().zip(&texts) {
        let value = match value.parse::<u8>() {
            Ok(number) => number.to_string(),
            Err(_) => format!("'{value}'"),
        };
        conn.query_drop(format!("SET {name} = {value}")).await.map_err(|error| refused(&error))?;
    }
    let charset = texts.last().filter(|name| !name.is_empty()).cloned();
    Ok((conn, charset.unwrap_or_else(|| "utf8mb4".to_owned())))
}

/// Columns that rows give values for, and how these are sent.
pub async fn forms_of(conn: &mut Conn, name: &TableName, columns: &mut Vec<String>) -> Result<Vec<Form>> {
    let query = "SELECT column_name, data_type FROM information_schema.columns WHERE table_schema = ? AND \
                 table_name = ? ORDER BY ordinal_position";
    let found: Vec<(String, String)> =
        conn.exec(query, (&name.database, &name.table)).await.map_err(|error| refused(&error))?;
    if found.is_empty() {
        return Err(Error::Import(format!("there is no table {name}")));
    }
    if columns.is_empty() {
        columns.extend(found.iter().map(|(column, _)| column.clone()));
    }
    let form = |column: &String| {
        let known = found.iter().find(|(known, _)| known.eq_ignore_ascii_case(column));
        let Some((_, ty)) = known else {
            return Err(Error::Import(format!("table {name} has no column {column}")));
        };
        Ok(match ty.to_ascii_lowercase().as_str() {
            "bit" => Form::Bits,
            "json" => Form::Document,
            ty if ty.ends_with("blob") || ty.ends_with("binary") || ty == "vector" => Form::Bytes,
            _ => Form::Text,
        })
    };
    columns.iter().map(form).collect()
}

/// LOAD DATA for such lines as [`super::values`] makes.
pub fn statement(
    name: &TableName,
    columns: &[String],
    forms: &[Form],
    charset: &str,
    replaces: bool,
) -> String {
    let (mut fields, mut set) = (Vec::new(), Vec::new());
    for (place, (column, form)) in columns.iter().zip(forms).enumerate() {
        match form {
            // Documents are text, whatever the other fields are.
            Form::Document if charset == "binary" => {
                fields.push(format!("@v{place}"));
                set.push(format!("{} = CONVERT(@v{place} USING utf8mb4)", quoted(column)));
            }
            Form::Text | Form::Document => fields.push(quoted(column)),
            Form::Bytes | Form::Bits => {
                fields.push(format!("@v{place}"));
                set.push(format!("{} = UNHEX(@v{place})", quoted(column)));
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

/// Tables whose rows have all been read: they come in while others are read.
#[derive(Default)]
pub struct Ending(JoinSet<Result<()>>);

impl Ending {
    /// Another one.
    pub fn add(&mut self, end: impl Future<Output = Result<()>> + Send + 'static) {
        self.0.spawn(end);
    }

    /// Waits until so few are still coming in.
    pub async fn settle(&mut self, left: usize) -> Result<()> {
        while self.0.len() > left
            && let Some(ended) = self.0.join_next().await
        {
            ended.map_err(|error| Error::Import(error.to_string()))??;
        }
        Ok(())
    }
}

/// What a load leaves.
struct Ended {
    conn: Conn,
    rows: u64,
    warnings: Vec<String>,
}

/// From which row of a table on lines come from which place.
type Places = Arc<Mutex<Vec<(u64, Place)>>>;

/// Rows that come in.
pub struct TableLoad {
    pub name: TableName,
    pub columns: Vec<String>,
    pub forms: Vec<Form>,
    /// Lines that are not sent yet.
    pub lines: Vec<u8>,
    pub rows: u64,
    places: Places,
    sender: mpsc::Sender<Bytes>,
    running: JoinHandle<Result<Ended>>,
    /// Statements to be run behind the rows.
    pub late: Vec<Vec<u8>>,
}

impl TableLoad {
    /// Begins to load a table by a LOAD DATA LOCAL. Strictly: wrong values are refused, with all rows.
    pub fn begin(
        mut conn: Conn,
        statement: String,
        name: TableName,
        columns: Vec<String>,
        forms: Vec<Form>,
        strictly: bool,
    ) -> TableLoad {
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let (places, known) = (Places::default(), name.clone());
        let of = Arc::clone(&places);
        let running = tokio::spawn(async move {
            conn.set_infile_handler(async move {
                let chunks =
                    futures::stream::unfold(receiver, |mut receiver: mpsc::Receiver<Bytes>| async move {
                        receiver.recv().await.map(|chunk| (Ok(chunk), receiver))
                    });
                Ok(chunks.boxed())
            });
            conn.query_drop(statement).await.map_err(|error| match refused(&error) {
                Error::Import(message) => {
                    Error::Import(format!("{known}: {}", with_place(&message, &of.lock())))
                }
                other => other,
            })?;
            let rows = conn.affected_rows();
            let warnings = judge(&mut conn, &known, &of).await?;
            if strictly {
                if let Some(first) = warnings.first() {
                    let hint = "no row of the table is in; --lenient stores what is nearest to wrong values";
                    return Err(Error::Import(format!("{first}; {hint}")));
                }
                conn.query_drop("COMMIT").await.map_err(|error| refused(&error))?;
            }
            Ok(Ended { conn, rows, warnings })
        });
        TableLoad {
            name,
            columns,
            forms,
            lines: Vec::new(),
            rows: 0,
            places,
            sender,
            running,
            late: Vec::new(),
        }
    }

    /// The next row is from here.
    pub fn mark(&self, place: Place) {
        self.places.lock().push((self.rows + 1, place));
    }

    /// Sends what there is. An error of the server comes with [`TableLoad::finish`].
    pub async fn send(&mut self) -> bool {
        if self.lines.is_empty() {
            return true;
        }
        let lines = std::mem::replace(&mut self.lines, Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 8));
        self.sender.send(lines.into()).await.is_ok()
    }

    /// No more rows come; waits until all are in. Answers how many these are, and with the server's warnings.
    pub async fn finish(mut self) -> Result<(u64, Vec<String>)> {
        self.send().await;
        drop(self.sender);
        let ended = self.running.await.map_err(|error| Error::Import(format!("{}: {error}", self.name)))?;
        let Ended { mut conn, mut rows, warnings } = ended?;
        for statement in self.late {
            conn.query_drop(&statement[..]).await.map_err(|error| refused(&error))?;
            rows += conn.affected_rows();
        }
        let _ = conn.disconnect().await;
        Ok((rows, warnings))
    }
}

/// Rows that the server has left out are an error, other warnings are to be shown.
async fn judge(conn: &mut Conn, name: &TableName, places: &Places) -> Result<Vec<String>> {
    let info = conn.info().into_owned();
    let number = |what: &str| {
        let (_, rest) = info.split_once(what)?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    let (skipped, count) = (number("Skipped:").unwrap_or(0), number("Warnings:").unwrap_or(0));
    if count == 0 && skipped == 0 {
        return Ok(Vec::new());
    }
    let found: Vec<(String, u16, String)> =
        conn.query("SHOW WARNINGS").await.map_err(|error| refused(&error))?;
    let places = places.lock();
    let mut texts: Vec<String> =
        found.iter().map(|(_, _, message)| with_place(message, &places)).take(WARNINGS_SHOWN).collect();
    if skipped > 0 {
        let first = texts.first().map_or("", String::as_str);
        return Err(Error::Import(format!("{name}: {skipped} rows cannot be stored: {first}")));
    }
    texts.iter_mut().for_each(|text| *text = format!("{name}: {text}"));
    if count > WARNINGS_SHOWN as u64 {
        texts.push(format!("{name}: and {} more warnings", count - WARNINGS_SHOWN as u64));
    }
    Ok(texts)
}

/// `… at row 5`, with where the row is from.
fn with_place(message: &str, places: &[(u64, Place)]) -> String {
    let row = message.rsplit_once("at row ").and_then(|(_, row)| row.trim().parse::<u64>().ok());
    let place = row.and_then(|row| places.iter().rfind(|(first, _)| *first <= row));
    match place {
        Some((first, place)) if row.is_some() => {
            format!("{message} (row {} of the statement at {place})", row.unwrap_or(*first) + 1 - first)
        }
        _ => message.to_owned(),
    }
}
