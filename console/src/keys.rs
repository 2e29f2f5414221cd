//! Decodes KV keys into the table, index and row that they belong to.

use rutile_proto::{codec, reserved};
use rutile_schema::model::{HandleKind, InfoSchema, TableId};

/// The object that a key belongs to. Variants are roughly in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyOwner {
    Catalog,
    /// The rows of a table, or the entries of one of its indexes.
    Table(TableId, Option<i64>),
    /// Keys written by other clients of the KV store.
    External,
}

/// Splits a key into its owner and the bytes after the owner's prefix.
pub fn split(key: &[u8]) -> (KeyOwner, &[u8]) {
    let table_key = || {
        let mut rest = key.strip_prefix(b"t")?;
        let table = TableId(codec::decode_i64(&mut rest).ok()?);
        if let Some(rest) = rest.strip_prefix(b"_r") {
            return Some((KeyOwner::Table(table, None), rest));
        }
        rest = rest.strip_prefix(b"_i")?;
        Some((KeyOwner::Table(table, Some(codec::decode_i64(&mut rest).ok()?)), rest))
    };
    let owner = if reserved::TXN_KEYS.contains(key) && !key.starts_with(reserved::TABLES) {
        KeyOwner::Catalog
    } else {
        KeyOwner::External
    };
    table_key().unwrap_or((owner, key))
}

/// Returns the owner's display name, such as `shop.item` or `shop.item, index price`.
pub fn name(owner: KeyOwner, schema: &InfoSchema) -> String {
    let KeyOwner::Table(id, index) = owner else {
        return if owner == KeyOwner::Catalog { "the catalog" } else { "keys of other clients" }.to_owned();
    };
    let Some((database, table)) = schema.owner_of(id) else {
        return format!("table {id}, not in use");
    };
    let partition = table
        .partitioning
        .iter()
        .flat_map(|partitioning| partitioning.physical())
        .find(|partition| partition.id == id);
    let partition = partition.map(|partition| format!(", partition {}", partition.name));
    let index = index.map(|id| {
        table
            .indexes
            .iter()
            .find(|index| index.id.0 == id)
            .map_or_else(|| ", a dropped index".to_owned(), |index| format!(", index {}", index.name))
    });
    format!("{}.{}{}{}", database.name, table.name, partition.unwrap_or_default(), index.unwrap_or_default())
}

/// Formats the integer handle of a row key, such as `id 5`. Other key values are not shown, because reading
/// them requires table privileges.
pub fn row_number(key: &[u8], schema: &InfoSchema) -> Option<String> {
    let (KeyOwner::Table(id, None), mut rest) = split(key) else { return None };
    let table = schema.physical_table(id)?;
    let HandleKind::Int { offset } = table.handle else { return None };
    let column = &table.columns[offset];
    let number = if column.ty.unsigned {
        codec::decode_u64(&mut rest).ok()?.to_string()
    } else {
        codec::decode_i64(&mut rest).ok()?.to_string()
    };
    Some(format!("{} {number}", column.name))
}
