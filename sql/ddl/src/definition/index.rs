//! Index definitions: names, columns, lengths.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{IndexDef, IndexKeyPart, KeyKind};
use rutile_schema::model::{
    ColumnInfo, HandleKind, IndexColumnInfo, IndexId, IndexInfo, IndexKind, SchemaState, TableInfo,
};
use rutile_types::MysqlType;

use super::index_kind;

pub const KEYS_MAX: usize = 64;
const KEY_PARTS_MAX: usize = 16;
const KEY_BYTES_MAX: usize = 3072;

/// Default name of a functional index.
pub const FUNCTIONAL: &str = "functional_index";

/// The name of the primary key.
pub const PRIMARY: &str = "PRIMARY";

/// Builds an index definition. `name_in_use` returns whether another index has a name.
///
/// # Errors
///
/// Fails if its name, options, columns or key length are invalid.
pub fn build(
    def: &IndexDef,
    id: IndexId,
    columns: &[ColumnInfo],
    name_in_use: impl Fn(&str) -> bool,
) -> Result<IndexInfo> {
    if def.columns.len() > KEY_PARTS_MAX {
        return Err(Error::TooManyKeyParts { max: KEY_PARTS_MAX });
    }
    let primary = def.kind == KeyKind::Primary;
    let has_geometry = def.columns.iter().any(|part| match &part.part {
        IndexKeyPart::Column { name, .. } => {
            find(columns, name).is_some_and(|(_, column)| column.ty.is_geometry())
        }
        IndexKeyPart::Expr { .. } => false,
    });
    let kind = index_kind::declared(def, has_geometry)?;
    let mut parts = Vec::with_capacity(def.columns.len());
    for part in &def.columns {
        let IndexKeyPart::Column { name, length } = &part.part else {
            return Err(Error::internal("functional key part has no hidden column"));
        };
        let (offset, column) =
            find(columns, name).ok_or_else(|| Error::KeyColumnMissing { column: name.clone() })?;
        if parts.iter().any(|other: &IndexColumnInfo| other.column == column.id) {
            return Err(Error::DupFieldName { column: name.clone() });
        }
        let prefix = if kind.is_btree() { prefix_length(column, *length)? } else { None };
        let multi = column.elements.is_some();
        let desc = part.desc == Some(true);
        parts.push(IndexColumnInfo { column: column.id, offset, prefix, desc, multi });
    }
    if kind.is_btree() {
        check_length(&parts, columns)?;
    }
    let name = match &def.name {
        _ if primary => PRIMARY.to_string(),
        Some(name) => checked_name(name, &name_in_use)?,
        None if parts.iter().any(|part| columns[part.offset].hidden) => {
            generated_name(FUNCTIONAL, &name_in_use)
        }
        None => generated_name(&columns[parts[0].offset].name, &name_in_use),
    };
    if primary && def.options.invisible == Some(true) {
        return Err(Error::DropPrimaryInvisible);
    }
    let comment = def.options.comment.clone().unwrap_or_default();
    Ok(IndexInfo {
        id,
        name,
        kind,
        columns: parts,
        unique: primary || def.kind == KeyKind::Unique,
        primary,
        invisible: def.options.invisible.unwrap_or(false),
        comment,
        // As in MySQL, USING HASH is ignored.
        using: def.options.using.clone().filter(|using| using == "BTREE"),
        generated: def.options.generated,
        covers_primary_key: false,
        state: SchemaState::Public,
    })
}

/// Makes the `indexes` that are not among the `existing` ones cover the primary key.
pub fn cover_primary_key(indexes: &mut [Arc<IndexInfo>], existing: &[Arc<IndexInfo>]) {
    for index in indexes.iter_mut().filter(|index| existing.iter().all(|old| old.id != index.id)) {
        Arc::make_mut(index).covers_primary_key = true;
    }
}

fn find<'a>(columns: &'a [ColumnInfo], name: &str) -> Option<(usize, &'a ColumnInfo)> {
    columns.iter().enumerate().find(|(_, column)| column.name.to_lowercase() == name.to_lowercase())
}

pub(super) fn checked_name(name: &str, name_in_use: impl Fn(&str) -> bool) -> Result<String> {
    if name.eq_ignore_ascii_case(PRIMARY) || name.is_empty() || name.ends_with(' ') {
        return Err(Error::WrongNameForIndex { key: name.into() });
    }
    if name_in_use(name) {
        return Err(Error::DupKeyName { key: name.into() });
    }
    Ok(name.into())
}

/// Generates an index name as MySQL does: the first column's name, with a numeric suffix if that is taken.
pub(super) fn generated_name(column: &str, name_in_use: impl Fn(&str) -> bool) -> String {
    if !name_in_use(column) && !column.eq_ignore_ascii_case(PRIMARY) {
        return column.into();
    }
    (2..).map(|number| format!("{column}_{number}")).find(|name| !name_in_use(name)).unwrap_or_default()
}

/// Without strict mode, shortens the overlong key parts of a non-unique index, with a warning.
pub fn shorten_parts(def: &mut IndexDef, columns: &[ColumnInfo], ctx: &StatementContext) {
    if def.kind != KeyKind::Plain {
        return;
    }
    for part in &mut def.columns {
        if let IndexKeyPart::Column { name, length } = &mut part.part
            && let Some((_, column)) = find(columns, name)
        {
            *length = shortened(column, *length, ctx);
        }
    }
}

/// Returns the prefix length for a part of a non-unique index: `length`, unless it is too long and the SQL
/// mode is not strict.
fn shortened(column: &ColumnInfo, length: Option<u64>, ctx: &StatementContext) -> Option<u64> {
    let ty = &column.ty;
    if ctx.eval.sql_mode.is_strict() || column.hidden || !ty.is_string() || ty.is_geometry() {
        return length;
    }
    let chars_max = KEY_BYTES_MAX as u64 / u64::from(ty.collation.charset().char_bytes_max());
    let requested = length.or((!ty.is_blob()).then_some(u64::from(ty.flen)));
    if requested.is_none_or(|chars| chars <= chars_max) {
        return length;
    }
    index_kind::warn_once(&Error::TooLongKey { max_bytes: KEY_BYTES_MAX }, ctx);
    Some(chars_max)
}

/// Adapts the indexes of an altered table to the columns whose type differs from that in `old`. A prefix
/// is removed if the column is no longer a string, or no longer than the prefix.
///
/// # Errors
///
/// Fails if a key has become too long, or a column cannot be indexed in its new type.
pub fn adapt_to_types(table: &mut TableInfo, old: &TableInfo, ctx: &StatementContext) -> Result<()> {
    let columns = &table.columns;
    let has_new_type = |part: &IndexColumnInfo| {
        let column = &columns[part.offset];
        !column.hidden && old.columns.iter().any(|before| before.id == column.id && before.ty != column.ty)
    };
    for index in &mut table.indexes {
        if !index.kind.is_btree() || !index.columns.iter().any(has_new_type) {
            continue;
        }
        let index = Arc::make_mut(index);
        for part in index.columns.iter_mut().filter(|part| has_new_type(part)) {
            let column = &columns[part.offset];
            let ty = &column.ty;
            let kept = part.prefix.filter(|prefix| ty.is_blob() || ty.is_string() && *prefix < ty.flen);
            let kept = kept.map(u64::from);
            let length = if index.unique { kept } else { shortened(column, kept, ctx) };
            part.prefix = prefix_length(column, length)?;
        }
        check_length(&index.columns, columns)?;
    }
    Ok(())
}

/// Validates the prefix length of a key part and returns the length to store.
fn prefix_length(column: &ColumnInfo, length: Option<u64>) -> Result<Option<u32>> {
    let ty = column.key_type();
    if ty.tp == MysqlType::Json {
        return Err(Error::JsonUsedAsKey { column: column.name.clone() });
    }
    if ty.tp == MysqlType::Vector {
        return Err(Error::NonScalarUsedAsKey { column: column.name.clone() });
    }
    let Some(length) = length else {
        return if ty.is_blob() {
            Err(Error::BlobKeyWithoutLength { column: column.name.clone() })
        } else {
            Ok(None)
        };
    };
    if length == 0 {
        return Err(Error::KeyPartZero { column: column.name.clone() });
    }
    if let Some(bytes) = ty.storage_bytes() {
        // The prefix must be the whole value. For an ENUM or SET, it counts characters.
        let char_bytes = if ty.has_charset() { ty.collation.charset().char_bytes_max() } else { 1 };
        let is_whole = length.saturating_mul(u64::from(char_bytes)) == u64::from(bytes);
        return if is_whole { Ok(None) } else { Err(Error::WrongSubKey) };
    }
    if ty.is_blob() {
        return match u32::try_from(length) {
            Ok(length) if length as usize <= KEY_BYTES_MAX => Ok(Some(length)),
            _ => Err(Error::TooLongKey { max_bytes: KEY_BYTES_MAX }),
        };
    }
    match length.cmp(&u64::from(ty.flen)) {
        std::cmp::Ordering::Less => Ok(Some(length as u32)),
        std::cmp::Ordering::Equal => Ok(None),
        std::cmp::Ordering::Greater => Err(Error::WrongSubKey),
    }
}

fn check_length(parts: &[IndexColumnInfo], columns: &[ColumnInfo]) -> Result<()> {
    let total: usize = parts.iter().map(|part| part_bytes(&columns[part.offset], part.prefix)).sum();
    if total > KEY_BYTES_MAX {
        return Err(Error::TooLongKey { max_bytes: KEY_BYTES_MAX });
    }
    Ok(())
}

/// Returns the maximum size of a key part in bytes, as MySQL computes it.
pub fn part_bytes(column: &ColumnInfo, prefix: Option<u32>) -> usize {
    let ty = column.key_type();
    if ty.is_string() {
        let chars = prefix.unwrap_or(ty.flen) as usize;
        return chars * ty.collation.charset().char_bytes_max() as usize;
    }
    match ty.tp {
        MysqlType::Tiny | MysqlType::Year => 1,
        MysqlType::Short | MysqlType::Enum => 2,
        MysqlType::Int24 | MysqlType::Date | MysqlType::Time => 3,
        MysqlType::Long | MysqlType::Float | MysqlType::Timestamp => 4,
        MysqlType::Decimal => ty.flen as usize / 2 + 1,
        _ => 8,
    }
}

/// Sorts indexes as MySQL does: primary, unique on NOT NULL columns, other unique, the rest, FULLTEXT. Within
/// each class, unique indexes without prefixes come first, then indexes without virtual columns, then
/// definition order.
pub fn sort(indexes: &mut [std::sync::Arc<IndexInfo>], columns: &[ColumnInfo]) {
    indexes.sort_by_key(|index| {
        let any = |test: &dyn Fn(&IndexColumnInfo) -> bool| index.columns.iter().any(test);
        let nullable = any(&|part| !columns[part.offset].ty.not_null);
        let class = match (index.primary, index.unique, nullable) {
            (true, ..) => 0,
            (_, true, false) => 1,
            (_, true, true) => 2,
            _ if matches!(index.kind, IndexKind::FullText(_)) => 4,
            _ => 3,
        };
        let has_prefix = index.unique && any(&|part| part.prefix.is_some());
        (class, has_prefix, any(&|part| columns[part.offset].is_virtual()))
    });
}

/// Chooses the handle kind for a primary key.
pub fn handle_kind(primary: Option<&IndexInfo>, columns: &[ColumnInfo]) -> HandleKind {
    let Some(primary) = primary else { return HandleKind::Hidden };
    if let [part] = primary.columns.as_slice() {
        let ty = &columns[part.offset].ty;
        if ty.is_integer() && !matches!(ty.tp, MysqlType::Year | MysqlType::Bit) {
            return HandleKind::Int { offset: part.offset };
        }
    }
    HandleKind::Common
}

/// Adds an index to a table definition.
///
/// # Errors
///
/// Returns `TooManyKeys` or `MultiplePrimaryKey`, or fails if the index definition is invalid.
pub fn push_index(table: &mut TableInfo, def: &IndexDef) -> Result<IndexId> {
    if table.indexes.len() >= KEYS_MAX {
        return Err(Error::TooManyKeys { max: KEYS_MAX });
    }
    if def.kind == KeyKind::Primary && table.primary().is_some() {
        return Err(Error::MultiplePrimaryKey);
    }
    let id = table.next_index_id;
    let name_in_use = |name: &str| table.indexes.iter().any(|index| index.name.eq_ignore_ascii_case(name));
    let built = build(def, id, &table.columns, name_in_use)?;
    if built.primary {
        for part in &built.columns {
            table.columns[part.offset].ty.not_null = true;
        }
    }
    table.next_index_id = IndexId(id.0 + 1);
    table.indexes.push(Arc::new(built));
    sort(&mut table.indexes, &table.columns);
    Ok(id)
}
