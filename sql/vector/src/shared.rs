//! The state that the sessions of one SQL server share for each vector index: its cached directory, and the
//! backlog of partitions to maintain. Losing it costs only speed and recall, until writes or searches fill
//! the backlog again.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_client::{Client, ReadView, ScanOptions, Transaction};
use rutile_error::Result;
use rutile_schema::model::{IndexId, IndexInfo, TableId, TableInfo};
use tokio::sync::OnceCell;

use super::directory::{Directory, PartitionId};
use super::keys::{self, Keys, Metadata};

/// Number of changes after which a partition is visited while the index is being written.
pub(super) const VISIT_CHANGES: usize = 48;
/// Time without writes after which every changed partition is visited.
const IDLE_TIME: Duration = Duration::from_secs(1);

pub(super) type IndexKey = (TableId, IndexId);

/// One server's state of a vector index.
pub struct VectorIndex {
    pub keys: Keys,
    id: IndexKey,
    /// The server's indexes that are new or may have a backlog.
    marked: Arc<Mutex<HashSet<IndexKey>>>,
    directory: Mutex<Arc<Directory>>,
    pub(super) backlog: Mutex<Backlog>,
    /// Held while this server maintains the index. Other servers may do so at the same time.
    pub(super) maintaining: Arc<tokio::sync::Mutex<()>>,
}

/// The metadata of an index in one snapshot.
pub(super) struct Layout {
    pub directory: Arc<Directory>,
    /// The key of each marker, with its partition.
    pub markers: Vec<(PartitionId, Bytes)>,
}

/// The number of changes to each partition.
pub(super) type Changes = HashMap<PartitionId, usize>;

#[derive(Default)]
pub(super) struct Backlog {
    /// The changes of running transactions, by the address of each.
    running: HashMap<usize, (Weak<OnceCell<Transaction>>, Changes)>,
    /// The changes since each partition's last visit.
    pub changes: Changes,
    pub paused_until: HashMap<PartitionId, Instant>,
    written_at: Option<Instant>,
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.running.is_empty() && self.changes.is_empty()
    }

    pub fn add(&mut self, changes: Changes) {
        for (partition, count) in changes {
            *self.changes.entry(partition).or_default() += count;
        }
    }

    /// Takes over the changes of the transactions that have ended, and returns whether there is any work.
    pub fn collect_ended(&mut self, now: Instant) -> bool {
        let ended: Vec<_> = self.running.extract_if(|_, (txn, _)| txn.strong_count() == 0).collect();
        for (_, (_, changes)) in ended {
            self.add(changes);
            self.written_at = Some(now);
        }
        !self.changes.is_empty()
    }

    /// Removes and returns the partition that needs a visit most.
    pub fn next_due(&mut self, now: Instant) -> Option<PartitionId> {
        self.paused_until.retain(|_, until| *until > now);
        let is_idle = self.written_at.is_none_or(|written_at| now >= written_at + IDLE_TIME);
        let due = self.changes.iter().filter(|(partition, count)| {
            (is_idle || **count >= VISIT_CHANGES) && !self.paused_until.contains_key(*partition)
        });
        let (&partition, _) = due.max_by_key(|(_, count)| **count)?;
        self.changes.remove(&partition);
        Some(partition)
    }
}

impl VectorIndex {
    /// Creates the state of an index, with an empty cache and an empty backlog.
    pub(super) fn new(
        table: &TableInfo,
        index: &IndexInfo,
        marked: Arc<Mutex<HashSet<IndexKey>>>,
    ) -> VectorIndex {
        VectorIndex {
            keys: Keys::new(table, index),
            id: (table.id, index.id),
            marked,
            directory: Mutex::default(),
            backlog: Mutex::default(),
            maintaining: Arc::default(),
        }
    }

    /// Has the next search for maintenance examine this index.
    pub(super) fn mark(&self) {
        self.marked.lock().insert(self.id);
    }

    /// Reads the directory and the markers of a snapshot. If the cache is current, this is one short scan.
    pub(super) async fn layout(&self, view: &ReadView) -> Result<Layout> {
        let mut directory = Arc::clone(&*self.directory.lock());
        loop {
            // The last cached record is read again, to find out whether the snapshot has it.
            let known = directory.records();
            let range = self.keys.metadata_from(known.saturating_sub(1));
            let pairs = view.scan(range.clone(), ScanOptions::default()).collect().await?;
            if known > 0 && pairs.first().is_none_or(|pair| pair.key != range.start) {
                directory = Arc::default();
                continue;
            }
            let mut markers = Vec::new();
            for pair in pairs.into_iter().skip(usize::from(known > 0)) {
                match keys::decode_metadata(&pair)? {
                    Metadata::Marker(partition) => markers.push((partition, pair.key)),
                    Metadata::Centroid { position, partition, centroid } => {
                        let is_next = position == directory.records();
                        if !is_next || !Arc::make_mut(&mut directory).apply(partition, centroid) {
                            return Err(keys::malformed());
                        }
                    }
                }
            }
            let mut cached = self.directory.lock();
            if directory.records() > cached.records() {
                *cached = Arc::clone(&directory);
            }
            return Ok(Layout { directory, markers });
        }
    }

    /// Returns the current directory, by which a writer places its entries.
    ///
    /// # Errors
    ///
    /// Fails if PD or a store is unavailable, or the directory is malformed.
    pub async fn latest_directory(&self, client: &Client) -> Result<Arc<Directory>> {
        let view = ReadView::from(client.snapshot(client.timestamp().await?));
        Ok(self.layout(&view).await?.directory)
    }

    /// Records that a transaction has put an entry into a partition. The change counts once `txn` has been
    /// dropped.
    pub fn record_write(&self, txn: Weak<OnceCell<Transaction>>, partition: PartitionId) {
        let mut backlog = self.backlog.lock();
        let (_, changes) =
            backlog.running.entry(txn.as_ptr().addr()).or_insert_with(|| (txn, Changes::new()));
        *changes.entry(partition).or_default() += 1;
        self.mark();
    }

    /// Makes a partition due for a visit.
    pub(super) fn request_visit(&self, partition: PartitionId) {
        self.backlog.lock().changes.insert(partition, VISIT_CHANGES);
        self.mark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_due_after_their_transaction_ends() {
        let mut backlog = Backlog::default();
        let now = Instant::now();
        let txn = Arc::new(OnceCell::new());
        let changes = Changes::from([(PartitionId(1), 1), (PartitionId(2), VISIT_CHANGES)]);
        backlog.running.insert(0, (Arc::downgrade(&txn), changes));
        assert!(!backlog.collect_ended(now));
        drop(txn);
        assert!(backlog.collect_ended(now));
        assert_eq!([backlog.next_due(now), backlog.next_due(now)], [Some(PartitionId(2)), None]);
        backlog.paused_until.insert(PartitionId(1), now + 2 * IDLE_TIME);
        assert_eq!(backlog.next_due(now + IDLE_TIME), None);
        assert_eq!(backlog.next_due(now + 2 * IDLE_TIME), Some(PartitionId(1)));
    }
}
