//! A continuous insert workload that records every acknowledgement and failure. With contention, each insert
//! is a transaction that also updates one of a few hot rows.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_tests::cluster::Cluster;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure, session};
use rutile_tests::wait::{TIMEOUT, eventually};
use tokio::task::JoinHandle;

/// Number of concurrent writers.
pub const WRITERS: usize = 8;
/// Number of rows that contending writers update.
const HOT_ROWS: usize = 4;
/// Time after which the writers are asked again to reconnect to their assigned servers.
const REBALANCE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Timing of an acknowledged write.
#[derive(Clone, Copy)]
struct LastAck {
    /// Start time of the write.
    started: Instant,
    ended: Instant,
}

/// A set of writers that each insert rows sequentially.
pub struct WriteLoad {
    stop: AtomicBool,
    is_contended: bool,
    /// The latest write of each writer, followed by that of each hot row.
    latest: Vec<Mutex<Option<LastAck>>>,
    /// Failed statements, with the index of the writer.
    failures: Mutex<Vec<(usize, StatementFailure)>>,
    /// Ids of the acknowledged rows.
    rows: Mutex<Vec<i64>>,
    /// Index of the server that each writer is connected to.
    server: Vec<AtomicUsize>,
    /// Incremented to make every writer reconnect to its assigned server.
    round: AtomicUsize,
    /// Length of the `text` column of each row.
    row_bytes: usize,
    is_slow: AtomicBool,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl WriteLoad {
    /// Starts the writers. Writer `w` connects to server `w % servers.len()`. Row ids are scattered over the
    /// key range.
    pub async fn start(cluster: &Cluster, servers: &[SocketAddr], row_bytes: usize) -> Arc<Self> {
        Self::start_with(cluster, servers, row_bytes, false).await
    }

    /// Starts writers on every server that contend for the rows of `test.hot`.
    pub async fn start_contended(cluster: &Cluster) -> Arc<Self> {
        cluster.query("CREATE TABLE test.hot (id INT PRIMARY KEY, n BIGINT NOT NULL)").await;
        for id in 0..HOT_ROWS {
            cluster.query(&format!("INSERT INTO test.hot VALUES ({id}, 0)")).await;
        }
        Self::start_with(cluster, &cluster.sql_addresses(), 0, true).await
    }

    async fn start_with(
        cluster: &Cluster,
        servers: &[SocketAddr],
        row_bytes: usize,
        is_contended: bool,
    ) -> Arc<Self> {
        let hot_rows = if is_contended { HOT_ROWS } else { 0 };
        cluster.query("CREATE TABLE test.written (id BIGINT PRIMARY KEY, w INT, text TEXT)").await;
        cluster.wait_for_table("test.written").await;
        let load = Arc::new(WriteLoad {
            stop: AtomicBool::new(false),
            is_contended,
            latest: (0..WRITERS + hot_rows).map(|_| Mutex::default()).collect(),
            failures: Mutex::default(),
            rows: Mutex::default(),
            server: (0..WRITERS).map(|_| AtomicUsize::new(0)).collect(),
            round: AtomicUsize::new(0),
            row_bytes,
            is_slow: AtomicBool::new(false),
            tasks: Mutex::default(),
        });
        for w in 0..WRITERS {
            let writer = Arc::clone(&load).write(w, session(servers, w));
            load.tasks.lock().push(tokio::spawn(writer));
        }
        eventually("every writer writes", || async { load.latest.iter().all(|l| l.lock().is_some()) }).await;
        load
    }

    async fn write(self: Arc<Self>, w: usize, mut session: FailoverClient) {
        let mut number = w as i64;
        let mut round = 0;
        let text = "x".repeat(self.row_bytes);
        while !self.stop.load(Ordering::Relaxed) {
            let requested_round = self.round.load(Ordering::Relaxed);
            if std::mem::replace(&mut round, requested_round) != requested_round {
                session.switch_to(w);
            }
            let started = Instant::now();
            // Scatter consecutive numbers over the key range.
            let id = number.wrapping_mul(0x1E37_79B9_7F4A_7C15) & i64::MAX;
            let hot_row = self.is_contended.then(|| rand::random_range(0..HOT_ROWS));
            let mut result = async {
                if let Some(row) = hot_row {
                    session.change("BEGIN", ()).await?;
                    session.change("UPDATE hot SET n = n + 1 WHERE id = ?", (row,)).await?;
                }
                session.change("INSERT INTO written VALUES (?, ?, ?)", (id, w, &text)).await
            }
            .await;
            if self.is_contended {
                result = session.finish(result).await;
            }
            match result {
                Ok(_) => {
                    for index in std::iter::once(w).chain(hot_row.map(|row| WRITERS + row)) {
                        *self.latest[index].lock() = Some(LastAck { started, ended: Instant::now() });
                    }
                    self.rows.lock().push(id);
                    self.server[w].store(session.server(), Ordering::Relaxed);
                }
                Err(failure) => self.failures.lock().push((w, failure)),
            }
            number += WRITERS as i64;
            if self.is_slow.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Returns the time from `from` until every writer, and every hot row, has had a successful write that
    /// started after `from`.
    pub async fn wait_for_progress(&self, from: Instant) -> Duration {
        let mut first: Vec<Option<Instant>> = vec![None; self.latest.len()];
        let deadline = Instant::now() + TIMEOUT;
        while first.iter().any(Option::is_none) {
            assert!(Instant::now() < deadline, "writes did not resume; failures: {:?}", self.failures.lock());
            for (first, latest) in first.iter_mut().zip(&self.latest) {
                let fresh = latest.lock().filter(|latest| latest.started > from);
                *first = first.or(fresh.map(|latest| latest.ended));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        first.into_iter().flatten().map(|ended| ended - from).max().expect("there are writers")
    }

    /// Reconnects every writer to its assigned server.
    pub async fn rebalance(&self, servers: usize) {
        let requested_at = Mutex::new(None::<Instant>);
        eventually("every writer is connected to its assigned server", || async {
            // A writer whose connection attempt times out fails over, and stays on the other server until
            // asked again.
            let mut requested_at = requested_at.lock();
            if requested_at.is_none_or(|at| at.elapsed() > REBALANCE_RETRY_INTERVAL) {
                self.round.fetch_add(1, Ordering::Relaxed);
                *requested_at = Some(Instant::now());
            }
            (0..WRITERS).all(|w| self.server[w].load(Ordering::Relaxed) == w % servers)
        })
        .await;
    }

    /// Makes every writer pause between rows.
    pub fn throttle(&self) {
        self.is_slow.store(true, Ordering::Relaxed);
    }

    pub fn take_failures(&self) -> Vec<(usize, StatementFailure)> {
        std::mem::take(&mut *self.failures.lock())
    }

    /// Stops the writers and asserts that every acknowledged row exists.
    pub async fn check(&self, cluster: &Cluster) {
        self.stop.store(true, Ordering::Relaxed);
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.await.unwrap();
        }
        let mut session = session(&cluster.sql_addresses(), 0);
        let (stored, _) = session.run::<i64>("SELECT id FROM written", ()).await.unwrap();
        let stored: std::collections::HashSet<i64> = stored.into_iter().collect();
        if self.is_contended {
            let (updates, _) = session.run::<usize>("SELECT n FROM hot", ()).await.unwrap();
            assert_eq!(updates.iter().sum::<usize>(), stored.len(), "each insert has updated one hot row");
        }
        let rows = self.rows.lock();
        let lost: Vec<&i64> = rows.iter().filter(|id| !stored.contains(id)).collect();
        assert!(lost.is_empty(), "{} acknowledged rows are lost: {lost:?}", lost.len());
        println!("{} acknowledged rows are all present", rows.len());
    }
}
