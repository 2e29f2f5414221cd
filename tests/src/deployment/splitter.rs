//! Splits small tables and their indexes into several regions, as if they were large.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use rutile_client::{Client, KvPair, ScanOptions};
use rutile_proto::key::KeyRange;
use rutile_proto::reserved;
use tokio::sync::Mutex;

/// Length of the prefix of a table's rows: `t`, the table id and `_r`.
const ROW_PREFIX_BYTES: usize = 11;
/// Length of the prefix of an index's entries: `t`, the table id, `_i` and the index id.
const INDEX_PREFIX_BYTES: usize = 19;
/// Number of keys that one scan reads.
const SCAN_KEYS_MAX: usize = 256;
/// A search covers only the keys around the last prefixes that were split, up to this number of prefixes.
/// That bounds the cost of a search, and tests rarely return to older tables.
const RECENT_PREFIXES: usize = 12;
/// Time limit of a search, which may meet the locks of a transaction that the test keeps open.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits the rows of each table, and the entries of each index, once they have two keys.
pub struct Splitter {
    client: Client,
    /// The prefixes of the rows and indexes that have been split.
    prefixes: Mutex<BTreeSet<Bytes>>,
}

fn prefix(pair: &KvPair) -> Bytes {
    let is_index = pair.key.get(ROW_PREFIX_BYTES - 1) == Some(&b'i');
    pair.key.slice(..pair.key.len().min(if is_index { INDEX_PREFIX_BYTES } else { ROW_PREFIX_BYTES }))
}

impl Splitter {
    /// Connects to a cluster.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub async fn connect(pd_endpoints: &[String]) -> Result<Splitter> {
        Ok(Splitter { client: Client::connect(pd_endpoints).await?, prefixes: Mutex::default() })
    }

    /// Returns the number of splits so far.
    pub async fn split_count(&self) -> usize {
        self.prefixes.lock().await.len()
    }

    /// Splits what has been committed since the last call. After a failure, the next call tries again.
    pub async fn split_new_tables(&self) {
        let mut prefixes = self.prefixes.lock().await;
        drop(tokio::time::timeout(SEARCH_TIMEOUT, self.search(&mut prefixes)).await);
    }

    async fn search(&self, prefixes: &mut BTreeSet<Bytes>) -> Result<()> {
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        let options = ScanOptions { limit: Some(SCAN_KEYS_MAX), key_only: true, ..ScanOptions::default() };
        let tables = KeyRange::prefix(reserved::TABLES);
        let after = |prefix: &Bytes| KeyRange::prefix(prefix).end;
        let mut start = prefixes.iter().nth_back(RECENT_PREFIXES).map_or(tables.start, after);
        while start < tables.end {
            let end = prefixes.range(start.clone()..).next().unwrap_or(&tables.end).clone();
            let mut pairs = Vec::new();
            if start < end {
                pairs = snapshot.scan(KeyRange::new(start, end.clone()), options).collect().await?;
            }
            for group in pairs.chunk_by(|a, b| prefix(a) == prefix(b)).filter(|group| group.len() > 1) {
                self.client.split_region(&group[group.len() / 2].key).await?;
                prefixes.insert(prefix(&group[0]));
            }
            start = after(&pairs.get(SCAN_KEYS_MAX - 1).map_or(end, prefix));
        }
        Ok(())
    }
}
