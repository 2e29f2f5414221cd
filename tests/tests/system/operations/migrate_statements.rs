//! The statements in a source's binary log: schema changes, their time zone, and writes in statement format.
//! The source runs in another time zone than the cluster, and has no time zone tables.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{MySql, Shell, expect_contains, expect_failure, sql};
use super::migrate::{create_mover, migrate, start_arguments, start_mariadb, wait_until_equal};

/// It has daylight saving time, and its abbreviation `CST` is also China's.
const SOURCE_ZONE: &str = "America/Chicago";
const SCHEMA: &str = "SET GLOBAL log_bin_trust_function_creators = ON;
    CREATE DATABASE d COLLATE utf8mb4_general_ci; CREATE DATABASE other; USE d;
    CREATE TABLE marker (id INT AUTO_INCREMENT PRIMARY KEY);
    CREATE TABLE times (id INT PRIMARY KEY, at DATETIME(6), stamp TIMESTAMP NULL, fraction DATETIME(6));
    INSERT INTO times VALUES (1, '2020-01-15 12:00', '2020-07-15 12:00', '2020-01-01 00:00:00.7'),
      (2, '2020-07-15 12:00', '1985-03-30 12:00', NULL);
    CREATE TABLE child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES times (id));
    CREATE TABLE parts (id INT PRIMARY KEY, b INT, KEY (b))
      PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN (20));
    INSERT INTO parts VALUES (1, 1), (11, 11);
    CREATE TABLE keyed (k INT PRIMARY KEY); INSERT INTO keyed VALUES (2), (1);
    CREATE TABLE unkeyed (k INT NOT NULL UNIQUE);
    CREATE DEFINER = mover EVENT copied ON SCHEDULE EVERY 1 DAY STARTS '2037-07-01 03:00' DO DO 1;
    CREATE TABLE other.sums (id INT PRIMARY KEY, total BIGINT);
    CREATE TABLE other.log (total INT);
    CREATE TRIGGER other.logged AFTER INSERT ON other.sums FOR EACH ROW
      INSERT INTO log SELECT COUNT(*) FROM d.keyed;
    CREATE VIEW other.alias AS SELECT k FROM d.keyed;
    DELIMITER //
    CREATE FUNCTION other.mark() RETURNS INT BEGIN DELETE FROM d.marker WHERE id < 0; RETURN 1; END //
    DELIMITER ;
    CREATE VIEW other.marking AS SELECT other.mark() AS m";
const SCHEMA_CHANGES: &str = "USE d;
    ALTER TABLE times MODIFY at TIMESTAMP(6) NULL, MODIFY stamp DATETIME, MODIFY fraction DATETIME;
    ALTER TABLE times ADD added DATETIME(6) DEFAULT CURRENT_TIMESTAMP(6);
    CREATE DEFINER = mover EVENT followed ON SCHEDULE AT '2037-01-01 03:00' DO DO 1;
    ALTER TABLE keyed ADD id INT AUTO_INCREMENT UNIQUE;
    ALTER TABLE parts ADD a INT DEFAULT 7 AFTER id, ALGORITHM = COPY;
    CREATE TABLE swapped (id INT PRIMARY KEY, a INT DEFAULT 7, b INT, KEY (b));
    INSERT INTO swapped VALUES (2, 3, 4);
    ALTER TABLE parts EXCHANGE PARTITION p0 WITH TABLE swapped;
    UPDATE parts SET a = a + 1; UPDATE swapped SET b = b + 1;
    ALTER TABLE times TABLESPACE files";
/// The first transaction cannot be applied with deferred cascades, and the last one only with them.
const CASCADES: &str = "USE d; CREATE TABLE root (id INT PRIMARY KEY);
    CREATE TABLE leaf (id INT PRIMARY KEY, root INT, FOREIGN KEY (root) REFERENCES root (id) ON DELETE CASCADE);
    INSERT INTO root VALUES (1), (2), (3); INSERT INTO leaf VALUES (1, 1), (2, 2);
    ALTER TABLE leaf COMMENT 'ends the batch';
    BEGIN; DELETE FROM root WHERE id = 1; INSERT INTO leaf VALUES (1, 3); COMMIT;
    DELETE root, leaf FROM root STRAIGHT_JOIN leaf ON leaf.root = root.id WHERE root.id = 2 AND leaf.id = 2";
const ROWS: &str =
    "SET time_zone = '+00:00'; USE d; SELECT * FROM times ORDER BY id; SELECT * FROM keyed ORDER BY k;
    SELECT * FROM parts WHERE b > 0 ORDER BY b; SELECT * FROM swapped WHERE b > 0";
const EVENT_TIMES: &str =
    "SELECT event_name, UNIX_TIMESTAMP(CONVERT_TZ(IFNULL(starts, execute_at), time_zone, 'SYSTEM'))
    FROM information_schema.events WHERE event_schema = 'd' ORDER BY 1";
const STATEMENT_FORMAT: &str = "SET binlog_format = STATEMENT; USE other;";

/// A source, and a cluster that follows it.
struct Sides<'a> {
    shell: &'a Shell,
    from: u16,
    to: u16,
}

impl Sides<'_> {
    /// Runs statements on the source, and waits until the job has passed them.
    fn follow(&self, statements: &str) -> Result<()> {
        sql(self.from, statements)?;
        sql(self.from, "INSERT INTO d.marker VALUES ()")?;
        let count = "SELECT COUNT(*) FROM d.marker";
        wait_until("the job has passed the statements, or failed", || {
            Ok(sql(self.from, count)? == sql(self.to, count)? || self.error()?.is_some())
        })?;
        let error = self.error()?;
        ensure!(error.is_none(), "{statements}: {error:?}");
        Ok(())
    }

    /// Returns the error at which the job has stopped.
    fn error(&self) -> Result<Option<String>> {
        let status = sql(self.to, "SHOW REPLICA STATUS")?;
        Ok(status.split('\t').find(|field| field.contains("cannot apply")).map(str::to_owned))
    }

    /// Waits until the job stops for `reason`, and returns the arguments that make it skip the transaction.
    fn expect_stop(&self, reason: &str) -> Result<String> {
        wait_until("the job stops", || Ok(self.error()?.is_some()))?;
        let error = self.error()?.unwrap_or_default();
        expect_contains(&error, reason)?;
        Ok(error.rsplit_once("rutile migrate ").context("no advice")?.1.to_owned())
    }

    fn migrate(&self, arguments: &str) -> Result<String> {
        migrate(self.shell, self.to, arguments)
    }
}

/// `placement` is a table option that puts a table into another file.
fn follow_statements(shell: &Shell, from: u16, is_mariadb: bool, placement: &str) -> Result<()> {
    let db = Playground::start()?;
    let to = db.ports.sql;
    let sides = Sides { shell, from, to };
    create_mover(from)?;
    sql(from, SCHEMA)?;
    sql(from, &format!("CREATE TABLE d.placed (id INT PRIMARY KEY) {placement}"))?;
    sides.migrate(&start_arguments(from, "d"))?;

    sides.follow(SCHEMA_CHANGES)?;
    for query in [ROWS, EVENT_TIMES] {
        let expected = sql(from, query)?;
        let actual = sql(to, query)?;
        ensure!(expected == actual && !expected.is_empty(), "{query}:\n{expected}\n{actual}");
    }
    sides.follow(CASCADES)?;
    wait_until_equal(from, to, "SELECT * FROM d.leaf ORDER BY id")?;
    let entry = "# User@Host: a[a] @ h []  Id: 1\nSET timestamp=1;\nSELECT at FROM times ORDER BY id;\n";
    std::fs::write(shell.path("slow.log"), entry)?;
    expect_contains(&sides.migrate("replay slow.log")?, ", 0 different")?;

    sides.follow("INSERT INTO d.unkeyed VALUES (2), (3)")?;
    sides.follow("INSERT INTO d.unkeyed VALUES (1)")?;
    sql(from, "ALTER TABLE d.unkeyed ADD id INT AUTO_INCREMENT PRIMARY KEY")?;
    sides.expect_stop("run `rutile migrate recopy d.unkeyed`")?;
    sides.migrate("recopy d.unkeyed")?;
    wait_until_equal(from, to, "SELECT * FROM d.unkeyed ORDER BY k")?;

    // This hour occurred twice.
    sql(from, "CREATE TABLE d.autumn (at DATETIME); INSERT INTO d.autumn VALUES ('2021-11-07 01:30')")?;
    sql(from, "ALTER TABLE d.autumn MODIFY at TIMESTAMP NULL")?;
    sides.expect_stop("a time that occurred twice")?;
    sides.migrate("recopy d.autumn")?;

    computed_values(&sides, is_mariadb)?;
    temporary_tables(&sides, is_mariadb)?;
    writes_in_statement_format(&sides)?;

    way_back(&sides)
}

/// Changes whose values the two servers may not agree on stop the job, and the usual ones do not.
fn computed_values(sides: &Sides<'_>, is_mariadb: bool) -> Result<()> {
    sides.follow(
        "USE d; SET NAMES utf8mb4 COLLATE utf8mb4_general_ci;
         CREATE TABLE computed (id INT PRIMARY KEY, stamp TIMESTAMP NULL, amount DECIMAL(5, 1), digits CHAR(5),
           half CHAR(5), blank SET('a', ''), tripled INT AS (id * 3));
         INSERT INTO computed VALUES (1, NOW(), -1.5, '-012', '1.5', 2, DEFAULT);
         CREATE TABLE members (e ENUM('é'));
         SET @modes = @@sql_mode, sql_mode = 'ALLOW_INVALID_DATES';
         CREATE TABLE invalid (n INT, d DATE); INSERT INTO invalid VALUES (1, '2021-02-29'); SET sql_mode = @modes;
         ALTER TABLE computed MODIFY digits INT, ADD label TEXT DEFAULT (CONCAT('n', id * 2)), DROP PRIMARY KEY",
    )?;
    let query = "SELECT id, amount + 0, digits, half, blank + 0, label FROM d.computed";
    ensure!(sql(sides.from, query)? == sql(sides.to, query)?, "{}", sql(sides.to, query)?);
    let changes = if is_mariadb {
        vec![("computed", "MODIFY half INT"), ("computed", "MODIFY blank SET('', 'a')")]
    } else {
        vec![
            ("computed", "ADD j JSON DEFAULT (JSON_ARRAY(stamp))"),
            ("computed", "ADD copied INT DEFAULT (tripled)"),
            ("computed", "ADD product TEXT DEFAULT (amount * 0)"),
            ("computed", "MODIFY amount BIT(8)"),
            ("invalid", "MODIFY n BIGINT"),
            ("members", "CONVERT TO CHARACTER SET latin1"),
        ]
    };
    for (table, change) in changes {
        sql(sides.from, &format!("SET sql_mode = ''; ALTER TABLE d.{table} {change}"))?;
        sides.expect_stop(&format!("run `rutile migrate recopy d.{table}`"))?;
        sides.migrate(&format!("recopy d.{table}"))?;
    }
    wait_until_equal(sides.from, sides.to, query)
}

/// The changes of a temporary table leave the followed table of its name alone, even if the job has not read its
/// creation. Those that a procedure makes to ordinary tables have the same flag, and take effect.
fn temporary_tables(sides: &Sides<'_>, is_mariadb: bool) -> Result<()> {
    sides.follow(
        "USE d; CREATE TABLE hidden (id INT PRIMARY KEY, v INT); INSERT INTO hidden VALUES (1, 1), (2, 2);
         CREATE TABLE emptied LIKE hidden; INSERT INTO emptied VALUES (1, 1);
         DELIMITER //
         CREATE PROCEDURE other.nightly() BEGIN
           CREATE TEMPORARY TABLE other.work (id INT); INSERT INTO other.work VALUES (1);
           ALTER TABLE d.emptied ADD w INT DEFAULT 3; TRUNCATE d.emptied; INSERT INTO d.emptied (id) VALUES (2);
         END //",
    )?;
    sides
        .follow(&format!("{STATEMENT_FORMAT} CREATE TEMPORARY TABLE d.hidden (v INT); TRUNCATE d.hidden"))?;
    let status = sides.migrate("status")?;
    ensure!(!status.to_lowercase().contains("instead of running truncate"), "{status}");
    // The job forgets the temporary tables at the end of a file, as it does when it reconnects.
    let hide = format!(
        "{STATEMENT_FORMAT} CREATE TEMPORARY TABLE d.hidden (v INT, t INT); CREATE TEMPORARY TABLE d.alone (v INT);
         FLUSH BINARY LOGS; USE d; TRUNCATE alone"
    );
    let mut changes = vec![
        "TRUNCATE hidden",
        "ALTER TABLE hidden DROP v; CREATE INDEX t ON hidden (t); CREATE TABLE alike LIKE hidden;
         ALTER TABLE hidden RENAME moved; DROP TABLE moved",
    ];
    changes.extend(is_mariadb.then_some("RENAME TABLE hidden TO moved"));
    for change in changes {
        sides.follow(&format!("{hide}; {change}"))?;
        sides.migrate("start")?;
        ensure!(sql(sides.to, "SELECT * FROM d.hidden ORDER BY id")? == "1\t1\n2\t2", "{change}");
    }
    sides.follow("CALL other.nightly(); INSERT INTO d.alike (t) VALUES (5)")?;
    sides.migrate("start")?;
    let query = "SELECT * FROM d.emptied; SELECT * FROM d.alike; SHOW TABLES FROM d";
    ensure!(sql(sides.from, query)? == sql(sides.to, query)?, "{}", sql(sides.to, query)?);
    Ok(())
}

/// The former source gets the values that a schema change has computed in the cluster.
fn way_back(sides: &Sides<'_>) -> Result<()> {
    let Sides { from, to, .. } = *sides;
    sql(from, "GRANT ALL ON *.* TO mover")?;
    sides.migrate("cutover --yes")?;
    let setup = "USE d; SET NAMES utf8mb4 COLLATE utf8mb4_general_ci, collation_server = utf8mb4_general_ci";
    // The cluster's SYSTEM is not the source's either. The table `times` is the parent of another.
    sql(
        to,
        &format!(
            "{setup}; SET GLOBAL system_time_zone = 'Europe/Berlin';
             CREATE TABLE numbered (k INT NOT NULL UNIQUE, f FLOAT(9, 3), e ENUM('é'));
             INSERT INTO numbered VALUES (3, 28.143, 1), (1, 0.1, 1), (2, NULL, 1)"
        ),
    )?;
    sql(
        to,
        &format!(
            "{setup}; ALTER TABLE times MODIFY at DATETIME(6); ALTER TABLE numbered MODIFY f DOUBLE;
             ALTER TABLE numbered ADD id INT AUTO_INCREMENT PRIMARY KEY, RENAME renumbered;
             INSERT INTO renumbered (k, f) VALUES (4, 0); UPDATE renumbered SET f = -0e0 WHERE k = 4"
        ),
    )?;
    let convert = format!("{setup}; ALTER TABLE renumbered CONVERT TO CHARACTER SET latin1");
    expect_failure(sql(to, &convert), "would garble the members of column e")?;
    let tables = "SHOW TABLES FROM d";
    wait_until_equal(from, to, tables)?;
    wait_until_equal(
        from,
        to,
        "SELECT at FROM d.times ORDER BY id; SELECT k, f + 0, ATAN2(f, -1) < 0, id FROM d.renumbered ORDER BY k",
    )
}

fn writes_in_statement_format(sides: &Sides<'_>) -> Result<()> {
    // The job meets these statements only when a trigger has come and gone.
    sides.migrate("stop")?;
    let writes = [
        "REPLACE INTO sums SELECT 1, SUM(CRC32(k)) FROM d.keyed",
        "UPDATE sums JOIN d.keyed ON k = sums.id SET total = k",
        "CREATE TRIGGER passing AFTER DELETE ON log FOR EACH ROW DELETE FROM d.marker WHERE id < 0",
        "DELETE FROM log",
        "DROP TRIGGER passing",
    ];
    sql(sides.from, &format!("{STATEMENT_FORMAT} {}", writes.join(";")))?;
    // It fails, unless it returns before the job has reached the statement.
    sides.migrate("start --detach").ok();
    let mut skip =
        sides.expect_stop("DELETE FROM log: a session of the source does not have binlog_format")?;
    for (write, reason) in [
        ("UPDATE alias SET k = k + 10 WHERE k < 0", "it could write d.keyed"),
        ("INSERT INTO log SELECT m FROM marking", "it could write d.marker"),
    ] {
        sides.migrate(&skip)?;
        sql(sides.from, &format!("{STATEMENT_FORMAT} {write}"))?;
        skip = sides.expect_stop(reason)?;
    }
    sides.migrate(&skip)?;
    sides.follow("CREATE TRIGGER other.lasting AFTER DELETE ON other.log FOR EACH ROW DELETE FROM d.marker WHERE id < 0")?;
    sql(sides.from, &format!("{STATEMENT_FORMAT} DELETE FROM log"))?;
    sides.migrate(&sides.expect_stop("it could write d.marker")?).map(drop)
}

#[test]
fn statements_of_mariadb() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::in_time_zone(SOURCE_ZONE)?;
    let server = start_mariadb(&shell)?;
    shell.run("mkdir elsewhere")?;
    follow_statements(&shell, server.port, true, &format!("DATA DIRECTORY = '{}'", shell.path("elsewhere")))
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn statements_of_mysql() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::in_time_zone(SOURCE_ZONE)?;
    let server = MySql::start(&shell, "--gtid-mode=ON --enforce-gtid-consistency")?;
    sql(server.port, "CREATE TABLESPACE files")?;
    follow_statements(&shell, server.port, false, "TABLESPACE files")
}
