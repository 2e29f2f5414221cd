//! A rolling upgrade under load, from the executable of a release since 0.5 that `RUTILE_PREVIOUS_BIN` names.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use rutile_tests::wait::wait_until;

use super::machines::{TlsCluster, numbers, sql};

const ACCOUNTS: u32 = 200;
const BALANCE: u32 = 1000;

/// The progress of the client of one SQL server.
#[derive(Default)]
struct Client {
    acknowledged: AtomicU64,
    /// Whether the client's server is being restarted, so that errors are expected.
    is_disconnected: AtomicBool,
}

/// Transfers money until `stop` is set. Returns the ids of the acknowledged transfers, and the unexpected errors.
fn transfer(port: u16, first_id: u32, client: &Client, stop: &AtomicBool) -> (Vec<u32>, Vec<String>) {
    let (mut acknowledged, mut errors) = (Vec::new(), Vec::new());
    for id in (first_id..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        // Locking the lower account first avoids deadlocks.
        let (from, to) = (id % (ACCOUNTS / 2) + 1, ACCOUNTS - id % 7);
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
            Err(_) if was_disconnected || client.is_disconnected.load(Ordering::SeqCst) => {}
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    (acknowledged, errors)
}

/// Waits until every client has committed a few more transfers.
fn wait_for_progress(clients: &[Client]) -> Result<()> {
    clients.iter().try_for_each(|client| {
        let before = client.acknowledged.load(Ordering::SeqCst);
        wait_until("a client commits", || Ok(client.acknowledged.load(Ordering::SeqCst) >= before + 5))
    })
}

/// Replaces one process after the other, and changes the schema through old and new SQL servers in between.
fn upgrade(cluster: &mut TlsCluster, clients: &[Client]) -> Result<()> {
    let ports: Vec<u16> = cluster.sql.iter().map(|server| server.port).collect();
    for (n, client) in clients.iter().enumerate() {
        for process in [&mut cluster.pd[n], &mut cluster.kv[n], &mut cluster.sql[n]] {
            wait_for_progress(clients).with_context(|| format!("before upgrading {}", process.name))?;
            client.is_disconnected.store(process.port == ports[n], Ordering::SeqCst);
            process.stop()?;
            process.executable = None;
            process.restart()?;
        }
        wait_until("the SQL server answers", || sql(ports[n], "DO 1").map(|_| true))?;
        client.is_disconnected.store(false, Ordering::SeqCst);
        for (server, port) in [("first", ports[0]), ("last", ports[2])] {
            sql(port, &format!("ALTER TABLE bank.transfer ADD INDEX {server}{n} (payer, payee)"))?;
        }
    }
    wait_for_progress(clients)
}

#[test]
#[ignore = "needs RUTILE_PREVIOUS_BIN"]
fn upgrade_under_load_loses_nothing() -> Result<()> {
    let old = std::env::var_os("RUTILE_PREVIOUS_BIN")
        .map(PathBuf::from)
        .context("RUTILE_PREVIOUS_BIN is not set")?;
    let mut cluster = TlsCluster::start_release(3, Some(&old))?;
    let port = cluster.sql[0].port;
    sql(
        port,
        &format!(
            "CREATE DATABASE bank; USE bank;
             CREATE TABLE account (id INT PRIMARY KEY, owner VARCHAR(40), balance INT, KEY (balance));
             CREATE TABLE transfer (id INT PRIMARY KEY, payer INT, payee INT, note TEXT);
             INSERT INTO account SELECT id, CONCAT('owner', id), {BALANCE} FROM {}",
            numbers(ACCOUNTS)
        ),
    )?;
    let (clients, stop) = (<[Client; 3]>::default(), AtomicBool::new(false));
    let (upgraded, outcomes) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..3)
            .map(|n| {
                let (port, client, stop) = (cluster.sql[n].port, &clients[n], &stop);
                scope.spawn(move || transfer(port, n as u32 * 1_000_000, client, stop))
            })
            .collect();
        let upgraded = upgrade(&mut cluster, &clients);
        stop.store(true, Ordering::SeqCst);
        (upgraded, threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>())
    });
    let errors: Vec<_> = outcomes.iter().flat_map(|(_, errors)| errors).take(10).collect();
    upgraded.with_context(|| format!("client errors: {errors:#?}"))?;
    ensure!(errors.is_empty(), "client errors: {errors:#?}");

    let stored = sql(port, "SELECT id FROM bank.transfer ORDER BY id")?;
    let stored: Vec<u32> = stored.lines().map(str::parse).collect::<Result<_, _>>()?;
    for id in outcomes.iter().flat_map(|(acknowledged, _)| acknowledged) {
        ensure!(stored.binary_search(id).is_ok(), "acknowledged transfer {id} is lost");
    }
    let wrong_balances = format!(
        "USE bank; ADMIN CHECK TABLE account, transfer; SELECT COUNT(*) FROM account a
         WHERE balance <> {BALANCE} + (SELECT COUNT(*) FROM transfer WHERE payee = a.id)
                                    - (SELECT COUNT(*) FROM transfer WHERE payer = a.id)"
    );
    ensure!(sql(port, &wrong_balances)? == "0");
    Ok(())
}
