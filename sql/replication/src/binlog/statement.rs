//! The statements in the binary log: what each means to the job, and the session in which it ran.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};

use mysql_async::binlog::events::{ExecuteLoadQueryEvent, QueryEvent};
use rutile_mariadb::{Context, Ignored, Origin, Translation};
use rutile_parser::ast::{AlterAction, FlushTarget, ObjectName, PartitionAction, Statement};
use rutile_parser::lexer::{Tok, tokenize};
use rutile_parser::text::charset::to_utf8;
use rutile_parser::text::secrets;
use rutile_parser::{ParseOptions, parse_one};
use rutile_transfer::load::TableName;
use rutile_types::{Charset, Collation, SqlMode};

use super::status::StatusVariables;
use super::uses::{Redefinition, Use, qualified, redefinitions, uses};
use crate::definitions::ObjectKind;
use crate::scope::Scope;

/// The modes that affect the meaning of a definition. The others matter to stored programs, and to the rows that
/// ALTER TABLE converts.
const DEFINITION_MODES: u64 = SqlMode::REAL_AS_FLOAT.0
    | SqlMode::PIPES_AS_CONCAT.0
    | SqlMode::ANSI_QUOTES.0
    | SqlMode::HIGH_NOT_PRECEDENCE.0
    | SqlMode::IGNORE_SPACE.0
    | SqlMode::NO_AUTO_VALUE_ON_ZERO.0
    | SqlMode::NO_BACKSLASH_ESCAPES.0;
/// The words that can precede the first table of a statement that changes rows.
const DML_WORDS: &str = "INSERT REPLACE UPDATE DELETE SELECT DO CALL WITH LOW_PRIORITY DELAYED HIGH_PRIORITY QUICK IGNORE INTO FROM";
/// MariaDB's bit for `explicit_defaults_for_timestamp` among the flags of an event.
const MARIADB_EXPLICIT_DEFAULTS: u32 = 1 << 24;
/// MariaDB's `TIME_ROUND_FRACTIONAL`, without which it truncates fractions of seconds.
const MARIADB_ROUNDS_FRACTIONS: u64 = 1 << 34;
/// The reason why a write in statement format cannot be applied.
pub const NOT_ROW_FORMAT: &str = "a session of the source does not have binlog_format = 'ROW'";
const EXCERPT_CHARS_MAX: usize = 200;

/// An object whose definition a statement changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changed {
    Database(String),
    /// A table or a view.
    Table(TableName),
    /// A stored program in this database.
    Program(String),
}

impl Changed {
    fn is_followed(&self, scope: &Scope) -> bool {
        match self {
            Changed::Database(database) | Changed::Program(database) => scope.follows(database),
            Changed::Table(name) => scope.follows_table(name),
        }
    }
}

/// The effect of a statement on the job. Savepoints have a hash of their name.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    Begin,
    Commit,
    Rollback,
    Savepoint(u64),
    RollbackTo(u64),
    /// XA statements, with the text of the transaction's name.
    XaEnd(String),
    XaCommit(String),
    XaRollback(String),
    /// The statement changes followed objects. A spatial reference system is not listed.
    Definition(Vec<Changed>),
    Accounts,
    /// A write in statement format that names no followed table as its target. It may still reach one through a
    /// trigger, a view, a stored function or a foreign key.
    IndirectWrite,
    /// The statement does not concern the copy.
    Nothing,
    /// The statement is unknown, and is skipped.
    Unknown,
    /// The statement concerns the copy, but cannot be applied, for this reason.
    Refused(&'static str),
}

/// The connection that has run a statement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct SessionId {
    pub server_id: u32,
    pub thread_id: u32,
}

/// A statement, with the settings of its session.
#[derive(Debug, Default)]
pub struct LoggedStatement {
    pub text: Vec<u8>,
    /// The default database.
    pub database: String,
    pub session: SessionId,
    /// Whether the statement, or the stored program that has run it, has used a temporary table or the id of its
    /// connection.
    pub is_thread_specific: bool,
    pub is_mariadb: bool,
    /// See [`ParseOptions::source_version`].
    source_version: u32,
    client_charset: Option<Charset>,
    /// MariaDB's names for `sql_mode`.
    mode_names: String,
    /// The Unix time at which the statement began.
    time_s: u32,
    pub status: StatusVariables,
}

impl LoggedStatement {
    pub fn new(
        query: &QueryEvent<'_>,
        time_s: u32,
        is_mariadb: bool,
        source_version: u32,
    ) -> LoggedStatement {
        // MySQL appends this to the CREATE TABLE that it logs for CREATE TABLE … SELECT.
        let text = query.query_raw().strip_suffix(b" START TRANSACTION").unwrap_or(query.query_raw());
        let mut statement = LoggedStatement {
            text: text.to_vec(),
            database: query.schema().into_owned(),
            is_mariadb,
            source_version,
            time_s,
            status: StatusVariables::decode(query.status_vars_raw()),
            ..LoggedStatement::default()
        };
        let client_collation =
            statement.status.collations.and_then(|[client, ..]| statement.collation(client));
        statement.client_charset = client_collation.map(Collation::charset);
        if is_mariadb {
            statement.mode_names = rutile_mariadb::sql_mode_names(statement.status.sql_mode);
        }
        statement
    }

    /// Returns the LOAD DATA statement of an event.
    pub fn of_load(
        load: &ExecuteLoadQueryEvent<'_>,
        is_mariadb: bool,
        source_version: u32,
    ) -> LoggedStatement {
        let query = QueryEvent::new(load.status_vars_raw(), load.schema_raw()).with_query(load.query_raw());
        LoggedStatement::new(&query, 0, is_mariadb, source_version)
    }

    /// Returns the collation that has this id on the source.
    fn collation(&self, id: u16) -> Option<Collation> {
        if self.is_mariadb { rutile_mariadb::collation_by_id(id) } else { Collation::from_id(id) }
    }

    /// Returns the beginning of the text, without passwords.
    pub fn excerpt(&self) -> String {
        String::from_utf8_lossy(&secrets::redact(&self.utf8(&self.text), self.options()))
            .chars()
            .take(EXCERPT_CHARS_MAX)
            .collect()
    }

    /// Describes the statement and the reason why it has failed, without passwords.
    pub fn failure(&self, reason: &str) -> String {
        let reason =
            if secrets::may_have_secret(&self.text) { secrets::redact_message(reason) } else { reason };
        format!("{}: {reason}", self.excerpt())
    }

    /// Returns the statement that reproduces the session's settings, other than its time zone.
    pub fn setup(&self, is_program: bool) -> String {
        let status = &self.status;
        let mut modes = SqlMode(status.sql_mode);
        if self.is_mariadb {
            // MariaDB uses this bit for another mode.
            modes = modes.without(SqlMode::TIME_TRUNCATE_FRACTIONAL);
        }
        if !is_program && self.verb() == "ALTER" {
            modes = modes.without(SqlMode::NO_ENGINE_SUBSTITUTION).without(SqlMode::TRADITIONAL);
            if self.is_mariadb {
                // MariaDB ignores it when it converts a column.
                modes = modes.without(SqlMode::ALLOW_INVALID_DATES);
                if status.sql_mode & MARIADB_ROUNDS_FRACTIONS == 0 {
                    modes.0 |= SqlMode::TIME_TRUNCATE_FRACTIONAL.0;
                }
            } else if modes.is_strict() {
                // The source has converted no invalid date. It may have kept some, because it rebuilds fewer
                // tables than Rutile.
                modes = modes.without(SqlMode::NO_ZERO_DATE).without(SqlMode::NO_ZERO_IN_DATE);
                modes.0 |= SqlMode::ALLOW_INVALID_DATES.0;
            }
        } else if !is_program {
            modes.0 &= DEFINITION_MODES;
        }
        let mut setup =
            format!("SET sql_mode = '{modes}', timestamp = {}.{:06}", self.time_s, status.microseconds);
        // Rutile, whose `source_version` is 0, does not log the locale.
        if self.source_version != 0 {
            setup += &format!(", lc_time_names = {}", status.locale);
        }
        let has_mariadb_flag = self.is_mariadb && status.flags & MARIADB_EXPLICIT_DEFAULTS != 0;
        if let Some(is_on) = status.explicit_defaults_for_timestamp.or(has_mariadb_flag.then_some(true)) {
            setup += &format!(", explicit_defaults_for_timestamp = {}", u8::from(is_on));
        }
        let name = |id: Option<u16>| self.collation(id?).map(Collation::name);
        for (variable, value) in [
            ("character_set_client", self.client_charset.map(Charset::name)),
            ("collation_connection", name(status.collations.map(|[_, connection, _]| connection))),
            ("collation_server", name(status.collations.map(|[.., server]| server))),
            ("default_collation_for_utf8mb4", name(status.default_collation_for_utf8mb4)),
        ] {
            setup.extend(value.map(|value| format!(", {variable} = '{value}'")));
        }
        setup
    }

    /// Returns the text of a MySQL statement without the `ignored` clauses, ALGORITHM and LOCK.
    pub fn without(&self, ignored: Ignored) -> Vec<u8> {
        let sql_mode = self.definition_modes();
        rutile_mariadb::strip_clauses(&self.text, Context { sql_mode: &sql_mode, ..self.context() }, ignored)
    }

    /// Removes the clauses on the source's files from `text`, which is the statement or a part of its translation.
    pub fn without_file_clauses(&self, text: &[u8]) -> Translation {
        let sql_mode = self.definition_modes();
        rutile_mariadb::strip_file_clauses(text, Context { sql_mode: &sql_mode, ..self.context() })
    }

    fn definition_modes(&self) -> String {
        SqlMode(self.status.sql_mode & DEFINITION_MODES).to_string()
    }

    /// Returns what a translation knows without asking the copy.
    pub fn context(&self) -> Context<'_> {
        Context {
            origin: Origin::Binlog,
            database: &self.database,
            sql_mode: &self.mode_names,
            source_version: self.source_version,
            client_charset: self.client_charset,
            ..Context::default()
        }
    }

    fn options(&self) -> ParseOptions {
        ParseOptions::from_sql_mode(SqlMode(self.status.sql_mode)).with_source_version(self.source_version)
    }

    /// Converts the statement or its translation to UTF-8, as the copy will.
    fn utf8<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        to_utf8(text, self.options().with_charset(self.client_charset.unwrap_or(Charset::Utf8mb4)))
    }

    /// Returns the kind and the text of the first tokens.
    fn tokens(&self, count: usize) -> Vec<(Tok, String)> {
        let text = self.utf8(&self.text);
        tokenize(&text, self.options())
            .take_while(|token| token.kind != Tok::Error)
            .take(count)
            .map(|token| (token.kind, String::from_utf8_lossy(&text[token.start..token.end]).into_owned()))
            .collect()
    }

    /// Decides what to do with the statement, which need not be valid here.
    pub fn effect(&self, scope: &Scope) -> Effect {
        let tokens = self.tokens(8);
        let upper: Vec<String> = tokens.iter().map(|(_, text)| text.to_ascii_uppercase()).collect();
        let words: Vec<&str> = upper.iter().map(String::as_str).collect();
        let savepoint = || {
            let mut hasher = DefaultHasher::new();
            words.last().map(|name| name.trim_matches(['`', '"'])).hash(&mut hasher);
            hasher.finish()
        };
        match words[..] {
            ["BEGIN", ..] | ["XA", "START" | "BEGIN", ..] => Effect::Begin,
            ["COMMIT", ..] => Effect::Commit,
            ["ROLLBACK", "TO", ..] => Effect::RollbackTo(savepoint()),
            ["ROLLBACK", ..] => Effect::Rollback,
            ["SAVEPOINT", ..] => Effect::Savepoint(savepoint()),
            ["XA", "END", ..] => Effect::XaEnd(words[2..].concat()),
            ["XA", "COMMIT", ..] => Effect::XaCommit(words[2..].concat()),
            ["XA", "ROLLBACK", ..] => Effect::XaRollback(words[2..].concat()),
            ["GRANT" | "REVOKE", ..] | ["SET", "PASSWORD" | "DEFAULT", ..] => Effect::Accounts,
            // MariaDB's ANALYZE UPDATE runs the statement.
            ["ANALYZE", second, ..] if is_dml_word(second) => self.write_effect(scope),
            [] | ["ANALYZE" | "OPTIMIZE" | "REPAIR" | "RELEASE", ..] => Effect::Nothing,
            // A loadable function.
            ["CREATE", "FUNCTION" | "AGGREGATE", ..] if words.contains(&"SONAME") => Effect::Unknown,
            [first, ..] if is_dml_word(first) || first == "LOAD" => self.write_effect(scope),
            ["SET", "STATEMENT", ..] if self.prefixed_verb().is_some_and(|verb| is_dml_word(&verb)) => {
                self.write_effect(scope)
            }
            // In row format, the log has a plain CREATE TABLE and the rows instead.
            ["CREATE" | "SET", ..] if matches!(self.parse(), Some(Statement::CreateTable(create)) if create.select.is_some()) => {
                self.write_effect(scope)
            }
            ["CREATE" | "DROP", "TEMPORARY", ..] | ["CREATE", "OR", "REPLACE", "TEMPORARY", ..] => {
                Effect::Nothing
            }
            _ => match self.parsed_effect().unwrap_or_else(|| self.subject_effect()) {
                Effect::Definition(objects) => {
                    match objects.iter().filter(|object| object.is_followed(scope)).count() {
                        count if count == objects.len() => Effect::Definition(objects),
                        0 => Effect::Nothing,
                        _ => Effect::Refused("it changes both followed and other databases or tables"),
                    }
                }
                effect => effect,
            },
        }
    }

    /// Returns the followed objects among those whose definitions the statement changes.
    pub fn followed_objects(&self, scope: &Scope) -> Vec<Changed> {
        let Some(Effect::Definition(mut objects)) = self.parsed_effect() else { return Vec::new() };
        objects.retain(|object| object.is_followed(scope));
        objects
    }

    /// Returns the tables of `CREATE TEMPORARY TABLE` or `DROP TEMPORARY TABLE`, and nothing for other
    /// statements.
    pub fn temporary_tables(&self) -> Vec<Changed> {
        let is_temporary = self
            .tokens(4)
            .iter()
            .any(|(kind, text)| *kind == Tok::Word && text.eq_ignore_ascii_case("TEMPORARY"));
        let names = match is_temporary.then(|| self.parse()).flatten() {
            Some(Statement::CreateTable(create)) if create.temporary => vec![create.name],
            Some(Statement::DropTable(drop)) if drop.temporary => drop.names,
            _ => Vec::new(),
        };
        let table = |name: ObjectName| TableName {
            database: name.schema.unwrap_or_else(|| self.database.clone()),
            table: name.name,
        };
        names.into_iter().map(table).map(Changed::Table).collect()
    }

    /// Returns the first word in upper case, or nothing if the statement does not begin with a word.
    pub fn verb(&self) -> String {
        match self.tokens(1).first() {
            Some((Tok::Word, text)) => text.to_ascii_uppercase(),
            _ => String::new(),
        }
    }

    /// Returns whether the statement counts as a write to the databases of `scope`. Unlike
    /// [`LoggedStatement::effect`], this errs on the side of a write: a statement that is not understood
    /// counts.
    pub fn may_write(&self, scope: &Scope) -> bool {
        let Some(words) = self.all_words() else { return true };
        if self.is_housekeeping(&words) {
            return false;
        }
        !scope.is_filtered() || scope.follows(&self.database) || words.iter().any(|word| scope.follows(word))
    }

    /// Returns whether a schema change of the `changed` objects may rename a table, or one of `columns`.
    pub fn may_rename(&self, changed: &[Changed], columns: &[String]) -> bool {
        let Some(words) = self.all_words() else { return true };
        let has = |wanted: &str| words.iter().any(|word| word.to_lowercase() == wanted.to_lowercase());
        let names_column = columns.iter().any(|column| has(column));
        (has("RENAME") && changed.len() > 1) || ((has("RENAME") || has("CHANGE")) && names_column)
    }

    /// Returns the text of all tokens, with names unquoted. Returns `None` if the lexer fails, or may skip a
    /// comment that MariaDB has run.
    fn all_words(&self) -> Option<Vec<String>> {
        let text = self.utf8(&self.text);
        let has = |marker: &[u8]| text.windows(marker.len()).any(|window| window == marker);
        if self.is_mariadb && (has(b"/*M!") || has(b"/*!")) {
            return None;
        }
        let mut words = Vec::new();
        for token in tokenize(&text, self.options()) {
            if token.kind == Tok::Error {
                return None;
            }
            words.push(unquote(&String::from_utf8_lossy(&text[token.start..token.end])));
        }
        Some(words)
    }

    /// Returns whether the statement only controls a transaction, maintains the server, or changes a table in
    /// which Amazon RDS keeps its own records, such as `mysql.rds_heartbeat2`.
    fn is_housekeeping(&self, words: &[String]) -> bool {
        let upper: Vec<String> = words.iter().map(|word| word.to_ascii_uppercase()).collect();
        let upper: Vec<&str> = upper.iter().map(String::as_str).collect();
        // What follows the first table of a statement that changes rows, if that table belongs to RDS.
        let first_table = words.iter().take_while(|word| is_dml_word(word)).count();
        let after_rds_table = match &words[first_table..] {
            [database, dot, table, ..] if dot == "." && is_rds_table(database, table) => {
                Some(&upper[first_table + 3..])
            }
            _ => None,
        };
        match upper[..] {
            ["BEGIN" | "COMMIT"] | ["ROLLBACK" | "SAVEPOINT" | "FLUSH", ..] => true,
            // MariaDB's ANALYZE UPDATE runs the statement.
            ["ANALYZE", "TABLE" | "TABLES" | "LOCAL" | "NO_WRITE_TO_BINLOG", ..] => true,
            ["INSERT" | "REPLACE", ..] => after_rds_table.is_some(),
            // UPDATE and DELETE could name further tables.
            ["UPDATE" | "DELETE", ..] => matches!(after_rds_table, Some([] | ["SET" | "WHERE", ..])),
            _ => {
                let Some(Effect::Definition(objects)) = self.parsed_effect() else { return false };
                let belongs_to_rds = |object: &Changed| matches!(object, Changed::Table(name) if is_rds_table(&name.database, &name.table));
                !objects.is_empty() && objects.iter().all(belongs_to_rds)
            }
        }
    }

    /// Returns the first word of the statement that follows MariaDB's `SET STATEMENT … FOR`.
    fn prefixed_verb(&self) -> Option<String> {
        let mut tokens = self.tokens(usize::MAX).into_iter().map(|(_, text)| text);
        tokens.find(|text| text.eq_ignore_ascii_case("FOR"))?;
        tokens.next()
    }

    /// Returns the effect of a write that is logged in statement format.
    fn write_effect(&self, scope: &Scope) -> Effect {
        let opened = self.status.databases.as_ref().filter(|names| !names.is_empty());
        if opened.is_some_and(|names| names.iter().all(|name| !name.is_empty() && !scope.follows(name))) {
            return Effect::Nothing;
        }
        let Some(statement) = self.parse() else { return Effect::Refused(NOT_ROW_FORMAT) };
        let is_followed = |used: &Use| matches!(used, Use::Write { table, .. } if scope.follows_table(table));
        let creates_followed = matches!(&statement, Statement::CreateTable(create)
            if !create.temporary && scope.follows_table(&qualified(&create.name, &self.database)));
        if creates_followed || uses(&statement, &self.database, &|_, _| false).iter().any(is_followed) {
            return Effect::Refused(NOT_ROW_FORMAT);
        }
        Effect::IndirectWrite
    }

    /// Parses the statement, or its translation if it is MariaDB's.
    pub fn parse(&self) -> Option<Statement> {
        let has = |marker: &[u8]| self.text.windows(marker.len()).any(|window| window == marker);
        // The translation does not look into INSERT and REPLACE, where the lexer would skip what MariaDB has run.
        if self.is_mariadb
            && (has(b"/*M!") || has(b"/*!1"))
            && self.prefixed_verb().into_iter().chain([self.verb()]).any(|verb| is_dml_word(&verb))
        {
            return None;
        }
        // The translation is what will run. It includes the comments that only MariaDB runs.
        let translation =
            self.is_mariadb.then(|| rutile_mariadb::translate(&self.text, self.context()).ok()).flatten();
        translation
            .and_then(|translation| self.parse_part(translation.statements.last()?))
            .or_else(|| self.parse_part(&self.text))
    }

    /// Parses `text`, which is the statement or a part of its translation.
    pub fn parse_part(&self, text: &[u8]) -> Option<Statement> {
        let parsed = parse_one(String::from_utf8_lossy(&self.utf8(text)).as_bytes(), self.options());
        parsed.ok().map(|parsed| parsed.statement)
    }

    /// Returns the objects that the statement creates, replaces, renames or drops, in any database.
    pub fn redefinitions(&self) -> Vec<Redefinition> {
        if !matches!(self.verb().as_str(), "CREATE" | "ALTER" | "DROP" | "RENAME" | "SET") {
            return Vec::new();
        }
        // The translation of MariaDB's OR REPLACE would look like the creation of a new object.
        if let Some(statement) = self.parse_part(&self.text) {
            return redefinitions(&statement, &self.database);
        }
        let Some(subject) = rutile_mariadb::subject(&self.text, self.context()) else { return Vec::new() };
        let (kind, database) = match subject.kind.as_str() {
            "table" | "tables" | "view" => (ObjectKind::Table, &subject.database),
            "function" => (ObjectKind::Function, &subject.database),
            "procedure" => (ObjectKind::Procedure, &subject.database),
            "trigger" => (ObjectKind::Trigger, &subject.database),
            "database" => (ObjectKind::Database, &subject.name),
            _ => return Vec::new(),
        };
        let name = TableName { database: database.clone(), table: subject.name.clone() };
        vec![Redefinition { kind, name, is_new: false }]
    }

    /// Returns the effect of a statement that Rutile's parser accepts, at least in translation.
    fn parsed_effect(&self) -> Option<Effect> {
        let database = |name: &ObjectName| name.schema.clone().unwrap_or_else(|| self.database.clone());
        let table = |name: &ObjectName| {
            Changed::Table(TableName { database: database(name), table: name.name.clone() })
        };
        let program = |name: &ObjectName| Changed::Program(database(name));
        let statement = self.parse()?;
        Some(Effect::Definition(match &statement {
            Statement::CreateDatabase(create) => vec![Changed::Database(create.name.clone())],
            Statement::AlterDatabase(alter) => {
                vec![Changed::Database(alter.name.clone().unwrap_or_else(|| self.database.clone()))]
            }
            Statement::DropDatabase(drop) => vec![Changed::Database(drop.name.clone())],
            Statement::SpatialSystem(_) => Vec::new(),
            Statement::CreateTable(create) => vec![table(&create.name)],
            Statement::CreateView(create) => vec![table(&create.name)],
            Statement::AlterTable(alter) => {
                let others = alter.actions.iter().filter_map(|action| match action {
                    AlterAction::RenameTable(other)
                    | AlterAction::Partition(PartitionAction::Exchange { table: other, .. }) => Some(other),
                    _ => None,
                });
                others.chain([&alter.table]).map(table).collect()
            }
            Statement::CreateIndex(create) => vec![table(&create.table)],
            Statement::DropIndex(drop) => vec![table(&drop.table)],
            Statement::TruncateTable(name) => vec![table(name)],
            Statement::DropTable(drop) | Statement::DropView(drop) => drop.names.iter().map(table).collect(),
            Statement::RenameTable(pairs) => {
                pairs.iter().flat_map(|(from, to)| [table(from), table(to)]).collect()
            }
            Statement::CreateRoutine(create) => vec![program(&create.name)],
            Statement::CreateTrigger(create) => vec![program(&create.name)],
            Statement::CreateEvent(create) => vec![program(&create.name)],
            Statement::AlterEvent(alter) => alter.rename.iter().chain([&alter.name]).map(program).collect(),
            Statement::AlterRoutine { name, .. } | Statement::DropProgram { name, .. } => vec![program(name)],
            Statement::Flush { targets, .. } => {
                let reloads = targets.iter().any(|target| matches!(target, FlushTarget::Privileges));
                return Some(if reloads { Effect::Accounts } else { Effect::Nothing });
            }
            _ => return None,
        }))
    }

    /// Returns the effect according to the statement's first words. The copy then reports what it does not
    /// support.
    fn subject_effect(&self) -> Effect {
        let Some(subject) = rutile_mariadb::subject(&self.text, self.context()) else {
            return Effect::Unknown;
        };
        Effect::Definition(vec![match subject.kind.as_str() {
            "user" | "role" => return Effect::Accounts,
            "database" => Changed::Database(subject.name),
            "table" | "tables" | "view" | "sequence" => {
                Changed::Table(TableName { database: subject.database, table: subject.name })
            }
            "procedure" | "function" | "trigger" | "event" | "package" => Changed::Program(subject.database),
            _ => return Effect::Unknown,
        }])
    }
}

fn is_dml_word(word: &str) -> bool {
    DML_WORDS.split(' ').any(|other| other.eq_ignore_ascii_case(word))
}

fn is_rds_table(database: &str, table: &str) -> bool {
    database == "mysql" && table.starts_with("rds_")
}

/// Removes the backticks or double quotes around a name.
fn unquote(token: &str) -> String {
    for quote in ["`", "\""] {
        if let Some(name) = token.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
            return name.replace(&quote.repeat(2), quote);
        }
    }
    token.to_owned()
}

#[cfg(test)]
mod tests {
    use rutile_schema::model::replica::ReplicaSettings;

    use super::*;

    fn effect(text: &str, database: &str, followed: &[&str]) -> Effect {
        let databases = followed.iter().map(|name| (*name).to_owned()).collect();
        let scope = Scope::new(&ReplicaSettings { databases, ..ReplicaSettings::default() }, 0, 0).unwrap();
        let logged = LoggedStatement {
            text: text.into(),
            database: database.to_owned(),
            ..LoggedStatement::default()
        };
        logged.effect(&scope)
    }

    #[test]
    fn definitions_are_filtered_by_the_objects_that_they_change() {
        let table =
            |name: &str| Changed::Table(TableName { database: "shop".to_owned(), table: name.to_owned() });
        let of = |text: &str, database: &str| effect(text, database, &["shop"]);
        assert_eq!(
            of("ALTER TABLE shop.t RENAME shop.u", "blog"),
            Effect::Definition(vec![table("u"), table("t")])
        );
        assert_eq!(of("CREATE TABLE t (a NO SUCH TYPE)", "shop"), Effect::Definition(vec![table("t")]));
        assert_eq!(of("DROP TABLE blog.t", "shop"), Effect::Nothing);
        assert_eq!(of("DROP /*!40005 TEMPORARY */ TABLE IF EXISTS `t`", "shop"), Effect::Nothing);
        assert!(matches!(of("RENAME TABLE t TO blog.t", "shop"), Effect::Refused(_)));
        for text in ["ALTER USER u ACCOUNT LOCK", "GRANT r TO u", "DROP ROLE r", "FLUSH PRIVILEGES"] {
            assert_eq!(of(text, ""), Effect::Accounts, "{text}");
        }
    }

    #[test]
    fn statement_format_is_refused_if_it_names_a_followed_target() {
        for (text, is_refused) in [
            ("REPLACE INTO blog.sums SELECT COUNT(*) FROM t", false),
            ("UPDATE blog.t JOIN u SET t.a = u.a", false),
            ("CREATE TEMPORARY TABLE n SELECT f()", false),
            ("SELECT `blog`.`f`()", false),
            ("UPDATE blog.t, `shop`.u SET u.a = 1", true),
            ("delete from t", true),
            ("CREATE TABLE n SELECT RAND()", true),
            ("LOAD DATA INFILE 'f' INTO TABLE t", true),
            ("INSERT INTO blog.t NO SUCH SYNTAX", true),
            ("ANALYZE UPDATE t SET a = 1", true),
            ("SET STATEMENT max_statement_time = 1 FOR DELETE FROM t", true),
        ] {
            let expected = if is_refused { Effect::Refused(NOT_ROW_FORMAT) } else { Effect::IndirectWrite };
            assert_eq!(effect(text, "shop", &["shop"]), expected, "{text}");
        }
    }

    #[test]
    fn savepoints_and_xa_transactions_are_matched_by_name() {
        let of = |text: &str| effect(text, "", &[]);
        let Effect::Savepoint(name) = of("SAVEPOINT `a`") else { panic!("not a savepoint") };
        assert_eq!(of("ROLLBACK TO A"), Effect::RollbackTo(name));
        assert_ne!(of("ROLLBACK TO b"), Effect::RollbackTo(name));
        let Effect::XaEnd(name) = of("XA END X'61',X'',1") else { panic!("not an end") };
        assert_eq!(of("XA COMMIT X'61',X'',1"), Effect::XaCommit(name));
    }

    /// Returns whether a statement with the default database `other` writes to `followed`. Empty means all.
    fn writes(text: &str, followed: &[&str], is_mariadb: bool) -> bool {
        let databases = followed.iter().map(|name| (*name).to_owned()).collect();
        let scope = Scope::new(&ReplicaSettings { databases, ..ReplicaSettings::default() }, 0, 0).unwrap();
        let database = "other".to_owned();
        LoggedStatement { text: text.into(), database, is_mariadb, ..LoggedStatement::default() }
            .may_write(&scope)
    }

    #[test]
    fn only_housekeeping_is_no_write() {
        for (text, expected) in [
            ("BEGIN", false),
            ("/* note */ flush privileges", false),
            ("ANALYZE TABLE t", false),
            (
                "INSERT INTO mysql.rds_heartbeat2(id, value) values (1,2) ON DUPLICATE KEY UPDATE value = 2",
                false,
            ),
            ("DELETE FROM `mysql`.`rds_sysinfo` where name = 'x'", false),
            ("TRUNCATE TABLE mysql.rds_history", false),
            ("UPDATE mysql.rds_history, t SET t.a = 1", true),
            ("INSERT INTO t VALUES ('mysql.rds_')", true),
            ("INSERT INTO t SELECT * FROM mysql.rds_history", true),
            ("DROP TABLE t /* mysql.rds_ */", true),
            ("ANALYZE UPDATE t SET a = 1", true),
            ("CREATE USER u", true),
            ("FROBNICATE", true),
        ] {
            assert_eq!(writes(text, &[], false), expected, "{text}");
        }
    }

    #[test]
    fn filter_applies_to_names_and_not_to_other_text() {
        for (text, expected) in [
            ("DROP TABLE shop.t", true),
            ("DROP DATABASE `shop`", true),
            ("DROP TABLE workshop.t", false),
            ("INSERT INTO t VALUES ('shop') /* shop */", false),
            ("INSERT INTO t VALUES ('unterminated", true),
        ] {
            assert_eq!(writes(text, &["shop"], false), expected, "{text}");
        }
        assert!(writes("DROP TABLE t", &["other"], false));
        assert!(writes("DROP TABLE t /*M! , shop.t */", &["shop"], true));
    }
}
