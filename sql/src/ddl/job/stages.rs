//! The stages of an online schema change, following F1 (Rae et al., VLDB 2013). Each stage has a table
//! definition that is compatible with those of its adjacent stages.
//!
//! All functions are pure, so every server derives the same stages from a job record.

use std::sync::Arc;

use rutile_catalog::model::job::{Stage, Work};
use rutile_catalog::model::{ColumnDefault, ColumnInfo, IndexInfo, SchemaState, TableInfo};

/// The stages of an in-place change.
const IN_PLACE: [Stage; 7] = [
    Stage::Begun,
    Stage::DeleteOnly,
    Stage::WriteOnly,
    Stage::Judged,
    Stage::Public,
    Stage::Leaving,
    Stage::Done,
];
/// The stages of a table rebuild.
const ANEW: [Stage; 5] = [Stage::Begun, Stage::Copying, Stage::Frozen, Stage::Judged, Stage::Done];

fn stages(work: &Work) -> &'static [Stage] {
    if work.anew { &ANEW } else { &IN_PLACE }
}

/// Returns the next stage that changes the definition or processes rows.
pub fn next(work: &Work) -> Stage {
    let now = definition(work, work.stage);
    let mut later = stages(work).iter().copied().filter(|stage| *stage > work.stage).peekable();
    while let Some(stage) = later.next() {
        let Some(after) = later.peek() else { break };
        let there = definition(work, stage);
        // The new table must not be written while any server still reads the old one.
        let swaps = work.anew && stage == Stage::Judged;
        if swaps || has_work(work, stage) || there != now && there != definition(work, *after) {
            return stage;
        }
    }
    Stage::Done
}

/// Returns the previous stage for a rollback.
pub fn back(work: &Work) -> Stage {
    if work.anew {
        return Stage::Begun;
    }
    let now = definition(work, work.stage);
    let mut earlier = IN_PLACE.iter().rev().copied().filter(|stage| *stage < work.stage).peekable();
    while let Some(stage) = earlier.next() {
        let Some(before) = earlier.peek() else { break };
        let there = definition(work, stage);
        if there != now && there != definition(work, *before) {
            return stage;
        }
    }
    Stage::Begun
}

/// Returns whether the job can no longer be rolled back, because dropped indexes have lost entries or clients
/// may have used what was added.
pub fn is_irrevocable(work: &Work) -> bool {
    work.stage >= Stage::Public && back(work) != Stage::Begun
}

/// Returns whether the stage processes existing rows.
pub fn has_work(work: &Work, stage: Stage) -> bool {
    match stage {
        Stage::WriteOnly => !work.anew && added_indexes(work).next().is_some(),
        Stage::Copying => work.anew && work.in_use,
        Stage::Frozen => work.anew,
        Stage::Judged => work.target.foreign_keys.iter().any(|key| !key.state.is_public()),
        Stage::Begun | Stage::DeleteOnly | Stage::Public | Stage::Leaving | Stage::Done => false,
    }
}

/// Returns whether statements see the target definition in this stage.
pub fn shows_target(work: &Work, stage: Stage) -> bool {
    stage >= if work.anew { Stage::Judged } else { Stage::Public }
}

/// Returns the indexes that only the target has.
pub fn added_indexes(work: &Work) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.target, &work.old)
}

/// Returns the indexes that only the old table has.
pub fn dropped_indexes(work: &Work) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.old, &work.target)
}

fn missing_indexes<'a>(of: &'a TableInfo, from: &'a TableInfo) -> impl Iterator<Item = &'a Arc<IndexInfo>> {
    of.indexes.iter().filter(|index| from.indexes.iter().all(|other| other.id != index.id))
}

fn missing_columns<'a>(of: &'a TableInfo, from: &'a TableInfo) -> impl Iterator<Item = &'a ColumnInfo> {
    of.columns.iter().filter(|column| from.columns.iter().all(|other| other.id != column.id))
}

/// Returns the table definition that is published in a stage.
pub fn definition(work: &Work, stage: Stage) -> TableInfo {
    use SchemaState::{DeleteOnly, WriteOnly};
    match stage {
        Stage::Begun | Stage::Copying | Stage::Frozen => TableInfo::clone(&work.old),
        Stage::Judged if work.anew => TableInfo::clone(&work.target),
        Stage::DeleteOnly => before(work, DeleteOnly, false),
        Stage::WriteOnly => before(work, WriteOnly, false),
        Stage::Judged => before(work, WriteOnly, true),
        Stage::Public => after(work, WriteOnly),
        Stage::Leaving => after(work, DeleteOnly),
        Stage::Done => done(&work.target),
    }
}

/// Returns the old definition plus the objects being added.
fn before(work: &Work, state: SchemaState, heeds_keys: bool) -> TableInfo {
    let mut table = TableInfo::clone(&work.old);
    add_columns(&mut table, missing_columns(&work.target, &work.old));
    add_indexes(&mut table, added_indexes(work), state);
    if heeds_keys {
        let added = work.target.foreign_keys.iter().filter(|key| !key.state.is_public());
        table.foreign_keys.extend(added.cloned());
    }
    table.next_column_id = work.target.next_column_id;
    table.next_index_id = work.target.next_index_id;
    table
}

/// Returns the target definition plus the objects being dropped.
fn after(work: &Work, state: SchemaState) -> TableInfo {
    let mut table = done(&work.target);
    add_columns(&mut table, missing_columns(&work.old, &work.target));
    for column in table.columns.iter_mut().filter(|column| !column.state.is_public()) {
        if column.ty.not_null && column.origin_default == ColumnDefault::Null {
            // Rows inserted from now on need a value for readers that still see the column.
            column.origin_default = match &column.default {
                ColumnDefault::Value(value) => ColumnDefault::Value(value.clone()),
                _ => ColumnDefault::implicit(&column.ty),
            };
        }
    }
    add_indexes(&mut table, dropped_indexes(work), state);
    table
}

fn done(target: &TableInfo) -> TableInfo {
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
