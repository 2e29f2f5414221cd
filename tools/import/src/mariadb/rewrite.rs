//! A statement as a list of tokens that can be edited one by one.
//!
//! The text between tokens is kept, including the markers of version comments. Positions are indexes of tokens, and
//! those past the end read as [`Tok::Eof`]. Reads see the tokens as they were before the edits, until
//! [`Rewrite::commit`].

use std::ops::Range;

use rutile_expr::{Charset, SqlMode};
use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, Tok, Token};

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
    /// The collation of the statement's database. If it is empty, tables that name none are taken to be `utf8mb4`.
    pub database_collation: &'a str,
    /// The names of MariaDB's `sql_mode`, separated by commas.
    pub sql_mode: &'a str,
    /// See [`ParseOptions::source_version`].
    pub source_version: u32,
    /// For `ALTER TABLE` and `CREATE INDEX`: the table's `SHOW CREATE TABLE` on the target before the statement, if the
    /// table exists.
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

/// A range of tokens.
pub(super) type Span = Range<usize>;

/// A token and its edits.
struct Piece {
    token: Token,
    prefix: String,
    replacement: Option<String>,
    suffix: String,
}

/// A statement that is being translated, and what has been found in it.
pub(super) struct Rewrite<'a> {
    pub context: Context<'a>,
    text: Vec<u8>,
    pieces: Vec<Piece>,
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

impl<'a> Rewrite<'a> {
    pub fn new(statement: &[u8], context: Context<'a>) -> Rewrite<'a> {
        let mut sql = Rewrite {
            context,
            text: statement.to_vec(),
            pieces: Vec::new(),
            charset: None,
            before: Vec::new(),
            after: Vec::new(),
            is_skipped: false,
            notes: Vec::new(),
            refusals: Vec::new(),
            indexes: Vec::new(),
            references: Vec::new(),
        };
        sql.lex();
        sql
    }

    fn lex(&mut self) {
        let options = self.context.options();
        let mut lexer = Lexer::new(&self.text, options);
        self.pieces.clear();
        // Rows are never translated, and can be many.
        while !self.has_rows() {
            let token = lexer.next_token();
            if matches!(token.kind, Tok::Eof | Tok::Error) {
                break;
            }
            self.pieces.push(Piece {
                token,
                prefix: String::new(),
                replacement: None,
                suffix: String::new(),
            });
        }
        while self.pieces.last().is_some_and(|piece| piece.token.kind == Tok::Semicolon) {
            self.pieces.pop();
        }
    }

    /// Returns whether the statement is an INSERT or REPLACE, of which only the first token is read.
    pub fn has_rows(&self) -> bool {
        self.is_any(0, &["INSERT", "REPLACE"])
    }

    /// Returns whether the statement is known to be MariaDB's.
    pub fn is_mariadb(&self) -> bool {
        self.context.origin != Origin::Unknown
    }

    /// Turns the comments that only MariaDB executes into ones that MySQL executes. Discards the edits.
    pub fn enable_comments(&mut self) {
        loop {
            let mut gaps = std::iter::once(0).chain(self.pieces.iter().map(|piece| piece.token.end));
            let Some(marker) = gaps.find_map(|gap| comment_marker(&self.text, gap)) else { return };
            self.text = [&self.text[..marker.start], b"/*! ".as_slice(), &self.text[marker.end..]].concat();
            self.lex();
        }
    }

    pub fn end(&self) -> usize {
        self.pieces.len()
    }

    pub fn kind(&self, at: usize) -> Tok {
        self.pieces.get(at).map_or(Tok::Eof, |piece| piece.token.kind)
    }

    pub fn bytes(&self, at: usize) -> &[u8] {
        match self.pieces.get(at) {
            Some(piece) => &self.text[piece.token.start..piece.token.end],
            None => &[],
        }
    }

    pub fn is(&self, at: usize, word: &str) -> bool {
        self.kind(at) == Tok::Word && self.bytes(at).eq_ignore_ascii_case(word.as_bytes())
    }

    pub fn is_any(&self, at: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(at, word))
    }

    /// Returns whether a sequence of words starts at a position.
    pub fn are(&self, at: usize, words: &[&str]) -> bool {
        words.iter().enumerate().all(|(offset, word)| self.is(at + offset, word))
    }

    /// Returns an unquoted word in lower case, or an empty string for any other token.
    pub fn word(&self, at: usize) -> String {
        match self.kind(at) {
            Tok::Word => String::from_utf8_lossy(self.bytes(at)).to_ascii_lowercase(),
            _ => String::new(),
        }
    }

    /// Returns an identifier or a string without its quotes.
    pub fn name(&self, at: usize) -> Option<String> {
        let text = String::from_utf8_lossy(self.bytes(at));
        match self.kind(at) {
            Tok::Word => Some(text.into_owned()),
            Tok::QuotedIdent | Tok::Str => {
                let quote = &text[..1];
                Some(text[1..text.len() - 1].replace(&quote.repeat(2), quote))
            }
            _ => None,
        }
    }

    /// Returns the number in `(number …`.
    pub fn argument(&self, at: usize) -> Option<u64> {
        let digits = std::str::from_utf8(self.bytes(at + 1)).ok().filter(|_| self.kind(at) == Tok::LParen)?;
        digits.parse::<u32>().ok().map(u64::from)
    }

    /// Returns the position of the value in `option [=] value`.
    pub fn value_of(&self, option: usize) -> usize {
        option + 1 + usize::from(matches!(self.kind(option + 1), Tok::Eq | Tok::Assign))
    }

    /// Returns the number of tokens of the `IF [NOT] EXISTS` at a position, or 0.
    pub fn condition_len(&self, at: usize) -> usize {
        let forms: [&[&str]; 2] = [&["IF", "EXISTS"], &["IF", "NOT", "EXISTS"]];
        forms.iter().find(|words| self.are(at, words)).map_or(0, |words| words.len())
    }

    /// Returns the tokens of `name`, `database.name` or `user@host`.
    pub fn name_span(&self, at: usize) -> Span {
        let len = match self.kind(at + 1) {
            Tok::Dot => 3,
            Tok::UserVar => 2,
            _ => 1,
        };
        at.min(self.end())..(at + len).min(self.end())
    }

    /// Returns the parts of `[database.]name`.
    pub fn qualified_name(&self, at: usize) -> (Option<String>, String) {
        match self.kind(at + 1) {
            Tok::Dot => (self.name(at), self.name(at + 2).unwrap_or_default()),
            _ => (None, self.name(at).unwrap_or_default()),
        }
    }

    /// Returns the position after a token, or after its closing parenthesis if it is an opening one.
    pub fn after(&self, at: usize) -> usize {
        let mut depth = 0;
        for next in at..self.end() {
            match self.kind(next) {
                Tok::LParen => depth += 1,
                Tok::RParen => depth -= 1,
                _ => {}
            }
            if depth <= 0 {
                return next + 1;
            }
        }
        self.end().max(at + 1)
    }

    /// Returns the tokens between an opening parenthesis and its closing one.
    pub fn inside(&self, open: usize) -> Span {
        open + 1..self.after(open) - 1
    }

    /// Returns the positions in a span that are not within parentheses.
    pub fn outer(&self, span: Span) -> Vec<usize> {
        let positions = std::iter::successors(Some(span.start), |&at| Some(self.after(at)));
        positions.take_while(|&at| at < span.end).collect()
    }

    /// Finds the first of some words outside parentheses.
    pub fn find(&self, span: Span, words: &[&str]) -> Option<usize> {
        self.outer(span).into_iter().find(|&at| self.is_any(at, words))
    }

    /// Splits a span at the commas outside parentheses.
    pub fn items(&self, span: Span) -> Vec<Span> {
        let commas = self.outer(span.clone()).into_iter().filter(|&at| self.kind(at) == Tok::Comma);
        let (mut items, mut start) = (Vec::new(), span.start);
        for end in commas.chain([span.end]) {
            if start < end {
                items.push(start..end);
            }
            start = end + 1;
        }
        items
    }

    pub fn replace(&mut self, span: Span, text: &str) {
        for at in span.clone() {
            if let Some(piece) = self.pieces.get_mut(at) {
                piece.replacement = Some(if at == span.start { text.to_owned() } else { String::new() });
            }
        }
    }

    pub fn remove(&mut self, span: Span) {
        self.replace(span, "");
    }

    pub fn prepend(&mut self, at: usize, text: &str) {
        if let Some(piece) = self.pieces.get_mut(at) {
            piece.prefix.insert_str(0, text);
        }
    }

    pub fn append(&mut self, at: usize, text: &str) {
        if let Some(piece) = self.pieces.get_mut(at) {
            piece.suffix.push_str(text);
        }
    }

    pub fn is_replaced(&self, at: usize) -> bool {
        self.pieces.get(at).is_some_and(|piece| piece.replacement.is_some())
    }

    pub fn is_removed(&self, mut span: Span) -> bool {
        span.all(|at| self.pieces.get(at).is_some_and(|piece| piece.replacement.as_deref() == Some("")))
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

    /// Returns the edited text of a span.
    pub fn text(&self, span: Span) -> String {
        let pieces = self.pieces.get(span).unwrap_or_default();
        let start = pieces.first().map_or(0, |piece| piece.token.start);
        String::from_utf8_lossy(&self.render(pieces, start)).into_owned()
    }

    /// Returns the edited statement.
    pub fn statement(&self) -> Vec<u8> {
        let mut text = self.render(&self.pieces, 0);
        text.extend_from_slice(&self.text[self.pieces.last().map_or(0, |piece| piece.token.end)..]);
        text.trim_ascii_start().to_vec()
    }

    /// Makes the edits visible to reads. Positions after the first edit change.
    pub fn commit(&mut self) {
        self.text = self.statement();
        self.lex();
    }

    /// Returns the edited text from the offset `from` to the end of `pieces`.
    fn render(&self, pieces: &[Piece], mut from: usize) -> Vec<u8> {
        let (mut text, mut follows_removal) = (Vec::new(), false);
        for Piece { token, prefix, replacement, suffix } in pieces {
            let gap = &self.text[from..token.start];
            let body = replacement.as_ref().map_or(&self.text[token.start..token.end], |new| new.as_bytes());
            from = token.end;
            let is_removed = body.is_empty() && prefix.is_empty();
            if !is_removed || !gap.trim_ascii().is_empty() {
                let is_closing = matches!(token.kind, Tok::Comma | Tok::RParen | Tok::Semicolon);
                if follows_removal && gap.is_empty() && !is_closing {
                    text.push(b' ');
                }
                text.extend([gap, prefix.as_bytes(), body].concat());
            }
            follows_removal = is_removed;
            text.extend_from_slice(suffix.as_bytes());
        }
        text
    }
}

/// Returns the bytes of the `/*M!version` or `/*!version` that follows the offset `gap`, if it opens a comment that only
/// MariaDB executes.
fn comment_marker(text: &[u8], gap: usize) -> Option<Range<usize>> {
    let comment = text[gap..].trim_ascii_start();
    let rest = comment.strip_prefix(b"/*M!").or_else(|| comment.strip_prefix(b"/*!"))?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    // Version 999999 marks the command that puts the client into its sandbox mode.
    let is_executed = (comment[2] == b'M' || digits == 6) && !rest.starts_with(b"999999");
    is_executed.then(|| text.len() - comment.len()..text.len() - rest.len() + digits)
}
