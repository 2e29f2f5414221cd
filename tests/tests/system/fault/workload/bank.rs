//! Bank workload: transfers money between accounts and records each transfer in a ledger. Every reader must
//! see the same total, and the final balances must match the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rand::RngExt;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

const ACCOUNTS: i64 = 8;
const BALANCE: i64 = 1000;

pub const TABLES: [Table; 2] = [
    Table {
        name: "accounts",
        definition: "(id BIGINT PRIMARY KEY, balance BIGINT NOT NULL)",
        rows: "(0,1000),(1,1000),(2,1000),(3,1000),(4,1000),(5,1000),(6,1000),(7,1000)",
        split_ids: &[2, 4, 6],
    },
    Table::empty(
        "ledger",
        "(id BIGINT PRIMARY KEY, source BIGINT, target BIGINT, amount BIGINT, KEY (source))",
    ),
];

/// Outcomes observed by the bank clients.
#[derive(Default)]
pub struct Bank {
    committed: Mutex<BTreeSet<i64>>,
    rejected: Mutex<BTreeSet<i64>>,
    /// The first sighting of each wrong total.
    violations: Mutex<BTreeMap<i64, String>>,
}

impl Bank {
    /// Runs transfers until the workload stops.
    pub async fn transfer(self: Arc<Self>, mut client: WorkloadClient, optimistic: bool) {
        if optimistic {
            client.session = client.session.with_init_statement("SET rutile_txn_mode = 'optimistic'");
        }
        while client.proceed().await {
            let id = client.context.unique_id();
            let work = transfer(&mut client, id).await;
            let result = client.session.finish(work).await;
            match result {
                Ok(()) => self.committed.lock().extend([id]),
                Err(StatementFailure::Unknown(_)) => {}
                Err(_) => self.rejected.lock().extend([id]),
            }
            client.record(&result);
        }
    }

    /// Reads and checks the total balance until the workload stops.
    pub async fn audit(self: Arc<Self>, mut client: WorkloadClient) {
        while client.proceed().await {
            let server = client.session.server();
            let start = time_of_day();
            let (reader, seen) = if client.rng.random() {
                let work = read_per_account(&mut client.session).await;
                ("a transaction of point reads", client.session.finish(work).await)
            } else {
                ("one aggregating scan", read_at_once(&mut client.session).await)
            };
            if let Ok((total, balances)) = &seen
                && *total != ACCOUNTS_TOTAL
            {
                let end = time_of_day();
                let violation = format!(
                    "a reader saw the total {total}: {reader} on server {server}, balances {balances:?}, \
                     from {start} to {end} UTC"
                );
                self.violations.lock().entry(*total).or_insert(violation);
            }
            client.record(&seen);
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let mut violations: Vec<String> = self.violations.lock().values().cloned().collect();
        let ledger: Vec<(i64, i64, i64, i64)> =
            query_with_retry(clients, "SELECT id, source, target, amount FROM ledger").await;
        let accounts: Vec<(i64, i64)> = query_with_retry(clients, "SELECT id, balance FROM accounts").await;
        let mut expected: BTreeMap<i64, i64> = (0..ACCOUNTS).map(|id| (id, BALANCE)).collect();
        for (_, source, target, amount) in &ledger {
            *expected.entry(*source).or_default() -= amount;
            *expected.entry(*target).or_default() += amount;
        }
        let accounts: BTreeMap<i64, i64> = accounts.into_iter().collect();
        if accounts != expected {
            violations.push(format!("the accounts hold {accounts:?}, the ledger says {expected:?}"));
        }
        let ids: BTreeSet<i64> = ledger.iter().map(|line| line.0).collect();
        let lost: Vec<i64> = self.committed.lock().difference(&ids).copied().collect();
        if !lost.is_empty() {
            violations.push(format!("acknowledged transfers are lost: {lost:?}"));
        }
        let unexpected: Vec<i64> = self.rejected.lock().intersection(&ids).copied().collect();
        if !unexpected.is_empty() {
            violations.push(format!("rejected transfers were applied: {unexpected:?}"));
        }
        violations
    }
}

const ACCOUNTS_TOTAL: i64 = ACCOUNTS * BALANCE;

/// Returns the wall-clock time in UTC.
fn time_of_day() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = now.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        now.subsec_millis()
    )
}

/// Returns the total and the balances by account, from one aggregation.
async fn read_at_once(session: &mut FailoverClient) -> Result<(i64, Vec<i64>), StatementFailure> {
    let balances: Vec<String> =
        (0..ACCOUNTS).map(|id| format!("CAST(SUM(IF(id = {id}, balance, 0)) AS SIGNED)")).collect();
    let query = format!("SELECT CAST(SUM(balance) AS SIGNED), {} FROM accounts", balances.join(", "));
    let (rows, _) = session.run::<mysql_async::Row>(&query, ()).await?;
    let mut sums = rows.iter().flat_map(|row| (0..row.len()).filter_map(move |i| row.get::<i64, _>(i)));
    Ok((sums.next().unwrap_or_default(), sums.collect()))
}

/// Begins a transaction, and returns the total and the balances, from one query per account.
async fn read_per_account(session: &mut FailoverClient) -> Result<(i64, Vec<i64>), StatementFailure> {
    session.change("START TRANSACTION READ ONLY", ()).await?;
    let mut balances = Vec::new();
    for id in 0..ACCOUNTS {
        let (rows, _) = session.run::<i64>("SELECT balance FROM accounts WHERE id = ?", (id,)).await?;
        balances.push(rows.iter().sum::<i64>());
    }
    Ok((balances.iter().sum(), balances))
}

/// Runs a random transfer up to its commit. Weakened, it commits in the middle.
async fn transfer(client: &mut WorkloadClient, id: i64) -> Result<(), StatementFailure> {
    let WorkloadClient { session, rng, context, .. } = client;
    let source = rng.random_range(0..ACCOUNTS);
    let amount = rng.random_range(1..50);
    let target = (source + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
    session.change("BEGIN", ()).await?;
    // The first form relies on the lock of its read.
    if rng.random_bool(0.5) {
        let (read, _) =
            session.run::<i64>("SELECT balance FROM accounts WHERE id = ? FOR UPDATE", (source,)).await?;
        let balance = read.iter().sum::<i64>() - amount;
        session.change("UPDATE accounts SET balance = ? WHERE id = ?", (balance, source)).await?;
    } else {
        session.change("UPDATE accounts SET balance = balance - ? WHERE id = ?", (amount, source)).await?;
    }
    if context.is_weakened {
        session.change("COMMIT", ()).await?;
        session.change("BEGIN", ()).await?;
    }
    session.change("UPDATE accounts SET balance = balance + ? WHERE id = ?", (amount, target)).await?;
    session.change("INSERT INTO ledger VALUES (?, ?, ?, ?)", (id, source, target, amount)).await?;
    // A shared lock on a key is committed last. One on a range makes a transaction across stores use
    // two-phase commit.
    if rng.random_bool(0.3) {
        let third = rng.random_range(0..ACCOUNTS);
        let query = if rng.random_bool(0.5) {
            "SELECT balance FROM accounts WHERE id = ? FOR SHARE"
        } else {
            "SELECT balance FROM accounts WHERE id >= ? ORDER BY id LIMIT 1 FOR SHARE"
        };
        session.change(query, (third,)).await?;
    }
    Ok(())
}
