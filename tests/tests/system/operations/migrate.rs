//! `rutile migrate`: live migration from MariaDB, MySQL and Rutile, and a standby cluster.

use anyhow::{Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer};
use rutile_tests::wait::wait_until;

use super::machines::{MariaDb, MySql, Shell, expect_contains, expect_failure, source, sql};

pub(super) const PASSWORD: &str = "never-shown";

/// Creates the account that the guide documents, which has neither SUPER nor RELOAD.
pub(super) fn create_mover(port: u16) -> Result<()> {
    let guide = std::fs::read_to_string(source("docs/guides/migrating-from-mysql.md"))?;
    let grant = guide.lines().find_map(|line| line.strip_prefix("mysql> GRANT ")).unwrap_or_default();
    sql(port, &format!("CREATE USER mover IDENTIFIED BY '{PASSWORD}'; GRANT {grant}")).map(drop)
}

pub(super) fn start_mariadb(shell: &Shell) -> Result<MariaDb> {
    let server = MariaDb::start(shell, "--log-bin=log --binlog-format=ROW")?;
    sql(server.port, "DROP USER IF EXISTS ''@localhost")?;
    Ok(server)
}

/// Runs `rutile migrate` on a cluster, and returns all that it prints.
pub(super) fn migrate(shell: &Shell, port: u16, arguments: &str) -> Result<String> {
    let command = format!("timeout 120 rutile migrate {arguments} --server 127.0.0.1:{port}");
    shell.run(&format!("RUTILE_SOURCE_PASSWORD={PASSWORD} {command} 2>&1"))
}

/// Returns the arguments that start a job for a database.
pub(super) fn start_arguments(from: u16, database: &str) -> String {
    format!(
        "start --source mysql://mover@127.0.0.1:{from}/{database} --range-rows 300 --ignore-lower-case-table-names"
    )
}

pub(super) fn wait_until_equal(from: u16, to: u16, query: &str) -> Result<()> {
    wait_until(&format!("both sides agree on {query}"), || Ok(sql(from, query)? == sql(to, query)?))
}

fn migrate_from(shell: &Shell, from: u16) -> Result<()> {
    let mut db = Playground::start()?;
    let to = db.ports.sql;
    let script = std::fs::read_to_string(source("tests/clients/sql/moving.sql"))?;
    let [tables, rows, changes] = script.split("-- part\n").collect::<Vec<_>>()[..] else {
        anyhow::bail!("three parts")
    };
    sql(from, &format!("{tables}{rows}"))?;
    create_mover(from)?;
    let sysbench = format!(
        "sysbench oltp_write_only --mysql-host=127.0.0.1 --mysql-port={from} --mysql-user=root --mysql-db=moving --table-size=2000"
    );
    shell.run(&format!("{sysbench} prepare"))?;
    let load = shell.spawn(&format!("{sysbench} --threads=2 --rate=10 --time=600 run >/dev/null"))?;

    let start = start_arguments(from, "moving");
    sql(to, "CREATE DATABASE moving; CREATE TABLE moving.mine (id INT)")?;
    expect_failure(migrate(shell, to, &start), "database moving is not empty")?;
    expect_failure(migrate(shell, to, "status"), "no replication job")?;
    sql(to, "DROP TABLE moving.mine")?;
    expect_contains(&migrate(shell, to, &start)?, "following, lag 0 s")?;
    for write in ["DELETE FROM moving.sbtest1", "DROP TABLE moving.audit", "DROP DATABASE moving"] {
        expect_failure(sql(to, write), "ERROR 1290")?;
    }

    sql(from, &format!("{rows}{changes}"))?;
    sql(from, "CREATE USER app IDENTIFIED BY 'app'; GRANT SELECT ON moving.parent TO app")?;
    db.kill()?;
    db.spawn()?;
    sql(from, "INSERT INTO moving.parent VALUES (99)")?;
    wait_until_equal(from, to, "SELECT * FROM moving.parent ORDER BY id")?;
    wait_until_equal(from, to, "SELECT HEX(authentication_string) FROM mysql.user WHERE user = 'app'")?;
    expect_contains(&sql(to, "SHOW GRANTS FOR app")?, "GRANT SELECT ON `moving`.`parent`")?;
    let enabled_events = "SELECT COUNT(*) FROM information_schema.events WHERE status = 'ENABLED'";
    ensure!(sql(to, enabled_events)? == "0");

    migrate(shell, to, "stop")?;
    sql(to, "ADMIN ALLOW REPLICA WRITES; DELETE FROM moving.parent WHERE id = 99")?;
    sql(from, "INSERT INTO moving.parent VALUES (98); DELETE FROM moving.parent WHERE id = 99")?;
    expect_failure(migrate(shell, to, "start"), "moving.parent: the copy lacks a row")?;
    ensure!(sql(to, "SELECT MAX(id) FROM moving.parent")? == "98", "the transaction before it is applied");
    sql(to, "ADMIN ALLOW REPLICA WRITES; SET rutile_triggers = OFF; INSERT INTO moving.parent VALUES (99)")?;
    migrate(shell, to, "start")?;

    drop(load);
    sql(from, "SET GLOBAL read_only = ON")?;
    // The load ran as root, which may ignore that.
    wait_until_equal(from, to, "SELECT * FROM moving.sbtest1 ORDER BY id")?;
    expect_contains(&migrate(shell, to, "promote")?, "last transaction applied")?;
    ensure!(sql(to, enabled_events)? == "2");
    for query in [
        "CALL notes(); SELECT trigger_name FROM information_schema.triggers WHERE trigger_schema = 'moving' ORDER BY 1",
        "SELECT * FROM child ORDER BY 1; SELECT * FROM seen; SELECT name FROM renamed ORDER BY HEX(name)",
        "SELECT ti, mi, mu, bi, de, fl + 0e0, db, bt + 0, ye, da, t0, t2, t4, t6, dt, UNIX_TIMESTAMP(ts), HEX(ch), \
         HEX(la), HEX(bn), HEX(bl), en, st, ge FROM kinds ORDER BY ti, mu",
    ] {
        let query = format!("USE moving; {query}");
        let expected = sql(from, &query)?;
        let actual = sql(to, &query)?;
        ensure!(expected == actual, "{query}:\n{expected}\n{actual}");
    }
    sql(to, "DELETE FROM moving.child").map(drop)
}

#[test]
fn from_mariadb() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    migrate_from(&shell, server.port)
}

#[test]
fn from_rutile() -> Result<()> {
    let source = Playground::start()?;
    sql(source.ports.sql, "SET GLOBAL rutile_binlog = ON")?;
    migrate_from(&Shell::new()?, source.ports.sql)
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn from_mysql() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MySql::start(&shell, "")?;
    migrate_from(&shell, server.port)
}

#[test]
fn interrupted_copy_resumes_after_cascades_and_schema_changes() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let mut db = Playground::start()?;
    let from = server.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(
        from,
        "CREATE DATABASE d; USE d;
         CREATE TABLE parent (id INT PRIMARY KEY, token UUID DEFAULT UUID());
         CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE);
         INSERT INTO parent (id) SELECT seq FROM seq_1_to_1000;
         INSERT INTO child SELECT id, id FROM parent;
         CREATE TABLE altered AS SELECT id FROM parent;
         CREATE TABLE blocked AS SELECT id FROM parent",
    )?;
    let client = format!("mysql --no-defaults -h127.0.0.1 -P{from} -uroot");
    let _lock =
        shell.spawn(&format!("{client} -e 'LOCK TABLES d.blocked WRITE; DO SLEEP(600)' 2>/dev/null"))?;
    let sleeper = "SELECT id FROM information_schema.processlist WHERE info LIKE 'DO SLEEP%'";
    wait_until("the table is locked", || Ok(!sql(from, sleeper)?.is_empty()))?;
    migrate(&shell, to, &format!("{} --detach", start_arguments(from, "d")))?;
    wait_until("the other tables are copied", || {
        Ok(migrate(&shell, to, "status")?.contains("3 of 4 tables"))
    })?;
    expect_failure(migrate(&shell, to, "promote --force"), "the copy is not complete")?;
    db.kill()?;

    sql(from, &format!("KILL {}", sql(from, sleeper)?))?;
    sql(
        from,
        "USE d; DELETE FROM parent WHERE id < 10; INSERT INTO parent (id) VALUES (5); INSERT INTO child VALUES (6, 5);
         ALTER TABLE altered ADD note TEXT DEFAULT 'new'; DELETE FROM blocked WHERE id > 990",
    )?;
    db.spawn()?;
    let notes = migrate(&shell, to, "start")?;
    ensure!(!notes.contains("begun again"), "{notes}");
    for table in ["parent", "child", "altered", "blocked"] {
        let query = format!("SELECT * FROM d.{table} ORDER BY id");
        ensure!(sql(from, &query)? == sql(to, &query)?, "{table} differs");
    }

    sql(from, "SET binlog_format = STATEMENT; DELETE FROM d.blocked WHERE id = 0")?;
    sql(from, "INSERT INTO d.parent (id) VALUES (1)")?;
    wait_until("the job fails", || Ok(migrate(&shell, to, "status")?.contains("binlog_format")))?;
    let status = migrate(&shell, to, "status")?;
    let advice = status.split_once("rutile migrate ").and_then(|(_, advice)| advice.lines().next());
    migrate(&shell, to, advice.unwrap_or_default())?;
    wait_until_equal(from, to, "SELECT * FROM d.parent WHERE id = 1")?;
    migrate(&shell, to, "discard")?;
    sql(to, "DROP DATABASE d").map(drop)
}

#[test]
fn standby_is_promoted_after_the_source_dies_under_load() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let mut primary = Playground::start()?;
    let standby = Playground::start()?;
    let second = SqlServer::start(&standby)?;
    let from = primary.ports.sql;
    let to = standby.ports.sql;
    for port in [from, to] {
        sql(port, "SET GLOBAL rutile_binlog = ON")?;
    }
    create_mover(from)?;
    sql(
        from,
        "CREATE DATABASE bank; USE bank; CREATE TABLE entry (id INT AUTO_INCREMENT PRIMARY KEY);
         CREATE TABLE total (id INT PRIMARY KEY, n INT); INSERT INTO total VALUES (1, 0);
DELIMITER //
         CREATE PROCEDURE run() LOOP
           START TRANSACTION; UPDATE total SET n = n + 1; INSERT INTO entry SELECT n FROM total; COMMIT; DO SLEEP(0.005);
         END LOOP //",
    )?;
    let _load = shell.spawn(&format!(
        "mysql --no-defaults -h127.0.0.1 -P{from} -uroot -e 'CALL bank.run()' 2>/dev/null"
    ))?;
    shell.run(&format!("timeout 120 rutile import --follow mysql://mover:{PASSWORD}@127.0.0.1:{from}/bank --server 127.0.0.1:{to}"))?;
    expect_failure(sql(second.port, "DELETE FROM bank.entry"), "ERROR 1290")?;
    expect_contains(&sql(second.port, "SHOW REPLICA STATUS")?, "Yes\tYes\tbank")?;
    let statements =
        "SHOW SLAVE STATUS; SELECT * FROM performance_schema.events_statements_summary_by_digest";
    for shown in [sql(to, statements)?, migrate(&shell, to, "status --json")?, standby.log()] {
        ensure!(!shown.contains(PASSWORD), "{shown}");
    }

    // This hold is neither renewed nor released.
    sql(to, "ADMIN HOLD REPLICA")?;
    expect_failure(migrate(&shell, to, "promote"), "answers and is writable")?;
    let is_whole =
        "SELECT COUNT(*) = IFNULL(MAX(id), 0) AND COUNT(*) = (SELECT n FROM bank.total) FROM bank.entry";
    let total = |port: u16| -> Result<u64> { Ok(sql(port, "SELECT n FROM bank.total")?.parse()?) };
    let written = total(from)?;
    let mut has_gap = false;
    wait_until("the standby goes on", || {
        has_gap |= sql(second.port, is_whole)? != "1";
        Ok(total(to)? > written)
    })?;
    primary.kill()?;
    let promotion = migrate(&shell, second.port, "promote --auto-increment-gap 1000")?;
    expect_contains(&promotion, "last transaction applied: ")?;
    ensure!(!has_gap && sql(to, is_whole)? == "1");
    let id: u64 = sql(to, "INSERT INTO bank.entry VALUES (); SELECT LAST_INSERT_ID()")?.parse()?;
    ensure!(id > total(to)? + 1000, "{id}");

    primary.spawn()?;
    sql(from, "DROP DATABASE bank")?;
    migrate(&shell, from, &start_arguments(to, "bank"))?;
    wait_until_equal(to, from, "SELECT COUNT(*), MAX(id) FROM bank.entry")
}

#[test]
fn accounts_are_kept_and_never_unrestricted() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let source = Playground::start()?;
    let db = Playground::start()?;
    let from = source.ports.sql;
    let to = db.ports.sql;
    for port in [from, to] {
        sql(port, "SET GLOBAL rutile_binlog = ON, GLOBAL partial_revokes = ON")?;
        sql(port, "CREATE USER app; GRANT SELECT ON d.* TO app")?;
    }
    create_mover(from)?;
    sql(
        from,
        "CREATE USER limited; GRANT RELOAD, INSERT ON *.* TO limited; REVOKE INSERT ON d.* FROM limited",
    )?;
    migrate(&shell, to, &start_arguments(from, ""))?;
    sql(from, "GRANT INSERT ON d.* TO app")?;
    wait_until_equal(from, to, "SHOW GRANTS FOR app; SHOW GRANTS FOR limited; SHOW CREATE USER limited")?;
    let log = sql(to, "SHOW BINLOG EVENTS")?;
    let lines = |words: [&str; 2]| -> Vec<usize> {
        let matching =
            log.lines().enumerate().filter(|(_, line)| words.iter().all(|word| line.contains(word)));
        matching.map(|(number, _)| number).collect()
    };
    ensure!(lines(["DROP USER", "app"]).is_empty(), "{log}");
    let steps = ["ACCOUNT LOCK", "RELOAD", "REVOKE", "ALTER USER"].map(|step| lines([step, "limited"]));
    ensure!(steps.iter().all(|step| step.len() == 1) && steps.is_sorted(), "{log}");
    Ok(())
}

#[test]
fn copy_keeps_negative_zero_and_invalid_enum_values() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let source = Playground::start()?;
    let db = Playground::start()?;
    let from = source.ports.sql;
    let to = db.ports.sql;
    sql(from, "SET GLOBAL rutile_binlog = ON")?;
    create_mover(from)?;
    sql(
        from,
        "CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY, f DOUBLE, e ENUM('', '0'));
         INSERT IGNORE INTO d.t VALUES (1, -0e0, 'invalid'), (2, 0, '')",
    )?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    ensure!(sql(to, "SELECT f, e + 0 FROM d.t ORDER BY id")? == "-0\t0\n0\t1");
    expect_contains(&migrate(&shell, to, "verify")?, "2 rows in 1 table: no differences")
}

#[test]
fn job_follows_a_failover_and_backups_leave_out_its_password() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let other = Shell::new()?;
    let db = Playground::start()?;
    let primary = start_mariadb(&shell)?;
    let options = "--log-bin=log --binlog-format=ROW --server-id=2 --log-slave-updates --read-only";
    let replica = MariaDb::start(&other, options)?;
    let from = primary.port;
    let next = replica.port;
    let to = db.ports.sql;
    let leader = format!("MASTER_HOST = '127.0.0.1', MASTER_PORT = {from}, MASTER_USER = 'root'");
    sql(next, &format!("CHANGE MASTER TO {leader}, MASTER_USE_GTID = slave_pos; START SLAVE"))?;
    create_mover(from)?;
    sql(from, "CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY); INSERT INTO d.t VALUES (1)")?;
    wait_until_equal(from, next, "SELECT * FROM d.t")?;
    migrate(&shell, to, &format!("{} --failover 127.0.0.1:{next}", start_arguments(from, "d")))?;
    sql(from, "INSERT INTO d.t VALUES (2)")?;
    wait_until_equal(from, next, "SELECT * FROM d.t")?;
    drop(primary);
    sql(next, "STOP SLAVE; SET GLOBAL read_only = OFF; INSERT INTO d.t VALUES (3)")?;
    wait_until_equal(next, to, "SELECT * FROM d.t ORDER BY id")?;

    let url = format!("file://{}", shell.path("backup"));
    let restored = Playground::start()?;
    shell.run(&format!("rutile backup {url} --server 127.0.0.1:{to}"))?;
    ensure!(shell.run(&format!("grep -rl {PASSWORD} backup || [ $? = 1 ]"))?.is_empty());
    // The search cannot see into compressed files.
    shell.run(&format!("rutile restore {url} --server 127.0.0.1:{}", restored.ports.sql))?;
    ensure!(sql(restored.ports.sql, "SELECT COUNT(*) FROM d.t; ADMIN SHOW REPLICA")? == "3");
    Ok(())
}

/// Runs statements that hide a query from the source, and checks that the copy does not run it either.
fn hidden_queries_stay_hidden(shell: &Shell, from: u16, statements: &[&str]) -> Result<()> {
    let db = Playground::start()?;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(from, "CREATE DATABASE d; CREATE TABLE d.secret (pin TEXT); INSERT INTO d.secret VALUES ('1234')")?;
    migrate(shell, to, &start_arguments(from, "d"))?;
    for (number, statement) in statements.iter().enumerate() {
        let text = format!("CREATE TABLE d.loot{number} (a INT) {statement}");
        let text: String = text.bytes().map(|byte| format!("{byte:02x}")).collect();
        // The mode that changes after PREPARE would end a string at a backslash and a quote.
        let execute = "SET sql_mode = 'NO_BACKSLASH_ESCAPES'; EXECUTE s";
        let execute = if statement.contains('\\') { execute } else { "EXECUTE s" };
        sql(from, &format!("SET @text = CONVERT(x'{text}' USING utf8mb4); PREPARE s FROM @text; {execute}"))?;
    }
    let columns = "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = 'd' ORDER BY 1, 2";
    wait_until_equal(from, to, columns)?;
    ensure!(sql(to, columns)?.lines().count() == statements.len() + 1);
    Ok(())
}

#[test]
fn standby_runs_only_what_its_source_has_parsed() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let source = Playground::start()?;
    sql(source.ports.sql, "SET GLOBAL rutile_binlog = ON")?;
    let statements = [
        "/*!99999 /* */ SELECT * FROM d.secret */",
        "/*M! SELECT * FROM d.secret */ COMMENT 'a'",
        "/*!50000 /*T![ttl] SELECT * FROM d.secret */ COMMENT 'a' */",
        r"COMMENT 'a\' SELECT * FROM d.secret -- '",
    ];
    hidden_queries_stay_hidden(&Shell::new()?, source.ports.sql, &statements)
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn text_of_mysql_is_read_as_mysql_has_read_it() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MySql::start(&shell, "")?;
    let statements = [
        "/*T![ttl] SELECT * FROM d.secret */",
        "/*!50000 /*!50000 COMMENT '*/ */ SELECT * FROM d.secret -- ' */",
        "/*!90000 COMMENT '*/ SELECT * FROM d.secret -- ' */",
    ];
    hidden_queries_stay_hidden(&shell, server.port, &statements)
}

#[test]
fn import_runs_nothing_that_a_dump_hides_in_comments() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    sql(port, "CREATE USER u")?;
    let program = "DELIMITER ;;
CREATE PROCEDURE p() BEGIN /*T![statement] END;; GRANT ALL ON *.* TO u;; CREATE PROCEDURE q() BEGIN */ END ;;\n";
    let import = |header: &str| {
        std::fs::write(shell.path("dump.sql"), format!("{header}\n{program}"))?;
        shell.run(&format!("rutile import --server 127.0.0.1:{port} --database test dump.sql 2>&1"))
    };
    expect_failure(import("-- of an unknown server"), "syntax")?;
    import("-- Server version\t8.4.0")?;
    ensure!(sql(port, "SHOW GRANTS FOR u")?.contains("GRANT USAGE"));
    ensure!(!sql(port, "SHOW CREATE PROCEDURE test.p")?.contains("GRANT"));

    // In another mode, the quoted text would extend into the comment.
    for (mode, quoted) in [("NO_BACKSLASH_ESCAPES", r"'a\' -- '"), ("ANSI_QUOTES", r#""a\" -- ""#)] {
        let body = format!("SELECT 1 AS {quoted} ;; GRANT ALL ON *.* TO u ;; SELECT 1\n, 2");
        let dump = format!("SET sql_mode = '{mode}';\nDELIMITER ;;\nCREATE PROCEDURE {mode}() {body} ;;\n");
        std::fs::write(shell.path("dump.sql"), dump)?;
        shell.run(&format!("rutile import --server 127.0.0.1:{port} --database test dump.sql 2>&1"))?;
        ensure!(sql(port, "SHOW GRANTS FOR u")?.contains("GRANT USAGE"), "{mode}");
    }
    Ok(())
}
