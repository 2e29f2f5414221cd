//! Server processes: one [`ServerProcess`] of any role, and a [`Playground`] on free ports.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use crate::devices::{Devices, build_library};
use crate::limiter::{Permit, Weight};
use crate::{ports, wait};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Finer than [`POLL_INTERVAL`], because a playground's startup time is reported.
const PLAYGROUND_POLL: Duration = Duration::from_millis(5);

/// A `rutile` process that can be killed and started again with the same arguments. It is killed when
/// dropped.
pub struct ServerProcess {
    /// Process name, such as `kv-2`.
    pub name: String,
    /// The address of its service.
    pub address: SocketAddr,
    /// The port of [`ServerProcess::address`].
    pub port: u16,
    /// The host number in a [`Network`](crate::network::Network).
    pub host: u8,
    /// The arguments of its next start.
    pub args: Vec<String>,
    /// The executable of its next start; by default [`binary`].
    pub executable: Option<PathBuf>,
    /// A command prefix that execs the binary, such as `ip netns exec NAME`.
    pub launcher: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// The file that receives its standard output; by default the log.
    pub stdout: PathBuf,
    /// The file that holds the state of its [simulated devices](crate::devices).
    devices_file: PathBuf,
    log: PathBuf,
    child: Mutex<Option<Child>>,
}

impl ServerProcess {
    /// Defines a process without starting it. Its log is `dir/name.log`.
    #[must_use]
    pub fn new(dir: &Path, name: &str, address: SocketAddr, args: Vec<String>) -> ServerProcess {
        let log = dir.join(format!("{name}.log"));
        ServerProcess {
            name: name.to_owned(),
            address,
            port: address.port(),
            host: 0,
            args,
            executable: None,
            launcher: Vec::new(),
            environment: Vec::new(),
            stdout: log.clone(),
            devices_file: dir.join(format!("{name}.devices")),
            log,
            child: Mutex::default(),
        }
    }

    /// Starts a process and waits until it accepts connections on `port` of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned, exits or is not ready in time.
    pub fn start(dir: &Path, name: &str, port: u16, args: Vec<String>) -> Result<ServerProcess> {
        let process = ServerProcess::new(dir, name, localhost(port), args);
        process.spawn()?;
        process.wait_ready()?;
        Ok(process)
    }

    /// Makes its next starts use the [simulated devices](crate::devices) of `library`. The disk holds
    /// `data_dir`, whose parent must exist.
    pub fn use_devices(&mut self, library: &Path, data_dir: &Path) {
        let parent = data_dir.parent().and_then(|parent| parent.canonicalize().ok());
        let data_dir =
            parent.expect("the parent exists").join(data_dir.file_name().expect("a directory name"));
        Devices::default().write(&self.devices_file);
        self.environment.extend([
            ("LD_PRELOAD".into(), library.display().to_string()),
            ("DEVICES_FILE".into(), self.devices_file.display().to_string()),
            ("DEVICES_DIR".into(), data_dir.display().to_string()),
        ]);
    }

    /// Replaces the faults of its simulated devices, at once and also for later starts.
    pub fn set_devices(&self, devices: &Devices) {
        assert!(self.devices_file.exists(), "{} has no simulated devices", self.name);
        devices.write(&self.devices_file);
    }

    /// Returns the value of a command-line flag.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.args.iter().skip_while(|arg| *arg != name).nth(1).map(String::as_str)
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the process unless it is running. Does not wait until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the executable cannot be found or started, or if a log file cannot be opened.
    pub fn spawn(&self) -> Result<()> {
        let mut child = self.child();
        if child.is_some() {
            return Ok(());
        }
        let executable = self.executable.clone().map_or_else(binary, Ok)?;
        let mut command = match self.launcher.split_first() {
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args).arg(executable);
                command
            }
            None => Command::new(executable),
        };
        let append = |path: &Path| File::options().create(true).append(true).open(path);
        command.args(&self.args).envs(self.environment.iter().cloned());
        command.stdin(Stdio::null()).stdout(append(&self.stdout)?).stderr(append(&self.log)?);
        *child = Some(command.spawn().with_context(|| format!("start {}", self.name))?);
        Ok(())
    }

    /// Waits until the process accepts connections.
    ///
    /// # Errors
    ///
    /// Fails with the process's log if it exits first or the wait times out.
    pub fn wait_ready(&self) -> Result<()> {
        self.poll_ready(POLL_INTERVAL)
    }

    fn poll_ready(&self, interval: Duration) -> Result<()> {
        let start = Instant::now();
        while TcpStream::connect(self.address).is_err() {
            if let Some(exit) = self.unexpected_exit() {
                self.kill();
                bail!("{exit}:\n{}", self.log());
            }
            ensure!(start.elapsed() < wait::TIMEOUT, "{} is not ready:\n{}", self.name, self.log());
            std::thread::sleep(interval);
        }
        Ok(())
    }

    /// Kills the process if it is running, starts it again and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned, exits or is not ready in time.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        self.spawn()?;
        self.wait_ready()
    }

    /// Stops the process with SIGTERM.
    ///
    /// # Errors
    ///
    /// Fails if it does not exit cleanly.
    pub fn stop(&mut self) -> Result<()> {
        self.stop_with(Signal::SIGTERM)
    }

    /// Stops the process with a signal that it handles.
    ///
    /// # Errors
    ///
    /// Fails if it does not exit cleanly.
    pub fn stop_with(&self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let mut child = self.child().take().with_context(|| format!("{} is not running", self.name))?;
        let status = child.wait()?;
        ensure!(status.success(), "{} exited with {status} after {signal}:\n{}", self.name, self.log());
        Ok(())
    }

    /// Sends SIGKILL if the process is running, and waits for its exit.
    pub fn kill(&self) {
        if let Some(mut child) = self.child().take() {
            child.kill().ok();
            child.wait().ok();
        }
    }

    /// Sends a signal if the process is running. SIGSTOP has stopped all its threads when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be delivered.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(child) = self.child().as_ref() {
            let pid = Pid::from_raw(child.id() as i32);
            kill(pid, signal)?;
            if signal == Signal::SIGSTOP {
                // The threads keep running until one of them is scheduled to take the signal. The kernel reports
                // the stop after the last thread. WNOWAIT leaves an exit status to `Child`.
                waitid(Id::Pid(pid), WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT)?;
            }
        }
        Ok(())
    }

    /// Returns the process id.
    ///
    /// # Panics
    ///
    /// Panics if the process is not running.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child().as_ref().expect("the process is running").id()
    }

    /// Returns whether the process was started and has not been killed.
    pub fn is_running(&self) -> bool {
        self.child().is_some()
    }

    /// Describes the exit of a process that the test neither killed nor stopped.
    pub fn unexpected_exit(&self) -> Option<String> {
        let status = self.child().as_mut()?.try_wait().unwrap()?;
        Some(format!("{} exited with {status}", self.name))
    }

    fn fault_file(&self) -> PathBuf {
        self.log.with_extension("faults")
    }

    /// Enables [`ServerProcess::inject`] and [`ServerProcess::parts`], from the next start on.
    pub fn arm_faults(&mut self) {
        let file = self.fault_file().display().to_string();
        self.environment.push(("RUTILE_FAULT_FILE".to_owned(), file));
    }

    /// Replaces the active faults, such as `panic:pd-raft`, by the lines of `faults`. They outlast a restart.
    ///
    /// # Errors
    ///
    /// Fails if the fault file cannot be written.
    pub fn inject(&self, faults: &str) -> Result<()> {
        let temporary = self.log.with_extension("faults.tmp");
        std::fs::write(&temporary, faults)?;
        Ok(std::fs::rename(temporary, self.fault_file())?)
    }

    /// Returns the names of the supervised threads and tasks that any run of the process has started.
    #[must_use]
    pub fn parts(&self) -> BTreeSet<String> {
        let names = std::fs::read_to_string(self.log.with_extension("faults.parts")).unwrap_or_default();
        names.lines().map(str::to_owned).collect()
    }

    /// Returns the output of all runs of the process so far.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the panic and error lines of the process's log.
    pub fn error_log_lines(&self) -> Vec<String> {
        let is_error = |line: &&str| line.contains("panicked at") || line.contains(" ERROR ");
        self.log().lines().filter(is_error).map(|line| format!("{}: {line}", self.name)).collect()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The address of a port on 127.0.0.1.
#[must_use]
pub fn localhost(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Converts command-line arguments to owned strings.
#[must_use]
pub fn words(args: &[&str]) -> Vec<String> {
    args.iter().map(ToString::to_string).collect()
}

/// Number of stores for which [`Ports`] has room.
const PLAYGROUND_STORES_MAX: usize = 3;

/// The ports of a playground. Its further stores listen on the ports after `kv`.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub sql: u16,
    pub status: u16,
    pub pd: u16,
    pub kv: u16,
}

impl Ports {
    /// Allocates free ports.
    ///
    /// # Errors
    ///
    /// Fails if no ports are free.
    pub fn free() -> Result<Ports> {
        let [sql, status, pd, kv, ..] = ports::free::<{ 3 + PLAYGROUND_STORES_MAX }>()?;
        Ok(Ports { sql, status, pd, kv })
    }

    /// The command-line flags that select these ports.
    #[must_use]
    pub fn args(&self) -> Vec<String> {
        let flags = [
            ("--sql-port", self.sql),
            ("--status-port", self.status),
            ("--pd-port", self.pd),
            ("--kv-port", self.kv),
        ];
        flags.into_iter().flat_map(|(flag, port)| [flag.to_string(), port.to_string()]).collect()
    }
}

/// Returns the path of the `rutile` binary that was built with this test.
///
/// # Errors
///
/// Fails if the binary has not been built.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("RUTILE_BIN") {
        return Ok(path.into());
    }
    let exe = std::env::current_exe()?;
    let target_dir = exe.parent().and_then(Path::parent).context("test binary has no target directory")?;
    let binary = target_dir.join("rutile");
    if !binary.exists() {
        bail!("{} is missing: run `cargo build --release --workspace` first", binary.display());
    }
    Ok(binary)
}

/// A running playground; killed when dropped.
pub struct Playground {
    pub ports: Ports,
    data_dir: PathBuf,
    // Fields are dropped in order: the process before its directory, and the permit last.
    process: ServerProcess,
    temp: tempfile::TempDir,
    _permit: Permit,
}

impl Playground {
    /// Starts a playground with its own empty data directory and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn start() -> Result<Playground> {
        Self::start_with(&[])
    }

    /// Starts a playground with extra arguments.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn start_with(args: &[&str]) -> Result<Playground> {
        Self::start_in(tempfile::tempdir()?, args)
    }

    /// Starts a playground with a configuration file, which is written next to the data directory.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn start_configured(settings: &str) -> Result<Playground> {
        let temp = tempfile::tempdir()?;
        let file = temp.path().join("rutile.toml");
        std::fs::write(&file, settings)?;
        Self::start_in(temp, &["--config", &file.display().to_string()])
    }

    fn start_in(temp: tempfile::TempDir, args: &[&str]) -> Result<Playground> {
        if let Some(stores) = args.iter().skip_while(|arg| **arg != "--kv").nth(1) {
            ensure!(
                stores.parse::<usize>()? <= PLAYGROUND_STORES_MAX,
                "no ports are allocated for {stores} stores"
            );
        }
        let permit = Permit::acquire(Weight::Light);
        let ports = Ports::free()?;
        let data_dir = temp.path().join("data");
        let command = words(&["playground", "--data-dir", &data_dir.display().to_string()]);
        let args = [command, ports.args(), words(args)].concat();
        let process = ServerProcess::new(temp.path(), "playground", localhost(ports.sql), args);
        let mut playground = Playground { ports, data_dir, process, temp, _permit: permit };
        playground.spawn()?;
        Ok(playground)
    }

    /// Starts the process on the same directory and ports. Returns how long it took to become ready.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn spawn(&mut self) -> Result<Duration> {
        assert!(!self.process.is_running(), "the playground is already running");
        let start = Instant::now();
        self.process.spawn()?;
        self.process.poll_ready(PLAYGROUND_POLL)?;
        Ok(start.elapsed())
    }

    /// Restarts the process with [simulated devices](crate::devices), and returns it.
    ///
    /// # Errors
    ///
    /// Fails if it is not running, exits or is not ready in time.
    pub fn restart_with_devices(&mut self) -> Result<&ServerProcess> {
        self.kill()?;
        self.process.use_devices(&build_library(self.temp.path()), &self.data_dir);
        self.spawn()?;
        Ok(&self.process)
    }

    /// Returns the process's output so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }

    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the process id while it is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.is_running().then(|| self.process.pid())
    }

    /// Kills the process with SIGKILL to simulate a crash.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn kill(&mut self) -> Result<()> {
        ensure!(self.process.is_running(), "the playground is not running");
        self.process.kill();
        Ok(())
    }

    /// Stops the process with SIGTERM.
    ///
    /// # Errors
    ///
    /// Fails if it is not running or does not exit cleanly.
    pub fn stop(&mut self) -> Result<()> {
        self.process.stop()
    }

    /// Returns a `mysql_async` URL without a database.
    #[must_use]
    pub fn url(&self) -> String {
        format!("mysql://root@127.0.0.1:{}/", self.ports.sql)
    }

    /// Connects as root. An empty `database` selects none.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub async fn connect(&self, database: &str) -> Result<mysql_async::Conn> {
        connect(self.ports.sql, database).await
    }
}

/// Connects as root to the SQL server on `port`. An empty `database` selects none.
///
/// # Errors
///
/// Fails if the connection cannot be established.
pub async fn connect(port: u16, database: &str) -> Result<mysql_async::Conn> {
    let builder = mysql_async::OptsBuilder::default()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(port)
        .user(Some("root"))
        .prefer_socket(Some(false))
        .db_name((!database.is_empty()).then_some(database));
    Ok(mysql_async::Conn::new(builder).await?)
}

/// An additional SQL server in a playground's cluster. It is killed on drop.
pub struct SqlServer {
    pub port: u16,
    process: ServerProcess,
}

impl SqlServer {
    /// Starts the server and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn start(cluster: &Playground) -> Result<SqlServer> {
        Self::start_with(cluster, &[])
    }

    /// Like [`SqlServer::start`], with further command-line arguments.
    ///
    /// # Errors
    ///
    /// Fails if it exits or is not ready in time.
    pub fn start_with(cluster: &Playground, extra_args: &[&str]) -> Result<SqlServer> {
        let [port, status] = ports::free()?;
        let [addr, status, pd] = [port, status, cluster.ports.pd].map(|port| localhost(port).to_string());
        let args = words(&["sql", "--addr", &addr, "--status-addr", &status, "--pd", &pd]);
        let args = [args, words(extra_args)].concat();
        let process = ServerProcess::start(cluster.temp.path(), &format!("sql-{port}"), port, args)?;
        Ok(SqlServer { port, process })
    }

    /// Stops the server gracefully, but without draining its connections.
    ///
    /// # Errors
    ///
    /// Fails if it does not exit cleanly.
    pub fn stop(&mut self) -> Result<()> {
        self.process.stop_with(Signal::SIGINT)
    }

    /// Sends a signal as [`ServerProcess::signal`] does.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be delivered.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}
