//! RENAME TABLE.

use std::sync::Arc;

use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::ObjectName;
use rutile_schema::model::{CatalogChange, InfoSchema, TableInfo, TableKind};

use super::definition::foreign_key::ForeignKeyContext;
use super::definition::{check, create_table, foreign_key, ttl};
use super::job;
use crate::lookup::{access_denied, database_name, find_table, writable_database};

/// Executes RENAME TABLE atomically. Renames apply in order, so two tables can be swapped through a third
/// name.
///
/// # Errors
///
/// Fails if a rename is invalid (see [`rename`]).
pub async fn rename_tables(
    pairs: &[(ObjectName, ObjectName)],
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let mut names = Vec::with_capacity(pairs.len());
    for (from, to) in pairs {
        names.push((database_name(from, ctx)?, from.name.clone(), database_name(to, ctx)?, to.name.clone()));
    }
    catalog
        .change(|schema, _| {
            let mut current = schema.clone();
            let mut all_changes = Vec::new();
            for (from_db, from, to_db, to) in &names {
                let changes = rename(&current, (from_db, from), (to_db, to), ctx)?;
                current = current.with_changes(current.version(), &changes);
                all_changes.extend(changes);
            }
            let Some((database, table, ..)) = names.first() else { return Ok(all_changes) };
            Ok(job::with_history(all_changes, "rename table", (database, table), schema, ctx, catalog))
        })
        .await
        .map(drop)
}

/// Returns the changes for one rename.
///
/// # Errors
///
/// Fails if the source is missing or a system table, the target exists, or a view (1450) or a table with
/// triggers (1435) would change databases.
pub fn rename(
    schema: &InfoSchema,
    from: (&str, &str),
    to: (&str, &str),
    ctx: &StatementContext,
) -> Result<Vec<CatalogChange>> {
    let table = match find_table(schema, from.0, from.1) {
        // MySQL checks the new name first.
        Err(Error::NoSuchTable { .. }) if schema.table(to.0, to.1).is_some() => {
            return Err(Error::TableExists { table: to.1.into() });
        }
        found => found?,
    };
    if table.id.0 < 0 {
        return Err(access_denied(from.0, ctx));
    }
    create_table::check_table_name(to.1)?;
    let target = writable_database(schema, to.0, ctx)?;
    let source = writable_database(schema, from.0, ctx)?;
    if schema.table(to.0, to.1).is_some() {
        return Err(Error::TableExists { table: to.1.into() });
    }
    ttl::check_new_name(table, to.0, to.1, schema)?;
    check::check_new_table_name(table, to.1)?;
    let mut renamed = TableInfo::clone(table);
    renamed.name = to.1.into();
    let fk_context = ForeignKeyContext::new(schema, from.0, ctx);
    foreign_key::check(Some(table), &renamed, to.0, fk_context)?;
    let mut changes = foreign_key::propagate(Some(table), &mut renamed, to.0, fk_context)?;
    if source.info.id != target.info.id {
        if table.kind == TableKind::View {
            return Err(Error::ForbidSchemaChange { from: from.0.to_owned(), to: to.0.to_owned() });
        }
        if !table.triggers.is_empty() {
            return Err(Error::TriggerInWrongSchema);
        }
        changes.push(CatalogChange::DetachTable(source.info.id, table.id));
    }
    changes.push(CatalogChange::PutTable(target.info.id, Arc::new(renamed)));
    Ok(changes)
}
