//! The recycle bin. `transactions::gc` tests its bounds and the deletion of data, and `binlog` its effect on
//! a replica.

use anyhow::{Result, ensure};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_contains, expect_failure, sql};

/// A database with every kind of object.
pub(super) const SHOP: &str = "CREATE DATABASE shop COLLATE utf8mb4_bin; USE shop;
    CREATE TABLE item (id INT PRIMARY KEY AUTO_INCREMENT);
    CREATE TABLE line (id INT PRIMARY KEY, item INT, CONSTRAINT sold FOREIGN KEY (item) REFERENCES item (id),
        CONSTRAINT positive CHECK (id > 0));
    CREATE TABLE log (v INT) PARTITION BY RANGE (v) (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN MAXVALUE);
    CREATE TRIGGER logged AFTER INSERT ON line FOR EACH ROW INSERT INTO shop.log VALUES (NEW.id);
    CREATE FUNCTION twice(x INT) RETURNS INT DETERMINISTIC SQL SECURITY INVOKER RETURN x * 2;
    CREATE SQL SECURITY INVOKER VIEW doubled AS SELECT twice(id) AS v FROM item;
    CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY STARTS NOW() + INTERVAL 1 DAY DO DELETE FROM shop.log;
    INSERT INTO item VALUES (1), (2), (100); DELETE FROM item WHERE id = 100; INSERT INTO line VALUES (1, 1), (20, 2)";

#[test]
fn flashback_brings_back_every_kind_of_object() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let run = |statements: &str| sql(db.ports.sql, statements);
    let expect = |statements: &str, expected: &str| -> Result<()> {
        let printed = run(statements)?;
        ensure!(printed == expected, "{statements}: {printed}");
        Ok(())
    };
    let as_clerk = |statements: &str| {
        shell.run(&format!("mysql --no-defaults -h127.0.0.1 -P{} -uclerk -N -e '{statements}'", db.ports.sql))
    };
    run(SHOP)?;
    run("CREATE USER clerk; GRANT CREATE, DROP ON shop.item TO clerk; DROP DATABASE shop")?;

    let listed = as_clerk("SHOW RECYCLEBIN")?;
    ensure!(listed.contains("item") && !listed.contains("line"), "{listed}");
    expect_failure(as_clerk("FLASHBACK DATABASE shop"), "1044")?;
    expect_failure(as_clerk("PURGE DATABASE shop"), "1044")?;
    expect_failure(as_clerk("PURGE TABLE shop.line"), "1142")?;
    expect_failure(as_clerk("FLASHBACK TABLE shop.item TO mine"), "1142")?;
    expect_failure(as_clerk("PURGE RECYCLEBIN"), "1227")?;

    // The backup begins after the drop, so it has never seen the rows.
    let url = format!("file://{}", shell.path("log"));
    run(&format!("CREATE DATABASE shop; BACKUP DATABASE shop TO '{url}' CONTINUOUS"))?;
    expect_failure(run("FLASHBACK DATABASE shop"), "1007")?;
    run("DROP DATABASE shop")?;
    let databases = run("SHOW RECYCLEBIN WHERE Kind = 'DATABASE'")?;
    let oldest = databases.lines().last().and_then(|line| line.split('\t').next()).unwrap_or_default();
    expect(&format!("FLASHBACK DATABASE shop ID {oldest}"), "")?;
    expect_contains(&run("SHOW CREATE DATABASE shop")?, "utf8mb4_bin")?;
    expect("INSERT INTO shop.item VALUES (); SELECT COUNT(*), MAX(v) > 200 FROM shop.doubled", "3\t1")?;
    expect_failure(run("DELETE FROM shop.item"), "1451")?;
    let time = run("DO SLEEP(0.1); SELECT NOW(3)")?;
    let passed = format!("SHOW BACKUPS WHERE State = 'continuous' AND Until_UTC > '{time}'");
    wait_until("the log has caught up", || Ok(!run(&passed)?.is_empty()))?;
    run(&format!(
        "BACKUP STOP '{url}'; RESTORE DATABASE shop AS restored FROM '{url}' AS OF TIMESTAMP '{time}'"
    ))?;
    expect("SELECT COUNT(*) FROM restored.item, restored.line, restored.log", "12")?;

    // Under another name, nothing refers to the old one.
    run("DROP DATABASE shop; FLASHBACK DATABASE shop TO back")?;
    expect("INSERT INTO back.line VALUES (3, 1); SELECT SUM(v) FROM back.log", "24")?;
    expect("SELECT COUNT(*) FROM back.doubled", "3")?;
    expect("SELECT status FROM information_schema.events WHERE event_schema = 'back'", "DISABLED")?;
    expect_failure(run("DELETE FROM back.item"), "1451")?;

    // A foreign key returns only if it still holds.
    expect("USE back; DROP TABLE line; FLASHBACK TABLE line TO BEFORE DROP", "")?;
    expect_failure(run("DELETE FROM back.item"), "1451")?;
    let warnings = run("USE back; DROP TABLE line; DELETE FROM item WHERE id = 2; FLASHBACK TABLE line")?;
    expect_contains(&warnings, "lost its parent")?;

    run("USE back; ALTER TABLE log TRUNCATE PARTITION p0; FLASHBACK TABLE log PARTITION p0 TO early")?;
    expect("INSERT INTO back.early VALUES (5); SELECT COUNT(*), SUM(v) FROM back.early", "3\t9")?;

    // The new name can be qualified, but a table returns to its own database.
    expect_failure(
        run("TRUNCATE back.early; FLASHBACK TABLE back.early TO restored.earlier"),
        "RENAME TABLE",
    )?;
    expect("FLASHBACK TABLE back.early TO back.earlier; SELECT SUM(v) FROM back.earlier", "9")?;

    run("USE back; TRUNCATE early; DROP TABLE early; PURGE TABLE early")?;
    expect_failure(run("FLASHBACK TABLE back.early"), "recycle bin")?;
    expect("PURGE RECYCLEBIN; SHOW RECYCLEBIN", "")
}
