//! SQL server configuration, from the TOML file and the command line.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use rutile_backup::StoragePolicy;
use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_parser::NameCase;
use serde::{Deserialize, Serialize};

/// The default port of the console and HTTP status. It must be on no browser's list of blocked ports.
pub const DEFAULT_STATUS_PORT: u16 = 10780;

/// Settings of a SQL server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct Config {
    /// Address on which MySQL clients connect.
    pub addr: SocketAddr,
    /// Address of the console, `/status` and `/metrics`. The other SQL servers must be able to reach it.
    pub status_addr: SocketAddr,
    /// Address at which the other SQL servers reach the status port, if it differs from `status-addr`.
    pub advertise_status_addr: Option<String>,
    /// Maximum number of connections. One more is admitted if it has `CONNECTION_ADMIN` or `SUPER`.
    pub max_connections: u32,
    /// Memory quota of one statement, the default of `rutile_mem_quota_query`. Capped at half of the total
    /// quota.
    pub memory_quota_query: ByteSize,
    /// Memory quota of all statements together. 0B means half of `memory-limit`. Capped at three quarters of
    /// it.
    pub memory_quota_total: ByteSize,
    /// Time for which a server keeps accepting connections after SIGTERM while `/ready` fails. It is
    /// skipped if no client is connected and no load balancer checks `/ready`.
    pub shutdown_delay: ReadableDuration,
    /// Maximum time that a shutdown then waits for open transactions. A playground and Ctrl-C wait only
    /// for running statements.
    pub graceful_shutdown: ReadableDuration,
    /// Time for which old row versions stay readable, until `SET GLOBAL rutile_history_retention` overrides
    /// it.
    pub gc_life_time: ReadableDuration,
    /// Directory that LOAD DATA INFILE (without LOCAL) may read. If unset, no path is allowed; if empty, any
    /// path is.
    pub secure_file_priv: Option<String>,
    /// Directory that the `file://` locations of BACKUP, RESTORE and EXPORT must be in. If unset, a
    /// playground allows any path and a SQL server allows none.
    pub backup_dir: Option<PathBuf>,
    /// Buckets and endpoints that BACKUP, RESTORE and EXPORT may use, such as
    /// `["s3://backups/prod", "https://minio.internal:9000"]`. If unset, all are allowed.
    pub backup_allowlist: Option<Vec<String>>,
    /// Letter case of database and table names in a new cluster: 0 (the default) distinguishes it, 1 stores
    /// names in lower case, 2 keeps but ignores it. An existing cluster keeps its value, and a server with
    /// another one refuses to start.
    pub lower_case_table_names: Option<NameCase>,
    /// Whether the cluster's binary log is enabled at startup, like `SET GLOBAL rutile_binlog = ON`. If
    /// false, the log stays as it is.
    pub binlog: bool,
    /// Whether the slow query log is enabled at startup, like `SET GLOBAL slow_query_log = ON`.
    pub slow_query_log: bool,
    /// Path of the slow query log. Defaults to `slow.log` in a playground's data directory, or else in the
    /// working directory.
    pub slow_query_log_file: Option<PathBuf>,
    /// Slow query threshold: `long_query_time`.
    pub long_query_time: ReadableDuration,
    /// Path of the audit log. Defaults to `audit.log` in the data directory of a node or playground;
    /// otherwise audit events go to the server log.
    pub audit_log_file: Option<PathBuf>,
    /// File with the initial password for root, applied if root has none. Falls back to the environment
    /// variable `RUTILE_ROOT_PASSWORD`. If neither is set, a new cluster's server that listens on a
    /// non-loopback address generates a password.
    pub root_password_file: Option<PathBuf>,
    /// Networks of the load balancers that may pass on a client's address with the PROXY protocol, such as
    /// `["10.42.0.0/24"]`.
    pub proxy_protocol_networks: Vec<Network>,
    /// Logs in every client on the loopback interface as root, and refuses all others. For resetting a lost
    /// root password.
    pub skip_grant_tables: bool,
    /// Ignores the values that SET GLOBAL and SET PERSIST stored before this start, including `read_only`.
    pub ignore_stored_variables: bool,
    /// File in a locked data directory that passes the id of the liveness lease on to the next process.
    #[serde(skip)]
    pub lease_file: Option<PathBuf>,
    /// Defaults of system variables, such as `time_zone = "+00:00"`. They override the
    /// other keys, and stored values override them.
    pub variables: BTreeMap<String, toml::Value>,
    /// TLS settings for client connections.
    pub tls: TlsConfig,
}

/// TLS settings for client connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct TlsConfig {
    /// Whether the server offers TLS.
    pub enabled: bool,
    /// Certificate chain in PEM format. Defaults to the node's certificate, or to a self-signed one generated
    /// at startup.
    pub cert: Option<PathBuf>,
    /// Private key in PEM form.
    pub key: Option<PathBuf>,
    /// CA certificates in PEM format that verify the clients of accounts with `REQUIRE X509`, `SUBJECT`,
    /// `ISSUER` or `CIPHER`. Defaults to the cluster's CA.
    pub ca: Option<PathBuf>,
    /// Rejects unencrypted connections.
    pub require: bool,
}

impl Default for TlsConfig {
    fn default() -> Self {
        TlsConfig { enabled: true, cert: None, key: None, ca: None, require: false }
    }
}

/// A network in CIDR notation, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl Network {
    /// Returns whether the network contains `address`. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let common_bits = match (self.address, address.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Network, String> {
        let parse = || {
            let (address, prefix) = text.split_once('/').map_or((text.as_str(), None), |(a, p)| (a, Some(p)));
            let address: IpAddr = address.parse().ok()?;
            let address_bits = if address.is_ipv4() { 32 } else { 128 };
            let prefix_bits = prefix.map_or(Ok(address_bits), str::parse::<u32>).ok()?;
            (prefix_bits <= address_bits).then_some(Network { address, prefix_bits })
        };
        parse().ok_or_else(|| format!("\"{text}\" is not a network such as 10.42.0.0/24"))
    }
}

impl From<Network> for String {
    fn from(network: Network) -> String {
        format!("{}/{}", network.address, network.prefix_bits)
    }
}

impl Default for Config {
    fn default() -> Self {
        Config {
            addr: SocketAddr::from(([127, 0, 0, 1], 4000)),
            status_addr: SocketAddr::from(([127, 0, 0, 1], DEFAULT_STATUS_PORT)),
            advertise_status_addr: None,
            max_connections: 4096,
            memory_quota_query: ByteSize::mib(1024),
            memory_quota_total: ByteSize(0),
            shutdown_delay: ReadableDuration::ms(5000),
            graceful_shutdown: ReadableDuration::ms(10_000),
            gc_life_time: ReadableDuration::ms(3_600_000),
            secure_file_priv: None,
            backup_dir: None,
            backup_allowlist: None,
            lower_case_table_names: None,
            binlog: false,
            slow_query_log: false,
            slow_query_log_file: None,
            long_query_time: ReadableDuration::ms(10_000),
            audit_log_file: None,
            root_password_file: None,
            proxy_protocol_networks: Vec::new(),
            skip_grant_tables: false,
            ignore_stored_variables: false,
            lease_file: None,
            variables: BTreeMap::new(),
            tls: TlsConfig::default(),
        }
    }
}

/// Environment variable that holds root's password if no file is configured.
const ROOT_PASSWORD_VARIABLE: &str = "RUTILE_ROOT_PASSWORD";
/// Smallest total memory quota at which statements can run.
const MEMORY_TOTAL_BYTES_MIN: usize = 16 << 20;

impl Config {
    /// Returns the restrictions on the locations of backups and exports.
    pub fn storage_policy(&self) -> StoragePolicy {
        StoragePolicy { backup_dir: self.backup_dir.clone(), allowlist: self.backup_allowlist.clone() }
    }

    /// Returns the configured initial password for root, if any.
    ///
    /// # Errors
    ///
    /// Fails if the password file cannot be read or is empty.
    pub fn root_password(&self) -> Result<Option<String>, String> {
        let configured = match &self.root_password_file {
            Some(file) => std::fs::read_to_string(file)
                .map_err(|error| format!("root-password-file {}: {error}", file.display()))?,
            None => std::env::var(ROOT_PASSWORD_VARIABLE).unwrap_or_default(),
        };
        let password = configured.trim_end_matches(['\r', '\n']);
        if !password.is_empty() {
            Ok(Some(password.to_owned()))
        } else if self.root_password_file.is_some() {
            Err("root-password-file is empty".to_owned())
        } else {
            Ok(None)
        }
    }

    /// Returns the memory quota of all statements together.
    #[must_use]
    pub fn memory_limit_bytes(&self) -> usize {
        let process_bytes = rutile_base::memory::limit_bytes();
        match self.memory_quota_total.bytes() as usize {
            0 => process_bytes / 2,
            bytes => bytes.min(process_bytes / 4 * 3),
        }
    }

    /// Returns the default memory quota of one statement.
    #[must_use]
    pub fn query_quota_bytes(&self) -> usize {
        (self.memory_quota_query.bytes() as usize).min(self.memory_limit_bytes() / 2)
    }

    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns a message that names the invalid key.
    pub fn validate(&self) -> Result<(), String> {
        if self.max_connections == 0 {
            return Err("max-connections must be at least 1".to_owned());
        }
        if (1..MEMORY_TOTAL_BYTES_MIN).contains(&(self.memory_quota_total.bytes() as usize)) {
            return Err(format!(
                "memory-quota-total must be 0B or at least {}MiB",
                MEMORY_TOTAL_BYTES_MIN >> 20
            ));
        }
        if self.long_query_time.0.as_secs() > 31_536_000 {
            return Err("long-query-time must be at most a year".to_owned());
        }
        if self.gc_life_time.0.as_secs() == 0 {
            return Err("gc-life-time must be at least 1s".to_owned());
        }
        if self.backup_dir.as_ref().is_some_and(|dir| dir.as_os_str().is_empty()) {
            return Err("backup-dir must not be empty".to_owned());
        }
        self.storage_policy().validate()?;
        if self.tls.cert.is_some() != self.tls.key.is_some() {
            return Err("tls.cert and tls.key must be set together".to_owned());
        }
        if !self.tls.enabled && self.tls.require {
            return Err("tls.require needs tls.enabled".to_owned());
        }
        crate::variables::layers::configured_values(&self.variables).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks() {
        let network = |text: &str| Network::try_from(text.to_owned());
        let contains = |text, address: &str| network(text).unwrap().contains(address.parse().unwrap());
        assert!(contains("10.0.0.0/23", "10.0.1.255") && !contains("10.0.0.0/23", "10.0.2.0"));
        assert!(contains("10.0.0.1", "::ffff:10.0.0.1") && !contains("10.0.0.1", "10.0.0.0"));
        assert!(contains("0.0.0.0/0", "192.0.2.7") && !contains("::/0", "192.0.2.7"));
        assert!(contains("2001:db8::/32", "2001:db8::7") && !contains("2001:db8::/32", "2001:db9::"));
        assert!(["10.0.0.0/33", "10.0.0.0/", "proxy", ""].iter().all(|text| network(text).is_err()));
    }

    #[test]
    fn defaults_are_valid_and_errors_name_the_key() {
        assert_eq!(Config::default().validate(), Ok(()));
        let error = toml::from_str::<Config>("adr = '127.0.0.1:1'").unwrap_err().to_string();
        assert!(error.contains("adr"), "{error}");
        let config = toml::from_str::<Config>("[tls]\nrequire = true\nenabled = false").unwrap();
        assert_eq!(config.validate(), Err("tls.require needs tls.enabled".to_owned()));
    }
}
