//! A TLS-enabled test cluster in which each machine runs PD, a store and a SQL server, and a shell to operate
//! it.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, bail, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::wait_until;
use rutile_tests::{ports, process, tools};

/// A temporary working directory for shell commands, with `rutile` on the PATH.
pub struct Shell {
    dir: tempfile::TempDir,
    /// The `TZ` of the commands, unless it is that of the tests.
    time_zone: Option<&'static str>,
}

/// A background command that is killed on drop.
pub struct BackgroundCommand(pub Child);

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Shell {
    pub fn new() -> Result<Shell> {
        Ok(Shell { dir: tempfile::tempdir()?, time_zone: None })
    }

    pub fn in_time_zone(time_zone: &'static str) -> Result<Shell> {
        Ok(Shell { time_zone: Some(time_zone), ..Shell::new()? })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn path(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    fn command(&self, line: &str) -> Result<Command> {
        let bin_dirs = [process::binary()?, tools::python()]
            .map(|program| program.with_file_name("").display().to_string());
        let mut command = Command::new("bash");
        command.args(["-eo", "pipefail", "-c", line]).current_dir(self.dir()).stdin(Stdio::null());
        command
            .env("PATH", format!("{}:{}:/usr/sbin", bin_dirs.join(":"), std::env::var("PATH")?))
            .env("NO_PROXY", "127.0.0.1,localhost")
            .envs(self.time_zone.map(|zone| ("TZ", zone)));
        Ok(command)
    }

    /// Runs a command line and returns its output. Fails if the command does.
    pub fn run(&self, line: &str) -> Result<String> {
        Ok(tools::run(&mut self.command(line)?)?.trim_end().to_owned())
    }

    pub fn spawn(&self, line: &str) -> Result<BackgroundCommand> {
        Ok(BackgroundCommand(self.command(&format!("exec {line}"))?.spawn()?))
    }

    /// Waits until a command succeeds.
    pub fn wait(&self, line: &str) -> Result<()> {
        wait_until(line, || self.run(&format!("sleep 0.1; {line}")).map(|_| true))
    }
}

pub fn source(name: &str) -> PathBuf {
    tools::clients_dir().join("../..").join(name)
}

/// Runs statements with the `mysql` client and returns its output.
pub fn sql(port: u16, statements: &str) -> Result<String> {
    let options = [
        "--no-defaults",
        "-h127.0.0.1",
        "-uroot",
        "-N",
        "--show-warnings",
        "--default-character-set=utf8mb4",
        &format!("-P{port}"),
    ];
    let mut client = Command::new("mysql");
    client.args(options).args(["-e", statements]);
    // The client does not verify the server, but would spend 80 ms on parsing the system's certificates.
    client.env("SSL_CERT_FILE", "/dev/null");
    Ok(tools::run(&mut client)?.trim_end().to_owned())
}

/// Creates the database `shop`. The script is not run with `source`, which would ignore errors.
pub fn load_shop(port: u16) -> Result<()> {
    sql(port, &std::fs::read_to_string(source("tests/releases/shop.sql"))?).map(drop)
}

/// A MariaDB server with its data in a shell's directory. It is killed on drop.
pub struct MariaDb {
    pub port: u16,
    _server: BackgroundCommand,
}

impl MariaDb {
    /// Starts a server with additional command-line options, and waits until it accepts connections.
    pub fn start(shell: &Shell, options: &str) -> Result<MariaDb> {
        let [port] = ports::free()?;
        // A starting server deletes all temporary tables in its `tmpdir`, even those of other servers.
        let common =
            "--no-defaults --user=$(id -un) --datadir=$PWD/maria --tmpdir=$PWD --innodb-log-file-size=8M";
        shell.run(&format!("mariadb-install-db {common} --auth-root-authentication-method=normal"))?;
        let server = shell.spawn(&format!(
            "mariadbd {common} --socket=$PWD/sock --bind-address=127.0.0.1 --port={port} {options} 2>maria.log"
        ))?;
        wait_until("MariaDB is up", || sql(port, "DO 1").map(|_| true))?;
        Ok(MariaDb { port, _server: server })
    }
}

/// A new instance of the MySQL server that `make setup` installs. It is killed on drop.
pub struct MySql {
    pub port: u16,
    _server: BackgroundCommand,
}

impl MySql {
    /// Starts a server with additional command-line options, and waits until it accepts connections.
    pub fn start(shell: &Shell, options: &str) -> Result<MySql> {
        MySql::start_release(shell, None, options)
    }

    /// Starts another installed release, if one is given.
    pub fn start_release(shell: &Shell, release: Option<&str>, options: &str) -> Result<MySql> {
        let [port] = ports::free()?;
        let setting = release.map(|release| format!("RUTILE_MYSQL_VERSION={release}")).unwrap_or_default();
        let script = format!("env {setting} '{}'", source("scripts/mysql.sh").display());
        shell.run(&format!("{script} initialize \"$PWD/mysql\""))?;
        let server = shell.spawn(&format!("{script} serve \"$PWD/mysql\" {port} {options}"))?;
        wait_until("MySQL is up", || sql(port, "DO 1").map(|_| true))?;
        Ok(MySql { port, _server: server })
    }
}

/// Checks that a command failed and that its output contains `words`.
pub fn expect_failure(result: Result<String>, words: &str) -> Result<()> {
    match result {
        Ok(printed) => bail!("did not fail with \"{words}\": {printed}"),
        Err(error) => {
            let message = format!("{error:#}");
            expect_contains(
                message.split_once(" ended with ").map_or(&message, |(_, printed)| printed),
                words,
            )
        }
    }
}

pub fn expect_contains(text: &str, words: &str) -> Result<()> {
    ensure!(text.contains(words), "no \"{words}\" in: {text}");
    Ok(())
}

/// Returns a derived table with a column `id` from 1 to `count`.
pub fn numbers(count: u32) -> String {
    let hundreds = "WITH RECURSIVE r AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 499)";
    format!(
        "({hundreds} SELECT a.n * 500 + b.n + 1 AS id FROM r a, r b WHERE a.n <= {count} / 500 AND a.n * 500 + b.n < {count}) numbers"
    )
}

/// Returns `N` loopback addresses that no other test uses, so that servers can listen on their default ports
/// there.
pub fn private_hosts<const N: usize>() -> Result<[Ipv4Addr; N]> {
    let [unique] = ports::free()?;
    let [high, low] = unique.to_be_bytes();
    Ok(std::array::from_fn(|index| Ipv4Addr::new(127, high, low, index as u8 + 1)))
}

/// Starts a `rutile` process with whitespace-separated arguments.
pub fn start(shell: &Shell, name: &str, port: u16, line: &str) -> Result<ServerProcess> {
    ServerProcess::start(shell.dir(), name, port, line.split_whitespace().map(str::to_owned).collect())
}

/// A cluster with TLS, in which each machine runs PD, a store and a SQL server.
pub struct TlsCluster {
    pub pd: Vec<ServerProcess>,
    pub kv: Vec<ServerProcess>,
    pub sql: Vec<ServerProcess>,
    /// Per machine: the PD peer port, the store's status port and the console port.
    pub other_ports: Vec<[u16; 3]>,
    /// PD endpoints in the format of `--pd`.
    pub pd_endpoints: String,
    /// Shell whose directory contains the certificates `authority`, `node`, `admin` and `client`.
    pub shell: Shell,
    _permit: Permit,
}

impl TlsCluster {
    /// Starts `count` machines with a GC life time of a few seconds. The backup directory is `backups`.
    pub fn start(count: usize) -> Result<TlsCluster> {
        TlsCluster::start_release(count, None)
    }

    /// Starts a cluster from the executable of another release, if one is given. Such a cluster has no backup
    /// directory.
    pub fn start_release(count: usize, executable: Option<&Path>) -> Result<TlsCluster> {
        let permit = Permit::acquire(Weight::Cluster);
        let shell = Shell::new()?;
        shell.run("rutile cert ca; rutile cert node node 127.0.0.1; rutile cert admin admin; rutile cert client client")?;
        let store = "[gc]\npoll-interval = '500ms'\n[raft]\nstore-heartbeat-interval = '500ms'\nregion-heartbeat-interval = '1s'";
        std::fs::write(shell.path("kv.toml"), store)?;
        let server = match executable {
            // Release 0.5.0 accepts this former spelling, so the new release must accept it after the
            // upgrade.
            Some(_) => "gc_life_time_seconds = 8".to_owned(),
            None => format!("gc-life-time = '8s'\nbackup-dir = '{}'", shell.path("backups")),
        };
        std::fs::write(shell.path("sql.toml"), server)?;
        let ports: Vec<[u16; 6]> = (0..count).map(|_| ports::free()).collect::<Result<_, _>>()?;
        let list = |each: &dyn Fn(usize) -> String| (0..count).map(each).collect::<Vec<_>>().join(",");
        let pd_endpoints = list(&|n| format!("127.0.0.1:{}", ports[n][0]));
        let members = list(&|n| format!("pd{n}=https://127.0.0.1:{}", ports[n][3]));
        let dir = shell.dir().display();
        let role = |role: &str,
                    port_index: usize,
                    flags: &dyn Fn(usize, u16, u16) -> String|
         -> Result<Vec<ServerProcess>> {
            (0..count)
                .map(|n| {
                    let port = ports[n][port_index];
                    let line =
                        format!("{role} --certs {dir}/node {}", flags(n, port, ports[n][port_index + 3]));
                    let args = line.split_whitespace().map(str::to_owned).collect();
                    let address = ([127, 0, 0, 1], port).into();
                    let mut process = ServerProcess::new(shell.dir(), &format!("{role}{n}"), address, args);
                    process.executable = executable.map(Path::to_owned);
                    process.restart().map(|()| process)
                })
                .collect()
        };
        let addresses = |port, status| {
            format!("--addr 127.0.0.1:{port} --status-addr 127.0.0.1:{status} --pd {pd_endpoints}")
        };
        let pd = role("pd", 0, &|n, port, peer| {
            format!(
                "--name pd{n} --data-dir {dir}/pd{n} --client-addr 127.0.0.1:{port} --peer-addr 127.0.0.1:{peer} --initial-cluster {members}"
            )
        })?;
        let kv = role("kv", 1, &|n, port, status| {
            format!("--config {dir}/kv.toml --data-dir {dir}/kv{n} {}", addresses(port, status))
        })?;
        let sql = role("sql", 2, &|_, port, status| {
            format!("--config {dir}/sql.toml {}", addresses(port, status))
        })?;
        let machines = TlsCluster {
            pd,
            kv,
            sql,
            other_ports: ports.iter().map(|machine| [machine[3], machine[4], machine[5]]).collect(),
            pd_endpoints,
            shell,
            _permit: permit,
        };
        machines.wait_for_replicas()?;
        Ok(machines)
    }

    /// Runs a `rutile` command with the admin certificate.
    pub fn admin(&self, command: &str) -> Result<String> {
        self.shell.run(&format!("rutile {command} --certs admin --pd {}", self.pd_endpoints))
    }

    pub fn wait_for_replicas(&self) -> Result<()> {
        let is_replicated = |line: &str| {
            line.matches('@').count() == self.kv.len() + 1
                && !line.contains("learner")
                && !line.contains("joint")
        };
        wait_until("every region has its replicas", || {
            Ok(self.admin("ctl regions")?.lines().skip(1).all(is_replicated))
        })
    }

    pub fn processes(&self) -> impl Iterator<Item = &ServerProcess> {
        self.pd.iter().chain(&self.kv).chain(&self.sql)
    }
}
