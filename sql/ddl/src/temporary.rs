//! DDL for temporary tables. They have ordinary definitions but are local to the session, so every change is
//! a single step.

use std::sync::Arc;

use rutile_catalog::auto_id;
use rutile_catalog::service::now_ms;
use rutile_catalog::temporary::TemporaryTable;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterAction, CreateTable, ObjectName, TableConstraint};
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnInfo, TableId, TableInfo};

use super::alter::{algorithm, auto_increment, columns};
use super::definition::foreign_key::ForeignKeyContext;
use super::definition::{create_table, index_kind, partition};
use super::rebuild::Copier;
use super::{alter, mysql_tables, rebuild, table_like};
use crate::job_context::progress::ProgressTracker;
use crate::lookup::{database_name, writable_database};

/// Returns the session's temporary table with this name.
///
/// # Errors
///
/// Returns `NoDatabase` if the name is unqualified and no database is selected.
pub fn find<'a>(name: &ObjectName, ctx: &'a StatementContext) -> Result<Option<&'a TemporaryTable>> {
    Ok(ctx.schema.temporary(&database_name(name, ctx)?, &name.name))
}

/// Executes CREATE TEMPORARY TABLE. Returns the table, or `None` if it already exists with IF NOT EXISTS.
///
/// `selected` holds the query's columns for CREATE TABLE … SELECT.
///
/// # Errors
///
/// Fails if the table exists, has foreign keys or partitions, or has an invalid definition.
pub fn create(
    create: &CreateTable,
    selected: &[ColumnInfo],
    ctx: &StatementContext,
) -> Result<Option<Arc<TableInfo>>> {
    let database = database_name(&create.name, ctx)?;
    let entry = match ctx.schema.database(&database) {
        Some(entry) if mysql_tables::is_mysql_table(&create.name, ctx) => entry,
        _ => writable_database(&ctx.schema, &database, ctx)?,
    };
    if ctx.schema.temporary(&database, &create.name.name).is_some() {
        let exists = Error::TableExists { table: create.name.name.clone() };
        if !create.if_not_exists {
            return Err(exists);
        }
        ctx.eval.note(&exists);
        return Ok(None);
    }
    // MySQL 8.4 ignores the REFERENCES of a column.
    if create.constraints.iter().any(|constraint| matches!(constraint, TableConstraint::ForeignKey { .. })) {
        return Err(foreign_key_not_allowed());
    }
    let mut table = match &create.like {
        Some(like) => TableInfo { ttl: None, ..table_like(like, create, &ctx.schema, ctx)? },
        None => create_table::build_with(create, selected, entry.info.collation, ctx)?,
    };
    if table.partitioning.is_some() {
        return Err(partition::no_temporary());
    }
    if table.ttl.is_some() {
        return Err(Error::TtlOnTemporaryTable);
    }
    index_kind::check_temporary(&table)?;
    ctx.temporary.check_memory(&table)?;
    table.id = ctx.temporary.new_id();
    let table = Arc::new(table);
    ctx.temporary.put(Arc::clone(&entry.info), Arc::clone(&table), None);
    Ok(Some(table))
}

fn foreign_key_not_allowed() -> Error {
    Error::CannotAddForeignKey
}

/// ALTER TABLE, CREATE INDEX and DROP INDEX.
///
/// # Errors
///
/// Fails if an action is invalid, adds a foreign key, or existing rows violate the new definition.
pub async fn alter(
    temporary_table: &TemporaryTable,
    actions: &[AlterAction],
    ctx: &StatementContext,
) -> Result<()> {
    let (database, old) = temporary_table;
    let fk_context = ForeignKeyContext::new(&ctx.schema, &database.name, ctx);
    let altered = alter::alter_table(old, actions, fk_context, ctx)?;
    algorithm::check(actions, &altered)?;
    altered.conditions.report(ctx);
    index_kind::check_temporary(&altered.table)?;
    if !altered.table.foreign_keys.is_empty() {
        return Err(foreign_key_not_allowed());
    }
    if altered.table.ttl.is_some() {
        return Err(Error::TtlOnTemporaryTable);
    }
    let mut database = Arc::clone(database);
    let mut table = altered.table;
    if let Some((to_database, to)) = altered.renamed {
        let target = writable_database(&ctx.schema, &to_database, ctx)?;
        if ctx.schema.temporary(&to_database, &to).is_some_and(|(_, other)| other.id != old.id) {
            return Err(Error::TableExists { table: to });
        }
        database = Arc::clone(&target.info);
        table.name = to;
    }
    ctx.temporary.check_memory(&table)?;
    // The rows are local, so always rebuilding is cheap.
    table.id = ctx.temporary.new_id();
    let requested = auto_increment::requested(actions);
    table.auto_increment = requested.unwrap_or(table.auto_increment);
    let mut table = Arc::new(table);
    let copied = async {
        let copy = Copier::new(old, &table, DdlAlgorithm::Copy, ctx)?;
        let copied = rebuild::rows(copy, ctx, &ProgressTracker::default()).await?;
        if copied.rows > 0 {
            columns::check_zero_dates(&columns::added_zero_dates(old, &table), &table.name, ctx)?;
        }
        let next_auto_id = match requested {
            Some(_) => auto_id::raised_minimum(&table, copied.next_auto_id),
            None => {
                auto_increment::after_rebuild(old, &table, copied.next_auto_id, ctx.server_catalog()?).await?
            }
        };
        Ok::<_, Error>((copied.rows, next_auto_id))
    };
    match copied.await {
        Ok((rows, next_auto_id)) => {
            ctx.effects.add_affected(rows);
            Arc::make_mut(&mut table).auto_increment = next_auto_id;
        }
        Err(error) => {
            ctx.temporary.delete_rows(table.id);
            return Err(error);
        }
    }
    ctx.temporary.put(database, table, Some(old.id));
    let copied = ctx.effects.affected_rows();
    ctx.effects.set_info(&[("Records", copied), ("Duplicates", 0), ("Warnings", 0)]);
    Ok(())
}

/// Executes TRUNCATE by replacing the table with an empty table under a new ID.
pub fn truncate(temporary_table: &TemporaryTable, ctx: &StatementContext) {
    let (database, old) = temporary_table;
    let id: TableId = ctx.temporary.new_id();
    let create_time_ms: i64 = now_ms();
    let table = TableInfo { id, auto_increment: 0, create_time_ms, ..TableInfo::clone(old) };
    ctx.temporary.put(Arc::clone(database), Arc::new(table), Some(old.id));
}
