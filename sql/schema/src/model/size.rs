//! Estimates of the memory that definitions take on every SQL server.
//!
//! An estimate depends only on the definition, so all servers agree on it. It ignores that equal columns and
//! indexes are [shared](super::shared), because a restart need not find the same ones. It also ignores the
//! name, IDs and version of a table, so that RENAME and TRUNCATE need no room.

use rutile_expr::fulltext::Stopwords;
use rutile_types::FieldType;

use super::binding::{Binding, Bindings};
use super::partition::{PartitionInput, PartitionValue, PartitionValues};
use super::{
    ColumnDefault, ColumnInfo, ForeignKeyInfo, IndexInfo, IndexKind, PartitionInfo, Partitioning,
    StoredProgram, TableInfo, ViewInfo,
};

/// The memory for the name of an object, and for its entries in the maps of a snapshot.
pub(super) const OBJECT_BYTES: usize = 768;
/// The memory for one further entry in those maps.
const ENTRY_BYTES: usize = 128;

/// Returns the memory of a string that is an element of a list.
fn element_bytes(text: &str) -> usize {
    size_of::<String>() + text.len().next_multiple_of(8)
}

fn list_bytes(texts: &[String]) -> usize {
    texts.iter().map(|text| element_bytes(text)).sum()
}

fn pairs_bytes(pairs: &[(String, String)]) -> usize {
    pairs.iter().map(|(first, second)| element_bytes(first) + element_bytes(second)).sum()
}

fn members_bytes(field_type: &FieldType) -> usize {
    field_type.elems.as_deref().map_or(0, list_bytes)
}

fn default_bytes(default: &ColumnDefault) -> usize {
    match default {
        ColumnDefault::Value(value) => value.len(),
        ColumnDefault::Expr(text) => text.len(),
        ColumnDefault::None | ColumnDefault::Null | ColumnDefault::CurrentTimestamp => 0,
    }
}

fn column_bytes(column: &ColumnInfo) -> usize {
    size_of::<ColumnInfo>()
        + column.name.len()
        + column.comment.len()
        + members_bytes(&column.ty)
        + default_bytes(&column.default)
        + default_bytes(&column.origin_default)
        + column.generated.as_ref().map_or(0, |generated| generated.expr.len())
}

fn index_bytes(index: &IndexInfo) -> usize {
    let mut bytes = size_of::<IndexInfo>()
        + index.name.len()
        + index.comment.len()
        + size_of_val(index.columns.as_slice());
    if let IndexKind::FullText(options) = &index.kind
        && let Stopwords::List { words, .. } = &options.stopwords
    {
        bytes += list_bytes(words);
    }
    bytes
}

fn foreign_key_bytes(key: &ForeignKeyInfo) -> usize {
    // The entries also stand for the names of the key and its parent, which RENAME changes.
    size_of::<ForeignKeyInfo>()
        + 3 * ENTRY_BYTES
        + size_of_val(key.columns.as_slice())
        + list_bytes(&key.parent_columns)
}

fn view_bytes(view: &ViewInfo) -> usize {
    size_of::<ViewInfo>() + view.query.len() + pairs_bytes(&view.tables) + view.tables.len() * ENTRY_BYTES
}

fn tuple_bytes(tuple: &[PartitionValue]) -> usize {
    let text_bytes = |value: &PartitionValue| match value {
        PartitionValue::Number(text) | PartitionValue::Text(text) | PartitionValue::Bytes(text) => text.len(),
        PartitionValue::Null | PartitionValue::MaxValue => 0,
    };
    // The router holds a second copy.
    ENTRY_BYTES + 2 * (size_of_val(tuple) + tuple.iter().map(text_bytes).sum::<usize>())
}

fn partition_bytes(partition: &PartitionInfo) -> usize {
    let values_bytes = match &partition.values {
        PartitionValues::None => 0,
        PartitionValues::LessThan(tuple) => tuple_bytes(tuple),
        PartitionValues::In(tuples) => tuples.iter().map(|tuple| tuple_bytes(tuple)).sum(),
    };
    size_of::<PartitionInfo>()
        + ENTRY_BYTES
        + partition.name.len()
        + values_bytes
        + pairs_bytes(&partition.options)
        + partition.subpartitions.iter().map(partition_bytes).sum::<usize>()
}

fn partitioning_bytes(partitioning: &Partitioning) -> usize {
    let mut bytes = partitioning.partitions.iter().map(partition_bytes).sum();
    for function in std::iter::once(&partitioning.function).chain(&partitioning.sub) {
        bytes += match &function.by {
            PartitionInput::Expr(text) => text.len(),
            PartitionInput::Columns(names) => list_bytes(names),
        };
    }
    bytes
}

impl TableInfo {
    /// Estimates the memory of this table or view, with its triggers.
    pub fn definition_bytes(&self) -> usize {
        // Each physical partition has its own copy of these parts; see `TableInfo::physical`.
        let copied_bytes = size_of::<TableInfo>()
            + self.comment.len()
            + pairs_bytes(&self.options)
            + size_of_val(self.indexes.as_slice())
            + size_of_val(self.triggers.as_slice())
            + self.checks.iter().map(|check| ENTRY_BYTES + check.expr.len()).sum::<usize>()
            + self.foreign_keys.iter().map(foreign_key_bytes).sum::<usize>();
        OBJECT_BYTES
            + copied_bytes * self.id_count() as usize
            + self.columns.iter().map(column_bytes).sum::<usize>()
            + self.indexes.iter().map(|index| index_bytes(index)).sum::<usize>()
            + self.triggers.iter().map(|trigger| trigger.definition_bytes()).sum::<usize>()
            + self.view.as_deref().map_or(0, view_bytes)
            + self.partitioning.as_ref().map_or(0, partitioning_bytes)
    }

    /// Returns the size with which this table counts against the limits on definitions. Built-in tables do
    /// not count.
    pub(super) fn counted_bytes(&self) -> usize {
        if self.id.0 < 0 {
            return 0;
        }
        self.change.and_then(|change| change.reserved_bytes).unwrap_or_else(|| self.definition_bytes())
    }
}

impl StoredProgram {
    /// Estimates the memory of this definition.
    pub fn definition_bytes(&self) -> usize {
        let mut bytes = OBJECT_BYTES + size_of::<StoredProgram>() + self.body.len() + self.comment.len();
        if let Some(routine) = self.routine() {
            bytes += routine.parameter_text.len() + routine.returns.as_ref().map_or(0, members_bytes);
        }
        for parameter in self.parameters() {
            bytes += size_of_val(parameter) + parameter.name.len() + members_bytes(&parameter.ty);
        }
        bytes
    }
}

impl Bindings {
    /// Estimates the memory of these bindings.
    pub fn definition_bytes(&self) -> usize {
        let bytes = |binding: &Binding| size_of::<Binding>() + binding.original.len() + binding.hinted.len();
        self.entries.iter().map(bytes).sum()
    }
}
