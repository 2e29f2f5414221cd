//! Foreign key checks: finds the parent of a child row and the children of a parent row.
//!
//! A foreign key normally refers to a primary or unique key. With `restrict_fk_on_non_standard_key` off, it
//! may refer to the leading columns of any index, including those of the primary key that InnoDB appends to
//! it. As in InnoDB, a child then needs any one matching parent, and a change to a parent affects the
//! children as though no other parent had the same values.

use std::sync::Arc;

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::AssignTarget;
use rutile_expr::{EvalContext, OnBadValue};
use rutile_parser::ast::ReferentialAction;
use rutile_proto::key::KeyRange;
use rutile_types::{Datum, FieldType, MysqlType};

use super::index::{encode_value, handle_of_values, index_prefix, unique_key};
use super::index_kind::handle_of_entry;
use super::row::{decode_row, handle_of_row_key, row_key, row_prefix};
use crate::model::{
    ColumnId, ForeignKeyInfo, HandleKind, IndexColumnInfo, IndexInfo, InfoSchema, Referrer, TableInfo,
};

/// A foreign key, seen from the child.
pub struct ParentKey<'a> {
    pub key: &'a ForeignKeyInfo,
    child: &'a TableInfo,
    offsets: Vec<usize>,
    parent: Option<Referenced<'a>>,
}

/// The parent's side of a foreign key.
struct Referenced<'a> {
    table: &'a TableInfo,
    /// The offsets of the referenced columns.
    offsets: Vec<usize>,
    /// The index in which parents are looked up.
    index: &'a IndexInfo,
    /// Whether the index has only some of the referenced columns, so that rows must be compared.
    is_partial: bool,
}

impl<'a> Referenced<'a> {
    fn new(table: &'a TableInfo, key: &ForeignKeyInfo) -> Option<Referenced<'a>> {
        let columns = key.referenced_columns(table)?;
        let offsets = column_offsets(table, &columns);
        let index = table.referenced_key(&columns).filter(|index| index.state.is_writable())?;
        if index.starts_with(&columns) {
            return Some(Referenced { table, offsets, index, is_partial: false });
        }
        // A unique key among the columns leaves a single row to compare.
        let unique = table.indexes.iter().find(|index| {
            let covered = index.leading_columns().filter(|offset| offsets.contains(offset));
            index.unique && index.state.is_public() && covered.count() == index.columns.len()
        });
        Some(Referenced { table, offsets, index: unique.unwrap_or(index), is_partial: true })
    }

    /// Returns whether a parent row has these values in the referenced columns.
    fn has_values(&self, row: &[Datum], values: &[Datum]) -> Result<bool> {
        let mut found = Vec::new();
        let mut wanted = Vec::new();
        for (&offset, value) in self.offsets.iter().zip(values) {
            let column = &self.table.columns[offset];
            let part = IndexColumnInfo { column: column.id, offset, prefix: None, desc: false, multi: false };
            encode_value(&mut found, &row[offset], &column.ty, &part)?;
            encode_value(&mut wanted, value, &column.ty, &part)?;
        }
        Ok(found == wanted)
    }
}

/// The parent that a child row references.
#[derive(PartialEq, Eq)]
pub enum Parent {
    /// No parent is required because a foreign key column is NULL.
    None,
    /// The parent cannot exist.
    Missing,
    /// The key of the parent row or of its unique index entry.
    Key(Bytes),
    /// The range of the possible parents in a key that is not unique on the referenced columns.
    Range(KeyRange),
    /// The range of the possible parents in a key that lacks some referenced columns. See
    /// [`ParentKey::candidate_key`].
    Candidates(KeyRange),
}

impl<'a> ParentKey<'a> {
    /// Resolves the parent table and its referenced index in `schema`.
    pub fn new(child: &'a TableInfo, key: &'a ForeignKeyInfo, schema: &'a InfoSchema) -> ParentKey<'a> {
        let parent = schema
            .permanent(&key.parent_database, &key.parent)
            .and_then(|parent| Referenced::new(parent, key));
        ParentKey { key, child, offsets: column_offsets(child, &key.columns), parent }
    }

    /// Returns whether two versions of a row reference the same parent.
    pub fn has_same_parent(&self, old: &[Datum], new: &[Datum]) -> bool {
        self.offsets.iter().all(|offset| old[*offset] == new[*offset])
    }

    /// Returns the parent that a row references.
    ///
    /// # Errors
    ///
    /// Fails if the parent key cannot be encoded.
    pub fn parent_of(&self, eval: &EvalContext, row: &[Datum]) -> Result<Parent> {
        if self.offsets.iter().any(|offset| row[*offset].is_null()) {
            return Ok(Parent::None);
        }
        let Some((parent, values)) = self.parent_values(eval, row) else { return Ok(Parent::Missing) };
        if !parent.is_partial {
            return parent_with_values(parent.table, parent.index, &values);
        }
        let value_of = |part: &IndexColumnInfo| {
            parent.offsets.iter().position(|offset| *offset == part.offset).map(|at| values[at].clone())
        };
        let indexed: Vec<Datum> = parent.index.columns.iter().map_while(value_of).collect();
        prefix_range(parent.table, parent.index, &indexed).map(Parent::Candidates)
    }

    /// Returns the values that a row references, in the parent's types, or `None` if no parent can have them.
    fn parent_values(&self, eval: &EvalContext, row: &[Datum]) -> Option<(&Referenced<'a>, Vec<Datum>)> {
        let parent = self.parent.as_ref()?;
        let mut values = Vec::with_capacity(self.offsets.len());
        for (&offset, &referenced) in self.offsets.iter().zip(&parent.offsets) {
            let from = &self.child.columns[offset].ty;
            let to = &parent.table.columns[referenced].ty;
            values.push(convert_lossless(eval, &row[offset], from, to)?);
        }
        Some((parent, values))
    }

    /// Returns the key of the row that a pair of [`Parent::Candidates`] belongs to. [`ParentKey::is_parent`]
    /// tests that row.
    ///
    /// # Errors
    ///
    /// Fails if the pair is malformed.
    pub fn candidate_key(&self, key: &[u8], value: &[u8]) -> Result<Bytes> {
        let parent = self.parent.as_ref().ok_or_else(|| Error::internal("a missing table has a row"))?;
        let handle = if parent.table.is_clustered(parent.index) {
            handle_of_row_key(parent.table, key)?
        } else {
            handle_of_entry(parent.table, parent.index, key, value)?
        };
        Ok(row_key(parent.table.id, &handle))
    }

    /// Returns whether `row` references the stored row with this key and value.
    ///
    /// # Errors
    ///
    /// Fails if the stored row is malformed.
    pub fn is_parent(&self, eval: &EvalContext, row: &[Datum], key: &[u8], value: &[u8]) -> Result<bool> {
        let Some((parent, values)) = self.parent_values(eval, row) else { return Ok(false) };
        let stored = decode_row(eval, parent.table, &handle_of_row_key(parent.table, key)?, value)?;
        parent.has_values(&stored, &values)
    }

    /// Returns whether a row references itself.
    ///
    /// # Errors
    ///
    /// Fails if the parent key cannot be encoded.
    pub fn is_own_parent(&self, eval: &EvalContext, row: &[Datum]) -> Result<bool> {
        if self.parent.as_ref().is_none_or(|parent| parent.table.id != self.child.id) {
            return Ok(false);
        }
        match self.parent_values(eval, row) {
            Some((parent, values)) if !values.iter().any(Datum::is_null) => parent.has_values(row, &values),
            _ => Ok(false),
        }
    }
}

/// Returns the key or range of the rows that have these values in the leading columns of `index`.
fn parent_with_values(parent: &TableInfo, index: &IndexInfo, values: &[Datum]) -> Result<Parent> {
    if !index.unique || values.len() < index.columns.len() {
        return prefix_range(parent, index, values).map(Parent::Range);
    }
    let key = if parent.is_clustered(index) {
        handle_of_values(parent, values)?.map(|handle| row_key(parent.id, &handle))
    } else {
        unique_key(parent, index, values)?
    };
    Ok(key.map_or(Parent::Missing, Parent::Key))
}

/// Returns the range of the entries (or rows) that have these values in the leading columns of `index`.
fn prefix_range(table: &TableInfo, index: &IndexInfo, values: &[Datum]) -> Result<KeyRange> {
    let clustered = table.is_clustered(index);
    if clustered && matches!(table.handle, HandleKind::Int { .. }) {
        let handle = handle_of_values(table, values)?;
        let handle = handle
            .ok_or_else(|| Error::internal("foreign key value of an integer handle is not an integer"))?;
        return Ok(KeyRange::prefix(&row_key(table.id, &handle)));
    }
    let mut prefix = if clustered { row_prefix(table.id) } else { index_prefix(table, index) };
    for (part, value) in index.columns.iter().zip(values) {
        encode_value(&mut prefix, value, &table.columns[part.offset].ty, part)?;
    }
    Ok(KeyRange::prefix(&prefix))
}

/// A foreign key, seen from the parent.
pub struct ChildKey<'a> {
    pub referrer: &'a Referrer,
    /// The child table's index used to find child rows. It may be the clustered primary key.
    pub index: &'a IndexInfo,
    parent: &'a TableInfo,
    /// Column offsets as (parent, child) pairs.
    offsets: Vec<(usize, usize)>,
}

/// An update or deletion of a parent row.
#[derive(Clone)]
pub struct ParentChange {
    pub old: Vec<Datum>,
    /// The updated row, or `None` if the row was deleted.
    pub new: Option<Vec<Datum>>,
}

impl ParentChange {
    pub fn is_delete(&self) -> bool {
        self.new.is_none()
    }
}

impl<'a> ChildKey<'a> {
    /// Selects the child index that supports the foreign key.
    ///
    /// # Errors
    ///
    /// Returns an internal error if the child table has no index on the foreign key columns.
    pub fn new(parent: &'a TableInfo, referrer: &'a Referrer) -> Result<ChildKey<'a>> {
        let child = &referrer.table;
        let key = referrer.foreign_key();
        let parent_offsets = key.parent_columns.iter().filter_map(|name| parent.column_offset(name));
        let offsets = parent_offsets.zip(column_offsets(child, &key.columns)).collect();
        // A delete-only index lacks the entries of new children, so it must never be read.
        let candidates =
            child.indexes.iter().filter(|index| index.starts_with(&key.columns) && index.state.is_writable());
        let index = candidates.min_by_key(|index| (index.state.distance_from_public(), index.id));
        let index =
            index.ok_or_else(|| Error::internal(format!("{} has no index", constraint_name(referrer))))?;
        Ok(ChildKey { referrer, index, parent, offsets })
    }

    /// Returns whether the foreign key refers to the parent's clustered primary key.
    pub fn refers_to_row_key(&self) -> bool {
        let referenced = self.offsets.iter().map(|(parent_offset, _)| *parent_offset);
        self.parent.primary().is_some_and(|primary| {
            self.parent.is_clustered(primary) && primary.columns.iter().map(|part| part.offset).eq(referenced)
        })
    }

    /// Returns whether two versions of a parent row have the same referenced key.
    pub fn has_same_key(&self, old: &[Datum], new: &[Datum]) -> bool {
        self.offsets.iter().all(|(parent_offset, _)| old[*parent_offset] == new[*parent_offset])
    }

    /// Returns the referential action for the children of this row, or `None` if the referenced key is
    /// unchanged.
    pub fn action(&self, change: &ParentChange) -> Option<ReferentialAction> {
        if change.new.as_ref().is_some_and(|new| self.has_same_key(&change.old, new)) {
            return None;
        }
        let key = self.referrer.foreign_key();
        let action = if change.is_delete() { key.on_delete } else { key.on_update };
        // Updates do not cascade within a self-referencing table.
        let is_self_update = !change.is_delete() && self.referrer.table.id == self.parent.id;
        // A key that is still being added may be rolled back, so it must not change any row.
        let is_restricted = is_self_update || key.state.is_transitional();
        Some(if is_restricted { ReferentialAction::Restrict } else { action })
    }

    /// Returns the key range of the index entries (or rows) of a parent's children, or `None` if it cannot
    /// have children.
    ///
    /// # Errors
    ///
    /// Fails if the key prefix cannot be encoded.
    pub fn range(&self, eval: &EvalContext, parent: &[Datum]) -> Result<Option<KeyRange>> {
        let child = &*self.referrer.table;
        let mut values = Vec::with_capacity(self.offsets.len());
        for (parent_offset, child_offset) in &self.offsets {
            let from = &self.parent.columns[*parent_offset].ty;
            let to = &child.columns[*child_offset].ty;
            match convert_lossless(eval, &parent[*parent_offset], from, to) {
                None | Some(Datum::Null) => return Ok(None),
                Some(value) => values.push(value),
            }
        }
        prefix_range(child, self.index, &values).map(Some)
    }

    /// Returns whether the current version of a child row still falls within `range`.
    ///
    /// # Errors
    ///
    /// Fails if the row's foreign key values cannot be encoded.
    pub fn refers(&self, row: &[Datum], range: &KeyRange) -> Result<bool> {
        let values: Vec<Datum> =
            self.offsets.iter().map(|(_, child_offset)| row[*child_offset].clone()).collect();
        Ok(!values.iter().any(Datum::is_null)
            && prefix_range(&self.referrer.table, self.index, &values)? == *range)
    }

    /// Returns the child row after SET NULL (`parent` is `None`) or after CASCADE to the parent's new values.
    ///
    /// # Errors
    ///
    /// Returns `ParentRowIsReferenced` (1451), in any SQL mode, if a child column cannot hold its new value.
    pub fn updated_child(
        &self,
        eval: &EvalContext,
        row: &[Datum],
        parent: Option<&Vec<Datum>>,
    ) -> Result<Vec<Datum>> {
        let mut row = row.to_vec();
        for (parent_offset, child_offset) in &self.offsets {
            let from = &self.parent.columns[*parent_offset].ty;
            let to = &self.referrer.table.columns[*child_offset].ty;
            let value = match parent {
                Some(parent) => convert_lossless(eval, &parent[*parent_offset], from, to),
                None => Some(Datum::Null),
            };
            let value = value.and_then(|value| fit_column(eval, value, to));
            row[*child_offset] = value.ok_or_else(|| referenced_parent_error(self.referrer))?;
        }
        Ok(row)
    }
}

/// Returns a value as a column of type `ty` stores it, or `None` if it violates NOT NULL or would be
/// truncated or padded. CHAR columns drop trailing spaces.
fn fit_column(eval: &EvalContext, value: Datum, ty: &FieldType) -> Option<Datum> {
    if value.is_null() {
        return (!ty.not_null).then_some(value);
    }
    if !ty.is_string() {
        return Some(value);
    }
    let eval = EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() };
    let target = AssignTarget { column: "", row: 1, field_type: ty };
    let stored = assignment::assign(&eval, value.clone(), ty, &target).ok()?;
    (stored == value || ty.tp == MysqlType::Char && !ty.is_binary_string()).then_some(stored)
}

fn column_offsets(table: &TableInfo, columns: &[ColumnId]) -> Vec<usize> {
    columns.iter().filter_map(|id| table.columns.iter().position(|column| column.id == *id)).collect()
}

/// Converts a value to another column type. Returns `None` if the conversion is lossy.
fn convert_lossless(eval: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Option<Datum> {
    let same = from.tp == to.tp && from.decimals == to.decimals && from.elems == to.elems;
    if same || from.is_string() || value.is_null() {
        return Some(value.clone());
    }
    let eval = EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() };
    let assign = |value: Datum, from: &FieldType, to: &FieldType| {
        assignment::assign(&eval, value, from, &AssignTarget { column: "", row: 1, field_type: to }).ok()
    };
    let converted = assign(value.clone(), from, to)?;
    (assign(converted.clone(), to, from)? == *value).then_some(converted)
}

/// Formats the constraint name as `` `db`.`child`, CONSTRAINT `name` ``.
pub fn constraint_name(referrer: &Referrer) -> String {
    constraint(&referrer.database.name, &referrer.table, referrer.foreign_key())
}

fn constraint(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> String {
    format!("`{database}`.`{}`, CONSTRAINT `{}`", child.name, key.name)
}

/// Formats the constraint for error messages. Names are not escaped.
pub fn clause(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> String {
    let quoted = |name: &str| format!("`{name}`");
    format!("{} {}", constraint(database, child, key), definition(database, child, key, true, quoted))
}

/// Formats the definition, for example ``FOREIGN KEY (`a`) REFERENCES `p` (`id`) ON DELETE CASCADE``. NO
/// ACTION is always omitted; error messages also omit SET DEFAULT.
pub fn definition(
    database: &str,
    child: &TableInfo,
    key: &ForeignKeyInfo,
    in_error: bool,
    quoted: impl Fn(&str) -> String,
) -> String {
    let child_columns =
        column_offsets(child, &key.columns).into_iter().map(|offset| quoted(&child.columns[offset].name));
    let child_columns = child_columns.collect::<Vec<_>>().join(", ");
    let parent_columns = key.parent_columns.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
    let is_cross_database = key.parent_database != database;
    let parent_database =
        if is_cross_database { format!("{}.", quoted(&key.parent_database)) } else { String::new() };
    let parent = quoted(&key.parent);
    let mut text =
        format!("FOREIGN KEY ({child_columns}) REFERENCES {parent_database}{parent} ({parent_columns})");
    for (event, action) in [("DELETE", key.on_delete), ("UPDATE", key.on_update)] {
        let omitted =
            action == ReferentialAction::NoAction || (in_error && action == ReferentialAction::SetDefault);
        if !omitted {
            text.push_str(&format!(" ON {event} {}", action.name()));
        }
    }
    text
}

/// Returns the error for a child row whose parent does not exist (1452).
pub fn missing_parent_error(database: &str, child: &TableInfo, key: &ForeignKeyInfo) -> Error {
    Error::NoReferencedRow { key: clause(database, child, key) }
}

/// Returns the error for a parent row that is still referenced (1451).
pub fn referenced_parent_error(referrer: &Referrer) -> Error {
    let database = &referrer.database;
    let child = &referrer.table;
    Error::ParentRowIsReferenced { key: clause(&database.name, child, referrer.foreign_key()) }
}

/// Returns the name of a table's database for error messages.
pub fn database_name(schema: &InfoSchema, table: &TableInfo) -> Arc<str> {
    schema.table_by_id(table.id).map_or_else(|| "".into(), |(database, _)| database.name.as_str().into())
}
