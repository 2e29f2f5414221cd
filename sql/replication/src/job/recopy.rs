//! Copies some tables again, while the job follows the others.
//!
//! The tables of a recopy obey the invariant of the [initial copy](super::copy), except that a table without
//! progress is emptied instead of dropped. Schema changes can therefore be applied as usual. All other tables
//! equal the source's at the job's position throughout.
//!
//! 1. A table that was asked for, or that a schema change has named since, is *undefined*. It is dropped and
//!    created from the source's definition, with its triggers.
//! 2. Each *slice* takes a snapshot, applies the log up to it, and copies rows for a few seconds.
//! 3. The recopy ends when all its tables are complete, after the log has been applied up to its end.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;

use super::context::{Job, Targets};
use super::{apply, copy, ranges};
use crate::binlog::statement::Changed;
use crate::definitions::{self, Definition, Object, ObjectKind};
use crate::schema::Schema;
use crate::snapshot::Snapshot;

/// Time after which a slice begins no further range.
const SLICE_TIME: Duration = Duration::from_secs(3);

/// Carries out the requests to copy tables again, if there are any.
pub async fn run(job: &Job) -> Result<()> {
    job.progress.lock().state.accept_requests(&job.definition, &job.scope);
    while job.is_recopying() {
        if !job.progress.lock().state.recopy.undefined.is_empty() {
            redefine(job).await?;
            continue;
        }
        copy_slice(job).await?;
        catch_up(job).await?;
        let Targets { schema, copied, .. } = job.targets(&[]).await?;
        let are_complete =
            copied.is_none_or(|copied| schema.tables().iter().all(|table| copied.is_complete(table)));
        let mut progress = job.progress.lock();
        if are_complete && progress.state.recopy.undefined.is_empty() {
            progress.state.end_recopy();
        }
    }
    job.save().await
}

/// Applies the log up to its current end. Returns whether it has met a schema change.
async fn catch_up(job: &Job) -> Result<bool> {
    let end = job.source_position().await?;
    apply::catch_up(job, Some(&end)).await
}

/// Empties the tables of the recopy that have no progress. Tables that cascade from an incomplete one join
/// the recopy. The `changed` ones among its tables lose their progress.
pub async fn targets(job: &Job, conn: &mut Conn, schema: Schema, changed: &[Changed]) -> Result<Targets> {
    let copied = job.progress.lock().state.prune_recopy(&schema, changed, job.source.logs_cascades());
    job.save().await?;
    for table in schema.tables().iter().filter(|table| copied.get(table).is_none()) {
        let name = table.name.quoted();
        if conn.query_first::<u8, _>(format!("SELECT 1 FROM {name} LIMIT 1")).await?.is_some() {
            conn.query_drop(format!("TRUNCATE TABLE {name}")).await?;
        }
    }
    let mut emptied = job.progress.lock().state.recopy.all_tables();
    emptied.retain(|name| schema.get(name).is_none_or(|table| copied.get(table).is_none()));
    Ok(Targets { schema, copied: Some(copied), emptied })
}

/// Prepares for a schema change. If it names a table of the recopy, all tables that it names are emptied and
/// become undefined. Returns whether they have, in which case it does not matter if the change fails.
pub async fn prepare_change(job: &Job, changed: &[Changed]) -> Result<bool> {
    let is_concerned = job.progress.lock().state.recopy.undefine(changed, &job.scope);
    if is_concerned {
        job.targets(&[]).await?;
    }
    Ok(is_concerned)
}

/// Replaces the undefined tables with empty ones that have the source's definitions. Does nothing if a
/// definition may have changed on the source meanwhile.
async fn redefine(job: &Job) -> Result<()> {
    catch_up(job).await?;
    let undefined = job.progress.lock().state.recopy.undefined_tables();
    let is_undefined = |name: &TableName| undefined.contains(&job.scope.key(name));
    let mut source = job.source.connect().await?;
    let databases = job.scope.source_databases(&mut source).await?;
    let mut objects = definitions::list_followed(&mut source, &databases, &job.scope).await?;
    drop(source);
    objects.retain(|object| match object.table() {
        Some(name) => is_undefined(&name),
        None => {
            let database = job.scope.fold(&object.name.database);
            object.kind == ObjectKind::Database && undefined.iter().any(|name| name.database == database)
        }
    });
    let read: Vec<Definition> = copy::read_definitions(job, &objects, None).await?;
    // Without a schema change in between, the definitions are those at the job's position.
    if catch_up(job).await? {
        return Ok(());
    }

    let mut conn = job.connect().await?;
    let databases = job.scope.copy_databases(&mut conn).await?;
    for object in definitions::list(&mut conn, &databases).await? {
        if matches!(object.kind, ObjectKind::Table | ObjectKind::View) && is_undefined(&object.name) {
            conn.query_drop(format!("DROP {}", object.clause())).await?;
        }
    }
    for note in definitions::create_all(&mut conn, read).await? {
        job.host.note(note);
    }
    for name in &undefined {
        if !objects.iter().filter_map(Object::table).any(|table| job.scope.key(&table) == *name) {
            job.host.note(format!(
                "{name} was not copied again: the source has no such table, or it is not followed"
            ));
        }
    }
    job.progress.lock().state.recopy.undefined.clear();
    job.save().await
}

/// Takes a snapshot, applies the log up to it, and copies some of the missing rows.
async fn copy_slice(job: &Job) -> Result<()> {
    let schema = job.targets(&[]).await?.schema;
    let planned = job.progress.lock().state.recopy.all_tables();
    // If the snapshot needs a lock, it need not cover the other tables.
    let scope = job.scope.narrowed_to(&schema.with_cascading_parents(planned.clone()));
    let threads = job.definition.settings.copy_threads as usize;
    let Snapshot { conns, position } = Snapshot::take(&job.source, &scope, threads).await?;
    let is_disturbed = apply::catch_up(job, Some(&position)).await?;
    let schema = job.targets(&[]).await?.schema;
    // A server can send a transaction before it is visible to snapshots.
    if is_disturbed || !job.position().is_some_and(|applied| applied.is_at(&position)) {
        return Ok(());
    }

    let mut source = job.source.connect().await?;
    let databases = job.scope.source_databases(&mut source).await?;
    let mut objects = definitions::list_followed(&mut source, &databases, &job.scope).await?;
    drop(source);
    objects.retain(|object| object.kind == ObjectKind::Table);
    let mut tables = Vec::new();
    for table in planned.iter().filter_map(|name| schema.get(name)) {
        match objects.iter().find(|object| job.scope.key(&object.name) == job.scope.key(&table.name)) {
            Some(object) => tables.push((object.clone(), Arc::clone(table))),
            // The log will tell what has become of it. Otherwise only the copy has it.
            None if catch_up(job).await? => return Ok(()),
            None => {
                return Err(Error::Import(format!(
                    "the source has no table {name}; drop it from the copy with `rutile migrate recopy {name}`",
                    name = table.name
                )));
            }
        }
    }
    ranges::copy(job, conns, &schema, tables, Some(SLICE_TIME)).await
}
