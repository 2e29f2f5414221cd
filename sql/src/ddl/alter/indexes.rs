//! ALTER TABLE's actions on indexes and foreign keys. They name indexes as they were before the statement: two can change their names at once.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_catalog::model::{ColumnId, HandleKind, IndexColumnInfo, IndexId, IndexInfo, TableInfo};
use rutile_error::{Error, Result};
use rutile_parser::ast::{IndexDef, IndexKind};

use super::Altered;
use crate::ddl::definition::index;

/// Where the index stands now that had this name before, unless the statement has dropped it or given it another one.
fn place_of(altered: &Altered, name: &str) -> Option<usize> {
    let old = altered.old.index(name)?;
    altered.table.indexes.iter().position(|index| index.id == old.id && index.name == old.name)
}

pub fn drop_one(altered: &mut Altered, name: &str) -> Result<()> {
    let Some(position) = place_of(altered, name) else {
        return match went_with_its_columns(altered, name) {
            true => Ok(()),
            false => Err(Error::CantDropFieldOrKey { name: name.into() }),
        };
    };
    let dropped = altered.table.indexes.remove(position);
    if altered.old.is_clustered(&dropped) {
        altered.table.handle = HandleKind::Hidden;
        altered.copy_because("Dropping a primary key is not allowed without also adding a new primary key");
    }
    Ok(())
}

/// Whether the statement has dropped all columns of this index.
fn went_with_its_columns(altered: &Altered, name: &str) -> bool {
    let is_gone =
        |part: &IndexColumnInfo| altered.table.columns.iter().all(|column| column.id != part.column);
    altered.old.index(name).is_some_and(|index| index.columns.iter().all(is_gone))
}

/// Whether there was one.
pub fn drop_foreign_key(altered: &mut Altered, name: &str) -> bool {
    let keys = &mut altered.table.foreign_keys;
    let known = keys.len();
    keys.retain(|key| !key.name.eq_ignore_ascii_case(name));
    keys.len() < known
}

pub fn edit_index(altered: &mut Altered, name: &str, edit: impl FnOnce(&mut IndexInfo)) -> Result<()> {
    let missing = || Error::KeyDoesNotExist { key: name.into(), table: altered.table.name.clone() };
    let position = place_of(altered, name).ok_or_else(missing)?;
    edit(Arc::make_mut(&mut altered.table.indexes[position]));
    Ok(())
}

pub fn rename_index(altered: &mut Altered, old: &str, new: &str) -> Result<()> {
    edit_index(altered, old, |info| info.name = new.into())?;
    match [old, new].iter().any(|name| name.eq_ignore_ascii_case(index::PRIMARY)) {
        true => Err(Error::WrongNameForIndex { key: index::PRIMARY.into() }),
        false => Ok(()),
    }
}

/// No two indexes may have one name in the end.
pub fn check_index_names(table: &TableInfo) -> Result<()> {
    let mut names = HashSet::new();
    match table.indexes.iter().find(|index| !names.insert(index.name.to_lowercase())) {
        Some(index) => Err(Error::DupKeyName { key: index.name.clone() }),
        None => Ok(()),
    }
}

/// An index that only a foreign key asked for goes where one that was asked for serves as well.
pub fn drop_superseded(table: &mut TableInfo) {
    let asked_for =
        |index: &Arc<IndexInfo>, columns: &[ColumnId]| !index.generated && index.serves_foreign_key(columns);
    let known = table.indexes.clone();
    table.indexes.retain(|index| {
        let columns: Vec<_> = index.columns.iter().map(|part| part.column).collect();
        !index.generated || !known.iter().any(|other| asked_for(other, &columns))
    });
}

/// Adds an index to a table's description.
pub fn push_index(table: &mut TableInfo, def: &IndexDef) -> Result<IndexId> {
    if table.indexes.len() >= index::KEYS_MAX {
        return Err(Error::TooManyKeys { max: index::KEYS_MAX });
    }
    if def.kind == IndexKind::Primary && table.primary().is_some() {
        return Err(Error::MultiplePrimaryKey);
    }
    let id = table.next_index_id;
    let taken = |name: &str| table.indexes.iter().any(|index| index.name.eq_ignore_ascii_case(name));
    let built = index::build(def, id, &table.columns, taken)?;
    if built.primary {
        for part in &built.columns {
            table.columns[part.offset].ty.not_null = true;
        }
    }
    table.next_index_id = IndexId(id.0 + 1);
    table.indexes.push(Arc::new(built));
    index::sort(&mut table.indexes, &table.columns);
    Ok(id)
}
