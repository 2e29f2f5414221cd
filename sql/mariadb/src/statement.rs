//! Translates one statement.

use rutile_parser::lexer::Tok;
use rutile_parser::text::charset::{survives_encoding, to_utf8};
use rutile_parser::text::secrets::may_have_secret;
use rutile_parser::{ParseOptions, parse_one};

use super::head::{Head, Subject};
use super::rewrite::{Context, Index, Note, Origin, Reference, Rewrite};
use super::{accounts, alter, collations, expressions, programs, settings, table};

/// A translated statement.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Translation {
    /// The statements to run instead, in order. There are none if the statement means nothing here.
    pub statements: Vec<Vec<u8>>,
    pub subject: Option<Subject>,
    pub notes: Vec<Note>,
    /// The indexes that the statement gives its subject.
    pub(super) indexes: Vec<Index>,
    /// The targets of the foreign keys that the statement adds to its table.
    pub(super) references: Vec<Reference>,
}

/// A statement that has no translation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Untranslatable {
    pub subject: Option<Subject>,
    pub reason: String,
}

impl std::fmt::Display for Untranslatable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.subject {
            Some(subject) => write!(f, "{subject}: {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

impl std::error::Error for Untranslatable {}

/// Returns the object that a statement is about. For a table, it says whose definition [`Context::table`]
/// needs.
pub fn subject(statement: &[u8], context: Context<'_>) -> Option<Subject> {
    let sql = read(statement, context);
    Head::parse(&sql, 0).subject(&sql)
}

/// Translates a statement of MariaDB. A statement that needs no translation is returned as it is.
///
/// # Errors
///
/// Fails if the statement uses a feature that Rutile has no counterpart for.
pub fn translate(statement: &[u8], context: Context<'_>) -> Result<Translation, Untranslatable> {
    let Some(charset) = context.options().charset else { return translate_utf8(statement, context) };
    // The conversion must see the tokens that MariaDB has seen.
    let statement = read(statement, context).statement();
    let converted = to_utf8(&statement, context.options());
    let context = Context { client_charset: None, ..context };
    let mut translation = translate_utf8(&converted, context)?;
    for text in &mut translation.statements {
        *text = match std::str::from_utf8(text) {
            _ if **text == *converted => statement.clone(),
            Ok(sql) if survives_encoding(sql, charset, context.options()) => charset.encode(sql).into_owned(),
            _ => {
                let reason = format!("its translation cannot be written in {}; use utf8mb4", charset.name());
                return Err(Untranslatable { subject: translation.subject, reason });
            }
        };
    }
    Ok(translation)
}

fn translate_utf8(statement: &[u8], context: Context<'_>) -> Result<Translation, Untranslatable> {
    let mut sql = read(statement, context);
    let head = Head::parse(&sql, 0);
    let subject = head.subject(&sql);
    translate_head(&mut sql, &head);
    sql.commit();
    let head = Head::parse(&sql, 0);
    translate_body(&mut sql, &head);
    collations::translate(&mut sql);
    let text = sql.statement();
    let must_parse = (sql.is_mariadb() || head.is_program()) && !sql.has_rows() && !sql.is_skipped;
    if must_parse && sql.refusals.is_empty() {
        check_syntax(&mut sql, &head, &text);
    }
    if !sql.refusals.is_empty() {
        return Err(Untranslatable { subject, reason: sql.refusals.join("; ") });
    }
    let mut translation = Translation { subject, notes: sql.notes, ..Translation::default() };
    if !sql.is_skipped {
        translation.statements.extend(sql.before.into_iter().map(String::into_bytes));
        translation.statements.push(text);
        translation.statements.extend(sql.after.into_iter().map(String::into_bytes));
    }
    if head.noun == "table" {
        translation.indexes = sql.indexes;
        translation.references = sql.references;
    }
    Ok(translation)
}

/// Splits a statement into tokens, as MariaDB would.
fn read<'a>(statement: &[u8], context: Context<'a>) -> Rewrite<'a> {
    let mut sql = Rewrite::new(statement, context);
    sql.charset = collations::charset_of(context.database_collation);
    // Elsewhere in a dump, such comments hold what a MySQL server must not run.
    if context.origin == Origin::Binlog || Head::parse(&sql, 0).is("create", "table") {
        sql.enable_comments();
    }
    if context.origin == Origin::Binlog
        && sql.are(0, &["SET", "STATEMENT"])
        && let Some(end) = sql.find(0..sql.end(), &["FOR"])
    {
        sql.remove(0..end + 1);
        sql.commit();
    }
    sql
}

/// Translates the clauses that say how and under which condition a statement runs.
fn translate_head(sql: &mut Rewrite<'_>, head: &Head) {
    // MySQL has OR REPLACE for views and spatial reference systems.
    if head.verb == "create"
        && !matches!(head.noun.as_str(), "view" | "reference")
        && let Some(removal) = head.remove_or_replace(sql)
    {
        sql.before.push(removal);
    }
    if !sql.is_mariadb() || !matches!(head.noun.as_str(), "table" | "index") || head.is("create", "table") {
        return;
    }
    let is_alter = head.verb == "alter";
    for at in sql.outer(head.name.end..if is_alter { head.name.end + 1 } else { sql.end() }) {
        let is_name = matches!(sql.kind(at - 1), Tok::Comma | Tok::Dot) || sql.is_any(at - 1, &["TO", "ON"]);
        let is_option = head.noun == "index" && sql.is_any(at, &["ALGORITHM", "LOCK"]);
        if sql.is(at, "WAIT") && sql.kind(at + 1) == Tok::Int {
            sql.remove(at..at + 2);
        } else if sql.is(at, "NOWAIT") && !is_name {
            sql.remove(at..at + 1);
        } else if is_option && !is_name {
            sql.remove(at..sql.value_of(at) + 1);
        }
    }
    if is_alter {
        if sql.find(head.modifiers.clone(), &["IGNORE"]).is_some() {
            sql.refuse("ALTER IGNORE TABLE, which deletes duplicate rows, is not supported");
        }
        sql.remove(head.modifiers.clone());
        let condition = head.modifiers.end + 1..head.name.start;
        sql.is_skipped = !condition.is_empty() && sql.context.table.is_none();
        sql.remove(condition);
    } else if let Some(table) = head.indexed_table(sql).filter(|_| head.verb == "create") {
        let start = format!("ALTER TABLE {} ADD", sql.text(table.clone()));
        sql.replace(0..1, &start);
        sql.remove(table.start - 1..table.end);
    }
}

fn translate_body(sql: &mut Rewrite<'_>, head: &Head) {
    let rest = head.name.end..sql.end();
    let defines = matches!(head.verb.as_str(), "create" | "alter");
    match head.noun.as_str() {
        // None can exist.
        "sequence" | "package" if head.verb == "drop" => sql.is_skipped = true,
        "sequence" => sql.refuse(expressions::SEQUENCES),
        "package" => sql.refuse("packages are not supported"),
        _ if defines && sql.context.has_mode("ORACLE") && is_mode_dependent(sql, head) => {
            sql.refuse("sql_mode ORACLE is not supported");
        }
        "table" if head.verb == "create" => table::create(sql, &rest),
        "table" if head.verb == "alter" => alter::translate(sql, head),
        "database" if defines => remove_database_comment(sql, head),
        "view" if defines && sql.is_mariadb() => expressions::translate(sql, rest),
        "user" | "role" if sql.is_mariadb() => accounts::translate(sql, head),
        _ if defines && head.is_program() => programs::translate(sql, head),
        _ if sql.is_mariadb() && settings::is_for_replica(sql) => {
            sql.is_skipped = true;
            sql.note(None, "statements that set up a MariaDB replica are left out");
        }
        _ if head.verb == "set" => {
            settings::translate(sql);
            if sql.is_mariadb() {
                accounts::translate_set(sql);
            }
        }
        _ => {}
    }
}

/// Returns whether Oracle mode changes the meaning of a definition. MariaDB prints tables and views in its
/// own dialect.
fn is_mode_dependent(sql: &Rewrite<'_>, head: &Head) -> bool {
    head.is_program()
        || (sql.context.origin == Origin::Binlog && matches!(head.noun.as_str(), "table" | "view"))
}

fn remove_database_comment(sql: &mut Rewrite<'_>, head: &Head) {
    let is_comment = |&at: &usize| sql.is(at, "COMMENT") && sql.kind(sql.value_of(at)) == Tok::Str;
    let Some(at) = (head.name.start..sql.end()).find(is_comment) else { return };
    let end = sql.value_of(at) + 1;
    sql.remove(at..end);
    sql.is_skipped = head.verb == "alter" && at <= head.name.end && end == sql.end();
    sql.note(None, "the COMMENT of a database is removed");
}

/// Refuses a translated statement that Rutile's parser rejects.
fn check_syntax(sql: &mut Rewrite<'_>, head: &Head, text: &[u8]) {
    // The character set is unknown, and only its ASCII characters matter to the grammar.
    let text = String::from_utf8_lossy(text);
    let options = sql.context.options();
    let Err(error) = parse_one(text.as_bytes(), options) else { return };
    // A script for MySQL may rely on the server's own mode.
    if !sql.is_mariadb() && parse_one(text.as_bytes(), ParseOptions { ansi_quotes: true, ..options }).is_ok()
    {
        return;
    }
    let message = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    let reason = match message.split_once(" near '") {
        Some(_) if head.noun != "table" && may_have_secret(text.as_bytes()) => {
            "unsupported syntax".to_owned()
        }
        Some((_, text)) => format!("unsupported syntax near '{text}"),
        None => message,
    };
    sql.refuse(&reason);
}
