//! PD membership: the configured member list and each member's identity.
//!
//! The list is fixed when the data directory is created. A member is rejected if it has a different list,
//! belongs to another cluster or has lost its data directory, because a member that forgot its votes could
//! elect a leader that lacks acknowledged writes. A replacement member (successor) has the same name and slot
//! as the lost one, but a new, larger Raft id. A member whose log is damaged or outdated becomes its own
//! successor.
//!
//! The member of a [node](crate::nodes) lists only itself, and learns the others from the replicated state.

use std::path::Path;

use serde::{Deserialize, Serialize};

use rutile_proto::pdpeerpb::Introduction;

use crate::config::{Config, Member, initial_members};
use crate::error::{Error, Result};
use crate::replicated::{ELECTION_TIMEOUT_FILE, MEMBER_SLOTS};
use crate::state_file;

/// File in the data directory that identifies its member.
pub(crate) const IDENTITY_FILE: &str = "member.toml";
/// Key prefix of the replicated records `member/<name>` → [`MemberRecord`].
pub const RECORD_PREFIX: &[u8] = b"member/";

/// The replicated record of a member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberRecord {
    /// Random id generated when the member's data directory was created.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// Client URL, as `http://host:port`.
    #[prost(string, tag = "2")]
    pub client_url: String,
    /// Version of the member's binary.
    #[prost(string, tag = "3")]
    pub version: String,
    /// The member's Raft id if it replaced another member, otherwise 0.
    #[prost(uint64, tag = "4")]
    pub successor_id: u64,
    /// Peer URL.
    #[prost(string, tag = "5")]
    pub peer_url: String,
}

impl MemberRecord {
    /// Returns whether a member with this identity is the recorded member or a later replacement.
    #[must_use]
    pub fn admits(&self, incarnation: u64, successor_id: u64) -> bool {
        incarnation == self.incarnation || successor_id > self.successor_id
    }
}

/// The member list and the identity of the local member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    members: Vec<Member>,
    local_index: usize,
    /// Random id of the local data directory.
    pub incarnation: u64,
    /// The local member's Raft id if it replaced another member or joined a running group, otherwise 0.
    pub successor_id: u64,
    /// Whether the local member is part of a node.
    pub is_node: bool,
    /// The id of the cluster if the local member joined it as a node, otherwise 0.
    pub joined_cluster_id: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    name: String,
    members: String,
    incarnation: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    successor_id: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined_cluster_id: Option<u64>,
}

fn new_successor_id(member: &Member) -> u64 {
    rutile_base::clock::now_ms() * MEMBER_SLOTS + member.raft_id
}

impl Members {
    /// Parses the member list from the configuration.
    ///
    /// # Errors
    ///
    /// Returns `Error::Config` if the list is malformed, has duplicates, omits this member or does not have
    /// 1, 3 or 5 members.
    pub fn parse(config: &Config) -> Result<Self> {
        let (members, local_index) = initial_members(config)?;
        let successor_id =
            if config.replace && members.len() > 1 { new_successor_id(&members[local_index]) } else { 0 };
        Ok(Members {
            members,
            local_index,
            incarnation: 0,
            successor_id,
            is_node: false,
            joined_cluster_id: 0,
        })
    }

    /// Returns whether a data directory already belongs to a member.
    #[must_use]
    pub fn is_claimed(dir: &Path) -> bool {
        dir.join(IDENTITY_FILE).exists() || dir.join("raft").exists()
    }

    /// Returns whether a release before 0.5.0 was the last to use a data directory. It only reads.
    ///
    /// Later releases keep a copy of each of the two state files. The loss of one copy is
    /// merely damage.
    #[must_use]
    pub fn is_from_old_release(dir: &Path) -> bool {
        let identity = dir.join(IDENTITY_FILE);
        let election_timeout = dir.join("raft").join(ELECTION_TIMEOUT_FILE);
        identity.exists() && !state_file::has_copy(&identity) && !state_file::has_copy(&election_timeout)
    }

    /// Writes this member's identity to a new data directory, or verifies the identity of an existing one.
    ///
    /// # Errors
    ///
    /// Returns `Error::Config` if the directory belongs to another member or cluster. Also fails if the
    /// identity file is unreadable, unwritable or corrupt.
    pub fn claim(&mut self, dir: &Path) -> Result<()> {
        let path = dir.join(IDENTITY_FILE);
        let members = self.to_initial_cluster();
        let Some(text) = state_file::read(&path)? else { return self.create(dir) };
        let corrupt = |reason: String| Error::Corrupt { path: path.clone(), offset: 0, reason };
        let identity: Identity = toml::from_str(&text).map_err(|e| corrupt(e.message().into()))?;
        let mismatch = |stored: &str, configured: &str| {
            let dir = dir.display();
            Err(Error::Config(format!(
                "data directory {dir} was created for {stored}, but the configuration says {configured}"
            )))
        };
        if identity.name != self.local().name && self.is_multi_member() {
            return mismatch(&format!("member {}", identity.name), &format!("member {}", self.local().name));
        }
        let is_single = |list: &str| !list.contains(',');
        if identity.members != members && (!is_single(&identity.members) || self.is_multi_member()) {
            return mismatch(&identity.members, &members);
        }
        if identity.joined_cluster_id.is_some() && !self.is_node {
            let dir = dir.display();
            return Err(Error::Config(format!("{dir} belongs to a node of a cluster; use `rutile start`")));
        }
        self.joined_cluster_id = identity.joined_cluster_id.unwrap_or(0);
        self.successor_id = identity.successor_id.unwrap_or(0);
        self.incarnation =
            u64::from_str_radix(&identity.incarnation, 16).map_err(|e| corrupt(e.to_string()))?;
        Ok(())
    }

    fn create(&mut self, dir: &Path) -> Result<()> {
        if self.is_multi_member() && dir.join("raft").is_dir() {
            let dir = dir.display();
            let members = self.to_initial_cluster();
            return Err(Error::Config(format!(
                "data directory {dir} was created by a single-member PD, but the \
                 configuration says {members}"
            )));
        }
        if self.incarnation == 0 {
            self.incarnation = rand::random::<u64>().max(1);
        }
        self.save(dir)
    }

    /// Gives the local member the identity of its own replacement, in memory.
    pub(crate) fn become_successor(&mut self) {
        self.successor_id = new_successor_id(self.local()).max(self.raft_id() + MEMBER_SLOTS);
        self.incarnation = rand::random::<u64>().max(1);
    }

    /// Durably writes the local member's identity to a data directory.
    pub(crate) fn save(&self, dir: &Path) -> Result<()> {
        let identity = Identity {
            name: self.local().name.clone(),
            members: self.to_initial_cluster(),
            incarnation: format!("{:016x}", self.incarnation),
            successor_id: Some(self.successor_id).filter(|id| *id != 0),
            joined_cluster_id: Some(self.joined_cluster_id).filter(|id| *id != 0),
        };
        let text = toml::to_string(&identity).map_err(|e| Error::Config(e.to_string()))?;
        state_file::write(&dir.join(IDENTITY_FILE), &text)
    }

    /// Returns the local member.
    #[must_use]
    pub fn local(&self) -> &Member {
        &self.members[self.local_index]
    }

    /// Returns the local member's Raft id.
    #[must_use]
    pub fn raft_id(&self) -> u64 {
        self.successor_id.max(self.local().raft_id)
    }

    /// Loads the member list from a data directory.
    ///
    /// # Errors
    ///
    /// Fails if the identity file is missing or invalid.
    pub fn from_dir(dir: &Path) -> Result<Self> {
        let path = dir.join(IDENTITY_FILE);
        let text =
            state_file::read(&path)?.ok_or_else(|| Error::io(path)(std::io::ErrorKind::NotFound.into()))?;
        let Identity { name, members, joined_cluster_id, .. } =
            toml::from_str(&text).map_err(|e| Error::Config(e.to_string()))?;
        let mut members = Members::parse(&Config { name, initial_cluster: members, ..Config::default() })?;
        members.is_node = joined_cluster_id.is_some();
        members.claim(dir)?;
        Ok(members)
    }

    /// Returns all members, sorted by name.
    #[must_use]
    pub fn all(&self) -> &[Member] {
        &self.members
    }

    /// Returns all members except the local one.
    pub fn peers(&self) -> impl Iterator<Item = &Member> {
        let local_id = self.local().raft_id;
        self.members.iter().filter(move |member| member.raft_id != local_id)
    }

    /// Returns the member whose slot matches `raft_id`.
    #[must_use]
    pub fn by_raft_id(&self, raft_id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.raft_id == raft_id % MEMBER_SLOTS)
    }

    /// Returns whether the group has, or may get, other members.
    #[must_use]
    pub fn may_have_peers(&self) -> bool {
        self.is_node || self.is_multi_member()
    }

    /// Returns whether the list has more than one member.
    #[must_use]
    pub fn is_multi_member(&self) -> bool {
        self.members.len() > 1
    }

    /// Formats the list in `initial-cluster` syntax, sorted by name.
    #[must_use]
    pub fn to_initial_cluster(&self) -> String {
        let entries: Vec<String> =
            self.members.iter().map(|m| format!("{}={}", m.name, m.peer_url)).collect();
        entries.join(",")
    }

    /// Validates the introduction of another member. `cluster_id` is the local cluster id (0 if not yet
    /// known), and `stored` is the other member's stored record.
    ///
    /// # Errors
    ///
    /// Returns the reason for rejection if the member list, name, cluster id or data directory does not
    /// match.
    pub fn check(
        &self,
        other: &Introduction,
        cluster_id: u64,
        stored: Option<&MemberRecord>,
    ) -> std::result::Result<(), String> {
        let local_name = &self.local().name;
        let name = &other.name;
        let list = self.to_initial_cluster();
        // A replacement member may have a different address.
        let names = other.members.split(',').filter_map(|member| member.split('=').next());
        let has_moved = (self.successor_id != 0 || other.successor_id != 0)
            && names.eq(self.members.iter().map(|member| &member.name));
        if other.members != list && !has_moved {
            return Err(format!(
                "member {name} has initial-cluster {}, but {local_name} has {list}",
                other.members
            ));
        }
        if name == local_name || !self.members.iter().any(|member| member.name == *name) {
            return Err(format!("{name} introduced itself to {local_name}: two members have one name"));
        }
        if cluster_id != 0 && other.cluster_id != 0 && other.cluster_id != cluster_id {
            return Err(format!(
                "member {name} belongs to cluster {}, but {local_name} belongs to cluster {cluster_id}",
                other.cluster_id
            ));
        }
        match stored {
            Some(record) if !record.admits(other.incarnation, other.successor_id) => Err(format!(
                "member {name} has another data directory than before: a member that lost its directory cannot \
                 come back; start one in its place on an empty directory, with --replace"
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(name: &str, members: &str) -> Config {
        Config { name: name.into(), initial_cluster: members.into(), ..Config::default() }
    }

    const THREE: &str = "c=http://h3:1,a=http://h1:1,b=http://h2:1";

    #[test]
    fn lists_are_sorted_and_strict() {
        let members = Members::parse(&config("b", THREE)).unwrap();
        assert_eq!((members.local().raft_id, members.is_multi_member()), (2, true));
        assert_eq!(members.to_initial_cluster(), "a=http://h1:1,b=http://h2:1,c=http://h3:1");
        assert_eq!(members.peers().map(|m| m.raft_id).collect::<Vec<_>>(), [1, 3]);
        assert!(!Members::parse(&config("x", "")).unwrap().is_multi_member());
        for (name, bad, word) in [
            ("a", "a=http://h1:1,b=http://h2:1", "1, 3 or 5"),
            ("d", THREE, "does not name"),
            ("a", "a=h1:1,b=http://h2:1,c=http://h3:1", "http://host:port"),
            ("a", "a=http://h:1,b=http://h:1,c=http://h3:1", "twice"),
            ("a", "a", "must read"),
        ] {
            let error = Members::parse(&config(name, bad)).unwrap_err().to_string();
            assert!(error.contains(word), "{bad}: {error}");
        }
    }

    #[test]
    fn data_directory_belongs_to_one_member() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Members::parse(&config("b", THREE)).unwrap();
        first.claim(dir.path()).unwrap();
        let mut again = Members::parse(&config("b", THREE)).unwrap();
        again.claim(dir.path()).unwrap();
        assert_eq!(again, first);
        let mut other = Members::parse(&config("a", THREE)).unwrap();
        assert!(other.claim(dir.path()).unwrap_err().to_string().contains("member b"));
        let moved = "a=http://h1:1,b=http://h2:1,c=http://h4:1";
        let mut other = Members::parse(&config("b", moved)).unwrap();
        assert!(other.claim(dir.path()).unwrap_err().to_string().contains("h4"));
    }

    #[test]
    fn mismatched_introductions_are_rejected() {
        let members = Members::parse(&config("a", THREE)).unwrap();
        let good = Introduction {
            name: "b".into(),
            members: members.to_initial_cluster(),
            cluster_id: 7,
            incarnation: 1,
            ..Default::default()
        };
        let stored = MemberRecord { incarnation: 1, ..Default::default() };
        assert_eq!(members.check(&good, 7, Some(&stored)), Ok(()));
        assert_eq!(members.check(&good, 0, None), Ok(()));
        let rejection = |other: Introduction| members.check(&other, 7, Some(&stored)).unwrap_err();
        assert!(
            rejection(Introduction { members: "b=http://x:1".into(), ..good.clone() })
                .contains("initial-cluster")
        );
        assert!(rejection(Introduction { cluster_id: 8, ..good.clone() }).contains("cluster 8"));
        assert!(rejection(Introduction { incarnation: 2, ..good.clone() }).contains("lost its directory"));
        assert!(rejection(Introduction { name: "a".into(), ..good }).contains("one name"));
    }
}
