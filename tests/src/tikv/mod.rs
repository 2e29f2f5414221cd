//! A strict stand-in for a TiKV cluster: Rutile's own PD and store behind proxies that imitate the differences,
//! and a SQL server that uses them.
//!
//! - Stores report TiKV's version, and PD checks the versions that they register with.
//! - Streams send their headers with the first response.
//! - Rutile's extensions are ignored or refused, and TiKV's limits on ranges and sizes apply (`rules`).
//!
//! A request that a correct client never sends to TiKV aborts its call and is recorded as a *violation*.

mod proxy;
mod rules;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use self::proxy::Proxy;
use crate::limiter::{Permit, Weight};
use crate::ports;
use crate::process::ServerProcess;

/// Options of a [`TikvStandIn`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to split each table at some of the first rows and index entries written to it, so that even the
    /// smallest tables span several regions.
    pub split_tables: bool,
    /// Latency added to each `CheckTxnStatus` request.
    pub status_delay: Duration,
}

/// A running stand-in; killed when dropped.
pub struct TikvStandIn {
    /// The port of the SQL server.
    pub sql_port: u16,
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
        let permit = Permit::acquire(Weight::Cluster);
        let [pd, backend_pd, kv, backend_kv, sql] = ports::free()?;
        let proxy = Arc::new(Proxy::new(options, pd));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let handle = runtime.handle().clone();
        let mut this = TikvStandIn {
            sql_port: sql,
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
        std::fs::write(this.dir().join("sql.toml"), "secure_file_priv = \"\"\n")?;
        let (dir, host) = (this.dir().display().to_string(), "127.0.0.1");
        let roles = [
            (
                "pd",
                backend_pd,
                format!(
                    "--data-dir {dir}/pd --client-addr {host}:{backend_pd} --advertise-client-addr {host}:{pd}"
                ),
            ),
            (
                "kv",
                backend_kv,
                format!(
                    "--data-dir {dir}/kv --addr {host}:{backend_kv} --advertise-addr {host}:{kv} --pd {host}:{pd}"
                ),
            ),
            (
                "sql",
                sql,
                format!(
                    "--config {dir}/sql.toml --addr {host}:{sql} --status-addr {host}:0 --pd {host}:{pd}"
                ),
            ),
        ];
        for (role, port, flags) in roles {
            let args = std::iter::once(role).chain(flags.split(' ')).map(str::to_owned).collect();
            let process = ServerProcess::start(this.dir(), role, port, args)?;
            this.processes.push(process);
        }
        Ok(this)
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
