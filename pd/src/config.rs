//! Configuration of a placement driver.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Everything that can be set; unknown names are refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// Where the log and the snapshots live.
    pub data_dir: PathBuf,
    /// `host:port` to listen on for gRPC and HTTP.
    pub client_addr: String,
    /// `host:port` that clients are told; empty = `client-addr`.
    pub advertise_client_addr: String,
    /// `host:port` for the other members.
    pub peer_addr: String,
    /// `name=http://host:port,…` of all members; empty = this one alone.
    pub initial_cluster: String,
    /// With an empty data directory: take the place of the member of this name, whose directory is lost for good.
    pub replace: bool,
    /// Without news of a leader for this to twice this time, another member stands for election.
    pub election_timeout_ms: u64,
    /// How far ahead of the clock the timestamp window is persisted.
    pub tso_window_ms: u64,
    /// Replicas per region.
    pub replicas_max: u32,
    /// The log is replaced by a snapshot when it is longer than this.
    pub log_size_bytes_max: u64,
    /// How often watches that ask for it are told how far they are.
    pub watch_progress_interval_ms: u64,
    /// A store that was silent for so long counts as disconnected.
    pub store_disconnected_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            name: "pd-1".into(),
            data_dir: PathBuf::from("./rutile-pd-data"),
            client_addr: "127.0.0.1:2379".into(),
            advertise_client_addr: String::new(),
            peer_addr: "127.0.0.1:2380".into(),
            initial_cluster: String::new(),
            replace: false,
            election_timeout_ms: 600,
            tso_window_ms: 3_000,
            replicas_max: 3,
            log_size_bytes_max: 8 << 20,
            watch_progress_interval_ms: 600_000,
            store_disconnected_ms: 20_000,
        }
    }
}

impl Config {
    /// What clients dial, with its scheme.
    #[must_use]
    pub fn client_url(&self) -> String {
        let addr = if self.advertise_client_addr.is_empty() {
            &self.client_addr
        } else {
            &self.advertise_client_addr
        };
        rutile_net::url(addr)
    }

    /// Whether there are other members.
    #[must_use]
    pub fn is_group(&self) -> bool {
        self.initial_cluster.split(',').filter(|member| !member.trim().is_empty()).count() > 1
    }

    /// What other members dial, with its scheme.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("http://{}", self.peer_addr)
    }

    /// Refuses settings that cannot work together.
    pub fn validate(&self) -> Result<()> {
        let fail = |what: &str| Err(Error::Config(what.into()));
        if self.name.is_empty() {
            return fail("name must not be empty: clients skip members without a name");
        }
        if !(100..=60_000).contains(&self.tso_window_ms) {
            return fail("tso-window-ms must be between 100 and 60000");
        }
        if self.replicas_max == 0 {
            return fail("replicas-max must be at least 1");
        }
        if self.watch_progress_interval_ms == 0 {
            return fail("watch-progress-interval-ms must be at least 1");
        }
        if self.log_size_bytes_max < 4096 {
            return fail("log-size-bytes-max must be at least 4096");
        }
        if !(100..=60_000).contains(&self.election_timeout_ms) {
            return fail("election-timeout-ms must be between 100 and 60000");
        }
        initial_members(self)?;
        Ok(())
    }
}

/// One of the configured members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its seat, and the raft id of the first one there: its place in the list sorted by name, from 1.
    pub raft_id: u64,
    /// Its name.
    pub name: String,
    /// `http://host:port` for the other members.
    pub peer_url: String,
}

/// Parses `initial-cluster`. Returns the members sorted by name, and the index of this member among them.
pub(crate) fn initial_members(config: &Config) -> Result<(Vec<Member>, usize)> {
    let fail = |text: String| Err(Error::Config(text));
    let mut all = Vec::new();
    for part in config.initial_cluster.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return fail(format!("initial-cluster must read name=http://host:port,…, not \"{part}\""));
        };
        // Whether TLS is spoken is not said here, and may change.
        let url = url.trim_end_matches('/').replacen("https://", "http://", 1);
        if url.strip_prefix("http://").is_none_or(|address| !address.contains(':') || address.contains('/')) {
            return fail(format!("initial-cluster: \"{url}\" is not http://host:port"));
        }
        if all.iter().any(|m: &Member| m.name == name || m.peer_url == url) {
            return fail(format!("initial-cluster names {name} or {url} twice"));
        }
        all.push(Member { raft_id: 0, name: name.into(), peer_url: url });
    }
    if all.is_empty() {
        all.push(Member { raft_id: 0, name: config.name.clone(), peer_url: config.peer_url() });
    }
    if !matches!(all.len(), 1 | 3 | 5) {
        return fail(format!("initial-cluster names {} members; 1, 3 or 5 are supported", all.len()));
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    for (raft_id, member) in (1..).zip(&mut all) {
        member.raft_id = raft_id;
    }
    let Some(own) = all.iter().position(|member| member.name == config.name) else {
        return fail(format!("initial-cluster does not name this member, \"{}\"", config.name));
    };
    Ok((all, own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_keys_are_named() {
        let error = toml::from_str::<Config>("nam = 'x'").unwrap_err().to_string();
        assert!(error.contains("nam"), "{error}");
        let config: Config = toml::from_str("name = 'x'\ntso-window-ms = 500").unwrap();
        assert_eq!((config.name.as_str(), config.tso_window_ms), ("x", 500));
        let printed = toml::to_string(&Config::default()).unwrap();
        assert_eq!(toml::from_str::<Config>(&printed).unwrap(), Config::default());
    }

    #[test]
    fn validation() {
        assert!(Config::default().validate().is_ok());
        let two = Config { initial_cluster: "pd-1=http://a:1,pd-2=http://b:1".into(), ..Config::default() };
        assert!(two.validate().unwrap_err().to_string().contains("2 members"));
        assert!(Config { tso_window_ms: 0, ..Config::default() }.validate().is_err());
    }
}
