//! Backups, verified by restoring them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rutile_client::Client;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use super::machines::{
    BackgroundCommand, Shell, TlsCluster, expect_contains, expect_failure, load_shop, numbers, sql,
};

/// An S3 server behind a proxy that can be stopped.
struct Bucket {
    ports: [u16; 2],
    link: Option<JoinHandle<()>>,
    runtime: tokio::runtime::Runtime,
    _server: BackgroundCommand,
}

impl Bucket {
    fn start(shell: &Shell) -> Result<Bucket> {
        let ports = ports::free()?;
        let _server = shell.spawn(&format!("moto_server -p {} >s3.log 2>&1", ports[0]))?;
        shell.wait(&format!("curl -fsS -X PUT http://127.0.0.1:{}/backups", ports[0]))?;
        let mut bucket = Bucket { ports, link: None, runtime: tokio::runtime::Runtime::new()?, _server };
        bucket.connect()?;
        Ok(bucket)
    }

    fn url(&self) -> String {
        format!(
            "s3://backups/bank?endpoint=http://127.0.0.1:{}&access-key=a&secret-access-key=b",
            self.ports[1]
        )
    }

    fn connect(&mut self) -> Result<()> {
        let listener = self.runtime.block_on(TcpListener::bind(("127.0.0.1", self.ports[1])))?;
        let server = self.ports[0];
        self.link = Some(self.runtime.spawn(async move {
            let mut links = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                links.spawn(async move {
                    tokio::io::copy_bidirectional(
                        &mut client,
                        &mut TcpStream::connect(("127.0.0.1", server)).await?,
                    )
                    .await
                });
            }
        }));
        Ok(())
    }

    fn disconnect(&mut self) {
        self.link.take().inspect(|link| link.abort());
    }
}

fn dump(shell: &Shell, port: u16, databases: &str) -> Result<String> {
    shell.run(&format!("mysqldump --no-defaults -h127.0.0.1 -P{port} -uroot --skip-comments --hex-blob {databases} | sed 's/ AUTO_INCREMENT=[0-9]*//'"))
}

/// Returns the time in the summary of `rutile backup`.
fn restored_time(summary: &str) -> Result<String> {
    let time = summary.split_once(" as of ").and_then(|(_, rest)| rest.split_once(" UTC"));
    Ok(time.context("no time")?.0.to_owned())
}

#[test]
fn backup_restores_into_another_cluster() -> Result<()> {
    let shell = Shell::new()?;
    let from = Playground::start_configured("sql.gc-life-time = '1s'\nkv.gc.poll-interval = '100ms'")?;
    let to = Playground::start()?;
    let from = from.ports.sql;
    let to = to.ports.sql;
    let url = format!("file://{}", shell.path("all"));
    load_shop(from)?;
    shell.run("echo secret >key; echo wrong >other")?;
    let rutile = |command: &str, port: u16| {
        shell.run(&format!("rutile {command} {url} --server 127.0.0.1:{port} --encryption-password-file key"))
    };
    sql(
        from,
        "CREATE EVENT shop.nightly ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' DO DELETE FROM item;
         SET GLOBAL time_zone = '+01:00', sql_mode = 'STRICT_TRANS_TABLES', rutile_binlog = ON, wait_timeout = 5000;
         SET GLOBAL system_time_zone = 'Asia/Kathmandu', init_connect = 'DO ''a: b'', 1', character_set_server = latin1",
    )?;
    sql(to, "SET GLOBAL wait_timeout = 5000, net_read_timeout = 99, collation_server = 'utf8mb4_bin'")?;
    let full = restored_time(&rutile("backup", from)?)?;
    sql(
        from,
        "USE shop; DELETE FROM item WHERE id % 3 = 0; ALTER TABLE sale TRUNCATE PARTITION p1; ALTER TABLE item ADD INDEX (made); DO SLEEP(4)",
    )?;
    let summary = rutile("backup --incremental", from)?;
    ensure!(!summary.contains("warning"));
    let incremental = restored_time(&summary)?;
    let verified = shell.run(&format!("rutile backup verify {url} --encryption-password-file key"))?;
    ensure!(
        verified.contains("is good") && !verified.contains("SET GLOBAL") && !verified.contains("warning"),
        "{verified}"
    );
    expect_failure(
        shell.run(&format!("rutile backup verify {url} --encryption-password-file other")),
        "a different password",
    )?;
    expect_failure(shell.run(&format!("rutile backup verify {url}")), "is encrypted")?;

    let listed = rutile("backup list", to)?;
    for line in [
        "everything, of another cluster, encrypted",
        "database     shop  ",
        &format!("full         {full} UTC"),
        &format!("incremental  {incremental} UTC"),
    ] {
        expect_contains(&listed, line)?;
    }
    expect_failure(sql(to, &format!("BACKUP LIST '{url}'")), "is encrypted")?;

    let restored = rutile("restore", to)?;
    expect_contains(&restored, "ALTER EVENT `shop`.`nightly` ENABLE")?;
    let statements: Vec<&str> = restored.lines().filter(|line| line.starts_with("SET GLOBAL")).collect();
    ensure!(!restored.contains("wait_timeout"), "{restored}");
    let settings = "SELECT @@time_zone, @@system_time_zone, @@sql_mode, @@rutile_binlog, @@init_connect,
        @@character_set_server, @@collation_server, @@net_read_timeout";
    ensure!(sql(to, "SELECT @@time_zone")? == "SYSTEM");
    sql(to, &statements.concat())?;
    ensure!(sql(to, settings)? == sql(from, settings)?, "{restored}");
    let status = "SELECT status FROM information_schema.events WHERE event_schema = 'shop'";
    ensure!(sql(to, &format!("{status}; DROP DATABASE shop"))? == "DISABLED");
    let again = rutile("restore --database shop --keep-events-enabled", to)?;
    ensure!(!again.contains("SET GLOBAL") && sql(to, status)? == "ENABLED", "{again}");
    ensure!(dump(&shell, from, "shop")? == dump(&shell, to, "shop")?);
    expect_contains(&sql(to, "SHOW GRANTS FOR clerk")?, "`shop`")?;
    sql(to, "USE shop; INSERT INTO item (name) VALUES ('new'); INSERT INTO sale (item) VALUES (1), (2)")?;
    expect_failure(rutile("restore", to), "already exists")?;
    expect_failure(rutile("backup", to), "another cluster")?;
    expect_failure(rutile("restore --database none", to), "Unknown database")?;

    let printed =
        rutile(&format!("restore 2>&1 --database shop --as shop2 --as-of '{incremental} UTC'"), to)?;
    ensure!(restored_time(&printed)? == incremental && !printed.contains("Truncated"), "{printed}");
    expect_contains(&rutile("restore --table shop.note --as shop2.note_before", to)?, "is not restored")?;
    ensure!(
        sql(to, "DROP DATABASE shop; SELECT COUNT(*) FROM shop2.cheap")?
            == sql(from, "SELECT COUNT(*) FROM shop.cheap")?
    );
    ensure!(sql(to, "USE shop2; DELETE FROM item; SELECT COUNT(*) FROM note")? == "0");

    // A backup of one database has the settings too.
    let part = format!("file://{}", shell.path("part"));
    sql(
        from,
        &format!(
            "SET GLOBAL wait_timeout = 6000; CREATE DATABASE small;
             BACKUP DATABASE small TO '{part}'"
        ),
    )?;
    let restored = sql(to, &format!("RESTORE DATABASE small FROM '{part}'"))?;
    expect_contains(&restored, "SET GLOBAL wait_timeout = 6000")?;

    // Overwrite all data of the full backup. Its layout varies, and a restore does not read superseded
    // blocks.
    shell.run("shred --exact --iterations=1 $(ls -d all/data/* | sed -n 1p)/*")?;
    expect_failure(rutile("restore", to), "is corrupt")?;
    expect_failure(sql(to, "USE shop"), "1049")?;
    shell.run("rm all/segments/*-full")?;
    expect_contains(&rutile("backup list", to)?, "No time can be restored")?;
    expect_failure(rutile("restore", to), "is missing")
}

/// Log segments list only what has changed, and copy a span in full when it comes into use.
#[test]
fn continuous_backup_follows_schema_changes() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let run = |statements: &str| sql(db.ports.sql, statements);
    let url = format!("file://{}", shell.path("log"));
    run("CREATE DATABASE d; CREATE DATABASE outside; USE d; CREATE TABLE untouched (v INT);
         CREATE TABLE truncated (v INT); CREATE TABLE indexed (v INT); CREATE TABLE outside.moved (v INT);
         INSERT INTO untouched VALUES (1); INSERT INTO truncated VALUES (2); INSERT INTO indexed VALUES (3);
         INSERT INTO outside.moved VALUES (4)")?;
    run(&format!("BACKUP DATABASE d TO '{url}' CONTINUOUS"))?;
    let steps = [
        (
            "CREATE TABLE created (v INT); INSERT INTO created VALUES (5); TRUNCATE truncated;
             INSERT INTO truncated VALUES (6); INSERT INTO indexed VALUES (7); ALTER TABLE indexed ADD KEY (v);
             RENAME TABLE outside.moved TO moved",
            "1,3,4,5,6,7",
        ),
        ("UPDATE moved SET v = 8; UPDATE indexed SET v = 9 WHERE v = 3; DELETE FROM created", "1,6,7,8,9"),
    ];
    let mut points = Vec::new();
    for (changes, expected) in steps {
        run(&format!("USE d; {changes}; DO SLEEP(0.1)"))?;
        let time = run("SELECT NOW(3)")?;
        let passed = format!("SHOW BACKUPS WHERE State = 'continuous' AND Until_UTC > '{time}'");
        wait_until("the log has caught up", || Ok(!run(&passed)?.is_empty()))?;
        points.push((format!("AS OF TIMESTAMP '{time}'"), expected));
    }
    run(&format!("BACKUP STOP '{url}'; INSERT INTO d.created VALUES (10)"))?;
    shell.run(&format!(
        "rutile backup --incremental --database d {url} --server 127.0.0.1:{}",
        db.ports.sql
    ))?;
    points.push((String::new(), "1,6,7,8,9,10"));
    // The listed times are exact: both ends of the log can be restored.
    let listed = run(&format!("BACKUP LIST '{url}'"))?;
    let rows: Vec<Vec<&str>> = listed.lines().map(|line| line.split('\t').collect()).collect();
    let kinds: Vec<&str> = rows.iter().map(|row| row[0]).collect();
    ensure!(kinds == ["location", "database", "full", "log", "incremental"], "{listed}");
    ensure!(rows[1][1] == "d" && rows[1][5] == "5 tables", "{listed}");
    points.push((format!("AS OF TIMESTAMP '{}'", rows[3][3]), "1,6,7,8,9"));
    let first = format!("RESTORE DATABASE d AS first FROM '{url}' AS OF TIMESTAMP '{}'", rows[3][2]);
    expect_failure(run(&format!("{first} - INTERVAL 1000 MICROSECOND")), "does not include")?;
    ensure!(run(&format!("{first}; TABLE first.truncated"))?.ends_with("\n2"));
    for (number, (as_of, expected)) in points.iter().enumerate() {
        run(&format!("RESTORE DATABASE d AS copy{number} FROM '{url}' {as_of}"))?;
        let values = run(&format!(
            "USE copy{number}; ADMIN CHECK TABLE indexed; SELECT GROUP_CONCAT(v ORDER BY v) FROM (
             SELECT v FROM untouched UNION ALL SELECT v FROM truncated UNION ALL SELECT v FROM indexed
             UNION ALL SELECT v FROM moved UNION ALL SELECT v FROM created) AS all_values"
        ))?;
        ensure!(values == *expected, "point {number}: {values}");
    }
    Ok(())
}

/// Two tasks go through a crash. The schedule deletes what has expired, and the log loses its history in an
/// outage.
#[test]
fn scheduled_and_continuous_backups_look_after_themselves() -> Result<()> {
    let shell = Shell::new()?;
    let mut bucket = Bucket::start(&shell)?;
    let mut db = Playground::start_configured(&format!(
        "sql.gc-life-time = '1s'\nsql.backup-allowlist = ['s3://backups/bank?endpoint=http://127.0.0.1:{}']",
        bucket.ports[1]
    ))?;
    let ports = db.ports;
    let log = bucket.url();
    let local = format!("file://{}", shell.path("local"));
    let run = |statements: &str| sql(ports.sql, &format!("SET time_zone = '+00:00'; {statements}"));
    let wait_for = |condition: &str| {
        wait_until(condition, || Ok(!run(&format!("SHOW BACKUPS WHERE {condition}"))?.is_empty()))
    };
    let restored = |name: &str, url: &str, as_of: &str| {
        run(&format!("RESTORE DATABASE d AS {name} FROM '{url}' {as_of}"))?;
        run(&format!("SELECT SUM(v) FROM {name}.t"))
    };
    run("CREATE DATABASE d; CREATE TABLE d.t (v INT); INSERT INTO d.t VALUES (1)")?;
    for statement in ["BACKUP DATABASE d TO", "EXPORT DATABASE d TO", "RESTORE DATABASE d FROM"] {
        expect_failure(
            run(&format!("{statement} '{}'", log.replace("/bank", "/bank2"))),
            "backup-allowlist",
        )?;
    }
    run(&format!("BACKUP DATABASE d TO '{log}' CONTINUOUS FULL EVERY 1 SECOND"))?;
    let summary = shell.run(&format!(
        "rutile backup {local} --database d --incremental --every 1s --retention 2s --server 127.0.0.1:{} 2>&1",
        ports.sql
    ))?;
    expect_contains(&summary, "Backed up 1 table as of")?;
    expect_contains(&summary, "The backup continues in the cluster")?;
    let first = shell.run("ls local/segments | sort | sed -n 1p")?;
    shell.run(
        "mkdir local/data/1 local/data/2; touch local/data/1/0123456789abcdef local/data/2/foreign
         touch local/segments/1-0-full.foreign",
    )?;

    bucket.disconnect();
    db.kill()?;
    db.spawn()?;
    run("INSERT INTO d.t VALUES (2); DO SLEEP(0.1)")?;
    let during_outage = run("SELECT NOW(3)")?;
    let client = bucket.runtime.block_on(Client::connect(&[format!("127.0.0.1:{}", ports.pd)]))?;
    let lost = bucket.runtime.block_on(client.timestamp())?;
    for hold in ["rutile-log-s3://backups/bank", "rutile-pending-s3://backups/bank#scheduled"] {
        bucket.runtime.block_on(client.release_safe_point(hold))?;
    }
    wait_for("Last_error LIKE '%cannot be used%'")?;
    wait_until("GC has passed the log", || Ok(bucket.runtime.block_on(client.pd().gc_safe_point())? > lost))?;
    bucket.connect()?;

    wait_for(&format!("Schedule LIKE 'INCREMENTAL%' AND Begun_UTC > '{during_outage}'"))?;
    shell.run(&format!(
        "test ! -e local/segments/{} && test ! -e local/data/1 && ls local/data/2/foreign local/segments/*.foreign",
        first.trim()
    ))?;
    ensure!(restored("scheduled", &local, "")? == "3");
    expect_failure(
        restored("expired", &local, &format!("AS OF TIMESTAMP '{during_outage}'")),
        "does not include",
    )?;
    run(&format!("BACKUP STOP '{local}'"))?;

    wait_for("Gap IS NOT NULL")?;
    run("INSERT INTO d.t VALUES (4); DO SLEEP(0.1)")?;
    let after_outage = run("SELECT NOW(3)")?;
    wait_for(&format!("State = 'continuous' AND Until_UTC > '{after_outage}'"))?;
    let single = run(&format!("BACKUP DATABASE d TO '{log}' RETENTION = 1 SECOND; SHOW WARNINGS"))?;
    expect_contains(&single, "RETENTION is ignored")?;
    ensure!(restored("caught_up", &log, &format!("AS OF TIMESTAMP '{after_outage}'"))? == "7");
    expect_contains(
        &run(&format!("RESTORE DATABASE d AS in_gap FROM '{log}' AS OF TIMESTAMP '{during_outage}'"))?,
        "No log backup covers",
    )
}

/// A prepared transaction neither delays a backup nor is part of it. Its commit belongs to the next one,
/// although it started before the first.
#[test]
fn backup_includes_an_xa_transaction_once_it_has_committed() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    let url = format!("file://{}", shell.path("xa"));
    let rutile =
        |command: &str| shell.run(&format!("rutile {command} --database x {url} --server 127.0.0.1:{port}"));
    sql(
        port,
        "CREATE DATABASE x; USE x; CREATE TABLE t (id INT PRIMARY KEY, v TEXT, KEY (v(5)));
        INSERT INTO t VALUES (1, 'a'), (2, 'b'); XA START 'x'; DELETE FROM t WHERE id = 1;
        INSERT INTO t VALUES (3, REPEAT('c', 1000)); XA END 'x'; XA PREPARE 'x'",
    )?;
    let restored = |name: &str| {
        rutile(&format!("restore --as {name}"))?;
        sql(port, &format!("SELECT SUM(id), SUM(LENGTH(v)) FROM {name}.t FOR UPDATE NOWAIT"))
    };
    rutile("backup")?;
    ensure!(restored("prepared")? == "3\t2");
    sql(port, "XA COMMIT 'x'")?;
    rutile("backup --incremental")?;
    ensure!(restored("committed")? == "5\t1001");
    Ok(())
}

#[test]
fn dump_keeps_the_strings_of_a_view_in_another_character_set() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    let port = db.ports.sql;
    let query = "SELECT HEX(a) FROM d.v";
    sql(port, "CREATE DATABASE d; SET NAMES latin1; CREATE VIEW d.v AS SELECT 'é' AS a")?;
    let before = sql(port, query)?;
    let options = format!("--no-defaults -h127.0.0.1 -P{port} -uroot");
    shell.run(&format!("mysqldump {options} --databases d > d.sql && mysql {options} < d.sql"))?;
    ensure!(sql(port, query)? == before);
    Ok(())
}

/// Such a backup would have no accounts, although it seems to.
#[test]
fn backup_of_system_tables_is_refused() -> Result<()> {
    let shell = Shell::new()?;
    let db = Playground::start()?;
    for objects in ["DATABASE mysql", "TABLE mysql.user", "DATABASE sys"] {
        let backup = format!("BACKUP {objects} TO 'file://{}'", shell.path("system"));
        expect_failure(sql(db.ports.sql, &backup), "BACKUP DATABASE *")?;
    }
    Ok(())
}

#[test]
fn interrupted_backup_and_restore_resume() -> Result<()> {
    let shell = Shell::new()?;
    let mut db = Playground::start()?;
    let port = db.ports.sql;
    let url = format!("file://{}", shell.path("big"));
    sql(
        port,
        &format!(
            "CREATE DATABASE big; CREATE TABLE big.t (id INT PRIMARY KEY) SELECT id, RANDOM_BYTES(600) AS b FROM {}",
            numbers(20_000)
        ),
    )?;
    for (kind, more) in [("backup", ""), ("restore", "--as copy")] {
        let line = format!("rutile {kind} {url} --database big {more} --server 127.0.0.1:{port}");
        let _slow = shell.spawn(&format!("{line} --rate-limit 1 --jobs 1 2>/dev/null"))?;
        wait_until("half is done", || {
            Ok(!sql(port, &format!("SHOW {kind}s WHERE State = 'running' AND Percent > 50"))?.is_empty())
        })?;
        db.kill()?;
        db.spawn()?;
        if kind == "restore" {
            // Corrupt a file that is already restored, to prove that it is not read again.
            shell.run(
                "dd if=/dev/zero of=$(ls -tr big/data/*/* | sed -n 1p) bs=1k seek=100 count=1 conv=notrunc",
            )?;
        }
        // The rate per job keeps the blocks at 1 MB. A larger one could take the restore past half before its
        // first checkpoint.
        let resumed = shell.run(&format!("{line} --rate-limit 4 --jobs 4"))?;
        ensure!(resumed.contains("interrupted backup") == (kind == "backup"));
    }
    ensure!(sql(port, "SELECT COUNT(*) FROM big.t NATURAL JOIN copy.t c")? == "20000");
    Ok(())
}

#[test]
fn local_locations_are_confined_to_the_backup_directory() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    let port = cluster.sql[0].port;
    sql(port, "CREATE DATABASE shop; CREATE TABLE shop.item (id INT PRIMARY KEY) SELECT 1 AS id")?;
    let back_up = |path: &str| sql(port, &format!("BACKUP DATABASE shop TO 'file://{}'", shell.path(path)));
    let restore =
        |path: &str| sql(port, &format!("RESTORE DATABASE shop AS copy FROM 'file://{}'", shell.path(path)));
    back_up("backups/good")?;
    shell.run(
        "cp -r backups/good outside; cp -r outside untouched; ln -s ../outside backups/link
         ln -s ../missing backups/broken; ln -s good backups/alias
         cp -r outside backups/inner; rm -r backups/inner/data; ln -s ../../outside/data backups/inner/data",
    )?;
    for path in [
        "outside",
        "backups2",
        "backups/../outside",
        "backups/%2e%2e/outside",
        "backups/link",
        "backups/broken/new",
        "backups/inner",
    ] {
        expect_failure(restore(path), "outside the SQL server's backup-dir").context(path)?;
        expect_failure(back_up(path), "outside the SQL server's backup-dir").context(path)?;
    }
    for path in ["backups2", "backups/%2e%2e/outside/new", "backups/link/new", "backups/broken/new"] {
        let exported = sql(port, &format!("EXPORT DATABASE shop TO 'file://{}'", shell.path(path)));
        expect_failure(exported, "outside the SQL server's backup-dir").context(path)?;
    }
    expect_failure(back_up("backups/..%2Foutside"), "8124")?;
    shell.run("diff -r outside untouched; test ! -e missing; test ! -e backups2")?;
    restore("backups/alias")?;
    expect_contains(&shell.run("rutile backup verify file://$PWD/outside")?, "is good")
}

/// Summarizes the whole database in one snapshot.
const SUMS: &str =
    "SELECT SUM(balance), SUM(balance * id) FROM account; SELECT COUNT(*), SUM(amount) FROM transfer";

#[test]
fn point_in_time_restore_is_consistent_under_faults() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut cluster = TlsCluster::start(3)?;
    let port = cluster.sql[0].port;
    let mut bucket = Bucket::start(&cluster.shell)?;
    let ended = AtomicBool::new(false);
    let bank = |statements: &str| sql(port, &format!("USE bank; SET time_zone = '+00:00'; {statements}"));
    sql(port, "CREATE DATABASE bank")?;
    bank(&format!(
        "CREATE TABLE account (id INT PRIMARY KEY) SELECT id, 100 AS balance, RANDOM_BYTES(300) AS photo FROM {}",
        numbers(10_000)
    ))?;
    bank(
        "CREATE TABLE transfer (id SERIAL PRIMARY KEY, amount INT); CREATE TABLE imported (id INT PRIMARY KEY)",
    )?;
    let mut restore_points = Vec::new();
    let url = bucket.url();
    std::thread::scope(|threads| {
        threads.spawn(|| while !ended.load(Ordering::Relaxed) {
            let [from, to, amount] = [(); 3].map(|()| rand::random_range(1..=10_000));
            let add = |id, amount: i32| format!("UPDATE account SET balance = balance + {amount} WHERE id = {id}");
            let note = format!("INSERT INTO transfer (amount) VALUES ({amount}); DELETE FROM transfer WHERE id % 50 = {to} % 50");
            bank(&format!("BEGIN; {}; {}; {note}; COMMIT", add(from, -amount), add(to, amount))).ok();
        });
        let mut scenario = || {
            let first = threads.spawn(|| {
                bank(&format!("BACKUP DATABASE bank TO '{url}' CONTINUOUS RATE_LIMIT = 1 MB/SECOND"))
            });
            wait_until("the backup is running", || Ok(!bank("SHOW BACKUPS WHERE Percent > 0")?.is_empty()))?;
            bucket.disconnect();
            cluster.kv.iter_mut().try_for_each(|store| store.restart())?;
            bucket.connect()?;
            first.join().ok().context("no backup")??;
            for step in 0..8 {
                match step {
                    0 => drop(cluster.shell.run(&format!("seq 20000 >bank.imported.csv; rutile import --server 127.0.0.1:{port} bank.imported.csv"))?),
                    1 => drop(bank("ALTER TABLE account ADD INDEX (balance)")?),
                    2 => bucket.disconnect(),
                    3 => drop(bank("TRUNCATE transfer")?),
                    4 => {
                        cluster.kv[1].restart()?;
                        cluster.sql[1..].iter_mut().try_for_each(|server| server.restart())?;
                        wait_until("the error is reported", || Ok(bank("SHOW BACKUPS")?.contains("cannot be used")))?;
                        bucket.connect()?;
                    }
                    // Wait long enough for consecutive segments to share a change feed.
                    _ => std::thread::sleep(Duration::from_secs(5)),
                }
                // Space the restore points randomly over the transfers.
                std::thread::sleep(Duration::from_millis(rand::random_range(1000..2000)));
                restore_points.push(restore_point(&bank)?);
            }
            anyhow::Ok(())
        };
        let result = scenario();
        ended.store(true, Ordering::Relaxed);
        result
    })?;
    let last = &restore_points[restore_points.len() - 1].0;
    wait_until("the log has caught up", || {
        Ok(!bank(&format!("SHOW BACKUPS WHERE State = 'continuous' AND Until_UTC > '{last}'"))?.is_empty())
    })?;
    for (step, (time, sums)) in restore_points.iter().enumerate() {
        bank(&format!("RESTORE DATABASE bank AS then{step} FROM '{url}' AS OF TIMESTAMP '{time}'"))?;
        let restored_sums = bank(&format!("USE then{step}; ADMIN CHECK TABLE account, transfer; {SUMS}"))?;
        ensure!(
            restored_sums == *sums && restored_sums.starts_with("1000000\t"),
            "step {step}, {time}: {restored_sums} and not {sums}"
        );
        ensure!(bank(&format!("SELECT COUNT(*) FROM then{step}.imported"))? == "20000");
        ensure!(bank(&format!("SHOW INDEX FROM then{step}.account"))?.contains("balance") == (step >= 1));
    }
    expect_failure(
        bank(&format!("RESTORE DATABASE bank AS later FROM '{url}' AS OF TIMESTAMP NOW() + INTERVAL 1 HOUR")),
        "does not include",
    )?;
    expect_contains(
        &cluster.shell.run(&format!("rutile backup stop '{url}' --server 127.0.0.1:{port}"))?,
        "was stopped",
    )?;
    expect_contains(&cluster.shell.run(&format!("rutile backup verify '{url}'"))?, "is good")
}

/// Returns a recent millisecond in which nothing was committed, and the sums that the cluster reports as of
/// then.
fn restore_point(bank: &impl Fn(&str) -> Result<String>) -> Result<(String, String)> {
    loop {
        let time = bank("SELECT NOW(3) - INTERVAL 0.5 SECOND")?;
        let sums = |ms| {
            bank(&format!(
                "START TRANSACTION READ ONLY AS OF TIMESTAMP '{time}' + INTERVAL {ms}000 MICROSECOND; {SUMS}"
            ))
        };
        let before = sums(0)?;
        if before == sums(1)? {
            return Ok((time, before));
        }
    }
}
