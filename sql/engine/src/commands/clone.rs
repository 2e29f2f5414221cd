//! CREATE DATABASE … CLONE and CREATE TABLE … CLONE: the privileges on what is copied. `rutile_backup::clone`
//! does the rest.
//!
//! An account may clone what it could dump and load: it must be able to read every object, and to create its
//! copy with the same definer.

use std::sync::Arc;
use std::time::Duration;

use rutile_auth::{GlobalPrivilege as Global, Privileges as P, SecurityContext};
use rutile_backup::clone::{self, CloneName, ClonePlan, CloneRequest};
use rutile_catalog::history::History;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::programs::can_read_routine;
use rutile_parser::ast::{CloneObjects, CreateClone};
use rutile_planner::plan::privileges::check_present_names;

use super::{Caller, OkInfo, QueryResult, definition, history};

/// The retention with which the present is opened, so that a short one cannot refuse it.
const PRESENT_RETENTION: Duration = Duration::from_secs(3600);

/// Runs the statement.
pub(super) async fn create_clone(
    caller: &mut Caller<'_>,
    create: &CreateClone,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    definition::check_schema_change(caller)?;
    match run(caller, create, ctx).await {
        Err(error @ (Error::DbCreateExists { .. } | Error::TableExists { .. })) if create.if_not_exists => {
            ctx.eval.note(&error)
        }
        result => result?,
    }
    Ok(QueryResult::Ok(OkInfo { affected_rows: ctx.effects.affected_rows(), ..caller.ok() }))
}

async fn run(caller: &mut Caller<'_>, create: &CreateClone, ctx: &StatementContext) -> Result<()> {
    if ctx.client.is_on_tikv() {
        return Err(Error::not_supported("CLONE on TiKV"));
    }
    let (source, target) = match &create.objects {
        CloneObjects::Database { source, target } => {
            (CloneName { database: source, table: None }, CloneName { database: target, table: None })
        }
        CloneObjects::Table { source, target } => (
            CloneName { database: ctx.database_of(source)?, table: Some(&source.name) },
            CloneName { database: ctx.database_of(target)?, table: Some(&target.name) },
        ),
    };
    if source.table.is_some_and(|name| ctx.schema.temporary(source.database, name).is_some()) {
        return Err(Error::not_supported("CLONE of a temporary table"));
    }
    let catalog = Arc::clone(&caller.frame.instance().catalog);
    let current = catalog.snapshot();
    caller.frame.state.connection.leased_locks.replica_access().check(&current, target.database)?;
    target.check_available(&current)?;
    // The privileges precede the opening of the time, so they include no grant that has arrived since.
    let access = caller.frame.identity.security_context();
    let history = match &create.as_of {
        Some(time) => history::open(caller, time, ctx).await?,
        None => {
            let now = ctx.client.timestamp().await?;
            // Every account reaches the present.
            History::open(&catalog, &SecurityContext::unrestricted(), now, PRESENT_RETENTION, &ctx.eval)
                .await?
        }
    };
    // The plan holds a copy of each definition.
    ctx.memory.grow(source.definition_bytes(&history.schema))?;
    let plan = ClonePlan::new(&history.schema, source, target)?;
    check_source(&access, &plan, source)?;
    let present = catalog.snapshot();
    for (table, _) in plan.tables() {
        check_present_names(&access, table, table.public_columns().map(|(_, column)| column), &present)?;
    }
    check_target(&access, &plan, target, ctx)?;
    let request = CloneRequest { source, target, plan, history: &history, is_past: create.as_of.is_some() };
    clone::create(request, ctx, &catalog).await
}

/// Checks that the account may read the rows and the definitions of everything that is copied.
fn check_source(access: &SecurityContext, plan: &ClonePlan, source: CloneName<'_>) -> Result<()> {
    let database = source.database;
    for (table, _) in plan.tables() {
        let view = if table.view.is_some() { P::SHOW_VIEW } else { P::NONE };
        let triggers = if table.triggers.is_empty() { P::NONE } else { P::TRIGGER };
        let columns = table.public_columns().map(|(_, column)| column.name.as_str());
        let allowed = access
            .check_table(P::SELECT.or(view).or(triggers), database, &table.name)
            .and_then(|()| access.check_columns(P::SELECT, database, &table.name, columns));
        match allowed {
            // The error must not name a table or column that the account cannot see.
            Err(Error::ColumnAccessDenied { .. }) => return Err(access.denied(P::SELECT, &table.name)),
            Err(_) if source.table.is_none() && !access.can_see_table(database, &table.name) => {
                return Err(access.denied_database(database));
            }
            allowed => allowed?,
        }
    }
    for program in plan.programs() {
        if program.event().is_some() {
            access.check_database(P::EVENT, database)?;
        } else if !can_read_routine(access, database, program) {
            access.check_global(&[Global::SHOW_ROUTINE])?;
        }
    }
    Ok(())
}

/// Checks that the account could create every object of the copy itself.
fn check_target(
    access: &SecurityContext,
    plan: &ClonePlan,
    target: CloneName<'_>,
    ctx: &StatementContext,
) -> Result<()> {
    let database = target.database;
    for (_, table) in plan.tables() {
        let create = if table.view.is_some() { P::CREATE_VIEW } else { P::CREATE.or(P::INSERT) };
        let triggers = if table.triggers.is_empty() { P::NONE } else { P::TRIGGER };
        access.check_table(create.or(triggers), database, &table.name)?;
        for key in rutile_ddl::copy::outer_keys(table, (database, target.table), ctx.schema.name_case()) {
            if !access.on_table(&key.parent_database, &key.parent).has(P::REFERENCES) {
                return Err(access.denied(P::REFERENCES, &format!("{}.{}", key.parent_database, key.parent)));
            }
        }
    }
    for program in plan.programs() {
        access
            .check_database(if program.event().is_some() { P::EVENT } else { P::CREATE_ROUTINE }, database)?;
    }
    rutile_ddl::copy::check_definers(plan.tables().map(|(_, table)| table), plan.programs(), ctx)
}
