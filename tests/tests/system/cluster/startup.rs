//! The binary from a user's point of view: startup, shutdown and error messages.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output};

use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Ports, ServerProcess, binary, localhost, words};
use rutile_tests::wait::wait_until;

/// A playground started without a subcommand, with its standard output kept apart from its log.
struct DefaultCommand {
    process: ServerProcess,
    ports: Ports,
    _logs: tempfile::TempDir,
}

impl DefaultCommand {
    /// Waits until the greeting is printed.
    fn start(dir: &Path) -> Self {
        let ports = Ports::free().unwrap();
        let logs = tempfile::tempdir().unwrap();
        let args = [words(&["--data-dir", dir.to_str().unwrap()]), ports.args()].concat();
        let mut process = ServerProcess::new(logs.path(), "playground", localhost(ports.sql), args);
        process.stdout = logs.path().join("stdout");
        process.spawn().unwrap();
        let stdout = || std::fs::read_to_string(&process.stdout).unwrap();
        wait_until(
            "a line is printed",
            || Ok(stdout().contains('\n') || process.unexpected_exit().is_some()),
        )
        .unwrap();
        let greeting = stdout().lines().next().unwrap_or_default().to_owned();
        assert!(greeting.contains("is ready"), "no greeting but \"{greeting}\", and: {}", process.log());
        DefaultCommand { process, ports, _logs: logs }
    }

    fn ctl(&self, args: &[&str]) -> String {
        let pd = format!("127.0.0.1:{}", self.ports.pd);
        let output = rutile().args(["ctl", "--pd", &pd]).args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn stop(mut self) {
        self.process.stop().unwrap();
        // A sync can take seconds on a busy machine.
        let log = self.process.log();
        assert!(log.lines().all(|line| line.contains("the disk does not respond")), "not quiet: {log}");
    }
}

fn rutile() -> Command {
    Command::new(binary().unwrap())
}

fn run(args: &[&str]) -> Output {
    rutile().args(args).output().unwrap()
}

/// Asserts exit code 1 and a single line on stderr, and returns that line.
fn error_line(output: &Output) -> String {
    let text = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
    text
}

#[test]
fn playground_keeps_its_cluster_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let first = DefaultCommand::start(&data);
    let members = first.ctl(&["members"]);
    let ts: u64 = first.ctl(&["tso"]).split('\t').next().unwrap().parse().unwrap();
    let cluster = members.lines().next().unwrap().to_string();
    assert!(
        cluster.starts_with("cluster ") && members.contains(&format!("http://127.0.0.1:{}", first.ports.pd))
    );
    assert!(first.ctl(&["config"]).contains("tso-window"));
    first.stop();

    let second = DefaultCommand::start(&data);
    assert_eq!(second.ctl(&["members"]).lines().next().unwrap(), cluster);
    assert!(second.ctl(&["tso"]).split('\t').next().unwrap().parse::<u64>().unwrap() > ts);
    assert!(second.ctl(&["stores"]).contains(" Up") || second.ctl(&["stores"]).contains("\tUp\t"));
    assert!(second.ctl(&["regions"]).contains("+inf"));
    assert!(second.ctl(&["region", "key", "abc"]).contains("ID\tSTART"));
    second.stop();
}

#[test]
fn port_in_use_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let used_port = holder.local_addr().unwrap().port();
    for flag in ["--sql-port", "--status-port", "--pd-port", "--kv-port"] {
        let mut args: Vec<String> = Ports::free().unwrap().args();
        let index = args.iter().position(|arg| arg == flag).unwrap();
        args[index + 1] = used_port.to_string();
        let output = rutile().args(["--data-dir", dir.path().to_str().unwrap()]).args(args).output().unwrap();
        let text = error_line(&output);
        assert!(text.contains(&used_port.to_string()) && text.contains(flag), "{text}");
    }
}

#[test]
fn unusable_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"").unwrap();
    let text = error_line(&run(&["--data-dir", file.to_str().unwrap()]));
    assert!(text.contains(file.to_str().unwrap()) && text.contains("--data-dir"), "{text}");

    let data = dir.path().join("data");
    let running = DefaultCommand::start(&data);
    let ports = Ports::free().unwrap();
    let output = rutile().args(["--data-dir", data.to_str().unwrap()]).args(ports.args()).output().unwrap();
    let text = error_line(&output);
    assert!(text.contains(data.to_str().unwrap()) && text.contains("another rutile process"), "{text}");
    running.stop();
}

#[test]
fn configuration_is_strict_and_printed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rutile.toml");
    std::fs::write(&file, "sql-port = 4001\nsql-prot = 1\n").unwrap();
    let text = error_line(&run(&["--config", file.to_str().unwrap()]));
    assert!(text.contains("sql-prot") && text.contains("line 2"), "{text}");
    for process in ["playground", "pd", "kv", "sql"] {
        let printed = run(&[process, "--print-config"]);
        assert!(printed.status.success());
        std::fs::write(&file, &printed.stdout).unwrap();
        let again = run(&[process, "--config", file.to_str().unwrap(), "--print-config"]);
        assert_eq!(again.stdout, printed.stdout, "{process}");
    }
}

#[test]
fn unreachable_pd_is_reported() {
    let free = format!("127.0.0.1:{}", Ports::free().unwrap().pd);
    let text = error_line(&run(&["ctl", "--pd", &free, "members"]));
    assert!(text.contains(&free) && text.contains("rutile pd"), "{text}");
}

/// Starts a process without waiting for `port`. Its log is named after its subcommand.
fn spawn(dir: &Path, port: u16, args: &[&str]) -> ServerProcess {
    let mut process = ServerProcess::new(dir, args[0], localhost(port), words(args));
    process.stdout = "/dev/null".into();
    process.spawn().unwrap();
    process
}

/// Polls an HTTP path until the response contains `word`.
fn wait_for_page(port: u16, path: &str, word: &str) {
    wait_until(&format!("{path} shows {word}"), || {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: rutile\r\nConnection: close\r\n\r\n");
        let mut text = String::new();
        let _ =
            stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut text).map(drop));
        anyhow::ensure!(text.contains(word), "no {word} in {text}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn playground_exports_store_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let playground = DefaultCommand::start(dir.path());
    wait_for_page(playground.ports.status, "/metrics", "rutile_kv_files_ingested_total");
    playground.stop();
}

#[test]
fn processes_start_in_any_order() {
    let _permit = Permit::acquire(Weight::Cluster);
    let dir = tempfile::tempdir().unwrap();
    let [sql, sql_status, kv, kv_status, pd, peer] = rutile_tests::ports::free().unwrap();
    let address = |port: u16| format!("127.0.0.1:{port}");
    let data = |name: &str| dir.path().join(name).display().to_string();
    let wait_for_log = |name: &str, word: &str| {
        let file = dir.path().join(format!("{name}.log"));
        let is_logged = || Ok(std::fs::read_to_string(&file)?.contains(word));
        wait_until(&format!("the log of {name} has {word}"), is_logged).unwrap();
    };
    let pd_addr = address(pd);
    let peer_url = format!("pd-1=http://{}", address(peer));
    let sql_args = ["sql", "--addr", &address(sql), "--status-addr", &address(sql_status), "--pd", &pd_addr];
    let _sql = spawn(dir.path(), sql, &sql_args);
    wait_for_page(sql_status, "/status", "placement driver");
    let kv_data = data("kv");
    let kv_args =
        ["kv", "--data-dir", &kv_data, "--addr", &address(kv), "--status-addr", &address(kv_status)];
    let kv_args = [&kv_args[..], &["--pd", &pd_addr]].concat();
    {
        let _kv = spawn(dir.path(), kv, &kv_args);
        wait_for_page(kv_status, "/status", "placement driver");
        wait_for_log("kv", &pd_addr);
    }
    let pd_args = ["pd", "--data-dir", &data("pd"), "--client-addr", &pd_addr, "--peer-addr", &address(peer)];
    let _pd = spawn(dir.path(), pd, &[&pd_args[..], &["--initial-cluster", &peer_url]].concat());
    wait_for_page(sql_status, "/status", "first store");
    wait_for_page(sql_status, "/ready", "503 Service Unavailable");
    assert!(
        TcpStream::connect(("127.0.0.1", sql)).is_err(),
        "no connection is accepted before a store exists"
    );
    let _kv = spawn(dir.path(), kv, &kv_args);
    wait_for_page(sql_status, "/status", "ready");
    assert!(TcpStream::connect(("127.0.0.1", sql)).is_ok());
    wait_for_log("sql", "waiting for the first store");
}

/// The servers read their password from a pipe, which holds them after they have found the cluster.
#[test]
fn starting_sql_server_outlasts_a_pd_without_a_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_stores(1)?;
    let pd = cluster.pd_endpoints().join(",");
    let mut servers = Vec::new();
    let mut pipes = Vec::new();
    for name in ["continued", "stopped"] {
        let dir = cluster.dir().join(name);
        std::fs::create_dir(&dir)?;
        let pipe = dir.join("password");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU)?;
        let [port, status] = rutile_tests::ports::free()?;
        let [addr, status_addr] = [port, status].map(|port| localhost(port).to_string());
        let file = pipe.display().to_string();
        let args = [
            "sql",
            "--addr",
            &addr,
            "--status-addr",
            &status_addr,
            "--pd",
            &pd,
            "--root-password-file",
            &file,
        ];
        servers.push((spawn(&dir, port, &args), status));
        // This returns when the server has opened the other end.
        pipes.push(std::fs::File::options().write(true).open(&pipe)?);
    }
    cluster.pds[0].kill();
    for mut pipe in pipes {
        pipe.write_all(b"secret")?;
    }
    // The wait is logged later than a request to PD would give up.
    for (server, _) in &servers {
        let is_waiting = || server.log().contains("waiting for a leader of the placement driver");
        wait_until("the server waits or exits", || Ok(is_waiting() || server.unexpected_exit().is_some()))?;
        anyhow::ensure!(is_waiting(), "{}", server.log());
    }
    servers[1].0.stop()?;
    cluster.pds[0].restart()?;
    wait_for_page(servers[0].1, "/ready", "200 OK");
    Ok(())
}
