//! From one definition of a table to another, after F1 (VLDB '13): a definition for each stage of the way, so that servers at
//! neighbouring stages do each other no harm.
//!
//! Nothing here reads or writes anything: any server finds the same way from a job's record.

use std::sync::Arc;

use rutile_catalog::model::job::{Stage, Work};
use rutile_catalog::model::{ColumnDefault, ColumnInfo, IndexInfo, SchemaState, TableInfo};

/// The stages of a change that leaves rows where they are.
const IN_PLACE: [Stage; 7] = [
    Stage::Begun,
    Stage::DeleteOnly,
    Stage::WriteOnly,
    Stage::Judged,
    Stage::Public,
    Stage::Leaving,
    Stage::Done,
];
/// The stages of a change that stores rows anew.
const ANEW: [Stage; 5] = [Stage::Begun, Stage::Copying, Stage::Frozen, Stage::Judged, Stage::Done];

fn stages(work: &Work) -> &'static [Stage] {
    if work.anew { &ANEW } else { &IN_PLACE }
}

/// The stage after the present one: the first that changes something, or has something to do with the table's rows.
pub fn next(work: &Work) -> Stage {
    let now = definition(work, work.stage);
    let mut later = stages(work).iter().copied().filter(|stage| *stage > work.stage).peekable();
    while let Some(stage) = later.next() {
        let Some(after) = later.peek() else { break };
        let there = definition(work, stage);
        // Nobody may write to the new rows while a server still reads the old ones.
        let swaps = work.anew && stage == Stage::Judged;
        if swaps || has_work(work, stage) || there != now && there != definition(work, *after) {
            return stage;
        }
    }
    Stage::Done
}

/// The stage before the present one, on the way back.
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

/// Whether there is no way back: dropped indexes have lost entries, or clients may have used what was added.
pub fn is_irrevocable(work: &Work) -> bool {
    work.stage >= Stage::Public && back(work) != Stage::Begun
}

/// Whether rows are looked at in this stage.
pub fn has_work(work: &Work, stage: Stage) -> bool {
    match stage {
        Stage::WriteOnly => !work.anew && added_indexes(work).next().is_some(),
        Stage::Copying => work.anew && work.in_use,
        Stage::Frozen => work.anew,
        Stage::Judged => work.target.foreign_keys.iter().any(|key| !key.state.is_public()),
        Stage::Begun | Stage::DeleteOnly | Stage::Public | Stage::Leaving | Stage::Done => false,
    }
}

/// Whether statements see the target in this stage.
pub fn shows_target(work: &Work, stage: Stage) -> bool {
    stage >= if work.anew { Stage::Judged } else { Stage::Public }
}

/// The indexes that the target has and the old table has not.
pub fn added_indexes(work: &Work) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.target, &work.old)
}

/// The indexes that the old table has and the target has not.
pub fn dropped_indexes(work: &Work) -> impl Iterator<Item = &Arc<IndexInfo>> {
    missing_indexes(&work.old, &work.target)
}

fn missing_indexes<'a>(of: &'a TableInfo, from: &'a TableInfo) -> impl Iterator<Item = &'a Arc<IndexInfo>> {
    of.indexes.iter().filter(|index| from.indexes.iter().all(|other| other.id != index.id))
}

fn missing_columns<'a>(of: &'a TableInfo, from: &'a TableInfo) -> impl Iterator<Item = &'a ColumnInfo> {
    of.columns.iter().filter(|column| from.columns.iter().all(|other| other.id != column.id))
}

/// The table as everybody knows it in a stage.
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

/// The old table, and what is being added.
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

/// The target, and what is being dropped.
fn after(work: &Work, state: SchemaState) -> TableInfo {
    let mut table = done(&work.target);
    add_columns(&mut table, missing_columns(&work.old, &work.target));
    for column in table.columns.iter_mut().filter(|column| !column.state.is_public()) {
        if column.ty.not_null && column.origin_default == ColumnDefault::Null {
            // What is inserted from now on, for those who still read it.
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

/// Columns behind the others, which are written and cannot be named.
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
