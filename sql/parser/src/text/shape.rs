//! Statement shapes, by which the plan cache finds a statement without parsing it.
//!
//! A scan splits the text into a key and arguments. It skips names and punctuation byte by byte, and leaves
//! literals, comments and everything unusual to the lexer.
//!
//! Texts with the same key differ only in
//! their arguments, and have the same syntax tree apart from literals and the names of columns.
//!
//! | Argument | Example | The key keeps |
//! |---|---|---|
//! | Literal | `'a'` | The kind of token |
//! | IN list of literals | `1, -2, NULL` | The [capacity](list_capacity) |
//! | IN list of rows of literals | `(1, 'a'), (2, 'b')` | The capacity, and the length of a row |
//! | Rows of VALUES that differ only in literals | `(1, MD5('a')), (NULL, MD5('b'))` | One row, and whether there are more |
//! | Comment | `/* trace=7 */` | Its position, unless it starts or ends the text |
//!
//! Hints and `/*! … */` stay in the key. The scan knows nothing about the meaning of a literal: the planner
//! decides which arguments may differ between the executions of a plan.

use std::ops::Range;

use memchr::memmem;
use rutile_error::Result;

use crate::ast::{Expr, Literal, LiteralPosition, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::{Lexer, Tok, Token};
use crate::options::ParseOptions;

/// Maximum length of a key. It keeps the numbers of arguments and of literals in a row within 16 bits.
const KEY_BYTES_MAX: usize = 32 << 10;
/// Maximum number of literals in an IN list.
const LIST_LENGTH_MAX: usize = 8192;
/// Starts the description of an argument in a key. It does not occur in UTF-8.
const MARKER: u8 = 0xff;

/// The first words of the statements that have a shape.
const VERBS: &[&str] =
    &["SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "BEGIN", "COMMIT", "ROLLBACK", "START"];

/// The key and the arguments of one statement's text.
#[derive(Debug, Clone, PartialEq)]
pub struct Shape {
    pub key: Vec<u8>,
    pub arguments: Vec<Argument>,
    /// Offset of the next statement, as in [`Parsed::end`](crate::Parsed::end).
    pub end: usize,
    /// The options under which the text was scanned.
    pub options: ParseOptions,
    /// Whether the text was scanned as a prepared statement.
    pub is_prepared: bool,
    literals: Vec<LiteralSpan>,
}

/// A part of a text that is not in its key.
#[derive(Debug, Clone, PartialEq)]
pub struct Argument {
    pub kind: ArgumentKind,
    pub span: Range<usize>,
    /// The argument's entries of `Shape::literals`.
    literals: Range<usize>,
}

/// The kind of an [`Argument`]; see the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArgumentKind {
    Literal,
    List,
    RowList { width: usize },
    Rows { count: usize },
    Comment,
}

impl Argument {
    /// Returns the number of literals in the argument.
    pub fn literal_count(&self) -> usize {
        self.literals.len()
    }
}

#[derive(Debug, Clone, PartialEq)]
struct LiteralSpan {
    /// Offset of the minus sign, or else `span.start`.
    sign: usize,
    span: Range<usize>,
}

/// Returns the length to which the IN lists that share a key are padded.
pub fn list_capacity(length: usize) -> usize {
    if length == 1 { 1 } else { length.next_power_of_two().max(4) }
}

impl Shape {
    /// Scans the first statement of `sql`. The key starts with `namespace`. The literals of a prepared
    /// statement stay in its key. Returns `None` unless the statement is a query, DML or transaction control.
    pub fn scan(sql: &[u8], options: ParseOptions, namespace: &[u8], is_prepared: bool) -> Option<Shape> {
        let mut lexer = Lexer::new(sql, options);
        let token = lexer.next_token();
        if token.kind != Tok::LParen && !VERBS.iter().any(|verb| is_word(sql, token, verb)) {
            return None;
        }
        let mut key = Vec::with_capacity(namespace.len() + sql.len().min(1024) + 16);
        key.extend_from_slice(namespace);
        key.push(MARKER);
        key.extend(
            [
                is_prepared,
                options.ansi_quotes,
                options.pipes_as_concat,
                options.no_backslash_escapes,
                options.high_not_precedence,
                options.ignore_space,
            ]
            .map(u8::from),
        );
        if let Some(version) = options.source_version {
            key.push(MARKER);
            key.extend(version.get().to_be_bytes());
        }
        let keeps_comments = has_version_comment(&sql[..token.start]);
        let shape = Shape {
            key,
            arguments: Vec::new(),
            end: sql.len(),
            options,
            is_prepared,
            literals: Vec::with_capacity(16),
        };
        let copied = if keeps_comments { 0 } else { token.start };
        Scanner { sql, lexer, token, previous_end: token.start, copied, keeps_comments, shape }.statement()
    }

    /// Parses the scanned text so that literals carry their positions. Also returns, for each argument,
    /// whether it is part of the name of a column.
    ///
    /// # Errors
    ///
    /// Fails on invalid or unsupported syntax.
    pub fn parse(&self, sql: &[u8]) -> Result<(Statement, Vec<bool>)> {
        let position_of = |span| self.position(span);
        let mut parser = Parser::new(sql, self.options);
        parser.positions = Some(&position_of);
        let statement = parser.statement()?;
        let mut is_in_title = vec![false; self.arguments.len()];
        for title in &parser.titles {
            let first = self.arguments.partition_point(|argument| argument.span.end <= title.start);
            let end = self.arguments.partition_point(|argument| argument.span.start < title.end);
            is_in_title[first..end].fill(true);
        }
        Ok((statement, is_in_title))
    }

    /// Returns the position of the literal with exactly this span. Of several rows, only the first has
    /// positions.
    fn position(&self, span: Range<usize>) -> Option<LiteralPosition> {
        let index = self.literals.binary_search_by_key(&span.start, |literal| literal.span.start).ok()?;
        let number = self.arguments.partition_point(|argument| argument.literals.end <= index);
        let literal = &self.literals[index];
        let argument = &self.arguments[number];
        let element = index - argument.literals.start;
        let is_in_later_row = matches!(argument.kind, ArgumentKind::Rows { count } if element >= argument.literals.len() / count);
        (literal.span == span && !is_in_later_row).then_some(LiteralPosition {
            argument: number as u16,
            element: element as u16,
            is_signed: literal.sign != span.start,
        })
    }

    fn literal_text<'t>(&self, sql: &'t [u8], argument: usize, element: usize) -> &'t [u8] {
        let literal = &self.literals[self.arguments[argument].literals.start + element];
        &sql[literal.sign..literal.span.end]
    }

    /// Returns one literal of an argument if it consists of up to 18 digits.
    pub fn integer(&self, sql: &[u8], argument: usize, element: usize) -> Option<i64> {
        let text = self.literal_text(sql, argument, element);
        let is_integer = text.len() <= 18 && text.iter().all(u8::is_ascii_digit);
        is_integer.then(|| text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')))
    }

    /// Returns whether one literal of an argument is NULL.
    pub fn is_null(&self, sql: &[u8], argument: usize, element: usize) -> bool {
        self.literal_text(sql, argument, element).eq_ignore_ascii_case(b"NULL")
    }

    /// Returns one literal of an argument if it consists of digits and a decimal point.
    pub fn decimal<'t>(&self, sql: &'t [u8], argument: usize, element: usize) -> Option<&'t str> {
        let text = self.literal_text(sql, argument, element);
        let is_decimal = text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.')) && text.contains(&b'.');
        is_decimal.then(|| std::str::from_utf8(text).ok())?
    }

    /// Returns the contents of one literal of an argument if it is in single quotes and has only ASCII
    /// characters, none of them escaped.
    pub fn ascii_string<'t>(&self, sql: &'t [u8], argument: usize, element: usize) -> Option<&'t str> {
        let contents = self.literal_text(sql, argument, element).strip_prefix(b"'")?.strip_suffix(b"'")?;
        let is_plain = contents.is_ascii() && memchr::memchr2(b'\'', b'\\', contents).is_none();
        is_plain.then(|| std::str::from_utf8(contents).ok())?
    }

    /// Parses one literal of an argument, with its sign.
    pub fn literal(&self, sql: &[u8], argument: usize, element: usize) -> Option<Expr> {
        match self.integer(sql, argument, element) {
            Some(number) => Some(Expr::literal(Literal::Int(number as u64))),
            None => Parser::new(self.literal_text(sql, argument, element), self.options).simple_expr().ok(),
        }
    }
}

fn is_word(sql: &[u8], token: Token, word: &str) -> bool {
    token.kind == Tok::Word && sql[token.start..token.end].eq_ignore_ascii_case(word.as_bytes())
}

fn has_version_comment(gap: &[u8]) -> bool {
    gap.len() >= 3 && (memmem::find(gap, b"/*!").is_some() || memmem::find(gap, b"/*T![").is_some())
}

struct Scanner<'a> {
    sql: &'a [u8],
    lexer: Lexer<'a>,
    /// The current token, which has not been consumed.
    token: Token,
    previous_end: usize,
    /// Offset up to which the key accounts for the text.
    copied: usize,
    /// Set from the first `/*!` on, after which the text between tokens is more than comments.
    keeps_comments: bool,
    shape: Shape,
}

/// A saved position of a [`Scanner`].
#[derive(Clone, Copy)]
struct Checkpoint<'a> {
    lexer: Lexer<'a>,
    token: Token,
    previous_end: usize,
    copied: usize,
    key_bytes: usize,
    literals: usize,
}

impl<'a> Scanner<'a> {
    fn statement(mut self) -> Option<Shape> {
        let mut expects_rows = self.is("INSERT") || self.is("REPLACE");
        while !matches!(self.token.kind, Tok::Eof | Tok::Semicolon) {
            self.comments()?;
            match self.token.kind {
                Tok::Error => return None,
                _ if self.shape.is_prepared => self.bump_with_plain_tokens(),
                Tok::Param => return None,
                _ if self.is("IN") => {
                    self.bump();
                    self.try_argument(|scanner| match { scanner.lexer }.next_token().kind {
                        Tok::LParen => scanner.row_list(),
                        _ => scanner.list(),
                    });
                }
                _ if expects_rows && (self.is("VALUES") || self.is("VALUE")) => {
                    // VALUE is not reserved, so it may be the name of a column.
                    expects_rows = self.is("VALUE");
                    self.bump();
                    self.try_argument(Self::rows);
                }
                _ => match self.literal() {
                    Some(kind) => {
                        let first = self.shape.literals.len() - 1;
                        let span = self.shape.literals[first].span.clone();
                        self.replace(span.clone(), b'L', kind as u8)?;
                        self.add(ArgumentKind::Literal, span, first);
                    }
                    None => self.bump_with_plain_tokens(),
                },
            }
            if self.shape.key.len() > KEY_BYTES_MAX {
                return None;
            }
        }
        let mut end = self.previous_end;
        self.keeps_comments |= has_version_comment(&self.sql[end..self.token.start]);
        if self.token.kind == Tok::Semicolon {
            self.bump();
            match self.token.kind {
                Tok::Eof => {}
                Tok::Semicolon | Tok::Error => return None,
                _ if self.keeps_comments => return None,
                _ => self.shape.end = self.previous_end,
            }
        }
        if self.keeps_comments {
            end = self.sql.len();
        }
        self.copy(end)?;
        Some(self.shape)
    }

    fn is(&self, word: &str) -> bool {
        is_word(self.sql, self.token, word)
    }

    fn bump(&mut self) {
        self.previous_end = self.token.end;
        self.token = self.lexer.next_token();
    }

    /// Consumes the current token, and those after it that would only be copied to the key.
    fn bump_with_plain_tokens(&mut self) {
        #[cfg(test)]
        if tests::USES_FULL_LEXER.get() {
            return self.bump();
        }
        let may_begin_argument = |word: &[u8]| {
            ["IN", "VALUE", "VALUES"].iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
        };
        self.previous_end = self.lexer.skip_plain_tokens(may_begin_argument);
        self.token = self.lexer.next_token();
    }

    /// Consumes a token of this kind that follows no comment.
    fn eat(&mut self, kind: Tok) -> Option<()> {
        (self.token.kind == kind && !self.follows_comment()).then(|| self.bump())
    }

    fn follows_comment(&self) -> bool {
        !self.sql[self.previous_end..self.token.start].iter().all(u8::is_ascii_whitespace)
    }

    /// Copies the text up to `end` to the key.
    fn copy(&mut self, end: usize) -> Option<()> {
        let text = &self.sql[self.copied..end];
        if text.contains(&MARKER) || self.shape.key.len() + text.len() > KEY_BYTES_MAX {
            return None;
        }
        self.shape.key.extend_from_slice(text);
        self.copied = end;
        Some(())
    }

    /// Puts a description in the key in place of `span`.
    fn replace(&mut self, span: Range<usize>, kind: u8, detail: u8) -> Option<()> {
        self.copy(span.start)?;
        self.shape.key.extend([MARKER, kind, detail]);
        self.copied = span.end;
        Some(())
    }

    fn add(&mut self, kind: ArgumentKind, span: Range<usize>, first_literal: usize) {
        let literals = first_literal..self.shape.literals.len();
        self.shape.arguments.push(Argument { kind, span, literals });
    }

    /// Makes the comments before the current token an argument.
    fn comments(&mut self) -> Option<()> {
        if !self.follows_comment() {
            return Some(());
        }
        let span = self.previous_end..self.token.start;
        let gap = &self.sql[span.clone()];
        self.keeps_comments |= has_version_comment(gap);
        if !self.keeps_comments && memmem::find(gap, b"/*+").is_none() {
            self.replace(span.clone(), b'C', 0)?;
            self.add(ArgumentKind::Comment, span, self.shape.literals.len());
        }
        Some(())
    }

    /// Consumes a literal, if there is one, and returns the kind of its token.
    fn literal(&mut self) -> Option<Tok> {
        let start = self.token.start;
        if self.is("_binary") && { self.lexer }.next_token().kind == Tok::Str {
            let saved = self.checkpoint();
            self.bump();
            if self.eat(Tok::Str).is_none() {
                self.restore(saved);
                return None;
            }
            self.shape.literals.push(LiteralSpan { sign: start, span: start..self.previous_end });
            return Some(Tok::Word);
        }
        let kind = self.token.kind;
        if !matches!(kind, Tok::Int | Tok::Decimal | Tok::Float | Tok::Str | Tok::HexStr | Tok::HexNum) {
            return None;
        }
        self.shape.literals.push(LiteralSpan { sign: start, span: start..self.token.end });
        self.bump();
        Some(kind)
    }

    /// Consumes a whole element of a list if it is a literal, a negative number or a constant such as NULL.
    fn element(&mut self) -> Option<Range<usize>> {
        let saved = self.checkpoint();
        let sign = self.token.start;
        let is_signed = self.eat(Tok::Minus).is_some();
        let is_literal = match self.token.kind {
            _ if self.follows_comment() => false,
            Tok::Word if !is_signed && (self.is("NULL") || self.is("TRUE") || self.is("FALSE")) => {
                self.shape.literals.push(LiteralSpan { sign, span: sign..self.token.end });
                self.bump();
                true
            }
            _ => self.literal().is_some(),
        };
        if !is_literal || !matches!(self.token.kind, Tok::Comma | Tok::RParen) {
            self.restore(saved);
            return None;
        }
        self.shape.literals[saved.literals].sign = sign;
        Some(sign..self.previous_end)
    }

    fn checkpoint(&self) -> Checkpoint<'a> {
        Checkpoint {
            lexer: self.lexer,
            token: self.token,
            previous_end: self.previous_end,
            copied: self.copied,
            key_bytes: self.shape.key.len(),
            literals: self.shape.literals.len(),
        }
    }

    fn restore(&mut self, saved: Checkpoint<'a>) {
        self.lexer = saved.lexer;
        self.token = saved.token;
        self.previous_end = saved.previous_end;
        self.copied = saved.copied;
        self.shape.key.truncate(saved.key_bytes);
        self.shape.literals.truncate(saved.literals);
    }

    /// Adds the argument that `rule` consumes, or consumes nothing if it fails.
    fn try_argument(&mut self, rule: fn(&mut Self) -> Option<ArgumentKind>) {
        let saved = self.checkpoint();
        match rule(self) {
            Some(kind) => self.add(kind, saved.token.start..self.previous_end, saved.literals),
            None => self.restore(saved),
        }
    }

    /// `(element, …)`
    fn list(&mut self) -> Option<ArgumentKind> {
        let start = self.token.start;
        let length = self.elements()?;
        self.replace(start..self.previous_end, b'I', list_capacity(length).ilog2() as u8)?;
        Some(ArgumentKind::List)
    }

    /// `((element, element, …), …)`, where all rows have the same length.
    fn row_list(&mut self) -> Option<ArgumentKind> {
        let start = self.token.start;
        let mut length = 1;
        self.eat(Tok::LParen)?;
        let width = self.elements().filter(|width| *width > 1)?;
        while self.eat(Tok::Comma).is_some() {
            length += 1;
            self.elements().filter(|count| *count == width && length * width < LIST_LENGTH_MAX)?;
        }
        self.eat(Tok::RParen)?;
        self.replace(start..self.previous_end, b'T', list_capacity(length).ilog2() as u8)?;
        self.shape.key.push(u8::try_from(width).ok()?);
        Some(ArgumentKind::RowList { width })
    }

    /// Consumes `(element, …)` and returns the number of elements.
    fn elements(&mut self) -> Option<usize> {
        let mut length = 1;
        self.eat(Tok::LParen)?;
        self.element()?;
        while self.eat(Tok::Comma).is_some() && length < LIST_LENGTH_MAX {
            self.element()?;
            length += 1;
        }
        self.eat(Tok::RParen).filter(|()| length < LIST_LENGTH_MAX).map(|()| length)
    }

    /// `(…), (…), …`, where all rows have the key of the first.
    fn rows(&mut self) -> Option<ArgumentKind> {
        self.copy(self.token.start)?;
        let start = self.shape.key.len();
        let mut count = 1;
        self.row()?;
        let end = self.shape.key.len();
        while self.token.kind == Tok::Comma {
            self.eat(Tok::Comma)?;
            self.copied = self.token.start;
            self.row()?;
            if self.shape.key[start..end] != self.shape.key[end..] {
                return None;
            }
            self.shape.key.truncate(end);
            count += 1;
        }
        self.shape.key.extend([MARKER, b'R', u8::from(count > 1)]);
        Some(ArgumentKind::Rows { count })
    }

    /// Consumes one parenthesized row and appends its key.
    fn row(&mut self) -> Option<()> {
        self.eat(Tok::LParen)?;
        let mut depth = 1;
        let mut starts_value = true;
        while depth > 0 {
            let kind = self.token.kind;
            let start = self.token.start;
            if self.follows_comment() || matches!(kind, Tok::Eof | Tok::Error | Tok::Semicolon | Tok::Param) {
                return None;
            }
            if starts_value && let Some(span) = self.element() {
                self.replace(span, b'E', 0)?;
            } else if let Some(kind) = self.literal() {
                self.replace(start..self.previous_end, b'L', kind as u8)?;
            } else {
                depth += i32::from(kind == Tok::LParen) - i32::from(kind == Tok::RParen);
                self.bump();
            }
            starts_value = depth == 1 && kind == Tok::Comma;
        }
        self.copy(self.previous_end)
    }
}

#[cfg(test)]
mod tests {
    use rutile_types::Charset;

    use super::*;

    fn scan(sql: &str) -> Option<Shape> {
        Shape::scan(sql.as_bytes(), ParseOptions::default(), b"", false)
    }

    fn key(sql: &str) -> Vec<u8> {
        scan(sql).unwrap_or_else(|| panic!("{sql} has no shape")).key
    }

    thread_local! {
        /// Makes the scanner take every token from the lexer.
        pub(super) static USES_FULL_LEXER: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    }

    #[test]
    fn skipping_plain_tokens_agrees_with_the_lexer() {
        const WORDS: [&str; 27] = [
            "in",
            "IN (1,2)",
            "values",
            "value (1)",
            "(",
            ")",
            ",",
            "=",
            "<",
            ".",
            "`b`",
            "``",
            "x",
            "N",
            "b",
            "_binary",
            "'4D'",
            "1e",
            "0x",
            "@",
            ";",
            "?",
            "$",
            "\x0b",
            "\x0c",
            "\t",
            "t.",
        ];
        const HIGH_BYTES: [&[u8]; 5] = [b"\xa0", b"\x95\x60", b"\x95\x5c", b"\xc3\xa9", b"\xff"];
        let charsets =
            [None, Some(Charset::Utf8mb4), Some(Charset::Latin1), Some(Charset::Sjis), Some(Charset::Cp866)];
        let words = crate::consumed::tests::PIECES.iter().chain(&WORDS).map(|piece| piece.as_bytes());
        let pieces: Vec<&[u8]> = words.chain(HIGH_BYTES).collect();
        let mut state = 1_u64;
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        let mut with_arguments = 0;
        for _ in 0..300_000 {
            let mut sql = ["select ", "insert t ", "("][below(3)].as_bytes().to_vec();
            for _ in 0..1 + below(8) {
                sql.extend_from_slice(pieces[below(pieces.len())]);
                sql.extend((below(3) == 0).then_some(b' '));
            }
            let options = ParseOptions {
                ansi_quotes: below(2) == 0,
                no_backslash_escapes: below(2) == 0,
                charset: charsets[below(charsets.len())],
                ..ParseOptions::default()
            };
            let is_prepared = below(4) == 0;
            let [skipping, full] = [false, true].map(|uses_full_lexer| {
                USES_FULL_LEXER.set(uses_full_lexer);
                Shape::scan(&sql, options, b"", is_prepared)
            });
            assert_eq!(skipping, full, "{} with {options:?}", sql.escape_ascii());
            with_arguments += usize::from(full.is_some_and(|shape| !shape.arguments.is_empty()));
        }
        USES_FULL_LEXER.set(false);
        assert!(with_arguments > 10_000, "{with_arguments}");
    }

    #[test]
    fn texts_that_differ_in_arguments_share_a_key() {
        for (a, b) in [
            ("SELECT a FROM t WHERE b = 1", "/* x */ SELECT a FROM t WHERE b = 22 -- y\n;"),
            ("SELECT /* x */ a FROM t WHERE b = 'x'", "SELECT # y\na FROM t WHERE b = \"it's\\n\""),
            ("DELETE FROM t WHERE b IN (1, 2)", "DELETE FROM t WHERE b IN ('a',-2.5,NULL)"),
            ("SELECT (a, b) IN ((1, 2), (3, 4))", "SELECT (a, b) IN ((-1,'x'),(NULL,4),(5,6))"),
            (
                "INSERT t VALUES (1,MD5('a')),(2,MD5('b'))",
                "INSERT t VALUES (NULL,MD5('')), (-1,MD5('c')), (_binary'x',MD5('d'))",
            ),
        ] {
            assert_eq!(key(a), key(b), "{a}");
        }
    }

    #[test]
    fn everything_else_changes_the_key() {
        for (a, b) in [
            ("SELECT a FROM t WHERE b = 1", "SELECT a FROM t WHERE b = '1'"),
            ("SELECT a FROM t WHERE b IN (1)", "SELECT a FROM t WHERE b IN (1, 2)"),
            ("SELECT (a, b) IN ((1, 2), (3, 4))", "SELECT (a, b) IN ((1, 2), (3, 4, 5))"),
            ("SELECT (a, b) IN ((1, 2), (3, 4))", "SELECT (a, b) IN ((1, 2, 3), (4, 5, 6))"),
            ("SELECT /*+ NO_INDEX(t a) */ a FROM t", "SELECT /*+ NO_INDEX(t b) */ a FROM t"),
            ("SELECT a FROM t /*!99999 WHERE b */", "SELECT a FROM t /*!50000 WHERE b */"),
            ("SELECT a /*! , b */ FROM t", "SELECT a /*! , c */ FROM t"),
            ("INSERT t VALUES (1),(2)", "INSERT t VALUES (1),(2,3)"),
            ("INSERT t VALUES (1),(2)", "INSERT t VALUES (1),(DEFAULT)"),
        ] {
            assert_ne!(key(a), key(b), "{b}");
        }
        for sql in ["SET a = 1", "SELECT ?", "SELECT 'a", "SELECT 1 /* a", "SELECT 1 /*! ; SELECT 2 */"] {
            assert_eq!(scan(sql), None, "{sql}");
        }
    }

    #[test]
    fn scan_ends_where_the_parser_does() {
        for sql in ["SELECT 1", "SELECT 1; ", "SELECT 1; -- a", "SELECT 1 ; SELECT 2"] {
            let parsed = crate::parse_first(sql.as_bytes(), ParseOptions::default()).expect(sql);
            assert_eq!(scan(sql).expect(sql).end, parsed.end, "{sql}");
        }
    }

    #[test]
    fn arguments_in_column_names_are_reported() {
        let sql = "SELECT a + /* x */ 1, 2 AS b FROM t WHERE c = 3";
        let (_, is_in_title) = scan(sql).expect(sql).parse(sql.as_bytes()).expect(sql);
        assert_eq!(is_in_title, [true, true, false, false]);
    }
}
