//! Transactions whose locks are lost when the leader's store is killed. Each must fail, because another
//! transaction may have held them meanwhile.

use anyhow::{Context, Result, bail, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::{until_async, wait_until};

/// A transaction that is open while the leader dies. `{0}` to `{9}` in its statements are ids of its own
/// rows, of which 0, 2 and 4 exist.
struct Case {
    name: &'static str,
    before: &'static str,
    /// An autocommit statement that runs while the locks are lost.
    other: &'static str,
    after: &'static str,
}

const UPDATE: &str = "UPDATE t SET v = v + 10 WHERE id = {2}";
const INSERT: &str = "INSERT INTO t VALUES ({3}, 10, 0)";
const WRITE_ELSEWHERE: &str = "UPDATE t SET w = 1 WHERE id = {0}";
const LOCK_RANGE: &str = "SELECT * FROM t WHERE id BETWEEN {1} AND {5} FOR UPDATE";

const fn fails(name: &'static str, before: &'static str, other: &'static str, after: &'static str) -> Case {
    Case { name, before, other, after }
}

#[rustfmt::skip]
const CASES: &[Case] = &[
    fails("written row", "UPDATE t SET w = 1 WHERE id = {2}", UPDATE, "DO 0"),
    fails("row that is locked again", "UPDATE t SET w = 1 WHERE id BETWEEN {1} AND {3}", UPDATE,
        "UPDATE t SET w = 2 WHERE id = {2}"),
    fails("inserted row", "INSERT INTO t VALUES ({3}, 0, 1)", INSERT, "UPDATE t SET w = 2 WHERE id = {3}"),
    fails("shared lock", "SELECT * FROM t WHERE id = {2} FOR SHARE", UPDATE, WRITE_ELSEWHERE),
    fails("upgrade", "SELECT * FROM t WHERE id = {2} FOR SHARE", UPDATE, "UPDATE t SET w = 1 WHERE id = {2}"),
    fails("row in a range", LOCK_RANGE, UPDATE, "UPDATE t SET w = 1 WHERE id = {2}"),
    fails("gap in a range", LOCK_RANGE, INSERT, WRITE_ELSEWHERE),
    fails("range, two-phase commit", LOCK_RANGE, INSERT, "INSERT INTO elsewhere VALUES ({0})"),
    fails("absent key", "SELECT * FROM t WHERE id = {3} FOR UPDATE", INSERT, WRITE_ELSEWHERE),
    fails("read-only row", "SELECT * FROM t WHERE id = {2} FOR UPDATE", UPDATE, "DO 0"),
    fails("read-only range", LOCK_RANGE, INSERT, "DO 0"),
    fails("range as a mutex", LOCK_RANGE,
        "INSERT INTO t SELECT {8}, 10, 0 FROM t WHERE id BETWEEN {1} AND {3} FOR UPDATE", WRITE_ELSEWHERE),
    fails("row as a mutex", "SELECT * FROM t WHERE id = {2} FOR UPDATE",
        "INSERT INTO t SELECT {8}, 10, 0 FROM t WHERE id BETWEEN {1} AND {3} FOR UPDATE", WRITE_ELSEWHERE),
];

fn with_ids(statement: &str, case: usize) -> String {
    (0..10).fold(statement.to_owned(), |text, id| {
        text.replace(&format!("{{{id}}}"), &(case * 10 + id).to_string())
    })
}

/// Runs the rest of a transaction, and returns whether it has committed.
async fn finish(conn: &mut Conn, statement: &str) -> Result<bool> {
    for statement in [statement, "COMMIT"] {
        match conn.query_drop(statement).await {
            Ok(()) => {}
            Err(mysql_async::Error::Server(error)) if error.code == 1213 => {
                ensure!(error.state == "40001" && error.message.contains("was lost"), "{error}");
                let counters = "SHOW STATUS WHERE Variable_name IN ('Rutile_deadlocks', 'Rutile_lost_locks')";
                let counts: Vec<u64> = conn.query_map(counters, |(_, count): (String, u64)| count).await?;
                ensure!(counts == [0, 1], "deadlocks and lost locks: {counts:?}");
                return Ok(false);
            }
            Err(error) => bail!("{statement}: {error}"),
        }
    }
    Ok(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_fails_if_its_locks_are_lost() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    // The leaders must stay in place, because a transfer would carry the locks along.
    for name in cluster.ctl(&["scheduler", "list"])?.lines() {
        cluster.ctl(&["scheduler", "off", name])?;
    }
    let mut other = cluster.connect("").await?;
    other.query_drop("CREATE DATABASE d").await?;
    other.query_drop("USE d").await?;
    other.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT, w INT)").await?;
    other.query_drop("CREATE TABLE elsewhere (id INT PRIMARY KEY)").await?;
    for case in 0..CASES.len() {
        other
            .query_drop(with_ids("INSERT INTO t VALUES ({0}, 0, 0), ({2}, 0, 0), ({4}, 0, 0)", case))
            .await?;
    }
    wait_until("the tables are in regions of their own", || {
        let region = cluster.region_of_table("d.elsewhere")?;
        if region.id != cluster.region_of_table("d.t")?.id {
            return Ok(true);
        }
        cluster
            .ctl(&["operators", "add", "split", &region.id.to_string(), "table:d.elsewhere"])
            .map(|_| false)
    })?;
    let mut sessions = Vec::new();
    for (number, case) in CASES.iter().enumerate() {
        let mut conn = cluster.connect("d").await?;
        conn.query_drop("BEGIN").await?;
        conn.query_drop(with_ids(case.before, number)).await.context(case.name)?;
        sessions.push(conn);
    }

    let leader = cluster.region_of_table("d.t")?.leader.context("the region has no leader")?;
    let leader = cluster.store_process(leader).await.context("the leader's store is unknown")?;
    cluster[leader].kill();

    for ((number, case), conn) in CASES.iter().enumerate().zip(&mut sessions) {
        other.query_drop(with_ids(case.other, number)).await.context(case.name)?;
        let committed = finish(conn, &with_ids(case.after, number)).await.context(case.name)?;
        ensure!(!committed, "{}: committed", case.name);
        // The locking read also shows that the transaction has left no lock.
        let sums =
            with_ids("SELECT SUM(v), SUM(w) FROM t WHERE id BETWEEN {0} AND {9} FOR UPDATE NOWAIT", number);
        let sums: Option<(i64, i64)> = other.query_first(sums).await.context(case.name)?;
        ensure!(sums == Some((10, 0)), "{}: {sums:?}", case.name);
    }
    let elsewhere: Vec<i64> = other.query("SELECT id FROM elsewhere").await?;
    ensure!(elsewhere.is_empty(), "{elsewhere:?}");
    Ok(())
}

/// Each statement locks a unique index entry and waits for its row. The lock on the entry is lost, and the
/// holder of the row removes the entry. A statement in a transaction fails, and an autocommit one runs again.
#[tokio::test(flavor = "multi_thread")]
async fn statement_fails_if_its_lock_on_an_index_entry_is_lost() -> Result<()> {
    const DELETE: &str = "DELETE FROM t WHERE id = {2}";
    const CHANGE_KEY: &str = "UPDATE t SET u = {3} WHERE id = {2}";
    const REPLACE: &str = "REPLACE INTO t VALUES ({5}, {2}, 0)";
    const UPSERT: &str = "INSERT INTO t VALUES ({5}, {2}, 0) ON DUPLICATE KEY UPDATE v = 1";
    const SELECT: &str = "SELECT * FROM t WHERE u = {2} FOR UPDATE";
    const SCAN: &str = "SELECT * FROM t FORCE INDEX (u) WHERE u BETWEEN {1} AND {2} FOR UPDATE";
    let in_transactions =
        [(REPLACE, DELETE), (UPSERT, DELETE), (UPSERT, CHANGE_KEY), (SELECT, CHANGE_KEY), (SCAN, CHANGE_KEY)];
    // After a DELETE, only the commit notices the loss.
    let with_autocommit = [(SELECT, DELETE), (SCAN, DELETE), (SCAN, CHANGE_KEY)];
    let cases: Vec<_> = in_transactions.into_iter().chain(with_autocommit).collect();

    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    for name in cluster.ctl(&["scheduler", "list"])?.lines() {
        cluster.ctl(&["scheduler", "off", name])?;
    }
    let mut other = cluster.connect("").await?;
    other.query_drop("CREATE DATABASE d").await?;
    other.query_drop("USE d").await?;
    other.query_drop("CREATE TABLE t (id INT PRIMARY KEY, u INT UNIQUE, v INT)").await?;
    other.query_drop("SPLIT TABLE t BY (0)").await?;
    // The table's regions hold the index entries, the negative ids, the other ids, and the keys after the
    // rows.
    let mut rows = 0_u64;
    wait_until("the rows are in a region of their own", || {
        let regions = cluster.ctl(&["region", "table", "d.t"])?;
        let ids: Vec<&str> = regions.lines().skip(1).filter_map(|line| line.split('\t').next()).collect();
        let [_, _, id, _] = ids[..] else { return Ok(false) };
        rows = id.parse()?;
        Ok(true)
    })?;
    until_async("all regions are replicated", async || Ok(cluster.is_healthy(3).await)).await?;
    let entries = cluster.region_of_table("d.t")?;
    cluster.transfer_leader(entries.id, entries.stores[0])?;
    cluster.transfer_leader(rows, entries.stores[1])?;
    for number in 0..cases.len() {
        other.query_drop(with_ids("INSERT INTO t VALUES ({2}, {2}, 0)", number)).await?;
    }

    let mut sessions = Vec::new();
    for (number, &(statement, change)) in cases.iter().enumerate() {
        let mut holder = cluster.connect("d").await?;
        holder.query_drop("BEGIN").await?;
        holder.query_drop(with_ids("SELECT * FROM t WHERE id = {2} FOR UPDATE", number)).await?;
        let mut waiter = cluster.connect("d").await?;
        let is_autocommit = number >= in_transactions.len();
        if !is_autocommit {
            waiter.query_drop("BEGIN").await?;
        }
        let statement = with_ids(statement, number);
        let waiter = tokio::spawn(async move { waiter.query::<mysql_async::Row, _>(statement).await });
        sessions.push((holder, with_ids(change, number), waiter, is_autocommit));
    }
    let waiting = "SELECT COUNT(*) FROM performance_schema.data_lock_waits";
    until_async("all statements wait for their rows", async || {
        Ok(other.query_first::<usize, _>(waiting).await? == Some(cases.len()))
    })
    .await?;
    ensure!(cluster.region(rows)?.leader == Some(entries.stores[1]), "the leader of the rows has moved");
    let leader = cluster.store_process(entries.stores[0]).await.context("the leader's store is unknown")?;
    cluster[leader].kill();

    for (mut holder, change, waiter, is_autocommit) in sessions {
        holder.query_drop(change.as_str()).await.with_context(|| change.clone())?;
        holder.query_drop("COMMIT").await.with_context(|| format!("commit of {change}"))?;
        let result = waiter.await?;
        let is_lost =
            matches!(&result, Err(mysql_async::Error::Server(error)) if error.message.contains("was lost"));
        let is_empty = result.as_ref().is_ok_and(Vec::is_empty);
        ensure!(if is_autocommit { is_empty } else { is_lost }, "after {change}: {result:?}");
    }
    Ok(())
}

/// A bulk load publishes its rows without a commit, but must not do so if their source has changed.
#[tokio::test(flavor = "multi_thread")]
async fn bulk_load_validates_the_locks_on_its_source() -> Result<()> {
    let mut cluster = Cluster::with_stores(1)?;
    cluster.add_sql()?;
    let mut other = cluster.connect("").await?;
    other
        .query_drop(
            "CREATE DATABASE d; USE d; CREATE TABLE t (id INT PRIMARY KEY, v INT); CREATE TABLE copy LIKE t;
            INSERT INTO t WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 139)
            SELECT a.n * 140 + b.n, 0 FROM r a, r b; DO GET_LOCK('insert', 0), GET_LOCK('create', 0)",
        )
        .await?;
    let mut loads = Vec::new();
    for (name, start) in [("insert", "INSERT INTO copy"), ("create", "CREATE TABLE created")] {
        let mut conn = cluster.connect("d").await?;
        let load = format!("{start} SELECT id, IF(id = 1, GET_LOCK('{name}', 100), v) AS v FROM t");
        loads.push(tokio::spawn(async move { conn.query_drop(load).await }));
    }
    let waiting = "SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'User lock'";
    until_async("both loads have read the first row", async || {
        Ok(other.query_first::<u64, _>(waiting).await? == Some(2))
    })
    .await?;
    cluster.stores[0].restart()?;
    other.query_drop("UPDATE t SET v = 7 WHERE id = 0; DO RELEASE_ALL_LOCKS()").await?;
    for (table, load) in ["copy", "created"].into_iter().zip(loads) {
        // A load that cannot be retried fails.
        if load.await?.is_ok() {
            let value: Option<i64> = other.query_first(format!("SELECT v FROM {table} WHERE id = 0")).await?;
            ensure!(value == Some(7), "{table} has {value:?}");
        }
    }
    Ok(())
}

/// A rollback keeps named locks, so a statement runs again only if its trigger has left them as they were.
#[tokio::test(flavor = "multi_thread")]
async fn retry_does_not_acquire_a_named_lock_twice() -> Result<()> {
    let mut cluster = Cluster::with_stores(1)?;
    cluster.add_sql()?;
    let mut other = cluster.connect("").await?;
    other.query_drop("CREATE DATABASE d; USE d").await?;
    let mut updates = Vec::new();
    for (name, release) in [("keeps", "0"), ("releases", "RELEASE_LOCK('releases')")] {
        other
            .query_drop(format!(
                "CREATE TABLE {name} (id INT PRIMARY KEY, v INT); INSERT INTO {name} VALUES (1, 0);
                CREATE TRIGGER {name} BEFORE UPDATE ON {name} FOR EACH ROW DO GET_LOCK('{name}', 100), {release};
                DO GET_LOCK('{name}', 0)"
            ))
            .await?;
        let mut conn = cluster.connect("d").await?;
        updates.push(tokio::spawn(async move {
            let error = conn.query_drop(format!("UPDATE {name} SET v = v + 1")).await.err();
            let state = format!("SELECT v, RELEASE_ALL_LOCKS() FROM {name}");
            anyhow::Ok((error, conn.query_first::<(i64, u64), _>(state).await?))
        }));
    }
    let waiting = "SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'User lock'";
    until_async("both triggers wait", async || Ok(other.query_first::<u64, _>(waiting).await? == Some(2)))
        .await?;
    cluster.stores[0].restart()?;
    other.query_drop("UPDATE keeps SET v = 10; UPDATE releases SET v = 10; DO RELEASE_ALL_LOCKS()").await?;

    let (error, state) = updates.remove(0).await??;
    ensure!(state == Some((10, 1)), "{state:?}");
    ensure!(matches!(&error, Some(mysql_async::Error::Server(error)) if error.code == 1213), "{error:?}");
    let (error, state) = updates.remove(0).await??;
    ensure!(error.is_none() && state == Some((11, 0)), "{error:?}, {state:?}");
    Ok(())
}
