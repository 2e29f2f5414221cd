//! List-append workload: transactions read lists and append unique elements to them. Their
//! [history](super::list_history) must be strictly serializable.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::RngExt;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::list_history::{self, List, Op, Outcome, Txn, TxnKind};
use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

/// Number of lists in use at a time.
const SLOTS: usize = 5;
/// Number of ids reserved for the successive lists of one slot.
const SLOT_IDS: i64 = 1_000_000;
/// Number of attempted appends after which a slot moves on to a new list.
const APPENDS_MAX: i64 = 32;

pub const TABLES: [Table; 1] = [Table {
    name: "lists",
    definition: "(id BIGINT PRIMARY KEY, elements TEXT NOT NULL)",
    rows: "",
    split_ids: &[SLOT_IDS, 2 * SLOT_IDS, 3 * SLOT_IDS, 4 * SLOT_IDS],
}];

const PLAIN_READ: &str = "SELECT elements FROM lists WHERE id = ?";
/// The reads of a transaction that locks what it reads, as it would under `SERIALIZABLE`.
const LOCKING_READS: [&str; 3] = [
    "SELECT elements FROM lists WHERE id = ? FOR SHARE",
    "SELECT elements FROM lists WHERE id = ? FOR UPDATE",
    "SELECT elements FROM lists WHERE id >= ? AND id <= ? + 1 FOR SHARE",
];
const UPDATE: &str = "UPDATE lists SET elements = CONCAT(elements, ?) WHERE id = ?";
const UPSERT: &str = "INSERT INTO lists (elements, id) VALUES (?, ?) \
    ON DUPLICATE KEY UPDATE elements = CONCAT(elements, VALUES(elements))";

/// The history of the list-append clients.
#[derive(Default)]
pub struct ListAppend {
    history: Mutex<Vec<Txn>>,
    /// Number of attempted appends in each slot.
    appends: Mutex<[i64; SLOTS]>,
}

impl ListAppend {
    /// Runs random transactions until the workload stops. Weakened, they read and write without read locks.
    pub async fn operate(self: Arc<Self>, mut client: WorkloadClient) {
        while client.proceed().await {
            let mut ops = vec![];
            let (kind, result) = match client.rng.random_range(0..10) {
                _ if client.context.is_weakened => {
                    (TxnKind::Locking, self.transact(&mut client, &[PLAIN_READ], 0.5, &mut ops).await)
                }
                0..3 => (TxnKind::Locking, self.append(&mut client, &mut ops).await),
                3..5 => (TxnKind::Locking, self.transact(&mut client, &LOCKING_READS, 0.5, &mut ops).await),
                5..7 => (TxnKind::Locking, self.transact(&mut client, &LOCKING_READS, 0.0, &mut ops).await),
                7..9 => (TxnKind::Snapshot, self.transact(&mut client, &[PLAIN_READ], 0.0, &mut ops).await),
                _ => (TxnKind::PointRead, self.read(&mut client, PLAIN_READ, &mut ops).await),
            };
            let outcome = match result {
                Ok(()) => Outcome::Committed { end: client.context.now() },
                Err(StatementFailure::Unknown(_)) => Outcome::Undetermined,
                Err(_) => Outcome::Aborted,
            };
            if !ops.is_empty() {
                self.history.lock().push(Txn { kind, start: client.start, outcome, ops });
            }
            client.record(&result);
        }
    }

    /// Returns the id of a random list that is in use. Ids are even, so that a range can cover a single list.
    fn choose(&self, client: &mut WorkloadClient, appends: bool) -> i64 {
        let slot = client.rng.random_range(0..SLOTS);
        let count = &mut self.appends.lock()[slot];
        *count += i64::from(appends);
        slot as i64 * SLOT_IDS + 2 * (*count / APPENDS_MAX)
    }

    /// Runs an explicit transaction, in which each statement is an append with probability `append_share`,
    /// and otherwise one of `reads`.
    async fn transact(
        &self,
        client: &mut WorkloadClient,
        reads: &[&str],
        append_share: f64,
        ops: &mut Vec<Op>,
    ) -> Result<(), StatementFailure> {
        let work = async {
            client.session.change("BEGIN", ()).await?;
            for _ in 0..client.rng.random_range(2..=4) {
                if client.rng.random_bool(append_share) {
                    self.append(client, ops).await?;
                } else {
                    let query = reads[client.rng.random_range(0..reads.len())];
                    self.read(client, query, ops).await?;
                }
                if client.rng.random() {
                    client.linger().await;
                }
            }
            Ok(())
        };
        let work = work.await;
        client.session.finish(work).await
    }

    async fn append(&self, client: &mut WorkloadClient, ops: &mut Vec<Op>) -> Result<(), StatementFailure> {
        let id = self.choose(client, true);
        let element = client.context.unique_id();
        ops.push(Op::Append(id, element));
        let params = (format!("{element} "), id);
        // An update has no effect on a list that does not exist yet.
        if client.rng.random() || client.session.change(UPDATE, params.clone()).await? == 0 {
            client.session.change(UPSERT, params).await?;
        }
        Ok(())
    }

    async fn read(
        &self,
        client: &mut WorkloadClient,
        query: &str,
        ops: &mut Vec<Op>,
    ) -> Result<(), StatementFailure> {
        let id = self.choose(client, false);
        ops.push(Op::Read(id, read(&mut client.session, query, id).await?));
        Ok(())
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let rows: Vec<(i64, String)> = query_with_retry(clients, "SELECT id, elements FROM lists").await;
        let lists: BTreeMap<i64, List> = rows.iter().map(|(id, text)| (*id, parse(text))).collect();
        list_history::check(&self.history.lock(), &lists)
    }
}

/// Reads a list with a query whose parameters are all its id. A list that does not exist is empty.
async fn read(session: &mut FailoverClient, query: &str, id: i64) -> Result<List, StatementFailure> {
    let (rows, _) = session.run::<String>(query, vec![id; query.matches('?').count()]).await?;
    Ok(parse(&rows.concat()))
}

fn parse(text: &str) -> List {
    text.split_whitespace().map(|element| element.parse().expect("elements are numbers")).collect()
}
