//! The load of the upgrade tests: transfers of money through every SQL server, and the checks that none is
//! lost.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rutile_tests::wait::wait_until;

use super::machines::{numbers, sql};

const ACCOUNTS: u32 = 200;
const BALANCE: u32 = 1000;
/// Keeps the client of a stopped server from using a core.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The progress of the client of one SQL server.
#[derive(Default)]
pub struct Client {
    acknowledged: AtomicU64,
    is_disconnected: AtomicBool,
}

impl Client {
    /// Sets whether errors are expected, because a server is being restarted.
    pub fn set_disconnected(&self, is_disconnected: bool) {
        self.is_disconnected.store(is_disconnected, Ordering::SeqCst);
    }
}

/// Creates the database `bank`.
pub fn create(port: u16) -> Result<()> {
    let statements = format!(
        "CREATE DATABASE bank; USE bank;
         CREATE TABLE account (id INT PRIMARY KEY, owner VARCHAR(40), balance INT, KEY (balance));
         CREATE TABLE transfer (id INT PRIMARY KEY, payer INT, payee INT, note TEXT);
         INSERT INTO account SELECT id, CONCAT('owner', id), {BALANCE} FROM {}",
        numbers(ACCOUNTS)
    );
    sql(port, &statements).map(drop)
}

/// Transfers money until `stop` is set. Returns the ids of the acknowledged transfers, and the unexpected
/// errors.
fn transfer(port: u16, first_id: u32, client: &Client, stop: &AtomicBool) -> (Vec<u32>, Vec<String>) {
    let mut acknowledged = Vec::new();
    let mut errors = Vec::new();
    for id in (first_id..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        // Locking the lower account first avoids deadlocks.
        let from = id % (ACCOUNTS / 2) + 1;
        let to = ACCOUNTS - id % 7;
        let was_disconnected = client.is_disconnected.load(Ordering::SeqCst);
        let statements = format!(
            "USE bank; BEGIN; UPDATE account SET balance = balance - 1 WHERE id = {from};
             UPDATE account SET balance = balance + 1 WHERE id = {to};
             INSERT INTO transfer VALUES ({id}, {from}, {to}, REPEAT('x', 1000)); COMMIT;
             SELECT SUM(balance) FROM account"
        );
        match sql(port, &statements) {
            Ok(total) if total == (ACCOUNTS * BALANCE).to_string() => {
                acknowledged.push(id);
                client.acknowledged.fetch_add(1, Ordering::SeqCst);
            }
            Ok(total) => errors.push(format!("the total is {total}")),
            Err(_) if was_disconnected || client.is_disconnected.load(Ordering::SeqCst) => {
                std::thread::sleep(RECONNECT_DELAY);
            }
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    (acknowledged, errors)
}

/// Waits until every client has committed a few more transfers.
pub fn wait_for_progress(clients: &[Client]) -> Result<()> {
    let counts: Vec<u64> = clients.iter().map(|client| client.acknowledged.load(Ordering::SeqCst)).collect();
    clients.iter().zip(counts).try_for_each(|(client, before)| {
        wait_until("a client commits", || Ok(client.acknowledged.load(Ordering::SeqCst) >= before + 5))
    })
}

/// Runs `steps` beside one client for each port. Then checks that no client saw an unexpected error or a
/// wrong total, that every acknowledged transfer is stored, and that the balances and the indexes agree with
/// the transfers.
pub fn under_load(ports: &[u16], steps: impl FnOnce(&[Client]) -> Result<()>) -> Result<()> {
    let clients: Vec<Client> = ports.iter().map(|_| Client::default()).collect();
    let stop = AtomicBool::new(false);
    let (result, outcomes) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..ports.len())
            .map(|n| {
                let port = ports[n];
                let client = &clients[n];
                let stop = &stop;
                scope.spawn(move || transfer(port, n as u32 * 1_000_000, client, stop))
            })
            .collect();
        let result = steps(&clients);
        stop.store(true, Ordering::SeqCst);
        (result, threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>())
    });
    let errors: Vec<_> = outcomes.iter().flat_map(|(_, errors)| errors).take(10).collect();
    result.with_context(|| format!("client errors: {errors:#?}"))?;
    ensure!(errors.is_empty(), "client errors: {errors:#?}");

    let stored = sql(ports[0], "SELECT id FROM bank.transfer ORDER BY id")?;
    let stored: Vec<u32> = stored.lines().map(str::parse).collect::<Result<_, _>>()?;
    for id in outcomes.iter().flat_map(|(acknowledged, _)| acknowledged) {
        ensure!(stored.binary_search(id).is_ok(), "acknowledged transfer {id} is lost");
    }
    let wrong_balances = format!(
        "USE bank; ADMIN CHECK TABLE account, transfer; SELECT COUNT(*) FROM account a
         WHERE balance <> {BALANCE} + (SELECT COUNT(*) FROM transfer WHERE payee = a.id)
                                    - (SELECT COUNT(*) FROM transfer WHERE payer = a.id)"
    );
    ensure!(sql(ports[0], &wrong_balances)? == "0");
    Ok(())
}
