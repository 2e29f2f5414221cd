//! The state that the sessions of one SQL server share for each vector index: its cached directory, and the backlog
//! of partitions to maintain. Losing it costs only speed and recall, until writes or searches fill the backlog again.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_client::{Client, ReadView, ScanOptions, Transaction};
use rutile_error::Result;
use rutile_error::panic::catch_panic;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::directory::{Directory, PartitionId};
use super::keys::{self, Keys, Metadata};
use super::maintenance;
use crate::model::{IndexId, IndexInfo, InfoSchema, TableId, TableInfo};

/// Number of changes after which a partition is visited while the index is being written.
pub(super) const VISIT_CHANGES: usize = 48;
/// Time without writes after which every changed partition is visited.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// A visit that could not finish its work is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The vector indexes that this server has used.
#[derive(Default)]
pub struct VectorIndexes(Mutex<HashMap<(TableId, IndexId), Arc<VectorIndex>>>);

/// One server's state of a vector index.
pub struct VectorIndex {
    pub keys: Keys,
    directory: Mutex<Arc<Directory>>,
    backlog: Mutex<Backlog>,
    /// Held while this server maintains the index. Other servers may do so at the same time.
    maintaining: Arc<tokio::sync::Mutex<()>>,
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
struct Backlog {
    /// The changes of running transactions, by the address of each.
    running: HashMap<usize, (Weak<OnceCell<Transaction>>, Changes)>,
    /// The changes since each partition's last visit.
    changes: Changes,
    paused_until: HashMap<PartitionId, Instant>,
    written_at: Option<Instant>,
}

impl Backlog {
    fn add(&mut self, changes: Changes) {
        for (partition, count) in changes {
            *self.changes.entry(partition).or_default() += count;
        }
    }

    /// Takes over the changes of the transactions that have ended, and returns whether there is any work.
    fn collect_ended(&mut self, now: Instant) -> bool {
        let ended: Vec<_> = self.running.extract_if(|_, (txn, _)| txn.strong_count() == 0).collect();
        for (_, (_, changes)) in ended {
            self.add(changes);
            self.written_at = Some(now);
        }
        !self.changes.is_empty()
    }

    /// Removes and returns the partition that needs a visit most.
    fn next_due(&mut self, now: Instant) -> Option<PartitionId> {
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

impl VectorIndexes {
    /// Returns the state of an index.
    pub fn get(&self, table: &TableInfo, index: &IndexInfo) -> Arc<VectorIndex> {
        let new = || {
            Arc::new(VectorIndex {
                keys: Keys::new(table, index),
                directory: Mutex::default(),
                backlog: Mutex::default(),
                maintaining: Arc::default(),
            })
        };
        Arc::clone(self.0.lock().entry((table.id, index.id)).or_insert_with(new))
    }

    /// Forgets the dropped indexes, and starts a maintenance task for each public index that needs one.
    pub fn start_maintenance(&self, schema: &InfoSchema, client: &Client, stop: &CancellationToken) {
        self.0.lock().retain(|(table, id), index| {
            let table = schema.table_by_id(*table).map(|(_, table)| table);
            let Some(info) = table.and_then(|table| table.indexes.iter().find(|info| info.id == *id)) else {
                return false;
            };
            if let Ok(guard) = Arc::clone(&index.maintaining).try_lock_owned()
                && index.backlog.lock().collect_ended(Instant::now())
                && info.state.is_public()
            {
                let (index, client, stop) = (Arc::clone(index), client.clone(), stop.clone());
                tokio::spawn(async move {
                    stop.run_until_cancelled(index.work_off_backlog(&client)).await;
                    drop(guard);
                });
            }
            true
        });
    }

    /// Clusters the unassigned entries of a table's public vector indexes, and waits for that. Whatever remains after
    /// a failure or cancellation is left to background maintenance.
    pub fn cluster<'a>(
        &'a self,
        table: &'a TableInfo,
        client: &'a Client,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let is_vector = |info: &&Arc<IndexInfo>| info.kind.is_vector() && info.state.is_public();
            let indexes: Vec<_> =
                table.indexes.iter().filter(is_vector).map(|info| self.get(table, info)).collect();
            for index in indexes {
                let work = async {
                    let _guard = index.maintaining.lock().await;
                    let is_clustered =
                        index.latest_directory(client).await.is_ok_and(|found| found.partitions() > 0);
                    if !is_clustered {
                        index.request_visit(PartitionId::UNASSIGNED);
                    }
                    index.work_off_backlog(client).await;
                };
                cancel.run_until_cancelled(Box::pin(work)).await;
            }
        })
    }
}

impl VectorIndex {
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

    /// Records that a transaction has put an entry into a partition. The change counts once `txn` has been dropped.
    pub fn record_write(&self, txn: Weak<OnceCell<Transaction>>, partition: PartitionId) {
        let mut backlog = self.backlog.lock();
        let (_, changes) =
            backlog.running.entry(txn.as_ptr().addr()).or_insert_with(|| (txn, Changes::new()));
        *changes.entry(partition).or_default() += 1;
    }

    /// Makes a partition due for a visit.
    pub(super) fn request_visit(&self, partition: PartitionId) {
        self.backlog.lock().changes.insert(partition, VISIT_CHANGES);
    }

    /// Visits partitions until none is due. The changes of transactions that end meanwhile wait for the next call.
    async fn work_off_backlog(&self, client: &Client) {
        loop {
            let started_at = Instant::now();
            let Some(partition) = self.backlog.lock().next_due(started_at) else { return };
            // If this future is dropped, the next search finds what is left to do.
            let mut changes = Changes::new();
            let visit = Box::pin(maintenance::visit(self, partition, client, &mut changes));
            let is_finished = catch_panic("vector index maintenance", visit).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "vector index maintenance will be retried");
                changes.insert(partition, VISIT_CHANGES);
                false
            });
            let mut backlog = self.backlog.lock();
            backlog.add(changes);
            if !is_finished {
                let pause = PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR);
                backlog.paused_until.insert(partition, Instant::now() + pause.min(PAUSE_MAX));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_due_after_their_transaction_ends() {
        let (mut backlog, now, txn) = (Backlog::default(), Instant::now(), Arc::new(OnceCell::new()));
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
