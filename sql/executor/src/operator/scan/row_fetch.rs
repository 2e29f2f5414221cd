//! Fetches rows by key with paged batch gets, preserving the order of the keys.

use std::collections::{HashSet, VecDeque};

use bytes::Bytes;
use rutile_base::future::boxed;
use rutile_client::{KvPair, ReadView};

use rutile_error::Result;

/// The key of a row, and its value if that has arrived already.
pub(super) type RowSlot = (Bytes, Option<Bytes>);

/// The keys whose rows remain to be returned.
#[derive(Default)]
pub(crate) struct RowFetch {
    slots: VecDeque<RowSlot>,
}

impl RowFetch {
    pub(crate) fn new(keys: Vec<Bytes>) -> RowFetch {
        RowFetch { slots: keys.into_iter().map(|key| (key, None)).collect() }
    }

    pub(super) fn from_slots(slots: Vec<RowSlot>) -> RowFetch {
        RowFetch { slots: slots.into() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the existing rows of the next keys, as many as fit in one response, or `None` when all keys
    /// have been read.
    pub(crate) async fn next(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        if self.slots.is_empty() {
            return Ok(None);
        }
        if let [(key, value @ None)] = self.slots.make_contiguous() {
            *value = boxed(|| view.get(key)).await?;
            let row = self.slots.pop_front().and_then(|(key, value)| Some(KvPair { key, value: value? }));
            return Ok(Some(row.into_iter().collect()));
        }
        let unread = self.slots.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key.clone());
        let unread = unread.collect::<Vec<_>>();
        let mut complete = self.slots.len();
        if !unread.is_empty() {
            let (mut values, remaining) = boxed(|| view.batch_get_page(unread)).await?;
            for (key, value) in self.slots.iter_mut().filter(|(_, value)| value.is_none()) {
                *value = values.remove(key);
            }
            let remaining: HashSet<Bytes> = remaining.into_iter().collect();
            complete = self.slots.iter().position(|(key, _)| remaining.contains(key)).unwrap_or(complete);
        }
        let mut rows = Vec::with_capacity(complete);
        rows.extend(
            self.slots.drain(..complete).filter_map(|(key, value)| Some(KvPair { key, value: value? })),
        );
        Ok(Some(rows))
    }
}
