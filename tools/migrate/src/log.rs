//! Reads the statements of a slow or general query log of MySQL, MariaDB or Rutile.
//!
//! Neither format escapes statements, so a literal can imitate an entry. Callers must not trust what they
//! get.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use arrow::compute::kernels::cast_utils::string_to_timestamp_nanos;
use rutile_transfer::error::Result;
use rutile_transfer::file::{open, strip_compression_suffix, unreadable};
use rutile_transfer::progress::ImportProgress;

/// Longer statements are left out.
const STATEMENT_BYTES_MAX: usize = 64 << 20;
/// The number of connections whose database is remembered. A log does not show the end of each.
const CONNECTIONS_MAX: usize = 100_000;

/// A statement that a client sent. A prepared one has the values of its parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoggedStatement {
    pub connection: u64,
    /// Microseconds since 1970. A time without a zone counts as UTC.
    pub time_us: Option<i64>,
    /// The current database, if the log shows it.
    pub database: Option<String>,
    pub sql: Vec<u8>,
}

/// Streams the statements of a log, which may be compressed. Ends with an error if the file is not a log.
pub fn read(path: &Path) -> Result<impl Iterator<Item = Result<LoggedStatement>> + Send + use<>> {
    let file = open(path, &ImportProgress::default()).map_err(|error| unreadable(path, &error))?;
    // The server may still be writing the file, and adding the caller's own statements to it.
    let name = path.to_string_lossy();
    let plain = path.metadata().ok().filter(|file| file.is_file() && strip_compression_suffix(&name) == name);
    let file = file.take(plain.map_or(u64::MAX, |file| file.len()));
    let mut reader = LogReader::new(BufReader::new(file));
    let path = path.to_owned();
    let statements = std::iter::from_fn(move || reader.next_statement().transpose());
    Ok(statements.map(move |statement| statement.map_err(|error| unreadable(&path, &error))))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Slow,
    General,
}

struct LogReader<R> {
    /// Absent after the end or an error.
    input: Option<R>,
    format: Option<Format>,
    /// Whether a line was neither part of an entry nor of the server's banner.
    has_other_text: bool,
    /// The statement whose lines are being read.
    open: Option<LoggedStatement>,
    /// The header values read so far. A slow log names the database only when it differs from the previous
    /// entry's.
    header: LoggedStatement,
    /// The database of each connection of a general log.
    databases: BTreeMap<u64, String>,
}

impl<R: BufRead> LogReader<R> {
    fn new(input: R) -> Self {
        LogReader {
            input: Some(input),
            format: None,
            has_other_text: false,
            open: None,
            header: LoggedStatement::default(),
            databases: BTreeMap::new(),
        }
    }

    fn next_statement(&mut self) -> io::Result<Option<LoggedStatement>> {
        let mut line = Vec::new();
        while let Some(mut input) = self.input.take() {
            line.clear();
            let length = input.by_ref().take(STATEMENT_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)?;
            if length > STATEMENT_BYTES_MAX && !line.ends_with(b"\n") {
                input.skip_until(b'\n')?;
            }
            let ended = if length > 0 {
                self.input = Some(input);
                self.add_line(&line)
            } else if self.format.is_none() && self.has_other_text {
                return Err(io::Error::other("it is neither a slow query log nor a general query log"));
            } else {
                self.close()
            };
            if ended.is_some() {
                return Ok(ended);
            }
        }
        Ok(None)
    }

    /// Takes in a line. Returns the statement that it ends.
    fn add_line(&mut self, line: &[u8]) -> Option<LoggedStatement> {
        let is_slow = self.format == Some(Format::Slow);
        let may_end =
            !is_slow || self.open.as_ref().is_none_or(|open| open.sql.trim_ascii_end().ends_with(b";"));
        if may_end && is_banner(line) {
            return self.close();
        }
        if may_end
            && self.format != Some(Format::General)
            && (line.starts_with(b"# Time: ") || line.starts_with(b"# User@Host: "))
        {
            self.format = Some(Format::Slow);
            self.add_slow_header(line);
            return self.close();
        }
        if !is_slow && let Some((time, connection, command, argument)) = general_entry(line) {
            self.format = Some(Format::General);
            self.header.time_us = time.or(self.header.time_us);
            let ended = self.close();
            self.add_command(connection, command, argument);
            return ended;
        }
        match self.open.as_mut() {
            Some(open) if open.sql.len() > STATEMENT_BYTES_MAX => {
                // Only the end matters now.
                open.sql.truncate(STATEMENT_BYTES_MAX + 1);
                open.sql.extend_from_slice(line);
            }
            Some(open) => open.sql.extend_from_slice(line),
            None if is_slow => self.add_slow_header(line),
            None => self.has_other_text |= !line.trim_ascii().is_empty(),
        }
        None
    }

    /// Reads a line of a slow log that comes before the statement. `SET timestamp` is the last.
    fn add_slow_header(&mut self, line: &[u8]) {
        let text = String::from_utf8_lossy(line);
        let text = text.trim_end();
        let field = |name: &str| text.split_once(name).map(|(_, rest)| rest);
        let number = |name: &str| field(name)?.split_whitespace().next()?.parse::<u64>().ok();
        if text.starts_with('#') {
            self.header.connection =
                number(" Id:").or(number(" Thread_id:")).unwrap_or(self.header.connection);
            if let Some(rest) = field(" Schema: ") {
                let name = rest.split("  ").next().unwrap_or_default().trim();
                self.header.database = (!name.is_empty() && !name.ends_with(':')).then(|| name.to_owned());
            }
        } else if let Some(name) = used_database(line) {
            self.header.database = Some(name);
        } else if let Some(seconds) = field("timestamp=").filter(|_| text.starts_with("SET ")) {
            let seconds = seconds.trim_end_matches(';').parse::<f64>().ok();
            self.header.time_us = seconds.map(|seconds| (seconds * 1e6).round() as i64);
            self.open = Some(self.header.clone());
        }
    }

    fn add_command(&mut self, connection: u64, command: &str, argument: &[u8]) {
        let database = match command {
            "Query" | "Execute" => {
                let database = self.databases.get(&connection).cloned();
                let time_us = self.header.time_us;
                let sql = argument.to_vec();
                self.open = Some(LoggedStatement { connection, time_us, database, sql });
                return;
            }
            "Init DB" => String::from_utf8_lossy(argument).trim().to_owned(),
            "Connect" | "Change user" => {
                let text = String::from_utf8_lossy(argument);
                let rest = text.split_once(" on ").map_or("", |(_, rest)| rest);
                rest.rsplit_once(" using ").map_or(rest, |(name, _)| name).trim().to_owned()
            }
            "Quit" => String::new(),
            _ => return,
        };
        self.set_database(connection, database);
    }

    fn set_database(&mut self, connection: u64, database: String) {
        if database.is_empty() {
            self.databases.remove(&connection);
        } else if self.databases.insert(connection, database).is_none()
            && self.databases.len() > CONNECTIONS_MAX
        {
            self.databases.pop_first();
        }
    }

    /// Returns the open statement without what the log has added, and follows USE. Drops other commands.
    fn close(&mut self) -> Option<LoggedStatement> {
        let mut statement = self.open.take()?;
        let sql = statement.sql.trim_ascii();
        if statement.sql.len() > STATEMENT_BYTES_MAX || sql.starts_with(b"# administrator command:") {
            return None;
        }
        if self.format == Some(Format::General)
            && let Some(name) = used_database(sql)
        {
            self.set_database(statement.connection, name);
        }
        statement.sql = sql.strip_suffix(b";").unwrap_or(sql).to_vec();
        (!statement.sql.is_empty()).then_some(statement)
    }
}

/// Returns whether the server writes this line when it opens the log.
fn is_banner(line: &[u8]) -> bool {
    let line = line.trim_ascii_end();
    line.ends_with(b"started with:")
        || line.to_ascii_lowercase().starts_with(b"tcp port: ")
        || (line.starts_with(b"Time") && line.ends_with(b"Argument"))
}

/// Returns the database, if the text is a USE statement.
fn used_database(sql: &[u8]) -> Option<String> {
    let (word, rest) = sql.split_at_checked(4)?;
    let name = std::str::from_utf8(word.eq_ignore_ascii_case(b"use ").then_some(rest)?).ok()?;
    let name = name.trim().trim_end_matches(';').trim_end();
    let quoted = name.strip_prefix('`').and_then(|name| name.strip_suffix('`'));
    Some(quoted.map_or_else(|| name.to_owned(), |name| name.replace("``", "`")))
}

/// Splits the first line of an entry of a general log into its time, connection, command and argument.
fn general_entry(line: &[u8]) -> Option<(Option<i64>, u64, &str, &[u8])> {
    let mut fields = line.strip_prefix(b"\t").unwrap_or(line).splitn(3, |byte| *byte == b'\t');
    let time = std::str::from_utf8(fields.next()?).ok()?;
    let command = std::str::from_utf8(fields.next()?).ok()?;
    let (connection, command) = command.trim().split_once(' ')?;
    let is_command = command.starts_with(|letter: char| letter.is_ascii_uppercase())
        && command.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b' ')
        && command.bytes().any(|byte| byte.is_ascii_lowercase());
    // MariaDB leaves out a time that has not changed.
    let time = if line.starts_with(b"\t\t") { None } else { Some(parse_time(time)?) };
    is_command.then_some((time, connection.parse().ok()?, command, fields.next()?))
}

/// Parses MySQL's `2026-01-02T03:04:05.678901Z` or MariaDB's `260102  3:04:05`.
fn parse_time(text: &str) -> Option<i64> {
    let text = match text.split_once(' ') {
        Some((date, time)) if date.len() == 6 && date.is_ascii() => {
            format!("20{}-{}-{}T{:0>8}Z", &date[..2], &date[2..4], &date[4..], time.trim())
        }
        _ => text.to_owned(),
    };
    string_to_timestamp_nanos(&text).ok().map(|nanoseconds| nanoseconds / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statements(log: &str) -> Vec<String> {
        let mut reader = LogReader::new(log.as_bytes());
        let show = |LoggedStatement { connection, time_us, database, sql }: LoggedStatement| {
            let time = time_us.unwrap();
            let database = database.unwrap_or_default();
            format!("{connection} {time} {database}: {}", String::from_utf8(sql).unwrap())
        };
        std::iter::from_fn(|| reader.next_statement().unwrap()).map(show).collect()
    }

    #[test]
    fn slow_logs() {
        let log = "mysqld, Version: 8.4.2 (x). started with:\nTcp port: 1  Unix socket: s\nTime   Id Command    Argument\n\
            # Time: 2026-01-01T00:00:00.000000Z\n# User@Host: a[a] @ h []  Id:     8\n# Query_time: 0.1\nuse shop;\n\
            SET timestamp=5;\nSELECT '\n# Time: x';\n\
            # User@Host: a[a] @ h []  Id:     9\nSET timestamp=6;\n# administrator command: Quit;\n\
            # User@Host: a[a] @ h []\n# Thread_id: 7  Schema: blog  QC_hit: No\nSET insert_id=1,timestamp=7;\nDO 1;\n";
        assert_eq!(statements(log), ["8 5000000 shop: SELECT '\n# Time: x'", "7 7000000 blog: DO 1"]);
    }

    #[test]
    fn general_logs() {
        let log = "2001-09-09T01:46:40.000001Z\t    8 Connect\ta@h on shop using TCP/IP\n\
            2001-09-09T02:46:40.000002+01:00\t    8 Query\tSELECT\n\t\t1 AS a\n\
            010909  1:46:41\t     9 Init DB\tblog\n\t\t     9 Prepare\tDO\n?\n\t\t     9 Execute\tDO 2\n\
            \t\t     8 Query\tUSE `a``b`\n\t\t     8 Query\tDO 3\n\t\t     8 Quit\t\n";
        let expected = [
            "8 1000000000000002 shop: SELECT\n\t\t1 AS a",
            "9 1000000001000000 blog: DO 2",
            "8 1000000001000000 shop: USE `a``b`",
            "8 1000000001000000 a`b: DO 3",
        ];
        assert_eq!(statements(log), expected);
        assert!(LogReader::new(&b"SELECT 1;\n"[..]).next_statement().is_err());
    }
}
