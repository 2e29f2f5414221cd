//! CSV import. The file is streamed unchanged, and the server parses the fields.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::encoding::ColumnEncoding;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::file::{self, SourceLocation};
use rutile_transfer::load::{CHUNK_BYTES, TableLoad, TableName, column_encodings, disable_triggers};
use rutile_transfer::progress::ImportProgress;
use rutile_transfer::remote::client_error;

use super::Import;
use crate::args::ImportArgs;

/// Loads a table from its files.
///
/// # Errors
///
/// Fails if a file cannot be read, the table cannot accept the rows or the server rejects them.
pub async fn load(import: &Import, name: TableName, files: &[PathBuf]) -> Result<()> {
    let args = &import.args;
    let mut conn = import.server.connect(&name.database).await?;
    // Read only the first line here. The file is reopened below.
    let (_, first) = open(&files[0], &ImportProgress::default())?;
    let mut columns = if args.header { header(&first, args) } else { Vec::new() };
    let encodings = begin(import, &mut conn, &name, &mut columns).await?;
    let statement = statement(&name, &columns, args, first.ends_with("\r\n"));
    let mut load = TableLoad::begin(conn, statement, name, columns, encodings, !args.lenient);
    for path in files {
        let (mut reader, first) = open(path, &import.progress)?;
        load.mark(SourceLocation { path: path.clone(), line: 1 + u64::from(args.header) });
        let skipped = if args.header { first.len() } else { 0 };
        load.lines.extend_from_slice(&first.as_bytes()[skipped..]);
        loop {
            let read = (&mut reader).take(CHUNK_BYTES as u64).read_to_end(&mut load.lines);
            let read = read.map_err(|error| Error::Import(format!("{}: {error}", path.display())))?;
            if read == 0 || !load.send().await {
                break;
            }
        }
        if !load.lines.is_empty() && !load.lines.ends_with(b"\n") {
            load.lines.push(b'\n');
        }
    }
    end(import, load).await
}

/// Checks that the table can accept rows with these columns, prepares the session and returns the column
/// encodings.
///
/// # Errors
///
/// Fails if the table or a column does not exist, or if the table is not empty and `--append` was not given.
pub async fn begin(
    import: &Import,
    conn: &mut Conn,
    name: &TableName,
    columns: &mut Vec<String>,
) -> Result<Vec<ColumnEncoding>> {
    disable_triggers(conn, name).await?;
    let encodings = column_encodings(conn, name, columns).await?;
    let is_empty = conn.query_first::<u8, _>(format!("SELECT 1 FROM {} LIMIT 1", name.quoted())).await;
    if is_empty.map_err(|error| client_error(&error))?.is_some() && !import.args.append {
        return Err(Error::Import(format!("table {name} is not empty; use --append to add rows")));
    }
    if !import.args.lenient {
        // Rounding notes must not count as invalid values. An append runs in a transaction, so that it can be
        // rolled back.
        conn.query_drop("SET sql_notes = OFF").await.map_err(|error| client_error(&error))?;
        if import.args.append {
            conn.query_drop("START TRANSACTION").await.map_err(|error| client_error(&error))?;
        }
    }
    Ok(encodings)
}

/// Waits for the load to finish. On failure, truncates the table unless the load was appending.
///
/// # Errors
///
/// Fails if the load failed or the table cannot be truncated.
pub async fn end(import: &Import, load: TableLoad) -> Result<()> {
    let name = load.name.quoted();
    let result = import.finish(load).await;
    if result.is_err() && !import.args.append {
        // The table was empty before, so restore that state for the next attempt.
        let mut conn = import.server.connect("").await?;
        conn.query_drop(format!("TRUNCATE TABLE {name}")).await.map_err(|error| client_error(&error))?;
    }
    result
}

type Reader = BufReader<Box<dyn Read + Send>>;

/// Opens a file and reads its first line. Returns the reader, positioned after the line, and the line.
fn open(path: &Path, progress: &ImportProgress) -> Result<(Reader, String)> {
    let read_error = |error| Error::Import(format!("{} cannot be read: {error}", path.display()));
    let mut reader = BufReader::new(file::open(path, progress).map_err(read_error)?);
    let mut first = String::new();
    reader.read_line(&mut first).map_err(read_error)?;
    Ok((reader, first))
}

/// Parses the column names in the header line.
fn header(line: &str, args: &ImportArgs) -> Vec<String> {
    let name = |name: &str| name.trim().trim_matches('"').to_owned();
    line.trim_end().trim_start_matches('\u{feff}').split(&args.delimiter).map(name).collect()
}

fn statement(name: &TableName, columns: &[String], args: &ImportArgs, is_crlf: bool) -> String {
    let text =
        |text: &str| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''").replace('\t', "\\t"));
    let mut fields = Vec::new();
    let mut set = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        match &args.null {
            Some(null) => {
                fields.push(format!("@v{index}"));
                set.push(format!("{} = NULLIF(@v{index}, {})", quoted(column), text(null)));
            }
            None => fields.push(quoted(column)),
        }
    }
    let set = if set.is_empty() { String::new() } else { format!(" SET {}", set.join(", ")) };
    format!(
        "LOAD DATA LOCAL INFILE 'rows' INTO TABLE {} CHARACTER SET utf8mb4 FIELDS TERMINATED BY {} OPTIONALLY \
         ENCLOSED BY '\"' ESCAPED BY {} LINES TERMINATED BY {} ({}){set}",
        name.quoted(),
        text(&args.delimiter),
        if args.delimiter == "\t" { "'\\\\'" } else { "''" },
        if is_crlf { "'\\r\\n'" } else { "'\\n'" },
        fields.join(", ")
    )
}
