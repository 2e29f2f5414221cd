//! `rutile migrate`: table filters, the rate limit, and the repair of a copy without starting again.

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_contains, expect_failure, sql};
use super::migrate::{PASSWORD, create_mover, migrate, start_mariadb, wait_until_equal};

/// Compares tables of the database `d` without the help of `verify`.
pub(super) fn expect_equal(from: u16, to: u16, tables: &[&str]) -> Result<()> {
    for table in tables {
        let query = format!("SELECT * FROM d.{table} ORDER BY 1, 2");
        ensure!(sql(from, &query)? == sql(to, &query)?, "{table} differs");
    }
    Ok(())
}

/// Changes the copy behind the job's back, and leaves the job stopped.
pub(super) fn damage(shell: &Shell, to: u16, statements: &str) -> Result<()> {
    migrate(shell, to, "stop")?;
    let setup = "ADMIN ALLOW REPLICA WRITES; SET rutile_triggers = OFF, foreign_key_checks = 0; USE d";
    sql(to, &format!("{setup}; {statements}")).map(drop)
}

#[test]
fn filtered_copy_restarts_only_the_altered_table() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let db = Playground::start()?;
    let from = server.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(
        from,
        "CREATE DATABASE d; USE d;
         CREATE TABLE parent (id INT PRIMARY KEY, v INT); INSERT INTO parent VALUES (1, 1);
         CREATE TABLE cascading (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES parent (id) ON DELETE CASCADE);
         CREATE TABLE referring (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES parent (id));
         CREATE TABLE blocked (id INT PRIMARY KEY, v INT);
         CREATE TABLE scratch (id INT PRIMARY KEY); CREATE TRIGGER early BEFORE INSERT ON scratch FOR EACH ROW DO 1;
         ALTER TABLE referring ADD s INT, ADD CONSTRAINT divided FOREIGN KEY (s) REFERENCES scratch (id);
         INSERT INTO cascading VALUES (1, 1); INSERT INTO referring VALUES (1, 1, NULL); INSERT INTO scratch VALUES (1)",
    )?;
    let start = format!("start --source mysql://mover@127.0.0.1:{from}/d");
    expect_failure(
        migrate(&shell, to, &format!("{start} --exclude d.parent")),
        "follow both tables or neither",
    )?;
    expect_failure(migrate(&shell, to, &format!("{start} --include d.parnet")), "have no table d.parnet")?;

    let client = format!("mysql --no-defaults -h127.0.0.1 -P{from} -uroot");
    let sleeper = "SELECT id FROM information_schema.processlist WHERE info LIKE 'DO SLEEP%'";
    let block = || {
        let lock =
            shell.spawn(&format!("{client} -e 'LOCK TABLES d.blocked WRITE; DO SLEEP(600)' 2>/dev/null"))?;
        wait_until("the table is locked", || Ok(!sql(from, sleeper)?.is_empty())).map(|()| lock)
    };
    let _lock = block()?;
    migrate(&shell, to, &format!("{start} --exclude d.scratch --detach"))?;
    wait_until("the other tables are copied", || {
        Ok(migrate(&shell, to, "status")?.contains("3 of 4 tables"))
    })?;
    sql(
        from,
        "SET GLOBAL log_output = 'TABLE', GLOBAL general_log = ON; ALTER TABLE d.parent ADD w INT DEFAULT 7",
    )?;
    sql(from, &format!("KILL {}", sql(from, sleeper)?))?;
    let printed = migrate(&shell, to, "start")?;
    expect_contains(&printed, "excluded:  d.scratch")?;
    expect_contains(&printed, "after a cutover inserts into d.referring will fail")?;
    let is_read = |table: &str| {
        sql(
            from,
            &format!(
                "SELECT COUNT(*) > 0 FROM mysql.general_log WHERE user_host LIKE '%mover%' AND argument LIKE 'SELECT%FROM `d`.`{table}`%'"
            ),
        )
    };
    ensure!([is_read("parent")?, is_read("cascading")?, is_read("referring")?] == ["1", "1", "0"]);

    sql(
        from,
        "USE d; ALTER TABLE referring DROP FOREIGN KEY divided; INSERT INTO scratch VALUES (2); ALTER TABLE scratch ADD v INT; DROP TRIGGER early;
         CREATE TRIGGER late BEFORE INSERT ON scratch FOR EACH ROW DO 1; INSERT INTO blocked VALUES (1, 1)",
    )?;
    expect_contains(&migrate(&shell, to, "verify")?, "4 rows in 4 tables: no differences")?;
    expect_equal(from, to, &["parent", "cascading", "referring", "blocked"])?;
    expect_failure(sql(to, "SELECT * FROM d.scratch"), "1146")?;
    expect_failure(migrate(&shell, to, "start --exclude d.blocked"), "discard it first")?;

    let in_statement_format = "USE d; SET binlog_format = STATEMENT";
    sql(
        from,
        &format!(
            "{in_statement_format}; CREATE TEMPORARY TABLE blocked (id INT); TRUNCATE blocked; ALTER TABLE blocked ADD z INT;
             DROP TEMPORARY TABLE blocked; ALTER TABLE blocked ADD y INT"
        ),
    )?;
    expect_contains(&migrate(&shell, to, "verify")?, "4 rows in 4 tables: no differences")?;

    // Each of these stops the job, until its table is copied again.
    for statements in
        ["UPDATE blocked SET v = 2", "RENAME TABLE blocked TO old, scratch TO blocked, old TO scratch"]
    {
        sql(from, &format!("{in_statement_format}; {statements}"))?;
        wait_until("the job fails", || Ok(migrate(&shell, to, "status")?.contains("cannot apply")))?;
        migrate(&shell, to, "recopy d.blocked d.old")?;
        expect_contains(&migrate(&shell, to, "verify")?, "no differences")?;
    }
    sql(
        from,
        "UPDATE d.scratch SET v = 1; ALTER TABLE d.blocked ADD CONSTRAINT k FOREIGN KEY (v) REFERENCES d.scratch (id) ON DELETE CASCADE",
    )?;
    wait_until("the job fails", || {
        Ok(migrate(&shell, to, "status")?.contains("rutile migrate recopy d.blocked"))
    })?;
    sql(
        from,
        "ALTER TABLE d.blocked DROP FOREIGN KEY k; ALTER TABLE d.scratch ADD FOREIGN KEY (v) REFERENCES d.parent (id)",
    )?;
    migrate(&shell, to, "recopy d.blocked")?;
    for unknown in ["d.blokced", "d.scratch --detach"] {
        expect_failure(migrate(&shell, to, &format!("recopy {unknown}")), "was not copied: ")?;
    }

    // A cutover shows its plan only when the recopy has ended.
    let _lock = block()?;
    migrate(&shell, to, "recopy '`d`.`blocked`' --detach")?;
    let mut cutover = shell.spawn(&format!(
        "env RUTILE_SOURCE_PASSWORD={PASSWORD} rutile migrate cutover --no-way-back --server 127.0.0.1:{to} >plan 2>&1"
    ))?;
    shell.wait("grep -q . plan")?;
    ensure!(shell.run("cat plan")? == "waiting for the tables that are being copied again");
    sql(from, &format!("KILL {}", sql(from, sleeper)?))?;
    wait_until("the cutover ends", || Ok(cutover.0.try_wait()?.is_some()))?;
    expect_contains(&shell.run("cat plan")?, "will leave orphans in d.scratch")?;

    // A cutover and a promotion also wait for a repair, which here waits for the source.
    let command = |arguments: &str, output: &str| {
        let rutile = format!("env RUTILE_SOURCE_PASSWORD={PASSWORD} rutile migrate");
        shell.spawn(&format!("{rutile} {arguments} --server 127.0.0.1:{to} >{output} 2>&1"))
    };
    wait_until("the lock is gone", || Ok(sql(from, sleeper)?.is_empty()))?;
    let _lock = block()?;
    let mut repair = command("repair", "repair.log")?;
    let waiting = "SELECT id FROM information_schema.processlist WHERE user = 'mover' AND state LIKE 'Waiting for table%'";
    wait_until("the repair waits", || Ok(!sql(from, waiting)?.is_empty()))?;
    for name in ["cutover", "promote"] {
        let mut waiter = command(name, name)?;
        shell.wait(&format!("grep -q 'waiting for a repair' {name}"))?;
        ensure!(waiter.0.try_wait()?.is_none(), "{name} has ended");
    }
    sql(from, &format!("KILL {}", sql(from, sleeper)?))?;
    ensure!(repair.0.wait()?.success(), "{}", shell.run("cat repair.log")?);

    sql(to, "CREATE USER blind; GRANT REPLICATION_SLAVE_ADMIN, REPLICATION CLIENT ON *.* TO blind")?;
    expect_failure(migrate(&shell, to, "repair --user blind"), "needs the SELECT privilege on d.")
}

#[test]
fn rows_and_tables_are_repaired_while_the_job_follows() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let mut db = Playground::start()?;
    let from = server.port;
    let to = db.ports.sql;
    let tables = ["parent", "child", "other", "log"];
    create_mover(from)?;
    sql(
        from,
        "CREATE DATABASE d; USE d;
         CREATE TABLE parent (id INT PRIMARY KEY, code INT UNIQUE);
         CREATE TABLE child (id INT PRIMARY KEY, p INT, FOREIGN KEY (p) REFERENCES parent (id) ON DELETE CASCADE);
         CREATE TABLE other (id INT PRIMARY KEY, v INT); CREATE TABLE log (id INT, line TEXT);
         INSERT INTO parent SELECT seq, seq FROM seq_1_to_5000; INSERT INTO child SELECT id, id FROM parent;
         CREATE TRIGGER noted AFTER INSERT ON parent FOR EACH ROW INSERT INTO log VALUES (NEW.id, 'inserted');
         INSERT INTO parent VALUES (5001, 5001)",
    )?;
    migrate(&shell, to, &format!("start --source mysql://mover@127.0.0.1:{from}/d"))?;

    damage(
        &shell,
        to,
        "DELETE FROM parent WHERE id = 1; UPDATE parent SET code = 1 WHERE id = 2; INSERT INTO child VALUES (0, 3);
         DELETE FROM log",
    )?;
    expect_failure(migrate(&shell, to, "repair"), "A repair needs a job that runs")?;
    migrate(&shell, to, "start")?;
    let printed = migrate(&shell, to, "repair")?;
    for line in ["repaired d.parent: 1 deleted, 2 copied", "copying d.log again", "no differences"] {
        expect_contains(&printed, line)?;
    }
    expect_equal(from, to, &tables)?;

    // Rows cannot be repaired against a unique key that only the copy has.
    sql(from, "INSERT INTO d.other VALUES (8, 0), (9, 0)")?;
    wait_until_equal(from, to, "SELECT * FROM d.other")?;
    damage(&shell, to, "DELETE FROM other WHERE id = 9; ALTER TABLE other ADD UNIQUE (v)")?;
    migrate(&shell, to, "start")?;
    expect_failure(migrate(&shell, to, "repair"), "`rutile migrate recopy d.other`")?;
    migrate(&shell, to, "recopy d.other")?;

    // A job that has failed at a table goes on once that table is copied again.
    damage(&shell, to, "ALTER TABLE parent DROP code; DELETE FROM parent WHERE id = 9")?;
    sql(from, "UPDATE d.parent SET code = -code WHERE id = 9")?;
    expect_failure(migrate(&shell, to, "start --rate-limit 10"), "the job has failed")?;
    migrate(&shell, to, "recopy d.parent --detach")?;
    wait_until("the recopy has a rate", || Ok(migrate(&shell, to, "status")?.contains("rows/s")))?;
    sql(
        from,
        "USE d; DELETE FROM parent WHERE id IN (2, 4999); INSERT INTO other VALUES (1, 1); ALTER TABLE other ADD w INT",
    )?;
    wait_until_equal(from, to, "SELECT * FROM d.other")?;
    expect_contains(&migrate(&shell, to, "status")?, "copied again")?;
    let copied: u64 = sql(to, "SELECT COUNT(*) FROM d.parent")?.parse().context("the count")?;
    ensure!(copied < 4000, "{copied} rows have been copied in spite of the limit");

    db.kill()?;
    sql(
        from,
        "USE d; ALTER TABLE parent ADD note INT DEFAULT 5; INSERT INTO parent VALUES (2, 2, 2), (6000, 6000, 0)",
    )?;
    db.spawn()?;
    migrate(&shell, to, "stop")?;
    expect_failure(migrate(&shell, to, "promote --force"), "being copied again are incomplete")?;
    migrate(&shell, to, "start --rate-limit 4000 --detach")?;
    migrate(&shell, to, "promote --force")?;
    expect_equal(from, to, &tables)?;
    ensure!(
        sql(to, "INSERT INTO d.parent (id) VALUES (7000); SELECT line FROM d.log WHERE id = 7000")?
            == "inserted"
    );
    Ok(())
}

#[test]
#[cfg_attr(any(not(test_build), lacks = "imitation"), ignore = "needs the executable of the test build")]
fn options_that_release_0_5_lacks_wait_for_the_finalized_upgrade() -> Result<()> {
    let mut cluster = Cluster::of_nodes(1, "")?;
    let shell = Shell::new()?;
    let source = Playground::start()?;
    let from = source.ports.sql;
    let to = cluster.sql_addresses()[0].port();
    let node = &mut cluster.nodes[0];
    // Without `--join`, the node creates a cluster of its own.
    node.args.truncate(node.args.len() - 2);
    for environment in [vec![("RUTILE_TEST_RELEASE".to_owned(), "0.5.0".to_owned())], Vec::new()] {
        if node.is_running() {
            node.stop()?;
        }
        node.environment = environment;
        node.restart()?;
        wait_until("the node serves", || sql(to, "DO 1").map(|_| true))?;
    }
    create_mover(from)?;
    sql(from, "SET GLOBAL rutile_binlog = ON; CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY)")?;
    let start = format!("start --source mysql://mover@127.0.0.1:{from}/d");
    let expect_refusal =
        |arguments: &str| expect_failure(migrate(&shell, to, arguments), "before the upgrade is finalized");
    for option in ["--include d.t", "--exclude d.u", "--accept-changed-text", "--rate-limit 9"] {
        expect_refusal(&format!("{start} {option}"))?;
    }
    expect_failure(migrate(&shell, to, "status"), "no replication job")?;

    // A refusal leaves a job running.
    migrate(&shell, to, &start)?;
    expect_refusal("recopy d.t")?;
    expect_refusal("start --rate-limit 9")?;
    sql(from, "INSERT INTO d.t VALUES (1)")?;
    wait_until_equal(from, to, "SELECT * FROM d.t")?;
    wait_until("the upgrade is finalized", || sql(to, "ADMIN FINALIZE UPGRADE").map(|_| true))?;
    wait_until("a recopy is accepted", || migrate(&shell, to, "recopy d.t --detach").map(|_| true))
}
