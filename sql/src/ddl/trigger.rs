//! CREATE TRIGGER and DROP TRIGGER. Triggers are part of their table's definition.
//!
//! The table stays readable and writable. The statement waits for its open transactions, publishes the new
//! definition, and returns once no transaction that began with the old one is left.

use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::model::program::{ProgramDetail, TriggerInfo};
use rutile_catalog::model::{
    CatalogChange, DatabaseId, InfoSchema, StoredProgram, TableAccess, TableInfo, TableKind,
};
use rutile_catalog::privilege::Privileges;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_parser::ast::{CreateTrigger, ObjectName, VariableKind};
use rutile_planner::context::StatementContext;

use super::exclusive::exclusively_after;
use super::{database_name, find_table, job, logging, note, program};

/// A table with the triggers that it is to have.
struct TriggerChange {
    database: DatabaseId,
    table: Arc<TableInfo>,
    triggers: Vec<Arc<StoredProgram>>,
}

fn has_name(trigger: &StoredProgram, name: &str) -> bool {
    trigger.name.to_lowercase() == name.to_lowercase()
}

/// Returns the table of the trigger with this name. Names are unique within a database.
pub(crate) fn table_of<'a>(schema: &'a InfoSchema, database: &str, name: &str) -> Option<&'a Arc<TableInfo>> {
    let mut tables = schema.database(database)?.tables.values();
    tables.find(|table| table.triggers.iter().any(|trigger| has_name(trigger, name)))
}

/// Executes CREATE TRIGGER.
///
/// # Errors
///
/// Fails if the table cannot have triggers, the name is taken, the definition is invalid, or a metadata lock
/// times out.
pub(super) async fn create(create: &CreateTrigger, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let (database, name) = (database_name(&create.name, ctx)?, &create.name.name);
    program::check_name(name)?;
    let table_database = create.table.schema.as_deref().unwrap_or(&database);
    if ctx.schema.temporary(table_database, &create.table.name).is_some() {
        return Err(Error::TriggerOnViewOrTemporaryTable { table: create.table.name.clone() });
    }
    base_table(&ctx.schema, table_database, &create.table.name)?;
    let entry =
        ctx.schema.database(&database).filter(|_| database.to_lowercase() == table_database.to_lowercase());
    let info = &entry.ok_or(Error::TriggerInWrongSchema)?.info;
    program::check_variable_types(&create.body.program, info)?;
    let detail = ProgramDetail::Trigger(TriggerInfo { timing: create.timing, event: create.event });
    let trigger = program::new_program(name, create.definer.as_ref(), &create.body.text, info, detail, ctx)?;
    let trigger = Arc::new(trigger);
    let plan = |schema: &InfoSchema| with_trigger(create, &trigger, &database, schema);
    match change("create trigger", &database, plan, ctx, catalog).await {
        Err(error @ Error::TriggerExistsOnTable { .. }) => note(ctx, &error),
        result => result?,
    }
    Ok(())
}

/// Looks up a table that can have triggers.
fn base_table<'a>(schema: &'a InfoSchema, database: &str, name: &str) -> Result<&'a Arc<TableInfo>> {
    let table = find_table(schema, database, name)?;
    match table.kind {
        TableKind::Base => Ok(table),
        TableKind::System => Err(Error::TriggerOnSystemTable),
        TableKind::View => {
            Err(Error::WrongObject { name: format!("{database}.{name}"), expected: "BASE TABLE" })
        }
    }
}

fn database_id(schema: &InfoSchema, database: &str) -> Result<DatabaseId> {
    schema
        .database(database)
        .map(|entry| entry.info.id)
        .ok_or_else(|| Error::BadDb { db: database.to_owned() })
}

/// Validates a new trigger against its table and inserts it at its position.
fn with_trigger(
    create: &CreateTrigger,
    trigger: &Arc<StoredProgram>,
    database: &str,
    schema: &InfoSchema,
) -> Result<TriggerChange> {
    let table = base_table(schema, database, &create.table.name)?;
    if let Some(owner) = table_of(schema, database, &trigger.name) {
        let (db, name) = (database.to_owned(), trigger.name.clone());
        return Err(match (create.if_not_exists, owner.id == table.id) {
            (false, _) => Error::TriggerExists,
            (true, true) => Error::TriggerExistsOnTable { name, db, table: table.name.clone() },
            (true, false) => Error::TriggerExistsOnOtherTable { db, name },
        });
    }
    for variable in &create.body.program.variables {
        let row = match variable.kind {
            VariableKind::OldColumn => "OLD",
            VariableKind::NewColumn { .. } => "NEW",
            VariableKind::Parameter | VariableKind::Local(_) => continue,
        };
        if table.column(&variable.name).is_none() {
            return Err(Error::bad_field(&variable.name, row));
        }
    }
    let mut triggers = table.triggers.clone();
    let position = match &create.order {
        None => triggers.len(),
        Some(order) => {
            let other = triggers
                .iter()
                .position(|other| other.trigger() == trigger.trigger() && has_name(other, &order.other));
            let other = other.ok_or_else(|| Error::ReferencedTriggerMissing { name: order.other.clone() })?;
            other + usize::from(order.follows)
        }
    };
    triggers.insert(position, Arc::clone(trigger));
    Ok(TriggerChange { database: database_id(schema, database)?, table: Arc::clone(table), triggers })
}

/// Executes DROP TRIGGER.
///
/// # Errors
///
/// Fails if the trigger does not exist, the session lacks the TRIGGER privilege on its table, or a metadata
/// lock times out.
pub(super) async fn drop(
    name: &ObjectName,
    if_exists: bool,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let (database, name) = (database_name(name, ctx)?, &name.name);
    let plan = |schema: &InfoSchema| -> Result<TriggerChange> {
        let id = database_id(schema, &database)?;
        let table = table_of(schema, &database, name).ok_or(Error::TrgDoesNotExist)?;
        ctx.environment.security_context().check_table(Privileges::TRIGGER, &database, &table.name)?;
        let mut triggers = table.triggers.clone();
        for dropped in triggers.extract_if(.., |trigger| has_name(trigger, name)) {
            program::check_may_change(&dropped, ctx)?;
        }
        Ok(TriggerChange { database: id, table: Arc::clone(table), triggers })
    };
    match change("drop trigger", &database, plan, ctx, catalog).await {
        Err(error @ (Error::TrgDoesNotExist | Error::BadDb { .. })) if if_exists => note(ctx, &error),
        result => result?,
    }
    Ok(())
}

/// Replaces the triggers of a table as `plan` decides. On failure the table keeps its old triggers.
async fn change(
    kind: &str,
    database: &str,
    plan: impl Fn(&InfoSchema) -> Result<TriggerChange>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    // The marker keeps other schema changes away until the end. The first wait precedes the change, so that a
    // timeout on a long transaction has no effect.
    let guard = catalog.new_change(TableAccess::All);
    let find = |schema: &InfoSchema| plan(schema).map(|planned| vec![(planned.database, planned.table)]);
    let mut replaced = None;
    exclusively_after(*guard, ctx, catalog, find, async { Ok(()) }, |schema, _| {
        let TriggerChange { database: id, table, triggers } = plan(schema)?;
        let changes =
            vec![CatalogChange::PutTable(id, Arc::new(TableInfo { triggers, ..TableInfo::clone(&table) }))];
        let changes = job::with_history(changes, kind, (database, &table.name), schema, ctx, catalog);
        replaced = Some((table, logging::is_enabled(schema, ctx)));
        Ok(changes)
    })
    .await?;
    let (old, is_logged) = replaced.ok_or(Error::SchemaChanged)?;
    let (tables, timeout) = ([old.id], Duration::from_millis(ctx.settings.table_wait_timeout_ms));
    let waited = tokio::select! {
        waited = catalog.wait_for_older_users(&tables, timeout, &ctx.eval.stage) => waited,
        () = ctx.cancel.cancelled() => Err(Error::QueryInterrupted),
    };
    // A change that is in the binary log cannot be undone.
    let waited = if is_logged { Ok(()) } else { waited };
    catalog
        .change(|schema, _| {
            let entry = schema.table_by_id(old.id);
            let owned =
                entry.filter(|(_, table)| table.change.is_some_and(|change| change.is_same_change(*guard)));
            let Some((info, table)) = owned else { return Ok(Vec::new()) };
            let triggers = if waited.is_ok() { &table.triggers } else { &old.triggers };
            let table = TableInfo { change: None, triggers: triggers.clone(), ..TableInfo::clone(table) };
            Ok(vec![CatalogChange::PutTable(info.id, Arc::new(table))])
        })
        .await?;
    waited
}

/// Removes the triggers whose names are taken in `database` from a table that is being restored there. Returns
/// a warning for each.
pub(crate) fn remove_duplicates(table: &mut TableInfo, database: &str, schema: &InfoSchema) -> Vec<Error> {
    let taken = table.triggers.extract_if(.., |trigger| table_of(schema, database, &trigger.name).is_some());
    taken
        .map(|trigger| Error::ProgramNotRestored {
            kind: "TRIGGER",
            name: format!("{database}.{}", trigger.name),
        })
        .collect()
}
