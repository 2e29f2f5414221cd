//! One step of a job: the next table definition, the resulting changes to other tables and the job record,
//! all written in one transaction. A step fails once another server owns the job.

use std::sync::Arc;

use rutile_catalog::model::job::{Job, JobState, Stage, Work};
use rutile_catalog::model::{
    Access, Change, DatabaseInfo, InfoSchema, SchemaState, TableChange, TableId, TableInfo,
};
use rutile_catalog::service::now_ms;
use rutile_error::{Error, Result};

use super::stages::{self, definition, shows_target};
use crate::ddl::definition::foreign_key;
use crate::ddl::definition::foreign_key::Place;
use crate::ddl::{rename, writable_database};

/// Returns the marker that identifies the job in its table's definition.
pub fn change_of(job: &Job, access: Access) -> TableChange {
    TableChange { server: job.server, job: job.id.0 as u64, recorded: true, access, creates: false }
}

/// Returns the ID under which the table is currently published.
pub fn table_id(work: &Work) -> TableId {
    if shows_target(work, work.stage) { work.target.id } else { work.old.id }
}

/// Returns the job's table and its database.
///
/// # Errors
///
/// Returns `SchemaChanged` if the job has ended or another server owns it.
pub fn held<'a>(job: &Job, schema: &'a InfoSchema) -> Result<&'a (Arc<DatabaseInfo>, Arc<TableInfo>)> {
    let work = job.work.as_ref().ok_or(Error::SchemaChanged)?;
    let own = change_of(job, Access::All);
    let is_held = |table: &TableInfo| table.change.is_some_and(|change| change.is(own));
    let found = schema.table_by_id(table_id(work));
    found.filter(|(_, table)| work.stage == Stage::Begun || is_held(table)).ok_or(Error::SchemaChanged)
}

/// Computes the job record and catalog changes that move a job forward or back to stage `to`.
///
/// # Errors
///
/// Returns `SchemaChanged` if ownership was lost or `TableExists` if the new name is taken, or fails if a
/// foreign key becomes invalid.
pub fn step(job: &Job, to: Stage, schema: &InfoSchema) -> Result<(Job, Vec<Change>)> {
    let (database, present) = held(job, schema)?;
    let mut work = Work::clone(job.work.as_ref().ok_or(Error::SchemaChanged)?);
    follow_parents(&mut work.old, present);
    follow_parents(&mut work.target, present);
    let mut changes = Vec::new();
    let (shown, shows) = (shows_target(&work, work.stage), shows_target(&work, to));
    let checks = work.settings.foreign_key_checks;
    let mut entry = writable_database(schema, &database.name)?;
    if shown != shows {
        let to_database = if shows { &work.database } else { &job.database };
        entry = writable_database(schema, to_database)?;
        let place = Place { schema, database: &database.name, checks };
        let (from, into) = match shows {
            true => (&work.old, &mut work.target),
            false => (&work.target, &mut work.old),
        };
        let into = Arc::make_mut(into);
        if rename::taken(schema, to_database, &into.name, present.id) {
            return Err(Error::TableExists { table: into.name.clone() });
        }
        changes.extend(foreign_key::follow(Some(from), into, &entry.info.name, place)?);
    }
    let is_end = matches!(to, Stage::Begun | Stage::Done);
    let mut table = definition(&work, to);
    table.locks.clone_from(&present.locks);
    table.change = (!is_end).then(|| change_of(job, access(&work, to)));
    if to == Stage::Begun {
        // Never reuse IDs, because data may remain under them.
        table.next_column_id = table.next_column_id.max(work.target.next_column_id);
        table.next_index_id = table.next_index_id.max(work.target.next_index_id);
    }
    if to == Stage::Judged {
        let new: Vec<_> =
            work.target.foreign_keys.iter().filter(|key| !key.state.is_public()).cloned().collect();
        changes.extend(foreign_key::anew(&foreign_key::parents(&new, present.id, schema), schema));
    }
    if table.id != present.id || entry.info.id != database.id {
        changes.push(Change::ForgetTable(database.id, present.id));
    }
    changes.push(Change::PutTable(entry.info.id, Arc::new(table)));
    if is_end {
        changes.extend(garbage(&work, to));
    }
    let mut job = job.clone();
    job.schema_state = schema_state(&work, to);
    (work.stage, work.since) = (to, schema.version() + 1);
    job.work = (!is_end).then(|| Arc::new(work));
    if is_end {
        job.ended_ms = Some(now_ms());
        job.state = if to == Stage::Done { JobState::Done } else { job.state };
    }
    changes.push(Change::PutJob(Arc::new(job.clone())));
    Ok((job, changes))
}

/// Returns the deletions of the data that is obsolete once the job ends in stage `end`.
fn garbage(work: &Work, end: Stage) -> Vec<Change> {
    let (gone, left, dropped): (_, _, Vec<_>) = match end {
        Stage::Done => (&work.old, &work.target, stages::dropped_indexes(work).collect()),
        _ => (&work.target, &work.old, stages::added_indexes(work).collect()),
    };
    match work.anew {
        true => gone.ids_beside(left).into_iter().map(Change::DropData).collect(),
        false => dropped.into_iter().map(|index| Change::DropIndexData(gone.id, index.id)).collect(),
    }
}

/// Returns the access that other statements have to the table in a stage.
pub fn access(work: &Work, stage: Stage) -> Access {
    match stage {
        Stage::Frozen => Access::Read,
        // The target has replaced the old table, but validation may still roll that back.
        Stage::Judged if work.anew && stages::has_work(work, stage) => Access::None,
        Stage::Judged if work.anew => Access::Read,
        _ => Access::All,
    }
}

/// Returns the schema state of the added objects or, if there are none, of the dropped ones.
fn schema_state(work: &Work, stage: Stage) -> SchemaState {
    let only_drops = !work.anew
        && work.target.indexes.len() + work.target.columns.len()
            < work.old.indexes.len() + work.old.columns.len();
    match stage {
        Stage::Begun => SchemaState::Absent,
        Stage::DeleteOnly => SchemaState::DeleteOnly,
        Stage::WriteOnly | Stage::Copying | Stage::Frozen => SchemaState::WriteReorganization,
        Stage::Judged => SchemaState::WriteOnly,
        Stage::Public if only_drops => SchemaState::WriteOnly,
        Stage::Leaving if only_drops => SchemaState::DeleteOnly,
        Stage::Done if only_drops => SchemaState::Absent,
        Stage::Public | Stage::Leaving | Stage::Done => SchemaState::Public,
    }
}

/// Copies the parent names of foreign keys from `current`, because parents may be renamed while the job runs.
fn follow_parents(table: &mut Arc<TableInfo>, present: &TableInfo) {
    for key in &present.foreign_keys {
        if !table
            .foreign_keys
            .iter()
            .any(|own| own.name == key.name && own.parent_name() != key.parent_name())
        {
            continue;
        }
        let own = Arc::make_mut(table).foreign_keys.iter_mut().find(|own| own.name == key.name);
        if let Some(own) = own {
            own.parent_database.clone_from(&key.parent_database);
            own.parent.clone_from(&key.parent);
            own.parent_columns.clone_from(&key.parent_columns);
        }
    }
}
