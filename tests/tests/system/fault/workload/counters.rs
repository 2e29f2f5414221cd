//! Counter workload: autocommit statements run `n = n + 1`. Every acknowledged increment counts exactly once,
//! an undetermined one at most once, and a rejected one not at all.
//!
//! An undetermined increment could hide a repeated one, so its counter is not used again. For the same reason
//! each client has a counter of its own, besides the one for which all contend.
//!
//! Half of the increments also change a foreign key, and so hold a shared lock in another table.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::RngExt;
use rutile_tests::cluster::sql::StatementFailure;

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

/// Number of ids reserved for the successive counters of one slot.
const SLOT_IDS: i64 = 1_000_000;
/// The slot of the counter that all clients use. The following slots belong to one client each.
const SHARED_SLOT: i64 = 0;

pub const TABLES: [Table; 2] = [
    Table {
        name: "parents",
        definition: "(id BIGINT PRIMARY KEY, n BIGINT NOT NULL)",
        rows: "(1, 0), (2, 0)",
        split_ids: &[2],
    },
    Table {
        name: "counters",
        definition: "(id BIGINT PRIMARY KEY, n BIGINT NOT NULL, parent BIGINT NOT NULL, \
                     FOREIGN KEY (parent) REFERENCES test.parents (id))",
        rows: "",
        split_ids: &[SLOT_IDS],
    },
];

/// The increments of one counter.
#[derive(Clone, Copy, Default)]
struct Increments {
    acknowledged: i64,
    undetermined: i64,
}

/// Outcomes observed by the counter clients.
#[derive(Default)]
pub struct Counters {
    by_id: Mutex<BTreeMap<i64, Increments>>,
}

impl Counters {
    /// Increments counters until the workload stops.
    pub async fn increment(self: Arc<Self>, mut client: WorkloadClient) {
        while client.proceed().await {
            let slot = if client.rng.random() { SHARED_SLOT } else { 1 + client.server as i64 };
            let id = self.current_id(slot);
            let result = increment(&mut client, id).await;
            match result {
                Ok(0) => {
                    // If this fails, the next increment finds no row either.
                    client.session.change("INSERT INTO counters VALUES (?, 0, 1)", (id,)).await.ok();
                    continue;
                }
                Ok(_) => self.by_id.lock().entry(id).or_default().acknowledged += 1,
                Err(StatementFailure::Unknown(_)) => {
                    self.by_id.lock().entry(id).or_default().undetermined += 1
                }
                Err(_) => {}
            }
            client.record(&result);
        }
    }

    /// Returns the id of the counter that is in use in a slot.
    fn current_id(&self, slot: i64) -> i64 {
        let ids = slot * SLOT_IDS..(slot + 1) * SLOT_IDS;
        let by_id = self.by_id.lock();
        let last = by_id.range(ids.clone()).next_back();
        last.map_or(ids.start, |(id, increments)| id + i64::from(increments.undetermined > 0))
    }

    /// Updates the parent rows until the workload stops, which conflicts with the foreign key checks.
    pub async fn update_parents(mut client: WorkloadClient) {
        while client.proceed().await {
            let id = client.rng.random_range(1..=2);
            let result = client.session.change("UPDATE parents SET n = n + 1 WHERE id = ?", (id,)).await;
            client.record(&result);
            client.pause(0..100).await;
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let rows: Vec<(i64, i64)> = query_with_retry(clients, "SELECT id, n FROM counters").await;
        let mut values: BTreeMap<i64, i64> = rows.into_iter().collect();
        let by_id = self.by_id.lock();
        for id in by_id.keys() {
            values.entry(*id).or_default();
        }
        let mut violations = vec![];
        for (id, n) in values {
            let Increments { acknowledged, undetermined } = by_id.get(&id).copied().unwrap_or_default();
            if !(acknowledged..=acknowledged + undetermined).contains(&n) {
                let problem = if n < acknowledged { "are lost" } else { "were not acknowledged" };
                violations.push(format!(
                    "increments {problem}: counter {id} is {n} after {acknowledged} acknowledged and \
                     {undetermined} undetermined ones"
                ));
            }
        }
        violations
    }
}

/// Increments a counter, and returns the number of affected rows. Weakened, it reads the shared counter
/// without a lock, and repeats the increment of any other.
async fn increment(client: &mut WorkloadClient, id: i64) -> Result<u64, StatementFailure> {
    let statement = if client.rng.random() {
        "UPDATE counters SET n = n + 1 WHERE id = ?"
    } else {
        "UPDATE counters SET n = n + 1, parent = 3 - parent WHERE id = ?"
    };
    if client.context.is_weakened {
        if id / SLOT_IDS == SHARED_SLOT {
            let (values, _) = client.session.run::<i64>("SELECT n FROM counters WHERE id = ?", (id,)).await?;
            let Some(n) = values.first() else { return Ok(0) };
            client.pause(50..100).await;
            return client
                .session
                .change("UPDATE counters SET n = ? WHERE id = ?", (n + 1, id))
                .await
                .map(|_| 1);
        }
        client.session.change(statement, (id,)).await?;
    }
    client.session.change(statement, (id,)).await
}
