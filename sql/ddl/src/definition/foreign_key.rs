//! Foreign keys in CREATE, ALTER, RENAME and DROP TABLE. The checks that writes perform are in
//! `rutile_schema::table::foreign_key`.

use std::sync::Arc;

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_expr::Warnings;
use rutile_parser::ast::{
    IndexColumn, IndexDef, IndexKeyPart, IndexOptions, KeyKind, Reference, ReferentialAction,
};
use rutile_parser::{IDENT_LENGTH_MAX, NameCase, ast};
use rutile_schema::model::{
    CatalogChange, ColumnId, ColumnInfo, DatabaseId, ForeignKeyInfo, IndexInfo, InfoSchema, NameHash,
    SchemaState, TableId, TableInfo, TableKey, collated_name,
};
use rutile_schema::table::foreign_key::constraint_name;
use rutile_types::FieldType;

use super::index;

/// A foreign key as declared on a column or as a table constraint.
#[derive(Clone)]
pub struct ForeignKeyDef {
    name: Option<String>,
    index: Option<String>,
    columns: Vec<String>,
    reference: Reference,
}

impl ForeignKeyDef {
    /// Creates the definition for `column … REFERENCES …`.
    pub fn from_column_reference(column: &str, reference: &Reference) -> ForeignKeyDef {
        ForeignKeyDef {
            name: None,
            index: None,
            columns: vec![column.to_owned()],
            reference: reference.clone(),
        }
    }

    /// Creates the definition for `[CONSTRAINT name] FOREIGN KEY [index] (columns) REFERENCES …`.
    ///
    /// # Errors
    ///
    /// Fails if a key part is an expression.
    pub fn from_constraint(
        name: Option<&String>,
        index: Option<&String>,
        columns: &[IndexColumn],
        reference: &Reference,
    ) -> Result<ForeignKeyDef> {
        let columns = names(columns)?;
        Ok(ForeignKeyDef {
            name: name.cloned(),
            index: index.cloned(),
            columns,
            reference: reference.clone(),
        })
    }

    /// Returns the foreign keys declared in a column definition.
    pub fn from_column_def(def: &ast::ColumnDef) -> impl Iterator<Item = ForeignKeyDef> {
        def.options.iter().filter_map(|option| match option {
            ast::ColumnOption::References(reference) => {
                Some(ForeignKeyDef::from_column_reference(&def.name, reference))
            }
            _ => None,
        })
    }

    /// Qualifies the parent of a key that is added while its table is renamed `from` one database and name
    /// `to` another. As in MySQL, the default is the new database, and the new name means the table itself.
    pub fn qualify_for_rename(&mut self, from: (&str, &str), to: (&str, &str), case: NameCase) {
        let parent = &mut self.reference.table;
        let written = (parent.schema.as_deref().unwrap_or(to.0), parent.name.as_str());
        let (database, name) = if case.same_table(written, to) { from } else { written };
        *parent = ast::ObjectName { schema: Some(database.to_owned()), name: name.to_owned() };
    }
}

fn names(columns: &[IndexColumn]) -> Result<Vec<String>> {
    let name = |column: &IndexColumn| match &column.part {
        IndexKeyPart::Column { name, .. } => Ok(name.clone()),
        IndexKeyPart::Expr { .. } => Err(Error::not_supported("an expression in a foreign key")),
    };
    columns.iter().map(name).collect()
}

/// The context in which a table's foreign keys are resolved and validated.
#[derive(Clone, Copy)]
pub struct ForeignKeyContext<'a> {
    pub schema: &'a InfoSchema,
    pub database: &'a str,
    /// `foreign_key_checks`
    pub checks: bool,
    /// `restrict_fk_on_non_standard_key`
    pub needs_unique_key: bool,
    /// Receives the warnings about new keys.
    pub warnings: Option<&'a Warnings>,
}

impl<'a> ForeignKeyContext<'a> {
    /// Creates the context for a table in `database`.
    pub fn new(
        schema: &'a InfoSchema,
        database: &'a str,
        ctx: &'a StatementContext,
    ) -> ForeignKeyContext<'a> {
        let restriction = ctx.environment.variable(None, "restrict_fk_on_non_standard_key");
        ForeignKeyContext {
            schema,
            database,
            checks: ctx.settings.foreign_key_checks,
            needs_unique_key: !restriction.is_ok_and(|(value, _)| value.as_i64() == Some(0)),
            warnings: Some(&ctx.eval.warnings),
        }
    }

    fn names_table(&self, table: &TableInfo, database: &str, name: &str) -> bool {
        self.schema.name_case().same_table((self.database, &table.name), (database, name))
    }

    /// Returns the name of a database as it is spelled in its definition, if it exists.
    fn database_name(&self, name: &str) -> String {
        self.schema.database(name).map_or(name, |entry| entry.info.name.as_str()).to_owned()
    }
}

/// Adds foreign keys in `state` and their implicit indexes. The indexes come first, because a key may refer
/// to that of another.
///
/// # Errors
///
/// Fails if an index is invalid, a name is taken, a column or a parent is missing, or a key is incompatible
/// with either table.
pub fn add(
    definitions: &[ForeignKeyDef],
    table: &mut TableInfo,
    state: SchemaState,
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    for (count, definition) in definitions.iter().enumerate() {
        checkpoint(count);
        update_implicit_indexes(definition, table)?;
    }
    for definition in definitions {
        if let Some(key) = build(definition, table, context)? {
            push(table, ForeignKeyInfo { state, ..key });
        }
    }
    Ok(())
}

/// Builds a foreign key. Returns `None` if the table's engine does not support foreign keys.
fn build(
    def: &ForeignKeyDef,
    table: &TableInfo,
    context: ForeignKeyContext<'_>,
) -> Result<Option<ForeignKeyInfo>> {
    checkpoint(table.foreign_keys.len());
    let name = match &def.name {
        Some(name) => name.clone(),
        None => generated_name(table),
    };
    let siblings = table.foreign_keys.iter().map(|key| key.name.as_str());
    check_name_unique(&name, siblings, table.id, context)?;
    let mut columns: Vec<ColumnId> = Vec::with_capacity(def.columns.len());
    for column in &def.columns {
        let offset = table.column_offset(column);
        let offset = offset.ok_or_else(|| Error::KeyColumnMissing { column: column.clone() })?;
        columns.push(table.columns[offset].id);
    }
    if !table.supports_foreign_keys() {
        return Ok(None);
    }
    check_name_length(&name)?;
    let reference = &def.reference;
    let parent_database =
        context.database_name(reference.table.schema.as_deref().unwrap_or(context.database));
    let parent_name = reference.table.name.clone();
    let parent = if context.names_table(table, &parent_database, &parent_name) {
        Some(table)
    } else {
        let candidate = context.schema.table(&parent_database, &parent_name);
        candidate.filter(|parent| parent.view.is_none()).map(|parent| &**parent)
    };
    if table.partitioning.is_some() || parent.is_some_and(|parent| parent.partitioning.is_some()) {
        return Err(super::partition::no_foreign_keys());
    }
    if parent.is_some_and(|parent| parent.ttl.is_some()) {
        return Err(Error::TtlOnParentTable);
    }
    let mut parent_columns = names(&reference.columns)?;
    parent_columns.iter().try_for_each(|name| super::column::check_name(name))?;
    if let Some(parent) = parent
        && parent_columns.is_empty()
    {
        let primary = parent.primary().into_iter().flat_map(|primary| &primary.columns);
        parent_columns = primary.map(|part| parent.columns[part.offset].name.clone()).collect();
    }
    if parent.is_none() && context.checks && !parent_columns.is_empty() {
        return Err(Error::CannotOpenParent { table: parent_name });
    }
    if parent_columns.len() != columns.len() {
        let key = def.name.clone().unwrap_or_else(|| "foreign key without name".to_owned());
        return Err(Error::IncorrectForeignKey { key });
    }
    let mut key = ForeignKeyInfo {
        name,
        columns,
        parent_database,
        parent: parent_name,
        parent_columns,
        on_delete: reference.on_delete.unwrap_or_default(),
        on_update: reference.on_update.unwrap_or_default(),
        state: SchemaState::Public,
    };
    check_nullable(table, &key)?;
    check_generated(table, &key)?;
    if !table.indexes.iter().any(|index| index.supports_foreign_key(&key.columns)) {
        return Err(Error::NoReferencingIndex { name: key.name, table: table.name.clone() });
    }
    if let Some(parent) = parent {
        check_parent(table, &key, parent, context)?;
        if !has_unique_key(&key, parent) {
            warn_non_standard(&key, context);
        }
        normalize_parent_names(&mut key, parent);
    }
    Ok(Some(key))
}

/// Returns whether the referenced columns are a unique key of the parent.
fn has_unique_key(key: &ForeignKeyInfo, parent: &TableInfo) -> bool {
    key.referenced_columns(parent).is_some_and(|columns| has_index(parent, &columns, true))
}

/// Returns whether a foreign key can refer to these columns.
fn has_index(parent: &TableInfo, columns: &[ColumnId], needs_unique_key: bool) -> bool {
    if needs_unique_key {
        parent.unique_key_on(columns).is_some()
    } else {
        parent.referenced_key(columns).is_some()
    }
}

/// Warns that a key refers to columns that are not unique. ALTER TABLE may build a key more than once.
fn warn_non_standard(key: &ForeignKeyInfo, context: ForeignKeyContext<'_>) {
    let warning = Error::NonStandardReferencedKey { name: key.name.clone() };
    let message = warning.to_string();
    if let Some(warnings) = context.warnings
        && warnings.list().iter().all(|earlier| earlier.message != message)
    {
        warnings.push(WarningLevel::Warning, warning.code(), message);
    }
}

/// Normalizes the key's parent names to the spelling in the parent's definition.
fn normalize_parent_names(key: &mut ForeignKeyInfo, parent: &TableInfo) {
    key.parent.clone_from(&parent.name);
    for name in &mut key.parent_columns {
        if let Some(offset) = parent.column_offset(name) {
            name.clone_from(&parent.columns[offset].name);
        }
    }
}

/// Checks that a table involved in foreign keys keeps an engine that supports them.
///
/// # Errors
///
/// Returns error 3776 otherwise.
pub fn check_engine(old: &TableInfo, new: &TableInfo, context: ForeignKeyContext<'_>) -> Result<()> {
    let has_keys = !old.foreign_keys.is_empty() || !context.schema.referrers(old.id).is_empty();
    if new.supports_foreign_keys() || !has_keys {
        return Ok(());
    }
    Err(Error::FkCannotChangeEngine)
}

/// Returns whether a change renames a column that a remaining foreign key has or refers to.
pub fn renames_column(old: &TableInfo, new: &TableInfo, schema: &InfoSchema) -> bool {
    let is_renamed = |id: &ColumnId| {
        let columns = find_column(old, *id).zip(find_column(new, *id));
        columns.is_some_and(|(before, after)| before.name.to_lowercase() != after.name.to_lowercase())
    };
    let kept = || new.foreign_keys.iter().filter(|key| key.state.is_public());
    let referrers = schema.referrers(old.id).iter();
    let mut referrers =
        referrers.filter(|child| child.table.id != old.id || kept().any(|key| key == child.foreign_key()));
    kept().any(|key| key.columns.iter().any(is_renamed))
        || referrers.any(|child| {
            child.foreign_key().referenced_columns(old).is_some_and(|ids| ids.iter().any(is_renamed))
        })
}

/// Generates a constraint name such as `t_ibfk_3`.
fn generated_name(table: &TableInfo) -> String {
    let number = |key: &ForeignKeyInfo| number_of_generated(&table.name, &key.name);
    let last = table.foreign_keys.iter().filter_map(number).max().unwrap_or(0);
    format!("{}_ibfk_{}", table.name, last + 1)
}

fn number_of_generated(table: &str, key: &str) -> Option<u64> {
    let (prefix, number) = key.rsplit_once("_ibfk_")?;
    prefix.eq_ignore_ascii_case(table).then(|| number.parse().ok()).flatten()
}

/// Returns the name that a key has once its table is renamed.
fn name_after_rename(key: &str, old: &str, new: &str) -> String {
    match number_of_generated(old, key).filter(|_| old != new) {
        Some(number) => format!("{new}_ibfk_{number}"),
        None => key.to_owned(),
    }
}

/// Checks the length of a name that may have been generated.
fn check_name_length(name: &str) -> Result<()> {
    if name.chars().count() > IDENT_LENGTH_MAX {
        Err(Error::TooLongIdent { name: name.to_owned() })
    } else {
        Ok(())
    }
}

/// Checks that the name of a key of `table` is unique within the database. `siblings` are the table's other
/// keys.
fn check_name_unique<'n>(
    name: &str,
    mut siblings: impl Iterator<Item = &'n str>,
    table: TableId,
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    let database = context.schema.database(context.database).map(|entry| entry.info.id);
    let tables =
        context.schema.tables_with(TableKey::ForeignKeyName(NameHash::of_collated(context.database, name)));
    let others = tables.filter(|(info, other)| Some(info.id) == database && other.id != table);
    let mut other_keys = others.flat_map(|(_, other)| &other.foreign_keys);
    let collated = collated_name(name);
    let is_same = |other: &str| collated_name(other) == collated;
    if other_keys.any(|key| is_same(&key.name)) || siblings.any(is_same) {
        Err(Error::DupForeignKeyName { name: name.to_owned() })
    } else {
        Ok(())
    }
}

/// Checks that the columns of a SET NULL action are nullable.
fn check_nullable(table: &TableInfo, key: &ForeignKeyInfo) -> Result<()> {
    if ![key.on_delete, key.on_update].contains(&ReferentialAction::SetNull) {
        return Ok(());
    }
    match table.columns.iter().find(|column| column.ty.not_null && key.columns.contains(&column.id)) {
        Some(column) => {
            Err(Error::ForeignKeyNeedsNull { column: column.name.clone(), name: key.name.clone() })
        }
        None => Ok(()),
    }
}

/// Checks that the key and its referential actions do not conflict with generated columns.
fn check_generated(table: &TableInfo, key: &ForeignKeyInfo) -> Result<()> {
    use ReferentialAction::{Cascade, SetNull};
    for column in table.columns.iter().filter(|column| key.columns.contains(&column.id)) {
        let clause = match (key.on_delete, key.on_update) {
            _ if column.generated.is_none() => continue,
            (SetNull, _) => "ON DELETE SET NULL",
            (_, SetNull) => "ON UPDATE SET NULL",
            (_, Cascade) => "ON UPDATE CASCADE",
            _ if column.is_virtual() => {
                let name = key.name.clone();
                let column = column.name.clone();
                return Err(Error::ForeignKeyUsesVirtual { name, column });
            }
            _ => continue,
        };
        return Err(Error::WrongFkOptionForGeneratedColumn { clause: clause.to_owned() });
    }
    if [key.on_delete, key.on_update].iter().any(|action| matches!(action, Cascade | SetNull)) {
        for column in table.columns.iter().filter(|column| !column.is_virtual()) {
            let names = super::generated::references(column)?;
            let offsets = names.iter().filter_map(|name| table.column_offset(name));
            if offsets.into_iter().any(|offset| key.columns.contains(&table.columns[offset].id)) {
                return Err(Error::CannotAddForeignKey);
            }
        }
    }
    Ok(())
}

/// Checks that the parent has the referenced columns, with compatible types and an index on them.
fn check_parent(
    table: &TableInfo,
    key: &ForeignKeyInfo,
    parent: &TableInfo,
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    let mut referenced = Vec::with_capacity(key.columns.len());
    for (child_id, name) in key.columns.iter().zip(&key.parent_columns) {
        let Some(offset) = parent.column_offset(name) else {
            let column = name.clone();
            let name = key.name.clone();
            let table = parent.name.clone();
            return Err(Error::NoReferencedColumn { column, name, table });
        };
        let parent_column = &parent.columns[offset];
        if parent_column.is_virtual() {
            let name = key.name.clone();
            let column = parent_column.name.clone();
            return Err(Error::ForeignKeyUsesVirtual { name, column });
        }
        if let Some(child) = find_column(table, *child_id)
            && !(is_compatible(&child.ty, &parent_column.ty, context.checks)
                && has_same_collation(&child.ty, &parent_column.ty))
        {
            return Err(incompatible(key, child, parent_column));
        }
        referenced.push(parent_column.id);
    }
    if has_index(parent, &referenced, context.needs_unique_key) {
        return Ok(());
    }
    let name = key.name.clone();
    let table = parent.name.clone();
    Err(if context.needs_unique_key {
        Error::NoReferencedKey { name, table }
    } else {
        Error::NoReferencedIndex { name, table }
    })
}

fn find_column(table: &TableInfo, id: ColumnId) -> Option<&ColumnInfo> {
    table.columns.iter().find(|column| column.id == id)
}

fn incompatible(key: &ForeignKeyInfo, child: &ColumnInfo, parent: &ColumnInfo) -> Error {
    let column = child.name.clone();
    let referenced = parent.name.clone();
    Error::IncompatibleReference { column, referenced, name: key.name.clone() }
}

/// Returns whether a column may refer to another. Without `checks`, related tables can be converted to
/// another character set one at a time, and a dump may have ENUM or SET columns of different sizes, which
/// earlier releases accepted.
fn is_compatible(child: &FieldType, parent: &FieldType, checks: bool) -> bool {
    if child.is_string() && parent.is_string() {
        return child.collation == parent.collation
            || !(checks || child.is_binary_string() || parent.is_binary_string());
    }
    child.tp == parent.tp
        && (child.unsigned == parent.unsigned || !child.is_integer())
        && (child.storage_bytes() == parent.storage_bytes() || child.elems.is_none() || !checks)
}

fn has_same_collation(child: &FieldType, parent: &FieldType) -> bool {
    !child.is_string() || child.collation == parent.collation
}

/// Returns the implicit index of a key, named after the constraint, the given index name, or its first
/// column.
fn index_for(def: &ForeignKeyDef, table: &TableInfo) -> IndexDef {
    let column = |name: &String| IndexColumn {
        part: IndexKeyPart::Column { name: name.clone(), length: None },
        desc: None,
    };
    let requested = def.name.clone().or_else(|| def.index.clone());
    IndexDef {
        kind: KeyKind::Plain,
        name: requested.filter(|name| table.index(name).is_none()),
        columns: def.columns.iter().map(column).collect(),
        options: IndexOptions { generated: true, ..IndexOptions::default() },
    }
}

/// Adds an implicit index for a key, unless an existing index supports it. As in MySQL, the new index
/// replaces the implicit indexes on a prefix of its columns.
fn update_implicit_indexes(def: &ForeignKeyDef, table: &mut TableInfo) -> Result<()> {
    let offsets: Vec<usize> = def.columns.iter().filter_map(|name| table.column_offset(name)).collect();
    let columns: Vec<ColumnId> = offsets.iter().map(|offset| table.columns[*offset].id).collect();
    if !table.indexes.iter().any(|index| index.supports_foreign_key(&columns)) {
        let is_prefix = |index: &IndexInfo| {
            index.columns.iter().map(|part| &part.offset).eq(offsets.iter().take(index.columns.len()))
        };
        table.indexes.retain(|index| !index.generated || !is_prefix(index));
        let index = index_for(def, table);
        crate::definition::index::push_index(table, &index)?;
    }
    rename_implicit_index(def, &offsets, table);
    Ok(())
}

/// Names the implicit index on the columns of a new key after that key, even if it was created for an earlier
/// one. MySQL drops such an index and creates another, so migrations refer to it by the new name.
fn rename_implicit_index(def: &ForeignKeyDef, offsets: &[usize], table: &mut TableInfo) {
    let is_implicit =
        |index: &Arc<IndexInfo>| index.generated && index.columns.iter().map(|part| &part.offset).eq(offsets);
    let Some(position) = table.indexes.iter().position(is_implicit) else { return };
    let mut implicit = table.indexes.remove(position);
    let in_use = |name: &str| table.index(name).is_some();
    let requested = def.name.as_deref().or(def.index.as_deref());
    Arc::make_mut(&mut implicit).name = requested
        .and_then(|name| index::checked_name(name, in_use).ok())
        .unwrap_or_else(|| index::generated_name(&table.columns[offsets[0]].name, in_use));
    table.indexes.push(implicit);
    index::sort(&mut table.indexes, &table.columns);
}

/// Adds a foreign key to a table definition.
fn push(table: &mut TableInfo, key: ForeignKeyInfo) {
    table.foreign_keys.push(key);
    table.foreign_keys.sort_by_key(|key| key.name.to_lowercase());
}

/// Returns the parent tables of these keys, excluding `table` itself.
pub fn parents(keys: &[ForeignKeyInfo], table: TableId, schema: &InfoSchema) -> Vec<TableId> {
    let parent =
        |key: &ForeignKeyInfo| schema.table(&key.parent_database, &key.parent).map(|parent| parent.id);
    let mut parents: Vec<TableId> =
        keys.iter().filter_map(parent).filter(|parent| *parent != table).collect();
    parents.sort_unstable();
    parents.dedup();
    parents
}

/// Bumps the version of these tables. Writers that use an older version do not know about the new child and
/// must be waited for.
pub fn bump_versions(tables: &[TableId], schema: &InfoSchema) -> Vec<CatalogChange> {
    let existing = tables.iter().filter_map(|table| schema.table_by_id(*table));
    existing.map(|(database, table)| CatalogChange::PutTable(database.id, Arc::clone(table))).collect()
}

/// Returns the changes that add a table to the context's database and make it known to its parents and
/// children.
///
/// # Errors
///
/// Fails as [`check`] does.
pub fn for_new_table(
    mut table: TableInfo,
    database: DatabaseId,
    context: ForeignKeyContext<'_>,
) -> Result<Vec<CatalogChange>> {
    check(None, &table, context.database, context)?;
    let mut changes = propagate(None, &mut table, context.database, context)?;
    changes.extend(bump_versions(&parents(&table.foreign_keys, table.id, context.schema), context.schema));
    changes.push(CatalogChange::PutTable(database, Arc::new(table)));
    Ok(changes)
}

/// Validates a new, changed or renamed table against its own foreign keys and those that reference it. `old`
/// is `None` when the table is created; `to` is its new database.
///
/// # Errors
///
/// Fails if the change removes or alters a column or index that a foreign key needs, if a key's new name is
/// invalid, or if the table does not suit a key that already refers to its new name.
pub fn check(
    old: Option<&TableInfo>,
    new: &TableInfo,
    to: &str,
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    let schema = context.schema;
    let id = old.map_or(new.id, |old| old.id);
    if let Some(old) = old {
        check_child_keys(old, new)?;
        check_renamed_keys(old, new, to, context)?;
        // The other keys are new, and have been checked against the new definition.
        for key in new.foreign_keys.iter().filter(|key| key.state.is_public()) {
            if context.names_table(old, &key.parent_database, &key.parent) {
                check_kept_key(key, [old, new], [old, new], context)?;
            } else if let Some(parent) = schema.permanent(&key.parent_database, &key.parent) {
                check_kept_key(key, [old, new], [&**parent; 2], context)?;
            }
        }
        for referrer in schema.referrers(id).iter().filter(|referrer| referrer.table.id != id) {
            check_kept_key(referrer.foreign_key(), [&*referrer.table; 2], [old, new], context)?;
        }
    }
    if new.view.is_some() || new.id.is_temporary() || schema.permanent(to, &new.name).is_some() {
        return Ok(());
    }
    // The table becomes the parent of the keys that have referred to a missing table.
    for orphan in schema.referrers_by_name(to, &new.name).iter().filter(|orphan| orphan.table.id != id) {
        // Earlier releases accepted such a parent, so their dumps may have one.
        if new.partitioning.is_some() && (context.checks || old.is_some()) {
            return Err(super::partition::no_foreign_keys());
        }
        check_parent(&orphan.table, orphan.foreign_key(), new, context)?;
    }
    for key in &new.foreign_keys {
        if schema.name_case().same_table((&key.parent_database, &key.parent), (to, &new.name)) {
            check_parent(new, key, new, context)?;
        }
    }
    Ok(())
}

/// Checks an existing key against the old and new definitions of its child and parent. A rule that the key
/// has already broken does not prevent the change.
fn check_kept_key(
    key: &ForeignKeyInfo,
    [old_child, new_child]: [&TableInfo; 2],
    [old_parent, new_parent]: [&TableInfo; 2],
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    rename_columns(&mut key.clone(), old_parent, new_parent, &old_child.name)?;
    let Some(referenced) = key.referenced_columns(old_parent) else { return Ok(()) };
    for (child, parent) in key.columns.iter().zip(&referenced) {
        let before = find_column(old_child, *child).zip(find_column(old_parent, *parent));
        let after = find_column(new_child, *child).zip(find_column(new_parent, *parent));
        let Some((before, after)) = before.zip(after) else { continue };
        let is_broken = |checks| {
            is_compatible(&before.0.ty, &before.1.ty, checks)
                && !is_compatible(&after.0.ty, &after.1.ty, checks)
        };
        if is_broken(false) || is_broken(context.checks) {
            return Err(incompatible(key, after.0, after.1));
        }
    }
    let loses_index =
        |unique| has_index(old_parent, &referenced, unique) && !has_index(new_parent, &referenced, unique);
    if loses_index(false) || loses_index(context.needs_unique_key) {
        Err(needed_index(old_parent, new_parent))
    } else {
        Ok(())
    }
}

/// Checks the names of the keys that a rename changes, or moves to the database `to`.
fn check_renamed_keys(
    old: &TableInfo,
    new: &TableInfo,
    to: &str,
    context: ForeignKeyContext<'_>,
) -> Result<()> {
    let moves = !context.schema.name_case().same_database(context.database, to);
    let names: Vec<String> =
        new.foreign_keys.iter().map(|key| name_after_rename(&key.name, &old.name, &new.name)).collect();
    for (at, (key, name)) in new.foreign_keys.iter().zip(&names).enumerate() {
        if *name != key.name {
            check_name_length(name)?;
        }
        if *name != key.name || moves {
            let siblings = names[..at].iter().chain(&names[at + 1..]).map(String::as_str);
            check_name_unique(name, siblings, old.id, ForeignKeyContext { database: to, ..context })?;
        }
    }
    Ok(())
}

/// Propagates the new names of a table and its columns to its own foreign keys, and returns the changes that
/// update them in child tables. The arguments are those of [`check`].
///
/// # Errors
///
/// Fails if a column that a child refers to has been dropped.
pub fn propagate(
    old: Option<&TableInfo>,
    new: &mut TableInfo,
    to: &str,
    context: ForeignKeyContext<'_>,
) -> Result<Vec<CatalogChange>> {
    if let Some(old) = old {
        rename_constraints(old, new, to, context);
    }
    let referrers: Vec<_> = match old {
        Some(old) => context.schema.referrers(old.id).to_vec(),
        None => context.schema.referrers_by_name(to, &new.name),
    };
    let mut changed: Vec<(Arc<rutile_schema::model::DatabaseInfo>, TableInfo)> = Vec::new();
    let table_id = old.map_or(new.id, |old| old.id);
    for referrer in referrers.iter().filter(|referrer| referrer.table.id != table_id) {
        let position = match changed.iter().position(|(_, table)| table.id == referrer.table.id) {
            Some(position) => position,
            None => {
                changed.push((Arc::clone(&referrer.database), TableInfo::clone(&referrer.table)));
                changed.len() - 1
            }
        };
        let key = &mut changed[position].1.foreign_keys[referrer.key];
        if let Some(old) = old {
            rename_columns(key, old, new, &referrer.table.name)?;
        }
        key.parent_database = context.database_name(to);
        key.parent.clone_from(&new.name);
    }
    let is_new = |(_, table): &(_, TableInfo)| {
        context.schema.table_by_id(table.id).is_none_or(|(_, current)| **current != *table)
    };
    let changed = changed.into_iter().filter(is_new);
    Ok(changed.map(|(database, table)| CatalogChange::PutTable(database.id, Arc::new(table))).collect())
}

/// Returns the error for dropping an index that a foreign key needs.
fn needed_index(old: &TableInfo, new: &TableInfo) -> Error {
    let dropped = old.indexes.iter().find(|index| new.indexes.iter().all(|other| other.id != index.id));
    Error::IndexNeededByForeignKey { index: dropped.map(|index| index.name.clone()).unwrap_or_default() }
}

/// Checks that the table's own foreign keys still have their columns and an index.
fn check_child_keys(old: &TableInfo, new: &TableInfo) -> Result<()> {
    for key in &new.foreign_keys {
        let exists = |id: &ColumnId| new.columns.iter().any(|column| column.id == *id);
        if let Some(dropped) = key.columns.iter().find(|id| !exists(id)) {
            let column = old.columns.iter().find(|column| column.id == *dropped);
            let column = column.map(|column| column.name.clone()).unwrap_or_default();
            return Err(Error::ForeignKeyNeedsColumn { column, name: key.name.clone() });
        }
        check_nullable(new, key)?;
        check_generated(new, key)?;
        if !new.indexes.iter().any(|index| index.supports_foreign_key(&key.columns)) {
            return Err(needed_index(old, new));
        }
    }
    Ok(())
}

/// Updates self-referencing keys, and constraint names generated from the table name.
fn rename_constraints(old: &TableInfo, new: &mut TableInfo, to: &str, context: ForeignKeyContext<'_>) {
    let columns = new.columns.clone();
    let name = new.name.clone();
    for check in &mut new.checks {
        if let Some(number) = check.name.strip_prefix(&format!("{}_chk_", old.name)) {
            check.name = format!("{name}_chk_{number}");
        }
    }
    new.checks.sort_by_key(|check| check.name.to_lowercase());
    for key in &mut new.foreign_keys {
        key.name = name_after_rename(&key.name, &old.name, &name);
        if context.names_table(old, &key.parent_database, &key.parent) {
            key.parent_database = context.database_name(to);
            key.parent.clone_from(&name);
            // A key that is being added has the new names already.
            if !key.state.is_public() {
                continue;
            }
            for column in &mut key.parent_columns {
                let id = old.column_offset(column).map(|offset| old.columns[offset].id);
                if let Some(renamed) = columns.iter().find(|column| Some(column.id) == id) {
                    column.clone_from(&renamed.name);
                }
            }
        }
    }
}

/// Checks that the definition of another table still suits a key of a table that is cloned or returns from
/// the recycle bin.
///
/// # Errors
///
/// Returns the error that adding the key would.
pub fn check_outer(table: &TableInfo, key: &ForeignKeyInfo, context: ForeignKeyContext<'_>) -> Result<()> {
    let parent = context.schema.permanent(&key.parent_database, &key.parent);
    match parent.filter(|parent| parent.view.is_none() && parent.supports_foreign_keys()) {
        None => Err(Error::CannotOpenParent { table: key.parent.clone() }),
        Some(parent) if parent.partitioning.is_some() => Err(super::partition::no_foreign_keys()),
        Some(parent) if parent.ttl.is_some() => Err(Error::TtlOnParentTable),
        Some(parent) => check_parent(table, key, parent, context),
    }
}

/// Updates a child's key to the new names of the parent's columns, which must still exist.
fn rename_columns(key: &mut ForeignKeyInfo, old: &TableInfo, new: &TableInfo, child: &str) -> Result<()> {
    for column in &mut key.parent_columns {
        let Some(offset) = old.column_offset(column) else { continue };
        let id = old.columns[offset].id;
        match new.columns.iter().find(|column| column.id == id) {
            Some(renamed) => column.clone_from(&renamed.name),
            None => {
                let column = column.clone();
                let name = key.name.clone();
                let table = child.to_owned();
                return Err(Error::ForeignKeyOfChildNeedsColumn { column, name, table });
            }
        }
    }
    Ok(())
}

/// Checks that no table outside `dropped` references a table in it.
///
/// # Errors
///
/// Returns `DropReferenced` otherwise.
pub fn check_unreferenced(dropped: &[TableId], schema: &InfoSchema) -> Result<()> {
    for id in dropped {
        let Some((_, table)) = schema.table_by_id(*id) else { continue };
        if let Some(other) = schema.referrers(*id).iter().find(|other| !dropped.contains(&other.table.id)) {
            let name = other.foreign_key().name.clone();
            let child = other.table.name.clone();
            return Err(Error::DropReferenced { table: table.name.clone(), name, child });
        }
    }
    Ok(())
}

/// Checks that no other table references a table that is being truncated.
///
/// # Errors
///
/// Returns `TruncateReferenced` otherwise.
pub fn check_truncate(table: TableId, schema: &InfoSchema) -> Result<()> {
    match schema.referrers(table).iter().find(|other| other.table.id != table) {
        Some(other) => Err(Error::TruncateReferenced { key: constraint_name(other) }),
        None => Ok(()),
    }
}
