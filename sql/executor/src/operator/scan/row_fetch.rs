//! Fetches rows by key with paged batch gets, preserving the order of the keys.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use rutile_client::{KvPair, ReadView};

use rutile_error::Result;

/// The keys whose rows remain to be fetched.
#[derive(Default)]
pub(crate) struct RowFetch {
    keys: VecDeque<Bytes>,
    /// Rows that arrived before those of earlier keys.
    prefetched: HashMap<Bytes, Bytes>,
}

impl RowFetch {
    pub(crate) fn new(keys: Vec<Bytes>) -> RowFetch {
        RowFetch { keys: keys.into(), prefetched: HashMap::new() }
    }

    /// Returns the existing rows of the next keys, as many as fit in one response, or `None` when all keys
    /// have been read.
    pub(crate) async fn next(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        if self.keys.is_empty() {
            return Ok(None);
        }
        let unread = self.keys.iter().filter(|key| !self.prefetched.contains_key(*key)).cloned().collect();
        let (values, remaining) = view.batch_get_page(unread).await?;
        if self.prefetched.is_empty() {
            self.prefetched = values;
        } else {
            self.prefetched.extend(values);
        }
        let remaining: HashSet<Bytes> = remaining.into_iter().collect();
        let mut rows = Vec::with_capacity(self.keys.len());
        while let Some(key) = self.keys.pop_front_if(|key| !remaining.contains(key)) {
            if let Some(value) = self.prefetched.remove(&key) {
                rows.push(KvPair { key, value });
            }
        }
        Ok(Some(rows))
    }
}
