//! Settings of a SQL server, as its TOML file and command line give them.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of a SQL server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Where MySQL clients connect.
    pub addr: SocketAddr,
    /// Where the console, `/status` and `/metrics` are served.
    pub status_addr: SocketAddr,
    /// Connections at most; one more is kept for root.
    pub max_connections: u32,
    /// Memory one statement may take, `rutile_mem_quota_query` where nobody sets it; at most half of what all may take.
    pub memory_quota_query_bytes: usize,
    /// Memory all statements together may take; 0 is half of what the machine or the container has.
    pub memory_quota_total_bytes: usize,
    /// Seconds a graceful stop waits for running transactions.
    pub graceful_shutdown_seconds: u64,
    /// Seconds that old versions of rows are kept at least; longer while a transaction reads them.
    pub gc_life_time_seconds: u64,
    /// Directory LOAD DATA INFILE (without LOCAL) may read from; nowhere if absent, anywhere if empty.
    pub secure_file_priv: Option<String>,
    /// Whether slow statements are logged from the start on, as `SET GLOBAL slow_query_log = ON` does later.
    pub slow_query_log: bool,
    /// File of the slow-query log; without one it is `slow.log` in the data directory of a playground, else in the working directory.
    pub slow_query_log_file: Option<PathBuf>,
    /// Seconds from which on a statement is slow: `long_query_time`.
    pub long_query_time_seconds: f64,
    /// File of the audit log; without one it is `audit.log` in the data directory of a playground, else part of the server's log.
    pub audit_log_file: Option<PathBuf>,
    /// File with the password that root gets where it has none. Without one the environment variable `RUTILE_ROOT_PASSWORD` is looked
    /// at; and without that, a new cluster's server that listens beyond this machine makes one up.
    pub root_password_file: Option<PathBuf>,
    /// Whether to serve no accounts: every user is let in as root. For tests of protocol proxies.
    pub skip_grant_tables: bool,
    /// Encrypted connections.
    pub tls: TlsConfig,
}

/// Encrypted connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// Offer none.
    pub off: bool,
    /// Certificate chain in PEM form; without one the node's is taken, or a self-signed one made at start.
    pub cert: Option<PathBuf>,
    /// Private key in PEM form.
    pub key: Option<PathBuf>,
    /// Refuse connections that are not encrypted.
    pub require: bool,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            addr: SocketAddr::from(([127, 0, 0, 1], 4000)),
            status_addr: SocketAddr::from(([127, 0, 0, 1], 10080)),
            max_connections: 4096,
            memory_quota_query_bytes: 1 << 30,
            memory_quota_total_bytes: 0,
            graceful_shutdown_seconds: 10,
            gc_life_time_seconds: 600,
            secure_file_priv: None,
            slow_query_log: false,
            slow_query_log_file: None,
            long_query_time_seconds: 10.0,
            audit_log_file: None,
            root_password_file: None,
            skip_grant_tables: false,
            tls: TlsConfig::default(),
        }
    }
}

/// Where root's password is looked for if there is no file.
const ROOT_PASSWORD_VARIABLE: &str = "RUTILE_ROOT_PASSWORD";
/// With less no statement gets anywhere.
const MEMORY_TOTAL_BYTES_MIN: usize = 16 << 20;

impl Config {
    /// The password that root is to have, if one was given.
    pub fn root_password(&self) -> Result<Option<String>, String> {
        let given = match &self.root_password_file {
            Some(file) => std::fs::read_to_string(file)
                .map_err(|error| format!("root_password_file {}: {error}", file.display()))?,
            None => std::env::var(ROOT_PASSWORD_VARIABLE).unwrap_or_default(),
        };
        let password = given.trim_end_matches(['\r', '\n']);
        match password.is_empty() {
            true if self.root_password_file.is_some() => Err("root_password_file is empty".to_owned()),
            true => Ok(None),
            false => Ok(Some(password.to_owned())),
        }
    }

    /// Memory all statements together may take.
    #[must_use]
    pub fn memory_limit_bytes(&self) -> usize {
        match self.memory_quota_total_bytes {
            0 => (rutile_expr::machine::memory_bytes() / 2).max(MEMORY_TOTAL_BYTES_MIN),
            bytes => bytes,
        }
    }

    /// Memory one statement may take unless its session says otherwise.
    #[must_use]
    pub fn query_quota_bytes(&self) -> usize {
        self.memory_quota_query_bytes.min(self.memory_limit_bytes() / 2)
    }

    /// Checks settings against each other; the error names the key.
    pub fn validate(&self) -> Result<(), String> {
        if self.max_connections == 0 {
            return Err("max-connections must be at least 1".to_owned());
        }
        if (1..MEMORY_TOTAL_BYTES_MIN).contains(&self.memory_quota_total_bytes) {
            return Err(format!("memory_quota_total_bytes must be 0 or at least {MEMORY_TOTAL_BYTES_MIN}"));
        }
        if !(0.0..=31_536_000.0).contains(&self.long_query_time_seconds) {
            return Err("long_query_time_seconds must be between 0 and a year".to_owned());
        }
        if self.gc_life_time_seconds == 0 {
            return Err("gc_life_time_seconds must be at least 1".to_owned());
        }
        if self.tls.cert.is_some() != self.tls.key.is_some() {
            return Err("tls.cert and tls.key go together: give both or neither".to_owned());
        }
        if self.tls.off && self.tls.require {
            return Err("tls.require contradicts tls.off".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_unknown_keys_are_named() {
        assert_eq!(Config::default().validate(), Ok(()));
        let error = toml::from_str::<Config>("adr = '127.0.0.1:1'").unwrap_err().to_string();
        assert!(error.contains("adr"), "{error}");
        let config = toml::from_str::<Config>("[tls]\nrequire = true\noff = true").unwrap();
        assert_eq!(config.validate(), Err("tls.require contradicts tls.off".to_owned()));
    }
}
