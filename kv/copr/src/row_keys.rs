//! Derives the keys of rows from the index entries that point to them.

use rutile_kv_txn::mvcc::key::Key;
use rutile_kv_txn::mvcc::pair::Arena;
use rutile_proto::kvrpcpb::{KvPair, RowLookup};
use rutile_types::index_key;
use rutile_types::scan::{INDEX_ID_LEN, PREFIX_LEN, RECORD_PREFIX_SEP, split_value};

/// Returns the row key of each entry, up to the first pair that is not an index entry.
#[must_use]
pub fn row_keys(lookup: &RowLookup, entries: &[KvPair]) -> Vec<Key> {
    let mut keys = Vec::with_capacity(entries.len());
    let mut arena = Arena::default();
    let mut raw = Vec::new();
    for entry in entries {
        let Some((table, handle)) = table_and_handle(lookup, entry) else { break };
        raw.clear();
        raw.extend_from_slice(table);
        raw.extend_from_slice(RECORD_PREFIX_SEP);
        raw.extend_from_slice(handle);
        keys.push(Key::from_raw(&arena.value(&raw)));
    }
    keys
}

/// Returns the table prefix and the row handle of an index entry, or `None` if the pair is not an index
/// entry.
fn table_and_handle<'e>(lookup: &RowLookup, entry: &'e KvPair) -> Option<(&'e [u8], &'e [u8])> {
    let table = entry.key.get(..PREFIX_LEN - RECORD_PREFIX_SEP.len())?;
    if let (Some(handle), _) = split_value(&entry.value).ok()? {
        return Some((table, handle));
    }
    let mut rest = entry.key.get(PREFIX_LEN + INDEX_ID_LEN..)?;
    for part in &lookup.parts {
        let value_len = part.value_len.map(|len| len as usize);
        rest = rest.get(index_key::part_len(rest, value_len, part.descending).ok()?..)?;
    }
    Some((table, rest))
}
