//! `rutile migrate` on three nodes, from MySQL over TLS and under writes, with kills during the copy, a recopy
//! and a repair.

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::wait_until;
use serde_json::Value;

use super::machines::{MySql, Shell, expect_contains, sql};
use super::migrate::{PASSWORD, create_mover, migrate};
use super::migrate_repair::{damage, expect_equal};

const TABLES: [&str; 5] = ["parent", "child", "detail", "item", "log"];
const SCHEMA: &str = "CREATE DATABASE d; USE d; SET cte_max_recursion_depth = 3000;
    CREATE TABLE parent (id INT PRIMARY KEY, code INT UNIQUE, v INT, KEY (v));
    CREATE TABLE child (id INT PRIMARY KEY, parent INT, v INT,
      FOREIGN KEY (parent) REFERENCES parent (id) ON DELETE CASCADE ON UPDATE CASCADE);
    CREATE TABLE detail (child INT, n INT, PRIMARY KEY (child, n),
      FOREIGN KEY (child) REFERENCES child (id) ON DELETE CASCADE ON UPDATE CASCADE);
    CREATE TABLE item (id INT PRIMARY KEY, name VARCHAR(20) UNIQUE, v INT, KEY (v, name));
    CREATE TABLE log (id INT, v INT, KEY (v));
    INSERT INTO parent WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
      SELECT i, i, 0 FROM n;
    INSERT INTO child SELECT id, id, 0 FROM parent;
    INSERT INTO detail SELECT id, 0 FROM parent WHERE id % 5 = 0;
    INSERT INTO item SELECT id, CONCAT('item ', id), 0 FROM parent;
    INSERT INTO log SELECT id, 0 FROM parent WHERE id % 30 = 0";
/// Writes until `writer.done` has a row. Unique values and rows move between the ranges of the copy. The IDs
/// up to 20 are left for the test to damage.
const WRITER: &str = "CREATE DATABASE writer; CREATE TABLE writer.done (id INT);
DELIMITER //
    CREATE PROCEDURE writer.run() BEGIN
      DECLARE a, b, turn INT DEFAULT 0;
      DECLARE CONTINUE HANDLER FOR 1062, 1452, 1761 BEGIN END;
      WHILE NOT EXISTS (SELECT * FROM writer.done) DO
        SET turn = turn + 1, a = 21 + turn * 997 % 2980, b = 21 + turn * 1409 % 2980, @code = NULL, @name = NULL;
        START TRANSACTION;
        CASE turn % 4
          WHEN 0 THEN
            SET @code = (SELECT code FROM d.parent WHERE id = a);
            UPDATE d.parent SET code = NULL WHERE id = a;
            UPDATE d.parent SET code = @code, v = turn WHERE id = b;
          WHEN 1 THEN
            DELETE FROM d.parent WHERE id = a;
            UPDATE d.parent SET id = a WHERE id = b;
          WHEN 2 THEN
            DELETE FROM d.child WHERE id = a;
            UPDATE d.child SET id = a, v = turn WHERE id = b;
            INSERT INTO d.detail VALUES (a, turn);
          ELSE
            SET @name = (SELECT name FROM d.item WHERE id = a);
            DELETE FROM d.item WHERE id = a;
            UPDATE d.item SET name = @name, v = turn WHERE id = b;
            INSERT INTO d.item VALUES (a, CONCAT('new ', turn), turn);
            DELETE FROM d.log WHERE id = b;
            INSERT INTO d.log VALUES (a, turn);
        END CASE;
        COMMIT;
        DO SLEEP(0.05);
      END WHILE;
    END //";
/// At this limit, a copy would take half a minute, so a kill lands in it even on a slow machine.
const SLOW: &str = "--rate-limit 300";

/// The nodes, and the shell that runs the commands.
struct Nodes<'a> {
    cluster: &'a Cluster,
    shell: &'a Shell,
    /// The SQL port of each node.
    ports: Vec<u16>,
}

impl Nodes<'_> {
    /// Waits until the job's status meets a condition, and returns the number of copied rows. Fails as soon as
    /// the job has.
    fn wait_for(&self, port: u16, what: &str, condition: impl Fn(bool, u64) -> bool) -> Result<u64> {
        let mut status = Value::Null;
        let rows = |status: &Value| status["report"]["copied_rows"].as_u64().unwrap_or_default();
        let is_running = |status: &Value| status["state"]["Running"].is_object();
        let waited = wait_until(what, || {
            status = serde_json::from_str(&migrate(self.shell, port, "status --json")?)?;
            Ok(!is_running(&status) || condition(status["is_copied"] == true, rows(&status)))
        });
        waited.with_context(|| status.to_string())?;
        ensure!(is_running(&status), "{what}: {status}");
        Ok(rows(&status))
    }

    /// Kills and restarts the node of a job that copies slowly, once it has finished some ranges. Waits until
    /// the copy goes on by itself, and then lets it end without a limit.
    fn kill_during_copy(&self) -> Result<()> {
        // Before a recopy has begun, the count is that of the whole copy.
        let is_under_way = |is_copied: bool, rows: u64| !is_copied && (700..8000).contains(&rows);
        self.wait_for(self.ports[0], "some ranges are copied", is_under_way)?;
        let job = sql(self.ports[0], "SHOW JOBS LIKE 'replication'")?;
        let runs_job = |node: &ServerProcess| {
            node.flag("--status-port").is_some_and(|port| job.contains(&format!(":{port}\t")))
        };
        let victim = self.cluster.nodes.iter().position(runs_job).context(job.clone())?;
        self.cluster.nodes[victim].kill();
        self.cluster.nodes[victim].spawn()?;

        let port = self.ports[(victim + 1) % self.ports.len()];
        let copied = self.wait_for(port, "the status can be read", |_, _| true)?;
        self.wait_for(port, "the copy goes on", |is_copied, rows| is_copied || rows > copied)?;
        self.wait_until_all_serve()?;
        migrate(self.shell, port, "start --rate-limit 0").map(drop)
    }

    fn wait_until_all_serve(&self) -> Result<()> {
        self.ports
            .iter()
            .try_for_each(|port| wait_until("the node serves", || sql(*port, "DO 1").map(|_| true)))
    }

    /// Kills a repair of several tables when it has replaced the rows of the first, and runs it again.
    fn kill_during_repair(&self) -> Result<()> {
        let Nodes { shell, ports, .. } = self;
        damage(
            shell,
            ports[0],
            "DELETE FROM parent WHERE id = 1; UPDATE parent SET code = 1 WHERE id = 2; UPDATE child SET v = -1 WHERE id < 9;
             DELETE FROM detail WHERE child = 5; INSERT INTO item VALUES (0, 'extra', 0)",
        )?;
        migrate(shell, ports[0], "start")?;
        std::fs::write(shell.path("repair.log"), "")?;
        let mut repair = shell.spawn(&format!(
            "env RUTILE_SOURCE_PASSWORD={PASSWORD} rutile migrate repair --server 127.0.0.1:{} >repair.log 2>&1",
            ports[1]
        ))?;
        let log = || std::fs::read_to_string(shell.path("repair.log"));
        wait_until("a table is repaired", || {
            Ok(repair.0.try_wait()?.is_some() || log()?.contains("repaired d."))
        })?;
        drop(repair);
        expect_contains(&log()?, "repaired d.")?;
        migrate(shell, ports[2], "start")?;
        expect_contains(&migrate(shell, ports[2], "repair")?, "no differences")
    }
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn copy_recopy_and_repair_survive_kills_on_three_nodes() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    let shell = Shell::new()?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    shell.run("rutile cert ca; rutile cert node tls 127.0.0.1")?;
    let options =
        "--gtid-mode=ON --enforce-gtid-consistency --ssl-cert=$PWD/tls/tls.crt --ssl-key=$PWD/tls/tls.key";
    let source = MySql::start(&shell, options)?;
    let from = source.port;
    create_mover(from)?;
    sql(from, &format!("ALTER USER mover REQUIRE SSL; {SCHEMA}; {WRITER}"))?;
    let ports = cluster.sql_addresses().iter().map(|address| address.port()).collect();
    let nodes = Nodes { cluster: &cluster, shell: &shell, ports };
    let to = nodes.ports[0];
    nodes.wait_until_all_serve()?;
    wait_until("the cluster tolerates a failure", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        Ok(!has_learners && cluster.regions()?.iter().all(|region| region.stores.len() == 3))
    })?;
    let mut writer =
        shell.spawn(&format!("mysql --no-defaults -h127.0.0.1 -P{from} -uroot -e 'CALL writer.run()'"))?;

    let source_options = format!("--source mysql://mover@127.0.0.1:{from}/d --source-ca tls/ca.crt");
    migrate(&shell, to, &format!("start {source_options} --jobs 2 --range-rows 250 {SLOW} --detach"))?;
    nodes.kill_during_copy().context("the copy")?;
    // A recopy or a repair would hide what the step before it has done wrong.
    migrate(&shell, to, "verify")?;
    migrate(&shell, to, &format!("start {SLOW} --detach"))?;
    migrate(&shell, to, "recopy d.parent d.item --detach")?;
    nodes.kill_during_copy().context("the recopy")?;
    migrate(&shell, to, "verify")?;
    nodes.kill_during_repair()?;

    ensure!(writer.0.try_wait()?.is_none(), "the writer has ended early");
    sql(from, "INSERT INTO writer.done VALUES (1)")?;
    ensure!(writer.0.wait()?.success());
    wait_until("the tables are equal", || expect_equal(from, to, &TABLES).map(|()| true))?;
    TABLES.iter().try_for_each(|table| sql(to, &format!("ADMIN CHECK TABLE d.{table}")).map(drop))
}
