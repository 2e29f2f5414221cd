//! Discovers the files to import: single-file dumps, mydumper directories, and CSV or Parquet tables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rutile_transfer::error::{Error, Result};
use rutile_transfer::file::{strip_compression_suffix, unreadable};
use rutile_transfer::load::TableName;

use crate::args::ImportArgs;

/// Source files, grouped in the order in which they are imported.
#[derive(Debug, Default)]
pub struct Sources {
    /// Database and table definitions, each with its database. They run sequentially.
    pub schemas: Vec<(String, PathBuf)>,
    /// Files that each contain a whole database or server.
    pub dumps: Vec<PathBuf>,
    /// INSERT statement files by table.
    pub inserts: BTreeMap<TableName, Vec<PathBuf>>,
    /// CSV files by table.
    pub csv: BTreeMap<TableName, Vec<PathBuf>>,
    /// Parquet files by table.
    pub parquet: BTreeMap<TableName, Vec<PathBuf>>,
    /// Stored programs and views, which run last.
    pub post_data: Vec<(String, PathBuf)>,
}

impl Sources {
    /// Collects and classifies the files named on the command line.
    ///
    /// # Errors
    ///
    /// Fails if a path is unreadable or has an unsupported type, its table is unknown, or there are no files.
    pub fn find(args: &ImportArgs) -> Result<Sources> {
        let mut sources = Sources::default();
        for path in &args.sources {
            let is_dir = std::fs::metadata(path).map_err(|error| unreadable(path, &error))?.is_dir();
            if !is_dir {
                sources.add(path, args, false)?;
                continue;
            }
            let entries = std::fs::read_dir(path).map_err(|error| unreadable(path, &error))?;
            let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
            files.sort();
            for file in files.iter().filter(|file| file.is_file()) {
                sources.add(file, args, true)?;
            }
        }
        // Databases come before tables.
        sources.schemas.sort_by_key(|(_, path)| !path.to_string_lossy().contains("-schema-create."));
        // Functions come before the views that call them.
        sources.post_data.sort_by_key(|(_, path)| !path.to_string_lossy().contains("-schema-post."));
        if sources.files().next().is_none() {
            return Err(Error::Import("there is nothing to import: no .sql, .csv or .parquet files".into()));
        }
        Ok(sources)
    }

    /// All files.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let definitions = self.schemas.iter().chain(&self.post_data).map(|(_, path)| path);
        definitions
            .chain(&self.dumps)
            .chain(self.inserts.values().flatten())
            .chain(self.csv.values().flatten())
            .chain(self.parquet.values().flatten())
    }

    fn add(&mut self, path: &Path, args: &ImportArgs, in_dir: bool) -> Result<()> {
        let name = path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        let name = strip_compression_suffix(&name);
        let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
        match extension {
            "csv" | "tsv" | "txt" | "parquet" => {
                let table = args.table.as_deref().unwrap_or(stem);
                let (database, table) = match (table.split_once('.'), &args.database) {
                    (Some((database, table)), _) => (database.to_owned(), table.to_owned()),
                    (None, Some(database)) => (database.clone(), table.to_owned()),
                    (None, None) => {
                        return Err(Error::Import(format!(
                            "{}: unknown target table; pass --database or --table database.table",
                            path.display()
                        )));
                    }
                };
                let tables = if extension == "parquet" { &mut self.parquet } else { &mut self.csv };
                tables.entry(TableName { database, table }).or_default().push(path.to_owned());
            }
            "lz4" | "bz2" | "xz" | "zip" => {
                let message = format!(
                    "{} uses an unsupported compression (gz and zst are supported); decompress it",
                    path.display()
                );
                return Err(Error::Import(message));
            }
            "sql" if !in_dir => self.dumps.push(path.to_owned()),
            "sql" => self.add_mydumper_file(stem, path),
            // Ignore mydumper's metadata files.
            _ if in_dir => {}
            _ => {
                let message =
                    format!("{}: neither a dump (.sql) nor a table (.csv, .parquet)", path.display());
                return Err(Error::Import(message));
            }
        }
        Ok(())
    }

    /// Classifies a mydumper file such as `db.table.00000.sql`, `db.table-schema.sql` or
    /// `db-schema-create.sql`.
    fn add_mydumper_file(&mut self, stem: &str, path: &Path) {
        let path = path.to_owned();
        let (object_name, kind) = stem.split_once("-schema").unwrap_or((stem, "rows"));
        let mut parts = object_name.split('.').map(str::to_owned);
        let database = parts.next().unwrap_or_default();
        let table = parts.next();
        match (kind, table) {
            ("rows", Some(table)) => {
                self.inserts.entry(TableName { database, table }).or_default().push(path);
            }
            ("rows", None) => self.dumps.push(path),
            // The database does not exist yet.
            ("-create", _) => self.schemas.push((String::new(), path)),
            ("", _) => self.schemas.push((database, path)),
            _ => self.post_data.push((database, path)),
        }
    }
}
