//! PD configuration.

use std::path::PathBuf;

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_encryption::MasterKey;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Configuration of a PD member. Unknown keys are rejected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// Directory for the Raft log and snapshots.
    pub data_dir: PathBuf,
    /// `host:port` to listen on for gRPC and HTTP.
    pub client_addr: String,
    /// `host:port` advertised to clients. Defaults to `client-addr` if empty.
    pub advertise_client_addr: String,
    /// `host:port` to listen on for other members.
    pub peer_addr: String,
    /// All members as `name=http://host:port,…`. Empty for a single member.
    pub initial_cluster: String,
    /// Replaces the member of the same name after it has permanently lost its data. Requires an empty data
    /// directory.
    pub replace: bool,
    /// Raft election timeout. The actual timeout is randomized between this value and twice this value.
    pub election_timeout: ReadableDuration,
    /// Distance between the clock and the persisted end of the timestamp window.
    pub tso_window: ReadableDuration,
    /// Number of replicas per region.
    pub replicas_max: u32,
    /// Raft log size above which the log is compacted into a snapshot, unless the last snapshot is over twice
    /// as large.
    pub log_size_max: ByteSize,
    /// Interval of progress notifications for watches that request them.
    pub watch_progress_interval: ReadableDuration,
    /// Time without a heartbeat after which a store is considered disconnected.
    pub store_disconnected: ReadableDuration,
    /// The master key, with which the log and the snapshots are encrypted.
    #[serde(skip)]
    pub master_key: Option<MasterKey>,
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
            election_timeout: ReadableDuration::ms(600),
            tso_window: ReadableDuration::ms(3_000),
            replicas_max: 3,
            log_size_max: ByteSize::mib(8),
            watch_progress_interval: ReadableDuration::ms(600_000),
            store_disconnected: ReadableDuration::ms(20_000),
            master_key: None,
        }
    }
}

impl Config {
    /// Returns the advertised client URL, including the scheme.
    #[must_use]
    pub fn client_url(&self) -> String {
        let addr = if self.advertise_client_addr.is_empty() {
            &self.client_addr
        } else {
            &self.advertise_client_addr
        };
        rutile_net::url(addr)
    }

    /// Returns whether more than one member is configured.
    #[must_use]
    pub fn is_multi_member(&self) -> bool {
        self.initial_cluster.split(',').filter(|member| !member.trim().is_empty()).count() > 1
    }

    /// Returns the peer URL, including the scheme.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("http://{}", self.peer_addr)
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns `Error::Config` if a value is out of range or `initial-cluster` is invalid.
    pub fn validate(&self) -> Result<()> {
        let fail = |message: &str| Err(Error::Config(message.into()));
        if self.name.is_empty() {
            return fail("name must not be empty: clients skip members without a name");
        }
        if !(100..=60_000).contains(&self.tso_window.as_ms()) {
            return fail("tso-window must be between 100ms and 60s");
        }
        if self.replicas_max == 0 {
            return fail("replicas-max must be at least 1");
        }
        if self.watch_progress_interval.as_ms() == 0 {
            return fail("watch-progress-interval must be at least 1ms");
        }
        if self.log_size_max.bytes() < 4096 {
            return fail("log-size-max must be at least 4KiB");
        }
        if !(100..=60_000).contains(&self.election_timeout.as_ms()) {
            return fail("election-timeout must be between 100ms and 60s");
        }
        initial_members(self)?;
        Ok(())
    }
}

/// A configured member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's slot, which is also its initial Raft id: its 1-based position in the list sorted by name.
    pub raft_id: u64,
    /// Member name.
    pub name: String,
    /// Peer URL, as `http://host:port`.
    pub peer_url: String,
}

/// Parses `initial-cluster`. Returns the members sorted by name, and the index of this member among them.
pub(crate) fn initial_members(config: &Config) -> Result<(Vec<Member>, usize)> {
    let fail = |text: String| Err(Error::Config(text));
    let mut members = Vec::new();
    for part in config.initial_cluster.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return fail(format!("initial-cluster must read name=http://host:port,…, not \"{part}\""));
        };
        // The scheme is not part of the identity, because TLS may be enabled later.
        let url = url.trim_end_matches('/').replacen("https://", "http://", 1);
        if url.strip_prefix("http://").is_none_or(|address| !address.contains(':') || address.contains('/')) {
            return fail(format!("initial-cluster: \"{url}\" is not http://host:port"));
        }
        if members.iter().any(|m: &Member| m.name == name || m.peer_url == url) {
            return fail(format!("initial-cluster names {name} or {url} twice"));
        }
        members.push(Member { raft_id: 0, name: name.into(), peer_url: url });
    }
    if members.is_empty() {
        members.push(Member { raft_id: 0, name: config.name.clone(), peer_url: config.peer_url() });
    }
    if !matches!(members.len(), 1 | 3 | 5) {
        return fail(format!("initial-cluster names {} members; 1, 3 or 5 are supported", members.len()));
    }
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for (raft_id, member) in (1..).zip(&mut members) {
        member.raft_id = raft_id;
    }
    let Some(local_index) = members.iter().position(|member| member.name == config.name) else {
        return fail(format!("initial-cluster does not name this member, \"{}\"", config.name));
    };
    Ok((members, local_index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_keys_are_reported() {
        let error = toml::from_str::<Config>("nam = 'x'").unwrap_err().to_string();
        assert!(error.contains("nam"), "{error}");
        let config: Config = toml::from_str("name = 'x'\ntso-window = '500ms'").unwrap();
        assert_eq!((config.name.as_str(), config.tso_window.as_ms()), ("x", 500));
        let printed = toml::to_string(&Config::default()).unwrap();
        assert_eq!(toml::from_str::<Config>(&printed).unwrap(), Config::default());
    }

    #[test]
    fn invalid_values_are_rejected() {
        assert!(Config::default().validate().is_ok());
        let two = Config { initial_cluster: "pd-1=http://a:1,pd-2=http://b:1".into(), ..Config::default() };
        assert!(two.validate().unwrap_err().to_string().contains("2 members"));
        assert!(Config { tso_window: ReadableDuration::ms(0), ..Config::default() }.validate().is_err());
    }
}
