//! The statements that mutation starts from: those of the `.slt` files.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use sqllogictest::{DefaultColumnType, Record};

use super::tokens::Tokens;

/// Words of statements that end connections, stop the server, write files, leave locks behind or change
/// server-wide settings.
const EXCLUDED_WORDS: &str =
    "KILL SHUTDOWN RESTART LOGIN BACKUP RESTORE XA GLOBAL PERSIST PERSIST_ONLY completion_type wait_timeout";
/// Text that may name root, which the watchdog uses, its table, or a server-wide variable.
const EXCLUDED_TEXT: [&str; 4] = ["root", "fuzz_probe", "@@global.", "@@persist"];

/// The statements of some `.slt` files, file by file.
pub struct Corpus {
    scripts: Vec<Vec<String>>,
}

impl Corpus {
    /// Reads the statements of `files`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be parsed, or if there are no statements.
    pub fn load(files: &[PathBuf]) -> Result<Corpus> {
        let mut scripts = Vec::new();
        for file in files {
            let records: Vec<Record<DefaultColumnType>> = sqllogictest::parse_file(file)?;
            let statements = records.into_iter().filter_map(|record| match record {
                Record::Statement { sql, .. } | Record::Query { sql, .. } => Some(sql),
                _ => None,
            });
            let script: Vec<String> =
                statements.filter(|sql| !sql.trim().is_empty() && !is_excluded(sql)).collect();
            if !script.is_empty() {
                scripts.push(script);
            }
        }
        ensure!(!scripts.is_empty(), "no statements found");
        Ok(Corpus { scripts })
    }

    /// Returns the statements of one file. Consecutive seeds cycle through all files.
    pub(super) fn script(&self, seed: u64) -> &[String] {
        &self.scripts[(seed % self.scripts.len() as u64) as usize]
    }

    pub(super) fn random_statement(&self, rng: &mut StdRng) -> &str {
        let script = self.script(rng.random());
        &script[rng.random_range(0..script.len())]
    }
}

/// Returns whether a statement is meant to affect other connections, so that its effect would not be a
/// finding.
pub fn is_excluded(statement: &str) -> bool {
    let tokens = Tokens::new(statement);
    let text = statement.to_lowercase();
    let is_read = tokens.is_query() || tokens.is(0, "SHOW");
    let changes_server = || {
        tokens.has(EXCLUDED_WORDS)
            || EXCLUDED_TEXT.iter().any(|excluded| text.contains(excluded))
            || text.contains("mysql")
            || (tokens.has("COMMIT ROLLBACK") && tokens.has("RELEASE"))
            || (tokens.has("FLUSH") && tokens.has("LOCK"))
            || (tokens.has("LOAD") && tokens.has("LOCAL"))
    };
    !is_read && changes_server()
}
