//! The binary as a user meets it: starts, stops, and what it says when something is wrong.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const BINARY: &str = env!("CARGO_BIN_EXE_rutile");

struct Ports {
    sql: u16,
    status: u16,
    pd: u16,
    kv: u16,
}

impl Ports {
    fn free() -> Self {
        let [sql, status, pd, kv] = rutile_tests::ports::free().unwrap();
        Ports { sql, status, pd, kv }
    }

    fn args(&self) -> Vec<String> {
        let flags = [
            ("--sql-port", self.sql),
            ("--status-port", self.status),
            ("--pd-port", self.pd),
            ("--kv-port", self.kv),
        ];
        flags.into_iter().flat_map(|(flag, port)| [flag.to_string(), port.to_string()]).collect()
    }
}

/// A playground; killed when dropped.
struct Playground {
    child: Child,
    ports: Ports,
}

impl Playground {
    fn start(dir: &Path) -> Self {
        let ports = Ports::free();
        let mut child = Command::new(BINARY)
            .args(["--data-dir", dir.to_str().unwrap()])
            .args(ports.args())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let greeting = lines.next().and_then(Result::ok).unwrap_or_default();
        if !greeting.contains("is ready") {
            let mut text = String::new();
            child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
            panic!("no greeting but \"{greeting}\", and: {text}");
        }
        // The rest of the greeting is read so that the process never meets a closed pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Playground { child, ports }
    }

    fn ctl(&self, args: &[&str]) -> String {
        let pd = format!("127.0.0.1:{}", self.ports.pd);
        let output = Command::new(BINARY).args(["ctl", "--pd", &pd]).args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn stop(mut self) {
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGTERM).unwrap();
        let status = self.child.wait().unwrap();
        let mut text = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        assert!(status.success(), "{status}: {text}");
        assert_eq!(text, "", "a quiet start and stop");
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn run(args: &[&str]) -> Output {
    Command::new(BINARY).args(args).output().unwrap()
}

/// Exit code 1 and one line on stderr, which is the answer.
fn refused(output: &Output) -> String {
    let text = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
    text
}

#[test]
fn a_playground_keeps_its_cluster_over_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let first = Playground::start(&data);
    let members = first.ctl(&["members"]);
    let ts: u64 = first.ctl(&["tso"]).split('\t').next().unwrap().parse().unwrap();
    let cluster = members.lines().next().unwrap().to_string();
    assert!(
        cluster.starts_with("cluster ") && members.contains(&format!("http://127.0.0.1:{}", first.ports.pd))
    );
    assert!(first.ctl(&["config"]).contains("tso-window-ms"));
    first.stop();

    let second = Playground::start(&data);
    assert_eq!(second.ctl(&["members"]).lines().next().unwrap(), cluster);
    assert!(second.ctl(&["tso"]).split('\t').next().unwrap().parse::<u64>().unwrap() > ts);
    assert!(second.ctl(&["stores"]).contains(" Up") || second.ctl(&["stores"]).contains("\tUp\t"));
    assert!(second.ctl(&["regions"]).contains("+inf"));
    assert!(second.ctl(&["region", "key", "abc"]).contains("ID\tSTART"));
    second.stop();
}

#[test]
fn a_taken_port_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = holder.local_addr().unwrap().port();
    for flag in ["--sql-port", "--status-port", "--pd-port", "--kv-port"] {
        let mut args: Vec<String> = Ports::free().args();
        let at = args.iter().position(|arg| arg == flag).unwrap();
        args[at + 1] = taken.to_string();
        let output = Command::new(BINARY)
            .args(["--data-dir", dir.path().to_str().unwrap()])
            .args(args)
            .output()
            .unwrap();
        let text = refused(&output);
        assert!(text.contains(&taken.to_string()) && text.contains(flag), "{text}");
    }
}

#[test]
fn a_directory_that_cannot_be_used_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"").unwrap();
    let text = refused(&run(&["--data-dir", file.to_str().unwrap()]));
    assert!(text.contains(file.to_str().unwrap()) && text.contains("--data-dir"), "{text}");

    let data = dir.path().join("data");
    let running = Playground::start(&data);
    let ports = Ports::free();
    let output = Command::new(BINARY)
        .args(["--data-dir", data.to_str().unwrap()])
        .args(ports.args())
        .output()
        .unwrap();
    let text = refused(&output);
    assert!(text.contains(data.to_str().unwrap()) && text.contains("another rutile process"), "{text}");
    running.stop();
}

#[test]
fn configuration_is_strict_and_printed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rutile.toml");
    std::fs::write(&file, "sql-port = 4001\nsql-prot = 1\n").unwrap();
    let text = refused(&run(&["--config", file.to_str().unwrap()]));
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
fn a_missing_placement_driver_is_named() {
    let free = format!("127.0.0.1:{}", Ports::free().pd);
    let text = refused(&run(&["ctl", "--pd", &free, "members"]));
    assert!(text.contains(&free) && text.contains("rutile pd"), "{text}");
}

/// One process of a cluster; killed when dropped.
struct Role(Child);

impl Role {
    fn start(dir: &Path, args: &[&str]) -> Self {
        let log = std::fs::File::create(dir.join(format!("{}.log", args[0]))).unwrap();
        let child = Command::new(BINARY).args(args).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        Role(child)
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// What a path answers, once there is an answer with `word` in it.
fn page_with(port: u16, path: &str, word: &str) {
    let begun = Instant::now();
    let mut text = String::new();
    while !text.contains(word) {
        assert!(begun.elapsed() < Duration::from_secs(30), "no {word} in {text}");
        std::thread::sleep(Duration::from_millis(20));
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { continue };
        let request = format!("GET {path} HTTP/1.1\r\nHost: rutile\r\nConnection: close\r\n\r\n");
        text.clear();
        let _ =
            stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut text).map(drop));
    }
}

#[test]
fn a_playground_shows_the_metrics_of_its_stores() {
    let dir = tempfile::tempdir().unwrap();
    let playground = Playground::start(dir.path());
    page_with(playground.ports.status, "/metrics", "rutile_kv_files_ingested_total");
    playground.stop();
}

#[test]
fn processes_start_in_any_order() {
    let dir = tempfile::tempdir().unwrap();
    let [sql, sql_status, kv, kv_status, pd, peer] = rutile_tests::ports::free().unwrap();
    let at = |port: u16| format!("127.0.0.1:{port}");
    let data = |name: &str| dir.path().join(name).display().to_string();
    let log_with = |name: &str, word: &str| {
        let (file, begun) = (dir.path().join(format!("{name}.log")), Instant::now());
        while !std::fs::read_to_string(&file).unwrap().contains(word) {
            assert!(begun.elapsed() < Duration::from_secs(30), "no {word} in the log of {name}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let (pd_addr, peer_url) = (at(pd), format!("pd-1=http://{}", at(peer)));
    let sql_args = ["sql", "--addr", &at(sql), "--status-addr", &at(sql_status), "--pd", &pd_addr];
    let _sql = Role::start(dir.path(), &sql_args);
    page_with(sql_status, "/status", "placement driver");
    let kv_data = data("kv");
    let kv_args = ["kv", "--data-dir", &kv_data, "--addr", &at(kv), "--status-addr", &at(kv_status)];
    let kv_args = [&kv_args[..], &["--pd", &pd_addr]].concat();
    {
        let _kv = Role::start(dir.path(), &kv_args);
        page_with(kv_status, "/status", "placement driver");
        log_with("kv", &pd_addr);
    }
    let pd_args = ["pd", "--data-dir", &data("pd"), "--client-addr", &pd_addr, "--peer-addr", &at(peer)];
    let _pd = Role::start(dir.path(), &[&pd_args[..], &["--initial-cluster", &peer_url]].concat());
    page_with(sql_status, "/status", "first store");
    assert!(TcpStream::connect(("127.0.0.1", sql)).is_err(), "nobody is let in before there is a store");
    let _kv = Role::start(dir.path(), &kv_args);
    page_with(sql_status, "/status", "ready");
    assert!(TcpStream::connect(("127.0.0.1", sql)).is_ok());
    log_with("sql", "waiting for the first store");
}
