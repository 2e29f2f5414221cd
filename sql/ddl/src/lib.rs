//! DDL statements.
//!
//! Pure functions turn the AST and a schema snapshot into a list of catalog changes, which `Catalog::change`
//! commits as the next schema version. Online changes take several consecutive versions and run as jobs (see
//! `job`). The session has taken the statement's metadata `locks` before.

pub mod account_name;
mod alter;
mod alter_statement;
pub mod backfill;
pub mod copy;
pub mod create_select;
mod database;
pub mod definition;
mod drop;
mod event;
pub mod job;
pub mod job_context;
pub mod locks;
pub mod logging;
pub mod lookup;
pub mod mysql_tables;
pub mod program;
mod rebuild;
pub mod recover;
pub mod redirect;
mod rename;
mod spatial_system;
pub mod stopwords;
mod temporary;
#[cfg(test)]
mod test_context;
#[cfg(test)]
mod tests;
pub mod trigger;
mod view;
pub use self::alter::columns::public_definition;
pub use view::{definer as view_definer, refresh as refresh_views};

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::regions;
use rutile_parser::ast::{CreateTable, ObjectName, ProgramKind, Statement};
use rutile_schema::model::{InfoSchema, TableInfo, TableKind};

use self::alter::columns;
use self::definition::foreign_key::ForeignKeyContext;
use self::definition::{check, create_table, foreign_key, partition, table_options, ttl};
use self::lookup::{database_name, find_table, writable_database};

/// Executes a DDL statement.
///
/// # Errors
///
/// Returns the statement's MySQL error, or fails on a metadata lock timeout, cancellation or storage error.
pub fn execute<'a>(
    statement: &'a Statement,
    ctx: &'a StatementContext,
    catalog: &'a Arc<Catalog>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if matches!(
            statement,
            Statement::CreateTable(_) | Statement::AlterTable(_) | Statement::CreateIndex(_)
        ) {
            stopwords::load(ctx).await?;
        }
        let old = defined_table(statement, ctx, catalog);
        let executed = match statement {
            Statement::CreateDatabase(create) => database::create(create, ctx, catalog).await,
            Statement::AlterDatabase(alter) => database::alter(alter, ctx, catalog).await,
            Statement::DropDatabase(drop) => database::drop(drop, ctx, catalog).await,
            Statement::CreateTable(create) => execute_create_table(create, ctx, catalog).await,
            Statement::DropTable(drop) => drop::drop_tables(drop, ctx, catalog).await,
            Statement::RecycleBin(statement) => recover::execute(statement, ctx, catalog).await,
            Statement::TruncateTable(name) => drop::truncate(name, ctx, catalog).await,
            Statement::RenameTable(pairs) => rename::rename_tables(pairs, ctx, catalog).await,
            Statement::AlterTable(alter) => alter_statement::execute(alter, ctx, catalog).await,
            Statement::CreateIndex(create) => alter_statement::create_index(create, ctx, catalog).await,
            Statement::DropIndex(drop) => alter_statement::drop_index(drop, ctx, catalog).await,
            Statement::CreateView(create) => view::create(create, ctx, catalog).await,
            Statement::DropView(drop) => view::drop(drop, ctx, catalog).await,
            Statement::SpatialSystem(statement) => spatial_system::execute(statement, ctx, catalog).await,
            Statement::CreateEvent(create) => event::create(create, ctx, catalog).await,
            Statement::AlterEvent(alter) => event::alter(alter, ctx, catalog).await,
            Statement::DropProgram { kind: ProgramKind::Event, if_exists, name } => {
                event::drop(name, *if_exists, ctx, catalog).await
            }
            Statement::CreateRoutine(create) => program::create(create, ctx, catalog).await,
            Statement::AlterRoutine { kind, name, characteristics } => {
                program::alter(*kind, name, characteristics, ctx, catalog).await
            }
            Statement::DropProgram {
                kind: kind @ (ProgramKind::Procedure | ProgramKind::Function),
                if_exists,
                name,
            } => program::drop(*kind, name, *if_exists, ctx, catalog).await,
            Statement::CreateTrigger(create) => trigger::create(create, ctx, catalog).await,
            Statement::DropProgram { kind: ProgramKind::Trigger, if_exists, name } => {
                trigger::drop(name, *if_exists, ctx, catalog).await
            }
            _ => Err(Error::internal("not a schema change")),
        };
        executed?;
        if let Some(table) = defined_table(statement, ctx, catalog) {
            regions::pre_split(&table, old.as_deref(), ctx).await;
        }
        Ok(())
    })
}

/// Returns the latest definition of the permanent table to which a statement may give a new key range.
fn defined_table(statement: &Statement, ctx: &StatementContext, catalog: &Catalog) -> Option<Arc<TableInfo>> {
    let name = match statement {
        Statement::CreateTable(create) => &create.name,
        Statement::TruncateTable(name) => name,
        Statement::AlterTable(alter) => &alter.table,
        Statement::CreateIndex(create) => &create.table,
        _ => return None,
    };
    catalog.snapshot().permanent(ctx.database_of(name).ok()?, &name.name).cloned()
}

async fn execute_create_table(create: &CreateTable, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    if mysql_tables::is_mysql_table(&create.name, ctx) {
        mysql_tables::check_engines(&create.name, &create.options, ctx)?;
        return temporary::create(&mysql_tables::without_tablespace(create), &[], ctx).map(drop);
    }
    if create.temporary {
        return temporary::create(create, &[], ctx).map(drop);
    }
    let database = database_name(&create.name, ctx)?;
    table_options::check_engines(&create.options, Some(create), ctx)?;
    let mut existed = false;
    let mut has_disabled_ttl = false;
    catalog
        .change(|schema, ids| {
            existed = false;
            has_disabled_ttl = false;
            let entry = writable_database(schema, &database, ctx)?;
            // MySQL opens the source of LIKE before it checks the new name.
            let copy = create.like.as_ref().map(|like| table_like(like, create, schema, ctx)).transpose()?;
            if schema.table(&database, &create.name.name).is_some() {
                if create.if_not_exists {
                    existed = true;
                    return Ok(Vec::new());
                }
                check::validate(create, &[])?;
                return Err(Error::TableExists { table: create.name.name.clone() });
            }
            let fk_context = ForeignKeyContext::new(schema, &database, ctx);
            let mut table = match copy {
                Some(mut table) => {
                    // The copy is often an archive for the old rows.
                    has_disabled_ttl = table.disable_ttl();
                    table
                }
                None => {
                    let mut table = create_table::build(create, entry.info.collation, ctx)?;
                    ctx.eval
                        .interruptible(|| create_table::add_foreign_keys(&mut table, create, fk_context))?;
                    partition::check(&table, ctx)?;
                    definition::index::cover_primary_key(&mut table.indexes, &[]);
                    table
                }
            };
            spatial_system::check_references(&table, schema)?;
            ttl::authorize(&ctx.environment.security_context(), &database, None, &table)?;
            ttl::check_new_name(&table, &database, &table.name, schema)?;
            table.renumber(ids.allocate_for(&table));
            let changes = foreign_key::for_new_table(table, entry.info.id, fk_context)?;
            let name = (database.as_str(), create.name.name.as_str());
            Ok(job::with_history(changes, "create table", name, schema, ctx, catalog))
        })
        .await?;
    if existed {
        ctx.eval.note(&Error::TableExists { table: create.name.name.clone() });
    }
    if has_disabled_ttl {
        ctx.eval.warnings.warn(&Error::TtlDisabled { table: create.name.name.clone() });
    }
    Ok(())
}

/// Implements CREATE TABLE … LIKE: copies the definition without foreign keys and triggers, and resets
/// AUTO_INCREMENT.
fn table_like(
    like: &ObjectName,
    create: &CreateTable,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Result<TableInfo> {
    create_table::check_table_name(&create.name.name)?;
    let database = database_name(like, ctx)?;
    let temporary_table = ctx.schema.temporary(&database, &like.name);
    let source =
        temporary_table.map_or_else(|| find_table(schema, &database, &like.name), |(_, table)| Ok(table))?;
    if source.kind != TableKind::Base {
        return Err(Error::WrongObject { name: format!("{database}.{}", like.name), expected: "BASE TABLE" });
    }
    let mut table = columns::public_definition(source);
    table.foreign_keys.clear();
    table.triggers.clear();
    table.name = create.name.name.clone();
    check::regenerate_names(&mut table)?;
    definition::generated_key::check_copy(&table, ctx)?;
    table.auto_increment = 0;
    table.auto_increment_epoch = 0;
    table.is_unpublished = false;
    table.create_time_ms = rutile_catalog::service::now_ms();
    Ok(table)
}
