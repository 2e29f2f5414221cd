//! A strict stand-in for a TiKV cluster: Rutile's own PD and store behind proxies that imitate the
//! differences, and a SQL server that uses them.
//!
//! - Stores report TiKV's version, and PD checks the versions that they register with.
//! - Streams send their headers with the first response.
//! - Rutile's extensions are ignored or refused, and TiKV's limits on ranges and sizes apply (`rules`).
//! - Reads below the GC safe point succeed, and miss the versions that GC would have removed (`collected`).
//!
//! A request that a correct client never sends to TiKV aborts its call and is recorded as a *violation*.

mod collected;
mod proxy;
mod rules;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use rutile_proto::ids::Timestamp;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use tokio::runtime::Runtime;

use self::proxy::Proxy;
use crate::limiter::{Permit, Weight};
use crate::ports;
use crate::process::ServerProcess;

const HOST: &str = "127.0.0.1";

/// Selects requests to the store.
pub type RequestMatcher = fn(&Cmd) -> bool;

/// Options of a [`TikvStandIn`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to split each table at some of the first rows and index entries written to it, so that even
    /// the smallest tables span several regions.
    pub split_tables: bool,
    /// Latency added to each `CheckTxnStatus` request.
    pub status_delay: Duration,
    /// The SQL servers' `gc-life-time`, if not the default.
    pub gc_life_time_s: Option<u32>,
}

/// A running stand-in; killed when dropped.
pub struct TikvStandIn {
    /// The port of the SQL server, or 0 if there is none.
    pub sql_port: u16,
    /// The port of PD's proxy.
    pub pd_port: u16,
    /// The port of PD behind its proxy.
    pub backend_pd_port: u16,
    proxy: Arc<Proxy>,
    /// Runs the proxies, so that the test may block its own thread.
    runtime: Option<Runtime>,
    // Fields are dropped in order: the processes before their directory, and the permit last.
    processes: Vec<ServerProcess>,
    temp: tempfile::TempDir,
    _permit: Permit,
}

impl TikvStandIn {
    /// Starts the processes and waits until the SQL server accepts connections.
    ///
    /// # Errors
    ///
    /// Fails if a process exits or is not ready in time.
    pub fn start(options: Options) -> Result<TikvStandIn> {
        let mut this = TikvStandIn::start_without_sql(options)?;
        let sql = this.start_sql()?;
        this.sql_port = sql.port;
        this.processes.push(sql);
        Ok(this)
    }

    /// Starts only PD and the store.
    ///
    /// # Errors
    ///
    /// Fails if a process exits or is not ready in time.
    pub fn start_without_sql(options: Options) -> Result<TikvStandIn> {
        let permit = Permit::acquire(Weight::Cluster);
        let [pd, backend_pd, kv, backend_kv] = ports::free()?;
        let proxy = Arc::new(Proxy::new(options, pd));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let handle = runtime.handle().clone();
        let mut this = TikvStandIn {
            sql_port: 0,
            pd_port: pd,
            backend_pd_port: backend_pd,
            proxy,
            runtime: Some(runtime),
            processes: Vec::new(),
            temp: tempfile::tempdir()?,
            _permit: permit,
        };
        {
            let _runtime = handle.enter();
            this.proxy.spawn(pd, backend_pd)?;
            this.proxy.spawn(kv, backend_kv)?;
        }
        let life_time = options.gc_life_time_s.map(|seconds| format!("gc-life-time = '{seconds}s'\n"));
        let sql_settings = format!("secure_file_priv = \"\"\n{}", life_time.unwrap_or_default());
        std::fs::write(this.dir().join("sql.toml"), sql_settings)?;
        std::fs::write(this.dir().join("kv.toml"), "[gc]\npoll-interval = '24h'\n")?;
        let dir = this.dir().display().to_string();
        let flags = format!(
            "--data-dir {dir}/pd --client-addr {HOST}:{backend_pd} --advertise-client-addr {HOST}:{pd}"
        );
        this.processes.push(this.start_process("pd", backend_pd, &flags)?);
        let flags = format!(
            "--config {dir}/kv.toml --data-dir {dir}/kv --addr {HOST}:{backend_kv} --advertise-addr {HOST}:{kv} --pd {HOST}:{pd}"
        );
        this.processes.push(this.start_process("kv", backend_kv, &flags)?);
        Ok(this)
    }

    /// Starts another SQL server and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// Fails with its log if it exits or is not ready in time.
    pub fn start_sql(&self) -> Result<ServerProcess> {
        let [port] = ports::free()?;
        let dir = self.dir().display();
        let pd = self.pd_port;
        let flags =
            format!("--config {dir}/sql.toml --addr {HOST}:{port} --status-addr {HOST}:0 --pd {HOST}:{pd}");
        self.start_process("sql", port, &flags)
    }

    fn start_process(&self, role: &str, port: u16, flags: &str) -> Result<ServerProcess> {
        let args = std::iter::once(role).chain(flags.split(' ')).map(str::to_owned).collect();
        ServerProcess::start(self.dir(), &format!("{role}-{port}"), port, args)
    }

    /// Returns the GC safe point.
    #[must_use]
    pub fn safe_point(&self) -> Timestamp {
        Timestamp(self.proxy.safe_point())
    }

    /// Returns how often PD has been asked for the GC safe point.
    #[must_use]
    pub fn safe_point_requests(&self) -> usize {
        self.proxy.safe_point_requests.load(Ordering::Relaxed)
    }

    /// Returns the size of the store's largest response so far.
    #[must_use]
    pub fn response_bytes_max(&self) -> usize {
        self.proxy.response_bytes_max.load(Ordering::Relaxed)
    }

    /// Makes the store execute the next matching request, but breaks the stream instead of responding. After
    /// a prewrite, the region first splits at its last key.
    pub fn lose_response_to(&self, matches: RequestMatcher) {
        *self.proxy.lose_response_to.lock() = Some(matches);
    }

    /// Returns the number of responses lost because of [`TikvStandIn::lose_response_to`].
    #[must_use]
    pub fn lost_responses(&self) -> usize {
        self.proxy.lost_responses.load(Ordering::Relaxed)
    }

    /// Returns the temporary directory that holds the data and the logs.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.temp.path()
    }

    /// Returns the number of splits made because of [`Options::split_tables`].
    #[must_use]
    pub fn split_count(&self) -> usize {
        self.proxy.split_count()
    }

    /// Checks that there was no violation since the previous call.
    ///
    /// # Errors
    ///
    /// Fails with the list of violations.
    pub fn check_requests(&self) -> Result<()> {
        let violations = self.proxy.take_violations();
        ensure!(violations.is_empty(), "TiKV would have refused: {violations:#?}");
        Ok(())
    }
}

impl Drop for TikvStandIn {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which an asynchronous test must not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
