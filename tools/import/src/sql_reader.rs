//! Streaming reader for the statements of a MySQL dump. Files, and even single statements, may be larger than
//! memory.

use std::io::Read;
use std::path::{Path, PathBuf};

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, Tok, Token, VERSION_NUMBER, is_ident_byte};
use rutile_parser::text::charset::has_ambiguous_bytes;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::file::{self, SourceLocation, unreadable};
use rutile_transfer::progress::ImportProgress;

/// Number of bytes read at a time.
const READ_SIZE_BYTES: usize = 4 << 20;
const HEADER_BYTES_MAX: usize = 4096;

/// A streaming reader over a SQL file.
pub struct SqlReader {
    path: PathBuf,
    file: Box<dyn Read + Send>,
    buffer: Vec<u8>,
    /// Number of bytes of the buffer that have been consumed.
    offset: usize,
    /// Line number at `offset`.
    line: u64,
    /// Line on which the last statement started.
    statement_line: u64,
    eof: bool,
    /// Statement delimiter, which the client command DELIMITER changes.
    delimiter: Vec<u8>,
    /// The options with which the next statements are split, which depend on the settings that the dump has
    /// made. As in the `mysql` client, no statement begins or ends within an extension comment.
    pub options: ParseOptions,
}

/// The next item in a SQL file.
pub enum DumpItem {
    /// The head of `INSERT INTO table [(columns)] VALUES`. Its rows follow.
    Rows {
        table: Vec<String>,
        columns: Vec<String>,
        replaces: bool,
    },
    /// Any other statement.
    Statement(Vec<u8>),
    End,
}

impl SqlReader {
    /// Opens a SQL file, decompressing it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path, progress: &ImportProgress) -> Result<SqlReader> {
        let file = file::open(path, progress).map_err(|error| unreadable(path, &error))?;
        // mydumper writes stored programs without DELIMITER, and adds a space after semicolons inside them.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let has_programs = name.contains("-schema-post.") || name.contains("-schema-triggers.");
        let delimiter = if has_programs { b";\n".to_vec() } else { b";".to_vec() };
        let path = path.to_owned();
        let buffer = Vec::new();
        Ok(SqlReader {
            path,
            file,
            buffer,
            offset: 0,
            line: 1,
            statement_line: 1,
            eof: false,
            delimiter,
            options: ParseOptions::default().with_source_version(VERSION_NUMBER),
        })
    }

    /// Returns the line of the comments at the start of the file that names the dumped server. The version of
    /// the program that wrote the dump says nothing: `mariadb-dump` also dumps MySQL.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn server_version(&mut self) -> Result<Option<String>> {
        if self.rest().is_empty() {
            self.fill()?;
        }
        let header = String::from_utf8_lossy(&self.rest()[..self.rest().len().min(HEADER_BYTES_MAX)]);
        let is_comment = |line: &&str| {
            line.is_empty() || ["--", "#", "/*"].into_iter().any(|start| line.starts_with(start))
        };
        let line = header
            .lines()
            .take_while(is_comment)
            .find(|line| line.trim_start_matches(['-', '#', '/', '*', ' ']).starts_with("Server version"));
        Ok(line.map(str::to_owned))
    }

    /// Returns the location at which the last statement started.
    pub fn location(&self) -> SourceLocation {
        SourceLocation { path: self.path.clone(), line: self.statement_line }
    }

    /// Returns the buffered bytes that have not been consumed.
    pub fn rest(&self) -> &[u8] {
        &self.buffer[self.offset..]
    }

    /// Returns whether the end of the file has been reached, so that nothing follows `rest`.
    pub fn is_eof(&self) -> bool {
        self.eof
    }

    /// Consumes `bytes` bytes.
    pub fn advance(&mut self, bytes: usize) {
        let consumed = &self.buffer[self.offset..self.offset + bytes];
        self.line += consumed.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.offset += bytes;
    }

    /// Reads more data into the buffer.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn fill(&mut self) -> Result<()> {
        self.buffer.drain(..std::mem::take(&mut self.offset));
        let before = self.buffer.len();
        let mut chunk = (&mut self.file).take(READ_SIZE_BYTES.max(before) as u64);
        let read = chunk.read_to_end(&mut self.buffer).map_err(|error| unreadable(&self.path, &error))?;
        self.eof = read == 0;
        Ok(())
    }

    /// Returns an error at the current statement's location.
    pub fn error(&self, message: impl std::fmt::Display) -> Error {
        Error::Import(format!("{}: {message}", self.location()))
    }

    /// Adds the current statement's location to an error that has none.
    pub fn add_location(&self, error: Error) -> Error {
        match error {
            Error::Import(message) if !message.contains(&*self.path.to_string_lossy()) => self.error(message),
            other => other,
        }
    }

    /// Calls `find` on the buffer, reading more data and retrying until it succeeds or the file ends.
    fn fill_until<T>(&mut self, mut find: impl FnMut(&SqlReader) -> Option<T>) -> Result<Option<T>> {
        loop {
            match find(self) {
                None if !self.eof => self.fill()?,
                result => return Ok(result),
            }
        }
    }

    /// Returns the next statement, or the head of an INSERT.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or a DELIMITER command is malformed.
    pub fn next(&mut self) -> Result<DumpItem> {
        loop {
            self.skip_blanks()?;
            self.statement_line = self.line;
            let first = self.fill_until(|text| text.tokens(0).next_complete())?;
            let Some((first, _)) = first.filter(|(token, _)| token.kind != Tok::Eof) else {
                let left = self.rest().len();
                self.advance(left);
                return Ok(DumpItem::End);
            };
            if self.rest()[first.start..first.end].eq_ignore_ascii_case(b"delimiter") {
                self.change_delimiter()?;
                continue;
            }
            // The reader of rows takes every backslash for an escape. Where that is wrong, the server parses
            // them.
            let has_plain_escapes =
                !self.options.no_backslash_escapes && !self.options.charset.is_some_and(has_ambiguous_bytes);
            if self.delimiter == b";"
                && has_plain_escapes
                && let Some(Some((next, length))) = self.fill_until(SqlReader::parse_insert_head)?
            {
                self.advance(length);
                return Ok(next);
            }
            let statement = self.take_statement()?;
            if !statement.trim_ascii().is_empty() && first.kind != Tok::Semicolon {
                return Ok(DumpItem::Statement(statement.trim_ascii().to_vec()));
            }
        }
    }

    /// Consumes the rest of the statement and returns it without its delimiter.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn take_statement(&mut self) -> Result<Vec<u8>> {
        let end = self.fill_until(SqlReader::end_of_statement)?;
        let (end, length) = end.unwrap_or((self.rest().len(), self.rest().len()));
        let statement = self.rest()[..end].to_vec();
        self.advance(length);
        Ok(statement)
    }

    /// Consumes the rest of an INSERT statement, without holding it in memory.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn skip_rows(&mut self) -> Result<()> {
        loop {
            let mut tokens = self.tokens(0);
            let mut consumed = 0;
            let mut is_done = false;
            while !is_done && let Some((token, end)) = tokens.next_complete() {
                consumed = end;
                is_done = token.kind == Tok::Semicolon || end == self.rest().len();
            }
            self.advance(consumed);
            if is_done {
                return Ok(());
            }
            self.fill()?;
        }
    }

    fn skip_blanks(&mut self) -> Result<()> {
        loop {
            let blank = self.rest().iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            self.advance(blank);
            // Skip standalone comments, so that the next statement gets the correct line number.
            let rest = self.rest();
            if rest.starts_with(b"--") || rest.starts_with(b"#") {
                let line = rest.iter().position(|byte| *byte == b'\n');
                match line {
                    Some(end) => self.advance(end + 1),
                    None if self.eof => return Ok(()),
                    None => self.fill()?,
                }
            } else if rest.len() > 1 || self.eof {
                return Ok(());
            } else {
                self.fill()?;
            }
        }
    }

    /// Handles a command such as `DELIMITER ;;`.
    fn change_delimiter(&mut self) -> Result<()> {
        let line = self.fill_until(|text| text.rest().iter().position(|byte| *byte == b'\n'))?;
        let end = line.unwrap_or(self.rest().len());
        let delimiter = self.rest()["delimiter".len()..end].trim_ascii().to_vec();
        if delimiter.is_empty() {
            return Err(self.error("DELIMITER must be followed by a delimiter"));
        }
        self.delimiter = delimiter;
        self.advance(end);
        Ok(())
    }

    /// Returns the offsets at which the statement ends and the next one starts.
    fn end_of_statement(&self) -> Option<(usize, usize)> {
        let mut tokens = self.tokens(0);
        loop {
            let (token, _) = tokens.next_complete()?;
            // A delimiter such as `$$` can be part of a word, as in `END$$`.
            let in_word = matches!(token.kind, Tok::Word | Tok::UserVar) && is_ident_byte(self.delimiter[0]);
            let last = if in_word { token.end - 1 } else { token.start };
            if let Some(at) = (token.start..=last).find(|at| self.rest()[*at..].starts_with(&self.delimiter))
            {
                return Some((at, at + self.delimiter.len()));
            }
            if matches!(token.kind, Tok::Eof | Tok::Error) {
                return None;
            }
        }
    }

    /// Parses the head of an INSERT. Returns `None` if more input is needed, and `Some(None)` for any other
    /// statement.
    fn parse_insert_head(&self) -> Option<Option<(DumpItem, usize)>> {
        let mut tokens = self.tokens(0);
        let word = |tokens: &Tokens<'_>, token: Token, text: &str| {
            token.kind == Tok::Word && tokens.text(token).eq_ignore_ascii_case(text.as_bytes())
        };
        let (verb, _) = tokens.next_complete()?;
        let replaces = word(&tokens, verb, "replace");
        if !replaces && !word(&tokens, verb, "insert") {
            return Some(None);
        }
        let (into, _) = tokens.next_complete()?;
        if !word(&tokens, into, "into") {
            return Some(None);
        }
        let mut table = Vec::new();
        let mut columns = Vec::new();
        let mut in_columns = false;
        loop {
            let (token, end) = tokens.next_complete()?;
            match token.kind {
                Tok::Word if !in_columns && !table.is_empty() && word(&tokens, token, "values") => {
                    return Some(Some((DumpItem::Rows { table, columns, replaces }, end)));
                }
                Tok::Word | Tok::QuotedIdent if in_columns => columns.push(tokens.name(token)),
                Tok::Word | Tok::QuotedIdent if table.len() < 2 => table.push(tokens.name(token)),
                Tok::Dot if !in_columns => {}
                Tok::Comma if in_columns => {}
                Tok::LParen if !in_columns && columns.is_empty() => in_columns = true,
                Tok::RParen if in_columns => in_columns = false,
                _ => return Some(None),
            }
        }
    }

    /// Returns the tokens of the buffered text, starting at offset `from`.
    pub fn tokens(&self, from: usize) -> Tokens<'_> {
        let lexer = Lexer::new(self.rest(), self.options).starting_at(from);
        Tokens { lexer, text: self.rest(), eof: self.eof }
    }
}

/// Tokens of a text that may be incomplete.
pub struct Tokens<'a> {
    lexer: Lexer<'a>,
    text: &'a [u8],
    eof: bool,
}

impl<'a> Tokens<'a> {
    /// Returns the next token and its end offset, or `None` if the token may continue in unread input.
    pub fn next_complete(&mut self) -> Option<(Token, usize)> {
        let token = self.lexer.next_token();
        // The following character may still belong to the token, such as a doubled quote or a digit.
        let is_truncated = !self.eof && token.end + 1 >= self.text.len();
        (!is_truncated).then_some((token, token.end))
    }

    /// Returns the token's text.
    pub fn text(&self, token: Token) -> &'a [u8] {
        &self.text[token.start..token.end]
    }

    fn name(&self, token: Token) -> String {
        let text = String::from_utf8_lossy(self.text(token));
        match token.kind {
            Tok::QuotedIdent => text[1..text.len() - 1].replace(&text[..1].repeat(2), &text[..1]),
            _ => text.into_owned(),
        }
    }
}
