//! A statement that is being translated: its [tokens](TokenEditor), its context, and what has been found in
//! it.

use std::ops::Deref;

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, MarkupKind};
pub(super) use rutile_parser::text::editor::Span;
use rutile_parser::text::editor::TokenEditor;
use rutile_types::{Charset, SqlMode};

/// The origin of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Origin {
    /// MariaDB has printed it, in a dump or for `SHOW CREATE` or `SHOW GRANTS`.
    #[default]
    Definition,
    /// MariaDB's binlog, which has statements as users typed them.
    Binlog,
    /// A dump of either MariaDB or MySQL. Only what MySQL would reject is translated.
    Unknown,
}

/// The inputs of a translation other than the statement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Context<'a> {
    pub origin: Origin,
    /// The default database.
    pub database: &'a str,
    /// The collation of the statement's database. If it is empty, tables that name none are taken to be
    /// `utf8mb4`.
    pub database_collation: &'a str,
    /// The names of MariaDB's `sql_mode`, separated by commas.
    pub sql_mode: &'a str,
    /// See [`ParseOptions::source_version`].
    pub source_version: u32,
    /// The character set of the statement. `None` stands for UTF-8.
    pub client_charset: Option<Charset>,
    /// For `ALTER TABLE` and `CREATE INDEX`: the table's `SHOW CREATE TABLE` on the target before the
    /// statement, if the table exists.
    pub table: Option<&'a [u8]>,
}

impl Context<'_> {
    pub(super) fn has_mode(&self, mode: &str) -> bool {
        self.sql_mode.split(',').any(|name| name.eq_ignore_ascii_case(mode))
    }

    pub(super) fn options(&self) -> ParseOptions {
        let modes = self.sql_mode.split(',').filter_map(|name| SqlMode::parse(name).ok());
        ParseOptions::from_sql_mode(SqlMode(modes.fold(0, |bits, mode| bits | mode.0)))
            .with_source_version(self.source_version)
            .with_charset(self.client_charset.unwrap_or(Charset::Utf8mb4))
    }
}

/// One change that a translation has made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// A description of the change. It names no object, so equal changes have equal messages.
    pub message: String,
    /// The change affects comparisons, uniqueness or other behaviour.
    pub is_warning: bool,
    /// The column or index, if the change concerns one.
    pub part: Option<String>,
}

/// The columns that a foreign key references.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reference {
    pub database: Option<String>,
    pub table: String,
    /// In lower case.
    pub columns: Vec<String>,
}

/// The leading columns that an index holds in full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Index {
    /// In lower case.
    pub columns: Vec<String>,
    /// These columns alone are unique.
    pub is_unique: bool,
}

/// The verbs of the statements of which only the first token is read. Rows are never translated, and can be
/// many.
const ROW_VERBS: [&str; 2] = ["INSERT", "REPLACE"];

/// A statement that is being translated, and what has been found in it.
pub(super) struct Rewrite<'a> {
    pub context: Context<'a>,
    editor: TokenEditor,
    /// The character set to which a collation without one in its name applies.
    pub charset: Option<Charset>,
    /// Statements that must run before this one.
    pub before: Vec<String>,
    /// Statements that must run after this one.
    pub after: Vec<String>,
    /// The statement must not run at all.
    pub is_skipped: bool,
    pub notes: Vec<Note>,
    /// The reasons why the statement cannot be translated.
    pub refusals: Vec<String>,
    pub indexes: Vec<Index>,
    pub references: Vec<Reference>,
}

impl Deref for Rewrite<'_> {
    type Target = TokenEditor;

    fn deref(&self) -> &TokenEditor {
        &self.editor
    }
}

impl<'a> Rewrite<'a> {
    pub fn new(statement: &[u8], context: Context<'a>) -> Rewrite<'a> {
        Rewrite {
            context,
            editor: read(statement.to_vec(), context.options()),
            charset: None,
            before: Vec::new(),
            after: Vec::new(),
            is_skipped: false,
            notes: Vec::new(),
            refusals: Vec::new(),
            indexes: Vec::new(),
            references: Vec::new(),
        }
    }

    /// Returns whether the statement is an INSERT or REPLACE, of which only the first token is read.
    pub fn has_rows(&self) -> bool {
        self.is_any(0, &ROW_VERBS)
    }

    /// Returns whether the statement is known to be MariaDB's.
    pub fn is_mariadb(&self) -> bool {
        self.context.origin != Origin::Unknown
    }

    /// Turns the comments that only MariaDB executes into ones that MySQL executes. Discards the edits.
    pub fn enable_comments(&mut self) {
        let source = self.source();
        let markup = Lexer::new(source, self.options()).with_mariadb_comments().markup();
        let mut text = Vec::with_capacity(source.len());
        let mut copied = 0;
        for opening in markup.iter().filter(|markup| markup.kind == MarkupKind::MariadbOpening) {
            text.extend_from_slice(&source[copied..opening.span.start]);
            text.extend_from_slice(b"/*! ");
            copied = opening.span.end;
        }
        text.extend_from_slice(&source[copied..]);
        self.editor = read(text, self.options());
    }

    // The edits are not reached through `DerefMut`, which would keep their arguments from reading the
    // statement.
    pub fn replace(&mut self, span: Span, text: &str) {
        self.editor.replace(span, text);
    }

    pub fn remove(&mut self, span: Span) {
        self.editor.remove(span);
    }

    pub fn prepend(&mut self, at: usize, text: &str) {
        self.editor.prepend(at, text);
    }

    pub fn append(&mut self, at: usize, text: &str) {
        self.editor.append(at, text);
    }

    /// Removes the commas of the items that have been removed from a list, and adds items at its end.
    pub fn finish_list(&mut self, items: &[Span], additions: &[String]) {
        let mut has_items = false;
        for (index, item) in items.iter().enumerate() {
            let is_kept = !self.is_removed(item.clone());
            if index > 0 && !(has_items && is_kept) {
                self.remove(item.start - 1..item.start);
            }
            has_items |= is_kept;
        }
        if let Some(last) = items.last().filter(|_| !additions.is_empty()) {
            let separator = if has_items { ", " } else { " " };
            self.append(last.end - 1, &format!("{separator}{}", additions.join(", ")));
        }
    }

    /// Records a change that keeps the behaviour.
    pub fn note(&mut self, part: Option<&str>, message: &str) {
        self.add_note(part, message, false);
    }

    /// Records a change that affects the behaviour.
    pub fn warn(&mut self, part: Option<&str>, message: &str) {
        self.add_note(part, message, true);
    }

    fn add_note(&mut self, part: Option<&str>, message: &str, is_warning: bool) {
        let note = Note { message: message.to_owned(), is_warning, part: part.map(str::to_owned) };
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Records a feature that has no translation.
    pub fn refuse(&mut self, reason: &str) {
        if !self.refusals.iter().any(|earlier| earlier == reason) {
            self.refusals.push(reason.to_owned());
        }
    }

    /// Makes the edits visible to reads. Positions after the first edit change.
    pub fn commit(&mut self) {
        self.editor = read(self.statement(), self.options());
    }
}

fn read(text: Vec<u8>, options: ParseOptions) -> TokenEditor {
    let first = Lexer::new(&text, options).next_token();
    let has_rows =
        ROW_VERBS.iter().any(|verb| text[first.start..first.end].eq_ignore_ascii_case(verb.as_bytes()));
    TokenEditor::with_limit(text, options, if has_rows { 1 } else { usize::MAX })
}
