//! `rutile migrate cutover`: there and back under continuous writes, with crashes, and without privileges.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, ServerProcess};
use rutile_tests::wait::wait_until;

use super::machines::{BackgroundCommand, MySql, Shell, expect_contains, expect_failure, sql};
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
/// Accounts with privileges at every level. The job cannot copy that on `elsewhere.t`.
const CLERKS: &str = "CREATE USER clerk, former, locked; CREATE PROCEDURE p() DO 1;
    CREATE DATABASE elsewhere; CREATE TABLE elsewhere.t (id INT); GRANT SELECT ON elsewhere.t TO clerk;
    GRANT PROCESS ON *.* TO clerk; GRANT ALL ON d.* TO clerk, former, locked;
    GRANT INSERT, UPDATE (id, parent) ON d.child TO clerk WITH GRANT OPTION; GRANT EXECUTE ON PROCEDURE d.p TO clerk";
const REVOKES: &str = "REVOKE PROCESS ON *.* FROM clerk; REVOKE DELETE ON d.* FROM clerk;
    REVOKE INSERT, UPDATE (id), GRANT OPTION ON d.child FROM clerk; REVOKE EXECUTE ON PROCEDURE d.p FROM clerk;
    DROP USER former, mover; ALTER USER locked ACCOUNT LOCK";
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
    sql(from, &format!("GRANT ALL ON *.* TO mover; {SCHEMA}; {CLERKS}"))?;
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
        sql(to, &format!("{PORTABLE}; {REVOKES}"))?;
        let printed = failure(migrate(shell, to, "cutover --back --yes"))?;
        let (_, asked) = printed.split_once("as an administrator:").context(printed.clone())?;
        sql(from, &asked.lines().filter(|line| line.ends_with(';')).collect::<String>())?;
        expect_contains(&migrate(shell, to, "status")?, "no write on the source")?;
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
    // The job after the return goes on with the accounts that the first one has created.
    expect_contains(&sql(to, "SHOW GRANTS FOR app")?, "ON `d`.*")?;
    sql(from, "REVOKE ALL ON d.* FROM app")?;
    wait_until("the privileges are revoked", || Ok(!sql(to, "SHOW GRANTS FOR app")?.contains("ON `d`.*")))?;
    for port in [from, to] {
        let grants = sql(port, "SHOW GRANTS FOR clerk")?;
        let revoked =
            ["PROCESS", "ALL PRIVILEGES", "DELETE,", "INSERT, UPDATE (", "id", "GRANT OPTION", "PROCEDURE"];
        ensure!(grants.contains("parent") && revoked.iter().all(|words| !grants.contains(words)), "{grants}");
        for user in ["former", "locked"] {
            let login = shell.run(&format!("mysql --no-defaults -h127.0.0.1 -P{port} -u{user} d -e 'DO 1'"));
            expect_failure(login, "Access denied")?;
        }
    }
    expect_contains(&sql(from, "SHOW GRANTS FOR clerk")?, "elsewhere")?;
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
    let shell = Shell::new()?;
    there_and_back(&shell, source.ports.sql, db.ports.sql, || {})?;
    wait_for_doctor(&shell, &db, true, "the replication job is following")?;
    drop(source);
    wait_for_doctor(&shell, &db, false, "PROBLEM  replication: the replication job is retrying")
}

/// Runs a command until it asks for statements, and then runs those on the source. Returns what it has printed.
fn help(shell: &Shell, from: u16, to: u16, arguments: &str) -> Result<String> {
    let printed = failure(migrate(shell, to, arguments))?;
    let (_, asked) = printed.split_once("as an administrator:").context(printed.clone())?;
    let script: String = if asked.contains("<hidden>") {
        std::fs::read_to_string(shell.path("rutile-cutover.sql"))?
    } else {
        asked.lines().filter(|line| line.ends_with(';')).collect()
    };
    sql(from, &script)?;
    // The replica connects in the background.
    wait_until("the replica has tried", || {
        let status = sql(from, "SHOW SLAVE STATUS")?;
        let columns = Vec::from_iter(status.split('\t'));
        let is_parked = status.contains("parked");
        Ok(columns.get(10).is_none_or(|receives| *receives == "No" || (*receives == "Yes" && !is_parked)))
    })?;
    Ok(printed)
}

/// Returns the output of a command that must fail.
fn failure(result: Result<String>) -> Result<String> {
    result.map_or_else(|error| Ok(format!("{error:#}")), |printed| anyhow::bail!("it succeeds: {printed}"))
}

/// Runs statements again and again in the background, until they fail.
fn repeat(shell: &Shell, port: u16, statements: &str) -> Result<BackgroundCommand> {
    let client = format!("mysql --no-defaults -h127.0.0.1 -P{port} -uroot -e '{statements}'");
    shell.spawn(&format!("bash -c \"while {client}; do :; done\" 2>/dev/null"))
}

/// Waits until `rutile doctor` prints `words`, and succeeds or fails as expected.
fn wait_for_doctor(shell: &Shell, db: &Playground, is_healthy: bool, words: &str) -> Result<()> {
    wait_until(words, || {
        let outcome = shell.run(&format!("rutile doctor --pd 127.0.0.1:{} 2>&1", db.ports.pd));
        let printed = if is_healthy { outcome? } else { failure(outcome)? };
        expect_contains(&printed, words).map(|()| true)
    })
}

#[test]
fn replication_that_stops_or_lags_is_unhealthy_in_both_directions() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    let from = source.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(from, &format!("GRANT ALL ON *.* TO mover; {SCHEMA}; CREATE VIEW v AS SELECT * FROM parent"))?;
    // The lag is the age of the first held transaction, which must not be a recent one of the event.
    sql(from, "SET GLOBAL event_scheduler = OFF")?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    wait_for_doctor(&shell, &db, true, "the replication job is following")?;
    let holding = repeat(&shell, to, "ADMIN HOLD REPLICA; DO SLEEP(0.5)")?;
    wait_until("doctor reports the lag", || {
        sql(from, "SET timestamp = UNIX_TIMESTAMP() - 600; INSERT INTO d.counted VALUES ()")?;
        let printed = failure(shell.run(&format!("rutile doctor --pd 127.0.0.1:{}", db.ports.pd)))?;
        expect_contains(&printed, "behind its source").map(|()| true)
    })?;
    drop(holding);
    sql(to, "ADMIN RELEASE REPLICA; STOP REPLICA")?;
    wait_for_doctor(&shell, &db, false, "PROBLEM  replication: the replication job is stopped")?;
    sql(to, "ADMIN ALLOW REPLICA WRITES; SET rutile_triggers = OFF; INSERT INTO d.parent VALUES (1)")?;
    sql(from, "INSERT INTO d.parent VALUES (1)")?;
    expect_failure(migrate(&shell, to, "start"), "failed")?;
    wait_for_doctor(&shell, &db, false, "PROBLEM  replication: the replication job has failed")?;
    let status = format!("http://127.0.0.1:{}", db.ports.status);
    shell.run(&format!("curl -fsS -c cookies -d user=root {status}/login"))?;
    wait_until("the overview and the metrics show it", || {
        let overview = shell.run(&format!("curl -fsS -b cookies {status}/"))?;
        let metrics = shell.run(&format!("curl -fsS {status}/metrics"))?;
        Ok(overview.contains("Unhealthy")
            && overview.contains("runbook?show=replication-stopped")
            && metrics.contains(r#"{check="replication-stopped",severity="problem"} 1"#))
    })?;
    sql(to, "ADMIN ALLOW REPLICA WRITES; DELETE FROM d.parent")?;
    migrate(&shell, to, "start")?;

    // The view's definer is root@localhost, and the cluster has root@%.
    let plan = migrate(&shell, to, "cutover --yes")?;
    ensure!(!plan.contains("will fail") && sql(to, "SELECT * FROM d.v")? == "1", "{plan}");
    expect_contains(&plan, "the source lacks these accounts of the cluster: 'root'@'%'")?;
    wait_for_doctor(&shell, &db, true, "the way back works")?;
    // The source stays connected to the cluster, although it applies nothing.
    sql(from, "SET sql_log_bin = 0; DELETE FROM d.parent")?;
    sql(to, "DELETE FROM d.parent")?;
    wait_for_doctor(&shell, &db, false, "its replication has stopped with error 1032")?;
    // A return that cannot succeed can be given up, and nothing meanwhile advises dropping the live data.
    expect_failure(migrate(&shell, to, "cutover --back --yes"), "does not run")?;
    expect_failure(migrate(&shell, to, "start"), "the cutover is unfinished")?;
    expect_contains(&migrate(&shell, to, "cutover --abort --yes")?, "aborted: ")?;
    sql(from, "SET sql_log_bin = 0; ALTER USER mover IDENTIFIED BY 'other'")?;
    wait_for_doctor(&shell, &db, true, "warning  replication: the way back to the former source cannot be")?;
    drop(source);
    wait_for_doctor(&shell, &db, false, "it does not answer")?;
    sql(to, "SET GLOBAL rutile_cutover = DEFAULT")?;
    wait_for_doctor(&shell, &db, true, "processes checked")
}

#[test]
fn resumed_cutover_compares_exactly_what_may_have_changed() -> Result<()> {
    const ROW_COUNT: u32 = 3000;
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let source = start_mariadb(&shell)?;
    let from = source.port;
    let to = db.ports.sql;
    create_mover(from)?;
    sql(
        from,
        &format!(
            "GRANT SLAVE MONITOR ON *.* TO mover; {SCHEMA}; SET GLOBAL userstat = ON, GLOBAL time_zone = '+02:00';
             CREATE TABLE big (id INT AUTO_INCREMENT PRIMARY KEY, n INT CHECK (n > 0), CHECK (n IS NOT NULL));
             INSERT INTO big SELECT seq, 1 FROM seq_1_to_{ROW_COUNT}; CREATE TABLE loose (n INT)"
        ),
    )?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    let help = |arguments: &str| help(&shell, from, to, arguments);
    // Returns the number of rows of `big` that the source has read since the last call.
    let rows_read = || -> Result<u32> {
        let query = "SELECT IFNULL(SUM(rows_read), 0) FROM information_schema.table_statistics \
                     WHERE table_name = 'big'; FLUSH LOCAL TABLE_STATISTICS";
        Ok(sql(from, query)?.parse()?)
    };
    let set_on_copy = |value: u32| {
        sql(
            to,
            &format!("STOP REPLICA; ADMIN ALLOW REPLICA WRITES; UPDATE d.big SET n = {value} WHERE id = 7"),
        )
    };
    let plan = failure(migrate(&shell, to, "cutover"))?;
    expect_contains(&plan, "no key to look up rows: d.loose\n")?;
    expect_contains(&plan, "time_zone is '+02:00' on the source and 'SYSTEM")?;
    expect_contains(&plan, "sql_mode is 'STRICT_TRANS_TABLES,")?;

    // Without a way back, the cluster's log is on only for the comparisons.
    rows_read()?;
    expect_contains(&help("cutover --yes --no-way-back")?, "read_only = ON")?;
    ensure!(rows_read()? >= ROW_COUNT);
    set_on_copy(2)?;
    expect_failure(migrate(&shell, to, "cutover --yes --no-way-back"), "id = 7: differs in n")?;
    set_on_copy(1)?;
    sql(from, "ALTER TABLE d.counted ADD n INT")?;
    migrate(&shell, to, "start")?;
    expect_failure(migrate(&shell, to, "cutover"), "must be compared while writes are paused: d.counted\n")?;
    ensure!(rows_read()? < ROW_COUNT / 10);
    sql(to, "SET GLOBAL rutile_binlog = OFF")?;
    set_on_copy(2)?;
    let printed = failure(migrate(&shell, to, "cutover --yes --no-way-back"))?;
    expect_contains(&printed, "all rows must be compared while writes are paused")?;
    expect_contains(&printed, "id = 7: differs in n")?;
    set_on_copy(1)?;
    help("cutover --abort")?;
    migrate(&shell, to, "cutover --abort")?;
    ensure!(sql(to, "SELECT @@log_bin")? == "0");

    // These prepare the way back, and fence the source.
    (0..2).try_for_each(|_| help("cutover --yes").map(drop))?;
    // The cluster raises its counter with ALTER TABLE, because the table rejects a row of defaults.
    sql(from, "BEGIN; INSERT INTO d.big VALUES (5000, 1); ROLLBACK")?;
    rows_read()?;
    expect_failure(migrate(&shell, to, "cutover --yes"), "START SLAVE")?;
    // This late write makes the cutover begin again.
    sql(from, "UPDATE d.big SET n = 3 WHERE id = 8")?;
    (0..3).try_for_each(|_| help("cutover --yes").map(drop))?;
    migrate(&shell, to, "cutover --yes")?;
    ensure!(rows_read()? < ROW_COUNT / 10 && sql(to, "SELECT n FROM d.big WHERE id = 8")? == "3");

    // The command still reaches the source at its earlier address, but the cluster has only the new one.
    let back = |port: u16| format!("cutover --back --yes --source mysql://mover@127.0.0.1:{port}/d");
    expect_failure(migrate(&shell, to, &back(1)), "it has not paused writes")?;
    expect_failure(migrate(&shell, to, &back(to)), "cannot follow the source")?;
    as_app(&shell, to, "INSERT INTO parent VALUES (1)")?;
    // Rows are under way in every comparison, and the counter stops the command in the pause.
    sql(to, "BEGIN; INSERT INTO d.big VALUES (9000, 1); ROLLBACK")?;
    let updating = repeat(&shell, to, "UPDATE d.big SET n = n + 1 WHERE id < 3")?;
    expect_contains(&help(&back(from))?, "AUTO_INCREMENT = ")?;
    drop(updating);
    ensure!(rows_read()? >= ROW_COUNT);
    sql(from, "UPDATE d.big SET n = 5 WHERE id = 9")?;
    expect_failure(migrate(&shell, to, &back(from)), "id = 9: differs in n")?;
    sql(from, "UPDATE d.big SET n = 1 WHERE id = 9")?;
    expect_contains(&failure(migrate(&shell, to, &back(from)))?, "both sides are equal")?;
    ensure!(rows_read()? < ROW_COUNT / 10);
    Ok(())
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
    let help = |arguments: &str| help(&shell, from, to, arguments).map(drop);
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
    sql(from, "CREATE ROLE r; GRANT DROP ON d.* TO r; GRANT r TO app")?;
    migrate(&shell, to, &start_arguments(from, "d"))?;
    migrate(&shell, to, "cutover --yes")?;
    sql(to, "BEGIN; INSERT INTO d.counted VALUES (900000); ROLLBACK")?;
    sql(to, &format!("{PORTABLE}; CREATE DEFINER = app EVENT d.newer ON SCHEDULE EVERY 1 DAY DO DO 1"))?;
    // This stops the command at its first step after the drain.
    sql(from, "SET sql_log_bin = 0; REVOKE SUPER, REPLICATION SLAVE ADMIN ON *.* FROM mover")?;
    sql(to, &format!("{PORTABLE}; REVOKE r FROM app; REVOKE DROP ON d.* FROM r"))?;
    let asked = "administrator:\n  REVOKE 'r' FROM 'app';\n  REVOKE DROP ON `d`.* FROM 'r';\n\n";
    expect_failure(migrate(&shell, to, "cutover --back --yes"), asked)?;
    expect_failure(migrate(&shell, to, "cutover --back --yes --restore-privileges"), "STOP SLAVE")?;
    sql(from, "SET sql_log_bin = 0; GRANT ALL ON *.* TO mover; SET GLOBAL read_only = OFF")?;
    as_app(&shell, from, "INSERT INTO parent VALUES (1)")?;

    migrate(&shell, to, "cutover --back --yes")?;
    check_has_taken_over(from, 900_000)?;
    ensure!(sql(from, "SELECT COUNT(*) FROM information_schema.events WHERE status = 'ENABLED'")? == "2");
    wait_until_equal(from, to, ROWS)
}
