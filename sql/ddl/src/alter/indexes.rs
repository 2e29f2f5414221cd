//! ALTER TABLE actions on indexes and foreign keys. Actions refer to indexes by their names before the
//! statement, so two indexes can swap names.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_parser::ast::{AlterAction, IndexColumn, IndexDef, IndexKeyPart, IndexOptions, KeyKind};
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnId, HandleKind, IndexColumnInfo, IndexInfo, TableInfo};

use super::AlteredTable;
use crate::definition::index;

/// Returns the current position of the index that had this name before the statement, unless it has been
/// dropped or renamed.
fn current_position(altered: &AlteredTable, name: &str) -> Option<usize> {
    let old = altered.old.index(name)?;
    altered.table.indexes.iter().position(|index| index.id == old.id && index.name == old.name)
}

/// Drops an index from the target definition.
///
/// # Errors
///
/// Returns `CantDropFieldOrKey` if the index does not exist.
pub fn remove_index(altered: &mut AlteredTable, name: &str) -> Result<()> {
    let Some(position) = current_position(altered, name) else {
        return if all_columns_dropped(altered, name) {
            Ok(())
        } else {
            Err(Error::CantDropFieldOrKey { name: name.into() })
        };
    };
    let dropped = altered.table.indexes.remove(position);
    if altered.old.is_clustered(&dropped) {
        altered.table.handle = HandleKind::Hidden;
        altered.require_rebuild(DdlAlgorithm::Inplace);
    }
    Ok(())
}

/// Defines again the indexes on a column that the statement drops and adds under the same name. MySQL matches
/// key parts by name, so they pass to the new column. This concerns ordinary indexes on columns only.
pub fn pass_to_added_columns(altered: &mut AlteredTable, actions: &[AlterAction]) {
    let old = Arc::clone(&altered.old);
    let mut defs = Vec::new();
    for index in &old.indexes {
        let drops_index = |action: &AlterAction| match action {
            AlterAction::DropIndex(name) => name.eq_ignore_ascii_case(&index.name),
            AlterAction::DropConstraint(name) => index.unique && name.eq_ignore_ascii_case(&index.name),
            AlterAction::DropPrimaryKey => index.primary,
            _ => false,
        };
        let has_expressions = index.columns.iter().any(|part| old.columns[part.offset].hidden);
        if !index.is_ordered() || has_expressions || actions.iter().any(drops_index) {
            continue;
        }
        let mut columns = Vec::new();
        let mut has_added = false;
        for part in &index.columns {
            let before = &old.columns[part.offset];
            let kept = altered.table.columns.iter().find(|column| column.id == before.id);
            let same_name = altered.table.column(&before.name).map(|(_, column)| column);
            let added = same_name.filter(|column| column.id.0 >= old.next_column_id.0);
            let Some(column) = kept.or(added) else { continue };
            has_added |= kept.is_none();
            // The part keeps its length, which is a prefix of an added string that is longer.
            let whole = before.ty.storage_bytes().unwrap_or(before.ty.flen);
            let length = part.prefix.or(kept.is_none().then_some(whole));
            let is_prefix =
                |length: &u32| column.ty.is_blob() || column.ty.is_string() && *length < column.ty.flen;
            let length = length.filter(is_prefix).map(u64::from);
            columns.push(IndexColumn {
                part: IndexKeyPart::Column { name: column.name.clone(), length },
                desc: part.desc.then_some(true),
            });
        }
        if !has_added {
            continue;
        }
        // What remains of an index on several columns may have been renamed or hidden.
        let position = altered.table.indexes.iter().position(|other| other.id == index.id);
        let index = position.map_or_else(|| Arc::clone(index), |at| altered.table.indexes.remove(at));
        let kind = match (index.primary, index.unique) {
            (true, _) => KeyKind::Primary,
            (false, true) => KeyKind::Unique,
            (false, false) => KeyKind::Plain,
        };
        let options = IndexOptions {
            using: index.using.clone(),
            comment: Some(index.comment.clone()),
            invisible: Some(index.invisible),
            generated: index.generated,
            ..IndexOptions::default()
        };
        defs.push(IndexDef { kind, name: (!index.primary).then(|| index.name.clone()), columns, options });
    }
    defs.append(&mut altered.added_indexes);
    altered.added_indexes = defs;
}

/// Requires `ALGORITHM=COPY`, as MySQL does, if the clustered index is dropped and no added index replaces
/// it.
pub fn check_clustered_index(altered: &mut AlteredTable) {
    let old = &altered.old;
    let new = &altered.table;
    let contains =
        |table: &TableInfo, index: &IndexInfo| table.indexes.iter().any(|other| other.id == index.id);
    let is_dropped = old.indexes.iter().any(|index| old.is_clustered(index) && !contains(new, index));
    let is_replaced = new.indexes.first().is_some_and(|index| {
        let is_not_null = index.columns.iter().all(|part| new.columns[part.offset].ty.not_null);
        index.unique && is_not_null && !contains(old, index)
    });
    if is_dropped && !is_replaced {
        altered.require_copy("Dropping a primary key is not allowed without also adding a new primary key");
    }
}

/// Returns whether the statement has dropped all columns of this index.
fn all_columns_dropped(altered: &AlteredTable, name: &str) -> bool {
    let is_dropped =
        |part: &IndexColumnInfo| altered.table.columns.iter().all(|column| column.id != part.column);
    altered.old.index(name).is_some_and(|index| index.columns.iter().all(is_dropped))
}

/// Drops a foreign key and returns whether it existed.
pub fn drop_foreign_key(altered: &mut AlteredTable, name: &str) -> bool {
    let keys = &mut altered.table.foreign_keys;
    let count_before = keys.len();
    keys.retain(|key| !key.name.eq_ignore_ascii_case(name));
    keys.len() < count_before
}

/// Applies `edit` to an index of the target definition.
///
/// # Errors
///
/// Returns `KeyDoesNotExist` if the index does not exist.
pub fn edit_index(altered: &mut AlteredTable, name: &str, edit: impl FnOnce(&mut IndexInfo)) -> Result<()> {
    let missing = || Error::KeyDoesNotExist { key: name.into(), table: altered.table.name.clone() };
    let position = current_position(altered, name).ok_or_else(missing)?;
    edit(Arc::make_mut(&mut altered.table.indexes[position]));
    Ok(())
}

/// Renames an index of the target definition.
///
/// # Errors
///
/// Returns `KeyDoesNotExist` if the index does not exist, or `WrongNameForIndex` if either name is PRIMARY.
pub fn rename_index(altered: &mut AlteredTable, old: &str, new: &str) -> Result<()> {
    // As in MySQL, renaming makes the implicit index of a foreign key explicit.
    edit_index(altered, old, |info| (info.name, info.generated) = (new.into(), false))?;
    if [old, new].iter().any(|name| name.eq_ignore_ascii_case(index::PRIMARY)) {
        Err(Error::WrongNameForIndex { key: index::PRIMARY.into() })
    } else {
        Ok(())
    }
}

/// Checks that index names are unique.
///
/// # Errors
///
/// Returns `DupKeyName` for a duplicate name.
pub fn check_index_names(table: &TableInfo) -> Result<()> {
    let mut names = HashSet::new();
    match table.indexes.iter().find(|index| !names.insert(index.name.to_lowercase())) {
        Some(index) => Err(Error::DupKeyName { key: index.name.clone() }),
        None => Ok(()),
    }
}

/// Drops implicit foreign key indexes that an explicit index can replace.
pub fn drop_superseded(table: &mut TableInfo) {
    let supersedes = |index: &Arc<IndexInfo>, columns: &[ColumnId]| {
        !index.generated && index.supports_foreign_key(columns)
    };
    let existing = table.indexes.clone();
    table.indexes.retain(|index| {
        let columns: Vec<_> = index.columns.iter().map(|part| part.column).collect();
        !index.generated || !existing.iter().any(|other| supersedes(other, &columns))
    });
}
