//! The initial copy.
//!
//! Invariant: every row of a table that has progress equals the source's row at the job's position, and the
//! table has all rows up to its boundary. Other tables count for nothing, and are dropped.
//!
//! The copy runs in *rounds*. Each takes a snapshot, applies the log up to it, copies what is missing, and
//! applies the log up to its current end. Schema changes in the log are not applied: they void the tables
//! that they concern. A round that meets none after its snapshot has read valid definitions, and completes
//! the copy. Only then are the tables published that have been loaded in [`ranges`].

use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};

use super::context::{Job, Targets};
use super::progress::CopiedTables;
use super::{accounts, apply, ranges};
use crate::binlog::statement::{Changed, LoggedStatement};
use crate::definitions::{self, Definition, DefinitionReader, Object, ObjectKind};
use crate::schema::Schema;
use crate::snapshot::Snapshot;

/// Completes the copy.
pub async fn run(job: &Job) -> Result<()> {
    // A missing privilege should not come to light only after the copy.
    let end = job.source_position().await?;
    drop(job.source.binlog(&end).await?);
    let mut conn = job.source.connect().await?;
    for warning in job.source.privilege_warnings(&mut conn).await? {
        job.host.note(warning);
    }
    let databases = job.scope.source_databases(&mut conn).await?;
    if let Some(name) = job.scope.missing_database(&databases).filter(|_| job.position().is_none()) {
        return Err(Error::Import(format!("{} has no database {name}", job.source.server.address())));
    }
    if job.position().is_none() {
        let objects = definitions::list(&mut conn, &databases).await?;
        let tables: Vec<_> = objects.iter().filter_map(Object::table).collect();
        let mut warnings = job.scope.check_filter(&job.definition.settings.tables, &tables)?;
        warnings.extend(job.scope.divided_foreign_keys(&mut conn).await?);
        for warning in warnings {
            job.host.note(warning);
        }
    }
    drop(conn);
    job.host.roll_back_ranges().await.map_err(Error::Connection)?;
    let mut has_restarted = false;
    while !round(job, &mut has_restarted).await? {}
    Ok(())
}

/// Returns the objects whose definitions a statement changes: those that it names, and the children whose
/// foreign keys follow a renaming.
pub async fn changed_objects(
    job: &Job,
    statement: &LoggedStatement,
    named: &[Changed],
) -> Result<Vec<Changed>> {
    let scope = &job.scope;
    let schema = Schema::read(&mut job.connect().await?, scope).await?;
    let mut changed = named.to_vec();
    for table in schema.tables() {
        let follows_renaming = table.foreign_keys.iter().any(|key| {
            let is_parent =
                |object: &Changed| matches!(object, Changed::Table(name) if scope.key(name) == scope.key(&key.parent));
            named.iter().any(is_parent) && statement.may_rename(named, &key.parent_columns)
        });
        if follows_renaming {
            changed.push(Changed::Table(table.name.clone()));
        }
    }
    Ok(changed)
}

/// Applies the log up to a position, or its end. Returns whether it has met nothing that voids a part of the
/// copy.
///
/// If the log cannot be applied, all tables are void, because a later snapshot may be past the obstacle.
async fn catch_up(job: &Job, until: Option<&BinlogPosition>, has_restarted: &mut bool) -> Result<bool> {
    let until = match until {
        Some(until) => until.clone(),
        None => job.source_position().await?,
    };
    let reason = match apply::catch_up(job, Some(&until)).await {
        Err(Error::Import(reason)) => reason,
        result => return Ok(!result?),
    };
    job.progress.lock().state.tables = CopiedTables::default();
    job.save().await?;
    if std::mem::replace(has_restarted, true) {
        return Err(Error::Import(reason));
    }
    job.host.note(format!("the copy has begun again: {reason}"));
    Ok(false)
}

/// Runs a round. Returns whether it has completed the copy.
async fn round(job: &Job, has_restarted: &mut bool) -> Result<bool> {
    // Most of the log is applied first, so that the source need not keep the snapshot meanwhile.
    if !job.copied_tables().is_empty() {
        catch_up(job, None, has_restarted).await?;
    }
    let threads = job.definition.settings.copy_threads as usize;
    let Snapshot { conns, position } = Snapshot::take(&job.source, &job.scope, threads).await?;
    job.report.lock().error = None;
    if !job.copied_tables().is_empty() {
        catch_up(job, Some(&position), has_restarted).await?;
    }
    let kept = job.targets(&[]).await?;
    // A server can send a transaction before it is visible to snapshots.
    if !job.copied_tables().is_empty() && !job.position().is_some_and(|applied| applied.is_at(&position)) {
        return Ok(false);
    }

    let mut source = job.source.connect().await?;
    let databases = job.scope.source_databases(&mut source).await?;
    let objects = definitions::list_followed(&mut source, &databases, &job.scope).await?;
    let systems = definitions::spatial_systems(&job.source, &mut source).await?;
    drop(source);
    let mut early = read_definitions(job, &objects, Some(&kept.schema)).await?;
    // Triggers would prevent bulk loads, and views and routines are of no use without rows.
    let late =
        early.split_off(early.partition_point(|definition| definition.object.kind <= ObjectKind::Table));

    job.progress.lock().position = Some(position);
    job.save().await?;
    clear(job, &kept).await?;
    let mut copy = job.connect().await?;
    for statement in systems {
        copy.query_drop(statement).await?;
    }
    definitions::create_all(&mut copy, early).await?;
    let schema = Schema::read(&mut copy, &job.scope).await?;
    drop(copy);
    if let Err(refusal) = job.check_cascades(&schema) {
        // A job that has copied nothing leaves nothing behind, so that it can be replaced.
        if job.copied_tables().is_empty() {
            clear(job, &kept).await?;
            job.progress.lock().position = None;
            job.save().await?;
        }
        return Err(refusal);
    }
    let mut tables = Vec::new();
    for object in objects.into_iter().filter(|object| object.kind == ObjectKind::Table) {
        let table = schema.get(&object.name).cloned();
        let table = table.ok_or_else(|| Error::Import(format!("{} has not been created", object.name)))?;
        tables.push((object, table));
    }
    ranges::copy(job, conns, &schema, tables, None).await?;
    let is_undisturbed = catch_up(job, None, has_restarted).await?;
    let copied = job.copied_tables();
    if !is_undisturbed || !schema.tables().iter().all(|table| copied.is_complete(table)) {
        return Ok(false);
    }

    ranges::publish(job, &schema).await?;
    let mut copy = job.connect().await?;
    for note in definitions::create_all(&mut copy, late).await? {
        job.host.note(note);
    }
    accounts::sync(job).await?;
    {
        let mut progress = job.progress.lock();
        progress.is_copied = true;
        progress.state.tables = CopiedTables::default();
    }
    job.save().await.map(|()| true)
}

/// Reads the definitions of all objects but the tables that the copy has `kept`. Fails with a list of all
/// that have no translation.
pub async fn read_definitions(
    job: &Job,
    objects: &[Object],
    kept: Option<&Schema>,
) -> Result<Vec<Definition>> {
    let mut reader = DefinitionReader::open(&job.source).await?;
    let names = job.scope.names();
    let mut definitions = Vec::new();
    for object in objects {
        match object.kind {
            ObjectKind::Database => names.add(&object.name.database)?,
            ObjectKind::Table | ObjectKind::View => names.add(&object.name)?,
            _ => {}
        }
        if object.kind != ObjectKind::Table || kept.is_none_or(|kept| kept.get(&object.name).is_none()) {
            definitions.extend(reader.read(object).await?);
        }
    }
    let refusals = reader.report.refusals();
    if !refusals.is_empty() {
        return Err(Error::Import(refusals.join("\n")));
    }
    for line in reader.report.translations() {
        job.host.note(line);
    }
    Ok(definitions)
}

/// Drops everything in the followed databases, except for the tables that are `kept` and their databases.
async fn clear(job: &Job, kept: &Targets) -> Result<()> {
    let mut copy = job.connect().await?;
    let tables = kept.schema.tables();
    let mut remaining = Vec::new();
    for database in job.scope.copy_databases(&mut copy).await? {
        if tables.iter().any(|table| table.name.database == database) {
            remaining.push(database);
        } else {
            copy.query_drop(format!("DROP DATABASE {}", quoted(&database))).await?;
        }
    }
    for object in definitions::list(&mut copy, &remaining).await? {
        if object.kind > ObjectKind::Table {
            copy.query_drop(format!("DROP {}", object.clause())).await?;
        }
    }
    Ok(())
}
