//! Splits the output of `pg_dump` and SQLite's `.dump` into statements and COPY rows.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::import::file::{self, unreadable};
use crate::import::progress::Progress;
use crate::import::text::Place;

/// Lexical state of the scanner.
enum Within {
    Nothing,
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
pub struct Pieces {
    path: PathBuf,
    reader: BufReader<Box<dyn Read + Send>>,
    line: u64,
    begun_at: u64,
}

impl Pieces {
    /// # Errors
    ///
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path, progress: &Progress) -> Result<Pieces> {
        let reader = file::open(path, progress).map_err(|error| unreadable(path, &error))?;
        Ok(Pieces {
            path: path.to_owned(),
            reader: BufReader::with_capacity(1 << 20, reader),
            line: 0,
            begun_at: 0,
        })
    }

    /// Returns the location at which the last statement started.
    pub fn place(&self) -> Place {
        Place { path: self.path.clone(), line: self.begun_at }
    }

    /// Returns an error at the last statement's location.
    pub fn error(&self, message: impl std::fmt::Display) -> Error {
        Error::Import(format!("{}: {message}", self.place()))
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
        let (mut at, mut within) = (0, Within::Nothing);
        while self.read_line(&mut text)? {
            if text[..at].trim_ascii().is_empty() {
                self.begun_at = self.line;
                // Skip client meta-commands such as `\connect`.
                if text[at..].starts_with(b"\\") {
                    text.truncate(at);
                    continue;
                }
            }
            while at < text.len() {
                let (rest, next) = (&text[at..], text.get(at + 1).copied());
                at += 1;
                within = match (&within, rest[0]) {
                    (Within::Nothing, b'-') if next == Some(b'-') => {
                        text.truncate(at - 1);
                        text.push(b'\n');
                        Within::Nothing
                    }
                    (Within::Nothing, b'/') if next == Some(b'*') => Within::Comment,
                    (Within::Comment, b'*') if next == Some(b'/') => {
                        at += 1;
                        Within::Nothing
                    }
                    (Within::Nothing, quote @ (b'\'' | b'"' | b'`')) => {
                        let escapes = at >= 2 && matches!(text[at - 2], b'e' | b'E') && quote == b'\'';
                        Within::Quotes { quote, escapes }
                    }
                    (Within::Quotes { escapes: true, .. }, b'\\') => {
                        at += 1;
                        continue;
                    }
                    // A doubled quote ends one string and immediately starts the next.
                    (Within::Quotes { quote, .. }, byte) if byte == *quote => Within::Nothing,
                    (Within::Nothing, b'$') => match dollar_tag(rest) {
                        Some(tag) => {
                            at += tag.len() - 1;
                            Within::Dollars(tag)
                        }
                        None => Within::Nothing,
                    },
                    (Within::Dollars(tag), b'$') if rest.starts_with(tag) => {
                        at += tag.len() - 1;
                        Within::Nothing
                    }
                    (Within::Nothing, b';') if ends(&text[..at - 1]) => {
                        text.truncate(at - 1);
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
    pub fn copied(&mut self, line: &mut Vec<u8>) -> Result<bool> {
        line.clear();
        let more = self.read_line(line)?;
        if line.last() == Some(&b'\n') {
            line.pop();
        }
        Ok(more && line != b"\\.")
    }
}

/// Returns whether a semicolon ends the statement. The body of a SQLite trigger contains semicolons.
fn ends(statement: &[u8]) -> bool {
    let begins = |words: &str| {
        let mut found = statement.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words
            .split(' ')
            .all(|word| found.next().is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes())))
    };
    let last = statement.trim_ascii().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
    let has_body = begins("create trigger")
        && statement.to_ascii_lowercase().windows(6).any(|six| six == b"begin\n" || six == b"begin ");
    !has_body || last.eq_ignore_ascii_case(b"end")
}

fn dollar_tag(text: &[u8]) -> Option<Vec<u8>> {
    let end = text.iter().skip(1).position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')?;
    let is_tag = text[end + 1] == b'$' && !text.get(1).is_some_and(u8::is_ascii_digit);
    is_tag.then(|| text[..end + 2].to_vec())
}
