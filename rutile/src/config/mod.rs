//! Configuration loading for every process. Flags override TOML files, and unknown keys are rejected.

mod old_keys;
mod resources;

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::resources::Resources;
pub(crate) use self::resources::install_master_key;
use crate::cli::{CommonArgs, KvArgs, PdArgs, PlaygroundArgs, SqlArgs, StartArgs};
use crate::error::{Error, Result};
use crate::ports;

/// Maximum number of stores in one playground.
const STORES_MAX: usize = 64;

/// The playground's configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct PlaygroundConfig {
    /// Data directory.
    pub data_dir: PathBuf,
    /// Number of stores.
    pub stores: usize,
    /// Address to listen on.
    pub host: String,
    /// Address on which the MySQL port listens. Defaults to `host` if empty.
    pub sql_host: String,
    /// Port for the MySQL protocol.
    pub sql_port: u16,
    /// Port for the console and HTTP status.
    pub status_port: u16,
    /// Whether neither a flag nor the file has set `status_port`; see [`crate::status_port`].
    #[serde(skip)]
    pub has_default_status_port: bool,
    /// Port for PD.
    pub pd_port: u16,
    /// Port of the first store.
    pub kv_port: u16,
    /// Keep the data in a temporary directory.
    pub ephemeral: bool,
    /// Log level or filter.
    pub log_level: String,
    /// PD configuration. The playground sets its addresses and directory.
    pub pd: rutile_pd::Config,
    /// Configuration of every store. The playground sets the addresses and directories.
    pub kv: rutile_kv_server::Config,
    /// SQL server configuration. The playground sets its addresses.
    pub sql: rutile_engine::config::Config,
}

impl Default for PlaygroundConfig {
    fn default() -> Self {
        PlaygroundConfig {
            data_dir: PathBuf::from("./rutile-data"),
            stores: 1,
            host: "127.0.0.1".into(),
            sql_host: String::new(),
            sql_port: 4000,
            status_port: rutile_engine::config::DEFAULT_STATUS_PORT,
            has_default_status_port: false,
            pd_port: 2379,
            kv_port: 20160,
            ephemeral: false,
            log_level: "warn".into(),
            pd: rutile_pd::Config::default(),
            kv: rutile_kv_server::Config::default(),
            sql: rutile_engine::config::Config::default(),
        }
    }
}

impl PlaygroundConfig {
    /// Returns a configuration that uses free ports and a temporary data directory.
    #[must_use]
    pub fn disposable() -> Self {
        Self { ephemeral: true, sql_port: 0, status_port: 0, pd_port: 0, kv_port: 0, ..Self::default() }
    }

    /// Loads the configuration from a file and flags.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if the file cannot be read or parsed, or a value is invalid.
    pub fn load(args: &PlaygroundArgs) -> Result<Self> {
        let mut config: PlaygroundConfig = read(args.common.config.as_deref(), "")?;
        set(&mut config.data_dir, &args.data_dir);
        set(&mut config.stores, &args.kv);
        set(&mut config.host, &args.host);
        set(&mut config.sql_host, &args.sql_host);
        set(&mut config.sql_port, &args.sql_port);
        set(&mut config.status_port, &args.status_port);
        config.has_default_status_port =
            args.status_port.is_none() && !file_sets(&args.common, &["status-port"]);
        set(&mut config.pd_port, &args.pd_port);
        set(&mut config.kv_port, &args.kv_port);
        set(&mut config.log_level, &args.common.log_level);
        config.ephemeral |= args.ephemeral;
        set_option(&mut config.sql.root_password_file, &args.root_password_file);
        config.sql.ignore_stored_variables |= args.ignore_stored_variables;
        config.sql.skip_grant_tables |= args.skip_grant_tables;
        set_option(&mut config.sql.lower_case_table_names, &args.lower_case_table_names);
        config.validate()?;
        Ok(config)
    }

    fn validate(&self) -> Result<()> {
        if self.stores == 0 || self.stores > STORES_MAX {
            return Err(Error::Config(format!(
                "--kv must be between 1 and {STORES_MAX}, not {}",
                self.stores
            )));
        }
        let last = u32::from(self.kv_port) + self.stores as u32 - 1;
        if self.kv_port != 0 && last > u32::from(u16::MAX) {
            return Err(Error::Config(format!(
                "--kv-port {} leaves no room for {} stores",
                self.kv_port, self.stores
            )));
        }
        let stores = (self.kv_port..=last as u16).filter(|_| self.kv_port != 0);
        check_distinct(&stores.chain([self.sql_port, self.status_port, self.pd_port]).collect::<Vec<_>>())
    }
}

/// Checks that no port other than 0 is used twice.
fn check_distinct(ports: &[u16]) -> Result<()> {
    match (0..ports.len()).find(|at| ports[*at] != 0 && ports[..*at].contains(&ports[*at])) {
        Some(at) => {
            Err(Error::Config(format!("port {} is assigned to two services; change one of them", ports[at])))
        }
        None => Ok(()),
    }
}

/// The configuration of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct NodeConfig {
    /// Addresses of the cluster's first nodes, each a host or `host:port` of its PD member.
    pub join: Vec<String>,
    /// Data directory.
    pub data_dir: PathBuf,
    /// Address to listen on. If empty, it is derived from `advertise-host` or `join`.
    pub host: String,
    /// Name or address at which other processes reach this node. If empty, it is derived from `host` or
    /// `join`.
    pub advertise_host: String,
    /// Port for the MySQL protocol.
    pub sql_port: u16,
    /// Port for the console and HTTP status.
    pub status_port: u16,
    /// Whether neither a flag nor the file has set `status_port`; see [`crate::status_port`].
    #[serde(skip)]
    pub has_default_status_port: bool,
    /// Port for PD.
    pub pd_port: u16,
    /// Port for the store.
    pub kv_port: u16,
    /// Log level or filter.
    pub log_level: String,
    /// PD configuration. The node sets its name, addresses and directory.
    pub pd: rutile_pd::Config,
    /// Store configuration. The node sets its addresses and directory.
    pub kv: rutile_kv_server::Config,
    /// SQL server configuration. The node sets its addresses.
    pub sql: rutile_engine::config::Config,
}

impl Default for NodeConfig {
    fn default() -> Self {
        let PlaygroundConfig { data_dir, sql_port, status_port, pd_port, kv_port, pd, kv, sql, .. } =
            PlaygroundConfig::default();
        let join = Vec::new();
        let host = String::new();
        let advertise_host = String::new();
        let log_level = "info".into();
        NodeConfig {
            join,
            data_dir,
            host,
            advertise_host,
            sql_port,
            status_port,
            has_default_status_port: false,
            pd_port,
            kv_port,
            log_level,
            pd,
            kv,
            sql,
        }
    }
}

impl NodeConfig {
    /// Loads the configuration from a file and flags.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if the file cannot be read or parsed, or a value is invalid.
    pub fn load(args: &StartArgs) -> Result<Self> {
        let mut config: NodeConfig = read(args.common.config.as_deref(), "")?;
        set(&mut config.join, &args.join);
        set(&mut config.data_dir, &args.data_dir);
        set(&mut config.host, &args.host);
        set(&mut config.advertise_host, &args.advertise_host);
        set(&mut config.sql_port, &args.sql_port);
        set(&mut config.status_port, &args.status_port);
        config.has_default_status_port =
            args.status_port.is_none() && !file_sets(&args.common, &["status-port"]);
        set(&mut config.pd_port, &args.pd_port);
        set(&mut config.kv_port, &args.kv_port);
        set(&mut config.log_level, &args.common.log_level);
        set_option(&mut config.sql.root_password_file, &args.root_password_file);
        config.sql.ignore_stored_variables |= args.ignore_stored_variables;
        config.sql.skip_grant_tables |= args.skip_grant_tables;
        set_option(&mut config.sql.lower_case_table_names, &args.lower_case_table_names);
        set_labels(&mut config.kv, &args.labels)?;
        let ports = [config.sql_port, config.status_port, config.pd_port, config.kv_port];
        if ports.contains(&0) {
            return Err(Error::Config(
                "the ports of a node must not be 0, because others connect to them".into(),
            ));
        }
        check_distinct(&ports)?;
        config.kv.validate().map_err(|error| Error::Config(error.to_string()))?;
        config.sql.validate().map_err(Error::Config)?;
        Ok(config)
    }
}

/// Adds labels of the form `key=value` to a store's configuration. An empty value, such as that of an unset
/// variable, adds nothing.
fn set_labels(config: &mut rutile_kv_server::Config, labels: &[String]) -> Result<()> {
    for label in labels {
        let Some((key, value)) = label.split_once('=') else {
            return Err(Error::Config(format!("--labels must have the form key=value, not \"{label}\"")));
        };
        if !value.trim().is_empty() {
            config.labels.insert(key.trim().into(), value.trim().into());
        }
    }
    Ok(())
}

/// Loads the PD configuration from a file and flags.
///
/// # Errors
///
/// Fails if the file cannot be read or parsed, or a value is invalid.
pub fn load_pd(args: &PdArgs) -> Result<rutile_pd::Config> {
    let mut config: rutile_pd::Config = read(args.common.config.as_deref(), "pd")?;
    set(&mut config.name, &args.name);
    set(&mut config.data_dir, &args.data_dir);
    set(&mut config.client_addr, &args.client_addr);
    set(&mut config.advertise_client_addr, &args.advertise_client_addr);
    set(&mut config.peer_addr, &args.peer_addr);
    set(&mut config.initial_cluster, &args.initial_cluster);
    config.replace |= args.replace;
    config.validate()?;
    Ok(config)
}

/// Loads a store's configuration from a file and flags.
///
/// # Errors
///
/// Fails with `Config` if the file cannot be read or parsed, or a value is invalid.
pub fn load_kv(args: &KvArgs) -> Result<rutile_kv_server::Config> {
    let mut config: rutile_kv_server::Config = read(args.common.config.as_deref(), "kv")?;
    set(&mut config.data_dir, &args.data_dir);
    set(&mut config.addr, &args.addr);
    set(&mut config.advertise_addr, &args.advertise_addr);
    set(&mut config.status_addr, &args.status_addr);
    set_labels(&mut config, &args.labels)?;
    config.validate().map_err(|e| Error::Config(e.to_string()))?;
    Ok(config)
}

/// Loads a SQL server's configuration from a file and flags.
///
/// # Errors
///
/// Fails with `Config` if the file cannot be read or parsed, or a value is invalid.
pub fn load_sql(args: &SqlArgs) -> Result<rutile_engine::config::Config> {
    let mut config: rutile_engine::config::Config = read(args.common.config.as_deref(), "sql")?;
    for (field, flag, name) in [
        (&mut config.addr, &args.addr, "--addr"),
        (&mut config.status_addr, &args.status_addr, "--status-addr"),
    ] {
        if let Some(text) = flag {
            *field = ports::resolve(text).map_err(|e| Error::Config(format!("{name} {text}: {e}")))?;
        }
    }
    set_option(&mut config.advertise_status_addr, &args.advertise_status_addr);
    set_option(&mut config.root_password_file, &args.root_password_file);
    config.ignore_stored_variables |= args.ignore_stored_variables;
    config.skip_grant_tables |= args.skip_grant_tables;
    set_option(&mut config.lower_case_table_names, &args.lower_case_table_names);
    config.validate().map_err(Error::Config)?;
    Ok(config)
}

/// Reads a TOML file whose top level stands for the table `root` of a node's file. Returns the defaults if
/// there is no path. The keys of [`Resources`] are skipped.
///
/// # Errors
///
/// Fails with `Config` if the file cannot be read, is not valid TOML or has an unknown key.
pub fn read<T: DeserializeOwned + Default>(path: Option<&Path>, root: &str) -> Result<T> {
    let Some(path) = path else { return Ok(T::default()) };
    let fail = |reason: String| Error::Config(format!("configuration file {}: {reason}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|e| fail(e.to_string()))?;
    let parsed = match text.parse::<toml::Table>() {
        Ok(mut table) => {
            let resource_keys = resources::KEYS.into_iter().filter_map(|key| table.remove(key)).count();
            let removed = old_keys::remove(&mut table, root);
            for key in &removed {
                // Logging starts only once the configuration is known.
                eprintln!(
                    "rutile: warning: configuration file {}: {key} no longer has an effect",
                    path.display()
                );
            }
            if old_keys::rename(&mut table, root).map_err(fail)? || !removed.is_empty() || resource_keys > 0 {
                // The line numbers of the rewritten text are not those of the file.
                return toml::from_str(&table.to_string()).map_err(|e| fail(e.message().to_string()));
            } else {
                toml::from_str(&text)
            }
        }
        Err(error) => Err(error),
    };
    parsed.map_err(|e| {
        let line =
            e.span().map(|span| text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1);
        fail(line.map_or_else(|| e.message().to_string(), |line| format!("line {line}: {}", e.message())))
    })
}

/// Returns whether neither a flag nor the file sets the status address of a separate SQL server.
#[must_use]
pub fn has_default_status_addr(args: &SqlArgs) -> bool {
    args.status_addr.is_none() && !file_sets(&args.common, &["status-addr", "status_addr"])
}

/// Returns whether the configuration file has one of these keys at its top level.
fn file_sets(common: &CommonArgs, keys: &[&str]) -> bool {
    let text = common.config.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
    let table = text.and_then(|text| text.parse::<toml::Table>().ok());
    table.is_some_and(|table| keys.iter().any(|key| table.contains_key(*key)))
}

/// Prints a configuration, including defaults, as TOML that can be read back.
///
/// # Errors
///
/// Fails with `Config` if it cannot be serialized.
pub fn print<T: Serialize>(resources: &Resources, config: &T) -> Result<()> {
    for text in [toml::to_string(resources), toml::to_string(config)] {
        print!("{}", text.map_err(|e| Error::Config(e.to_string()))?);
    }
    Ok(())
}

/// Returns the log level for any process other than the playground.
#[must_use]
pub fn log_level(common: &CommonArgs) -> &str {
    common.log_level.as_deref().unwrap_or("info")
}

fn set<T: Clone>(field: &mut T, flag: &Option<T>) {
    if let Some(value) = flag {
        *field = value.clone();
    }
}

fn set_option<T: Clone>(field: &mut Option<T>, flag: &Option<T>) {
    if flag.is_some() {
        field.clone_from(flag);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_file_and_unknown_keys_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rutile.toml");
        std::fs::write(&path, "stores = 3\nsql-port = 4001\n[pd]\nname = 'p'\n").unwrap();
        let common = CommonArgs { config: Some(path.clone()), ..CommonArgs::default() };
        let args = PlaygroundArgs { common, sql_port: Some(4002), ..PlaygroundArgs::default() };
        let config = PlaygroundConfig::load(&args).unwrap();
        assert_eq!((config.stores, config.sql_port, config.pd.name.as_str()), (3, 4002, "p"));

        std::fs::write(&path, "stores = 1\n\n[kv.raft]\nteck = 1\n").unwrap();
        let error = PlaygroundConfig::load(&args).unwrap_err().to_string();
        assert!(error.contains("teck") && error.contains("line 4"), "{error}");
    }

    #[test]
    fn default_config_round_trips() {
        let text = toml::to_string(&PlaygroundConfig::default()).unwrap();
        assert_eq!(toml::from_str::<PlaygroundConfig>(&text).unwrap(), PlaygroundConfig::default());
    }

    #[test]
    fn label_without_a_value_is_ignored() {
        let args = StartArgs { labels: vec!["zone=".into(), "host=h".into()], ..StartArgs::default() };
        let labels = NodeConfig::load(&args).unwrap().kv.labels;
        assert_eq!(labels.keys().collect::<Vec<_>>(), ["host"]);
    }

    #[test]
    fn duplicate_port_is_rejected() {
        let args = PlaygroundArgs { sql_port: Some(20161), kv: Some(3), ..PlaygroundArgs::default() };
        assert!(PlaygroundConfig::load(&args).unwrap_err().to_string().contains("20161"));
        let args = PlaygroundArgs { kv: Some(0), ..PlaygroundArgs::default() };
        assert!(PlaygroundConfig::load(&args).is_err());
    }
}
