//! Foreign keys: a row's parents, and the rows that refer to it.
//!
//! A new row locks its parents' keys, shared, in one request for all rows of a chunk: a parent that many name is no place where they queue, and
//! nobody deletes it meanwhile. Whoever deletes a parent's key or changes it has it locked alone, and looks for children
//! afterwards, at a timestamp after the lock: so one of the two always sees the other, also in optimistic transactions, whose prewrite is the
//! lock.

use std::sync::Arc;

use bytes::Bytes;
use rutile_client::KeyRange;
use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::Target;
use rutile_expr::types::{Datum, FieldType};
use rutile_expr::{EvalContext, OnBadValue};

use super::index::{encode_value, handle_of_values, index_prefix, unique_key};
use super::row::{row_key, row_prefix};
use crate::model::timestamp::to_storage;
use crate::model::{
    ColumnId, ForeignKeyInfo, HandleKind, IndexInfo, InfoSchema, ReferenceAction, Referrer, TableInfo,
};
use rutile_error::{Error, Result};

/// A foreign key, seen from the child.
pub struct ParentKey<'a> {
    pub key: &'a ForeignKeyInfo,
    child: &'a TableInfo,
    offsets: Vec<usize>,
    parent: Option<(&'a TableInfo, &'a IndexInfo)>,
}

/// What a row refers to.
pub enum Parent {
    /// Nothing, as a column is NULL.
    None,
    /// What cannot be there.
    Missing,
    /// The row, or the entry of a unique key, under this key.
    Key(Bytes),
}

impl<'a> ParentKey<'a> {
    pub fn new(child: &'a TableInfo, key: &'a ForeignKeyInfo, schema: &'a InfoSchema) -> ParentKey<'a> {
        let parent = schema.permanent(&key.parent_database, &key.parent).and_then(|parent| {
            let ids: Option<Vec<ColumnId>> =
                key.parent_columns.iter().map(|name| id_of(parent, name)).collect();
            Some((&**parent, &**parent.unique_key_of(&ids?)?))
        });
        ParentKey { key, child, offsets: offsets_of(child, &key.columns), parent }
    }

    /// Whether two versions of a row refer to the same.
    pub fn is_same(&self, old: &[Datum], new: &[Datum]) -> bool {
        self.offsets.iter().all(|offset| old[*offset] == new[*offset])
    }

    /// What a row refers to.
    pub fn of(&self, eval: &EvalContext, row: &[Datum]) -> Result<Parent> {
        if self.offsets.iter().any(|offset| row[*offset].is_null()) {
            return Ok(Parent::None);
        }
        let Some((parent, index)) = self.parent else { return Ok(Parent::Missing) };
        let mut values = Vec::with_capacity(self.offsets.len());
        for (offset, part) in self.offsets.iter().zip(&index.columns) {
            let (own, theirs) = (&self.child.columns[*offset].ty, &parent.columns[part.offset].ty);
            let Some(value) = converted(eval, &row[*offset], own, theirs) else { return Ok(Parent::Missing) };
            values.push(to_storage(eval, &value, theirs));
        }
        let key = match parent.is_clustered(index) {
            true => handle_of_values(parent, &values)?.map(|handle| row_key(parent.id, &handle)),
            false => unique_key(parent, index, &values)?,
        };
        Ok(key.map_or(Parent::Missing, Parent::Key))
    }
}

/// A foreign key, seen from the parent.
pub struct ChildKey<'a> {
    pub referrer: &'a Referrer,
    /// Of the child, by which its rows are found; `None` for rows by their own keys.
    pub index: &'a IndexInfo,
    parent: &'a TableInfo,
    /// In the parent, and in the child.
    offsets: Vec<(usize, usize)>,
}

/// A row of a parent that was changed or deleted.
pub struct Gone {
    pub old: Vec<Datum>,
    /// What it is now, or what has taken its place.
    pub new: Option<Vec<Datum>>,
    pub deleted: bool,
}

impl<'a> ChildKey<'a> {
    pub fn new(parent: &'a TableInfo, referrer: &'a Referrer) -> Result<ChildKey<'a>> {
        let (child, key) = (&referrer.table, referrer.foreign_key());
        let theirs = key.parent_columns.iter().filter_map(|name| parent.column_offset(name));
        let offsets = theirs.zip(offsets_of(child, &key.columns)).collect();
        // A transaction sees indexes that are newer than itself as unreadable; the oldest has served since the key was made.
        let serves = child.indexes.iter().filter(|index| index.begins_with(&key.columns));
        let index = serves.min_by_key(|index| (!index.state.is_public(), index.id));
        let index = index.ok_or_else(|| Error::internal(format!("{} has no index", name_of(referrer))))?;
        Ok(ChildKey { referrer, index, parent, offsets })
    }

    /// What becomes of children of this row; `None` if it keeps its key.
    pub fn action(&self, gone: &Gone) -> Option<ReferenceAction> {
        let kept =
            |new: &Vec<Datum>| self.offsets.iter().all(|(theirs, _)| gone.old[*theirs] == new[*theirs]);
        if gone.new.as_ref().is_some_and(kept) {
            return None;
        }
        let key = self.referrer.foreign_key();
        let action = if gone.deleted { key.on_delete } else { key.on_update };
        // A table's own rows do not follow changes of its keys.
        let is_own = !gone.deleted && self.referrer.table.id == self.parent.id;
        Some(if is_own { ReferenceAction::Restrict } else { action })
    }

    /// Where the entries, or rows, of a parent's children are; `None` where it can have none.
    pub fn range(&self, eval: &EvalContext, parent: &[Datum]) -> Result<Option<KeyRange>> {
        let child = &*self.referrer.table;
        let mut values = Vec::with_capacity(self.offsets.len());
        for (theirs, own) in &self.offsets {
            let (from, to) = (&self.parent.columns[*theirs].ty, &child.columns[*own].ty);
            match converted(eval, &parent[*theirs], from, to) {
                None | Some(Datum::Null) => return Ok(None),
                Some(value) => values.push(to_storage(eval, &value, to)),
            }
        }
        self.range_of_values(&values).map(Some)
    }

    fn range_of_values(&self, values: &[Datum]) -> Result<KeyRange> {
        let child = &*self.referrer.table;
        let clustered = child.is_clustered(self.index);
        if clustered && matches!(child.handle, HandleKind::Int { .. }) {
            let handle = handle_of_values(child, values)?;
            let handle = handle.ok_or_else(|| Error::internal("a key of a child is no integer"))?;
            return Ok(KeyRange::prefix(&row_key(child.id, &handle)));
        }
        let mut prefix = if clustered { row_prefix(child.id) } else { index_prefix(child, self.index) };
        for (part, value) in self.index.columns.iter().zip(values) {
            encode_value(&mut prefix, value, &child.columns[part.offset].ty, part)?;
        }
        Ok(KeyRange::prefix(&prefix))
    }

    /// Whether a row of the child, as it is now, is still among those of a range.
    pub fn refers(&self, eval: &EvalContext, row: &[Datum], range: &KeyRange) -> Result<bool> {
        let child = &self.referrer.table;
        let stored = |(_, own): &(usize, usize)| to_storage(eval, &row[*own], &child.columns[*own].ty);
        let values: Vec<Datum> = self.offsets.iter().map(stored).collect();
        Ok(!values.iter().any(Datum::is_null) && self.range_of_values(&values)? == *range)
    }

    /// A child's row after SET NULL, or CASCADE to what its parent has become.
    pub fn changed(&self, eval: &EvalContext, row: &[Datum], parent: Option<&Vec<Datum>>) -> Vec<Datum> {
        let mut row = row.to_vec();
        for (theirs, own) in &self.offsets {
            let (from, to) = (&self.parent.columns[*theirs].ty, &self.referrer.table.columns[*own].ty);
            row[*own] =
                parent.and_then(|parent| converted(eval, &parent[*theirs], from, to)).unwrap_or_default();
        }
        row
    }
}

fn id_of(table: &TableInfo, column: &str) -> Option<ColumnId> {
    table.column_offset(column).map(|offset| table.columns[offset].id)
}

fn offsets_of(table: &TableInfo, columns: &[ColumnId]) -> Vec<usize> {
    columns.iter().filter_map(|id| table.columns.iter().position(|column| column.id == *id)).collect()
}

/// A value in a column of another type; `None` if that cannot have it.
fn converted(eval: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Option<Datum> {
    let same = from.tp == to.tp && from.decimals == to.decimals && from.elems == to.elems;
    if same || from.is_string() || value.is_null() {
        return Some(value.clone());
    }
    let eval = EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() };
    let assign = |value: Datum, from: &FieldType, to: &FieldType| {
        assignment::assign(&eval, value, from, &Target { column: "", row: 1, field_type: to }).ok()
    };
    let there = assign(value.clone(), from, to)?;
    (assign(there.clone(), to, from)? == *value).then_some(there)
}

/// `` `db`.`child`, CONSTRAINT `name` ``
pub fn name_of(referrer: &Referrer) -> String {
    constraint(&referrer.database.name, &referrer.table, referrer.foreign_key())
}

fn constraint(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> String {
    format!("`{database}`.`{}`, CONSTRAINT `{}`", child.name, key.name)
}

/// The constraint as errors spell it: names are not escaped.
pub fn clause(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> String {
    let quoted = |name: &str| format!("`{name}`");
    format!("{} {}", constraint(database, child, key), definition(database, child, key, true, quoted))
}

/// ``FOREIGN KEY (`a`) REFERENCES `p` (`id`) ON DELETE CASCADE``. Errors do not tell what refuses anyway.
pub fn definition(
    database: &str,
    child: &TableInfo,
    key: &ForeignKeyInfo,
    in_error: bool,
    quoted: impl Fn(&str) -> String,
) -> String {
    let own = offsets_of(child, &key.columns).into_iter().map(|offset| quoted(&child.columns[offset].name));
    let own = own.collect::<Vec<_>>().join(", ");
    let theirs = key.parent_columns.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
    let elsewhere = !key.parent_database.eq_ignore_ascii_case(database);
    let parent_database =
        if elsewhere { format!("{}.", quoted(&key.parent_database)) } else { String::new() };
    let parent = quoted(&key.parent);
    let mut text = format!("FOREIGN KEY ({own}) REFERENCES {parent_database}{parent} ({theirs})");
    for (event, action) in [("DELETE", key.on_delete), ("UPDATE", key.on_update)] {
        let silent =
            action == ReferenceAction::NoAction || (in_error && action == ReferenceAction::SetDefault);
        if !silent {
            text.push_str(&format!(" ON {event} {}", action.name()));
        }
    }
    text
}

/// A row's parent is not there.
pub fn no_parent(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> Error {
    Error::NoReferencedRow { key: clause(database, child, key) }
}

/// Children of a row are still there.
pub fn has_children(referrer: &Referrer) -> Error {
    let (database, child) = (&referrer.database, &referrer.table);
    Error::ParentRowIsReferenced { key: clause(&database.name, child, referrer.foreign_key()) }
}

/// The database of a table, as messages name it.
pub fn database_of(schema: &InfoSchema, table: &TableInfo) -> Arc<str> {
    schema.table_by_id(table.id).map_or_else(|| "".into(), |(database, _)| database.name.as_str().into())
}
