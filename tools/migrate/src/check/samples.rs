//! Collects one sample for each kind of statement, from the source's digest table and from logs.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;
use std::path::Path;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::lexer::{Tok, tokenize};
use rutile_parser::{Digest, ParseOptions};
use rutile_replication::scope::Scope;
use rutile_replication::source::text;
use rutile_transfer::error::Result;
use rutile_transfer::remote::error_code;

use crate::log;

/// The lengths of a sample that Rutile has cut. MySQL appends dots.
const CUT_LENGTHS: RangeInclusive<usize> = 1021..=1024;
const SAMPLES_MAX: usize = 50_000;
const SAMPLE_BYTES_MAX: usize = 256 << 20;
/// The starts of the digests of account and replication statements. Servers record these with their secrets
/// cut out.
const IGNORED: [&str; 6] =
    ["GRANT ", "CREATE SYSTEM_USER ", "ALTER SYSTEM_USER ", "SET PASSWORD ", "CHANGE ", "BINLOG "];

#[derive(Debug, Default)]
pub struct Sample {
    pub sql: String,
    /// The statement without its values. Reports show only this.
    pub digest: String,
    /// `sql` was made from a digest, because the source has no complete sample.
    pub is_approximate: bool,
    /// The executions in the digest table, and in the logs.
    runs: [u64; 2],
}

impl Sample {
    /// Returns the number of executions. The logs and the digest table may cover the same ones.
    pub fn runs(&self) -> u64 {
        self.runs[0].max(self.runs[1])
    }

    pub fn sets_sql_mode(&self) -> bool {
        self.digest.starts_with("SET ") && self.digest.to_ascii_lowercase().contains("sql_mode")
    }
}

/// The statements that run in a followed database, or name one.
pub struct Samples {
    /// By folded default database, which is empty unless it is followed, and by digest.
    pub by_digest: BTreeMap<(String, String), Sample>,
    /// The executions for which there was no room.
    pub dropped: u64,
    bytes: usize,
    scope: Scope,
    databases: HashSet<String>,
}

impl Samples {
    pub fn new(scope: &Scope, databases: &[String]) -> Samples {
        let databases = databases.iter().map(|name| scope.fold(name)).collect();
        Samples { by_digest: BTreeMap::new(), dropped: 0, bytes: 0, scope: scope.clone(), databases }
    }

    /// Adds the statements of the digest table that have ever succeeded, if the table can be read.
    pub async fn read_digests(&mut self, conn: &mut Conn) -> Result<()> {
        // MySQL 5.7 and MariaDB keep no samples.
        for column in ["query_sample_text", "NULL"] {
            let query = format!(
                "SELECT schema_name, count_star, digest_text, {column} \
                 FROM performance_schema.events_statements_summary_by_digest WHERE count_star > sum_errors"
            );
            let rows: Vec<Row> = match conn.query(query).await {
                Err(error) if error_code(&error) != 0 => continue,
                rows => rows?,
            };
            for row in &rows {
                let mut sql = text(row, 3);
                let runs = [text(row, 1).parse().unwrap_or(1), 0];
                let is_approximate =
                    sql.is_empty() || sql.ends_with("...") || CUT_LENGTHS.contains(&sql.len());
                if is_approximate {
                    sql = text(row, 2).replace(", ...", "").replace("(...)", "(?)").replace(" ( ", "(");
                    // Digests spell YEAR() and the like by these synonyms.
                    sql = sql.replace("SQL_TSI_", "");
                }
                self.add(&text(row, 0), Sample { sql, is_approximate, runs, ..Sample::default() });
            }
            break;
        }
        Ok(())
    }

    /// Adds the statements of a slow or general log.
    pub fn read_log(&mut self, path: &Path) -> Result<()> {
        for statement in log::read(path)? {
            let statement = statement?;
            let sql = String::from_utf8_lossy(&statement.sql).into_owned();
            self.add(
                &statement.database.unwrap_or_default(),
                Sample { sql, runs: [0, 1], ..Sample::default() },
            );
        }
        Ok(())
    }

    fn add(&mut self, database: &str, mut sample: Sample) {
        let mut database = self.scope.fold(database);
        if !self.databases.contains(&database) {
            if !qualifiers(&sample.sql).iter().any(|name| self.databases.contains(&self.scope.fold(name))) {
                return;
            }
            database.clear();
        }
        sample.digest = Digest::new(sample.sql.as_bytes(), ParseOptions::default()).text();
        if sample.digest.is_empty() || IGNORED.iter().any(|start| sample.digest.starts_with(start)) {
            return;
        }
        let key = (database, if sample.sets_sql_mode() { sample.sql.clone() } else { sample.digest.clone() });
        if let Some(known) = self.by_digest.get_mut(&key) {
            known.runs = [known.runs[0] + sample.runs[0], known.runs[1] + sample.runs[1]];
            if known.is_approximate && !sample.is_approximate && self.bytes < SAMPLE_BYTES_MAX {
                self.bytes += sample.sql.len();
                known.sql = sample.sql;
                known.is_approximate = false;
            }
        } else if self.by_digest.len() < SAMPLES_MAX && self.bytes < SAMPLE_BYTES_MAX {
            self.bytes += sample.sql.len();
            self.by_digest.insert(key, sample);
        } else {
            self.dropped += sample.runs();
        }
    }
}

/// Returns the tokens of a statement with their texts.
pub fn tokens(sql: &str) -> Vec<(Tok, &str)> {
    tokenize(sql.as_bytes(), ParseOptions::default())
        .take_while(|token| token.kind != Tok::Error)
        .map(|token| (token.kind, sql.get(token.start..token.end).unwrap_or_default()))
        .collect()
}

/// Returns the names that a dot follows.
pub fn qualifiers(sql: &str) -> Vec<&str> {
    let tokens = tokens(sql);
    tokens.windows(2).filter(|pair| pair[1].1 == ".").map(|pair| pair[0].1.trim_matches(['`', '"'])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_grouped_and_limited_to_the_followed_databases() {
        let mut samples = Samples::new(&Scope::default(), &["shop".to_owned()]);
        for (database, sql) in [
            ("shop", "SELECT a FROM t WHERE b = 'secret'"),
            ("shop", "select a from t where b = 2"),
            ("shop", "CREATE USER u IDENTIFIED BY <secret>"),
            ("blog", "SELECT 'shop.t' FROM t"),
            ("blog", "DELETE FROM `shop`.t"),
        ] {
            samples.add(database, Sample { sql: sql.to_owned(), runs: [0, 1], ..Sample::default() });
        }
        let found: Vec<_> =
            samples.by_digest.iter().map(|(key, sample)| (key.0.as_str(), sample.runs())).collect();
        assert_eq!(found, [("", 1), ("shop", 2)]);
    }
}
