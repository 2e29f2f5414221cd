//! Locks end with their owner, and only with it. Sessions on all three nodes hold locks of every kind, while
//! each node in turn is killed or paused, and finally one node's disk hangs.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::{TxnHeartBeatRequest, UpdateLocksRequest};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role, TablePrefix, sql};
use rutile_tests::devices::{Devices, Disk};
use rutile_tests::tools::env_number;
use rutile_tests::wait::{TIMEOUT, eventually};

const NODES: usize = 3;
const LOCK_WAIT_TIMEOUT: u16 = 1205;
const LOCK_NOWAIT: u16 = 3572;
/// A TTL that outlasts the test.
const LONG_TTL_MS: u64 = 3_600_000;
/// The work of the prepared XA transaction: a row lock and a range lock.
const XA_WORK: &str = "UPDATE guards SET n = n + 1 WHERE id = 100; \
    SELECT * FROM guards WHERE id BETWEEN 102 AND 103 FOR UPDATE";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Kill,
    Pause,
    HangDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockKind {
    Row,
    Range,
    Named,
    Table,
}

/// A lock that protects a counter. Its first holder in each round is a session on the node `node`.
#[derive(Clone, Copy, Debug)]
struct Lock {
    kind: LockKind,
    node: usize,
}

impl Lock {
    fn all() -> impl Iterator<Item = Lock> {
        let kinds = [LockKind::Row, LockKind::Range, LockKind::Named, LockKind::Table];
        (0..NODES).flat_map(move |node| kinds.map(|kind| Lock { kind, node }))
    }

    /// Returns the id of the lock's row in `guards`, and of its counter.
    fn id(self) -> i64 {
        10 * self.node as i64 + 2 * self.kind as i64
    }

    /// Returns the table of the counter.
    fn table(self) -> String {
        if self.kind == LockKind::Table { format!("locked_{}", self.node) } else { "counters".into() }
    }

    /// Takes the lock, and returns false if it is still held by another session after `wait_s` seconds.
    async fn acquire(self, conn: &mut Conn, wait_s: u64) -> Result<bool> {
        let id = self.id();
        let timeout_s = wait_s.max(1);
        conn.query_drop(format!(
            "SET innodb_lock_wait_timeout = {timeout_s}, lock_wait_timeout = {timeout_s}"
        ))
        .await?;
        let statement = match self.kind {
            LockKind::Row => format!("BEGIN; SELECT * FROM guards WHERE id = {id} FOR UPDATE"),
            LockKind::Range => {
                format!("BEGIN; SELECT * FROM guards WHERE id BETWEEN {id} AND {id} + 1 FOR UPDATE")
            }
            LockKind::Table => format!("LOCK TABLES {} WRITE", self.table()),
            LockKind::Named => {
                return Ok(
                    conn.query_first(format!("SELECT GET_LOCK('{id}', {wait_s})")).await? == Some(true)
                );
            }
        };
        match error_code(conn, &statement).await? {
            None => Ok(true),
            Some(LOCK_WAIT_TIMEOUT) => Ok(false),
            Some(code) => bail!("{statement}: error {code}"),
        }
    }

    /// Increments the counter and releases the lock.
    async fn finish(self, mut conn: Conn) -> Result<()> {
        let release = match self.kind {
            LockKind::Row | LockKind::Range => "COMMIT",
            LockKind::Named => "DO RELEASE_ALL_LOCKS()",
            LockKind::Table => "UNLOCK TABLES",
        };
        let update = format!("UPDATE {} SET n = n + 1 WHERE id = {}", self.table(), self.id());
        run(&mut conn, &format!("{update}; {release}")).await.with_context(|| format!("{self:?}"))
    }
}

/// Runs statements, and returns the first error.
async fn run(conn: &mut Conn, statements: &str) -> mysql_async::Result<()> {
    for statement in statements.split(';') {
        conn.query_drop(statement).await?;
    }
    Ok(())
}

/// Runs statements, and returns the number of the first error.
async fn error_code(conn: &mut Conn, statements: &str) -> Result<Option<u16>> {
    match run(conn, statements).await {
        Ok(()) => Ok(None),
        Err(mysql_async::Error::Server(error)) => Ok(Some(error.code)),
        Err(error) => bail!("{statements}: {error}"),
    }
}

async fn connect(address: SocketAddr) -> Result<Conn> {
    eventually("the node accepts connections", || async { sql::connect(address, "test").await.is_ok() })
        .await;
    sql::connect(address, "test").await.map_err(anyhow::Error::msg)
}

struct Scenario {
    cluster: Cluster,
    nodes: Vec<NodeId>,
    /// The table that holds all row locks and range locks, in a region of its own.
    guards: TablePrefix,
}

impl Scenario {
    async fn start() -> Result<Self> {
        let cluster =
            Cluster::launch(ClusterSpec { nodes: NODES, devices: true, ..ClusterSpec::default() }).await;
        for name in cluster.ctl(&["scheduler", "list"])?.lines() {
            cluster.ctl(&["scheduler", "off", name])?;
        }
        let mut conn = connect(cluster.sql_addresses()[0]).await?;
        let rows = Lock::all().map(|lock| (lock.table(), lock.id()));
        let guards = Lock::all().map(Lock::id).chain([100, 102]).map(|id| ("guards".to_owned(), id));
        for (table, id) in rows.chain(guards) {
            conn.query_drop(format!("CREATE TABLE IF NOT EXISTS {table} (id BIGINT PRIMARY KEY, n INT)"))
                .await?;
            conn.query_drop(format!("INSERT INTO {table} VALUES ({id}, 0)")).await?;
        }
        cluster.wait_for_table("test.guards").await;
        let guards = cluster.split_tables(&["test.guards"]).remove(0);
        Ok(Scenario { nodes: cluster.with_role(Role::Kv).collect(), cluster, guards })
    }

    async fn connect(&self, node: usize) -> Result<Conn> {
        connect(self.cluster.sql_addresses()[node % NODES]).await
    }

    /// Makes the victim lead every region except that of `guards`, whose locks would be lost with it. Returns
    /// the leader of the region of `guards`.
    async fn place_leaders(&self, victim: usize) -> Result<NodeId> {
        let cluster = &self.cluster;
        cluster.wait_for_recovery(NODES).await;
        let survivor = self.nodes[(victim + 1) % NODES];
        let victim = self.nodes[victim];
        let guards = cluster.region_of_table("test.guards")?.id;
        for region in cluster.regions()? {
            let node = if region.id == guards { survivor } else { victim };
            cluster.transfer_leader(region.id, cluster.store_id(node).await.context("unknown store")?)?;
        }
        Ok(survivor)
    }

    /// Extends the TTL of a row lock or a range lock, so that it can only end with its owner.
    async fn extend_ttl(&self, lock: Lock, holder: &Conn, leader: NodeId) -> Result<()> {
        let query = format!(
            "SELECT trx_id FROM information_schema.innodb_trx WHERE trx_mysql_thread_id = {}",
            holder.id()
        );
        let start_version =
            self.connect(lock.node).await?.query_first(query).await?.context("no transaction")?;
        let key = self.guards.row_key(lock.id());
        let regions = self.cluster.client().await.regions(&KeyRange::point(&key)).await?;
        let context = Some(regions[0].0.context());
        let mut store =
            TikvClient::connect(rutile_net::endpoint(&self.cluster.address(leader).to_string())?).await?;
        let errors = if lock.kind == LockKind::Row {
            let request = TxnHeartBeatRequest {
                context,
                primary_lock: key.into(),
                start_version,
                advise_lock_ttl: LONG_TTL_MS,
                ..Default::default()
            };
            let response = store.kv_txn_heart_beat(request).await?.into_inner();
            (response.region_error, response.error)
        } else {
            let request = UpdateLocksRequest {
                context,
                start_version,
                action: Action::Renew as i32,
                lock_ttl: LONG_TTL_MS,
                ..Default::default()
            };
            let response = store.kv_update_locks(request).await?.into_inner();
            (response.region_error, response.error)
        };
        ensure!(errors == (None, None), "{lock:?}: {errors:?}");
        Ok(())
    }

    /// Fails a node while all locks are held. Afterwards, each counter has been incremented once: by its
    /// first holder if that has survived, and otherwise by a session that took the lock over.
    async fn fail_node(&self, victim: usize, failure: Failure) -> Result<()> {
        let guards_leader = self.place_leaders(victim).await?;
        let mut lost = vec![];
        let mut kept = vec![];
        for lock in Lock::all() {
            let mut conn = self.connect(lock.node).await?;
            ensure!(lock.acquire(&mut conn, TIMEOUT.as_secs()).await?, "{lock:?} is not free");
            if matches!(lock.kind, LockKind::Row | LockKind::Range) {
                self.extend_ttl(lock, &conn, guards_leader).await?;
            }
            if lock.node == victim { &mut lost } else { &mut kept }.push((lock, conn));
        }
        let mut branch = self.connect(victim).await?;
        run(&mut branch, &format!("XA START 'x'; {XA_WORK}; XA END 'x'; XA PREPARE 'x'")).await?;
        let successors = try_join_all(lost.iter().map(|_| self.connect(victim + 2))).await?;

        let process = &self.cluster[self.nodes[victim]];
        match failure {
            Failure::Kill => process.kill(),
            Failure::Pause => process.signal(Signal::SIGSTOP)?,
            Failure::HangDisk => process.set_devices(&Devices { disk: Disk::Hung, ..Devices::default() }),
        }
        let failed_at = Instant::now();
        let take_over = lost.iter().zip(successors).map(|((lock, _), mut conn)| async move {
            ensure!(lock.acquire(&mut conn, TIMEOUT.as_secs()).await?, "{lock:?} has outlived its owner");
            let pause = failed_at.elapsed();
            println!("  {lock:?} was released after {pause:?}");
            ensure!(
                lock.kind == LockKind::Named || pause.as_secs() < env_number("PAUSE_SECONDS_MAX", u64::MAX),
                "{lock:?} was held for {pause:?}"
            );
            lock.finish(conn).await
        });
        try_join_all(take_over).await?;

        // The former holders send their statements first, so that a paused node finds them when it resumes.
        let former =
            join_all(lost.into_iter().map(|(lock, conn)| async move { (lock, lock.finish(conn).await) }));
        let heal = async {
            tokio::task::yield_now().await;
            self.cluster.heal().await;
        };
        for (lock, result) in tokio::join!(former, heal).0 {
            ensure!(result.is_err(), "the former holder of {lock:?} has continued");
        }

        let mut observer = self.connect(victim).await?;
        for id in [100, 102] {
            let code =
                error_code(&mut observer, &format!("SELECT * FROM guards WHERE id = {id} FOR UPDATE NOWAIT"))
                    .await?;
            ensure!(code == Some(LOCK_NOWAIT), "the prepared transaction has lost row {id}: {code:?}");
        }
        observer.query_drop("XA COMMIT 'x'").await?;
        let survive = kept.into_iter().map(|(lock, conn)| async move {
            ensure!(
                !lock.acquire(&mut self.connect(victim).await?, 0).await?,
                "a survivor has lost {lock:?}"
            );
            lock.finish(conn).await
        });
        try_join_all(survive).await?;
        Ok(())
    }

    async fn check_counters(&self, expected: usize) -> Result<()> {
        let mut conn = self.connect(0).await?;
        for (table, id) in Lock::all().map(|lock| (lock.table(), lock.id())).chain([("guards".into(), 100)]) {
            let n = conn.query_first(format!("SELECT n FROM {table} WHERE id = {id}")).await?;
            ensure!(n == Some(expected), "row {id} of {table} is {n:?} instead of {expected}");
        }
        Ok(())
    }
}

/// PD's leader changes only when its node fails, so it is among the nodes that are killed, and paused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_end_with_their_owner_and_survive_other_nodes() {
    let scenario = Scenario::start().await.unwrap();
    let failures = [Failure::Kill, Failure::Pause]
        .into_iter()
        .flat_map(|failure| (0..NODES).map(move |node| (failure, node)))
        .chain([(Failure::HangDisk, 0)]);
    for (round, (failure, victim)) in failures.enumerate() {
        println!("{failure:?} of node {victim}");
        scenario.fail_node(victim, failure).await.unwrap();
        scenario.check_counters(round + 1).await.unwrap();
    }
    scenario.cluster.assert_no_crashes();
}
