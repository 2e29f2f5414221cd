//! Import of PostgreSQL (`pg_dump`) and SQLite (`.dump`) dumps.
//!
//! A dump is read twice: first for its definitions, so that tables have all their keys before any row is
//! loaded, and then for its rows.

mod exprs;
mod reader;
mod schema;
mod values;

use std::path::Path;
use std::sync::Arc;

use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::encoding::encode_value;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{CHUNK_BYTES, PendingLoads, TableLoad, TableName, statement};
use rutile_transfer::progress::ImportProgress;
use rutile_transfer::remote::client_error;

use self::reader::ForeignDumpReader;
use self::schema::ForeignSchema;
use self::values::{ForeignInsert, ForeignValue, ValueConversion, parse_copy_row};
use super::{Import, csv};
use crate::args::Dialect;

/// Imports a dump.
///
/// # Errors
///
/// Fails if `--database` is missing, the dump cannot be read or translated, or the server rejects a table or
/// its rows.
pub async fn load(import: &Arc<Import>, path: &Path, dialect: Dialect) -> Result<()> {
    let database = import.args.database.clone();
    let database =
        database.ok_or_else(|| Error::Import("specify the target database with --database".into()))?;
    let mut schema = ForeignSchema::new(dialect, database);
    // Progress is counted only in the second pass.
    let mut reader = ForeignDumpReader::open(path, &ImportProgress::default())?;
    let mut line = Vec::new();
    while let Some(text) = reader.statement()? {
        if parse_copy(&text).is_some() {
            while reader.read_copy_row(&mut line)? {}
        } else {
            schema.add_statement(&text).map_err(|error| reader.error(error))?;
        }
    }
    schema.tables.keys().try_for_each(|name| import.names.add_table(name))?;
    schema.tables.keys().try_for_each(|name| import.claim(&name.to_string()))?;
    let mut conn = import.server.connect("").await?;
    for (name, table) in &schema.tables {
        let make_database = format!("CREATE DATABASE IF NOT EXISTS {}", quoted(&name.database));
        for statement in [make_database, schema.definition(name, table)] {
            let created = conn.query_drop(&statement).await;
            created.map_err(|error| Error::Import(format!("{}\n{statement}", client_error(&error))))?;
        }
    }
    RowLoader { import, schema: &schema, current: None, pending: PendingLoads::default() }.read(path).await?;
    for deferred in schema.take_deferred() {
        if let Err(error) = conn.query_drop(&deferred.statement).await {
            schema.skipped.push(format!("{}: {}", deferred.description, client_error(&error)));
        }
    }
    for description in &schema.skipped {
        import.progress.print_line(&format!("skipped: {description}"));
    }
    Ok(())
}

/// Parses the table and columns of a statement such as `COPY public.item (id, name) FROM stdin`.
fn parse_copy(text: &[u8]) -> Option<(Vec<String>, Vec<String>)> {
    let rest = text.strip_prefix(b"COPY ")?;
    // The table and columns have the same syntax as in an INSERT.
    let end = rest.windows(11).rposition(|words| words == b" FROM stdin")?;
    let insert = [b"INSERT INTO ", &rest[..end], b" VALUES "].concat();
    let insert = ForeignInsert::read(&insert)?;
    Some((insert.table, insert.columns))
}

/// The table whose rows are being read.
struct CurrentTable {
    load: TableLoad,
    kinds: Vec<ValueConversion>,
    listed_columns: Vec<String>,
}

struct RowLoader<'a> {
    import: &'a Arc<Import>,
    schema: &'a ForeignSchema,
    current: Option<CurrentTable>,
    /// Loads whose input has been read completely.
    pending: PendingLoads,
}

impl RowLoader<'_> {
    async fn read(mut self, path: &Path) -> Result<()> {
        let mut reader = ForeignDumpReader::open(path, &self.import.progress)?;
        let mut line = Vec::new();
        while let Some(text) = reader.statement()? {
            if let Some((table, columns)) = parse_copy(&text) {
                let should_load = self.begin(&reader, table, columns).await?;
                while reader.read_copy_row(&mut line)? {
                    if should_load {
                        self.row(&reader, parse_copy_row(&line)).await?;
                    }
                }
            } else if let Some(mut insert) = ForeignInsert::read(&text) {
                let table = insert.table.clone();
                let columns = insert.columns.clone();
                if self.begin(&reader, table, columns).await? {
                    while let Some(values) = insert.row().map_err(|error| reader.error(error))? {
                        self.row(&reader, values).await?;
                    }
                }
            }
        }
        self.end();
        self.pending.wait_until(0).await
    }

    /// Starts or continues the load of a table. Returns whether the following rows should be imported.
    async fn begin(
        &mut self,
        reader: &ForeignDumpReader,
        table: Vec<String>,
        mut columns: Vec<String>,
    ) -> Result<bool> {
        let name = self.schema.table_name(table);
        let is_same_load =
            |current: &CurrentTable| current.load.name == name && current.listed_columns == columns;
        if self.current.as_ref().is_some_and(is_same_load) {
            return Ok(true);
        }
        self.end();
        if self.import.checkpoint.contains(&name.to_string()) || name.table.starts_with("sqlite_") {
            return Ok(false);
        }
        self.pending.wait_until(self.import.jobs.saturating_sub(1)).await?;
        let listed_columns = columns.clone();
        let Some(kinds) = self.schema.kinds(&name, &mut columns) else {
            return Err(reader.error(format!("rows of {name} do not match a table definition in the dump")));
        };
        let load = self.load(name, columns).await?;
        load.mark(reader.location());
        self.current = Some(CurrentTable { load, kinds, listed_columns });
        Ok(true)
    }

    async fn load(&self, name: TableName, mut columns: Vec<String>) -> Result<TableLoad> {
        let mut conn = self.import.server.connect(&name.database).await?;
        // Timestamps with a time zone are stored in UTC.
        conn.query_drop("SET time_zone = '+00:00'").await.map_err(|error| client_error(&error))?;
        let encodings = csv::begin(self.import, &mut conn, &name, &mut columns).await?;
        let statement = statement(&name, &columns, &encodings, "utf8mb4", false);
        Ok(TableLoad::begin(conn, statement, name, columns, encodings, !self.import.args.lenient))
    }

    async fn row(&mut self, reader: &ForeignDumpReader, values: Vec<ForeignValue>) -> Result<()> {
        let Some(CurrentTable { load, kinds, .. }) = &mut self.current else { return Ok(()) };
        if values.len() != kinds.len() {
            return Err(reader.error(format!("a row of {} has {} values", load.name, values.len())));
        }
        for (index, (value, kind)) in values.into_iter().zip(kinds).enumerate() {
            if index > 0 {
                load.lines.push(b'\t');
            }
            match value {
                ForeignValue::Null => load.lines.extend_from_slice(b"\\N"),
                ForeignValue::Text(text) => {
                    encode_value(&kind.convert(text), load.encodings[index], &mut load.lines)
                }
            }
        }
        load.lines.push(b'\n');
        load.rows += 1;
        if load.lines.len() >= CHUNK_BYTES && !load.send().await {
            // Finishing the load reports the actual error.
            self.end();
            return self
                .pending
                .wait_until(0)
                .await
                .and(Err(Error::Import("the server aborted the load".into())));
        }
        Ok(())
    }

    /// Ends the current table's input. Its load finishes in the background.
    fn end(&mut self) {
        let Some(CurrentTable { load, .. }) = self.current.take() else { return };
        let import = Arc::clone(self.import);
        self.pending.add(async move { csv::end(&import, load).await });
    }
}
