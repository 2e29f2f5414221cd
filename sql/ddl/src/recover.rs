//! RECOVER TABLE and FLASHBACK TABLE. A dropped or truncated table can be restored until the GC safe point
//! passes the drop.

use std::sync::Arc;

use rutile_catalog::meta::DroppedDefinition;
use rutile_catalog::model::{CatalogChange, TableInfo};
use rutile_catalog::{Catalog, gc};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::RecoverTable;

use super::definition::create_table;
use super::{database_name, job, trigger, writable_database};

/// Restores the most recently dropped table with the given name.
///
/// # Errors
///
/// Returns `TableExists` if the target name is taken, or error 1105 if no such table is recoverable.
pub async fn recover(recover: &RecoverTable, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&recover.table, ctx)?;
    let name = recover.to.as_ref().unwrap_or(&recover.table.name);
    create_table::check_table_name(name)?;
    let is_match = |definition: &DroppedDefinition| {
        ctx.schema
            .name_case()
            .same_table((&definition.database, &definition.table.name), (&database, &recover.table.name))
    };
    let (keys, mut warnings) = gc::update_dropped_tables(catalog, |dropped| {
        let schema = catalog.snapshot();
        let entry = writable_database(&schema, &database, ctx)?;
        if schema.table(&database, name).is_some() {
            return Err(Error::TableExists { table: name.clone() });
        }
        let candidates = dropped.into_iter().filter_map(|dropped| dropped.definition).filter(is_match);
        let last = candidates
            .max_by_key(|definition| definition.version)
            .ok_or_else(|| Error::DroppedTableNotFound { table: recover.table.name.clone() })?;
        let mut table = TableInfo { name: name.clone(), ..TableInfo::clone(&last.table) };
        // Foreign keys are not restored, because parent rows may have been deleted since.
        let keys = std::mem::take(&mut table.foreign_keys).len();
        let mut warnings = trigger::remove_duplicates(&mut table, &database, &schema);
        if table.disable_ttl() {
            warnings.push(Error::TtlDisabled { table: name.clone() });
        }
        let ids = std::iter::once(table.id).chain(table.physical_ids());
        let mut changes: Vec<CatalogChange> = ids.map(CatalogChange::KeepData).collect();
        changes.push(CatalogChange::PutTable(entry.info.id, Arc::new(table)));
        let changes = job::with_history(changes, "recover table", (&database, name), &schema, ctx, catalog);
        Ok(((keys, warnings), changes))
    })
    .await?;
    if keys > 0 {
        warnings.push(Error::ForeignKeysNotRecovered { count: keys.to_string(), table: name.clone() });
    }
    for warning in warnings {
        ctx.eval.warn(&warning);
    }
    Ok(())
}
