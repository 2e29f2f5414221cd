//! What keys mean.

use rutile_catalog::model::{HandleKind, InfoSchema, TableId};
use rutile_proto::codec;

/// What a key belongs to, in about the order of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    Catalog,
    /// Rows, or the entries of an index.
    Table(TableId, Option<i64>),
    /// Clients of the key-value store.
    Others,
}

/// A key's owner, and what follows the owner's part.
pub fn split(key: &[u8]) -> (Owner, &[u8]) {
    let of_table = || {
        let mut rest = key.strip_prefix(b"t")?;
        let table = TableId(codec::decode_i64(&mut rest).ok()?);
        if let Some(rest) = rest.strip_prefix(b"_r") {
            return Some((Owner::Table(table, None), rest));
        }
        rest = rest.strip_prefix(b"_i")?;
        Some((Owner::Table(table, Some(codec::decode_i64(&mut rest).ok()?)), rest))
    };
    let own = ["m/", "m_account", "mauto", "mbackup", "mconsole", "mlock", "mrestore", "mstat", "mtask"];
    of_table().unwrap_or_else(|| {
        (
            if own.iter().any(|own| key.starts_with(own.as_bytes())) {
                Owner::Catalog
            } else {
                Owner::Others
            },
            key,
        )
    })
}

/// `shop.item`, `shop.item, index price`.
pub fn name(owner: Owner, schema: &InfoSchema) -> String {
    let Owner::Table(id, index) = owner else {
        return if owner == Owner::Catalog { "the catalog" } else { "keys of other clients" }.to_owned();
    };
    let whole = schema.table_by_id(id).map(|(database, table)| (database, table));
    let Some((database, table)) =
        whole.or_else(|| schema.all_tables().find(|(_, table)| table.physical_of(id).is_some()))
    else {
        return format!("table {id}, not in use");
    };
    let partition =
        table.partitioning.iter().flat_map(|all| all.physical()).find(|partition| partition.id == id);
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

/// `id 5`, of a row with a number for its key. Other values are the business of those who may read the table.
pub fn row_number(key: &[u8], schema: &InfoSchema) -> Option<String> {
    let (Owner::Table(id, None), mut rest) = split(key) else { return None };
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
