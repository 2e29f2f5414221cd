//! Follows the index entries of a scan or a batch get to their rows, which saves the client a request.
//!
//! This is best effort. The client itself reads a row that is locked or being written, lies in a region that
//! another store leads, or does not fit in the response.

use std::sync::Arc;

use rutile_proto::kvrpcpb::{Context, KvPair, RowLookup};
use rutile_proto::{key, metapb};

use super::batch_get::read_keys;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Returns the row key of each index entry, up to the first pair that is not an index entry. The caller
/// supplies this function, because the format of an index entry belongs to the SQL layer.
pub type RowKeyDecoder = fn(&RowLookup, &[KvPair]) -> Vec<Key>;

/// The rows to read in one region.
struct RegionRows {
    region: Arc<metapb::Region>,
    keys: Vec<Key>,
    /// The position of each key's entry.
    positions: Vec<usize>,
}

/// Returns the row of each entry, or an empty pair if it was not read. `ctx` addresses the region of the
/// entries.
pub(super) fn rows_of_entries(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    row_keys: RowKeyDecoder,
    lookup: &RowLookup,
    entries: &[KvPair],
    mut bytes_left: usize,
) -> Vec<KvPair> {
    let mut rows = vec![KvPair::default(); entries.len()];
    for RegionRows { region, keys, positions } in group_by_region(scheduler, row_keys(lookup, entries)) {
        let Some(ctx) = leader_context(scheduler, ctx, &region) else { continue };
        let Ok(pairs) = read_keys(scheduler, &ctx, options, &keys, bytes_left, None) else { continue };
        for (position, pair) in positions.into_iter().zip(pairs) {
            if let Some(row) = pair.filter(|pair| pair.error.is_none()) {
                bytes_left = bytes_left.saturating_sub(row.key.len() + row.value.len());
                rows[position] = KvPair { commit_ts: 0, ..row };
            }
        }
    }
    rows
}

/// Groups row keys by the local regions that contain them.
fn group_by_region(scheduler: &Scheduler, row_keys: Vec<Key>) -> Vec<RegionRows> {
    let mut groups = Vec::<RegionRows>::new();
    let count = row_keys.len();
    for (position, row_key) in row_keys.into_iter().enumerate() {
        let holds_key = |group: &&mut RegionRows| {
            key::in_range(row_key.encoded(), &group.region.start_key, &group.region.end_key)
        };
        if let Some(group) = groups.iter_mut().rev().find(holds_key) {
            group.keys.push(row_key);
            group.positions.push(position);
        } else if let Some(region) = scheduler.raft().region_by_key(row_key.encoded()) {
            // Usually all rows are in one region.
            let capacity = if groups.is_empty() { count } else { 1 };
            let mut group = RegionRows {
                region,
                keys: Vec::with_capacity(capacity),
                positions: Vec::with_capacity(capacity),
            };
            group.keys.push(row_key);
            group.positions.push(position);
            groups.push(group);
        }
    }
    groups
}

/// Returns `ctx` addressed to `region`, if this store can read that region at once.
fn leader_context(scheduler: &Scheduler, ctx: &Context, region: &metapb::Region) -> Option<Context> {
    if region.id == ctx.region_id {
        return Some(ctx.clone());
    }
    let status =
        scheduler.raft().peer_status(region.id()).filter(|status| status.is_leader && status.has_lease)?;
    let region_id = region.id;
    let region_epoch = region.region_epoch;
    // A read index covers only the entries' region.
    let ctx = Context { replica_read: false, read_index: None, ..ctx.clone() };
    Some(Context { region_id, region_epoch, peer: status.leader, term: 0, ..ctx })
}
