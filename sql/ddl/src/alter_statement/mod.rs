//! The execution of ALTER TABLE, CREATE INDEX and DROP INDEX.
//!
//! `alter` computes the complete target definition of the table. A `job` then migrates the table to that
//! definition, independently of the actions: in one step for metadata-only changes, in several online steps,
//! or by a table rebuild.

mod layout;
mod partitions;

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_catalog::auto_id;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterAction, AlterTable, CreateIndex, DropIndex, ObjectName, TableConstraint};
use rutile_schema::model::job::{ControlRequest, DdlAlgorithm, DdlJob};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{InfoSchema, TableInfo, TableKind};

use crate::alter::conditions::Conditions;
use crate::alter::{AlteredTable, algorithm, alter_table, auto_increment, columns, options_of};
use crate::definition::foreign_key::ForeignKeyContext;
use crate::definition::{auto_random, index, table_options, ttl};
use crate::job::{TableSize, queue};
use crate::lookup::{access_denied, database_name, find_table, name_exists, writable_database};
use crate::rebuild::Copier;
use crate::{job, locks, logging, mysql_tables, temporary};

/// Executes ALTER TABLE.
///
/// # Errors
///
/// Fails if an action is invalid, existing rows violate the new definition, or the job times out or is
/// cancelled.
pub async fn execute(alter: &AlterTable, ctx: &StatementContext, catalog: &Arc<Catalog>) -> Result<()> {
    run(&alter.table, &alter.actions, ctx, catalog).await
}

/// Executes CREATE INDEX.
///
/// # Errors
///
/// Fails if the index is invalid, existing rows violate it, or the job times out or is cancelled.
pub async fn create_index(
    create: &CreateIndex,
    ctx: &StatementContext,
    catalog: &Arc<Catalog>,
) -> Result<()> {
    let mut actions = Vec::from_iter(create.if_not_exists.then_some(AlterAction::Condition));
    actions.push(AlterAction::AddConstraint(TableConstraint::Index(create.index.clone())));
    actions.extend_from_slice(&create.online);
    run(&create.table, &actions, ctx, catalog).await
}

/// Executes DROP INDEX.
///
/// # Errors
///
/// Fails if the index does not exist or is still needed, or the job times out or is cancelled.
pub async fn drop_index(drop: &DropIndex, ctx: &StatementContext, catalog: &Arc<Catalog>) -> Result<()> {
    let action = if drop.name.eq_ignore_ascii_case(index::PRIMARY) {
        AlterAction::DropPrimaryKey
    } else {
        AlterAction::DropIndex(drop.name.clone())
    };
    let mut actions = Vec::from_iter(drop.if_exists.then_some(AlterAction::Condition));
    actions.push(action);
    actions.extend_from_slice(&drop.online);
    run(&drop.table, &actions, ctx, catalog).await
}

async fn run(
    name: &ObjectName,
    actions: &[AlterAction],
    ctx: &StatementContext,
    catalog: &Arc<Catalog>,
) -> Result<()> {
    if mysql_tables::is_mysql_table(name, ctx) {
        mysql_tables::check_engines(name, options_of(actions), ctx)?;
    }
    if let Some(temporary_table) = temporary::find(name, ctx)? {
        return temporary::alter(temporary_table, actions, ctx).await;
    }
    let database = database_name(name, ctx)?;
    if catalog.snapshot().table(&database, &name.name).is_none() {
        // The table may be about to appear.
        let request = LockRequest::table(ctx.schema.name_case(), &database, &name.name, LockMode::Shared);
        locks::new_set(ctx)?.acquire(&[request], ctx.lock_wait()).await?;
    }
    let table = base_table(&catalog.snapshot(), &database, &name.name, ctx)?;
    if matches!(actions, [AlterAction::TiFlashReplica]) {
        ctx.eval.note(&Error::not_supported("TiFlash replicas"));
        return Ok(());
    }
    let metadata_action = actions.iter().find_map(|action| match action {
        AlterAction::Partition(action) if partitions::is_metadata_only(&table, action) => Some(action),
        _ => None,
    });
    if let Some(action) = metadata_action {
        return partitions::execute(action, name, ctx, catalog).await;
    }
    // Validate the statement before changing anything.
    let schema = catalog.snapshot();
    let current = Arc::new(columns::public_definition(&table));
    let planned = alter_table(&current, actions, ForeignKeyContext::new(&schema, &database, ctx), ctx)?;
    if let Some((target_database, _)) = &planned.renamed {
        writable_database(&schema, target_database, ctx)?;
    }
    drop(schema);
    table_options::check_engines(options_of(actions), None, ctx)?;
    algorithm::check(actions, &planned)?;
    if planned.conditions.skip_all(actions) {
        planned.conditions.report(ctx);
        return Ok(());
    }
    let zero_dates = columns::added_zero_dates(&table, &planned.table);
    let touches_rows = planned.needs_rebuild || planned.replaces_empty_table();
    let rows =
        if touches_rows { TableSize::classify(catalog.client(), &table).await? } else { TableSize::Small };
    // The job repeats these checks if an empty table gets rows meanwhile.
    if !zero_dates.is_empty() && rows != TableSize::Empty {
        columns::check_zero_dates(&zero_dates, &table.name, ctx)?;
    }
    // A replica would compute other values for the existing rows.
    if planned.needs_rebuild
        && rows != TableSize::Empty
        && logging::is_enabled(&ctx.schema, ctx)
        && !Copier::new(&current, &Arc::new(planned.table.clone()), planned.algorithm, ctx)?
            .is_deterministic()
    {
        return Err(Error::BinlogUnsafeSystemFunction);
    }
    if let Some(layout) = planned.table.auto_random().filter(|layout| table.auto_random() != Some(*layout)) {
        auto_random::check_counter(layout, auto_id::next_unused(catalog, &table).await?)?;
    }
    let lowered_counter =
        auto_increment::requested_lowering(actions, &table, &planned.table, catalog).await?;
    let queue = queue::QueueEntry::new(ctx, catalog);
    let plan = JobPlan { altered: &planned, rows, lowers_counter: lowered_counter.is_some() };
    match start_job((&database, &name.name), plan, actions, &queue, ctx, catalog).await {
        Ok((job, conditions)) => {
            conditions.report(ctx);
            job::finish(job, lowered_counter, ctx, catalog).await?;
        }
        Err(error) => {
            queue.leave(&error).await?;
            return Err(error);
        }
    }
    // A new or rebuilt vector index is correct already, but would be slow until its entries are clustered.
    let altered = catalog.snapshot().table(&database, &name.name).cloned();
    if let Some(altered) = altered.filter(|_| touches_rows) {
        ctx.vector_indexes.cluster(&altered, &ctx.client, &ctx.cancel).await;
    }
    let copied = ctx.effects.affected_rows();
    ctx.effects.set_info(&[("Records", copied), ("Duplicates", 0), ("Warnings", 0)]);
    Ok(())
}

/// The findings about a statement and its table from before it waits for its turn.
#[derive(Clone, Copy)]
struct JobPlan<'a> {
    altered: &'a AlteredTable,
    rows: TableSize,
    lowers_counter: bool,
}

/// Commits the first step of a job under a metadata lock. From then on, the job's marker in the table is its
/// lock.
async fn start_job(
    (database, name): (&str, &str),
    JobPlan { altered: planned, rows, lowers_counter }: JobPlan<'_>,
    actions: &[AlterAction],
    queue: &queue::QueueEntry<'_>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<(DdlJob, Conditions)> {
    let lock = locks::new_set(ctx)?;
    let new_name = planned.renamed.as_ref();
    let case = ctx.schema.name_case();
    let mut initial = vec![LockRequest::table(case, database, name, LockMode::SharedUpgradable)];
    initial.extend(
        new_name.map(|(database, name)| LockRequest::table(case, database, name, LockMode::Exclusive)),
    );
    let added_keys = || planned.table.foreign_keys.iter().filter(|key| !key.state.is_public());
    // A new key must not overtake a statement that waits to truncate, rename or drop its parent.
    let parents = added_keys()
        .map(|key| LockRequest::table(case, &key.parent_database, &key.parent, LockMode::SharedUpgradable));
    initial.extend(parents.collect::<BTreeSet<_>>());
    // MySQL waits for read locks before a change in place, but only after a copy. It copies to check a new
    // foreign key.
    let copies = planned.algorithm == DdlAlgorithm::Copy
        || ctx.settings.foreign_key_checks && added_keys().next().is_some();
    let online = (!copies).then(|| LockRequest::table(case, database, name, LockMode::OnlineChange));
    // This saves most statements a second round. A statement that renames the table usually goes on to an
    // exclusive lock.
    initial.extend(online.clone().filter(|_| new_name.is_none()));
    let mut requests = Vec::new();
    loop {
        if requests.is_empty() {
            lock.release(|_| true);
            queue.await_turn(database, name, actions, &lock).await?;
            requests.clone_from(&initial);
        }
        queue.unless_cancelled(lock.acquire(&requests, ctx.lock_wait())).await?;
        let mut started = None;
        let change = catalog.change_with_job(queue.job().map(|job| job.id), |schema, ids, _, request| {
            started = None;
            if request == Some(ControlRequest::Cancel) {
                return Err(Error::CancelledDdlJob);
            }
            let table = base_table(schema, database, name, ctx)?;
            // Another change may have started before the lock was granted.
            if table.change.is_some() {
                requests.clear();
                return Ok(Vec::new());
            }
            if let Some((database, name)) = new_name
                && name_exists(schema, database, name, table.id)
            {
                return Err(Error::TableExists { table: name.clone() });
            }
            let altered = alter_table(&table, actions, ForeignKeyContext::new(schema, database, ctx), ctx)?;
            ttl::authorize(&ctx.environment.security_context(), database, Some(&table), &altered.table)?;
            if let Some((database, name)) = new_name {
                ttl::check_new_name(&altered.table, database, name, schema)?;
            }
            let rebuild = (altered.needs_rebuild
                || altered.replaces_empty_table() && rows == TableSize::Empty)
                .then_some(rows);
            let conditions = altered.conditions.clone();
            let job = job::create(altered, queue.job(), rebuild, actions, schema, ids, ctx, catalog)?;
            let stage = job::first_stage(&job, lowers_counter)?;
            requests = job::locks_for_step(&job, stage, schema);
            requests.extend(online.clone());
            if !requests.iter().all(|request| lock.owner().holds(request)) {
                return Ok(Vec::new());
            }
            let (job, changes) = job::step::step(&job, stage, schema, lock.owner())?;
            started = Some((job, conditions));
            Ok(changes)
        });
        change.await?;
        if let Some(started) = started {
            return Ok(started);
        }
    }
}

/// Looks up a base table that may be altered.
///
/// # Errors
///
/// Fails if the table does not exist, or is a system table or a view.
fn base_table(
    schema: &InfoSchema,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<Arc<TableInfo>> {
    let table = find_table(schema, database, name)?;
    if table.kind == TableKind::System {
        return Err(access_denied(database, ctx));
    }
    if table.kind == TableKind::View {
        return Err(Error::WrongObject {
            name: format!("{database}.{}", table.name),
            expected: "BASE TABLE",
        });
    }
    Ok(Arc::clone(table))
}
