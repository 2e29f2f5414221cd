//! Summarizes the translations of many statements.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::head::Subject;
use super::rewrite::{Index, Reference};
use super::statement::{Translation, Untranslatable};

/// Number of objects that a line names.
const NAMES_MAX: usize = 10;

const NON_UNIQUE_KEY: &str = "a foreign key to a non-unique index is kept; to define another, turn off \
                              restrict_fk_on_non_standard_key";

/// The translations of a source by kind, and what has none.
#[derive(Debug, Default)]
pub struct Report {
    /// The names of the objects, by whether the note is a warning and by its message.
    notes: BTreeMap<(bool, String), BTreeSet<String>>,
    refusals: Vec<String>,
    /// The refusals without their locations. Several statements of a dump can be about one object.
    refused: HashSet<String>,
    /// By the qualified name of their table.
    indexes: HashMap<String, Vec<Index>>,
    references: Vec<(Subject, Reference)>,
}

impl Report {
    /// Adds a translated statement.
    pub fn add(&mut self, translation: &Translation) {
        let object = translation.subject.as_ref().map(Subject::qualified_name);
        for note in &translation.notes {
            let name = object.iter().chain(&note.part).map(String::as_str).collect::<Vec<_>>().join(".");
            let names = self.notes.entry((note.is_warning, note.message.clone())).or_default();
            if !name.is_empty() {
                names.insert(name);
            }
        }
        let Some(table) = &translation.subject else { return };
        self.indexes.entry(table.qualified_name()).or_default().extend(translation.indexes.iter().cloned());
        self.references
            .extend(translation.references.iter().map(|reference| (table.clone(), reference.clone())));
    }

    /// Adds a statement that has no translation. `location` says where it is.
    pub fn add_refusal(&mut self, location: &str, refusal: &Untranslatable) {
        if self.refused.insert(refusal.to_string()) {
            self.refusals.push(format!("{location}: {refusal}"));
        }
    }

    /// Returns whether no statement has been changed or refused.
    pub fn is_empty(&self) -> bool {
        self.notes.is_empty() && self.refusals.is_empty()
    }

    /// Returns one line for each kind of translation, with the warnings last.
    pub fn translations(&self) -> Vec<String> {
        let mut notes = self.notes.clone();
        for (table, columns, indexes) in self.non_unique_references() {
            // InnoDB appends the primary key to every index.
            let is_extended =
                |index: &Index| !index.columns.is_empty() && columns.starts_with(&index.columns);
            if indexes.iter().any(|index| index.columns.starts_with(columns) || is_extended(index)) {
                notes.entry((false, NON_UNIQUE_KEY.to_owned())).or_default().insert(table.qualified_name());
            }
        }
        let line = |((is_warning, message), names): ((bool, String), BTreeSet<String>)| {
            let label = if is_warning { "warning" } else { "translated" };
            let list = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
            match names.len() {
                0 => format!("{label}: {message}"),
                1..=NAMES_MAX => format!("{label}: {message} ({list})"),
                count => format!("{label}: {message} ({list} and {} more)", count - NAMES_MAX),
            }
        };
        notes.into_iter().map(line).collect()
    }

    /// Returns one line for each object that cannot be translated.
    pub fn refusals(&self) -> Vec<String> {
        self.refusals.clone()
    }

    /// Returns the foreign keys that reference a known table, but no unique key: each with its own table, the
    /// referenced columns, and the indexes of the referenced table.
    fn non_unique_references(&self) -> Vec<(&Subject, &[String], &[Index])> {
        let mut found = Vec::new();
        for (table, Reference { database, table: name, columns }) in &self.references {
            let database = database.as_ref().unwrap_or(&table.database).clone();
            let parent = Subject { kind: table.kind.clone(), database, name: name.clone() };
            if let Some(indexes) = self.indexes.get(&parent.qualified_name())
                && !columns.is_empty()
                && !indexes.iter().any(|index| index.is_unique && index.columns == *columns)
            {
                found.push((table, columns.as_slice(), indexes.as_slice()));
            }
        }
        found
    }
}
