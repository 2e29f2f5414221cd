//! Finds out whether dumps are MariaDB's, checks them before anything is loaded, and translates them while they load.
//!
//! The check and the load read a file with the same [`DumpTranslator`]. Usually a dump's header names its server. Files
//! without one are MariaDB's if they contain something that only MariaDB accepts.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use rutile_parser::lexer::{Tok, VERSION_NUMBER};

use super::head::{Head, Subject};
use super::report::Report;
use super::rewrite::{Context, Note, Origin, Rewrite};
use super::settings::assigned_sql_mode;
use super::statement::{Translation, Untranslatable, translate};
use crate::args::{Dialect, ImportArgs};
use crate::error::{Error, Result};
use crate::progress::ImportProgress;
use crate::sources::Sources;
use crate::sql_reader::{DumpItem, SqlReader};

/// Databases whose tables are the server's own.
const SYSTEM_DATABASES: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];
const SYSTEM_DATABASES_NOTE: &str =
    "MariaDB's system databases are left out; to import accounts, dump them with --system=users";

/// The role under which `mariadb-dump --system=users` creates the other roles.
const IMPORT_ROLE: &str = "mariadb_dump_import_role";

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

/// Returns whether the comments at the start of a file name a MariaDB server, or `None` if they name no server.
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
                DumpItem::Statement(statement) => match translator.translate(&statement, &mut text) {
                    Ok(translation) => report.add(&translation),
                    Err(refusal) => report.add_refusal(&text.location().to_string(), &refusal),
                },
                DumpItem::Rows { table, .. } => {
                    if translator.skips_rows(&table) {
                        report.add(&left_out(SYSTEM_DATABASES_NOTE, true));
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

fn left_out(message: &str, is_warning: bool) -> Translation {
    let notes = vec![Note { message: message.to_owned(), is_warning, part: None }];
    Translation { notes, ..Translation::default() }
}

/// Translates the statements of one file, and follows the state of the session that would run them.
pub struct DumpTranslator {
    origin: Origin,
    database: String,
    sql_mode: String,
    /// The modes that have been saved in user variables.
    saved_modes: HashMap<Vec<u8>, String>,
    /// `CREATE TABLE` statements by qualified name. Some programs add the keys afterwards.
    tables: HashMap<String, Vec<u8>>,
}

impl DumpTranslator {
    fn new(database: &str, origin: Origin) -> DumpTranslator {
        DumpTranslator {
            origin,
            database: database.to_owned(),
            sql_mode: String::new(),
            saved_modes: HashMap::new(),
            tables: HashMap::new(),
        }
    }

    /// Returns whether the rows for `[database.]table` are left out.
    pub fn skips_rows(&self, table: &[String]) -> bool {
        self.is_system_database(match table {
            [database, _] => database,
            _ => &self.database,
        })
    }

    fn is_system_database(&self, name: &str) -> bool {
        self.origin != Origin::Unknown && SYSTEM_DATABASES.contains(&name)
    }

    /// Translates the statement that `text` has just returned.
    ///
    /// # Errors
    ///
    /// Fails if it has no translation.
    pub fn translate(
        &mut self,
        statement: &[u8],
        text: &mut SqlReader,
    ) -> std::result::Result<Translation, Untranslatable> {
        let database = self.database.clone();
        let sql_mode = self.sql_mode.clone();
        let context = Context {
            origin: self.origin,
            database: &database,
            sql_mode: &sql_mode,
            source_version: VERSION_NUMBER,
            client_charset: text.options.charset,
            ..Context::default()
        };
        let sql = Rewrite::new(statement, context);
        let head = Head::parse(&sql, 0);
        let subject = head.subject(&sql);
        self.follow(&sql);
        if self.sql_mode != sql_mode {
            text.options = Context { sql_mode: &self.sql_mode, ..context }.options();
        }
        if let Some(translation) = self.leave_out(&sql, subject.as_ref()) {
            return Ok(translation);
        }
        let name = subject.as_ref().map(Subject::qualified_name).unwrap_or_default();
        if head.is("create", "table") {
            self.tables.insert(name.clone(), statement.to_vec());
        }
        translate(statement, Context { table: self.tables.get(&name).map(Vec::as_slice), ..context })
    }

    /// Applies `USE`, and assignments from and to `sql_mode`.
    fn follow(&mut self, sql: &Rewrite<'_>) {
        if sql.is(0, "USE") {
            self.database = sql.name(1).unwrap_or_default();
        }
        if !sql.is(0, "SET") {
            return;
        }
        for item in sql.items(1..sql.end()) {
            if sql.kind(item.start) == Tok::UserVar && sql.is(item.end - 1, "SQL_MODE") {
                self.saved_modes.insert(sql.bytes(item.start).to_ascii_lowercase(), self.sql_mode.clone());
            }
        }
        if let Some(value) = assigned_sql_mode(sql) {
            let saved = self.saved_modes.get(&sql.bytes(value).to_ascii_lowercase()).cloned();
            self.sql_mode = saved.or_else(|| sql.name(value)).unwrap_or_default();
        }
    }

    /// Returns the translation of a statement about what belongs to the source server itself.
    fn leave_out(&self, sql: &Rewrite<'_>, subject: Option<&Subject>) -> Option<Translation> {
        let is_mariadb = self.origin != Origin::Unknown;
        if is_mariadb && (sql.are(0, &["SET", "ROLE"]) || (0..sql.end()).any(|at| sql.is(at, IMPORT_ROLE))) {
            return Some(Translation::default());
        }
        let database = match subject {
            Some(account) if account.kind == "user" => {
                // An anonymous account would take the place of others that log in from its host.
                let is_built_in = account.name == "mariadb.sys"
                    || (is_mariadb && matches!(account.name.as_str(), "root" | ""));
                let message = "the accounts root and mariadb.sys and anonymous ones are left out";
                return is_built_in.then(|| left_out(message, false));
            }
            Some(database) if database.kind == "database" => &database.name,
            Some(object) => &object.database,
            None if sql.has_rows() || sql.is(0, "USE") => &self.database,
            None => return None,
        };
        self.is_system_database(database).then(|| left_out(SYSTEM_DATABASES_NOTE, true))
    }
}
