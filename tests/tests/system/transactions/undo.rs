//! SHOW TRANSACTIONS and FLASHBACK TRANSACTION. Each case has its own database in one playground.

use anyhow::{Context, Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Conn, Opts, OptsBuilder, Row};
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;

const CANNOT_UNDO: u16 = 9130;

/// A row of SHOW TRANSACTIONS: the ID, the time, the numbers of inserted, updated and deleted rows, the
/// account and the statement.
type Listed = (u64, String, u64, u64, u64, Option<String>, Option<String>);
/// A row of DRY RUN.
type Previewed = (String, Option<String>, Option<String>, Option<u64>, Option<String>, Option<String>);

async fn run(conn: &mut Conn, statements: &[&str]) -> Result<()> {
    for statement in statements {
        conn.query_drop(*statement).await.with_context(|| statement.to_string())?;
    }
    Ok(())
}

async fn open(db: &Playground, database: &str, statements: &[&str]) -> Result<Conn> {
    let mut conn = db.connect("test").await?;
    run(&mut conn, &[&format!("CREATE DATABASE {database}"), &format!("USE {database}")]).await?;
    run(&mut conn, statements).await?;
    Ok(conn)
}

/// Returns the ID of the last transaction that changed a table.
async fn last(conn: &mut Conn, table: &str) -> Result<u64> {
    let listed: Option<Listed> =
        conn.query_first(format!("SHOW TRANSACTIONS FOR TABLE {table} LIMIT 1")).await?;
    Ok(listed.context("no transaction")?.0)
}

/// Returns the rows of the tables, after checking their indexes.
async fn contents(conn: &mut Conn, tables: &[&str]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for table in tables {
        conn.query_drop(format!("ADMIN CHECK TABLE {table}")).await?;
        let rows: Vec<Row> = conn.query(format!("SELECT * FROM {table}")).await?;
        for row in rows {
            let values: Vec<String> = row.unwrap().iter().map(|value| value.as_sql(false)).collect();
            all.push(format!("{table} {values:?}"));
        }
    }
    all.sort();
    Ok(all)
}

/// Returns the preview, with one line per row.
async fn preview(conn: &mut Conn, id: u64) -> Result<String> {
    let rows: Vec<Previewed> = conn.query(format!("FLASHBACK TRANSACTION {id} DRY RUN")).await?;
    let line = |(kind, table, action, count, key, details): Previewed| {
        let parts = [Some(kind), table, action, count.map(|count| count.to_string()), key, details];
        parts.into_iter().flatten().collect::<Vec<_>>().join("|")
    };
    Ok(rows.into_iter().map(line).collect::<Vec<_>>().join("\n"))
}

async fn fails(conn: &mut Conn, statement: &str, code: u16) -> Result<String> {
    match conn.query_drop(statement).await {
        Err(mysql_async::Error::Server(error)) if error.code == code => Ok(error.message),
        other => bail!("{statement}: {other:?}"),
    }
}

/// Checks that the preview and the statement name the same obstacle, and that nothing changes.
async fn is_refused(conn: &mut Conn, id: u64, tables: &[&str], reason: &str) -> Result<()> {
    let before = contents(conn, tables).await?;
    let previewed = preview(conn, id).await?;
    ensure!(previewed.starts_with("verdict|cannot be undone") && previewed.contains(reason), "{previewed}");
    let message = fails(conn, &format!("FLASHBACK TRANSACTION {id}"), CANNOT_UNDO).await?;
    ensure!(message.contains(reason), "{message}");
    ensure!(contents(conn, tables).await? == before, "{reason}: rows have changed");
    Ok(())
}

async fn undo(conn: &mut Conn, id: u64) -> Result<u64> {
    conn.query_drop(format!("FLASHBACK TRANSACTION {id}")).await?;
    Ok(conn.affected_rows())
}

async fn all_tables_are_restored(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE parent (id INT PRIMARY KEY, code CHAR(3) UNIQUE, body TEXT, FULLTEXT (body), \
         changed TIMESTAMP(6) DEFAULT NOW(6) ON UPDATE NOW(6), twice INT AS (id * 2) STORED, KEY (twice))",
        "CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE)",
        "CREATE TABLE coded (code CHAR(3), FOREIGN KEY (code) REFERENCES parent (code) ON UPDATE CASCADE)",
        "CREATE TABLE test.trail (what INT, KEY (what))",
        "CREATE TABLE part (a INT, b INT, KEY (b)) PARTITION BY HASH (a) PARTITIONS 2",
        "CREATE TRIGGER added AFTER INSERT ON parent FOR EACH ROW INSERT INTO test.trail VALUES (NEW.id)",
        "INSERT INTO parent (id, code, body) VALUES (1, 'a', 'apple'), (2, 'b', 'banana'), (3, 'c', 'cherry')",
        "INSERT INTO child VALUES (1, 1), (3, 3)",
        "INSERT INTO coded VALUES ('a'), ('b')",
        "INSERT INTO part VALUES (1, 1), (2, 2), (2, 2)",
    ];
    let conn = &mut open(db, "restored", &setup).await?;
    let tables = ["parent", "child", "coded", "test.trail", "part"];
    let before = contents(conn, &tables).await?;
    let mistake = [
        "BEGIN",
        "UPDATE parent SET code = 'x' WHERE id = 1",
        "UPDATE parent SET code = 'a', body = 'melon' WHERE id = 2",
        "UPDATE parent SET code = 'b' WHERE id = 1",
        "DELETE FROM parent WHERE id = 3",
        "INSERT INTO parent (id, code) VALUES (4, 'c')",
        "INSERT INTO child VALUES (4, 4)",
        "UPDATE part SET a = a + 1",
        "COMMIT",
    ];
    run(conn, &mistake).await?;
    let after = contents(conn, &tables).await?;
    let listed: Vec<Listed> =
        conn.query("SHOW TRANSACTIONS FOR TABLE parent SINCE NOW() - INTERVAL 1 DAY").await?;
    let counts: Vec<_> = listed.iter().map(|row| (row.2, row.3, row.4)).collect();
    ensure!(counts == [(1, 2, 1), (3, 0, 0)], "{listed:?}");

    let previewed = preview(conn, listed[0].0).await?;
    for line in [
        "verdict|can be undone",
        "table|test.trail|delete|1",
        "row|restored.child|insert|id=3|id=3, parent=3",
    ] {
        ensure!(previewed.lines().any(|found| found == line), "{line} is not in {previewed}");
    }
    ensure!(previewed.contains("id=2|code: 'a' -> 'b', body: 'melon' -> 'banana'"), "{previewed}");
    ensure!(contents(conn, &tables).await? == after, "the preview has changed rows");

    undo(conn, listed[0].0).await?;
    ensure!(contents(conn, &tables).await? == before, "the rows were not restored");
    is_refused(conn, listed[0].0, &tables, "the row has changed since").await?;
    let reversal = last(conn, "parent").await?;
    undo(conn, reversal).await?;
    ensure!(contents(conn, &tables).await? == after, "the reversal was not undone");
    Ok(())
}

async fn later_work_stays(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE t (id INT PRIMARY KEY, u INT UNIQUE, v INT, KEY (v))",
        "SET cte_max_recursion_depth = 5000",
        "INSERT INTO t WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) SELECT i, i, i FROM n",
        "SPLIT TABLE t BY (1000), (2000)",
        "XA START 'x'",
        "UPDATE t SET u = u + 1, v = 0 ORDER BY id DESC",
        "XA END 'x'",
        "XA PREPARE 'x'",
        "XA COMMIT 'x'",
    ];
    let conn = &mut open(db, "later", &setup).await?;
    let id = last(conn, "t").await?;
    run(conn, &["INSERT INTO t VALUES (9000, 9000, 7)", "SET autocommit = 0"]).await?;
    ensure!(undo(conn, id).await? == 3000, "wrong number of affected rows");
    run(conn, &["ROLLBACK", "ADMIN CHECK TABLE t"]).await?;
    let counts: Option<(u64, u64)> =
        conn.query_first("SELECT COUNT(*), COUNT(IF(u = id AND v = id, 1, NULL)) FROM t").await?;
    ensure!(counts == Some((3001, 3000)), "{counts:?}");
    run(conn, &["COMMIT"]).await
}

/// Returns the rows of a table without its name.
async fn rows_of(conn: &mut Conn, table: &str) -> Result<Vec<String>> {
    Ok(contents(conn, &[table]).await?.iter().map(|row| row[table.len()..].to_owned()).collect())
}

/// Runs statements on `product` and on `twin`, which stands for `$t` in them.
async fn run_on_both(conn: &mut Conn, statements: &[&str]) -> Result<()> {
    for statement in statements {
        run(conn, &[&statement.replace("$t", "product"), &statement.replace("$t", "twin")]).await?;
    }
    Ok(())
}

/// The oracle is a twin of the table, which gets all statements except for the mistake.
async fn only_changed_columns_are_restored(db: &Playground) -> Result<()> {
    let conn =
        &mut open(db, "merged", &["SET cte_max_recursion_depth = 5000, timestamp = 1000000000"]).await?;
    let setup = [
        "CREATE TABLE $t (id INT PRIMARY KEY, price INT, stock INT, code INT UNIQUE, ratio DOUBLE, \
         worth INT AS (price * stock) STORED, twice INT AS (worth * 2), KEY (twice), KEY ((price + stock)), \
         KEY (price, stock), changed TIMESTAMP DEFAULT NOW() ON UPDATE NOW(), KEY (changed))",
        "INSERT INTO $t (id, price, stock, code, ratio) WITH RECURSIVE n (i) AS \
         (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2500) SELECT i, i, 5, i, 0 FROM n",
    ];
    run_on_both(conn, &setup).await?;
    let mistake = "UPDATE product SET price = 0, ratio = -0e0, code = IF(id % 2, code, -code)";
    run(conn, &["SET timestamp = 1000000100", mistake, "SET timestamp = 1000000200"]).await?;
    let id = last(conn, "product").await?;
    run_on_both(conn, &["UPDATE $t SET stock = stock + id WHERE id % 3 = 0"]).await?;
    let previewed = preview(conn, id).await?;
    ensure!(previewed.starts_with("verdict|can be undone\n"), "{previewed}");
    ensure!(
        previewed.contains("|id=3|price: 0 -> 3, ratio: -0 -> 0, worth: 0 -> 24, twice: 0 -> 48\n"),
        "{previewed}"
    );
    ensure!(undo(conn, id).await? == 2500, "wrong number of affected rows");
    ensure!(rows_of(conn, "product").await? == rows_of(conn, "twin").await?, "the merged rows differ");

    // More conflicts than there are warnings, in updated, inserted and deleted rows.
    let mistake = [
        "CREATE TABLE added (id INT PRIMARY KEY, v INT)",
        "CREATE TABLE removed (id INT PRIMARY KEY, v INT) SELECT id, price AS v FROM product WHERE id < 3",
        "BEGIN",
        "UPDATE product SET price = -1",
        "INSERT INTO added VALUES (3, 3), (4, 4)",
        "DELETE FROM removed",
        "COMMIT",
    ];
    run(conn, &mistake).await?;
    let id = last(conn, "product").await?;
    let later = [
        "SET timestamp = 1000000300",
        "UPDATE $t SET price = 9999 WHERE id BETWEEN 1001 AND 2200",
        "UPDATE $t SET stock = 0 WHERE id = 10",
        "DELETE FROM $t WHERE id = 11",
        "REPLACE INTO added VALUES (3, 7)",
        "REPLACE INTO removed VALUES (1, 7)",
    ];
    run_on_both(conn, &later).await?;
    is_refused(conn, id, &["product"], "the row has changed since, and is deleted").await?;
    let skipping = format!("FLASHBACK TRANSACTION {id} SKIP CONFLICTS");
    let previewed: Vec<Previewed> = conn.query(format!("{skipping} DRY RUN LIMIT 2000")).await?;
    ensure!(previewed[0].5.as_deref() == Some("can be undone, except for 1203 rows"), "{:?}", previewed[0]);
    let skipped: Vec<_> = previewed.iter().filter(|row| row.0 == "skipped").collect();
    ensure!(skipped.len() == 1203, "{} rows are listed", skipped.len());
    ensure!(
        skipped[1].5.as_deref() == Some("the row has changed since, in column price"),
        "{:?}",
        skipped[1]
    );
    run(conn, &[&skipping]).await?;
    ensure!(conn.affected_rows() == 2504 - 1203, "{} rows are affected", conn.affected_rows());
    let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    ensure!(warnings[0].1 == 9131 && warnings[0].2.contains("row (id=11)"), "{:?}", warnings[0]);
    ensure!(warnings.last().is_some_and(|last| last.2.contains("203 more rows")), "{:?}", warnings.last());
    ensure!(
        rows_of(conn, "product").await? == rows_of(conn, "twin").await?,
        "the rows differ after skipping"
    );
    let rows: Vec<(u64, u64)> =
        conn.query("SELECT * FROM added UNION ALL SELECT * FROM removed ORDER BY id").await?;
    ensure!(rows == [(1, 7), (2, 2), (3, 7)], "{rows:?}");
    Ok(())
}

/// Each mistake gives a row another key. Skipping one of its two keys would lose or duplicate it.
async fn moved_rows_are_not_skipped(db: &Playground) -> Result<()> {
    let conn =
        &mut open(db, "moved", &["CREATE TABLE other (id INT PRIMARY KEY, v INT) SELECT 1 id, 0 v"]).await?;
    let keyed = "(id INT PRIMARY KEY, v INT)";
    let moved = "UPDATE t SET id = 8, v = 80 WHERE id = 1";
    let exchange = "UPDATE t SET id = 0 WHERE id = 1; UPDATE t SET id = 1 WHERE id = 2; UPDATE t SET id = 2 WHERE id = 0";
    let change = |id: u32| format!("UPDATE t SET v = -1 WHERE id = {id}");
    for (definition, mistake, later) in [
        (keyed, moved, change(8)),
        (keyed, moved, "INSERT INTO t VALUES (1, 0)".to_owned()),
        (keyed, "UPDATE t SET id = id + 1, v = v + 1 ORDER BY id DESC", change(2)),
        (keyed, "DELETE FROM t WHERE id = 2; UPDATE t SET id = 2, v = 0 WHERE id = 1", change(2)),
        (keyed, &format!("{moved}; INSERT INTO t VALUES (1, 0)"), change(8)),
        (keyed, exchange, change(1)),
        ("(id INT, v INT) PARTITION BY HASH (id) PARTITIONS 2", moved, change(8)),
    ] {
        let setup = format!("CREATE TABLE t {definition}; INSERT INTO t VALUES (1, 10), (2, 20), (3, 30)");
        run(conn, &[&setup, &format!("BEGIN; UPDATE other SET v = v + 1; {mistake}; COMMIT")]).await?;
        let skipping = format!("FLASHBACK TRANSACTION {} SKIP CONFLICTS", last(conn, "t").await?);
        run(conn, &[&later, "UPDATE other SET v = v + 1"]).await?;
        let before = contents(conn, &["t"]).await?;
        let message = fails(conn, &skipping, CANNOT_UNDO).await.context(mistake.to_owned())?;
        ensure!(message.contains("may have changed its primary key"), "{message}");
        ensure!(contents(conn, &["t"]).await? == before, "{mistake}: rows have changed");
        let previewed: Vec<Previewed> = conn.query(format!("{skipping} DRY RUN")).await?;
        ensure!(
            previewed[1].0 == "obstacle" && previewed.iter().all(|row| row.0 != "skipped"),
            "{previewed:?}"
        );
        run(conn, &["DROP TABLE t"]).await?;
    }
    Ok(())
}

/// Neither a merge nor a skipped row may break a constraint, or lose or duplicate a row that has moved.
async fn merged_rows_are_checked(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE pair (a INT, b INT, PRIMARY KEY (a, b))",
        "INSERT INTO pair VALUES (1, 1), (2, 1), (2, 2)",
    ];
    let conn = &mut open(db, "checked", &setup).await?;
    let key = "id INT PRIMARY KEY";
    let rows = "(1, 1, 1), (2, 2, 1), (3, 1, 2)";
    let merge = ["UPDATE t SET a = 2 WHERE id = 1", "UPDATE t SET b = 2 WHERE id = 1"];
    let unique = ["UPDATE t SET a = 3 WHERE id = 1", merge[1]];
    let moved = "UPDATE t SET id = 9 WHERE id = 1";
    let shift = "UPDATE t SET id = id + 1 ORDER BY id DESC";
    for (columns, more, rows, [mistake, later], reason) in [
        (key, ", CHECK (a >= b))", "(1, 1, 1)", merge, "a constraint would be violated"),
        (key, ", UNIQUE (a, b))", rows, unique, "the unique key 't.a'"),
        (
            key,
            ", FOREIGN KEY (a, b) REFERENCES pair (a, b))",
            "(1, 1, 1)",
            merge,
            "the parent row is missing",
        ),
        (key, ", c INT UNSIGNED AS (a - b))", "(1, 1, 1)", merge, "a constraint would be violated"),
        ("id INT", ", c INT AS (a < b) STORED PRIMARY KEY)", "(1, 1, 1)", merge, "another primary key"),
        (
            "id INT",
            ") PARTITION BY HASH (a * b) PARTITIONS 2",
            "(1, 1, 2)",
            [merge[0], "UPDATE t SET b = 1"],
            "or partition",
        ),
        (key, ")", rows, [moved, "UPDATE t SET b = 5 WHERE id = 9"], "may have changed its primary key"),
        (key, ")", rows, [moved, "INSERT INTO t VALUES (1, 7, 7)"], "may have changed its primary key"),
        (key, ")", rows, [shift, "UPDATE t SET b = 5 WHERE id = 2"], "may have changed its primary key"),
    ] {
        let create = format!("CREATE TABLE t ({columns}, a INT, b INT {more}");
        run(conn, &[&create, &format!("INSERT INTO t (id, a, b) VALUES {rows}"), mistake]).await?;
        let id = last(conn, "t").await?;
        run(conn, &[later]).await?;
        is_refused(conn, id, &["t"], reason).await.context(create)?;
        let message = fails(conn, &format!("FLASHBACK TRANSACTION {id} SKIP CONFLICTS"), CANNOT_UNDO).await?;
        ensure!(message.contains(reason), "{message}");
        run(conn, &["DROP TABLE t"]).await?;
    }
    Ok(())
}

/// Waits until the last transaction on `t` has this account and statement. A statement enters the history
/// after its client has got the result.
async fn expect_origin(conn: &mut Conn, expected: (Option<&str>, Option<&str>)) -> Result<()> {
    let mut found = None;
    let waited = until_async("the origin is listed", async || {
        let listed: Option<Listed> = conn.query_first("SHOW TRANSACTIONS FOR TABLE t LIMIT 1").await?;
        let (.., account, statement) = listed.context("no transaction")?;
        let user = account.as_deref().and_then(|account| Some(account.split_once('@')?.0));
        let is_expected = (user, statement.as_deref()) == expected;
        found = Some((account, statement));
        Ok(is_expected)
    })
    .await;
    waited.with_context(|| format!("{found:?} instead of {expected:?}"))
}

async fn origins_are_named(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE t (id INT PRIMARY KEY, v INT)",
        "CREATE PROCEDURE twice() BEGIN UPDATE t SET v = v + 1; UPDATE t SET v = v + 1; END",
        "CREATE USER clerk, watcher, reader",
        "GRANT ALL ON named.* TO clerk, watcher, reader",
        "GRANT PROCESS ON *.* TO watcher",
    ];
    let root = &mut open(db, "named", &setup).await?;
    let mut second = SqlServer::start(db)?;
    let log_in = async |port: u16, user: &str| {
        let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
        Conn::new(options.user(Some(user)).db_name(Some("named"))).await
    };
    connect(second.port, "").await?;
    let mut clerk = log_in(second.port, "clerk").await?;
    let insert = "INSERT INTO t VALUES (1, 4711)";
    let update = "UPDATE t SET v = v + 1";
    let both = format!("{update};\nDELETE FROM t WHERE id = 2");
    let long = format!("...;\n{}", [update; 9].join(";\n"));
    run(&mut clerk, &[insert]).await?;
    expect_origin(root, (Some("clerk"), Some(insert))).await?;
    let digest = "INSERT INTO `t` VALUES (...)";
    expect_origin(&mut log_in(db.ports.sql, "watcher").await?, (Some("clerk"), Some(digest))).await?;
    expect_origin(&mut log_in(second.port, "reader").await?, (None, None)).await?;
    for (statements, expected) in [
        (vec!["UPDATE t SET v = 0 WHERE id = 1"], "UPDATE t SET v = 0 WHERE id = 1"),
        (vec!["DO 1", "BEGIN", update, "DELETE FROM t WHERE id = 2", "COMMIT"], both.as_str()),
        (vec!["SET autocommit = 0", update, "CREATE TABLE implicit (a INT)", "SET autocommit = 1"], update),
        (vec!["CALL twice()"], "CALL twice()"),
        (vec!["XA START 'o'", update, "XA END 'o'", "XA PREPARE 'o'", "XA COMMIT 'o'"], update),
        ([&["BEGIN"][..], &[update; 12], &["COMMIT"]].concat(), long.as_str()),
    ] {
        run(&mut clerk, &statements).await?;
        expect_origin(root, (Some("clerk"), Some(expected))).await?;
    }
    let reversal = format!("FLASHBACK TRANSACTION {}", last(root, "t").await?);
    run(&mut clerk, &["BEGIN", "SELECT * FROM t", &reversal]).await?;
    expect_origin(root, (Some("clerk"), Some(&reversal))).await?;

    // The origin outlasts the account's use of the connection, and the connection.
    let other = ChangeUserOpts::default().with_user(Some("reader".to_owned()));
    clerk.change_user(other.with_db_name(Some("named".to_owned()))).await?;
    expect_origin(root, (Some("clerk"), Some(&reversal))).await?;
    run(&mut clerk, &[update]).await?;
    let connected = format!("SELECT COUNT(*) FROM information_schema.processlist WHERE id = {}", clerk.id());
    clerk.disconnect().await?;
    until_async("the session has ended", async || Ok(root.query_first(&connected).await? == Some(0))).await?;
    expect_origin(root, (Some("reader"), Some(update))).await?;
    second.stop()?;
    expect_origin(root, (None, None)).await
}

async fn obstacles_are_named(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE p (id INT PRIMARY KEY, u INT UNIQUE)",
        "CREATE TABLE c (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE)",
        "CREATE TABLE other (a INT)",
        "INSERT INTO p VALUES (1, 1), (2, 2), (3, 3)",
        "INSERT INTO c VALUES (3, 3)",
    ];
    let conn = &mut open(db, "obstacles", &setup).await?;
    let both = "BEGIN; INSERT INTO p VALUES (8, 8); INSERT INTO other VALUES (1); COMMIT";
    for (mistake, table, later, reason) in [
        (
            "UPDATE p SET u = 10 WHERE id = 1",
            "p",
            "UPDATE p SET u = 11 WHERE id = 1",
            "the row has changed since",
        ),
        ("DELETE FROM p WHERE id = 2", "p", "INSERT INTO p VALUES (5, 2)", "the unique key 'p.u'"),
        ("INSERT INTO p VALUES (6, 6)", "p", "INSERT INTO c VALUES (6, 6)", "a child row refers"),
        ("DELETE FROM c WHERE id = 3", "c", "DELETE FROM p WHERE id = 3", "the parent row is missing"),
        ("INSERT INTO p VALUES (7, 7)", "p", "ALTER TABLE p ADD COLUMN w INT", "definition has changed"),
        ("ALTER TABLE p DROP COLUMN w; INSERT INTO other VALUES (0)", "other", "TRUNCATE other", "truncated"),
        (both, "p", "DROP TABLE other", "dropped"),
    ] {
        run(conn, &mistake.split("; ").collect::<Vec<_>>()).await?;
        let id = last(conn, table).await?;
        run(conn, &[later]).await?;
        is_refused(conn, id, &["p", "c"], reason).await?;
    }
    for id in [1, u64::MAX] {
        let message = fails(conn, &format!("FLASHBACK TRANSACTION {id}"), CANNOT_UNDO).await?;
        ensure!(message.contains("history retention"), "{message}");
    }
    run(conn, &["INSERT INTO p VALUES (9, 9)"]).await?;
    let reverses = format!("CREATE PROCEDURE reverses() FLASHBACK TRANSACTION {}", last(conn, "p").await?);
    run(conn, &[&reverses, "CALL reverses()"]).await?;
    fails(conn, "CALL reverses()", CANNOT_UNDO).await?;
    run(conn, &["CREATE TABLE copied SELECT * FROM p"]).await?;
    let listed: Vec<Listed> = conn.query("SHOW TRANSACTIONS FOR TABLE copied").await?;
    ensure!(listed.is_empty(), "{listed:?}");
    Ok(())
}

async fn privileges_are_checked(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE shown (id INT PRIMARY KEY, v INT)",
        "CREATE TABLE secret (id INT PRIMARY KEY)",
        "CREATE USER undoer",
        "GRANT SELECT ON shown TO undoer",
        "INSERT INTO secret VALUES (4711), (1)",
        "BEGIN",
        "INSERT INTO shown VALUES (1, 1)",
        "DELETE FROM secret WHERE id = 4711",
        "COMMIT",
    ];
    let root = &mut open(db, "guarded", &setup).await?;
    let options = OptsBuilder::from_opts(Opts::from_url(&db.url())?).user(Some("undoer"));
    let user = &mut Conn::new(options.db_name(Some("guarded")).prefer_socket(false)).await?;
    let id = last(user, "shown").await?;
    let statement = format!("FLASHBACK TRANSACTION {id}");
    fails(user, "SHOW TRANSACTIONS FOR TABLE secret", 1142).await?;
    let message = fails(user, &format!("{statement} DRY RUN"), 1142).await?;
    ensure!(!message.contains("secret"), "{message}");

    run(root, &["GRANT SELECT ON secret TO undoer", "GRANT DELETE ON shown TO undoer"]).await?;
    fails(user, &statement, 9130).await?;
    fails(user, &format!("{statement} DRY RUN"), 9130).await?;

    run(root, &["BEGIN", "INSERT INTO shown VALUES (2, 2)", "DELETE FROM secret", "COMMIT"]).await?;
    let id = last(user, "shown").await?;
    let statement = format!("FLASHBACK TRANSACTION {id}");
    ensure!(preview(user, id).await?.contains("id=2, v=2"), "the preview shows no rows");
    fails(user, &statement, 1142).await?;
    run(root, &["GRANT INSERT ON secret TO undoer", "SET GLOBAL read_only = ON"]).await?;
    fails(user, &statement, 1290).await?;
    run(root, &["SET GLOBAL read_only = OFF"]).await?;
    ensure!(undo(user, id).await? == 2, "wrong number of affected rows");
    Ok(())
}

async fn unknown_changes_are_refused(db: &Playground) -> Result<()> {
    let setup = [
        "CREATE TABLE kept (a INT)",
        "CREATE TABLE gone (a INT)",
        "SET GLOBAL rutile_binlog = ON",
        "SET sql_log_bin = 0",
        "INSERT INTO kept VALUES (1)",
        "SET sql_log_bin = 1",
    ];
    let conn = &mut open(db, "incomplete", &setup).await?;
    let id = last(conn, "kept").await?;
    is_refused(conn, id, &["kept"], "sql_log_bin").await?;
    run(conn, &["BEGIN", "INSERT INTO kept VALUES (2)", "INSERT INTO gone VALUES (2)", "COMMIT"]).await?;
    let id = last(conn, "kept").await?;
    run(conn, &["INSERT INTO kept VALUES (3)"]).await?;
    let unrelated = last(conn, "kept").await?;
    run(conn, &["INSERT INTO gone VALUES (4)", "DROP TABLE gone", "PURGE TABLE gone"]).await?;
    // Whether the purged rows are still found depends on when they are destroyed.
    fails(conn, &format!("FLASHBACK TRANSACTION {id}"), CANNOT_UNDO).await?;
    ensure!(undo(conn, unrelated).await? == 1, "wrong number of affected rows");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_undone_or_refused() -> Result<()> {
    let mut db = Playground::start()?;
    tokio::try_join!(all_tables_are_restored(&db), later_work_stays(&db), obstacles_are_named(&db))?;
    tokio::try_join!(only_changed_columns_are_restored(&db), merged_rows_are_checked(&db))?;
    moved_rows_are_not_skipped(&db).await?;
    // These change the whole cluster.
    origins_are_named(&db).await?;
    privileges_are_checked(&db).await?;
    unknown_changes_are_refused(&db).await?;
    db.stop()
}
