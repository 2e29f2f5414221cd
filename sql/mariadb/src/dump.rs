//! Translates the statements of a dump, whose meaning depends on the earlier statements of their file.

use std::collections::HashMap;

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Tok, VERSION_NUMBER};

use super::head::{Head, Subject};
use super::rewrite::{Context, Note, Origin, Rewrite};
use super::settings::assigned_sql_mode;
use super::statement::{Translation, Untranslatable, translate};

/// Databases whose tables are the server's own.
const SYSTEM_DATABASES: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];
const SYSTEM_DATABASES_NOTE: &str =
    "MariaDB's system databases are left out; to import accounts, dump them with --system=users";

/// The role under which `mariadb-dump --system=users` creates the other roles.
const IMPORT_ROLE: &str = "mariadb_dump_import_role";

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
    /// Creates the translator for a file that starts with `database` as its default.
    pub fn new(database: &str, origin: Origin) -> DumpTranslator {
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

    /// Returns the note for rows that [are left out](DumpTranslator::skips_rows).
    pub fn skipped_rows() -> Translation {
        left_out(SYSTEM_DATABASES_NOTE, true)
    }

    fn is_system_database(&self, name: &str) -> bool {
        self.origin != Origin::Unknown && SYSTEM_DATABASES.contains(&name)
    }

    /// Translates the next statement. Updates `options`, with which the file is read, if the statement sets
    /// `sql_mode`.
    ///
    /// # Errors
    ///
    /// Fails if it has no translation.
    pub fn translate(
        &mut self,
        statement: &[u8],
        options: &mut ParseOptions,
    ) -> Result<Translation, Untranslatable> {
        let database = self.database.clone();
        let sql_mode = self.sql_mode.clone();
        let context = Context {
            origin: self.origin,
            database: &database,
            sql_mode: &sql_mode,
            source_version: VERSION_NUMBER,
            client_charset: options.charset,
            ..Context::default()
        };
        let sql = Rewrite::new(statement, context);
        let head = Head::parse(&sql, 0);
        let subject = head.subject(&sql);
        self.follow(&sql);
        if self.sql_mode != sql_mode {
            *options = Context { sql_mode: &self.sql_mode, ..context }.options();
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
