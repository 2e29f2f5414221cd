//! `rutile bug-report`: the archive has every process, and neither secrets nor row data.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Ports, ServerProcess, localhost};
use rutile_tests::wait::wait_until;

use super::machines::{Shell, TlsCluster, expect_contains, expect_failure, sql};

/// Part of every planted secret and row value.
const MARKER: &str = "zq7planted";

/// Collects a report, and unpacks it and its profiles in `report`. Returns its README.
fn collect(shell: &Shell, options: &str) -> Result<String> {
    shell.run(&format!(
        "rm -rf report report.tar.gz; rutile bug-report --certs admin --output report.tar.gz {options}
         mkdir report; tar xzf report.tar.gz -C report --strip-components 1
         find report -name '*.gz' -exec gunzip {{}} +"
    ))?;
    shell.run("cat report/README.txt")
}

/// Repeats [`collect`] until nothing is missing, because a process may still be starting.
fn collect_completely(shell: &Shell, options: &str) -> Result<()> {
    wait_until("the report is complete", || {
        expect_contains(&collect(shell, options)?, "Not collected: 0 items").map(|()| true)
    })
}

/// Starts three nodes with certificates. Only the last has a master key, which would redact the others' logs.
fn start_nodes(shell: &Shell, ports: &[Ports]) -> Result<Vec<ServerProcess>> {
    shell.run(
        "rutile cert ca; rutile cert node node 127.0.0.1; rutile cert admin admin; rutile cert client client
         rutile encrypt --generate-key master.key",
    )?;
    let dir = shell.dir().display();
    let config = format!(
        "[sql]\nslow-query-log = true\nbackup-allowlist = ['s3://bucket/{MARKER}']\n\
         [sql.variables]\nlong_query_time = 0\ninit_connect = 'SET @a = \"{MARKER}\"'"
    );
    std::fs::write(shell.path("node.toml"), config)?;
    let join: Vec<String> = ports.iter().map(|ports| localhost(ports.pd).to_string()).collect();
    let mut nodes = Vec::new();
    for (index, ports) in ports.iter().enumerate() {
        let line = format!(
            "start --certs {dir}/node --config {dir}/node.toml --data-dir {dir}/data{index} --join {}",
            join.join(",")
        );
        let mut args: Vec<String> = line.split(' ').map(str::to_owned).chain(ports.args()).collect();
        if index == 2 {
            args.push(format!("--encryption-key=command:TOKEN={MARKER} cat {dir}/master.key"));
        }
        let node = ServerProcess::new(shell.dir(), &format!("node{index}"), localhost(ports.sql), args);
        node.spawn()?;
        nodes.push(node);
    }
    nodes.iter().try_for_each(ServerProcess::wait_ready)?;
    Ok(nodes)
}

/// Puts the marker into rows, keys, statements, errors, passwords, a URL and a variable.
fn plant_secrets(shell: &Shell, port: u16, node: &ServerProcess) -> Result<()> {
    for statement in [
        "CREATE DATABASE IF NOT EXISTS d".to_owned(),
        "CREATE TABLE IF NOT EXISTS d.t (k VARCHAR(40) PRIMARY KEY, v VARCHAR(40))".to_owned(),
        format!("REPLACE INTO d.t VALUES ('{MARKER}1', '{MARKER}'), ('{MARKER}2', '{MARKER}')"),
        format!("SPLIT TABLE d.t BY ('{MARKER}2')"),
        format!("SELECT SLEEP(0.01) FROM d.t WHERE v = '{MARKER}'"),
        format!("CREATE USER IF NOT EXISTS app, other IDENTIFIED BY '{MARKER}'; GRANT ALL ON d.* TO app"),
        format!("SET GLOBAL init_connect = \"INSERT INTO d.t VALUES ('{MARKER}1', '')\""),
    ] {
        wait_until(&statement, || sql(port, &statement).map(|_| true))?;
    }
    for statement in
        [format!("INSERT INTO d.t VALUES ('{MARKER}1', '')"), "ALTER TABLE d.t ADD UNIQUE (v)".into()]
    {
        wait_until(&statement, || expect_failure(sql(port, &statement), "Duplicate entry").map(|()| true))?;
    }
    ensure!(sql(port, &format!("BACKUP DATABASE d TO 's3://other/d?secret-access-key={MARKER}'")).is_err());
    // The server logs why `init_connect` has failed, which shows that its full log has row data.
    wait_until("the log has a row's value", || {
        for user in ["app", MARKER] {
            shell.run(&format!("mysql --no-defaults -h127.0.0.1 -P{port} -u{user} -e 'DO 1' || true"))?;
        }
        Ok(node.log().contains(&format!("Duplicate entry '{MARKER}")))
    })
}

fn check_no_secrets(shell: &Shell) -> Result<()> {
    // An encoded key has a marker byte after every eight bytes, so one of its halves is contiguous.
    let halves = [&MARKER.as_bytes()[..4], &MARKER.as_bytes()[4..8]];
    let mut patterns = format!("-e {MARKER} -e \"$(cat master.key)\" -e 'PRIVATE KEY'");
    for half in halves {
        let decimal: Vec<String> = half.iter().map(u8::to_string).collect();
        let hexadecimal: String = half.iter().map(|byte| format!("{byte:02x}")).collect();
        patterns += &format!(" -e '{}' -e {hexadecimal}", decimal.join(", "));
    }
    let found = shell.run(&format!("grep -raiF {patterns} report || [ $? = 1 ]"))?;
    ensure!(found.is_empty(), "{found}");
    Ok(())
}

#[test]
fn report_has_all_nodes_and_no_secrets() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let ports = [Ports::free()?, Ports::free()?, Ports::free()?];
    let nodes = start_nodes(&shell, &ports)?;
    let pd = format!("--pd 127.0.0.1:{},127.0.0.1:{}", ports[2].pd, ports[0].pd);
    let dirs = ports.map(|ports| format!("node-127.0.0.1-{}", ports.pd));
    plant_secrets(&shell, ports[0].sql, &nodes[0])?;

    collect_completely(&shell, &format!("{pd} --cpu-seconds 1"))?;
    check_no_secrets(&shell)?;
    let read = |dir: &str, file: &str| shell.run(&format!("cat report/{dir}/{file}"));
    ensure!(shell.run("ls report | wc -l")? == "5", "{}", shell.run("ls report")?);
    for dir in &dirs {
        shell.run(&format!("cd report/{dir}; test -s cpu.pb; test -s heap.pb; test -s log.txt"))?;
        expect_contains(&read(dir, "metrics.txt")?, "rutile_sql_questions")?;
        expect_contains(&read(dir, "settings.json")?, "\"gc-life-time\": \"3600s\"")?;
        expect_contains(&read(dir, "variables.json")?, "\"init_connect\": \"…\"")?;
    }
    expect_contains(&read(&dirs[0], "log.txt")?, "init_connect failed")?;
    expect_contains(&read(&dirs[2], "settings.json")?, "\"encryption-key\": \"…\"")?;
    ensure!(shell.run("stat -c %a report.tar.gz")? == "600");
    expect_failure(shell.run(&format!("rutile bug-report --certs admin {pd} -o report.tar.gz")), "exists")?;

    for port in [ports[0].pd, ports[0].kv] {
        let status = |role: &str| {
            shell.run(&format!(
                "curl -s -o /dev/null -w '%{{http_code}}' --cacert {role}/ca.crt --cert {role}/tls.crt \
                 --key {role}/tls.key https://127.0.0.1:{port}/diagnostics"
            ))
        };
        ensure!(status("admin")? == "200" && status("client")? == "403");
    }

    wait_until("all nodes vote", || {
        Ok(shell.run(&format!("rutile ctl members --certs admin {pd}"))?.matches("https://").count() == 3)
    })?;
    // The command succeeds with a dead node, and then without a quorum.
    for dead in [2, 1] {
        nodes[dead].kill();
        let readme = collect(&shell, &format!("{pd} --cpu-seconds 0"))?;
        let gap = readme.lines().find(|line| line.contains(&format!("-{}: ", ports[dead].pd)));
        expect_contains(gap.context(readme.clone())?, "it is unreachable")?;
        expect_contains(
            &shell.run(&format!("cat report/*-{}/log.txt", ports[0].pd))?,
            "init_connect failed",
        )?;
        check_no_secrets(&shell)?;
    }
    Ok(())
}

#[test]
fn report_has_separate_roles() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let shell = &cluster.shell;
    wait_until("the SQL server is ready", || sql(cluster.sql[0].port, "DO 1").map(|_| true))?;
    collect_completely(shell, &format!("--pd {} --cpu-seconds 0", cluster.pd_endpoints))?;
    for (role, name) in [("pd", "placement driver"), ("store", "store"), ("sql", "SQL server")] {
        shell.run(&format!(
            "cd report/{role}-*; test -s heap.pb; grep -q ^rutile_ metrics.txt; grep -q 'the {name} is ready' log.txt"
        ))?;
    }
    Ok(())
}
