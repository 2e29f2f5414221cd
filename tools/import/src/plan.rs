//! Finds out whether dumps are MariaDB's, and checks their translation before anything is loaded.
//!
//! The check and the load read a file with the same [`DumpTranslator`]. Usually a dump's header names its
//! server. Files without a header are MariaDB's if they contain something that only MariaDB accepts.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use rutile_mariadb::{DumpTranslator, Origin, Report};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::progress::ImportProgress;

use crate::args::{Dialect, ImportArgs};
use crate::sources::Sources;
use crate::sql_reader::{DumpItem, SqlReader};

/// The translation plan for the files of an import.
#[derive(Default)]
pub struct DumpPlan {
    translated: HashSet<PathBuf>,
    /// Sessions must run `SESSION_SETUP`.
    pub needs_setup: bool,
}

impl DumpPlan {
    /// Reads the definitions in the files that may be MariaDB's, and prints their translations.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, or after printing all that cannot be translated.
    pub fn check(sources: &Sources, args: &ImportArgs, progress: &ImportProgress) -> Result<DumpPlan> {
        if !args.dialect.is_mysql_family() {
            return Ok(DumpPlan::default());
        }
        let is_declared = args.dialect == Dialect::Mariadb;
        let default = args.database.as_deref().unwrap_or("");
        let mut files: Vec<(&str, &Path)> = Vec::new();
        files.extend(sources.schemas.iter().map(|(database, path)| (database.as_str(), path.as_path())));
        files.extend(sources.dumps.iter().map(|path| (default, path.as_path())));
        files.extend(sources.post_data.iter().map(|(database, path)| (database.as_str(), path.as_path())));
        let mut candidates = Vec::new();
        let mut is_mariadb = is_declared;
        for (database, path) in files {
            let says_mariadb = match (path.is_file(), is_declared) {
                (true, true) => Some(true),
                (true, false) => {
                    header_says_mariadb(&mut SqlReader::open(path, &ImportProgress::default())?)?
                }
                (false, true) => return Err(not_a_file(path)),
                (false, false) => Some(false),
            };
            is_mariadb |= says_mariadb == Some(true);
            if says_mariadb != Some(false) {
                candidates.push((database, path));
            }
        }
        if !is_mariadb {
            let report = scan(&candidates, Origin::Unknown)?;
            if report.is_empty() {
                // Foreign keys to non-unique indexes need no other change, and MySQL has them too.
                let lines = report.translations();
                lines.iter().for_each(|line| progress.print_line(line));
                return Ok(DumpPlan { translated: HashSet::new(), needs_setup: !lines.is_empty() });
            }
        }
        progress.print_line("checking what must be translated from MariaDB");
        let report = scan(&candidates, Origin::Definition)?;
        report.translations().iter().for_each(|line| progress.print_line(line));
        let refusals = report.refusals();
        if !refusals.is_empty() {
            refusals.iter().for_each(|line| progress.print_line(&format!("cannot translate {line}")));
            let message = "nothing was imported: change the objects above, or leave them out of the dump";
            return Err(Error::Import(message.to_owned()));
        }
        let mut translated: HashSet<PathBuf> = sources.inserts.values().flatten().cloned().collect();
        translated.extend(candidates.iter().map(|(_, path)| path.to_path_buf()));
        Ok(DumpPlan { translated, needs_setup: true })
    }

    /// Returns the translator for a file that has just been opened, if it needs one.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or is a pipe with a dump of MariaDB, which could not be checked.
    pub fn translator(
        &self,
        path: &Path,
        database: &str,
        text: &mut SqlReader,
    ) -> Result<Option<DumpTranslator>> {
        if !path.is_file() && header_says_mariadb(text)? == Some(true) {
            return Err(not_a_file(path));
        }
        Ok(self.translated.contains(path).then(|| DumpTranslator::new(database, Origin::Definition)))
    }
}

fn not_a_file(path: &Path) -> Error {
    Error::Import(format!(
        "{}: a MariaDB dump is read twice, so it cannot be a pipe; save it first",
        path.display()
    ))
}

/// Returns whether the comments at the start of a file name a MariaDB server, or `None` if they name no
/// server.
fn header_says_mariadb(text: &mut SqlReader) -> Result<Option<bool>> {
    Ok(text.server_version()?.map(|line| line.contains("MariaDB")))
}

/// Translates files, each with its default database. If their origin is unknown, stops at the first finding.
fn scan(files: &[(&str, &Path)], origin: Origin) -> Result<Report> {
    let mut report = Report::default();
    for (database, path) in files {
        let mut text = SqlReader::open(path, &ImportProgress::default())?;
        let mut translator = DumpTranslator::new(database, origin);
        loop {
            match text.next()? {
                DumpItem::End => break,
                DumpItem::Statement(statement) => match translator.translate(&statement, &mut text.options) {
                    Ok(translation) => report.add(&translation),
                    Err(refusal) => report.add_refusal(&text.location().to_string(), &refusal),
                },
                DumpItem::Rows { table, .. } => {
                    if translator.skips_rows(&table) {
                        report.add(&DumpTranslator::skipped_rows());
                    }
                    text.skip_rows()?;
                }
            }
            if origin == Origin::Unknown && !report.is_empty() {
                return Ok(report);
            }
        }
    }
    Ok(report)
}
