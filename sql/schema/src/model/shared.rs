//! Sharing of equal parts of table definitions. With a database per customer, most tables have the same
//! columns and indexes as many others, so a process keeps one copy of each.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock, Weak};

use ahash::AHashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{ColumnInfo, IndexInfo, TableInfo};

/// Number of different values that are remembered for one fingerprint.
const VARIANTS_MAX: usize = 8;
/// Minimum growth of a pool before the entries of dropped values are removed.
const PRUNE_ENTRIES_MIN: usize = 1024;

static COLUMNS: LazyLock<Mutex<Pool<Vec<ColumnInfo>>>> = LazyLock::new(|| Mutex::new(Pool::empty()));
static INDEXES: LazyLock<Mutex<Pool<IndexInfo>>> = LazyLock::new(|| Mutex::new(Pool::empty()));

/// The columns of a table: a vector that is copied on write.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Columns(Arc<Vec<ColumnInfo>>);

impl Deref for Columns {
    type Target = Vec<ColumnInfo>;

    fn deref(&self) -> &Vec<ColumnInfo> {
        &self.0
    }
}

impl DerefMut for Columns {
    fn deref_mut(&mut self) -> &mut Vec<ColumnInfo> {
        Arc::make_mut(&mut self.0)
    }
}

impl From<Vec<ColumnInfo>> for Columns {
    fn from(columns: Vec<ColumnInfo>) -> Columns {
        Columns(Arc::new(columns))
    }
}

impl FromIterator<ColumnInfo> for Columns {
    fn from_iter<I: IntoIterator<Item = ColumnInfo>>(columns: I) -> Columns {
        Columns(Arc::new(columns.into_iter().collect()))
    }
}

impl<'a> IntoIterator for &'a Columns {
    type Item = &'a ColumnInfo;
    type IntoIter = std::slice::Iter<'a, ColumnInfo>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a> IntoIterator for &'a mut Columns {
    type Item = &'a mut ColumnInfo;
    type IntoIter = std::slice::IterMut<'a, ColumnInfo>;

    fn into_iter(self) -> Self::IntoIter {
        Arc::make_mut(&mut self.0).iter_mut()
    }
}

/// Weak references to the values in use, by a hash of some of their fields.
struct Pool<T> {
    values: AHashMap<u64, Vec<Weak<T>>>,
    /// Number of entries after those of dropped values were last removed.
    pruned_entries: usize,
}

impl<T: Clone + PartialEq> Pool<T> {
    fn empty() -> Pool<T> {
        Pool { values: AHashMap::new(), pruned_entries: 0 }
    }

    /// Returns the shared copy of a value.
    fn share(&mut self, fingerprint: u64, value: &T) -> Arc<T> {
        if self.values.len() > 2 * self.pruned_entries + PRUNE_ENTRIES_MIN {
            self.values.retain(|_, variants| variants.iter().any(|variant| variant.strong_count() > 0));
            self.pruned_entries = self.values.len();
        }
        let variants = self.values.entry(fingerprint).or_default();
        if let Some(equal) = variants.iter().filter_map(Weak::upgrade).find(|variant| **variant == *value) {
            return equal;
        }
        // A clone has no spare capacity.
        let copy = Arc::new(value.clone());
        variants.retain(|variant| variant.strong_count() > 0);
        variants.truncate(VARIANTS_MAX - 1);
        variants.insert(0, Arc::downgrade(&copy));
        copy
    }
}

fn fingerprint<T: Hash>(parts: impl Iterator<Item = T>) -> u64 {
    let mut hasher = DefaultHasher::new();
    for part in parts {
        part.hash(&mut hasher);
    }
    hasher.finish()
}

impl TableInfo {
    /// Returns the same definition in the form in which a snapshot keeps it: without spare capacity, and
    /// sharing its columns and indexes with the tables that have equal ones.
    #[must_use]
    pub fn shared(mut self) -> TableInfo {
        let hash = fingerprint(self.columns.iter().map(|column| (column.id, &column.name, &column.ty)));
        let columns = COLUMNS.lock().share(hash, &self.columns.0);
        self.columns = Columns(columns);
        for slot in &mut self.indexes {
            let index: &IndexInfo = slot;
            let parts = index.columns.iter().map(|part| (index.id, &index.name, part.column, part.offset));
            let shared = INDEXES.lock().share(fingerprint(parts), index);
            *slot = shared;
        }
        for key in &mut self.foreign_keys {
            key.columns.shrink_to_fit();
            key.parent_columns.shrink_to_fit();
        }
        self.indexes.shrink_to_fit();
        self.foreign_keys.shrink_to_fit();
        self.checks.shrink_to_fit();
        self.options.shrink_to_fit();
        // A generated column that is added later must not turn the table into an old form.
        self.has_old_letter_case = self.is_in_old_form();
        self
    }
}

#[cfg(test)]
mod tests {
    use rutile_types::{Collation, FieldType};

    use super::*;
    use crate::model::{ColumnId, TableId, TableKind};

    fn table(comment: &str) -> TableInfo {
        let mut table = TableInfo::new(TableId(1), "t".into(), TableKind::Base, Collation::DEFAULT);
        let column = ColumnInfo::new(ColumnId(1), "shared".into(), FieldType::bigint());
        table.columns.push(ColumnInfo { comment: comment.into(), ..column });
        table.shared()
    }

    #[test]
    fn equal_columns_are_shared_until_one_table_changes_them() {
        let mut first = table("a");
        let second = table("a");
        let other = table("b");
        assert!(Arc::ptr_eq(&first.columns.0, &second.columns.0));
        assert_eq!(other.columns[0].comment, "b");
        first.columns[0].comment = "c".into();
        assert_eq!(second.columns[0].comment, "a");
        assert_eq!(table("a"), second);
    }
}
