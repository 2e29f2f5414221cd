//! Tables as CSV: the server reads the fields itself.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::load::{CHUNK_BYTES, TableLoad, TableName, forms_of};
use super::progress::Progress;
use super::text::Place;
use super::values::Form;
use super::{Import, file};
use crate::cli::ImportArgs;
use crate::error::{Error, Result};
use crate::remote::{quoted, refused};

/// Loads a table from its files.
pub async fn load(import: &Import, name: TableName, files: &[PathBuf]) -> Result<()> {
    let args = &import.args;
    let mut conn = import.server.connect(&name.database).await?;
    // Looked into, and read from the beginning below.
    let (_, first) = open(&files[0], &Progress::default())?;
    let mut columns = if args.header { header(&first, args) } else { Vec::new() };
    let forms = begin(import, &mut conn, &name, &mut columns).await?;
    let statement = statement(&name, &columns, args, first.ends_with("\r\n"));
    let mut load = TableLoad::begin(conn, statement, name, columns, forms, !args.lenient);
    for path in files {
        let (mut reader, first) = open(path, &import.progress)?;
        load.mark(Place { path: path.clone(), line: 1 + u64::from(args.header) });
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

/// Looks whether a table takes rows of these columns, and how.
pub async fn begin(
    import: &Import,
    conn: &mut Conn,
    name: &TableName,
    columns: &mut Vec<String>,
) -> Result<Vec<Form>> {
    let forms = forms_of(conn, name, columns).await?;
    let is_empty = conn.query_first::<u8, _>(format!("SELECT 1 FROM {} LIMIT 1", name.quoted())).await;
    if is_empty.map_err(|error| refused(&error))?.is_some() && !import.args.append {
        return Err(Error::Import(format!("table {name} has rows; --append adds to them")));
    }
    if !import.args.lenient {
        // A rounded number is no wrong value. What was added to rows that are there can be taken back.
        conn.query_drop("SET sql_notes = OFF").await.map_err(|error| refused(&error))?;
        if import.args.append {
            conn.query_drop("START TRANSACTION").await.map_err(|error| refused(&error))?;
        }
    }
    Ok(forms)
}

/// Waits until the rows are in.
pub async fn end(import: &Import, load: TableLoad) -> Result<()> {
    let (name, done) = (load.name.quoted(), import.finish(load).await);
    if done.is_err() && !import.args.append {
        // It had none: the next try begins as this one did.
        let mut conn = import.server.connect("").await?;
        conn.query_drop(format!("TRUNCATE TABLE {name}")).await.map_err(|error| refused(&error))?;
    }
    done
}

type Reader = BufReader<Box<dyn Read + Send>>;

/// A file behind its first line, and that line.
fn open(path: &Path, progress: &Progress) -> Result<(Reader, String)> {
    let failed = |error| Error::Import(format!("{} cannot be read: {error}", path.display()));
    let mut reader = BufReader::new(file::open(path, progress).map_err(failed)?);
    let mut first = String::new();
    reader.read_line(&mut first).map_err(failed)?;
    Ok((reader, first))
}

/// The columns that the first line names.
fn header(line: &str, args: &ImportArgs) -> Vec<String> {
    let name = |name: &str| name.trim().trim_matches('"').to_owned();
    line.trim_end().trim_start_matches('\u{feff}').split(&args.delimiter).map(name).collect()
}

fn statement(name: &TableName, columns: &[String], args: &ImportArgs, has_returns: bool) -> String {
    let text =
        |text: &str| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''").replace('\t', "\\t"));
    let (mut fields, mut set) = (Vec::new(), Vec::new());
    for (place, column) in columns.iter().enumerate() {
        match &args.null {
            Some(null) => {
                fields.push(format!("@v{place}"));
                set.push(format!("{} = NULLIF(@v{place}, {})", quoted(column), text(null)));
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
        if has_returns { "'\\r\\n'" } else { "'\\n'" },
        fields.join(", ")
    )
}
