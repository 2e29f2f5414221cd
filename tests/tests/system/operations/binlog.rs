//! The binary log as its consumers see it: a MariaDB replica and a stream reader under faults, snapshot
//! positions, and a MySQL replica.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use mysql_async::binlog::events::EventData;
use mysql_async::binlog::row::BinlogRow;
use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, BinlogStreamRequest, Conn, Sid, Value};
use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role, sql as cluster_sql};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::tools::env_number;
use rutile_tests::wait::{TIMEOUT, until_async, wait_until};

use super::machines::{MariaDb, MySql, Shell, expect_failure, numbers, source, sql};

const ACCOUNTS: i64 = 40;
const OPENING_BALANCE: i64 = 100;
/// Enough rows for a bulk load.
const BULK_ROWS: u32 = 20_000;
/// MariaDB does not have the default collation.
const SHARED_COLLATION: &str =
    "SET NAMES utf8mb4 COLLATE utf8mb4_general_ci, collation_server = utf8mb4_general_ci";

/// A row of SHOW BINARY LOG STATUS.
struct LogStatus {
    file: String,
    offset: u64,
    gtids: String,
}

impl LogStatus {
    async fn read(conn: &mut Conn) -> Result<LogStatus> {
        let row: Option<(String, u64, String, String, String)> =
            conn.query_first("SHOW BINARY LOG STATUS").await?;
        let (file, offset, _, _, gtids) = row.context("the binary log is off")?;
        Ok(LogStatus { file, offset, gtids })
    }

    fn last_gtid(&self) -> Result<u64> {
        Ok(self.gtids.rsplit([':', '-']).next().context("no GTID")?.parse()?)
    }
}

/// A copy of the table `account`, maintained from the binary log. Its first two columns are the id and the
/// balance.
struct Ledger {
    uuid: String,
    balances: HashMap<i64, i64>,
    /// The last transaction that has been applied.
    gtid: u64,
}

impl Ledger {
    /// Reads a consistent snapshot and its position.
    async fn snapshot(conn: &mut Conn) -> Result<Ledger> {
        conn.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
        let gtid = LogStatus::read(conn).await?.last_gtid()?;
        let rows: Vec<(i64, i64)> = conn.query("SELECT id, balance FROM test.account").await?;
        let uuid = conn.query_first("SELECT @@server_uuid").await?.context("no row")?;
        conn.query_drop("COMMIT").await?;
        Ok(Ledger { uuid, balances: rows.into_iter().collect(), gtid })
    }

    async fn subscribe(&self, server: SocketAddr) -> Result<BinlogStream> {
        self.subscribe_on(cluster_sql::connect(server, "").await.map_err(anyhow::Error::msg)?).await
    }

    async fn subscribe_on(&self, mut conn: Conn) -> Result<BinlogStream> {
        conn.query_drop("SET @source_heartbeat_period = 200000000").await?;
        let executed: Sid = format!("{}:1-{}", self.uuid, self.gtid).parse()?;
        let request = BinlogStreamRequest::new(7).with_pos(4).with_gtid().with_gtid_set([executed]);
        Ok(conn.get_binlog_stream(request).await?)
    }

    /// Applies the transactions of a stream until `is_done` or until the stream breaks. Fails if a GTID is
    /// out of sequence, a row's old value is not the ledger's, or a transaction changes the total.
    async fn apply(&mut self, mut stream: BinlogStream, is_done: impl Fn(u64) -> bool) -> Result<()> {
        let mut pending = self.balances.clone();
        while !is_done(self.gtid) {
            let Ok(Some(Ok(event))) = tokio::time::timeout(Duration::from_secs(5), stream.next()).await
            else {
                break;
            };
            match event.read_data()? {
                Some(EventData::GtidEvent(gtid)) => {
                    ensure!(gtid.gno() == self.gtid + 1, "GTID {} follows {}", gtid.gno(), self.gtid);
                }
                Some(EventData::RowsEvent(rows)) => {
                    let table = stream.get_tme(rows.table_id()).context("no table map")?;
                    for images in rows.rows(table).filter(|_| table.table_name() == "account") {
                        let (old, Some(new)) = images? else { bail!("an account was deleted") };
                        let old = old.map(account).transpose()?;
                        let (id, new) = account(new)?;
                        let old = old.map(|(_, balance)| balance);
                        ensure!(pending.insert(id, new) == old, "account {id} did not have {old:?}");
                    }
                }
                Some(EventData::XidEvent(_)) => {
                    let total: i64 = pending.values().sum();
                    self.gtid += 1;
                    ensure!(
                        total == ACCOUNTS * OPENING_BALANCE,
                        "the total is {total} after GTID {}",
                        self.gtid
                    );
                    self.balances.clone_from(&pending);
                }
                Some(EventData::QueryEvent(query)) if query.query() != "BEGIN" => self.gtid += 1,
                _ => {}
            }
        }
        Ok(())
    }
}

fn account(mut row: BinlogRow) -> Result<(i64, i64)> {
    let mut column = |index| -> Result<i64> {
        Ok(mysql_async::from_value_opt(Value::try_from(row.take(index).context("no such column")?)?)?)
    };
    Ok((column(0)?, column(1)?))
}

/// Moves money between accounts until `stop` is set, and counts the commits. A trigger records each change.
async fn transfer(servers: Vec<SocketAddr>, worker: i64, stop: Arc<AtomicBool>, commits: Arc<AtomicU64>) {
    let mut client = cluster_sql::session(&servers, worker as usize);
    for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let from = (n * 7 + worker) % ACCOUNTS + 1;
        let to = (from + n % (ACCOUNTS - 1)) % ACCOUNTS + 1;
        let statement = "UPDATE account SET balance = balance + IF(id = ?, -3, 3) WHERE id IN (?, ?)";
        commits.fetch_add(
            u64::from(client.change(statement, (from, from, to)).await.is_ok()),
            Ordering::Relaxed,
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Makes a replica continue from `server`, at the position that it has applied.
fn repoint(replica: u16, server: SocketAddr) -> Result<()> {
    sql(replica, "STOP SLAVE")?;
    let (file, offset) = applied_position(replica)?;
    follow(replica, server, &file, offset)
}

fn follow(replica: u16, server: SocketAddr, file: &str, offset: u64) -> Result<()> {
    let host = server.ip();
    let port = server.port();
    let change = format!(
        "CHANGE MASTER TO MASTER_HOST = '{host}', MASTER_PORT = {port}, MASTER_USER = 'replica', MASTER_PASSWORD = 'secret',
           MASTER_LOG_FILE = '{file}', MASTER_LOG_POS = {offset}, MASTER_USE_GTID = no, MASTER_CONNECT_RETRY = 1; START SLAVE"
    );
    sql(replica, &change).map(drop)
}

/// Returns the position that a MariaDB replica has applied. Fails if it has stopped at an error.
fn applied_position(replica: u16) -> Result<(String, u64)> {
    let status = sql(replica, "SHOW SLAVE STATUS")?;
    // Relay_Master_Log_File, Last_Errno, Last_Error and Exec_Master_Log_Pos.
    let columns: Vec<&str> = status.split('\t').collect();
    ensure!(columns[18] == "0", "the replica has stopped: {}", columns[19]);
    Ok((columns[9].to_owned(), columns[21].parse()?))
}

/// `KILLS=10` sets the number of rounds of faults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_stay_consistent_under_faults() -> Result<()> {
    let cluster = Cluster::launch(ClusterSpec::default()).await;
    let servers = cluster.sql_addresses();
    let shell = Shell::new()?;
    let replica = MariaDb::start(&shell, "--server-id=9")?;
    let connect = async |server: usize| {
        let mut conn = cluster_sql::connect(servers[server], "test").await.map_err(anyhow::Error::msg)?;
        conn.query_drop(SHARED_COLLATION).await?;
        anyhow::Ok(conn)
    };
    let mut conn = connect(0).await?;
    conn.query_drop(
        "CREATE USER replica IDENTIFIED WITH mysql_native_password BY 'secret'; GRANT REPLICATION SLAVE ON *.* TO replica;
         ALTER DATABASE test COLLATE utf8mb4_general_ci; SET GLOBAL max_binlog_size = 65536, GLOBAL rutile_binlog = ON",
    )
    .await?;
    let start = LogStatus::read(&mut conn).await?;
    sql(replica.port, "CREATE OR REPLACE DATABASE test COLLATE utf8mb4_general_ci")?;
    follow(replica.port, servers[0], &start.file, start.offset)?;
    conn.query_drop(format!(
        "CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT NOT NULL, spare INT) PARTITION BY HASH (id) PARTITIONS 4;
         CREATE TABLE audit (n BIGINT AUTO_INCREMENT PRIMARY KEY, id INT, balance BIGINT);
         INSERT INTO account SELECT id, {OPENING_BALANCE}, id FROM {};
         CREATE TRIGGER audited AFTER UPDATE ON account FOR EACH ROW INSERT INTO audit (id, balance) VALUES (NEW.id, NEW.balance)",
        numbers(ACCOUNTS as u32)
    ))
    .await?;
    cluster.wait_for_table("test.audit").await;

    let stop = Arc::new(AtomicBool::new(false));
    let commits = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..3)
        .map(|n| tokio::spawn(transfer(servers.clone(), n, Arc::clone(&stop), Arc::clone(&commits))))
        .collect();
    let more_commits = async || {
        let target = commits.load(Ordering::Relaxed) + 30;
        until_async("transfers commit", async || Ok(commits.load(Ordering::Relaxed) >= target)).await
    };
    more_commits().await?;
    // The reader starts from a snapshot that is taken during the transfers.
    let mut ledger = Ledger::snapshot(&mut conn).await?;
    let last_gtid = Arc::new(AtomicU64::new(u64::MAX));
    let reader = tokio::spawn({
        let servers = servers.clone();
        let last_gtid = Arc::clone(&last_gtid);
        async move {
            let is_done = |gtid| gtid >= last_gtid.load(Ordering::Relaxed);
            let mut server = 0;
            while !is_done(ledger.gtid) {
                server = (server + 1) % servers.len();
                match ledger.subscribe(servers[server]).await {
                    Ok(stream) => ledger.apply(stream, is_done).await?,
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
            anyhow::Ok(ledger)
        }
    });

    let sql_nodes: Vec<NodeId> = cluster.with_role(Role::Sql).collect();
    for round in 0..env_number("KILLS", 2) as usize {
        let victim = round % 2;
        let survivor = (round + 1) % 2;
        let mut conn = connect(survivor).await?;
        conn.query_drop(format!(
            "ALTER TABLE account ADD c{round} VARCHAR(9) DEFAULT 'new', ADD INDEX i{round} (balance)"
        ))
        .await?;
        cluster[sql_nodes[victim]].kill();
        repoint(replica.port, servers[survivor])?;
        more_commits().await?;
        conn.query_drop(
            ["ALTER TABLE account MODIFY spare VARCHAR(20)", "ALTER TABLE account MODIFY spare INT"][victim],
        )
        .await?;
        cluster[sql_nodes[victim]].spawn()?;
        let store = cluster.leader_of("test.audit").await.context("the table has no leader")?;
        cluster[store].kill();
        more_commits().await?;
        conn.query_drop(format!("ALTER TABLE account DROP c{round}")).await?;
        cluster[store].spawn()?;
        cluster.wait_for_recovery(3).await;
        until_async("the SQL server is back", async || Ok(connect(victim).await.is_ok())).await?;
    }
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await?;
    }

    let mut conn = connect(0).await?;
    let end = LogStatus::read(&mut conn).await?;
    last_gtid.store(end.last_gtid()?, Ordering::Relaxed);
    let ledger = tokio::time::timeout(TIMEOUT, reader).await???;
    ensure!(ledger.balances == Ledger::snapshot(&mut conn).await?.balances);
    ensure!(end.file != start.file, "the log has not been rotated");
    let events = format!("SHOW BINLOG EVENTS IN '{}'", start.file);
    let rows = async |conn: &mut Conn, query: &str| -> Result<Vec<Vec<Value>>> {
        Ok(conn.query_map(query, mysql_async::Row::unwrap).await?)
    };
    ensure!(rows(&mut conn, &events).await? == rows(&mut connect(1).await?, &events).await?);

    let end = (end.file, end.offset);
    until_async("the replica catches up", async || Ok(applied_position(replica.port)? >= end)).await?;
    let mut copy = rutile_tests::process::connect(replica.port, "test").await?;
    for query in ["SELECT * FROM account ORDER BY id", "SELECT * FROM audit ORDER BY n"] {
        ensure!(rows(&mut conn, query).await? == rows(&mut copy, query).await?, "{query} differs");
    }
    cluster.assert_no_crashes();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_loads_and_large_transactions_replay() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop(
        "SET GLOBAL rutile_binlog = ON;
         CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT NOT NULL, note VARCHAR(200)) PARTITION BY HASH (id) PARTITIONS 2;
         CREATE TABLE unlogged (id INT PRIMARY KEY)",
    )
    .await?;
    let mut ledger = Ledger::snapshot(&mut conn).await?;
    let last_gtid = ledger.gtid + 2;
    let rows = numbers(BULK_ROWS);
    // The ledger checks the total after each transaction. The update's events do not fit in memory.
    conn.query_drop(format!(
        "INSERT INTO account SELECT id, IF(id <= {ACCOUNTS}, {OPENING_BALANCE}, 0), REPEAT('x', 150) FROM {rows};
         SET sql_log_bin = 0; INSERT INTO unlogged SELECT id FROM {rows}; SET sql_log_bin = 1;
         UPDATE account SET balance = balance + IF(id % 2 = 0, 3, -3)"
    ))
    .await?;
    let expected = Ledger::snapshot(&mut conn).await?;
    ensure!(expected.gtid == last_gtid, "the last GTID is {} instead of {last_gtid}", expected.gtid);
    while ledger.gtid < last_gtid {
        let stream = ledger.subscribe_on(db.connect("").await?).await?;
        tokio::time::timeout(TIMEOUT, ledger.apply(stream, |gtid| gtid >= last_gtid)).await??;
    }
    ensure!(ledger.balances.len() == BULK_ROWS as usize && ledger.balances == expected.balances);

    // A bulk load gives the table a new ID. On a stalled machine, it may fall back to a transaction.
    let is_bulk_loaded = async || -> Result<bool> {
        let start = LogStatus::read(&mut conn).await?;
        conn.query_drop(format!(
            "CREATE TABLE loaded (id INT PRIMARY KEY); INSERT INTO loaded VALUES (0); DELETE FROM loaded;
             INSERT INTO loaded SELECT id FROM {rows}; DROP TABLE loaded"
        ))
        .await?;
        let events: Vec<(String, u64, String, u64, u64, String)> =
            conn.query(format!("SHOW BINLOG EVENTS IN '{}' FROM {}", start.file, start.offset)).await?;
        let maps: Vec<_> =
            events.into_iter().filter(|event| event.2 == "Table_map").map(|event| event.5).collect();
        ensure!(maps.len() == 3 && maps[0] == maps[1], "{maps:?}");
        Ok(maps[1] != maps[2])
    };
    until_async("a bulk load is logged", is_bulk_loaded).await
}

/// Replicates every column type and many kinds of statement to MySQL, with GTID auto-positioning.
#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn mysql_replica_applies_everything() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let mysql = MySql::start(&shell, "--gtid-mode=ON --enforce-gtid-consistency=ON")?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    let replica = mysql.port;
    sql(port, "SET GLOBAL rutile_binlog = ON")?;
    let change = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = 'root',
           SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
    );
    sql(replica, &change)?;
    sql(port, &std::fs::read_to_string(source("tests/clients/sql/logged.sql"))?)?;
    let rows = numbers(BULK_ROWS);
    let backup = shell.path("backup");
    let load = format!(
        "CREATE DATABASE loaded; USE loaded; CREATE TABLE t (id INT PRIMARY KEY, v INT); INSERT INTO t SELECT id, id % 7 FROM {rows};
         CREATE TABLE gone (a INT, b INT, CONSTRAINT positive CHECK (a > 0));
         CREATE VIEW stale AS SELECT b FROM gone; ALTER TABLE gone DROP b;
         CREATE FUNCTION f() RETURNS INT NO SQL SQL SECURITY INVOKER RETURN 1; CREATE VIEW calls AS SELECT f();
         DROP FUNCTION f; CREATE FUNCTION f(a INT) RETURNS INT NO SQL SQL SECURITY INVOKER RETURN a;
         CREATE SQL SECURITY INVOKER VIEW valid AS SELECT f(2);
         CREATE PROCEDURE expiring() CREATE TABLE e (d DATETIME) TTL = d + INTERVAL 1 DAY;
         CREATE PROCEDURE tidy() PURGE RECYCLEBIN;
         CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY DISABLE DO CREATE TABLE earlier CLONE t AS OF TIMESTAMP NOW();
         BACKUP DATABASE loaded TO 'file://{backup}'; RESTORE DATABASE loaded AS restored FROM 'file://{backup}';
         RENAME TABLE gone TO aside; RESTORE TABLE loaded.gone FROM 'file://{backup}';
         CREATE DATABASE cloned CLONE loaded; CREATE TABLE cloned.twin CLONE t"
    );
    sql(port, &load)?;
    sql(
        port,
        "CREATE DATABASE timed; SET timestamp = UNIX_TIMESTAMP() - 3600;
         CREATE EVENT timed.expired ON SCHEDULE AT NOW() + INTERVAL 1 MINUTE DISABLE DO DO 1; SET timestamp = DEFAULT;
         CREATE DATABASE later CLONE timed; DROP EVENT later.expired",
    )?;
    sql(
        port,
        "USE logged; CREATE TABLE whole (a INT) PARTITION BY HASH (a) PARTITIONS 2; CREATE TABLE half (a INT);
         INSERT INTO whole VALUES (1), (2); ALTER TABLE whole ADD b INT; ALTER TABLE half ADD b INT;
         ALTER TABLE whole EXCHANGE PARTITION p0 WITH TABLE half",
    )?;
    // The definer has no privileges on the copies, and then does not exist.
    sql(
        port,
        &format!(
            "CREATE DATABASE owned; USE owned; CREATE USER tenant; GRANT ALL ON owned.* TO tenant;
             CREATE TABLE 1st (a INT); CREATE PROCEDURE fill() INSERT INTO owned.1st VALUES (1); CALL fill;
             CREATE DEFINER = tenant FUNCTION f() RETURNS INT NO SQL RETURN 1;
             CREATE DEFINER = tenant VIEW low AS SELECT a FROM 1st; CREATE DEFINER = tenant VIEW called AS SELECT f() AS b;
             CREATE DEFINER = tenant VIEW middle AS SELECT a FROM low WITH CHECK OPTION;
             CREATE DEFINER = tenant VIEW high AS SELECT a, b FROM middle, called;
             CREATE DATABASE outside; CREATE VIEW outside.v AS SELECT a FROM owned.low;
             CREATE DATABASE ungranted CLONE owned;
             BACKUP DATABASE owned TO 'file://{backup}2'; REVOKE ALL ON owned.* FROM tenant;
             CREATE DATABASE outside_copy CLONE outside"
        ),
    )?;
    expect_failure(sql(port, "CREATE VIEW owned.refused AS SELECT a FROM owned.low"), "1356")?;
    expect_failure(sql(port, "CREATE VIEW owned.refused AS SELECT owned.f()"), "1370")?;
    sql(
        port,
        &format!(
            "DROP USER tenant; RESTORE DATABASE owned AS orphaned FROM 'file://{backup}2';
             CREATE USER tenant; GRANT ALL ON orphaned.* TO tenant"
        ),
    )?;
    // Generated definitions keep the meaning that the settings of other sessions gave them.
    sql(
        port,
        r"CREATE DATABASE odd; USE odd; SET NAMES latin1;
          CREATE TABLE l (s VARCHAR(9) CHECK (s IN ('é', 'a')), g VARCHAR(20) AS (CONCAT(s, 'é'))); INSERT INTO l (s) VALUES ('é');
          SET NAMES utf8mb4 COLLATE utf8mb4_general_ci; CREATE DEFINER = tenant VIEW padded AS SELECT 'a' = 'a ' AS x;
          SET sql_mode = 'ALLOW_INVALID_DATES'; CREATE TABLE d (d DATE DEFAULT '2021-02-31');
          CREATE TABLE b (b VARBINARY(4)) PARTITION BY LIST COLUMNS (b) (PARTITION p VALUES IN (''));
          CREATE TABLE p (id INT PRIMARY KEY, s TEXT, n INT, FULLTEXT KEY f (s));
          CREATE TABLE c (p INT, x INT, CONSTRAINT k FOREIGN KEY (p) REFERENCES p (id));
          CREATE VIEW searched AS SELECT id FROM p WHERE MATCH (s) AGAINST ('a'); ALTER TABLE p DROP KEY f;
          CREATE VIEW framed AS SELECT SUM(id) OVER (ORDER BY n RANGE 1 PRECEDING) AS s FROM p; ALTER TABLE p MODIFY n TEXT;
          GRANT ALL ON odd.* TO tenant; CREATE DEFINER = tenant VIEW plain AS SELECT id FROM p;
          CREATE VIEW checked AS SELECT id FROM plain WITH CHECK OPTION; ALTER VIEW plain AS SELECT DISTINCT id FROM p;
          CREATE DEFINER = tenant VIEW kept AS SELECT id FROM p WITH CHECK OPTION;
          CREATE SQL SECURITY INVOKER VIEW a AS SELECT 1 AS id; CREATE DEFINER = tenant VIEW z AS SELECT id FROM p;
          CREATE SQL SECURITY INVOKER VIEW outside.between AS TABLE z;
          ALTER SQL SECURITY INVOKER VIEW a AS SELECT id FROM outside.between;
          SET sql_mode = 'NO_BACKSLASH_ESCAPES'; CREATE PROCEDURE q() COMMENT 'a\\n' DO 1;
          DROP DATABASE odd; FLASHBACK DATABASE odd; CREATE INDEX wider ON odd.c (p, x)",
    )?;
    sql(port, super::recycle_bin::SHOP)?;
    sql(
        port,
        "DROP DATABASE shop; FLASHBACK DATABASE shop TO back; USE back; TRUNCATE line; FLASHBACK TABLE line TO old_line;
         ALTER TABLE log DROP PARTITION p0; FLASHBACK TABLE log PARTITION p0 TO old_log; PURGE RECYCLEBIN",
    )?;

    let executed = sql(port, "SELECT @@gtid_executed")?;
    let errors = "SELECT last_error_message FROM performance_schema.replication_applier_status_by_worker
        UNION SELECT last_error_message FROM performance_schema.replication_connection_status";
    wait_until("the replica catches up or stops", || {
        let is_done = sql(replica, &format!("SELECT GTID_SUBSET('{executed}', @@gtid_executed)"))? == "1";
        Ok(is_done || !sql(replica, errors)?.is_empty())
    })?;
    let errors = sql(replica, errors)?;
    ensure!(errors.is_empty(), "{errors}");
    let tables = sql(port, "SHOW TABLES FROM logged")?;
    let selects = tables.lines().map(|table| format!("SELECT * FROM logged.{table} ORDER BY 1"));
    let others = [
        "SHOW TABLES FROM logged",
        "SHOW GRANTS FOR logged_user",
        "SELECT logged.twice(2)",
        "SELECT column_name, is_nullable, collation_name FROM information_schema.columns
           WHERE table_schema = 'logged' AND table_name LIKE 'implicit%' ORDER BY 1",
        "SELECT COUNT(*), SUM(id * v) FROM loaded.t",
        "SELECT COUNT(*), SUM(id * v) FROM restored.t",
        "SELECT * FROM restored.valid, cloned.valid AS other",
        "SELECT * FROM orphaned.high",
        "SELECT * FROM odd.l, odd.padded",
        "SELECT COUNT(*) FROM odd.kept, odd.a",
        "SELECT DISTINCT index_name FROM information_schema.statistics WHERE table_schema = 'odd' AND table_name = 'c' ORDER BY 1",
        "SELECT routine_comment FROM information_schema.routines WHERE routine_schema = 'odd'",
        "SELECT table_schema, table_name, security_type, definer, check_option FROM information_schema.views
           WHERE table_schema IN ('ungranted', 'orphaned', 'outside_copy') ORDER BY 1, 2",
        "SELECT security_type FROM information_schema.routines WHERE routine_schema = 'orphaned'",
        "SHOW TABLES FROM back",
        "SELECT * FROM back.doubled, back.old_line, back.old_log ORDER BY 1, 2, 3, 4",
        "SELECT COUNT(*), SUM(t.v * twin.v) FROM cloned.t JOIN cloned.twin USING (id)",
    ];
    for query in selects.chain(others.map(str::to_owned)) {
        let expected = sql(port, &query)?;
        let actual = sql(replica, &query)?;
        ensure!(expected == actual, "{query}:\n{expected}\non the replica:\n{actual}");
    }
    Ok(())
}
