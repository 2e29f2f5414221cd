//! A `rutile proxy` process on free ports.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::ports;
use crate::process::{ServerProcess, localhost, words};
use crate::wait::wait_until;

/// A running proxy; killed when dropped.
pub struct Proxy {
    // Fields are dropped in order: the process before the directory of its log.
    pub process: ServerProcess,
    status_port: u16,
    _dir: tempfile::TempDir,
}

impl Proxy {
    /// Starts a proxy for the MySQL ports `nodes`, with further `flags`, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails with the proxy's log if it exits, or if it is not ready in time.
    pub fn start(nodes: &[SocketAddr], flags: &[&str]) -> Result<Proxy> {
        let dir = tempfile::tempdir()?;
        let [port, status_port] = ports::free()?;
        let nodes = nodes.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
        let [address, status] = [port, status_port].map(|port| localhost(port).to_string());
        let args = ["proxy", "--nodes", &nodes, "--addr", &address, "--status-addr", &status];
        let process = ServerProcess::start(dir.path(), "proxy", port, [words(&args), words(flags)].concat())?;
        let proxy = Proxy { process, status_port, _dir: dir };
        wait_until("the proxy is ready", || {
            Ok(proxy.process.unexpected_exit().is_some()
                || proxy.process.log().contains("the proxy is ready"))
        })?;
        proxy.check()?;
        Ok(proxy)
    }

    /// Returns the port for clients, on 127.0.0.1.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.process.port
    }

    /// Returns the status port, on 127.0.0.1.
    #[must_use]
    pub fn status_port(&self) -> u16 {
        self.status_port
    }

    /// Returns the status code and the body of a page of the status port, for a proxy without certificates.
    ///
    /// # Errors
    ///
    /// Fails if the proxy does not answer.
    pub fn get(&self, path: &str) -> Result<(u16, String)> {
        let mut stream = TcpStream::connect(localhost(self.status_port))?;
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        Ok((head.split(' ').nth(1).context("no status code")?.parse()?, body.to_owned()))
    }

    fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.get("/status")?.1)?)
    }

    /// Returns the address and the number of sessions of each ready node.
    ///
    /// # Errors
    ///
    /// Fails if the proxy does not answer.
    pub fn ready_nodes(&self) -> Result<Vec<(String, u64)>> {
        let status = self.status()?;
        let ready = status["nodes"].as_array().into_iter().flatten().filter(|node| node["state"] == "ready");
        let load = |node: &Value| Some((node["address"].as_str()?.to_owned(), node["sessions"].as_u64()?));
        ready.map(load).collect::<Option<_>>().context("a malformed node")
    }

    /// Returns the value of the metric `rutile_proxy_{name}`.
    ///
    /// # Errors
    ///
    /// Fails if the proxy does not answer, or has no such metric.
    pub fn metric(&self, name: &str) -> Result<u64> {
        let prefix = format!("rutile_proxy_{name} ");
        let (_, metrics) = self.get("/metrics")?;
        Ok(metrics.lines().find_map(|line| line.strip_prefix(&prefix)).context("no such metric")?.parse()?)
    }

    /// Checks that the proxy has neither exited nor panicked.
    ///
    /// # Errors
    ///
    /// Fails with its log otherwise.
    pub fn check(&self) -> Result<()> {
        let has_exited = self.process.unexpected_exit().is_some();
        let log = self.process.log();
        ensure!(!has_exited && !log.contains("panicked at"), "the proxy has failed:\n{log}");
        Ok(())
    }
}
