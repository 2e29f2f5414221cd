//! ALTER TABLE actions on columns. Actions refer to columns by their names before the statement, so two
//! columns can swap names.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_expr::convert::assignment::implicit_default;
use rutile_types::{FieldType, MysqlType};

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    AlterAction, ColumnDef, ColumnPosition, IndexColumn, IndexDef, IndexKeyPart, IndexOptions, KeyKind,
};
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnDefault, ColumnId, ColumnInfo, HandleKind, TableInfo};
use rutile_schema::table::constraint::{self, ColumnSlot};

use super::AlteredTable;
use crate::definition::column;
use crate::definition::column::BuiltColumn;
use crate::definition::create_table::COLUMNS_MAX;
use crate::definition::foreign_key::ForeignKeyDef;
use crate::definition::timestamp::{self, Origin};

/// Applies a column action to the target definition.
///
/// # Errors
///
/// Fails if the column does not exist or its new definition is invalid.
pub fn apply(altered: &mut AlteredTable, action: &AlterAction, ctx: &StatementContext) -> Result<()> {
    use AlterAction as A;
    match action {
        A::AddColumn { .. } if altered.table.columns.len() >= COLUMNS_MAX => Err(Error::TooManyFields),
        A::AddColumn { column, position } => add(altered, column, position.as_ref(), ctx),
        A::DropColumn(name) => drop(altered, name),
        A::ModifyColumn { column, position } => change(altered, &column.name, column, position.as_ref(), ctx),
        A::ChangeColumn { old, column, position } => change(altered, old, column, position.as_ref(), ctx),
        A::RenameColumn { old, new } => rename(altered, old, new),
        A::SetDefault { column, expr, text, parenthesized } => {
            let offset = claim_redefined(altered, column)?;
            let info = &mut altered.table.columns[offset];
            if info.generated.is_some() {
                return Err(Error::WrongUsage { left: "DEFAULT".into(), right: "generated column".into() });
            }
            (info.default, info.utc_default) =
                column::build_default(info, expr, text, *parenthesized, &ctx.eval)?;
            Ok(())
        }
        A::DropDefault(name) => {
            let offset = claim_redefined(altered, name)?;
            altered.table.columns[offset].default = ColumnDefault::None;
            Ok(())
        }
        A::ColumnVisibility { column, visible } => {
            let offset = claim(altered, column)?;
            altered.table.columns[offset].invisible = !visible;
            if altered.table.columns.iter().all(|column| column.invisible) {
                Err(Error::TableMustHaveVisibleColumn)
            } else {
                Ok(())
            }
        }
        _ => Err(Error::internal("not an action on a column")),
    }
}

/// Returns the current offset of the column that had this name before the statement.
fn current_offset(altered: &AlteredTable, name: &str) -> Option<usize> {
    let id = altered.old.columns[altered.old.column_offset(name)?].id;
    altered.table.columns.iter().position(|column| column.id == id)
}

/// Returns the current offset of a column and claims it. Only one action per statement may refer to a column.
fn claim(altered: &mut AlteredTable, name: &str) -> Result<usize> {
    let offset = current_offset(altered, name)
        .filter(|at| !altered.claimed_columns.contains(&altered.table.columns[*at].id));
    let offset = offset.ok_or_else(|| Error::bad_field(name, altered.old.name.clone()))?;
    altered.claimed_columns.push(altered.table.columns[offset].id);
    Ok(offset)
}

/// Claims a column and marks it as redefined.
fn claim_redefined(altered: &mut AlteredTable, name: &str) -> Result<usize> {
    let offset = claim(altered, name)?;
    altered.redefined_columns.push(altered.table.columns[offset].id);
    Ok(offset)
}

/// Checks that at least one column remains and that column names are unique.
///
/// # Errors
///
/// Returns `CantRemoveAllFields` or `DupFieldName`.
pub fn check_names(table: &TableInfo) -> Result<()> {
    if table.columns.iter().all(|column| column.hidden) {
        return Err(Error::CantRemoveAllFields);
    }
    let mut names = HashSet::new();
    let named = table.columns.iter().filter(|column| !column.hidden);
    match named.into_iter().find(|column| !names.insert(column.name.to_lowercase())) {
        Some(column) => Err(Error::DupFieldName { column: column.name.clone() }),
        None => Ok(()),
    }
}

/// Turns the PRIMARY KEY and UNIQUE attributes of a column into indexes.
fn key_attributes(altered: &mut AlteredTable, built: &BuiltColumn) -> Result<()> {
    let def = |kind| IndexDef {
        kind,
        name: None,
        columns: vec![IndexColumn {
            part: IndexKeyPart::Column { name: built.info.name.clone(), length: None },
            desc: None,
        }],
        options: IndexOptions::default(),
    };
    if built.primary {
        altered.require_rebuild(DdlAlgorithm::Inplace);
        altered.added_indexes.push(def(KeyKind::Primary));
    }
    if built.unique {
        altered.added_indexes.push(def(KeyKind::Unique));
    }
    Ok(())
}

fn add(
    altered: &mut AlteredTable,
    def: &ColumnDef,
    position: Option<&ColumnPosition>,
    ctx: &StatementContext,
) -> Result<()> {
    let table = &mut altered.table;
    let id = table.next_column_id;
    table.next_column_id = ColumnId(id.0 + 1);
    let mut built = column::build(def, id, table.collation, &ctx.eval)?;
    let info = &mut built.info;
    // A column with a different value in each row requires a rebuild.
    let mut computed = match &info.generated {
        Some(generated) if generated.stored => Some(DdlAlgorithm::Copy),
        Some(_) => Some(DdlAlgorithm::Instant),
        None => info.auto_increment.then_some(DdlAlgorithm::Inplace),
    };
    info.utc_origin_default = info.utc_default;
    info.origin_default = match &info.default {
        ColumnDefault::Value(value) => ColumnDefault::Value(value.clone()),
        ColumnDefault::Null => ColumnDefault::Null,
        ColumnDefault::None if !info.ty.not_null => ColumnDefault::Null,
        // A geometry has no implicit default, so the rebuild fails unless the table is empty.
        ColumnDefault::None if info.ty.is_geometry() => {
            computed = computed.or(Some(DdlAlgorithm::Inplace));
            ColumnDefault::Null
        }
        ColumnDefault::None => ColumnDefault::implicit(&info.ty),
        // `add_timestamp_defaults` replaces this.
        ColumnDefault::CurrentTimestamp => ColumnDefault::Null,
        ColumnDefault::Expr(_) => {
            computed = Some(DdlAlgorithm::Copy);
            ColumnDefault::Null
        }
    };
    table.columns.push(built.info.clone());
    altered.positions.extend(position.map(|position| (id, position.clone())));
    if let Some(algorithm) = computed {
        altered.require_rebuild(algorithm);
    }
    altered.key_definitions.extend(ForeignKeyDef::from_column_def(def));
    add_checks(altered, def, ctx)?;
    key_attributes(altered, &built)
}

/// Adds the CHECK constraints of a column definition. Existing rows must satisfy the constraints that are
/// enforced.
fn add_checks(altered: &mut AlteredTable, def: &ColumnDef, ctx: &StatementContext) -> Result<()> {
    if def.checks().any(|check| check.enforced) {
        altered.require_rebuild(DdlAlgorithm::Copy);
    }
    def.checks().try_for_each(|check| crate::definition::check::add(&mut altered.table, check, &ctx.eval))
}

/// Gives TIMESTAMP columns their implicit defaults, which depend on the final order of the columns. Existing
/// rows get the statement's time in each added column whose default is `CURRENT_TIMESTAMP`.
///
/// # Errors
///
/// Fails as [`timestamp::add_defaults`] does.
pub fn add_timestamp_defaults(
    altered: &mut AlteredTable,
    actions: &[AlterAction],
    ctx: &StatementContext,
) -> Result<()> {
    use AlterAction as A;
    // MySQL does not read the definition for these actions.
    if actions
        .iter()
        .all(|action| matches!(action, A::RenameTable(_) | A::Keys { .. } | A::Algorithm(_) | A::Lock(_)))
    {
        return Ok(());
    }
    let origin = |info: &ColumnInfo| {
        let declares = |action: &AlterAction| match action {
            A::AddColumn { column, .. } | A::ModifyColumn { column, .. } | A::ChangeColumn { column, .. } => {
                column.name == info.name
            }
            _ => false,
        };
        if actions.iter().any(declares) { Origin::Declared } else { Origin::Kept }
    };
    let first_added = altered.old.next_column_id;
    edit_columns(&mut altered.table, |columns| {
        timestamp::add_defaults(columns, origin, &ctx.eval)?;
        for column in columns {
            if column.id.0 >= first_added.0 && column.default == ColumnDefault::CurrentTimestamp {
                let now = constraint::now(&ctx.eval, &column.ty)?;
                (column.origin_default, column.utc_origin_default) =
                    column.constant_default(now, &ctx.eval.time_zone);
            }
        }
        Ok(())
    })
}

/// Returns the definition that new statements see, without the objects that a running change is adding or
/// dropping.
pub fn public_definition(table: &TableInfo) -> TableInfo {
    let mut table = TableInfo { change: None, ..table.clone() };
    table.indexes.retain(|index| index.state.is_public());
    table.foreign_keys.retain(|key| key.state.is_public());
    retain_columns(&mut table, |column| column.state.is_public());
    table
}

/// Removes the columns for which `predicate` is false. They must not be indexed.
fn retain_columns(table: &mut TableInfo, predicate: impl Fn(&ColumnInfo) -> bool) {
    let handle = handle_column(table);
    table.columns.retain(predicate);
    update_offsets(table, handle);
}

/// Applies the FIRST and AFTER clauses, which use the column names after the statement.
///
/// # Errors
///
/// Fails with error 1054 if an AFTER clause names an unknown column.
pub fn apply_positions(altered: &mut AlteredTable) -> Result<()> {
    let positions = std::mem::take(&mut altered.positions);
    edit_columns(&mut altered.table, |columns| {
        for (id, position) in positions {
            let Some(from) = columns.iter().position(|column| column.id == id) else { continue };
            let column = columns.remove(from);
            let to = match &position {
                ColumnPosition::First => 0,
                ColumnPosition::After(name) => {
                    let after = columns.iter().position(|other| other.name.eq_ignore_ascii_case(name));
                    after.ok_or_else(|| Error::bad_field(name, altered.old.name.clone()))? + 1
                }
            };
            columns.insert(to, column);
        }
        Ok(())
    })
}

/// Adds, removes or moves columns, then updates all column offsets.
///
/// # Errors
///
/// Returns the error of `edit`.
pub fn edit_columns(
    table: &mut TableInfo,
    edit: impl FnOnce(&mut Vec<ColumnInfo>) -> Result<()>,
) -> Result<()> {
    let handle = handle_column(table);
    edit(&mut table.columns)?;
    update_offsets(table, handle);
    Ok(())
}

/// Returns the ID of the integer handle column.
fn handle_column(table: &TableInfo) -> Option<ColumnId> {
    match table.handle {
        HandleKind::Int { offset } => Some(table.columns[offset].id),
        HandleKind::Common | HandleKind::Hidden => None,
    }
}

/// Recomputes the handle and index column offsets after columns have moved.
fn update_offsets(table: &mut TableInfo, handle: Option<ColumnId>) {
    let offset_of = |id: ColumnId| table.columns.iter().position(|column| column.id == id);
    if let Some(offset) = handle.and_then(offset_of) {
        table.handle = HandleKind::Int { offset };
    }
    for index in &mut table.indexes {
        let parts =
            index.columns.iter().map(|part| table.columns.iter().position(|column| column.id == part.column));
        let offsets: Vec<usize> = parts.flatten().collect();
        let index = Arc::make_mut(index);
        for (part, offset) in index.columns.iter_mut().zip(offsets) {
            part.offset = offset;
        }
    }
}

fn drop(altered: &mut AlteredTable, name: &str) -> Result<()> {
    if current_offset(altered, name).is_none() {
        return Err(Error::CantDropFieldOrKey { name: name.into() });
    }
    let offset = claim(altered, name)?;
    let table = &mut altered.table;
    crate::definition::check::drop_with_column(table, name)?;
    let id = table.columns[offset].id;
    let mut changes_keys = false;
    let mut retained = Vec::with_capacity(table.indexes.len());
    for mut index in std::mem::take(&mut table.indexes) {
        if index.columns.iter().any(|part| part.column == id) {
            changes_keys |= index.primary || index.columns.len() > 1;
            Arc::make_mut(&mut index).columns.retain(|part| part.column != id);
        }
        if !index.columns.is_empty() {
            retained.push(index);
        }
    }
    table.indexes = retained;
    let handle = handle_column(table).filter(|handle| *handle != id);
    table.columns.remove(offset);
    update_offsets(table, handle);
    if changes_keys || altered.needs_rebuild {
        let primary = table.primary().cloned();
        table.handle = crate::definition::index::handle_kind(primary.as_deref(), &table.columns);
    }
    if changes_keys {
        altered.require_rebuild(DdlAlgorithm::Inplace);
    }
    Ok(())
}

/// Returns the added DATE and DATETIME columns in which existing rows get the zero date, for lack of a
/// default.
pub fn added_zero_dates<'a>(old: &TableInfo, new: &'a TableInfo) -> Vec<&'a ColumnInfo> {
    let gets_zero_date = |column: &&ColumnInfo| {
        matches!(column.ty.tp, MysqlType::Date | MysqlType::DateTime)
            && column.ty.not_null
            && column.default == ColumnDefault::None
            && column.generated.is_none()
            && old.columns.iter().all(|other| other.id != column.id)
    };
    new.columns.iter().filter(gets_zero_date).collect()
}

/// Validates the zero date for these columns of a table that has rows.
///
/// # Errors
///
/// Returns error 1292 in strict mode with `NO_ZERO_DATE`.
pub fn check_zero_dates(columns: &[&ColumnInfo], table: &str, ctx: &StatementContext) -> Result<()> {
    let eval = constraint::dml_context(&ctx.eval, false);
    for &column in columns {
        let slot = ColumnSlot { table, column, row: 1 };
        constraint::convert(&eval, implicit_default(&column.ty), &column.ty, slot)?;
    }
    Ok(())
}

fn rename(altered: &mut AlteredTable, old: &str, new: &str) -> Result<()> {
    let offset = claim(altered, old)?;
    column::check_name(new)?;
    altered.table.columns[offset].name = new.into();
    Ok(())
}

/// Implements MODIFY and CHANGE: redefines a column and preserves its ID.
fn change(
    altered: &mut AlteredTable,
    old: &str,
    def: &ColumnDef,
    position: Option<&ColumnPosition>,
    ctx: &StatementContext,
) -> Result<()> {
    let offset = claim_redefined(altered, old)?;
    let table = &mut altered.table;
    let before = table.columns[offset].clone();
    let mut built = column::build(def, before.id, table.collation, &ctx.eval)?;
    if table.primary().is_some_and(|primary| primary.columns.iter().any(|part| part.offset == offset)) {
        if built.explicit_null {
            return Err(Error::PrimaryCantHaveNull);
        }
        built.info.ty.not_null = true;
        if built.info.default == ColumnDefault::Null {
            built.info.default = ColumnDefault::None;
        }
    }
    let indexed = table.indexes.iter().any(|index| index.columns.iter().any(|part| part.offset == offset));
    let effect = DataEffect::classify(&before, &built.info, indexed)?;
    if !matches!(effect, DataEffect::Converted) {
        // A conversion writes the column in every row, and the old value may be invalid in the new type.
        built.info.origin_default = before.origin_default.clone();
        built.info.utc_origin_default = before.utc_origin_default.filter(|_| built.info.ty.is_timestamp());
    }
    table.columns[offset] = built.info.clone();
    altered.positions.extend(position.map(|position| (before.id, position.clone())));
    match effect {
        DataEffect::Unchanged => {}
        DataEffect::NotNullAdded => altered.require_rebuild(DdlAlgorithm::Inplace),
        DataEffect::Recomputed => altered.require_rebuild(DdlAlgorithm::Copy),
        DataEffect::Converted => altered.require_conversion(before.id),
    }
    add_checks(altered, def, ctx)?;
    key_attributes(altered, &built)
}

/// The effect of redefining a column on its stored values.
enum DataEffect {
    Unchanged,
    /// Values are unchanged, but NULLs are no longer allowed.
    NotNullAdded,
    /// Generated values must be recomputed.
    Recomputed,
    Converted,
}

impl DataEffect {
    fn classify(old: &ColumnInfo, new: &ColumnInfo, indexed: bool) -> Result<DataEffect> {
        if old.is_virtual() != new.is_virtual() {
            return Err(Error::UnsupportedActionOnGeneratedColumn { what: "Changing the STORED status" });
        }
        // A column that becomes AUTO_INCREMENT gets values in place of NULL and 0, and a counter above the
        // rest.
        let gains_counter = new.auto_increment && !old.auto_increment;
        let is_compatible = !gains_counter && keeps_stored_form(old, new, indexed);
        Ok(match (&old.generated, &new.generated) {
            // The case of a column name does not change the expression, but the case of a literal may.
            (Some(before), Some(after)) if !before.expr.eq_ignore_ascii_case(&after.expr) => {
                DataEffect::Recomputed
            }
            (before, after) if !is_compatible || before != after => DataEffect::Converted,
            _ if new.ty.not_null && !old.ty.not_null => DataEffect::NotNullAdded,
            _ => DataEffect::Unchanged,
        })
    }
}

/// Returns whether rows and index entries keep their encoding, apart from NULLs, and every value of the old
/// type is valid in the new type.
fn keeps_stored_form(old: &ColumnInfo, new: &ColumnInfo, indexed: bool) -> bool {
    let a = &old.ty;
    let b = &new.ty;
    let rank = |ty: &FieldType| {
        use MysqlType as T;
        [T::Tiny, T::Short, T::Int24, T::Long, T::LongLong].iter().position(|tp| *tp == ty.tp)
    };
    if let (Some(from), Some(to)) = (rank(a), rank(b)) {
        return a.unsigned == b.unsigned && from <= to;
    }
    if a.is_geometry() || b.is_geometry() {
        return (a.tp, a.geometry) == (b.tp, b.geometry) && (new.srid.is_none() || new.srid == old.srid);
    }
    if a.is_string() && b.is_string() {
        // An indexed vector has exactly the declared length.
        let fixed = |ty: &FieldType| ty.tp == MysqlType::Char || (indexed && ty.tp == MysqlType::Vector);
        // A BINARY value is stored with its padding.
        let may_grow = !fixed(a) || !indexed && !a.is_binary_string();
        return a.collation == b.collation
            && a.flen <= b.flen
            && fixed(a) == fixed(b)
            && (may_grow || a.flen == b.flen);
    }
    match (a.elems.as_deref(), b.elems.as_deref()) {
        (Some(from), Some(to)) => a.tp == b.tp && a.collation == b.collation && to.starts_with(from),
        (None, None) => {
            a.tp == b.tp && a.decimals == b.decimals && a.flen == b.flen && a.unsigned == b.unsigned
        }
        _ => false,
    }
}
