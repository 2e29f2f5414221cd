//! CREATE TABLE … SELECT: derives columns from the query and manages the table while it is being filled.
//!
//! Only the creating session can use the table until it is filled. If the server dies first, the table is
//! dropped like any other abandoned change. Updates and deletions in its parents wait for it meanwhile.

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_types::SqlMode;
use rutile_types::field_type::Family;

use rutile_catalog::service::active_changes::ChangeGuard;
use rutile_catalog::service::{Catalog, publishing_changes};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::CreateTable;
use rutile_planner::plan::OutputColumn;
use rutile_schema::model::lock::{LockKey, LockMode};
use rutile_schema::model::{
    CatalogChange, ColumnDefault, ColumnId, ColumnInfo, DatabaseInfo, TableAccess, TableChange, TableId,
    TableInfo,
};

use super::definition::foreign_key::{self, ForeignKeyContext};
use super::definition::{create_table, partition};
use super::{job, logging, temporary};
use crate::lookup::{database_name, writable_database};

/// A table that is being filled.
pub struct PendingTable {
    /// The table under the name by which the session fills it.
    pub table: Arc<TableInfo>,
    database: Arc<DatabaseInfo>,
    /// The name that the statement gives the table.
    name: String,
    /// The change that reserves the table's name; `None` for a temporary table.
    change: Option<ChangeGuard>,
}

/// Returns whether the table already exists, in which case IF NOT EXISTS adds a note.
///
/// # Errors
///
/// Returns `TableExists` if it exists without IF NOT EXISTS, or fails if the database is missing or not
/// writable.
pub fn exists(create: &CreateTable, ctx: &StatementContext) -> Result<bool> {
    let database = database_name(&create.name, ctx)?;
    writable_database(&ctx.schema, &database, ctx)?;
    let table_exists = if create.temporary {
        ctx.schema.temporary(&database, &create.name.name).is_some()
    } else {
        ctx.schema.permanent(&database, &create.name.name).is_some()
    };
    let error = Error::TableExists { table: create.name.name.clone() };
    match (table_exists, create.if_not_exists) {
        (true, false) => Err(error),
        (true, true) => {
            ctx.eval.note(&error);
            Ok(true)
        }
        (false, _) => Ok(false),
    }
}

/// Creates the table, accessible only to this session.
///
/// # Errors
///
/// Fails if the table exists, has an invalid definition, or has foreign keys while the session logs rows
/// (3978).
pub fn begin<'a>(
    create: &'a CreateTable,
    query: &'a [OutputColumn],
    ctx: &'a StatementContext,
    catalog: &'a Catalog,
) -> BoxFuture<'a, Result<PendingTable>> {
    Box::pin(async move {
        if create_table::has_foreign_keys(create) && logs_rows(ctx) {
            return Err(Error::ForeignKeyWithAtomicCreateSelect);
        }
        super::stopwords::load(ctx).await?;
        let selected: Vec<ColumnInfo> = query.iter().map(|column| column_from_output(column, ctx)).collect();
        let database = database_name(&create.name, ctx)?;
        // A temporary and a permanent table can have the same name. The query must still read the existing
        // one.
        let is_name_taken = ctx.schema.table(&database, &create.name.name).is_some();
        let show = |database: &Arc<DatabaseInfo>, table: &TableInfo, change| {
            let name = if is_name_taken { format!("#sql-{:x}", table.id.0) } else { table.name.clone() };
            let table = Arc::new(TableInfo { name, change: None, ..table.clone() });
            ctx.temporary.hide(table.id);
            ctx.temporary.show(Arc::clone(database), Arc::clone(&table));
            PendingTable { table, database: Arc::clone(database), name: create.name.name.clone(), change }
        };
        if create.temporary {
            let table = temporary::create(create, &selected, ctx)?;
            let table = table.ok_or_else(|| Error::TableExists { table: create.name.name.clone() })?;
            let entry = writable_database(&ctx.schema, &database, ctx)?;
            return Ok(show(&entry.info, &table, None));
        }
        let guard = catalog.new_change(TableAccess::None);
        let mut id = TableId(0);
        let schema = catalog
            .change(|schema, ids| {
                let entry = writable_database(schema, &database, ctx)?;
                if schema.table(&database, &create.name.name).is_some() {
                    return Err(Error::TableExists { table: create.name.name.clone() });
                }
                let mut table = create_table::build_with(create, &selected, entry.info.collation, ctx)?;
                let fk_context = ForeignKeyContext::new(schema, &database, ctx);
                ctx.eval.interruptible(|| create_table::add_foreign_keys(&mut table, create, fk_context))?;
                super::definition::index::cover_primary_key(&mut table.indexes, &[]);
                partition::check(&table, ctx)?;
                super::spatial_system::check_references(&table, schema)?;
                super::definition::ttl::authorize(
                    &ctx.environment.security_context(),
                    &database,
                    None,
                    &table,
                )?;
                super::definition::ttl::check_new_name(&table, &database, &table.name, schema)?;
                id = ids.allocate_for(&table);
                table.renumber(id);
                table.change = Some(TableChange { creates: true, ..*guard });
                let changes = foreign_key::for_new_table(table, entry.info.id, fk_context)?;
                let name = (database.as_str(), create.name.name.as_str());
                Ok(job::with_history(changes, "create table", name, schema, ctx, catalog))
            })
            .await?;
        let (database, table) = schema.table_by_id(id).ok_or(Error::SchemaChanged)?;
        unlock_parents(&database.name, table, ctx);
        rutile_executor::regions::pre_split(table, None, ctx).await;
        Ok(show(database, table, Some(guard)))
    })
}

/// Returns whether the session's variables ask for row-based logging. A MySQL replica could then not repeat
/// the statement.
fn logs_rows(ctx: &StatementContext) -> bool {
    let format = ctx.environment.variable(None, "binlog_format");
    ctx.settings.log_bin && format.is_ok_and(|(value, _)| value.as_str() == Some("ROW"))
}

/// Releases the exclusive locks on the parents, which know their new child by now. Weaker locks keep their
/// definitions.
fn unlock_parents(database: &str, table: &TableInfo, ctx: &StatementContext) {
    let Some(locks) = &ctx.locks else { return };
    let case = ctx.schema.name_case();
    let own = LockKey::table(case, database, &table.name);
    let parents: Vec<LockKey> = table
        .foreign_keys
        .iter()
        .map(|key| LockKey::table(case, &key.parent_database, &key.parent))
        .collect();
    locks.release(|lock| lock.mode == LockMode::Exclusive && lock.key != own && parents.contains(&lock.key));
}

/// Publishes the table, or drops it if it could not be filled.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed, or with `SchemaOutOfDate` if the table has been rolled
/// back.
pub fn end<'a>(
    pending: PendingTable,
    filled: bool,
    ctx: &'a StatementContext,
    catalog: &'a Catalog,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let id = pending.table.id;
        let Some(guard) = pending.change else {
            if filled {
                let table = TableInfo { name: pending.name, ..TableInfo::clone(&pending.table) };
                ctx.temporary.put(pending.database, Arc::new(table), Some(id));
            } else {
                ctx.temporary.remove(id);
            }
            return Ok(());
        };
        ctx.temporary.hide(id);
        if filled {
            let publish = catalog.change(|schema, _| {
                Ok(logging::with_definitions(publishing_changes(schema, *guard)?, schema, ctx))
            });
            return publish.await.map(|_| ());
        }
        let drop = |database| CatalogChange::DropTable(database, id);
        catalog
            .change(|schema, _| {
                Ok(schema.table_by_id(id).map(|(database, _)| drop(database.id)).into_iter().collect())
            })
            .await?;
        Ok(())
    })
}

/// Derives a table column from an output column of the query.
fn column_from_output(column: &OutputColumn, ctx: &StatementContext) -> ColumnInfo {
    let table = ctx.schema.table(&column.db, &column.org_table);
    let named = table.and_then(|table| table.column(&column.org_name)).map(|(_, info)| info);
    // A view column has no stored type to copy, so its type is derived like that of an expression.
    let source = named.filter(|_| table.is_some_and(|table| table.view.is_none()));
    let ty = source.map_or_else(|| column.describe().table_column_type(), |source| source.ty.clone());
    let mut info = ColumnInfo {
        on_update_now: source.is_some_and(|source| source.on_update_now),
        comment: named.map_or_else(String::new, |source| source.comment.clone()),
        explicit_collation: source.is_some_and(|source| source.explicit_collation),
        srid: named.and_then(|source| source.srid),
        ..ColumnInfo::new(ColumnId(0), column.name.clone(), ty)
    };
    info.ty.not_null = column.ty.not_null;
    info.default = match named {
        Some(source)
            if !source.auto_increment
                && source.generated.is_none()
                && source.ty.not_null == column.ty.not_null =>
        {
            info.utc_default = source.utc_default.filter(|_| info.ty.is_timestamp());
            source.default.clone()
        }
        // As in MySQL, the column is nullable but has no default.
        Some(source) if source.ty.not_null && !info.ty.not_null => ColumnDefault::None,
        _ if !info.ty.not_null => ColumnDefault::Null,
        _ if info.ty.is_blob() || info.ty.is_geometry() => ColumnDefault::None,
        _ => match info.ty.family() {
            Family::Enum | Family::Json | Family::Null => ColumnDefault::None,
            Family::Time if ctx.eval.sql_mode.contains(SqlMode::NO_ZERO_DATE) => ColumnDefault::None,
            _ => ColumnDefault::implicit(&info.ty),
        },
    };
    info
}
