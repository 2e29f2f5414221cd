//! The state that the sessions of one SQL server share for each vector index: its cached directory, and the backlog
//! of partitions to maintain. Losing it costs only speed and recall, until writes or searches fill the backlog again.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_client::{Client, ReadView, ScanOptions, Transaction};
use rutile_error::Result;
use rutile_error::panic::catch_panic;
use rutile_schema::model::{IndexId, IndexInfo, InfoSchema, TableId, TableInfo};
use tokio::sync::{OnceCell, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::directory::{Directory, PartitionId};
use super::keys::{self, Keys, Metadata};
use super::maintenance;

/// Number of changes after which a partition is visited while the index is being written.
pub(super) const VISIT_CHANGES: usize = 48;
/// Interval between checks for indexes that need maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);
/// Time without writes after which every changed partition is visited.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// A visit that could not finish its work is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

type IndexKey = (TableId, IndexId);

/// The vector indexes that this server has used.
#[derive(Default)]
pub struct VectorIndexes {
    indexes: Mutex<HashMap<IndexKey, Arc<VectorIndex>>>,
    /// The indexes that are new or may have a backlog. Whoever adds to a backlog marks its index afterwards.
    marked: Arc<Mutex<HashSet<IndexKey>>>,
    /// The schema version with which all indexes were last compared.
    schema_version: AtomicI64,
}

/// One server's state of a vector index.
pub struct VectorIndex {
    pub keys: Keys,
    id: IndexKey,
    /// See [`VectorIndexes::marked`].
    marked: Arc<Mutex<HashSet<IndexKey>>>,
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
    fn is_empty(&self) -> bool {
        self.running.is_empty() && self.changes.is_empty()
    }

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
        let id = (table.id, index.id);
        let new = || {
            let created = VectorIndex {
                keys: Keys::new(table, index),
                id,
                marked: Arc::clone(&self.marked),
                directory: Mutex::default(),
                backlog: Mutex::default(),
                maintaining: Arc::default(),
            };
            // The schema may lack the index already.
            created.mark();
            Arc::new(created)
        };
        Arc::clone(self.indexes.lock().entry(id).or_insert_with(new))
    }

    /// Periodically starts the maintenance of the vector indexes that this server has used, until `stop`.
    pub async fn maintain(
        self: Arc<Self>,
        client: Client,
        current_schema: impl Fn() -> Arc<InfoSchema>,
        stop: CancellationToken,
    ) {
        while stop.run_until_cancelled(tokio::time::sleep(MAINTENANCE_INTERVAL)).await.is_some() {
            self.start_maintenance(&current_schema(), &client, &stop);
        }
    }

    /// Forgets the dropped indexes, and starts a maintenance task for each public index that needs one.
    fn start_maintenance(&self, schema: &InfoSchema, client: &Client, stop: &CancellationToken) {
        for (index, guard) in self.take_due(schema) {
            let client = client.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                stop.run_until_cancelled(index.work_off_backlog(&client)).await;
                drop(guard);
            });
        }
    }

    /// Forgets the dropped indexes, and locks and returns those that need maintenance. Unless the schema has changed, it
    /// examines only the marked ones.
    fn take_due(&self, schema: &InfoSchema) -> Vec<(Arc<VectorIndex>, OwnedMutexGuard<()>)> {
        let mut indexes = self.indexes.lock();
        let mut candidates = std::mem::take(&mut *self.marked.lock());
        if self.schema_version.swap(schema.version(), Ordering::Relaxed) != schema.version() {
            candidates.extend(indexes.keys().copied());
        }
        let mut due = Vec::new();
        for (table_id, index_id) in candidates {
            let table = schema.table_by_id(table_id).map(|(_, table)| table);
            let Some(info) = table.and_then(|table| table.indexes.iter().find(|info| info.id == index_id))
            else {
                indexes.remove(&(table_id, index_id));
                continue;
            };
            let Some(index) = indexes.get(&(table_id, index_id)) else { continue };
            let mut backlog = index.backlog.lock();
            if backlog.is_empty() {
                continue;
            }
            index.mark();
            if let Ok(guard) = Arc::clone(&index.maintaining).try_lock_owned()
                && backlog.collect_ended(Instant::now())
                && info.state.is_public()
            {
                due.push((Arc::clone(index), guard));
            }
        }
        due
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
    /// Has the next search for maintenance examine this index.
    fn mark(&self) {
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

    /// Records that a transaction has put an entry into a partition. The change counts once `txn` has been dropped.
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
            self.mark();
            if !is_finished {
                let pause = PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR);
                backlog.paused_until.insert(partition, Instant::now() + pause.min(PAUSE_MAX));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_expr::types::Collation;
    use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, TableKind};

    use super::*;

    #[test]
    fn only_indexes_with_a_backlog_stay_marked() {
        let info = r#"{"id": 1, "name": "v", "columns": [], "state": "Public"}"#;
        let info: Arc<IndexInfo> = Arc::new(serde_json::from_str(info).unwrap());
        let mut table = TableInfo::new(TableId(7), "t".into(), TableKind::Base, Collation::DEFAULT);
        table.indexes.push(Arc::clone(&info));
        let table = Arc::new(table);
        let database = DatabaseId(1);
        let created = [
            CatalogChange::PutDatabase(DatabaseInfo {
                id: database,
                name: "d".into(),
                collation: Collation::DEFAULT,
            }),
            CatalogChange::PutTable(database, Arc::clone(&table)),
        ];
        let schema = InfoSchema::default().with_changes(1, &created);
        let indexes = VectorIndexes::default();
        // Returns the numbers of due, marked and known indexes.
        let search = |schema: &InfoSchema| {
            let due = indexes.take_due(schema).len();
            let marked = indexes.marked.lock().len();
            (due, marked, indexes.indexes.lock().len())
        };
        let index = indexes.get(&table, &info);
        assert_eq!(search(&schema), (0, 0, 1));

        let txn = Arc::new(OnceCell::new());
        index.record_write(Arc::downgrade(&txn), PartitionId(1));
        assert_eq!(search(&schema), (0, 1, 1));
        drop(txn);
        assert_eq!(search(&schema), (1, 1, 1));
        index.backlog.lock().changes.clear();
        assert_eq!(search(&schema), (0, 0, 1));

        index.request_visit(PartitionId(1));
        assert_eq!(search(&schema), (1, 1, 1));
        index.backlog.lock().changes.clear();
        assert_eq!(search(&schema), (0, 0, 1));

        let dropped = schema.with_changes(2, &[CatalogChange::DropTable(database, table.id)]);
        assert_eq!(search(&dropped), (0, 0, 0));
        indexes.get(&table, &info);
        assert_eq!(search(&dropped), (0, 0, 0), "a late use is forgotten too");
    }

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
