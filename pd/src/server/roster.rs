//! The members of PD, including this process: their ids, addresses and releases.
//!
//! The knowledge has two sources. The replicated records are durable, but this member's copy may be behind.
//! An *introduction*, which a member sends when it connects, is current, but is kept only in memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prost::Message as _;
use rutile_proto::pdpb::Member;
use rutile_proto::pdpeerpb::Introduction;
use rutile_proto::release::Release;
use tokio::sync::Notify;
use tonic::Status;

use super::nodes::{NODE_MEMBER_LIST, removed_message};
use super::peers::local_introduction;
use super::release;
use crate::cluster::{self, CLUSTER_ID_KEY};
use crate::config::{self, Config};
use crate::error::Result;
use crate::members::{MemberRecord, Members, RECORD_PREFIX};
use crate::nodes::NodeRecord;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;

/// The members of the cluster, as this member knows them. Leaders and followers both keep a roster.
pub(super) struct Roster {
    /// The configuration of this member.
    pub config: Arc<Config>,
    pub members: Members,
    /// This member's copy of the replicated state, without a term binding.
    pub store: Arc<ReplicatedStore>,
    /// The other nodes of the `--join` list, if this process created the cluster. Their clocks vote until the
    /// group has several voters or a store is removed.
    pub founding_peers: Mutex<Vec<String>>,
    /// Cached cluster id, or 0 until it is known.
    cluster_id: AtomicU64,
    /// Latest introductions of the other members, by name.
    introductions: Mutex<HashMap<String, Introduction>>,
    /// Notified when an introduction is added or changed.
    introduced: Notify,
}

impl Roster {
    pub fn new(config: Arc<Config>, members: Members, store: Arc<ReplicatedStore>) -> Roster {
        // A recovery changes the cluster id, so the id with which the member joined counts only until the
        // member has the replicated state.
        let cluster_id = match store.system_get_u64(CLUSTER_ID_KEY) {
            0 => members.joined_cluster_id,
            stored => stored,
        };
        Roster {
            config,
            members,
            store,
            founding_peers: Mutex::default(),
            cluster_id: cluster_id.into(),
            introductions: Mutex::default(),
            introduced: Notify::new(),
        }
    }

    /// Returns the cluster id, or 0 until the first leader has generated it.
    pub fn cluster_id(&self) -> u64 {
        match self.cluster_id.load(Ordering::Relaxed) {
            0 => {
                let id = self.store.system_get_u64(CLUSTER_ID_KEY);
                self.cluster_id.store(id, Ordering::Relaxed);
                id
            }
            id => id,
        }
    }

    /// Returns the ids that the cluster had before its recoveries, oldest first.
    pub fn former_cluster_ids(&self) -> Vec<u64> {
        cluster::former_cluster_ids(&self.store.read())
    }

    /// Returns this member.
    pub fn member(&self) -> Member {
        Member {
            name: self.config.name.clone(),
            member_id: self.member_id(),
            peer_urls: vec![rutile_net::url(&self.members.local().peer_url)],
            client_urls: vec![self.config.client_url()],
            binary_version: format!("v{}", Release::current()),
            deploy_path: self.config.data_dir.display().to_string(),
            ..Default::default()
        }
    }

    /// Returns this member's id, derived from the cluster id and its name so that it is stable across
    /// restarts.
    pub fn member_id(&self) -> u64 {
        self.member_id_of(&self.config.name)
    }

    fn member_id_of(&self, name: &str) -> u64 {
        let hash = crc32fast::hash(name.as_bytes());
        ((self.cluster_id() << 32) ^ u64::from(hash)).max(1) & (u64::MAX >> 1)
    }

    /// Returns all voting members, sorted by name or, for nodes, by id.
    pub fn all_members(&self) -> Vec<Member> {
        if self.members.is_node {
            return self.store.membership().voters.iter().filter_map(|id| self.describe_node(*id)).collect();
        }
        let members = self.members.all().iter().map(|member| self.describe(member));
        members.collect()
    }

    /// Describes the member with this Raft id, unless it is unknown or has been removed.
    pub fn describe_by_raft_id(&self, id: u64) -> Option<Member> {
        if self.members.is_node {
            return self.describe_node(id);
        }
        Some(self.describe(self.members.by_raft_id(id)?))
    }

    fn describe(&self, member: &config::Member) -> Member {
        if *member == *self.members.local() {
            return self.member();
        }
        let record = self.member_record(&member.name).unwrap_or_default();
        Member {
            name: member.name.clone(),
            member_id: self.member_id_of(&member.name),
            peer_urls: vec![rutile_net::url(&self.peer_url(member))],
            client_urls: Some(record.client_url).into_iter().filter(|url| !url.is_empty()).collect(),
            binary_version: record.version,
            ..Default::default()
        }
    }

    fn describe_node(&self, id: u64) -> Option<Member> {
        if id == self.members.raft_id() {
            return Some(self.member());
        }
        let address = self.node_address(id)?;
        Some(Member {
            member_id: self.member_id_of(&address),
            peer_urls: vec![rutile_net::url(&address)],
            client_urls: vec![rutile_net::url(&address)],
            binary_version: self.node(id).map(|node| node.version).unwrap_or_default(),
            name: address,
            ..Default::default()
        })
    }

    /// Returns the Raft id of the voter with this member id.
    pub fn raft_id_of(&self, member_id: u64) -> Option<u64> {
        let has_id = |member: Member| member.member_id == member_id;
        self.store
            .membership()
            .voters
            .into_iter()
            .find(|id| self.describe_by_raft_id(*id).is_some_and(has_id))
    }

    /// Returns the replicated record of a member.
    pub fn member_record(&self, name: &str) -> Option<MemberRecord> {
        let record = self.store.system_get(&[RECORD_PREFIX, name.as_bytes()].concat())?;
        MemberRecord::decode(record).ok()
    }

    pub fn nodes(&self) -> Vec<NodeRecord> {
        NodeRecord::all(&self.store.read())
    }

    pub fn node(&self, id: u64) -> Option<NodeRecord> {
        NodeRecord::get(&self.store.read(), id)
    }

    pub fn knows_own_node(&self) -> bool {
        self.node(self.members.raft_id()).is_some()
    }

    /// Returns the PD addresses of the nodes that have not been removed, as far as this member knows them.
    pub fn node_addresses(&self) -> Vec<String> {
        self.nodes().into_iter().filter(|node| !node.is_removed).map(|node| node.address).collect()
    }

    /// Returns the node that now has the data directory which had this id and incarnation, unless it was
    /// removed.
    pub fn current_node(&self, id: u64, incarnation: u64) -> Option<NodeRecord> {
        let lineage = self.node(id).filter(|node| node.incarnation == incarnation)?.lineage();
        self.nodes().into_iter().find(|node| !node.is_removed && node.lineage() == lineage)
    }

    /// Returns whether the data directory which had this id and incarnation has rejoined under another id.
    pub fn has_rejoined(&self, id: u64, incarnation: u64) -> bool {
        self.members.is_node && self.current_node(id, incarnation).is_some_and(|node| node.id != id)
    }

    /// Returns the address of a node that has not been removed. An introduction may be newer than the local
    /// state.
    pub fn node_address(&self, id: u64) -> Option<String> {
        let record = self.node(id);
        if record.as_ref().is_some_and(|record| record.is_removed) {
            return None;
        }
        let introductions = self.introductions.lock();
        let introduced = introductions.values().find(|other| other.successor_id == id);
        introduced.map(|other| other.name.clone()).or(record.map(|record| record.address))
    }

    /// Returns the current Raft id and the peer URL of the member that has a send queue, unless it is
    /// unknown.
    pub fn locate_peer(&self, queue_id: u64) -> Option<(u64, String)> {
        if self.members.is_node {
            return Some((queue_id, self.node_address(queue_id)?));
        }
        let member = self.members.by_raft_id(queue_id)?;
        let successor_id = self.member_record(&member.name).map_or(0, |record| record.successor_id);
        Some((successor_id.max(queue_id), self.peer_url(member)))
    }

    /// Returns a member's peer URL. A replacement member may have a different URL from the configured one.
    pub fn peer_url(&self, member: &config::Member) -> String {
        let introduced = self
            .introductions
            .lock()
            .get(&member.name)
            .map(|introduction| (introduction.successor_id, introduction.peer_url.clone()));
        let stored = self.member_record(&member.name).map(|record| (record.successor_id, record.peer_url));
        introduced
            .max(stored)
            .filter(|(successor_id, _)| *successor_id != 0)
            .map_or_else(|| member.peer_url.clone(), |(_, url)| url)
    }

    /// Returns this member's identity, as sent to the other members.
    pub fn introduction(&self) -> Introduction {
        local_introduction(&self.config, &self.members, self.cluster_id())
    }

    /// Returns this member's identity, and how far the member with this Raft id has acknowledged the log.
    pub fn introduction_to(&self, receiver_id: u64) -> Introduction {
        Introduction {
            receiver_id,
            receiver_index: self.store.acknowledged_index(receiver_id),
            ..self.introduction()
        }
    }

    pub fn raft_id_of_introduction(&self, other: &Introduction) -> u64 {
        let member = self.members.all().iter().find(|member| member.name == other.name);
        member.map_or(0, |member| member.raft_id).max(other.successor_id)
    }

    /// Retires this member if it lacks entries that it has acknowledged. The introduction must have been
    /// checked, because a foreign or removed member is not to be believed.
    pub async fn check_not_outdated(&self, other: &Introduction) -> Result<()> {
        if other.receiver_id != self.members.raft_id() {
            return Ok(());
        }
        self.store.check_acknowledged(other.receiver_index).await
    }

    pub fn check_introduction(&self, other: &Introduction) -> std::result::Result<(), Status> {
        let checked = if self.members.is_node {
            self.check_node_introduction(other)
        } else {
            self.members.check(other, self.cluster_id(), self.member_record(&other.name).as_ref())
        };
        let release = Release::parse(&other.version);
        checked
            .and_then(|()| release.map_or(Ok(()), |release| release::check(&self.store, release)))
            .map_err(Status::failed_precondition)
    }

    /// Validates the introduction of another node. A node without a record is accepted, because it may have
    /// joined after the last entry that this member has applied.
    fn check_node_introduction(&self, other: &Introduction) -> std::result::Result<(), String> {
        let name = &other.name;
        let local_name = &self.config.name;
        let cluster_id = self.cluster_id();
        if other.members != NODE_MEMBER_LIST {
            return Err(format!("{name} was started with `rutile pd`, but {local_name} with `rutile start`"));
        }
        if other.cluster_id != cluster_id {
            let other_id = other.cluster_id;
            return Err(format!(
                "{name} belongs to cluster {other_id}, but {local_name} to cluster {cluster_id}"
            ));
        }
        match self.node(other.successor_id) {
            Some(node) if node.is_removed || node.incarnation != other.incarnation => {
                Err(removed_message(node.id))
            }
            _ => Ok(()),
        }
    }

    pub fn record_introduction(&self, other: Introduction) {
        let other = Introduction { receiver_id: 0, receiver_index: 0, ..other };
        let mut introductions = self.introductions.lock();
        if introductions.get(&other.name) != Some(&other) {
            // The name of a node is its address, which may have changed.
            introductions
                .retain(|_, known| !self.members.is_node || known.successor_id != other.successor_id);
            introductions.insert(other.name.clone(), other);
            self.introduced.notify_one();
        }
    }

    /// Falls back to the recorded address of a node that cannot be reached at the address in its
    /// introduction.
    pub fn forget_node_introduction(&self, id: u64) {
        if self.members.is_node && self.node(id).is_some() {
            self.introductions.lock().retain(|_, other| other.successor_id != id);
        }
    }

    /// Returns the release that a member has named in its latest introduction.
    pub fn introduced_release(&self, name: &str) -> Option<Release> {
        self.introductions.lock().get(name).and_then(|other| Release::parse(&other.version))
    }

    /// Waits until an introduction is added or changed.
    pub async fn wait_for_introduction(&self) {
        self.introduced.notified().await;
    }

    /// Persists the members' introductions that differ from their stored records.
    pub async fn record_members(&self, store: &ReplicatedStore) -> Result<()> {
        if self.members.is_node {
            return Ok(());
        }
        let mut batch = SystemBatch::default();
        let mut introductions = self.introductions.lock().clone();
        introductions.insert(self.members.local().name.clone(), self.introduction());
        for (name, introduction) in introductions {
            let key = [RECORD_PREFIX, name.as_bytes()].concat();
            let record = MemberRecord {
                incarnation: introduction.incarnation,
                client_url: introduction.client_url,
                version: introduction.version,
                successor_id: introduction.successor_id,
                peer_url: introduction.peer_url,
            };
            let stored = self.member_record(&name);
            if stored.as_ref() == Some(&record) {
                continue;
            }
            if stored.is_some_and(|existing| !existing.admits(record.incarnation, record.successor_id))
                && self.members.is_multi_member()
            {
                continue; // This member is rejected when it next introduces itself.
            }
            batch = batch.put(key, record.encode_to_vec());
        }
        if !batch.puts.is_empty() {
            store.write_system(batch).await?;
        }
        let records = self.members.peers().filter_map(|member| self.member_record(&member.name));
        store
            .set_successors(
                records
                    .filter(|record| record.incarnation != 0 && record.successor_id != 0)
                    .map(|record| record.successor_id)
                    .collect(),
            )
            .await;
        Ok(())
    }
}
