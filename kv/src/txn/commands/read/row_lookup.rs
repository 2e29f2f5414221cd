//! Follows the index entries of a scan or a batch get to their rows, which saves the client a request.
//!
//! This is best effort. The client itself reads a row that is locked, lies in a region that another store leads,
//! or does not fit in the response.

use std::sync::Arc;

use rutile_proto::kvrpcpb::{Context, KvPair, RowLookup};
use rutile_proto::{key, metapb};
use rutile_types::index_key;
use rutile_types::scan::{INDEX_ID_LEN, PREFIX_LEN, RECORD_PREFIX_SEP, split_value};

use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::pair::Arena;
use crate::txn::scheduler::Scheduler;

/// The rows to read in one region.
struct RegionRows {
    region: Arc<metapb::Region>,
    keys: Vec<Key>,
    /// The position of each key's entry.
    positions: Vec<usize>,
}

impl Scheduler {
    /// Returns the row of each entry, or an empty pair if it was not read. `ctx` is that of the entries' region.
    pub(super) async fn rows_of_entries(
        &self,
        ctx: &Context,
        options: &ReadOptions,
        lookup: &RowLookup,
        entries: &[KvPair],
        mut bytes_left: usize,
    ) -> Vec<KvPair> {
        let mut rows = vec![KvPair::default(); entries.len()];
        for RegionRows { region, keys, positions } in self.row_keys_by_region(lookup, entries) {
            let Some(ctx) = self.leader_context(ctx, &region) else { continue };
            let Ok(pairs) = self.read_keys(&ctx, options, &keys, bytes_left).await else { continue };
            for (position, pair) in positions.into_iter().zip(pairs) {
                if let Some(row) = pair.filter(|pair| pair.error.is_none()) {
                    bytes_left = bytes_left.saturating_sub(row.key.len() + row.value.len());
                    rows[position] = KvPair { commit_ts: 0, ..row };
                }
            }
        }
        rows
    }

    /// Groups the entries' row keys by the local regions that contain them.
    fn row_keys_by_region(&self, lookup: &RowLookup, entries: &[KvPair]) -> Vec<RegionRows> {
        let mut groups = Vec::<RegionRows>::new();
        let mut arena = Arena::default();
        let mut raw = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let Some((table, handle)) = table_and_handle(lookup, entry) else { break };
            raw.clear();
            raw.extend_from_slice(table);
            raw.extend_from_slice(RECORD_PREFIX_SEP);
            raw.extend_from_slice(handle);
            let row_key = Key::from_raw(&arena.value(&raw));
            let holds_key = |group: &&mut RegionRows| {
                key::in_range(row_key.encoded(), &group.region.start_key, &group.region.end_key)
            };
            if let Some(group) = groups.iter_mut().rev().find(holds_key) {
                group.keys.push(row_key);
                group.positions.push(position);
            } else if let Some(region) = self.raft().region_by_key(row_key.encoded()) {
                groups.push(RegionRows { region, keys: vec![row_key], positions: vec![position] });
            }
        }
        groups
    }

    /// Returns `ctx` addressed to `region`, if this store can read that region at once.
    fn leader_context(&self, ctx: &Context, region: &metapb::Region) -> Option<Context> {
        if region.id == ctx.region_id {
            return Some(ctx.clone());
        }
        let status =
            self.raft().peer_status(region.id()).filter(|status| status.is_leader && status.has_lease)?;
        let region_id = region.id;
        let region_epoch = region.region_epoch;
        // A read index covers only the entries' region.
        let ctx = Context { replica_read: false, read_index: None, ..ctx.clone() };
        Some(Context { region_id, region_epoch, peer: status.leader, term: 0, ..ctx })
    }
}

/// Returns the table prefix and the row handle of an index entry, or `None` if the pair is not one.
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
