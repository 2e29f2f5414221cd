//! Feature gates for catalog contents. A SQL server of an older release would misread a definition that uses a newer
//! feature, so none may enter the catalog while such a server runs, and such a server cannot decode its record.

use rutile_proto::release::Feature;

use super::{CatalogChange, InfoSchema, TableInfo};

/// A feature that a table definition may need.
pub(crate) struct TableFeature {
    pub feature: Feature,
    /// The name of the feature in error messages.
    pub name: &'static str,
    is_used_by: fn(&TableInfo) -> bool,
}

static TABLE_FEATURES: [TableFeature; 2] = [
    TableFeature {
        feature: Feature::SearchIndexes,
        name: "FULLTEXT, SPATIAL and VECTOR indexes",
        is_used_by: |table| table.indexes.iter().any(|index| !index.kind.is_btree()),
    },
    TableFeature {
        feature: Feature::SpatialData,
        name: "spatial data types",
        is_used_by: |table| table.columns.iter().any(|column| column.ty.is_geometry()),
    },
];

/// Returns whether a table definition needs any of the features.
pub(crate) fn is_gated(table: &TableInfo) -> bool {
    TABLE_FEATURES.iter().any(|feature| (feature.is_used_by)(table))
}

/// Returns the features that `changes` introduce to a table. A table that is being rebuilt has its new definition
/// in the record of the job.
pub(crate) fn introduced(changes: &[CatalogChange], schema: &InfoSchema) -> Vec<&'static TableFeature> {
    let introduces = |change: &CatalogChange, feature: &TableFeature| {
        let (old_id, new) = match change {
            CatalogChange::PutTable(_, table) => (table.id, table),
            CatalogChange::PutJob(job) => match job.work.as_ref().filter(|work| work.rebuild) {
                Some(work) => (work.old.id, &work.target),
                None => return false,
            },
            _ => return false,
        };
        (feature.is_used_by)(new)
            && !schema.table_by_id(old_id).is_some_and(|(_, old)| (feature.is_used_by)(old))
    };
    TABLE_FEATURES.iter().filter(|feature| changes.iter().any(|change| introduces(change, feature))).collect()
}
