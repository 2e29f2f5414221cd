//! DROP TABLE and TRUNCATE.

use std::sync::Arc;

use rutile_catalog::identity::{OldTable, Replacement, UsedValues};
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables;
use rutile_parser::ast::{DropTable, ObjectName};
use rutile_schema::model::{CatalogChange, InfoSchema, TableId, TableInfo, TableKind};

use super::definition::foreign_key;
use super::{job, locks, mysql_tables, temporary};
use crate::lookup::{ResolvedTable, access_denied, database_name, find_table};

/// Executes DROP TABLE atomically: if any table is missing, none is dropped.
///
/// # Errors
///
/// Returns `BadTable` or `NonUniqTable`, or fails if a table is referenced by a foreign key.
pub async fn drop_tables(drop: &DropTable, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let mut names = Vec::with_capacity(drop.names.len());
    let mut seen = std::collections::HashSet::new();
    let case = ctx.schema.name_case();
    for name in &drop.names {
        let database = database_name(name, ctx)?;
        if !seen.insert((case.database_key(&database).into_owned(), case.table_key(&database, &name.name))) {
            return Err(Error::NonUniqTable { table: name.name.clone() });
        }
        names.push((database, name.name.clone()));
    }
    let mut temporary_ids = Vec::new();
    names.retain(|(database, table)| match ctx.schema.temporary(database, table) {
        Some((_, table)) => {
            temporary_ids.push(table.id);
            false
        }
        None => true,
    });
    if drop.temporary {
        report_missing(drop, names.iter().map(|(db, table)| format!("{db}.{table}")).collect(), ctx)?;
    } else if !names.is_empty() || temporary_ids.is_empty() {
        drop_permanent(drop, &names, ctx, catalog).await?;
    }
    temporary_ids.into_iter().for_each(|table| ctx.temporary.remove(table));
    Ok(())
}

async fn drop_permanent(
    drop: &DropTable,
    names: &[(String, String)],
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let mut absent = Vec::new();
    catalog
        .change(|schema, _| {
            let (tables, missing) = resolve_tables(schema, names, drop.if_exists, ctx)?;
            absent = missing;
            if ctx.settings.foreign_key_checks {
                let ids: Vec<TableId> = tables.iter().map(|(_, table)| table.id).collect();
                foreign_key::check_unreferenced(&ids, schema)?;
            }
            let dropped: Vec<&str> = tables.iter().map(|(_, table)| table.name.as_str()).collect();
            let database = names.first().map_or("", |(database, _)| database);
            let dropped = dropped.join(", ");
            let changes = tables
                .iter()
                .map(|(database, table)| CatalogChange::DropTable(*database, table.id))
                .collect();
            Ok(job::with_history(changes, "drop table", (database, &dropped), schema, ctx, catalog))
        })
        .await?;
    report_missing(drop, absent, ctx)
}

/// Resolves names to tables and also returns the names that do not exist. Missing tables are an error without
/// IF EXISTS.
fn resolve_tables(
    schema: &InfoSchema,
    names: &[(String, String)],
    if_exists: bool,
    ctx: &StatementContext,
) -> Result<(Vec<ResolvedTable>, Vec<String>)> {
    let mut tables = Vec::new();
    let mut absent = Vec::new();
    for (database, table) in names {
        let entry = schema.database(database);
        if entry.is_none() && !if_exists {
            return Err(Error::BadDb { db: database.clone() });
        }
        match (entry, schema.table(database, table)) {
            // Dumps contain DROP TABLE IF EXISTS for the `mysql` tables, so that form is allowed.
            (Some(_), Some(info))
                if info.kind == TableKind::System
                    && !(if_exists && database.eq_ignore_ascii_case(mysql_tables::DATABASE)) =>
            {
                return Err(access_denied(database, ctx));
            }
            // DROP TABLE does not see views.
            (Some(entry), Some(info)) if info.kind == TableKind::Base => {
                tables.push((entry.info.id, Arc::clone(info)))
            }
            _ => absent.push(format!("{database}.{table}")),
        }
    }
    if absent.is_empty() || if_exists {
        Ok((tables, absent))
    } else {
        Err(Error::BadTable { table: absent.join(",") })
    }
}

/// Reports missing tables: an error, or one note each with IF EXISTS.
///
/// # Errors
///
/// Returns `BadTable` (1051) if a table is missing without IF EXISTS.
pub fn report_missing(drop: &DropTable, absent: Vec<String>, ctx: &StatementContext) -> Result<()> {
    if !drop.if_exists && !absent.is_empty() {
        return Err(Error::BadTable { table: absent.join(",") });
    }
    for table in absent {
        ctx.eval.note(&Error::BadTable { table });
    }
    Ok(())
}

/// Executes TRUNCATE by replacing the table with an empty table under a new ID.
///
/// # Errors
///
/// Fails if the table is missing, is a view or system table, or is referenced by a foreign key.
pub async fn truncate(name: &ObjectName, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    if let Some(temporary_table) = temporary::find(name, ctx)? {
        temporary::truncate(temporary_table, ctx);
        return Ok(());
    }
    let database = database_name(name, ctx)?;
    if system_tables::truncate(&database, &name.name, ctx).await {
        return Ok(());
    }
    let change = catalog.change(|schema, ids| {
        let table = find_table(schema, &database, &name.name)?;
        if table.kind == TableKind::System {
            return Err(access_denied(&database, ctx));
        }
        if table.kind == TableKind::View {
            return Err(Error::NoSuchTable { db: database.clone(), table: name.name.clone() });
        }
        if ctx.settings.foreign_key_checks {
            foreign_key::check_truncate(table.id, schema)?;
        }
        let entry = schema.database(&database).ok_or_else(|| Error::BadDb { db: database.clone() })?;
        let mut fresh = TableInfo::clone(table);
        fresh.renumber(ids.allocate_for(&fresh));
        fresh.auto_increment = 0;
        let replacement = Replacement {
            old: table.id,
            old_table: OldTable::Recycled,
            database: entry.info.id,
            new: fresh,
            used: &UsedValues::default(),
        };
        let changes = replacement.changes(locks::new_set(ctx)?.owner(), schema)?;
        Ok(job::with_history(changes, "truncate table", (&database, &name.name), schema, ctx, catalog))
    });
    change.await.map(drop)
}
