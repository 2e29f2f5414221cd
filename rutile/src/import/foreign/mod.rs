//! Import of PostgreSQL (`pg_dump`) and SQLite (`.dump`) dumps.
//!
//! A dump is read twice: first for its definitions, so that tables have all their keys before any row is
//! loaded, and then for its rows.

mod exprs;
mod pieces;
mod schema;
mod values;

use std::path::Path;
use std::sync::Arc;

use mysql_async::prelude::Queryable;

use self::pieces::Pieces;
use self::schema::Schema;
use self::values::{Insert, Kind, Value, copied};
use super::load::{CHUNK_BYTES, Ending, TableLoad, TableName, statement};
use super::progress::Progress;
use super::values::put;
use super::{Import, fields};
use crate::cli::Dialect;
use crate::error::{Error, Result};
use crate::remote::{quoted, refused};

/// Imports a dump.
///
/// # Errors
///
/// Fails if `--database` is missing, the dump cannot be read or translated, or the server rejects a table or
/// its rows.
pub async fn load(import: &Arc<Import>, path: &Path, dialect: Dialect) -> Result<()> {
    let database = import.args.database.clone();
    let database = database.ok_or_else(|| Error::Import("specify the target database with --database".into()))?;
    let mut schema = Schema::new(dialect, database);
    // Progress is counted only in the second pass.
    let mut pieces = Pieces::open(path, &Progress::default())?;
    let mut line = Vec::new();
    while let Some(text) = pieces.statement()? {
        if copied_table(&text).is_some() {
            while pieces.copied(&mut line)? {}
        } else {
            schema.take(&text).map_err(|error| pieces.error(error))?;
        }
    }
    let mut conn = import.server.connect("").await?;
    for (name, table) in &schema.tables {
        let make_database = format!("CREATE DATABASE IF NOT EXISTS {}", quoted(&name.database));
        for statement in [make_database, schema.definition(name, table)] {
            let made = conn.query_drop(&statement).await;
            made.map_err(|error| Error::Import(format!("{}\n{statement}", refused(&error))))?;
        }
    }
    Rows { import, schema: &schema, current: None, ending: Ending::default() }.read(path).await?;
    for later in schema.later() {
        if let Err(error) = conn.query_drop(&later.statement).await {
            schema.left_out.push(format!("{}: {}", later.what, refused(&error)));
        }
    }
    for what in &schema.left_out {
        import.progress.say(&format!("skipped: {what}"));
    }
    Ok(())
}

/// Parses the table and columns of a statement such as `COPY public.item (id, name) FROM stdin`.
fn copied_table(text: &[u8]) -> Option<(Vec<String>, Vec<String>)> {
    let rest = text.strip_prefix(b"COPY ")?;
    // The table and columns have the same syntax as in an INSERT.
    let end = rest.windows(11).rposition(|words| words == b" FROM stdin")?;
    let insert = [b"INSERT INTO ", &rest[..end], b" VALUES "].concat();
    let insert = Insert::read(&insert)?;
    Some((insert.table, insert.columns))
}

/// The table whose rows are being read.
struct Current {
    load: TableLoad,
    kinds: Vec<Kind>,
    named: Vec<String>,
}

struct Rows<'a> {
    import: &'a Arc<Import>,
    schema: &'a Schema,
    current: Option<Current>,
    /// Loads whose input has been read completely.
    ending: Ending,
}

impl Rows<'_> {
    async fn read(mut self, path: &Path) -> Result<()> {
        let mut pieces = Pieces::open(path, &self.import.progress)?;
        let mut line = Vec::new();
        while let Some(text) = pieces.statement()? {
            if let Some((table, columns)) = copied_table(&text) {
                let is_wanted = self.begin(&pieces, table, columns).await?;
                while pieces.copied(&mut line)? {
                    if is_wanted {
                        self.row(&pieces, copied(&line)).await?;
                    }
                }
            } else if let Some(mut insert) = Insert::read(&text) {
                let (table, columns) = (insert.table.clone(), insert.columns.clone());
                if self.begin(&pieces, table, columns).await? {
                    while let Some(values) = insert.row().map_err(|error| pieces.error(error))? {
                        self.row(&pieces, values).await?;
                    }
                }
            }
        }
        self.end();
        self.ending.settle(0).await
    }

    /// Starts or continues the load of a table. Returns whether the following rows should be imported.
    async fn begin(&mut self, pieces: &Pieces, table: Vec<String>, mut columns: Vec<String>) -> Result<bool> {
        let name = self.schema.table_name(table);
        let goes_on = |current: &Current| current.load.name == name && current.named == columns;
        if self.current.as_ref().is_some_and(goes_on) {
            return Ok(true);
        }
        self.end();
        if self.import.checkpoint.has(&name.to_string()) || name.table.starts_with("sqlite_") {
            return Ok(false);
        }
        self.ending.settle(self.import.jobs.saturating_sub(1)).await?;
        let named = columns.clone();
        let Some(kinds) = self.schema.kinds(&name, &mut columns) else {
            return Err(pieces.error(format!("rows of {name} do not match a table definition in the dump")));
        };
        let load = self.load(name, columns).await?;
        load.mark(pieces.place());
        self.current = Some(Current { load, kinds, named });
        Ok(true)
    }

    async fn load(&self, name: TableName, mut columns: Vec<String>) -> Result<TableLoad> {
        let mut conn = self.import.server.connect(&name.database).await?;
        // Timestamps with a time zone are stored in UTC.
        conn.query_drop("SET time_zone = '+00:00'").await.map_err(|error| refused(&error))?;
        let forms = fields::begin(self.import, &mut conn, &name, &mut columns).await?;
        let statement = statement(&name, &columns, &forms, "utf8mb4", false);
        Ok(TableLoad::begin(conn, statement, name, columns, forms, !self.import.args.lenient))
    }

    async fn row(&mut self, pieces: &Pieces, values: Vec<Value>) -> Result<()> {
        let Some(Current { load, kinds, .. }) = &mut self.current else { return Ok(()) };
        if values.len() != kinds.len() {
            return Err(pieces.error(format!("a row of {} has {} values", load.name, values.len())));
        }
        for (place, (value, kind)) in values.into_iter().zip(kinds).enumerate() {
            if place > 0 {
                load.lines.push(b'\t');
            }
            match value {
                Value::Null => load.lines.extend_from_slice(b"\\N"),
                Value::Text(text) => put(&kind.convert(text), load.forms[place], &mut load.lines),
            }
        }
        load.lines.push(b'\n');
        load.rows += 1;
        if load.lines.len() >= CHUNK_BYTES && !load.send().await {
            // Finishing the load reports the actual error.
            self.end();
            return self
                .ending
                .settle(0)
                .await
                .and(Err(Error::Import("the server aborted the load".into())));
        }
        Ok(())
    }

    /// Ends the current table's input. Its load finishes in the background.
    fn end(&mut self) {
        let Some(Current { load, .. }) = self.current.take() else { return };
        let import = Arc::clone(self.import);
        self.ending.add(async move { fields::end(&import, load).await });
    }
}
