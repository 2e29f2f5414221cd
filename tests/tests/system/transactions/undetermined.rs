//! Commits whose response is lost. The client gets the true result or an undetermined error, and nothing is
//! applied twice.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::until_async;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Fault injection state of the proxy, shared with the test.
#[derive(Default)]
struct ProxyFaults {
    /// Forward requests but drop responses. Set by the first request that contains the needle.
    drop_responses: AtomicBool,
    /// Close all connections and reject new ones.
    down: AtomicBool,
    /// Number of forwarded requests that contained the needle.
    seen: AtomicUsize,
    /// Number of dropped response chunks.
    dropped: AtomicUsize,
    /// Byte pattern that triggers dropping responses.
    needle: std::sync::Mutex<Option<Vec<u8>>>,
}

impl ProxyFaults {
    fn arm(&self, needle: &str) {
        *self.needle.lock().unwrap() = Some(needle.as_bytes().to_vec());
    }

    fn reset(&self) {
        *self.needle.lock().unwrap() = None;
        self.drop_responses.store(false, Ordering::SeqCst);
        self.down.store(false, Ordering::SeqCst);
        self.seen.store(0, Ordering::SeqCst);
        self.dropped.store(0, Ordering::SeqCst);
    }

    fn inspect(&self, request: &[u8]) {
        let needle = self.needle.lock().unwrap();
        let is_in_request = |needle: &Vec<u8>| request.windows(needle.len()).any(|window| window == needle);
        if needle.as_ref().is_some_and(is_in_request) {
            self.seen.fetch_add(1, Ordering::SeqCst);
            self.drop_responses.store(true, Ordering::SeqCst);
        }
    }
}

/// A TCP proxy between the SQL servers and a store.
async fn proxy(listener: TcpListener, store: SocketAddr, faults: Arc<ProxyFaults>) {
    while let Ok((client, _)) = listener.accept().await {
        if faults.down.load(Ordering::SeqCst) {
            continue;
        }
        tokio::spawn(forward(client, store, Arc::clone(&faults)));
    }
}

async fn forward(mut client: TcpStream, store: SocketAddr, faults: Arc<ProxyFaults>) -> std::io::Result<()> {
    let mut store = TcpStream::connect(store).await?;
    client.set_nodelay(true)?;
    store.set_nodelay(true)?;
    let mut requests = vec![0; 1 << 16];
    let mut responses = vec![0; 1 << 16];
    let mut poll = tokio::time::interval(Duration::from_millis(20));
    loop {
        tokio::select! {
            read = client.read(&mut requests) => {
                let n = read?;
                if n == 0 {
                    return Ok(());
                }
                faults.inspect(&requests[..n]);
                store.write_all(&requests[..n]).await?;
            }
            read = store.read(&mut responses) => match read? {
                0 => return Ok(()),
                _ if faults.drop_responses.load(Ordering::SeqCst) => {
                    faults.dropped.fetch_add(1, Ordering::SeqCst);
                }
                n => client.write_all(&responses[..n]).await?,
            },
            _ = poll.tick() => if faults.down.load(Ordering::SeqCst) {
                return Ok(());
            },
        }
    }
}

/// Starts a store that advertises the proxy's address, and a SQL server with a table.
async fn start_behind_proxy() -> Result<(Cluster, Arc<ProxyFaults>, Conn)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let faults = Arc::new(ProxyFaults::default());
    let mut cluster = Cluster::start()?;
    cluster.add_store(|_| port)?;
    let store = SocketAddr::from(([127, 0, 0, 1], cluster.stores[0].port));
    tokio::spawn(proxy(listener, store, Arc::clone(&faults)));
    cluster.add_sql()?;
    let mut conn = cluster.connect("").await?;
    conn.query_drop("CREATE DATABASE d").await?;
    conn.query_drop("CREATE TABLE d.t (id INT PRIMARY KEY, n INT, note VARCHAR(400), KEY (note))").await?;
    conn.query_drop("INSERT INTO d.t VALUES (1, 0, ''), (2, 0, '')").await?;
    Ok((cluster, faults, conn))
}

/// Waits until the request with the needle has been forwarded and a response has been dropped.
async fn wait_for_dropped_response(faults: &ProxyFaults) -> Result<()> {
    until_async("the commit is sent", async || {
        Ok(faults.seen.load(Ordering::SeqCst) > 0 && faults.dropped.load(Ordering::SeqCst) > 0)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_commit_response_is_reported_as_undetermined() -> Result<()> {
    let (cluster, faults, mut conn) = start_behind_proxy().await?;
    let mut explicit = cluster.connect("d").await?;
    let mut autocommit = cluster.connect("d").await?;
    explicit.query_drop("BEGIN").await?;
    explicit.query_drop("UPDATE t SET n = n + 1, note = 'needle in a transaction' WHERE id = 1").await?;
    faults.arm("needle");
    let commits = tokio::spawn(async move { (explicit.query_drop("COMMIT").await, explicit) });
    let autocommit = tokio::spawn(async move {
        (
            autocommit.query_drop("UPDATE t SET n = n + 1, note = 'needle of its own' WHERE id = 2").await,
            autocommit,
        )
    });
    wait_for_dropped_response(&faults).await?;
    faults.down.store(true, Ordering::SeqCst);
    for (label, task) in [("COMMIT", commits), ("an autocommit UPDATE", autocommit)] {
        let (result, mut conn) = task.await?;
        let error = result.err().with_context(|| format!("{label} reported success"))?;
        let mysql_async::Error::Server(server_error) = &error else { anyhow::bail!("{label}: {error}") };
        // A statement that was still reading when responses stopped has sent no commit, and reports that.
        let unsent = label != "COMMIT" && server_error.code == 9005;
        if unsent {
            continue;
        }
        ensure!(
            server_error.code == 1105 && server_error.message.contains("result undetermined"),
            "{label}: {error}"
        );
        // The connection is closed.
        let next = conn.query_drop("SELECT 1").await;
        ensure!(
            next.as_ref().is_err_and(|e| !matches!(e, mysql_async::Error::Server(_))),
            "{label}: {next:?}"
        );
    }
    // After the network recovers, the outcome is visible and nothing was applied twice.
    faults.reset();
    let rows: Vec<i64> = conn.query("SELECT n FROM d.t ORDER BY id").await?;
    println!("outcome of both commits: {rows:?}");
    ensure!(rows.len() == 2 && rows.iter().all(|n| *n == 0 || *n == 1), "{rows:?}");
    drop(conn);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_returns_true_result_after_network_recovers() -> Result<()> {
    let (cluster, faults, mut conn) = start_behind_proxy().await?;
    let mut sum = 0;
    for round in 0..6 {
        faults.arm("needle");
        let mut other = cluster.connect("d").await?;
        let autocommit = round % 2 == 0;
        let update = format!("UPDATE t SET n = n + 1, note = 'needle {round}' WHERE id = 1");
        let task = tokio::spawn(async move {
            if autocommit {
                return (other.query_drop(update).await, other);
            }
            let result = async {
                other.query_drop("BEGIN").await?;
                other.query_drop(update).await?;
                other.query_drop("COMMIT").await
            };
            (result.await, other)
        });
        wait_for_dropped_response(&faults).await?;
        faults.down.store(true, Ordering::SeqCst);
        // The length of the outage, which must be shorter than the retry budget of a commit.
        tokio::time::sleep(Duration::from_millis(300)).await;
        faults.reset();
        let (result, mut other) = task.await?;
        // The commit may have been retried, but it is idempotent.
        result.with_context(|| format!("round {round}"))?;
        sum += 1;
        let n: Option<i64> = conn.query_first("SELECT n FROM d.t WHERE id = 1").await?;
        ensure!(n == Some(sum), "round {round}: {n:?}, and {sum} were acknowledged");
        let n: Option<i64> = other.query_first("SELECT n FROM t WHERE id = 1").await?;
        ensure!(n == Some(sum), "round {round}: {n:?} on the connection itself");
    }
    drop(conn);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_does_not_interrupt_the_publication_of_a_bulk_load() -> Result<()> {
    let (cluster, faults, mut conn) = start_behind_proxy().await?;
    conn.query_drop("CREATE TABLE d.loaded (id INT PRIMARY KEY)").await?;
    let mut loader = cluster.connect("d").await?;
    let id: u64 = loader.query_first("SELECT CONNECTION_ID()").await?.context("no connection id")?;
    // Only the definition of a table that a bulk load has replaced has this field.
    faults.arm("original_id");
    let insert =
        "INSERT INTO loaded WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 139)
        SELECT a.n * 140 + b.n FROM r a, r b";
    let load = tokio::spawn(async move { loader.query_drop(insert).await });
    wait_for_dropped_response(&faults).await?;
    conn.query_drop(format!("KILL QUERY {id}")).await?;
    // A short outage closes the connections that have lost responses.
    faults.down.store(true, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(300)).await;
    faults.reset();
    load.await?.context("the load")?;
    let rows: Option<u64> = conn.query_first("SELECT COUNT(*) FROM d.loaded").await?;
    ensure!(rows == Some(140 * 140), "{rows:?}");
    Ok(())
}
