//! `rutile migrate cutover`: there and back under continuous writes, with crashes, and without privileges.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, ServerProcess};
use rutile_tests::wait::wait_until;

use super::machines::{MySql, Shell, expect_contains, expect_failure, sql};
use super::migrate::{PASSWORD, create_mover, migrate, start_arguments, start_mariadb, wait_until_equal};

const SCHEMA: &str = "CREATE DATABASE d COLLATE utf8mb4_general_ci; USE d;
    CREATE USER app IDENTIFIED BY 'app'; GRANT ALL ON d.* TO app;
    CREATE TABLE parent (id INT PRIMARY KEY);
    CREATE TABLE child (id INT AUTO_INCREMENT PRIMARY KEY, parent INT,
      FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE);
    CREATE TABLE audit (id INT AUTO_INCREMENT PRIMARY KEY, parent INT);
    CREATE TABLE tick (id INT AUTO_INCREMENT PRIMARY KEY);
    CREATE TABLE counted (id INT AUTO_INCREMENT PRIMARY KEY);
    CREATE DEFINER = app TRIGGER audited AFTER INSERT ON parent FOR EACH ROW INSERT INTO audit (parent) VALUES (NEW.id);
    CREATE DEFINER = app EVENT ticking ON SCHEDULE EVERY 1 SECOND DO INSERT INTO tick VALUES ();
    SET GLOBAL event_scheduler = ON";
const ROWS: &str = "SELECT * FROM d.parent ORDER BY id; SELECT * FROM d.child ORDER BY id; SELECT * FROM d.audit ORDER BY id";
/// MySQL 5.7 and MariaDB cannot apply a statement that was made with the default collation.
const PORTABLE: &str = "SET NAMES utf8mb4 COLLATE utf8mb4_general_ci, collation_server = utf8mb4_general_ci";

fn as_app(shell: &Shell, port: u16, statements: &str) -> Result<String> {
    shell.run(&format!("mysql --no-defaults -h127.0.0.1 -P{port} -uapp -papp d -e '{statements}'"))
}

/// An application that offers each write to both sides.
#[derive(Default)]
struct Writer {
    is_stopped: AtomicBool,
    /// The number of writes that the source and the cluster have acknowledged.
    counts: [AtomicUsize; 2],
}

impl Writer {
    /// Returns the ids of the acknowledged writes.
    fn run(&self, shell: &Shell, ports: [u16; 2]) -> Vec<usize> {
        let mut acknowledged = Vec::new();
        for id in (1..).take_while(|_| !self.is_stopped.load(Ordering::Relaxed)) {
            let write = format!(
                "BEGIN; INSERT INTO parent VALUES ({id}), (-{id}); INSERT INTO child (parent) VALUES ({id}), (-{id}); \
                 DELETE FROM parent WHERE id = 2 - {id} AND id < 0; COMMIT"
            );
            if as_app(shell, ports[id % 2], &write).is_ok() {
                acknowledged.push(id);
                self.counts[id % 2].fetch_add(1, Ordering::Relaxed);
            }
        }
        acknowledged
    }

    fn wait_for_writes(&self, side: usize) -> Result<()> {
        let count = || self.counts[side].load(Ordering::Relaxed);
        let before = count();
        wait_until("writes are acknowledged", || Ok(count() >= before + 5))
    }
}

/// Runs a cutover until it prints `words` or ends, and kills it.
fn kill_at(shell: &Shell, to: u16, arguments: &str, words: &str) -> Result<()> {
    std::fs::write(shell.path("cutover.log"), "")?;
    let mut command = shell.spawn(&format!(
        "env RUTILE_SOURCE_PASSWORD={PASSWORD} rutile migrate {arguments} --server 127.0.0.1:{to} >cutover.log 2>&1"
    ))?;
    let log = || std::fs::read_to_string(shell.path("cutover.log"));
    wait_until(words, || Ok(command.0.try_wait()?.is_some() || log()?.contains(words)))?;
    ensure!(command.0.try_wait()?.is_none_or(|status| status.success()), "{}", log()?);
    Ok(())
}

/// Checks that a side runs the events, and continues a counter at `next`.
fn check_has_taken_over(port: u16, next: u32) -> Result<()> {
    let id: u32 = sql(port, "INSERT INTO d.counted VALUES (); SELECT LAST_INSERT_ID()")?.parse()?;
    ensure!(id >= next, "the counter has gone back to {id}");
    let ticks = sql(port, "SELECT COUNT(*) FROM d.tick")?;
    wait_until("the event runs", || Ok(sql(port, "SELECT COUNT(*) FROM d.tick")? != ticks))
}

/// Moves a database to the cluster and back. `crash` is called during the first pause.
fn there_and_back(shell: &Shell, from: u16, to: u16, crash: impl FnOnce()) -> Result<()> {
    create_mover(from)?;
    sql(from, &format!("GRANT ALL ON *.* TO mover; {SCHEMA}"))?;
    // A rolled-back insert raises a counter without a trace in the binary log.
    let raise =
        |port: u16, id: u32| sql(port, &format!("BEGIN; INSERT INTO d.counted VALUES ({id}); ROLLBACK"));
    let writer = Writer::default();
    let steps = || -> Result<()> {
        writer.wait_for_writes(0)?;
        migrate(shell, to, &start_arguments(from, "d"))?;
        raise(from, 5_000)?;
        expect_failure(migrate(shell, to, "cutover"), "nothing was changed")?;
        writer.wait_for_writes(0)?;
        kill_at(shell, to, "cutover --yes", "fencing")?;
        crash();
        kill_at(shell, to, "cutover --yes", "follows from")?;
        ensure!(!migrate(shell, to, "cutover --yes")?.contains(PASSWORD));
        writer.wait_for_writes(1)?;
        check_has_taken_over(to, 5_000)?;
        expect_failure(as_app(shell, from, "DELETE FROM tick"), "ERROR 1290")?;
        expect_contains(&migrate(shell, to, "status")?, "no write on the source")?;
        expect_failure(migrate(shell, to, &start_arguments(from, "d")), "follows this cluster")?;

        raise(to, 900_000)?;
        sql(to, &format!("{PORTABLE}; CREATE DEFINER = app EVENT d.newer ON SCHEDULE EVERY 1 DAY DO DO 1"))?;
        kill_at(shell, to, "cutover --back --yes", "both sides are equal")?;
        migrate(shell, to, "cutover --back --yes")?;
        writer.wait_for_writes(0)?;
        check_has_taken_over(from, 900_000)?;
        expect_failure(as_app(shell, to, "DELETE FROM tick"), "ERROR 1290")
    };
    let acknowledged = std::thread::scope(|scope| {
        let writing = scope.spawn(|| writer.run(shell, [from, to]));
        let outcome = steps();
        writer.is_stopped.store(true, Ordering::Relaxed);
        outcome.and_then(|()| writing.join().ok().context("the writer has panicked"))
    })?;
    let stored: HashSet<String> = sql(from, "SELECT id FROM d.parent")?.lines().map(str::to_owned).collect();
    let lost = Vec::from_iter(acknowledged.iter().filter(|id| !stored.contains(&id.to_string())));
    ensure!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    ensure!(
        sql(from, "SELECT COUNT(*) - COUNT(DISTINCT parent) FROM d.audit")? == "0",
        "a trigger fired twice"
    );
    ensure!(sql(from, "SELECT COUNT(*) FROM information_schema.events WHERE status = 'ENABLED'")? == "2");
    wait_until_equal(from, to, ROWS)
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn mysql_to_three_nodes_and_back() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    let shell = Shell::new()?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    let source = MySql::start(&shell, "")?;
    let to = cluster.sql_addresses()[1].port();
    wait_until("the cluster tolerates a failure", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        sql(to, "DO 1")?;
        Ok(!has_learners && cluster.regions()?.iter().all(|region| region.stores.len() == 3))
    })?;
    there_and_back(&shell, source.port, to, || cluster.nodes[0].kill())
}

#[test]
#[cfg_attr(lacks = "mysql57", ignore = "needs the MySQL 5.7 of `make setup`")]
fn mysql_5_7_there_and_back() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = MySql::start_release(&shell, Some("5.7.20"), "")?;
    there_and_back(&shell, source.port, db.ports.sql, || {})
}

#[test]
fn mariadb_there_and_back() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    there_and_back(&shell, source.port, db.ports.sql, || {})
}

#[test]
fn rutile_there_and_back() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let source = Playground::start()?;
    let db = Playground::start()?;
    sql(source.ports.sql, "SET GLOBAL rutile_binlog = ON")?;
    there_and_back(&Shell::new()?, source.ports.sql, db.ports.sql, || {})
}

#[test]
fn steps_are_done_by_hand_and_later_writes_are_reported() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    let from = source.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(from, &format!("GRANT SLAVE MONITOR ON *.* TO mover; {SCHEMA}"))?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    expect_failure(migrate(&shell, to, "cutover"), "bypass the fence: 'root'@")?;
    // Runs the command until it asks for statements, and then runs those.
    let help = |arguments: &str| -> Result<()> {
        let printed = format!("{:#}", migrate(&shell, to, arguments).err().context("it needs no help")?);
        let (_, asked) = printed.split_once("as an administrator:").context(printed.clone())?;
        let script: String = if asked.contains("<hidden>") {
            std::fs::read_to_string(shell.path("rutile-cutover.sql"))?
        } else {
            asked.lines().filter(|line| line.ends_with(';')).collect()
        };
        // The replica connects in the background.
        sql(from, &format!("{script} DO SLEEP(1)")).map(drop)
    };
    // These prepare the way back, and fence the source.
    (0..2).try_for_each(|_| help("cutover --yes"))?;
    expect_failure(migrate(&shell, to, "cutover --yes"), "START SLAVE")?;
    expect_failure(migrate(&shell, to, "start"), "a cutover is unfinished")?;
    // These undo both.
    (0..2).try_for_each(|_| help("cutover --abort"))?;
    migrate(&shell, to, "cutover --abort")?;
    as_app(&shell, from, "INSERT INTO parent VALUES (1)")?;

    (0..2).try_for_each(|_| help("cutover --yes"))?;
    expect_failure(migrate(&shell, to, "cutover --yes"), "START SLAVE")?;
    // The fence would stop a trigger, which runs as its definer.
    sql(from, "INSERT INTO d.child (parent) VALUES (1)")?;
    // The late write undoes the way back, which is then prepared and started again.
    (0..3).try_for_each(|_| help("cutover --yes"))?;
    expect_contains(&migrate(&shell, to, "cutover --yes")?, "Writes were paused for")?;
    as_app(&shell, to, "INSERT INTO parent VALUES (3)")?;
    wait_until_equal(from, to, ROWS)?;
    ensure!(sql(to, "SELECT COUNT(*) FROM d.parent; SELECT COUNT(*) FROM d.child")? == "2\n1");

    sql(from, "INSERT INTO d.counted VALUES (7)")?;
    expect_failure(migrate(&shell, to, "status"), "written to after the fence: d.counted")?;
    expect_failure(migrate(&shell, to, "cutover --back --yes"), "the two sides differ")?;
    expect_failure(as_app(&shell, from, "DELETE FROM tick"), "ERROR 1290")?;
    migrate(&shell, to, "cutover --abort")?;
    as_app(&shell, to, "INSERT INTO parent VALUES (4)")?;
    wait_until_equal(from, to, ROWS)
}

/// Runs `action` while a transaction that has read `d.counted` is idle.
fn with_reader(shell: &Shell, port: u16, action: impl FnOnce() -> Result<String>) -> Result<String> {
    let statements = "BEGIN; SELECT * FROM d.counted; DO SLEEP(600)";
    let client = format!("mysql --no-defaults -h127.0.0.1 -P{port} -uroot");
    let _reader = shell.spawn(&format!("{client} -e '{statements}' >/dev/null 2>&1"))?;
    let sleeper = "SELECT id FROM information_schema.processlist WHERE info LIKE 'DO SLEEP%'";
    wait_until("the table has been read", || Ok(!sql(port, sleeper)?.is_empty()))?;
    let outcome = action();
    sql(port, &format!("KILL {}", sql(port, sleeper)?))?;
    outcome
}

#[test]
fn readers_of_the_new_side_do_not_keep_writes_paused() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    let from = source.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(from, &format!("GRANT ALL ON *.* TO mover; {SCHEMA}"))?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    sql(from, "BEGIN; INSERT INTO d.counted VALUES (5000); ROLLBACK")?;
    with_reader(&shell, to, || migrate(&shell, to, "cutover --yes"))?;
    ensure!(sql(to, "SELECT COUNT(*) FROM d.counted")? == "0");
    check_has_taken_over(to, 5_001)?;

    sql(to, "BEGIN; INSERT INTO d.counted VALUES (900000); ROLLBACK")?;
    let back = with_reader(&shell, from, || migrate(&shell, to, "cutover --back --yes"));
    expect_failure(back, "keeps a counter from being raised")?;
    expect_failure(as_app(&shell, from, "DELETE FROM tick"), "ERROR 1290")?;
    as_app(&shell, to, "INSERT INTO parent VALUES (1)")?;
    wait_until_equal(from, to, ROWS)
}

#[test]
fn way_back_is_completed_after_the_source_has_lost_its_fence() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    let from = source.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(from, &format!("GRANT ALL ON *.* TO mover; {SCHEMA}"))?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    migrate(&shell, to, "cutover --yes")?;
    sql(to, "BEGIN; INSERT INTO d.counted VALUES (900000); ROLLBACK")?;
    sql(to, &format!("{PORTABLE}; CREATE DEFINER = app EVENT d.newer ON SCHEDULE EVERY 1 DAY DO DO 1"))?;
    // This stops the command at its first step after the drain.
    sql(from, "SET sql_log_bin = 0; REVOKE SUPER, REPLICATION SLAVE ADMIN ON *.* FROM mover")?;
    expect_failure(migrate(&shell, to, "cutover --back --yes"), "STOP SLAVE")?;
    sql(from, "SET sql_log_bin = 0; GRANT ALL ON *.* TO mover; SET GLOBAL read_only = OFF")?;
    as_app(&shell, from, "INSERT INTO parent VALUES (1)")?;

    migrate(&shell, to, "cutover --back --yes")?;
    check_has_taken_over(from, 900_000)?;
    ensure!(sql(from, "SELECT COUNT(*) FROM information_schema.events WHERE status = 'ENABLED'")? == "2");
    wait_until_equal(from, to, ROWS)
}
