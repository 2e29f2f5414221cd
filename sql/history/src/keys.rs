//! Decodes KV keys into the table, index and row that they belong to.

use rutile_client::{Client, ScanOptions};
use rutile_expr::EvalContext;
use rutile_proto::key::KeyRange;
use rutile_proto::{codec, reserved};
use rutile_schema::model::{HandleKind, InfoSchema, TableId};
use rutile_schema::table::index::{key_part, values_of_entry};
use rutile_schema::table::row::{decode_row, handle_of_row_key};
use rutile_types::format::to_text;
use rutile_types::{Datum, index_key};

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

/// Returns whether the table or index exists. So do all other owners.
pub fn exists(owner: KeyOwner, schema: &InfoSchema) -> bool {
    let KeyOwner::Table(id, index) = owner else { return true };
    let Some((_, table)) = schema.owner_of(id) else { return false };
    index.is_none_or(|id| table.indexes.iter().any(|index| index.id.0 == id))
}

/// Formats the column values of a row key or an index key, such as `tenant 7, name 'Ada'`. Returns `None` if
/// `may_read` refuses the database and table, except for a [`row_number`], or if the key cannot be decoded.
///
/// A key holds only the sort key of a string, so the row or entry is read if it has one. A key that lacks
/// some columns, because it was truncated or starts a scan, is described by the first one that begins with
/// it.
pub async fn values(
    key: &[u8],
    schema: &InfoSchema,
    client: &Client,
    may_read: &(dyn Fn(&str, &str) -> bool + Sync),
) -> Option<String> {
    let (KeyOwner::Table(id, index_id), mut rest) = split(key) else { return None };
    let (database, table) = schema.owner_of(id)?;
    let index = match index_id {
        None if table.handle != HandleKind::Common => return row_number(key, schema),
        _ if rest.is_empty() || !may_read(&database.name, &table.name) => return None,
        None => table.primary()?,
        Some(id) => table.indexes.iter().find(|index| index.id.0 == id && index.is_ordered())?,
    };
    let types = || index.columns.iter().map(|part| table.columns[part.offset].key_type());
    let parts = index.columns.iter().zip(types());
    let decoded = parts.map(|(part, ty)| index_key::decode(&mut rest, &key_part(ty, part)).ok());
    let decoded: Option<Vec<Option<Datum>>> = decoded.collect();
    let note = if decoded.is_some() { "" } else { " (first key with the recorded prefix)" };
    let values = match decoded.and_then(|values| values.into_iter().collect::<Option<Vec<Datum>>>()) {
        Some(values) => values,
        None => {
            let snapshot = client.snapshot(client.timestamp().await.ok()?);
            let options = ScanOptions { limit: Some(1), ..ScanOptions::default() };
            let first = snapshot.scan(KeyRange::prefix(key), options).collect().await.ok()?.pop()?;
            if index_id.is_some() {
                values_of_entry(table, index, &first.key, &first.value).ok()?
            } else {
                let handle = handle_of_row_key(table, &first.key).ok()?;
                let row = decode_row(&EvalContext::default(), table, &handle, &first.value).ok()?;
                index.columns.iter().map(|part| row[part.offset].clone()).collect()
            }
        }
    };
    let described = index.columns.iter().zip(types()).zip(values).map(|((part, ty), value)| {
        let name = &table.columns[part.offset].name;
        match &value {
            Datum::Null => format!("{name} NULL"),
            Datum::Bytes(bytes) => format!("{name} x'{}'", hex::encode(bytes)),
            _ if ty.is_numeric() => format!("{name} {}", to_text(&value, ty)),
            _ => format!("{name} '{}'", to_text(&value, ty)),
        }
    });
    Some(described.collect::<Vec<_>>().join(", ") + note)
}

/// Formats the integer handle of a row key, such as `id 5`, which needs no privilege on the table.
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
