//! Bank workload: transfers money between accounts and records each transfer in a ledger. Every reader must
//! see the same total, and the final balances must match the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::{InjectedBug, OpCounters, WorkloadContext, query_with_retry};

const ACCOUNTS: i64 = 8;
const BALANCE: i64 = 1000;

pub const TABLES: [&str; 3] = [
    "CREATE TABLE test.accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL)",
    "CREATE TABLE test.ledger (id BIGINT PRIMARY KEY, source BIGINT, target BIGINT, amount BIGINT, KEY (source))",
    "INSERT INTO test.accounts VALUES (0,1000),(1,1000),(2,1000),(3,1000),(4,1000),(5,1000),(6,1000),(7,1000)",
];

/// Outcomes observed by the bank clients.
#[derive(Default)]
pub struct Bank {
    pub transfers: OpCounters,
    /// Reads of the total balance.
    pub totals: OpCounters,
    committed: Mutex<BTreeSet<i64>>,
    rejected: Mutex<BTreeSet<i64>>,
    violations: Mutex<Vec<String>>,
}

impl Bank {
    /// Runs transfers until the workload stops.
    pub async fn transfer(
        self: Arc<Self>,
        clients: Arc<WorkloadContext>,
        server_index: usize,
        optimistic: bool,
    ) {
        let mut session = clients.session(server_index);
        if optimistic {
            session = session.with_init_statement("SET rutile_txn_mode = 'optimistic'");
        }
        let task = 2 * server_index as i64 + i64::from(optimistic);
        let mut rng = StdRng::seed_from_u64(task as u64);
        let mut id = task;
        while clients.is_running() {
            id += 4;
            let (source, target) = (rng.random_range(0..ACCOUNTS), rng.random_range(0..ACCOUNTS));
            if source == target {
                continue;
            }
            let torn = clients.bug == InjectedBug::TornTransfers;
            match transfer_once(&mut session, id, source, target, rng.random_range(1..50), torn).await {
                Ok(()) => {
                    self.committed.lock().insert(id);
                    self.transfers.record_success();
                }
                Err(failure) => {
                    let unknown = matches!(failure, StatementFailure::Unknown(_));
                    if !unknown {
                        self.rejected.lock().insert(id);
                    }
                    self.transfers.record_failure(unknown).await;
                }
            }
        }
    }

    /// Reads and checks the total balance until the workload stops.
    pub async fn audit(
        self: Arc<Self>,
        clients: Arc<WorkloadContext>,
        server_index: usize,
        per_account: bool,
    ) {
        let mut session = clients.session(server_index);
        while clients.is_running() {
            let total =
                if per_account { total_per_account(&mut session).await } else { total(&mut session).await };
            match total {
                Ok(ACCOUNTS_TOTAL) => self.totals.record_success(),
                Ok(total) => {
                    self.violations.lock().push(format!("a reader saw the total {total}"));
                    self.totals.record_success();
                }
                Err(_) => self.totals.record_failure(false).await,
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let mut violations = std::mem::take(&mut *self.violations.lock());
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

async fn total(session: &mut FailoverClient) -> Result<i64, StatementFailure> {
    let (rows, _) = session.run::<i64>("SELECT CAST(SUM(balance) AS SIGNED) FROM accounts", ()).await?;
    Ok(rows.iter().sum())
}

/// Sums the balances with one query per account, in a single transaction.
async fn total_per_account(session: &mut FailoverClient) -> Result<i64, StatementFailure> {
    session.change("START TRANSACTION READ ONLY", ()).await?;
    let mut total = 0;
    for id in 0..ACCOUNTS {
        match session.run::<i64>("SELECT balance FROM accounts WHERE id = ?", (id,)).await {
            Ok((rows, _)) => total += rows.iter().sum::<i64>(),
            Err(failure) => {
                session.fail_over();
                return Err(failure);
            }
        }
    }
    session.change("COMMIT", ()).await?;
    Ok(total)
}

/// Runs one transfer. Only `COMMIT` can have an unknown outcome; any earlier failure leaves no changes.
async fn transfer_once(
    session: &mut FailoverClient,
    id: i64,
    source: i64,
    target: i64,
    amount: i64,
    torn: bool,
) -> Result<(), StatementFailure> {
    let rejected = |failure: StatementFailure| StatementFailure::Rejected(0, failure.to_string());
    session.change("BEGIN", ()).await.map_err(rejected)?;
    let prepared = async {
        session.change("UPDATE accounts SET balance = balance - ? WHERE id = ?", (amount, source)).await?;
        if torn {
            session.change("COMMIT", ()).await?;
            session.change("BEGIN", ()).await?;
        }
        session.change("UPDATE accounts SET balance = balance + ? WHERE id = ?", (amount, target)).await?;
        session.change("INSERT INTO ledger VALUES (?, ?, ?, ?)", (id, source, target, amount)).await
    };
    if let Err(failure) = prepared.await {
        // Dropping the connection rolls back its transaction.
        if session.change("ROLLBACK", ()).await.is_err() {
            session.fail_over();
        }
        return Err(rejected(failure));
    }
    session.change("COMMIT", ()).await.map(drop)
}
