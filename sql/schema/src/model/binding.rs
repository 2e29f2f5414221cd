//! Plan bindings: optimizer hints applied to matching statements without changing their text.

use serde::{Deserialize, Serialize};

use rutile_error::{Error, Result};
use rutile_parser::text::hint_transfer::{plain_digest, with_hints_of, without_hints};
use rutile_parser::{NameCase, ParseOptions, digest};

/// A binding of hints to one statement digest in one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The default database of the statement.
    pub database: String,
    /// The normalized statement, without literals and hints.
    pub original: String,
    pub digest: [u8; 32],
    /// The statement with hints.
    pub hinted: String,
    pub enabled: bool,
    pub created_ms: i64,
    pub updated_ms: i64,
}

/// All bindings of one scope (global or session).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bindings {
    #[serde(rename = "all")]
    pub entries: Vec<Binding>,
}

impl Binding {
    /// Creates a binding. `original` and `hinted` may differ only in hints and literals.
    ///
    /// # Errors
    ///
    /// Returns error 1105 if the statements differ otherwise, or fails if one cannot be parsed.
    pub fn new(
        database: &str,
        original: Option<&str>,
        hinted: &str,
        options: ParseOptions,
        now_ms: i64,
    ) -> Result<Binding> {
        let plain = |sql: &str| digest(&without_hints(sql.as_bytes(), options), options);
        let (hash, text) = plain(hinted)?;
        if original.map(plain).transpose()?.is_some_and(|(other, _)| other != hash) {
            return Err(Error::BindingStatementsDiffer);
        }
        Ok(Binding {
            database: database.to_owned(),
            original: text,
            digest: hash,
            hinted: hinted.to_owned(),
            enabled: true,
            created_ms: now_ms,
            updated_ms: now_ms,
        })
    }

    fn is_for(&self, case: NameCase, database: &str, digest: &[u8; 32]) -> bool {
        self.digest == *digest && case.same_database(&self.database, database)
    }
}

impl Bindings {
    /// Adds a binding, replacing any existing binding for the same statement.
    pub fn put(&mut self, case: NameCase, mut binding: Binding) {
        match self
            .entries
            .iter_mut()
            .find(|existing| existing.is_for(case, &binding.database, &binding.digest))
        {
            Some(existing) => {
                binding.created_ms = existing.created_ms;
                *existing = binding;
            }
            None => self.entries.push(binding),
        }
    }

    /// Enables, disables or (with `None`) removes the bindings of a digest in `database`, or in all databases
    /// if it is `None`. Returns the number of matching bindings.
    pub fn change(
        &mut self,
        case: NameCase,
        database: Option<&str>,
        digest: &[u8; 32],
        enabled: Option<bool>,
    ) -> usize {
        let matches = |binding: &Binding| match database {
            Some(database) => binding.is_for(case, database, digest),
            None => binding.digest == *digest,
        };
        let count = self.entries.iter().filter(|binding| matches(binding)).count();
        match enabled {
            None => self.entries.retain(|binding| !matches(binding)),
            Some(enabled) => {
                self.entries
                    .iter_mut()
                    .filter(|entry| matches(entry))
                    .for_each(|entry| entry.enabled = enabled);
            }
        }
        count
    }

    /// Returns the statement text with the bound hints, or `None` if no enabled binding matches.
    pub fn apply(&self, sql: &[u8], database: &str, options: ParseOptions) -> Option<Vec<u8>> {
        if self.entries.is_empty() {
            return None;
        }
        let binding = self.find(options.name_case, database, &plain_digest(sql, options))?;
        Some(with_hints_of(binding.hinted.as_bytes(), sql, options))
    }

    /// Returns the enabled binding of a [`plain_digest`].
    pub fn find(&self, case: NameCase, database: &str, digest: &[u8; 32]) -> Option<&Binding> {
        self.entries.iter().find(|stored| stored.enabled && stored.is_for(case, database, digest))
    }
}
