//! The vector indexes that one SQL server has used, and the scheduling of their maintenance.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_client::Client;
use rutile_error::panic::catch_panic;
use rutile_schema::model::{IndexInfo, InfoSchema, TableInfo};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use super::directory::PartitionId;
use super::maintenance;
use super::shared::{Changes, IndexKey, VISIT_CHANGES, VectorIndex};

/// Interval between checks for indexes that need maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);
/// A visit that could not finish its work is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The vector indexes that this server has used.
#[derive(Default)]
pub struct VectorIndexes {
    indexes: Mutex<HashMap<IndexKey, Arc<VectorIndex>>>,
    /// The indexes that are new or may have a backlog. Whoever adds to a backlog marks its index afterwards.
    marked: Arc<Mutex<HashSet<IndexKey>>>,
    /// The schema version with which all indexes were last compared.
    schema_version: AtomicI64,
}

impl VectorIndexes {
    /// Returns the state of an index.
    pub fn get(&self, table: &TableInfo, index: &IndexInfo) -> Arc<VectorIndex> {
        let id = (table.id, index.id);
        let new = || {
            let created = VectorIndex::new(table, index, Arc::clone(&self.marked));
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
                stop.run_until_cancelled(work_off_backlog(&index, &client)).await;
                drop(guard);
            });
        }
    }

    /// Forgets the dropped indexes, and locks and returns the indexes that need maintenance. Unless the
    /// schema has changed, it examines only the marked indexes.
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

    /// Clusters the unassigned entries of a table's public vector indexes, and waits until the clustering
    /// ends. Whatever remains after a failure or cancellation is left to background maintenance.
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
                    work_off_backlog(&index, client).await;
                };
                cancel.run_until_cancelled(Box::pin(work)).await;
            }
        })
    }
}

/// Visits partitions until none is due. The changes of transactions that end meanwhile wait for the next
/// call.
async fn work_off_backlog(index: &VectorIndex, client: &Client) {
    loop {
        let started_at = Instant::now();
        let Some(partition) = index.backlog.lock().next_due(started_at) else { return };
        // If this future is dropped, the next search finds what is left to do.
        let mut changes = Changes::new();
        let visit = Box::pin(maintenance::visit(index, partition, client, &mut changes));
        let is_finished = catch_panic("vector index maintenance", visit).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "vector index maintenance will be retried");
            changes.insert(partition, VISIT_CHANGES);
            false
        });
        let mut backlog = index.backlog.lock();
        backlog.add(changes);
        index.mark();
        if !is_finished {
            let pause = PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR);
            backlog.paused_until.insert(partition, Instant::now() + pause.min(PAUSE_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, TableId, TableKind};
    use rutile_types::Collation;
    use tokio::sync::OnceCell;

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
}
