//! Insert workload: acknowledged rows must exist exactly once, rejected rows must not exist, and the indexes
//! must match the table.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_tests::cluster::sql::StatementFailure;

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

pub const TABLES: [Table; 1] = [Table::empty(
    "inserts",
    "(id BIGINT PRIMARY KEY AUTO_INCREMENT, n BIGINT NOT NULL, w INT, note VARCHAR(40), \
     UNIQUE KEY note (note), KEY w (w, n))",
)];

/// Outcomes observed by the insert clients.
#[derive(Default)]
pub struct Inserts {
    acknowledged: Mutex<BTreeSet<i64>>,
    rejected: Mutex<BTreeSet<i64>>,
}

impl Inserts {
    /// Inserts rows until the workload stops. Weakened, it also acknowledges rows that it never sends.
    pub async fn insert(self: Arc<Self>, mut client: WorkloadClient) {
        while client.proceed().await {
            if client.context.is_weakened {
                self.acknowledged.lock().insert(client.context.unique_id());
            }
            let n = client.context.unique_id();
            let statement = "INSERT INTO inserts (n, w, note) VALUES (?, ?, ?)";
            let result = client.session.change(statement, (n, client.server, format!("row {n}"))).await;
            match result {
                Ok(_) => self.acknowledged.lock().extend([n]),
                Err(StatementFailure::Unknown(_)) => {}
                Err(_) => self.rejected.lock().extend([n]),
            }
            client.record(&result);
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let mut violations = vec![];
        let stored: Vec<i64> =
            query_with_retry(clients, "SELECT n FROM inserts IGNORE INDEX (note, w)").await;
        let rows: BTreeSet<i64> = stored.iter().copied().collect();
        if rows.len() != stored.len() {
            violations.push(format!("{} rows are duplicated", stored.len() - rows.len()));
        }
        let lost: Vec<i64> = self.acknowledged.lock().difference(&rows).copied().collect();
        if !lost.is_empty() {
            violations.push(format!("acknowledged rows are lost: {lost:?}"));
        }
        let unexpected: Vec<i64> = self.rejected.lock().intersection(&rows).copied().collect();
        if !unexpected.is_empty() {
            violations.push(format!("rejected rows exist: {unexpected:?}"));
        }
        let by_number: Vec<i64> =
            query_with_retry(clients, "SELECT n FROM inserts FORCE INDEX (w) WHERE w >= 0").await;
        let notes: Vec<String> =
            query_with_retry(clients, "SELECT note FROM inserts FORCE INDEX (note) WHERE note > ''").await;
        let by_note = notes.iter().filter_map(|note| note.strip_prefix("row ")?.parse().ok());
        for (index, index_rows) in
            [("w", by_number.into_iter().collect::<Vec<i64>>()), ("note", by_note.collect())]
        {
            let set: BTreeSet<i64> = index_rows.iter().copied().collect();
            if set != rows || index_rows.len() != stored.len() {
                let differ: Vec<i64> = set.symmetric_difference(&rows).copied().collect();
                let entries = index_rows.len();
                let rows = stored.len();
                violations.push(format!(
                    "index {index} has {entries} entries for {rows} rows; they differ in {differ:?}"
                ));
            }
        }
        violations
    }
}
