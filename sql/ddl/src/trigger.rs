//! CREATE TRIGGER and DROP TRIGGER. Triggers are part of their table's definition.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{CreateTrigger, ObjectName, VariableKind};
use rutile_schema::model::program::{ProgramDetail, TriggerInfo};
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, StoredProgram, TableInfo, TableKind};

use super::{job, program};
use crate::lookup::{
    database_name, find_table, table_of_trigger, table_with_conflicting_trigger, trigger_has_name,
};

/// A table with the triggers that it is to have.
struct TriggerChange {
    database: DatabaseId,
    table: Arc<TableInfo>,
    triggers: Vec<Arc<StoredProgram>>,
}

/// Executes CREATE TRIGGER.
///
/// # Errors
///
/// Fails if the table cannot have triggers, the name is taken, or the definition is invalid.
pub(super) async fn create(create: &CreateTrigger, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&create.name, ctx)?;
    let name = &create.name.name;
    program::check_name(name)?;
    let table_database = create.table.schema.as_deref().unwrap_or(&database);
    if ctx.schema.temporary(table_database, &create.table.name).is_some() {
        return Err(Error::TriggerOnViewOrTemporaryTable { table: create.table.name.clone() });
    }
    base_table(&ctx.schema, table_database, &create.table.name)?;
    let entry = ctx
        .schema
        .database(&database)
        .filter(|_| ctx.schema.name_case().same_database(&database, table_database));
    let info = &entry.ok_or(Error::TriggerInWrongSchema)?.info;
    program::check_variable_types(&create.body.program, info, ctx)?;
    let detail = ProgramDetail::Trigger(TriggerInfo { timing: create.timing, event: create.event });
    let trigger = program::new_program(name, create.definer.as_ref(), &create.body.text, info, detail, ctx)?;
    let trigger = Arc::new(trigger);
    let plan = |schema: &InfoSchema| with_trigger(create, &trigger, &database, schema);
    match change("create trigger", &database, plan, ctx, catalog).await {
        Err(error @ Error::TriggerExistsOnTable { .. }) => ctx.eval.note(&error),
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
    if let Some(owner) = table_with_conflicting_trigger(schema, database, &trigger.name) {
        let db = database.to_owned();
        let name = trigger.name.clone();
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
            let other = triggers.iter().position(|other| {
                other.trigger() == trigger.trigger() && trigger_has_name(other, &order.other)
            });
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
/// Fails if the trigger does not exist, or the session lacks the TRIGGER privilege on its table.
pub(super) async fn drop(
    name: &ObjectName,
    if_exists: bool,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let database = database_name(name, ctx)?;
    let name = &name.name;
    let plan = |schema: &InfoSchema| -> Result<TriggerChange> {
        let id = database_id(schema, &database)?;
        let table = table_of_trigger(schema, &database, name).ok_or(Error::TrgDoesNotExist)?;
        ctx.environment.security_context().check_table(Privileges::TRIGGER, &database, &table.name)?;
        let mut triggers = table.triggers.clone();
        for dropped in triggers.extract_if(.., |trigger| trigger_has_name(trigger, name)) {
            program::check_may_change(&dropped, ctx)?;
        }
        Ok(TriggerChange { database: id, table: Arc::clone(table), triggers })
    };
    match change("drop trigger", &database, plan, ctx, catalog).await {
        Err(error @ (Error::TrgDoesNotExist | Error::BadDb { .. })) if if_exists => ctx.eval.note(&error),
        result => result?,
    }
    Ok(())
}

/// Replaces the triggers of a table as `plan` decides.
async fn change(
    kind: &str,
    database: &str,
    plan: impl Fn(&InfoSchema) -> Result<TriggerChange> + Sync,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let change = catalog.change(|schema, _| {
        let TriggerChange { database: id, table, triggers } = plan(schema)?;
        let changes =
            vec![CatalogChange::PutTable(id, Arc::new(TableInfo { triggers, ..TableInfo::clone(&table) }))];
        Ok(job::with_history(changes, kind, (database, &table.name), schema, ctx, catalog))
    });
    change.await.map(|_| ())
}

/// Removes the triggers whose names are taken in `database` from a table that is being restored there.
/// Returns a warning for each.
pub fn remove_duplicates(table: &mut TableInfo, database: &str, schema: &InfoSchema) -> Vec<Error> {
    let taken = table
        .triggers
        .extract_if(.., |trigger| table_with_conflicting_trigger(schema, database, &trigger.name).is_some());
    taken
        .map(|trigger| Error::ProgramNotRestored {
            kind: "TRIGGER",
            name: format!("{database}.{}", trigger.name),
        })
        .collect()
}
