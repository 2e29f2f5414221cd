//! EXPORT: writes tables as Parquet files, for other systems to read.
//!
//! ```text
//! rutile-export.incomplete.ID        claims the location; written first and removed last
//! DATABASE/TABLE/PART-NUMBER.parquet the rows of one region, in files of bounded size
//! rutile-export.json                 the manifest
//! ```
//!
//! The definitions and all rows are read at one timestamp, so an export takes no locks. The manifest is
//! written only after all files are durable and the GC safe point is known not to have passed that timestamp:
//! a location with a manifest holds a complete snapshot.

mod columns;
mod file;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use rutile_catalog::Catalog;
use rutile_client::clock::wall_ms;
use rutile_client::{Client, ScanOptions, Snapshot};
use rutile_error::{Error, Result};
use rutile_executor::bulk::run_in_background;
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{Backup, BackupObjects};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{InfoSchema, TableId, TableInfo, TableKind};
use rutile_schema::table::row;
use serde::Serialize;

use self::file::ParquetFile;
use super::policy::StoragePolicy;
use super::progress::{BackupProgress, until_killed};
use super::storage::BackupStorage;
use super::{BackupSummary, ServiceSafePoint, backup_error, collected_error, format_utc};
use crate::scope::BackupScope;

const MANIFEST: &str = "rutile-export.json";
const MANIFEST_FORMAT: u32 = 1;
const MARKER_PREFIX: &str = "rutile-export.incomplete";
/// TTL of the service safe point. An export cannot be resumed, so it only has to outlast a few failed
/// renewals.
const HOLD_TTL_S: u64 = 300;
/// Length at which a directory name is cut. File systems allow 255 bytes.
const NAME_BYTES_MAX: usize = 200;
/// Number of forms in which a page of rows is in memory at once: stored, decoded and converted.
const PAGE_COPIES: usize = 3;

/// Executes EXPORT, as of a past timestamp or of the present.
///
/// # Errors
///
/// Fails if a named object does not exist at that time, the location is unusable or not empty, the versions
/// have been garbage collected, or the statement is cancelled.
pub fn export_parquet<'a>(
    statement: &'a Backup,
    as_of: Option<Timestamp>,
    policy: &'a StoragePolicy,
    ctx: &'a StatementContext,
    catalog: &'a Catalog,
) -> BoxFuture<'a, Result<BackupSummary>> {
    Box::pin(async move {
        let scope = BackupScope::from_objects(ctx.schema.name_case(), &statement.objects, ctx)?;
        let storage = BackupStorage::open(&statement.url, policy).map_err(as_export_error)?;
        let progress = BackupProgress::new(&statement.options, ctx.memory.quota_bytes());
        let subject = format!("{scope} to {}", storage.location);
        let id = format!("{:016x}", rand::random::<u64>());
        let holder = format!("{}#{id}", storage.location);
        let safe_point =
            ServiceSafePoint { ttl_s: HOLD_TTL_S, ..ServiceSafePoint::new(&ctx.client, "export", &holder) };
        let export = Export { statement, scope, id, progress, safe_point, ctx };
        let run = async {
            let result = until_killed(ctx, Box::pin(export.run(storage, as_of, catalog))).await;
            if let Err(error) = export.safe_point.release().await {
                tracing::info!(%error, "cannot release the safe point of an export; it will expire");
            }
            result.map_err(as_export_error)
        };
        export.progress.run_with_progress("export", subject, ctx, run).await
    })
}

/// Attributes the errors of the code that is shared with backups to the export.
fn as_export_error(error: Error) -> Error {
    match error {
        Error::BackupFailed { reason, .. } => Error::BackupFailed { operation: "Export", reason },
        other => other,
    }
}

/// A running EXPORT statement.
struct Export<'a> {
    statement: &'a Backup,
    scope: BackupScope,
    /// Distinguishes it from other exports to the same location.
    id: String,
    progress: BackupProgress,
    safe_point: ServiceSafePoint<'a>,
    ctx: &'a StatementContext,
}

/// A table, and the files that have been written for it.
struct ExportedTable {
    database: String,
    info: Arc<TableInfo>,
    directory: String,
    files: Mutex<Vec<ExportedFile>>,
}

/// A file's entry in the manifest.
#[derive(Serialize)]
struct ExportedFile {
    /// The path within the location.
    path: String,
    rows: u64,
    bytes: u64,
    /// The manifest has their sums for each column.
    #[serde(skip)]
    invalid_dates: Vec<u64>,
}

#[derive(Serialize)]
struct Manifest<'a> {
    format: u32,
    as_of_utc: String,
    tables: Vec<TableEntry<'a>>,
}

/// A table's entry in the manifest.
#[derive(Serialize)]
struct TableEntry<'a> {
    database: &'a str,
    table: &'a str,
    rows: u64,
    columns: Vec<ColumnEntry<'a>>,
    files: Vec<ExportedFile>,
}

/// A column's entry in the manifest.
#[derive(Serialize)]
struct ColumnEntry<'a> {
    name: &'a str,
    #[serde(rename = "type")]
    sql_type: String,
    /// Whether the files may have NULLs, which invalid dates also cause in a NOT NULL column.
    nullable: bool,
    invalid_dates: u64,
}

/// The rows of a table within one region.
struct TablePart {
    /// The table's position in the list of exported tables.
    table: usize,
    /// The position among the table's parts.
    number: usize,
    range: KeyRange,
}

impl Export<'_> {
    async fn run(
        &self,
        mut storage: BackupStorage,
        as_of: Option<Timestamp>,
        catalog: &Catalog,
    ) -> Result<BackupSummary> {
        let client = &self.ctx.client;
        let ts = match as_of {
            Some(ts) => ts,
            None => next_millisecond(client).await?,
        };
        let snapshot = client.snapshot(ts).in_background();
        if !self.safe_point.hold(ts, HOLD_TTL_S).await? {
            return Err(collected_error(ts));
        }
        let schema = catalog.schema_at(&snapshot).await?;
        if as_of.is_some() && schema.version() == 0 {
            let reason = format!("the cluster had no tables yet at {}", format_utc(ts));
            return Err(Error::InvalidAsOfTimestamp { reason });
        }
        let tables = self.select_tables(&schema)?;
        let marker = format!("{MARKER_PREFIX}.{}", self.id);
        storage.claim(&marker).await?;
        self.safe_point.hold_while(ts, self.write_tables(&tables, &snapshot, &storage)).await?;
        // The hold may have expired unnoticed, and the destroyed range of a dropped table reads as empty.
        if client.pd().gc_safe_point().await? > ts {
            return Err(collected_error(ts));
        }
        let ids: Vec<TableId> = tables.iter().flat_map(|table| table.info.physical_ids()).collect();
        if !rutile_catalog::gc::is_intact(catalog, &ids).await? {
            return Err(backup_error("a table of that time has been purged from the recycle bin"));
        }
        let manifest = Manifest {
            format: MANIFEST_FORMAT,
            as_of_utc: format_utc(ts).trim_end_matches(" UTC").to_owned(),
            tables: tables.iter().map(ExportedTable::take_entry).collect(),
        };
        let text = serde_json::to_vec_pretty(&manifest).map_err(backup_error)?;
        storage.put(MANIFEST, text.into()).await?;
        storage.discard(&marker).await;

        let mut bytes = 0;
        for table in &manifest.tables {
            bytes += table.files.iter().map(|file| file.bytes).sum::<u64>();
            if let Some(warning) = table.invalid_dates_warning() {
                self.ctx.eval.warn(&warning);
            }
        }
        Ok(BackupSummary {
            location: storage.location,
            as_of_ms: wall_ms(ts),
            tables: tables.len(),
            bytes,
            checksum: None,
        })
    }

    /// Returns the base tables in the scope, ordered by directory.
    fn select_tables(&self, schema: &InfoSchema) -> Result<Vec<ExportedTable>> {
        self.scope.check(schema)?;
        if let BackupObjects::Tables(names) = &self.statement.objects {
            for name in names {
                let db = self.ctx.database_of(name)?;
                match schema.permanent(db, &name.name) {
                    Some(table) if table.kind != TableKind::Base => {
                        let name = format!("{db}.{}", table.name);
                        return Err(Error::WrongObject { name, expected: "BASE TABLE" });
                    }
                    Some(table) if self.scope.has_table(schema.name_case(), db, table) => {}
                    _ => return Err(Error::NoSuchTable { db: db.to_owned(), table: name.name.clone() }),
                }
            }
        }
        let mut tables = Vec::new();
        for (database, table) in schema.all_tables() {
            if table.kind == TableKind::Base
                && table.id.0 > 0
                && self.scope.has_table(schema.name_case(), &database.name, table)
            {
                let directory =
                    [directory_name(&database.name, database.id.0), directory_name(&table.name, table.id.0)];
                tables.push(ExportedTable {
                    database: database.name.clone(),
                    info: Arc::clone(table),
                    directory: directory.join("/"),
                    files: Mutex::default(),
                });
            }
        }
        tables.sort_by(|a, b| a.directory.cmp(&b.directory));
        Ok(tables)
    }

    /// Writes the files of all tables, several regions at a time.
    async fn write_tables(
        &self,
        tables: &[ExportedTable],
        snapshot: &Snapshot,
        storage: &BackupStorage,
    ) -> Result<()> {
        let mut parts = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            let counts = self.ctx.statistics.counts(table.info.id);
            self.progress.add_total(counts.map_or(0, |counts| counts.rows.max(0) as u64));
            let first = parts.len();
            for id in table.info.physical_ids() {
                let rows = row::row_range(id);
                for (_, range) in self.ctx.client.regions(&rows).await? {
                    parts.push(TablePart { table: index, number: parts.len() - first, range });
                }
            }
        }
        parts.reverse();
        let parts = Mutex::new(parts);
        let mut workers = Vec::new();
        for _ in 0..self.progress.concurrency {
            workers.push(self.write_parts(&parts, tables, snapshot, storage));
        }
        try_join_all(workers).await?;
        Ok(())
    }

    /// Takes parts from the end of the queue and writes them, until it is empty.
    async fn write_parts(
        &self,
        parts: &Mutex<Vec<TablePart>>,
        tables: &[ExportedTable],
        snapshot: &Snapshot,
        storage: &BackupStorage,
    ) -> Result<()> {
        let next = || parts.lock().pop();
        while let Some(part) = next() {
            self.write_part(&tables[part.table], part, snapshot, storage).await?;
        }
        Ok(())
    }

    async fn write_part(
        &self,
        table: &ExportedTable,
        part: TablePart,
        snapshot: &Snapshot,
        storage: &BackupStorage,
    ) -> Result<()> {
        let mut scanner = snapshot.scan(part.range, ScanOptions::default());
        let mut page_memory = self.ctx.memory.reserve();
        let mut file_number = 0_usize;
        let mut has_more = true;
        while has_more {
            let mut file =
                ParquetFile::new(&table.info, &self.ctx.eval, self.statement.options.dates_as_text)?;
            while !file.is_full() {
                let Some(page) = scanner.next_page().await? else {
                    has_more = false;
                    break;
                };
                let rows = page.len() as u64;
                let bytes: usize = page.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
                page_memory.resize(PAGE_COPIES * bytes)?;
                file = run_in_background(move || {
                    file.append(&page)?;
                    Ok(file)
                })
                .await?;
                self.progress.advance(rows, bytes as u64).await;
            }
            // A table's first file is written even without rows, so that readers find the columns of an empty
            // table.
            if file.rows > 0 || (part.number == 0 && file_number == 0) {
                let rows = file.rows;
                let invalid_dates = std::mem::take(&mut file.invalid_dates);
                let data = run_in_background(move || file.finish()).await?;
                let path = format!("{}/{:06}-{file_number:04}.parquet", table.directory, part.number);
                let bytes = data.len() as u64;
                storage.put(&path, data.into()).await?;
                table.files.lock().push(ExportedFile { path, rows, bytes, invalid_dates });
                file_number += 1;
            }
        }
        Ok(())
    }
}

impl ExportedTable {
    /// Returns the table's entry in the manifest, to which its list of files moves.
    fn take_entry(&self) -> TableEntry<'_> {
        let mut files: Vec<ExportedFile> = std::mem::take(&mut *self.files.lock());
        files.sort_by(|a, b| a.path.cmp(&b.path));
        let mut columns = Vec::new();
        for (index, (_, column)) in self.info.public_columns().enumerate() {
            let invalid_dates: u64 = files.iter().map(|file| file.invalid_dates[index]).sum();
            columns.push(ColumnEntry {
                name: &column.name,
                sql_type: column.ty.sql_name(),
                nullable: !column.ty.not_null || invalid_dates > 0,
                invalid_dates,
            });
        }
        let rows: u64 = files.iter().map(|file| file.rows).sum();
        TableEntry { database: &self.database, table: &self.info.name, rows, columns, files }
    }
}

impl TableEntry<'_> {
    fn invalid_dates_warning(&self) -> Option<Error> {
        let mut counts: Vec<String> = Vec::new();
        for column in self.columns.iter().filter(|column| column.invalid_dates > 0) {
            counts.push(format!("{} in {}", column.invalid_dates, column.name));
        }
        if counts.is_empty() {
            return None;
        }
        Some(as_export_error(backup_error(format!(
            "zero or invalid dates of {}.{} were written as NULL, unlike with DATES_AS_TEXT (--dates-as-text): {}",
            self.database,
            self.table,
            counts.join(", ")
        ))))
    }
}

/// Waits for the next millisecond of the timestamps, and returns the first timestamp in it. This timestamp
/// follows all earlier commits, and is exactly what `AS OF TIMESTAMP` makes of the export's reported time.
async fn next_millisecond(client: &Client) -> Result<Timestamp> {
    let start_ms = client.timestamp().await?.physical_ms();
    loop {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let now_ms = client.timestamp().await?.physical_ms();
        if now_ms > start_ms {
            return Ok(Timestamp::compose(now_ms, 0));
        }
    }
}

/// Returns the directory of a database or table. Like MySQL, it writes special characters as `@` and their
/// UTF-16 code, so the result is safe in paths, URLs and glob patterns. The `id` keeps a name that has to be
/// cut distinct.
fn directory_name(name: &str, id: i64) -> String {
    let mut directory = String::new();
    for c in name.chars() {
        if c.is_ascii_alphanumeric() || matches!(c, '_' | '-') {
            directory.push(c);
        } else {
            let mut units = [0_u16; 2];
            for unit in &*c.encode_utf16(&mut units) {
                directory.push_str(&format!("@{unit:04x}"));
            }
        }
    }
    if directory.len() > NAME_BYTES_MAX {
        directory = format!("{}@@{id}", &directory[..NAME_BYTES_MAX]);
    }
    directory
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_are_safe_and_distinct() {
        assert_eq!(directory_name("Order_items-2", 7), "Order_items-2");
        assert_eq!(directory_name("../é@", 7), "@002e@002e@002f@00e9@0040");
        assert_ne!(directory_name("\u{1f600}", 7), directory_name("\u{1f60}0", 7));
        let long = "表".repeat(64);
        assert!(directory_name(&long, i64::MAX).len() <= 255);
        assert_ne!(directory_name(&long, 7), directory_name(&long, 8));
    }
}
