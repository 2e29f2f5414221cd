//! Rows of keys, page by page, in the order of the keys.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use rutile_client::{KvPair, ReadView};

use rutile_error::Result;

/// Keys whose rows are wanted.
#[derive(Default)]
pub(crate) struct RowFetch {
    keys: VecDeque<Bytes>,
    /// Read before their turn.
    ahead: HashMap<Bytes, Bytes>,
}

impl RowFetch {
    pub(crate) fn of(keys: Vec<Bytes>) -> RowFetch {
        RowFetch { keys: keys.into(), ahead: HashMap::new() }
    }

    /// The rows of the next keys, as far as they are there: as many as fit into an answer. `None` when all keys are read.
    pub(crate) async fn next(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        if self.keys.is_empty() {
            return Ok(None);
        }
        let unread = self.keys.iter().filter(|key| !self.ahead.contains_key(*key)).cloned().collect();
        let (found, left) = view.batch_get_page(unread).await?;
        if self.ahead.is_empty() {
            self.ahead = found;
        } else {
            self.ahead.extend(found);
        }
        let left: HashSet<Bytes> = left.into_iter().collect();
        let mut rows = Vec::with_capacity(self.keys.len());
        while let Some(key) = self.keys.pop_front_if(|key| !left.contains(key)) {
            if let Some(value) = self.ahead.remove(&key) {
                rows.push(KvPair { key, value });
            }
        }
        Ok(Some(rows))
    }
}
