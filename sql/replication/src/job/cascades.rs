//! Corrects the deletions that MySQL logs with outdated rows, if it logs the effects of foreign key actions.
//!
//! `DELETE p, c FROM p JOIN c` reads a row of each table, and then deletes both. If the deletion in `p` cascades
//! to the row of `c`, the log has that cascade, and then the deletion of the row as it was read. After CASCADE,
//! that row is gone. After SET NULL, it has other values. The same happens if rows reference each other, so that a
//! cascade returns to the row that has caused it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::batch::RowChange;
use crate::binlog::rows::Image;

/// Memory from which no further cascade is recorded, until a new series of them begins. A deletion that is not
/// corrected stops the job.
const BYTES_MAX: usize = 64 << 20;
/// Memory of an entry, and of a value, besides its text.
const OVERHEAD_BYTES: usize = 48;

/// The rows that the cascades of one statement have changed.
#[derive(Default)]
pub struct CascadedRows {
    /// The image after the cascade, by a hash of the table and the image before it. `None` after a deletion.
    rows: HashMap<[u64; 2], Option<Image>>,
    bytes: usize,
    hashers: [RandomState; 2],
    /// Whether the last change was a cascade.
    is_cascading: bool,
}

impl CascadedRows {
    /// Takes the next change of the statement, and returns it as it must be applied, if at all.
    pub fn correct(&mut self, mut change: RowChange, is_cascade: bool) -> Option<RowChange> {
        let begins_series = is_cascade && !self.is_cascading;
        self.is_cascading = is_cascade;
        if begins_series && self.bytes > BYTES_MAX / 2 {
            self.rows.clear();
            self.bytes = 0;
        }
        let has_cascades = change.table.foreign_keys.iter().any(|key| key.cascades());
        if !has_cascades || (!is_cascade && self.rows.is_empty()) {
            return Some(change);
        }
        let table = &change.table.name;
        let hash = |image: &Image| self.hashers.each_ref().map(|hasher| hasher.hash_one((table, image)));
        // Without a key, a cascade may delete several rows that have the same image.
        let may_be_outdated = change.after.is_none() && !(is_cascade && change.table.key.is_empty());
        if let Some(before) = &mut change.before {
            while may_be_outdated && let Some(current) = self.rows.get(&hash(before)) {
                before.clone_from(current.as_ref()?);
            }
            if is_cascade && self.bytes < BYTES_MAX {
                let values = change.after.iter().flatten().map(|value| value.len() + OVERHEAD_BYTES);
                self.bytes += OVERHEAD_BYTES + values.sum::<usize>();
                self.rows.insert(hash(before), change.after.clone());
            }
        }
        // A row has this image now, so it is not outdated. This also keeps the entries from forming a cycle.
        if let Some(after) = &change.after {
            self.rows.remove(&hash(after));
        }
        Some(change)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::schema::Table;
    use crate::schema::tests::{name, schema};

    /// Corrects changes of the form `before>after`, where an image is its digits. A `*` marks a cascade.
    fn correct_in(table: Table, changes: &[&str]) -> Vec<String> {
        let table = Arc::new(table);
        let mut cascaded = CascadedRows::default();
        let image =
            |digits: &str| (!digits.is_empty()).then(|| digits.chars().map(String::from).collect::<Image>());
        let corrected = changes.iter().filter_map(|text| {
            let (before, after) = text.trim_start_matches('*').split_once('>').unwrap();
            let change = RowChange {
                table: Arc::clone(&table),
                before: image(before),
                after: image(after),
                repeats_cascades: false,
                is_lenient: false,
            };
            cascaded.correct(change, text.starts_with('*'))
        });
        let digits = |image: Option<Image>| image.unwrap_or_default().concat();
        corrected.map(|change| format!("{}>{}", digits(change.before), digits(change.after))).collect()
    }

    #[test]
    fn only_outdated_deletions_are_corrected() {
        let child = Table::clone(schema().get(&name("child")).unwrap());
        let unkeyed = Table { key: Vec::new(), ..child.clone() };
        assert_eq!(correct_in(unkeyed, &["*111>", "*111>", "111>"]), ["111>", "111>"]);
        let correct = |changes: &[&str]| correct_in(child.clone(), changes);
        assert_eq!(correct(&["*111>", "*111>", "111>", "222>"]), ["111>", "222>"]);
        assert_eq!(correct(&["*111>110", "*110>100", "111>"]), ["111>110", "110>100", "100>"]);
        assert_eq!(correct(&["*111>", ">111", "111>"]), ["111>", ">111", "111>"]);
        assert_eq!(correct(&["*111>112", "*112>111", "111>"]), ["111>112", "112>111", "111>"]);
    }
}
