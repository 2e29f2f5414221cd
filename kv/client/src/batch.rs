//! Batches of write requests, and their size limits.
//!
//! A store turns each request into one Raft entry, which TiKV limits to 8 MiB by default. The entry is larger
//! than the request: keys are encoded and appear in several records, and every lock repeats the primary key.
//! Batches are therefore bounded by an estimate of the entry, and by their number of keys, which determines
//! how long a request holds its latches.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::codec;
use rutile_proto::kvrpcpb::{Context, Mutation};

use crate::backoff::Backoff;
use crate::error::Result;
use crate::region_cache::Region;
use crate::sender::{ClusterHandle, SendOutcome};
use crate::transport::StoreRpc;

/// Maximum number of keys in a write request.
pub(crate) const KEYS_MAX: usize = 8192;
/// Maximum estimated size of the Raft entry of a request with more than one key.
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// Maximum number of records that a request changes per key. A rollback deletes the lock, the value and an
/// earlier rollback record, and writes its own.
const RECORDS_PER_KEY_MAX: usize = 4;
/// Size of the timestamps, flags and framing of one key's records.
const KEY_OVERHEAD_BYTES: usize = 128;
/// Maximum size of a value that is stored inside its lock, and that a commit therefore writes again.
const INLINE_VALUE_BYTES_MAX: usize = 4096;

/// Returns an upper bound of what writing one key adds to a Raft entry. `stored_bytes` is the size of its
/// value plus, for a lock or a prewrite, the size of the primary key.
pub(crate) fn entry_bytes(key: &[u8], stored_bytes: usize) -> usize {
    let encoded_key_bytes = (key.len() / 8 + 1) * 9;
    RECORDS_PER_KEY_MAX * encoded_key_bytes + stored_bytes + KEY_OVERHEAD_BYTES
}

/// Returns an upper bound of what committing, rolling back or releasing the lock of `key` adds to a Raft
/// entry. `value_bytes` is the size of the prewritten value, or `None` if it is unknown.
pub(crate) fn unlock_entry_bytes(key: &[u8], value_bytes: Option<usize>) -> usize {
    entry_bytes(key, value_bytes.unwrap_or(usize::MAX).min(INLINE_VALUE_BYTES_MAX))
}

/// Returns how many leading items fit in one request, given the [`entry_bytes`] of each. The first item
/// always fits, so an oversized one is sent alone and the store decides on it.
pub(crate) fn leading_len(entry_bytes: impl Iterator<Item = usize>) -> usize {
    let mut total = 0;
    let fits = |&(index, bytes): &(usize, usize)| {
        total += bytes;
        index == 0 || total <= ENTRY_BYTES_MAX
    };
    entry_bytes.take(KEYS_MAX).enumerate().take_while(fits).count()
}

/// Splits the items of each region into batches that fit in one request, preserving their order.
pub(crate) fn split<T>(
    groups: Vec<(Arc<Region>, Vec<T>)>,
    entry_bytes: impl Fn(&T) -> usize,
) -> Vec<(Arc<Region>, Vec<T>)> {
    let batch_len = |items: &[T]| leading_len(items.iter().map(&entry_bytes));
    if groups.iter().all(|(_, items)| batch_len(items) == items.len()) {
        return groups;
    }
    let mut batches = Vec::new();
    for (region, items) in groups {
        let mut rest = items.into_iter();
        while let len @ 1.. = batch_len(rest.as_slice()) {
            batches.push((Arc::clone(&region), rest.by_ref().take(len).collect()));
        }
    }
    batches
}

/// An item of a request that concerns one transactional key.
pub(crate) trait Keyed {
    /// Returns the key in request form.
    fn raw_key(&self) -> &[u8];
}

impl Keyed for Bytes {
    fn raw_key(&self) -> &[u8] {
        self
    }
}

impl Keyed for Mutation {
    fn raw_key(&self) -> &[u8] {
        &self.key
    }
}

fn encode_key<T: Keyed>(item: &T, out: &mut Vec<u8>) {
    codec::encode_bytes(out, item.raw_key());
}

/// Items that are sent to their regions, one batch at a time.
pub(crate) struct BatchQueue<T> {
    /// The items whose regions are not known. They follow `batches`.
    ungrouped: Vec<T>,
    batches: VecDeque<(Arc<Region>, Vec<T>)>,
}

impl<T: Keyed> BatchQueue<T> {
    pub fn new(items: Vec<T>) -> Self {
        BatchQueue { ungrouped: items, batches: VecDeque::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.ungrouped.is_empty() && self.batches.is_empty()
    }

    /// Adds items that must be sent again.
    pub fn put_back(&mut self, items: Vec<T>) {
        self.ungrouped.extend(items);
    }

    /// Sends batches until a region responds to one, and returns that batch and the response. The queue must
    /// not be empty.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn send<R: StoreRpc>(
        &mut self,
        cluster: &ClusterHandle,
        entry_bytes: impl Fn(&T) -> usize,
        request: impl Fn(&[T]) -> R,
        adjust: impl Fn(&mut Context),
        backoff: &mut Backoff,
    ) -> Result<(Vec<T>, R::Response)> {
        loop {
            if self.batches.is_empty() {
                let items = std::mem::take(&mut self.ungrouped);
                let groups = cluster.group_by_region(items, encode_key::<T>, backoff).await?;
                self.batches = split(groups, &entry_bytes).into();
            }
            let (region, batch) = self.batches.pop_front().expect("the queue is not empty");
            let sent = cluster.send(&region, request(&batch), &adjust, backoff).await?;
            match sent {
                SendOutcome::Response(response) => return Ok((batch, response)),
                SendOutcome::Relocate => self.put_back(batch),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_proto::metapb;

    use super::*;

    fn batch_lens(entry_bytes: Vec<usize>) -> Vec<usize> {
        let meta = metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch::default()),
            peers: vec![metapb::Peer::default()],
            ..Default::default()
        };
        let region = Arc::new(Region::new(meta, None).unwrap());
        split(vec![(region, entry_bytes)], |bytes| *bytes).iter().map(|(_, batch)| batch.len()).collect()
    }

    #[test]
    fn batches_are_bounded_by_count_and_size() {
        assert_eq!(batch_lens(vec![1; KEYS_MAX]), [KEYS_MAX]);
        assert_eq!(batch_lens(vec![1; 2 * KEYS_MAX + 1]), [KEYS_MAX, KEYS_MAX, 1]);
        assert_eq!(batch_lens(vec![ENTRY_BYTES_MAX / 2; 5]), [2, 2, 1]);
    }

    #[test]
    fn oversized_item_is_sent_alone() {
        assert_eq!(batch_lens(vec![1, 1, ENTRY_BYTES_MAX + 1, 1]), [2, 1, 1]);
    }
}
