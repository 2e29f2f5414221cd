//! The TABLE_MAP event, which describes a table's columns, and the row images that refer to it.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnInfo, TableInfo};
use rutile_types::field_type::Family;
use rutile_types::{Datum, MysqlType};

use crate::encoding::{put_bitmap, put_le, put_packed, put_packed_bytes, put_short};
use crate::value::ColumnFormat;

/// The flag that every MySQL version since 5.1 sets.
const EXACT_BIT_LENGTHS: u16 = 0x01;
/// The table has a generated invisible primary key. Without the flag, a replica takes the key to be its own
/// addition.
const GENERATED_KEY: u16 = 0x04;

/// Types of optional metadata fields.
mod field {
    pub const SIGNEDNESS: u8 = 1;
    pub const DEFAULT_CHARSET: u8 = 2;
    pub const COLUMN_CHARSET: u8 = 3;
    pub const COLUMN_NAME: u8 = 4;
    pub const SET_VALUES: u8 = 5;
    pub const ENUM_VALUES: u8 = 6;
    pub const GEOMETRY_TYPE: u8 = 7;
    pub const SIMPLE_PRIMARY_KEY: u8 = 8;
    pub const PRIMARY_KEY_WITH_PREFIX: u8 = 9;
    pub const ENUM_AND_SET_DEFAULT_CHARSET: u8 = 10;
    pub const ENUM_AND_SET_COLUMN_CHARSET: u8 = 11;
    pub const COLUMN_VISIBILITY: u8 = 12;
    pub const VECTOR_DIMENSIONS: u8 = 13;
}

/// One version of a table's definition as the log describes it. Clones are cheap.
///
/// The logged columns are the public ones, including invisible and generated columns but not the hidden
/// columns of functional key parts.
#[derive(Debug, Clone)]
pub struct TableMap(Arc<Definition>);

#[derive(Debug)]
struct Definition {
    id: u64,
    name: String,
    offsets: Vec<usize>,
    formats: Vec<ColumnFormat>,
    /// The body of the TABLE_MAP event.
    body: Vec<u8>,
}

impl TableMap {
    /// Describes `table`. Events refer to it by the low 48 bits of `id`.
    #[must_use]
    pub fn new(id: u64, database: &str, table: &TableInfo) -> TableMap {
        let (offsets, columns): (Vec<usize>, Vec<&ColumnInfo>) = table.public_columns().unzip();
        let formats: Vec<_> = columns.iter().map(|column| ColumnFormat::new(&column.ty)).collect();
        let mut body = vec![];
        put_le(&mut body, id, 6);
        let flags = EXACT_BIT_LENGTHS | if table.has_generated_key() { GENERATED_KEY } else { 0 };
        body.extend(flags.to_le_bytes());
        for name in [database, &table.name] {
            put_short(&mut body, name);
            body.push(0);
        }
        let mut types = vec![];
        let mut metadata = vec![];
        for format in &formats {
            types.push(format.describe(&mut metadata));
        }
        put_packed_bytes(&mut body, &types);
        put_packed_bytes(&mut body, &metadata);
        put_bitmap(&mut body, columns.iter().map(|column| !column.ty.not_null));
        for (field, value) in optional_metadata(table, &columns) {
            if !value.is_empty() {
                body.push(field);
                put_packed_bytes(&mut body, &value);
            }
        }
        TableMap(Arc::new(Definition {
            id,
            name: format!("{database}.{}", table.name),
            offsets,
            formats,
            body,
        }))
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the offsets of the logged columns in `TableInfo::columns`.
    #[must_use]
    pub fn columns(&self) -> &[usize] {
        &self.0.offsets
    }

    /// Appends the image of a row that has one value for each of the table's columns, with TIMESTAMP values
    /// in UTC.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing or cannot be represented in its column's type.
    pub fn encode_row(&self, row: &[Datum], out: &mut Vec<u8>) -> Result<()> {
        let Definition { name, offsets, formats, .. } = &*self.0;
        put_bitmap(out, offsets.iter().map(|offset| row.get(*offset).is_some_and(Datum::is_null)));
        for (offset, format) in offsets.iter().zip(formats) {
            if row.get(*offset).and_then(|value| format.encode(value, out)).is_none() {
                let number = offset + 1;
                return Err(Error::internal(format!(
                    "cannot write column {number} of {name} to the binary log"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn body(&self) -> &[u8] {
        &self.0.body
    }

    pub(crate) fn is_same(&self, other: &TableMap) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Returns the fields of `binlog_row_metadata = FULL` in MySQL's order. Fields that do not apply are empty.
fn optional_metadata(table: &TableInfo, columns: &[&ColumnInfo]) -> [(u8, Vec<u8>); 10] {
    let types = || columns.iter().map(|column| &column.ty);
    let of_type = |tp| types().filter(move |ty| ty.tp == tp);
    let collations = |family| -> Vec<u64> {
        types().filter(|ty| ty.family() == family).map(|ty| ty.collation.id().into()).collect()
    };
    let members = |tp| {
        let mut out = vec![];
        for ty in of_type(tp) {
            let members = ty.elems.as_deref().unwrap_or_default();
            put_packed(&mut out, members.len() as u64);
            for member in members {
                put_packed_bytes(&mut out, &ty.collation.charset().encode(member));
            }
        }
        out
    };
    let mut names = vec![];
    for column in columns {
        put_packed_bytes(&mut names, column.name.as_bytes());
    }
    let numbers = types().filter(|ty| ty.is_numeric() && ty.tp != MysqlType::Bit);
    [
        (field::SIGNEDNESS, flags(numbers.map(|ty| ty.unsigned))),
        charsets(&collations(Family::String), field::DEFAULT_CHARSET, field::COLUMN_CHARSET),
        (
            field::GEOMETRY_TYPE,
            packed(of_type(MysqlType::Geometry).map(|ty| ty.geometry.map_or(0, |subtype| subtype as u64))),
        ),
        (field::VECTOR_DIMENSIONS, packed(of_type(MysqlType::Vector).map(|ty| u64::from(ty.flen / 4)))),
        (field::COLUMN_NAME, names),
        charsets(
            &collations(Family::Enum),
            field::ENUM_AND_SET_DEFAULT_CHARSET,
            field::ENUM_AND_SET_COLUMN_CHARSET,
        ),
        (field::SET_VALUES, members(MysqlType::Set)),
        (field::ENUM_VALUES, members(MysqlType::Enum)),
        primary_key(table, columns),
        (field::COLUMN_VISIBILITY, flags(columns.iter().map(|column| !column.invisible))),
    ]
}

/// Encodes one collation for all columns if they have the same, and otherwise one for each.
fn charsets(collations: &[u64], default_field: u8, column_field: u8) -> (u8, Vec<u8>) {
    match collations {
        [first, rest @ ..] if rest.iter().all(|other| other == first) => (default_field, packed([*first])),
        _ => (column_field, packed(collations.iter().copied())),
    }
}

/// Encodes the positions of the primary key's columns, and their prefix lengths if any has one.
fn primary_key(table: &TableInfo, columns: &[&ColumnInfo]) -> (u8, Vec<u8>) {
    let key = table.indexes.iter().find(|index| index.primary && index.state.is_public());
    let parts = key.into_iter().flat_map(|key| &key.columns).map(|part| {
        let position = columns.iter().position(|column| column.id == part.column)?;
        Some([position as u64, part.prefix.map_or(0, u64::from)])
    });
    let parts = parts.collect::<Option<Vec<_>>>().unwrap_or_default();
    if parts.iter().any(|[_, prefix]| *prefix > 0) {
        (field::PRIMARY_KEY_WITH_PREFIX, packed(parts.into_iter().flatten()))
    } else {
        (field::SIMPLE_PRIMARY_KEY, packed(parts.into_iter().map(|[position, _]| position)))
    }
}

fn packed(values: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let mut out = vec![];
    values.into_iter().for_each(|value| put_packed(&mut out, value));
    out
}

/// Returns a bitmap that starts at the most significant bit.
fn flags(bits: impl Iterator<Item = bool>) -> Vec<u8> {
    let mut out = vec![];
    put_bitmap(&mut out, bits);
    out.into_iter().map(u8::reverse_bits).collect()
}
