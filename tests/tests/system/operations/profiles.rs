//! CPU and heap profiles: their contents, who may take them, and their safety under load.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::tools::env_number;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, TlsCluster, expect_contains, numbers, source, sql};

const CPU: &str = "/debug/pprof/profile?seconds=1";
const HEAP: &str = "/debug/pprof/heap";
/// ER_QUERY_INTERRUPTED.
const INTERRUPTED: u16 = 1317;

/// Saves a response in the file `body`, and returns its status.
fn fetch(shell: &Shell, options: &str, url: &str) -> Result<String> {
    shell.run(&format!("curl -sS -m 120 -o body -w '%{{http_code}}' {options} '{url}'"))
}

fn status_url(db: &Playground, path: &str) -> String {
    format!("http://127.0.0.1:{}{path}", db.ports.status)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "go", ignore = "needs Go")]
async fn pprof_finds_a_hot_function_and_a_large_allocation() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let db = Playground::start()?;
    let shell = Shell::new()?;
    // The first line of the table is the function with the highest use. Its first column is that use.
    let top = |path: &str, options: &str| -> Result<String> {
        let url = format!("http://root:@127.0.0.1:{}{path}", db.ports.status);
        let printed = shell.run(&format!("PPROF_TMPDIR=$PWD go tool pprof -top {options} '{url}'"))?;
        let mut table = printed.lines().skip_while(|line| !line.contains("flat%"));
        Ok(table.nth(1).with_context(|| printed.clone())?.trim().to_owned())
    };

    let mut holder = db.connect("mysql").await?;
    let variables: Vec<_> = (0..8).map(|number| format!("SET @v{number} = REPEAT('x', 50000000)")).collect();
    holder.query_drop(variables.join(";")).await?;
    let largest = top(HEAP, "-unit MB -focus rutile_engine")?;
    let megabytes: f64 = largest.split_once("MB").context("no size")?.0.parse()?;
    ensure!((200.0..500.0).contains(&megabytes), "{largest}");

    let port = db.ports.sql;
    let hash = "DO BENCHMARK(1000000000, SHA2(REPEAT('xxxxxxxxxxxxxxxx', 10000 + RAND()), 512))";
    let _load = shell.spawn(&format!("mysql --no-defaults -h 127.0.0.1 -P {port} -u root -e \"{hash}\""))?;
    wait_until("hashing is the top function", || expect_contains(&top(CPU, "")?, "sha512").map(|()| true))
}

#[test]
fn only_accounts_of_administrators_get_profiles() -> Result<()> {
    let db = Playground::start()?;
    let shell = Shell::new()?;
    sql(
        db.ports.sql,
        "CREATE USER admin IDENTIFIED BY 'a:b', watcher IDENTIFIED BY 'w';
         CREATE USER locked IDENTIFIED BY 'l' ACCOUNT LOCK;
         GRANT PROCESS, SUPER ON *.* TO admin, locked; GRANT PROCESS ON *.* TO watcher",
    )?;
    let login = status_url(&db, "/login");
    fetch(&shell, "-c admin.jar -d user=admin -d password=a:b", &login)?;
    fetch(&shell, "-c watcher.jar -d user=watcher -d password=w", &login)?;
    let expect = |options: &str, path: &str, expected: &str| {
        let status = fetch(&shell, options, &status_url(&db, path))?;
        ensure!(status == expected, "{status} for {options} {path}");
        Ok(())
    };
    expect("-b watcher.jar -d kind=heap", "/profiles", "403")?;
    expect("-b admin.jar -d kind=heap", "/profiles", "303")?;
    expect("-b watcher.jar", "/profiles", "403")?;
    for path in [CPU, HEAP, "/profiles/download"] {
        for (options, expected) in [
            ("", "401"),
            ("-u admin:wrong", "401"),
            ("-u locked:l", "401"),
            ("-u root: -H 'Host: rebound.example' -H 'Accept-Encoding: gzip, deflate'", "401"),
            ("-u watcher:w", "403"),
            ("-b watcher.jar", "403"),
            ("-u admin:a:b", "200"),
            ("-b admin.jar", "200"),
        ] {
            expect(options, path, expected)?;
        }
        shell.run("gzip --test < body")?;
    }
    expect("-u root: -H 'Sec-Fetch-Site: cross-site'", CPU, "403")?;
    for seconds in ["0", "121", "many"] {
        expect("-u root:", &format!("/debug/pprof/profile?seconds={seconds}"), "400")?;
    }
    Ok(())
}

#[test]
fn only_certificates_of_administrators_get_profiles_of_each_role() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    shell.run("rutile cert ca other; rutile cert admin foreign --ca other")?;
    let [_, store, console] = cluster.other_ports[0];
    for port in [cluster.pd[0].port, store, console] {
        for (holder, path, is_admitted) in [
            ("", HEAP, false),
            ("client", HEAP, false),
            ("client", CPU, false),
            ("foreign", HEAP, false),
            ("admin", CPU, true),
            ("node", HEAP, true),
        ] {
            let mut options = "--cacert authority/ca.crt".to_owned();
            if !holder.is_empty() {
                options += &format!(" --cert {holder}/tls.crt --key {holder}/tls.key");
            }
            let status = fetch(shell, &options, &format!("https://127.0.0.1:{port}{path}"));
            let is_served = status.as_ref().is_ok_and(|status| status == "200");
            ensure!(is_served == is_admitted, "'{holder}' at {port}{path}: {status:?}");
        }
    }
    Ok(())
}

#[test]
fn console_draws_a_flame_graph() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let db = Playground::start()?;
    let script = source("tests/clients/python/console.py");
    let line = format!("python -B {} profiles {} {}", script.display(), db.ports.sql, status_url(&db, "/"));
    Shell::new()?.run(&line).map(drop)
}

/// Runs statements in turn, and counts those that are killed. Ends only if a statement fails otherwise.
async fn run_statements(mut connection: Conn, statements: &[&str], killed: &AtomicU64) -> Result<()> {
    for statement in statements.iter().cycle() {
        match connection.query_drop(*statement).await {
            Err(mysql_async::Error::Server(error)) if error.code == INTERRUPTED => {
                killed.fetch_add(1, Ordering::Relaxed);
            }
            result => result.with_context(|| format!("{statement:.60}"))?,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Kills the statements of these connections in turn. Ends only if that fails.
async fn kill_statements(mut connection: Conn, victims: [u32; 2]) -> Result<()> {
    for victim in victims.iter().cycle() {
        connection.query_drop(format!("KILL QUERY {victim}")).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Abandons a CPU profile, and then takes a CPU profile and a heap profile.
fn take_profiles(status_url: &str) -> Result<()> {
    let shell = Shell::new()?;
    shell.run(&format!("curl -s -m 0.5 -u root: '{status_url}/debug/pprof/profile?seconds=120' || true"))?;
    for path in [CPU, HEAP] {
        let url = format!("{status_url}{path}");
        wait_until("the profile is served", || Ok(fetch(&shell, "-u root:", &url)? == "200"))?;
        shell.run("gzip --test < body")?;
    }
    Ok(())
}

/// The signal of the profiler must be harmless wherever it arrives: in the allocator, in RocksDB, in
/// generated code, deep in the parser, or while a killed statement unwinds.
/// `PROFILE_SECONDS` sets the duration.
#[tokio::test(flavor = "multi_thread")]
async fn profiling_under_load_with_kill_query_neither_hangs_nor_crashes() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let duration = Duration::from_secs(env_number("PROFILE_SECONDS", 4));
    let mut db = Playground::start()?;
    let rows = numbers(2000);
    sql(
        db.ports.sql,
        &format!(
            "CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY, n INT, s TEXT, KEY (n));
             INSERT INTO d.t SELECT id, 0, REPEAT(MD5(id), 20) FROM {rows}"
        ),
    )?;
    let nested = format!("SELECT {}1{}", "(".repeat(200), ")".repeat(200));
    let reads = [
        "SELECT COUNT(DISTINCT CONCAT(a.s, b.id)) FROM t a, t b WHERE a.id < 20",
        "SELECT COUNT(*) FROM t WHERE s REGEXP '([0-9]+[a-f]+){30}z'",
        &nested,
        "SELECT COUNT(*) FROM t a, t b, t c WHERE a.id + b.id > c.id * 2",
    ];
    let writes = ["UPDATE t SET n = n + 1, s = REVERSE(s) WHERE id <= 50", "SELECT * FROM t ORDER BY s"];
    let reader = db.connect("d").await?;
    let writer = db.connect("d").await?;
    let victims = [reader.id(), writer.id()];
    let killer = db.connect("d").await?;
    let killed = AtomicU64::new(0);
    let profile = async {
        let start = Instant::now();
        let mut rounds = 0;
        while start.elapsed() < duration || killed.load(Ordering::Relaxed) == 0 {
            let url = status_url(&db, "");
            tokio::task::spawn_blocking(move || take_profiles(&url)).await??;
            rounds += 1;
        }
        println!("{rounds} rounds of profiles, {killed:?} killed statements");
        anyhow::Ok(())
    };
    tokio::select! {
        result = run_statements(reader, &reads, &killed) => result,
        result = run_statements(writer, &writes, &killed) => result,
        result = kill_statements(killer, victims) => result,
        result = profile => result,
    }
    .with_context(|| db.log())?;
    // A thread that hangs would keep its session from ending.
    for victim in victims {
        sql(db.ports.sql, &format!("KILL {victim}")).ok();
        let session = format!("SELECT 1 FROM information_schema.processlist WHERE id = {victim}");
        wait_until("the session ends", || Ok(sql(db.ports.sql, &session)?.is_empty()))?;
    }
    ensure!(sql(db.ports.sql, "SELECT COUNT(DISTINCT n) FROM d.t WHERE id <= 50")? == "1");
    db.stop()
}
