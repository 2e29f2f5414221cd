//! Index advice: indexes that do not exist, with what they would save.

use std::sync::Arc;

use rutile_parser::ast::quote_name;
use rutile_schema::model::{IndexColumnInfo, IndexInfo, SchemaState, TableInfo};

/// Maximum length of an index name in characters, which leaves room for a number.
const NAME_CHARS_MAX: usize = 60;

/// An index that could be created.
#[derive(Debug, Clone)]
pub struct ProposedIndex {
    pub database: String,
    pub table: Arc<TableInfo>,
    pub parts: Vec<IndexColumnInfo>,
    /// Empty until [`assign_names`] has run.
    pub name: String,
}

/// The indexes with which a statement would examine far fewer rows.
#[derive(Debug, Clone, Default)]
pub struct IndexAdvice {
    pub indexes: Vec<ProposedIndex>,
    /// The estimated number of examined rows without any of the indexes.
    pub rows_before: f64,
    /// The estimated number of examined rows with all of them.
    pub rows_after: f64,
}

impl IndexAdvice {
    /// Returns the factor by which the examined rows would fall.
    pub fn gain(&self) -> f64 {
        self.rows_before / self.rows_after.max(1.0)
    }
}

impl ProposedIndex {
    /// Returns whether `other` serves all reads that this index serves.
    pub fn is_prefix_of(&self, other: &ProposedIndex) -> bool {
        self.table.id == other.table.id && other.parts.starts_with(&self.parts)
    }

    /// Returns whether `other` has the same table and key parts.
    pub fn is_same(&self, other: &ProposedIndex) -> bool {
        self.table.id == other.table.id && self.parts == other.parts
    }

    fn column_name(&self, part: &IndexColumnInfo) -> &str {
        &self.table.columns[part.offset].name
    }

    /// Returns a name that neither an existing index of the table nor one of the `earlier` proposals has.
    fn unused_name(&self, earlier: &[ProposedIndex]) -> String {
        let is_used = |name: &str| {
            let existing = self.table.indexes.iter().map(|index| &index.name);
            let proposed =
                earlier.iter().filter(|other| other.table.id == self.table.id).map(|other| &other.name);
            existing.chain(proposed).any(|other| other.to_lowercase() == name.to_lowercase())
        };
        let joined = self.parts.iter().map(|part| self.column_name(part)).collect::<Vec<_>>().join("_");
        let stem: String = format!("idx_{joined}").chars().take(NAME_CHARS_MAX).collect();
        let mut name = stem.trim_end().to_owned();
        let mut number = 1;
        while is_used(&name) {
            number += 1;
            name = format!("{stem}_{number}");
        }
        name
    }

    /// Returns the shortest invisible index that would serve the same reads.
    fn invisible_index(&self) -> Option<&Arc<IndexInfo>> {
        let usable = self
            .table
            .indexes
            .iter()
            .filter(|index| index.is_ordered() && index.state == SchemaState::Public);
        let serving = usable.filter(|index| index.invisible && index.columns.starts_with(&self.parts));
        serving.min_by_key(|index| index.columns.len())
    }

    /// Returns the `CREATE INDEX` statement, or the `ALTER TABLE` that makes an existing index visible.
    pub fn statement(&self) -> String {
        let table = format!("{}.{}", quote_name(&self.database), quote_name(&self.table.name));
        if let Some(index) = self.invisible_index() {
            return format!("ALTER TABLE {table} ALTER INDEX {} VISIBLE", quote_name(&index.name));
        }
        let parts = self.parts.iter().map(|part| {
            let prefix = part.prefix.map(|length| format!("({length})")).unwrap_or_default();
            format!("{}{prefix}{}", quote_name(self.column_name(part)), if part.desc { " DESC" } else { "" })
        });
        format!(
            "CREATE INDEX {} ON {table} ({})",
            quote_name(&self.name),
            parts.collect::<Vec<_>>().join(", ")
        )
    }
}

/// Names indexes so that all of them can be created. An index that is listed several times gets one name.
pub fn assign_names(indexes: &mut [ProposedIndex]) {
    for position in 0..indexes.len() {
        let (earlier, rest) = indexes.split_at_mut(position);
        let index = &mut rest[0];
        index.name = match earlier.iter().find(|other| other.is_same(index)) {
            Some(same) => same.name.clone(),
            None => index.unused_name(earlier),
        };
    }
}
