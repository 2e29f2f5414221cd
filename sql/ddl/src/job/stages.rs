//! The stages of an online schema change, following F1 (Rae et al., VLDB 2013). Each stage has a table
//! definition that is compatible with the definitions of the adjacent stages.
//!
//! **Invariant:** a job has one point of no return, the step that [shows the target](shows_target). Before
//! it, clients see the old definition, write complete rows under it, and the job can be rolled back without a
//! trace. After it, the job only moves forward.
//!
//! All functions are pure, so every server derives the same stages from a job record.

use std::sync::Arc;

use rutile_schema::model::job::{JobStage, JobWork};
use rutile_schema::model::{ColumnDefault, ColumnInfo, ForeignKeyInfo, IndexInfo, SchemaState, TableInfo};

/// The stages of an in-place change.
const IN_PLACE: [JobStage; 7] = [
    JobStage::Initial,
    JobStage::DeleteOnly,
    JobStage::WriteOnly,
    JobStage::Validating,
    JobStage::Public,
    JobStage::DropDeleteOnly,
    JobStage::Done,
];

/// The treatment of the transactions that use the old definition, in the step that shows the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    /// The open transactions continue, because they can neither misread nor damage the rows that others write
    /// with the target.
    Online,
    /// The open transactions must end first, and new transactions queue behind the step as in MySQL. They
    /// could misread a column that gets a wider type, for example, or cascade along a dropped foreign key.
    /// They would also generate values below a raised `AUTO_INCREMENT`, and delete rows that no longer
    /// expire.
    Queued,
    /// The open transactions must end first, because rows that are written with the target would be
    /// incomplete to them: a dropped column would have no value, or a dropped unique key would have
    /// duplicates. The step makes way for all other statements.
    WhenIdle,
    /// The open transactions must end first, because their row locks are on the keys of the old table IDs.
    NewIds,
}

/// Returns how a job shows its target.
pub fn switch(work: &JobWork) -> Switch {
    let old = &work.old;
    let target = &work.target;
    let is_compatible = |old: &ColumnInfo| {
        target.columns.iter().find(|new| new.id == old.id).is_none_or(|new| {
            *old == ColumnInfo {
                default: old.default.clone(),
                utc_default: old.utc_default,
                comment: old.comment.clone(),
                invisible: old.invisible,
                ..new.clone()
            }
        })
    };
    let is_readable = old.columns.iter().all(is_compatible)
        && old.foreign_keys.iter().all(|key| target.foreign_keys.contains(key))
        && old.checks == target.checks
        && old.auto_increment == target.auto_increment
        && old.ttl == target.ttl;
    // Computing a dropped generated column could make a write fail.
    let keeps_its_value = |column: &ColumnInfo| {
        column.generated.is_none() && column.has_constant_default() && !column.on_update_now
    };
    if work.rebuild {
        Switch::NewIds
    } else if !is_readable {
        Switch::Queued
    } else if missing_columns(old, target).all(keeps_its_value)
        && !dropped_indexes(work).any(|index| index.unique)
    {
        Switch::Online
    } else {
        Switch::WhenIdle
    }
}

/// Returns the stage that follows the current stage.
pub fn next(work: &JobWork) -> JobStage {
    if work.rebuild {
        return match work.stage {
            JobStage::Initial if work.online => JobStage::Copying,
            JobStage::Initial | JobStage::Copying => JobStage::Frozen,
            _ => JobStage::Done,
        };
    }
    let next = next_in_place(work);
    if shows_target(work, work.stage) || !shows_target(work, next) {
        return next;
    }
    match switch(work) {
        // No transaction is left that needs the dropped objects.
        Switch::Queued | Switch::NewIds => JobStage::Done,
        Switch::Online if next == JobStage::Done => next,
        // The job waits for the open transactions while it can still time out. This stage has the old
        // definition.
        Switch::Online | Switch::WhenIdle if work.stage == JobStage::Initial => JobStage::DeleteOnly,
        Switch::Online => next,
        Switch::WhenIdle => JobStage::Done,
    }
}

/// Returns the next stage that changes the definition or processes rows.
fn next_in_place(work: &JobWork) -> JobStage {
    let current = definition(work, work.stage);
    let mut later = IN_PLACE.iter().copied().filter(|stage| *stage > work.stage).peekable();
    while let Some(stage) = later.next() {
        let Some(after) = later.peek() else { break };
        let candidate = definition(work, stage);
        if has_work(work, stage) || candidate != current && candidate != definition(work, *after) {
            return stage;
        }
    }
    JobStage::Done
}

/// Returns the previous stage for a rollback.
pub fn previous(work: &JobWork) -> JobStage {
    if work.rebuild {
        return JobStage::Initial;
    }
    let current = definition(work, work.stage);
    let mut earlier = IN_PLACE.iter().rev().copied().filter(|stage| *stage < work.stage).peekable();
    while let Some(stage) = earlier.next() {
        let Some(before) = earlier.peek() else { break };
        let candidate = definition(work, stage);
        if candidate != current && candidate != definition(work, *before) {
            return stage;
        }
    }
    JobStage::Initial
}

/// Returns whether the job has passed its point of no return.
pub fn is_irrevocable(work: &JobWork) -> bool {
    work.is_logged || work.stage >= JobStage::Public
}

/// Returns whether the stage processes existing rows.
pub fn has_work(work: &JobWork, stage: JobStage) -> bool {
    match stage {
        JobStage::WriteOnly => !work.rebuild && added_indexes(work).next().is_some(),
        JobStage::Copying => work.rebuild && work.online,
        JobStage::Frozen => work.rebuild,
        JobStage::Validating => !added_keys(work).is_empty(),
        JobStage::Initial
        | JobStage::DeleteOnly
        | JobStage::Public
        | JobStage::DropDeleteOnly
        | JobStage::Done => false,
    }
}

/// Returns whether the target is published in this stage. Only a rebuild that release 0.5.0 has started can
/// be in the stage `Validating`, in which the target is not writable yet.
pub fn shows_target(work: &JobWork, stage: JobStage) -> bool {
    stage >= if work.rebuild { JobStage::Validating } else { JobStage::Public }
}

/// Returns the foreign keys that only the target has.
pub fn added_keys(work: &JobWork) -> Vec<ForeignKeyInfo> {
    work.target.foreign_keys.iter().filter(|key| !key.state.is_public()).cloned().collect()
}

/// Returns whether the job has yet to validate foreign keys, and the old columns and indexes suffice to find
/// a violation.
pub fn can_validate_early(work: &JobWork) -> bool {
    let keys = added_keys(work);
    !work.rebuild
        && work.settings.foreign_key_checks
        && work.stage < JobStage::Validating
        && work.old.columns == work.target.columns
        && !keys.is_empty()
        && keys.iter().all(|key| key.parent.to_lowercase() != work.old.name.to_lowercase())
}

/// Returns whether a stage also gives the parents of the added foreign keys a new version, and waits for
/// their users.
pub fn involves_parents(stage: JobStage) -> bool {
    stage > JobStage::Initial && stage <= JobStage::Validating
}

/// Returns the indexes that only the target has.
pub fn added_indexes(work: &JobWork) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.target, &work.old)
}

/// Returns the indexes that only the old table has.
pub fn dropped_indexes(work: &JobWork) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.old, &work.target)
}

fn missing_indexes<'a>(
    table: &'a TableInfo,
    from: &'a TableInfo,
) -> impl Iterator<Item = &'a Arc<IndexInfo>> {
    table.indexes.iter().filter(|index| from.indexes.iter().all(|other| other.id != index.id))
}

fn missing_columns<'a>(table: &'a TableInfo, from: &'a TableInfo) -> impl Iterator<Item = &'a ColumnInfo> {
    table.columns.iter().filter(|column| from.columns.iter().all(|other| other.id != column.id))
}

/// Returns the table definition that is published in a stage.
pub fn definition(work: &JobWork, stage: JobStage) -> TableInfo {
    use SchemaState::{DeleteOnly, WriteOnly};
    match stage {
        JobStage::Initial => TableInfo::clone(&work.old),
        JobStage::Copying | JobStage::Frozen => old_with_keys(work, DeleteOnly),
        JobStage::Validating if work.rebuild => TableInfo::clone(&work.target),
        JobStage::DeleteOnly => old_with_added(work, DeleteOnly, DeleteOnly),
        JobStage::WriteOnly => old_with_added(work, WriteOnly, DeleteOnly),
        JobStage::Validating => old_with_added(work, WriteOnly, WriteOnly),
        JobStage::Public => target_with_dropped(work, WriteOnly),
        JobStage::DropDeleteOnly => target_with_dropped(work, DeleteOnly),
        JobStage::Done => final_definition(&work.target),
    }
}

/// Returns the old definition plus the objects being added.
fn old_with_added(work: &JobWork, index_state: SchemaState, key_state: SchemaState) -> TableInfo {
    let mut table = old_with_keys(work, key_state);
    add_columns(&mut table, missing_columns(&work.target, &work.old));
    add_indexes(&mut table, added_indexes(work), index_state);
    table.next_column_id = work.target.next_column_id;
    table.next_index_id = work.target.next_index_id;
    table
}

/// Returns the old definition plus the foreign keys being added. They are not enforced in the delete-only
/// state, in which the job waits for the transactions that were open before it.
fn old_with_keys(work: &JobWork, state: SchemaState) -> TableInfo {
    let mut table = TableInfo::clone(&work.old);
    table.foreign_keys.extend(added_keys(work).into_iter().map(|key| ForeignKeyInfo { state, ..key }));
    table
}

/// Returns the target definition plus the objects being dropped.
fn target_with_dropped(work: &JobWork, state: SchemaState) -> TableInfo {
    let mut table = final_definition(&work.target);
    add_columns(&mut table, missing_columns(&work.old, &work.target));
    for column in table.columns.iter_mut().filter(|column| !column.state.is_public()) {
        if column.ty.not_null && column.origin_default == ColumnDefault::Null {
            // Rows inserted from now on need a value for readers that still see the column.
            column.origin_default = match &column.default {
                ColumnDefault::Value(value) => {
                    column.utc_origin_default = column.utc_default;
                    ColumnDefault::Value(value.clone())
                }
                _ => ColumnDefault::implicit(&column.ty),
            };
        }
    }
    add_indexes(&mut table, dropped_indexes(work), state);
    table
}

fn final_definition(target: &TableInfo) -> TableInfo {
    let mut table = target.clone();
    table.foreign_keys.iter_mut().for_each(|key| key.state = SchemaState::Public);
    table
}

/// Appends columns in the write-only state.
fn add_columns<'a>(table: &mut TableInfo, columns: impl Iterator<Item = &'a ColumnInfo>) {
    table
        .columns
        .extend(columns.map(|column| ColumnInfo { state: SchemaState::WriteOnly, ..column.clone() }));
}

fn add_indexes<'a>(
    table: &mut TableInfo,
    indexes: impl Iterator<Item = &'a Arc<IndexInfo>>,
    state: SchemaState,
) {
    for index in indexes {
        let mut index = IndexInfo { state, ..IndexInfo::clone(index) };
        for part in &mut index.columns {
            let offset = table.columns.iter().position(|column| column.id == part.column);
            part.offset =
                offset.unwrap_or_else(|| panic!("index {} has no column {}", index.name, part.column));
        }
        table.indexes.push(Arc::new(index));
    }
}
