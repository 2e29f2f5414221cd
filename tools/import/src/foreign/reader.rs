//! Splits the output of `pg_dump` and SQLite's `.dump` into statements and COPY rows.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use rutile_transfer::error::{Error, Result};
use rutile_transfer::file::{self, SourceLocation, unreadable};
use rutile_transfer::progress::ImportProgress;

/// Lexical state of the scanner.
enum ScanState {
    Code,
    /// Inside a quoted string. `escapes` is true if a backslash escapes the next character.
    Quotes {
        quote: u8,
        escapes: bool,
    },
    /// `$tag$ … $tag$`
    Dollars(Vec<u8>),
    Comment,
}

/// A streaming reader over a dump.
pub struct ForeignDumpReader {
    path: PathBuf,
    reader: BufReader<Box<dyn Read + Send>>,
    line: u64,
    statement_line: u64,
}

impl ForeignDumpReader {
    /// Opens a dump, decompressing it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path, progress: &ImportProgress) -> Result<ForeignDumpReader> {
        let reader = file::open(path, progress).map_err(|error| unreadable(path, &error))?;
        Ok(ForeignDumpReader {
            path: path.to_owned(),
            reader: BufReader::with_capacity(1 << 20, reader),
            line: 0,
            statement_line: 0,
        })
    }

    /// Returns the location at which the last statement started.
    pub fn location(&self) -> SourceLocation {
        SourceLocation { path: self.path.clone(), line: self.statement_line }
    }

    /// Returns an error at the last statement's location.
    pub fn error(&self, message: impl std::fmt::Display) -> Error {
        Error::Import(format!("{}: {message}", self.location()))
    }

    /// Appends a line to `to`. Returns false at the end of the file.
    fn read_line(&mut self, to: &mut Vec<u8>) -> Result<bool> {
        let read = self.reader.read_until(b'\n', to).map_err(|error| unreadable(&self.path, &error))?;
        self.line += 1;
        Ok(read > 0)
    }

    /// Returns the next statement, without its semicolon.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn statement(&mut self) -> Result<Option<Vec<u8>>> {
        let mut text = Vec::new();
        let mut offset = 0;
        let mut state = ScanState::Code;
        while self.read_line(&mut text)? {
            if text[..offset].trim_ascii().is_empty() {
                self.statement_line = self.line;
                // Skip client meta-commands such as `\connect`.
                if text[offset..].starts_with(b"\\") {
                    text.truncate(offset);
                    continue;
                }
            }
            while offset < text.len() {
                let rest = &text[offset..];
                let next = text.get(offset + 1).copied();
                offset += 1;
                state = match (&state, rest[0]) {
                    (ScanState::Code, b'-') if next == Some(b'-') => {
                        text.truncate(offset - 1);
                        text.push(b'\n');
                        ScanState::Code
                    }
                    (ScanState::Code, b'/') if next == Some(b'*') => ScanState::Comment,
                    (ScanState::Comment, b'*') if next == Some(b'/') => {
                        offset += 1;
                        ScanState::Code
                    }
                    (ScanState::Code, quote @ (b'\'' | b'"' | b'`')) => {
                        let escapes =
                            offset >= 2 && matches!(text[offset - 2], b'e' | b'E') && quote == b'\'';
                        ScanState::Quotes { quote, escapes }
                    }
                    (ScanState::Quotes { escapes: true, .. }, b'\\') => {
                        offset += 1;
                        continue;
                    }
                    // A doubled quote ends one string and immediately starts the next.
                    (ScanState::Quotes { quote, .. }, byte) if byte == *quote => ScanState::Code,
                    (ScanState::Code, b'$') => match dollar_tag(rest) {
                        Some(tag) => {
                            offset += tag.len() - 1;
                            ScanState::Dollars(tag)
                        }
                        None => ScanState::Code,
                    },
                    (ScanState::Dollars(tag), b'$') if rest.starts_with(tag) => {
                        offset += tag.len() - 1;
                        ScanState::Code
                    }
                    (ScanState::Code, b';') if is_complete(&text[..offset - 1]) => {
                        text.truncate(offset - 1);
                        return Ok(Some(text.trim_ascii().to_vec()));
                    }
                    _ => continue,
                };
            }
        }
        let rest = text.trim_ascii();
        Ok((!rest.is_empty()).then(|| rest.to_vec()))
    }

    /// Reads the next row of a COPY block. Returns false after the last one.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn read_copy_row(&mut self, line: &mut Vec<u8>) -> Result<bool> {
        line.clear();
        let more = self.read_line(line)?;
        if line.last() == Some(&b'\n') {
            line.pop();
        }
        Ok(more && line != b"\\.")
    }
}

/// Returns whether a semicolon ends the statement. The body of a SQLite trigger contains semicolons.
fn is_complete(statement: &[u8]) -> bool {
    let starts_with = |words: &str| {
        let mut tokens = statement.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words
            .split(' ')
            .all(|word| tokens.next().is_some_and(|token| token.eq_ignore_ascii_case(word.as_bytes())))
    };
    let last = statement.trim_ascii().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
    let has_body = starts_with("create trigger")
        && statement
            .to_ascii_lowercase()
            .windows(6)
            .any(|window| window == b"begin\n" || window == b"begin ");
    !has_body || last.eq_ignore_ascii_case(b"end")
}

fn dollar_tag(text: &[u8]) -> Option<Vec<u8>> {
    let end = text.iter().skip(1).position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')?;
    let is_tag = text[end + 1] == b'$' && !text.get(1).is_some_and(u8::is_ascii_digit);
    is_tag.then(|| text[..end + 2].to_vec())
}
