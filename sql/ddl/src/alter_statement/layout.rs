//! Prepares a table for EXCHANGE PARTITION, if its rows are not encoded like the partition's.
//!
//! Rows and index entries are encoded with the IDs of columns and indexes, which depend on the order in which
//! those were added. Two tables with equal definitions can therefore have different layouts.

use std::sync::Arc;

use rutile_catalog::identity::{OldTable, Replacement, UsedValues};
use rutile_catalog::service::Catalog;
use rutile_cluster::metadata_lock::LockOwner;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_schema::model::{CatalogChange, DatabaseId, TableAccess, TableChange, TableInfo};
use rutile_schema::table::index::restored_parts;

use crate::job_context::progress::ProgressTracker;
use crate::rebuild::{self, Copier};

/// Returns whether two tables with equal columns and indexes encode them in the same way.
pub fn is_same(table: &TableInfo, other: &TableInfo) -> bool {
    let layout = |table: &TableInfo| {
        let columns: Vec<_> = table.columns.iter().map(|column| column.id).collect();
        let indexes = table.indexes.iter().map(|index| (index.id, restored_parts(table, index).count()));
        (columns, indexes.collect::<Vec<_>>())
    };
    layout(table) == layout(other)
}

/// Rebuilds `table` with the layout of `model`, which has equal columns and indexes. Returns its new definition.
/// `locks` must hold its exclusive lock. No client sees a difference, so nothing is logged.
///
/// # Errors
///
/// Fails if the rows cannot be copied, or the lock has been lost. The table is then unchanged.
pub async fn adopt(
    (database, table): (DatabaseId, &Arc<TableInfo>),
    model: &TableInfo,
    locks: &LockOwner,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<Arc<TableInfo>> {
    let mut target = with_layout(table, model);
    // An inaccessible table owns the copied rows, so they are deleted with it if this change is abandoned.
    let guard = catalog.new_change(TableAccess::None);
    let reserve = catalog.change(|_, ids| {
        target.renumber(ids.allocate_for(&target));
        let owner = TableInfo {
            name: format!("#sql-{:x}", target.id.0),
            change: Some(TableChange { creates: true, ..*guard }),
            checks: Vec::new(),
            triggers: Vec::new(),
            ttl: None,
            ..target.clone()
        };
        Ok(vec![CatalogChange::PutTable(database, Arc::new(owner))])
    });
    reserve.await?;
    let copier = Copier::for_layout(table, &Arc::new(target.clone()), ctx)?;
    rebuild::rows(copier, ctx, &ProgressTracker::default()).await?;
    let used = UsedValues::of(&[table], catalog).await?;
    let replace = catalog.change(|schema, _| {
        let is_unchanged =
            schema.table_by_id(table.id).is_some_and(|(_, current)| current.version == table.version);
        if !is_unchanged || schema.table_by_id(target.id).is_none() {
            return Err(Error::SchemaChanged);
        }
        let new = target.clone();
        let replacement =
            Replacement { old: table.id, old_table: OldTable::Forgotten, database, new, used: &used };
        let mut changes = replacement.changes(locks, schema)?;
        changes.push(CatalogChange::DropData(table.id));
        Ok(changes)
    });
    let schema = replace.await?;
    schema.table_by_id(target.id).map(|(_, table)| Arc::clone(table)).ok_or(Error::SchemaChanged)
}

/// Returns the definition of `table` with the layout of `model`.
fn with_layout(table: &TableInfo, model: &TableInfo) -> TableInfo {
    let mut target = table.clone();
    for (column, model) in target.columns.iter_mut().zip(&model.columns) {
        column.id = model.id;
    }
    for (index, model) in target.indexes.iter_mut().zip(&model.indexes) {
        let index = Arc::make_mut(index);
        index.id = model.id;
        index.columns.clone_from(&model.columns);
        index.covers_primary_key = model.covers_primary_key;
    }
    if let Some(ttl) = &mut target.ttl
        && let Some(offset) = table.columns.iter().position(|column| column.id == ttl.column)
    {
        ttl.column = model.columns[offset].id;
    }
    target.next_column_id = table.next_column_id.max(model.next_column_id);
    target.next_index_id = table.next_index_id.max(model.next_index_id);
    target
}
