//! One step of a job: the next table definition, the resulting changes to other tables and the job record,
//! all written in one transaction. A step fails once another server owns the job.

use std::sync::Arc;

use rutile_catalog::identity::{OldTable, Replacement, UsedValues};
use rutile_catalog::service::definition_limits;
use rutile_catalog::service::now_ms;
use rutile_cluster::metadata_lock::LockOwner;
use rutile_cluster::schema_use::private_version;
use rutile_error::{Error, Result};
use rutile_schema::model::job::{DdlJob, JobStage, JobState, JobWork};
use rutile_schema::model::{
    CatalogChange, DatabaseId, DatabaseInfo, ForeignKeyInfo, InfoSchema, SchemaState, TableAccess,
    TableChange, TableId, TableInfo,
};

use super::stages::{self, definition, shows_target};
use crate::definition::foreign_key;
use crate::definition::foreign_key::ForeignKeyContext;
use crate::logging::way_back;
use crate::lookup;

/// Returns the marker that identifies the job in its table's definition.
pub fn table_change(job: &DdlJob, access: TableAccess) -> TableChange {
    let work = job.work.as_ref().filter(|_| definition_limits::are_enabled());
    let reserved_bytes = work.map(|work| work.old.definition_bytes().max(work.target.definition_bytes()));
    TableChange {
        server: job.server,
        job: job.id.0 as u64,
        recorded: true,
        access,
        creates: false,
        reserved_bytes,
    }
}

/// Returns the ID under which the table is currently published.
pub fn table_id(work: &JobWork) -> TableId {
    if shows_target(work, work.stage) { work.target.id } else { work.old.id }
}

/// Returns the job's table and its database.
///
/// # Errors
///
/// Returns `SchemaChanged` if the job has ended or another server owns it.
pub fn owned_table<'a>(
    job: &DdlJob,
    schema: &'a InfoSchema,
) -> Result<&'a (Arc<DatabaseInfo>, Arc<TableInfo>)> {
    let work = job.work.as_ref().ok_or(Error::SchemaChanged)?;
    let marker = table_change(job, TableAccess::All);
    let is_owned = |table: &TableInfo| table.change.is_some_and(|change| change.is_same_change(marker));
    let entry = schema.table_by_id(table_id(work));
    entry.filter(|(_, table)| work.stage == JobStage::Initial || is_owned(table)).ok_or(Error::SchemaChanged)
}

/// The definitions that a step publishes.
struct Definitions {
    /// The job's work, adapted to the related tables as they are now.
    work: JobWork,
    database: DatabaseId,
    table: TableInfo,
    /// The changes to the tables that foreign keys relate to this table.
    related: Vec<CatalogChange>,
}

/// Computes the definitions of stage `to`.
fn definitions(job: &DdlJob, to: JobStage, schema: &InfoSchema) -> Result<Definitions> {
    let (database, current) = owned_table(job, schema)?;
    let mut work = JobWork::clone(job.work.as_ref().ok_or(Error::SchemaChanged)?);
    sync_parent_names(&mut work.old, current, work.stage);
    sync_parent_names(&mut work.target, current, work.stage);
    let mut related = Vec::new();
    let was_visible = shows_target(&work, work.stage);
    let is_visible = shows_target(&work, to);
    let checks = work.settings.foreign_key_checks;
    let find_database = |name: &str| schema.database(name).ok_or_else(|| Error::BadDb { db: name.into() });
    let mut entry = find_database(&database.name)?;
    if was_visible != is_visible {
        let to_database = if is_visible { &work.database } else { &job.database };
        entry = find_database(to_database)?;
        // Related tables may have changed since the job was planned.
        let fk_context = ForeignKeyContext {
            schema,
            database: &database.name,
            checks,
            needs_unique_key: false,
            warnings: None,
        };
        let (from, into) =
            if is_visible { (&work.old, &mut work.target) } else { (&work.target, &mut work.old) };
        let into = Arc::make_mut(into);
        if lookup::name_exists(schema, to_database, &into.name, current.id) {
            return Err(Error::TableExists { table: into.name.clone() });
        }
        if is_visible {
            foreign_key::check(Some(from), into, &entry.info.name, fk_context)?;
        }
        related.extend(foreign_key::propagate(Some(from), into, &entry.info.name, fk_context)?);
    }
    // A rebuild starts to enforce its new keys only with its last step.
    if stages::involves_parents(to) || work.rebuild && to == JobStage::Done {
        let parents = foreign_key::parents(&stages::added_keys(&work), current.id, schema);
        related.extend(foreign_key::bump_versions(&parents, schema));
    }
    let table = definition(&work, to);
    Ok(Definitions { work, database: entry.info.id, table, related })
}

/// Returns a private schema in which a rebuild's copy has replaced the table, and its new foreign keys await
/// validation.
///
/// # Errors
///
/// Fails as [`step`] does.
pub fn with_copy(job: &DdlJob, schema: &InfoSchema) -> Result<InfoSchema> {
    let (old_database, old) = owned_table(job, schema)?;
    let Definitions { database, table, related: mut changes, .. } =
        definitions(job, JobStage::Validating, schema)?;
    changes.push(CatalogChange::DetachTable(old_database.id, old.id));
    changes.push(CatalogChange::PutTable(database, Arc::new(table)));
    Ok(schema.with_changes(private_version(), &changes))
}

/// Computes the job record and catalog changes that move a job forward or back to stage `to`. `locks` must
/// hold the [locks of that step](super::locks_for_step).
///
/// # Errors
///
/// Returns `SchemaChanged` if ownership was lost or `TableExists` if the new name is taken, or fails if a
/// foreign key becomes invalid.
///
/// # Panics
///
/// Panics if the step would take the job back from its point of no return.
pub fn step(
    job: &DdlJob,
    to: JobStage,
    schema: &InfoSchema,
    locks: &LockOwner,
) -> Result<(DdlJob, Vec<CatalogChange>)> {
    let (old_database, current) = owned_table(job, schema)?;
    let Definitions { mut work, database, mut table, related: mut changes } = definitions(job, to, schema)?;
    assert!(to >= work.stage || !stages::is_irrevocable(&work), "an irrevocable job only moves forward");
    let is_end = matches!(to, JobStage::Initial | JobStage::Done);
    table.change = (!is_end).then(|| table_change(job, access(to)));
    if to == JobStage::Initial {
        // Never reuse IDs, because data may remain under them.
        table.next_column_id = table.next_column_id.max(work.target.next_column_id);
        table.next_index_id = table.next_index_id.max(work.target.next_index_id);
    }
    if work.rebuild && shows_target(&work, work.stage) != shows_target(&work, to) {
        // The copy has set the target's AUTO_INCREMENT, and may have kept the hidden row IDs.
        let used = UsedValues { next_auto_id: 0, row_ids_of: vec![current.id] };
        let replacement = Replacement {
            old: current.id,
            old_table: OldTable::Forgotten,
            database,
            new: table,
            used: &used,
        };
        changes.extend(replacement.changes(locks, schema)?);
    } else {
        if database != old_database.id {
            changes.push(CatalogChange::DetachTable(old_database.id, current.id));
        }
        changes.push(CatalogChange::PutTable(database, Arc::new(table)));
    }
    if is_end {
        changes.extend(garbage(&work, to));
    }
    let is_public = to >= JobStage::Public;
    if let Some(statement) = work.statement.take_if(|_| is_public).filter(|_| schema.binlog_enabled()) {
        work.is_logged = true;
        let logged = way_back::with_computed_rows(*statement, &work, schema);
        changes.extend(logged.into_iter().map(Box::new).map(CatalogChange::Log));
    }
    let mut job = job.clone();
    job.schema_state = schema_state(&work, to);
    work.stage = to;
    work.since = schema.version() + 1;
    job.work = (!is_end).then(|| Arc::new(work));
    if is_end {
        job.ended_ms = Some(now_ms());
        job.state = if to == JobStage::Done { JobState::Done } else { job.state };
    }
    changes.push(CatalogChange::PutJob(Arc::new(job.clone())));
    Ok((job, changes))
}

/// Returns the deletions of the data that is obsolete once the job ends in stage `end`.
fn garbage(work: &JobWork, end: JobStage) -> Vec<CatalogChange> {
    let (obsolete, retained, dropped): (_, _, Vec<_>) = match end {
        JobStage::Done => (&work.old, &work.target, stages::dropped_indexes(work).collect()),
        _ => (&work.target, &work.old, stages::added_indexes(work).collect()),
    };
    if work.rebuild {
        obsolete.physical_ids_not_in(retained).into_iter().map(CatalogChange::DropData).collect()
    } else {
        dropped.into_iter().map(|index| CatalogChange::DropIndexData(obsolete.id, index.id)).collect()
    }
}

/// Returns the access that other statements have to the table in a stage.
fn access(stage: JobStage) -> TableAccess {
    if stage == JobStage::Frozen { TableAccess::Read } else { TableAccess::All }
}

/// Returns the schema state of the added objects or, if there are none, of the dropped objects.
fn schema_state(work: &JobWork, stage: JobStage) -> SchemaState {
    let only_drops = !work.rebuild
        && work.target.indexes.len() + work.target.columns.len()
            < work.old.indexes.len() + work.old.columns.len();
    match stage {
        JobStage::Initial => SchemaState::Absent,
        JobStage::DeleteOnly if only_drops => SchemaState::Public,
        JobStage::DeleteOnly => SchemaState::DeleteOnly,
        JobStage::WriteOnly | JobStage::Copying | JobStage::Frozen => SchemaState::WriteReorganization,
        JobStage::Validating => SchemaState::WriteOnly,
        JobStage::Public if only_drops => SchemaState::WriteOnly,
        JobStage::DropDeleteOnly if only_drops => SchemaState::DeleteOnly,
        JobStage::Done if only_drops => SchemaState::Absent,
        JobStage::Public | JobStage::DropDeleteOnly | JobStage::Done => SchemaState::Public,
    }
}

/// Copies the parent names of foreign keys from `current`, because parents may be renamed while the job runs.
fn sync_parent_names(table: &mut Arc<TableInfo>, current: &TableInfo, stage: JobStage) {
    for key in &current.foreign_keys {
        // An added key may have the name of a dropped key. Until the added key is public, their states tell
        // them apart.
        let is_renamed = |other: &ForeignKeyInfo| {
            other.name == key.name
                && (other.state.is_public() == key.state.is_public() || stage >= JobStage::Public)
                && other.parent_name() != key.parent_name()
        };
        if let Some(at) = table.foreign_keys.iter().position(is_renamed) {
            let outdated = &mut Arc::make_mut(table).foreign_keys[at];
            outdated.parent_database.clone_from(&key.parent_database);
            outdated.parent.clone_from(&key.parent);
            outdated.parent_columns.clone_from(&key.parent_columns);
        }
    }
}
