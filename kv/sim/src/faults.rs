//! Fault injection (nemesis) and random administrative operations for the simulation.

use std::sync::Arc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use rand::RngExt;
use rand::seq::SliceRandom;
use rutile_kv_raftstore::apply::conf_change::is_joint;
use rutile_kv_raftstore::worker::log_gc;
use rutile_kv_raftstore::{RaftKv, sim_hooks};
use rutile_kv_txn::import::Importer;
use rutile_proto::import_sstpb::{Pair, SstMeta, WriteBatch};
use rutile_proto::metapb::{self, PeerRole};

use super::net::FaultRates;
use super::world::{MS, World};

impl World {
    /// Performs a random split, merge or leader transfer.
    pub(super) fn random_region_change(&mut self) {
        match self.rng.random_range(0..10) {
            0..4 => self.split(),
            4..8 => self.merge(),
            _ => self.transfer(),
        }
    }

    /// Mixes SST ingestion with region changes and faults.
    pub(super) fn random_ingest_step(&mut self) {
        match self.rng.random_range(0..10) {
            0..3 => self.ingest(),
            3..8 => self.random_region_change(),
            _ => self.random_fault(),
        }
    }

    /// Ingests a file that has reached only a bare majority of the region's stores.
    fn ingest(&mut self) {
        let key = self.random_key();
        let Some((leader, region)) = self.leader(&key) else { return };
        let mut followers: Vec<usize> = region.peers.iter().map(|p| self.index_of(p.store_id())).collect();
        followers.retain(|i| *i != leader && self.store(*i).is_some());
        followers.shuffle(&mut self.rng);
        let Some(recipients) = followers.get(..region.peers.len() / 2) else { return };
        self.ingest_at(key, recipients);
    }

    /// Ingests a file with `key` that has reached only the leader of its region and the nodes `recipients`.
    pub(super) fn ingest_at(&mut self, key: bytes::Bytes, recipients: &[usize]) {
        let Some((leader, region)) = self.leader(&key) else { return };
        self.record("ingest", &[region.id]);
        let uuid = self.now.to_be_bytes().to_vec().into();
        let meta =
            SstMeta { uuid, region_id: region.id, region_epoch: region.region_epoch, ..Default::default() };
        let batch = WriteBatch { commit_ts: self.now, pairs: vec![Pair { key, value: "filed".into() }] };
        let write = |i: usize| {
            let importer = Importer::new(Arc::clone(self.store(i).expect("the store is running")));
            importer.write(&meta, [batch.clone()].into_iter()).expect("a file can be written")
        };
        recipients.iter().for_each(|i| drop(write(*i)));
        let files = write(leader);
        let store = Arc::clone(self.store(leader).expect("the store is running"));
        self.spawn_admin(leader, format!("ingest {}", region.id()), async move {
            drop(store.ingest(&store.context_for(&region), files).await)
        });
    }

    /// Truncates a store's logs or crashes a store.
    pub(super) fn random_truncate_or_crash(&mut self) {
        match self.rng.random_range(0..10) {
            0..6 => self.truncate_random_logs(),
            _ => {
                let i = self.random_node();
                self.crash(i, 20 * MS);
            }
        }
    }

    /// Injects one random fault or administrative operation.
    pub(super) fn random_fault(&mut self) {
        match self.rng.random_range(0..100) {
            0..12 => self.split(),
            12..24 => self.merge(),
            24..32 => self.transfer(),
            32..48 => self.change_members(),
            48..56 => self.truncate_random_logs(),
            56..60 => self.flush(),
            60..63 => self.check_consistency(),
            63..71 => self.partition(),
            71..77 => self.degrade_network(),
            77..82 => self.heal_network(),
            82..87 => {
                let i = self.random_node();
                let downtime = self.rng.random_range(MS..500 * MS);
                self.crash(i, downtime);
            }
            87..92 => {
                let n = self.rng.random_range(1..120);
                sim_hooks::crash_in(Some(n));
            }
            92..96 => {
                let i = self.random_node();
                let until = self.now + self.rng.random_range(MS..400 * MS);
                self.nodes[i].paused_until = until;
            }
            _ => {
                let i = self.random_node();
                let jump = self.rng.random_range(MS..2000 * MS);
                self.advance_clock(i, jump);
            }
        }
    }

    fn random_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.len())
    }

    pub(super) fn random_key(&mut self) -> bytes::Bytes {
        self.split_keys[self.rng.random_range(0..self.split_keys.len())].clone()
    }

    /// Heals all faults.
    pub(super) fn heal(&mut self) {
        self.heal_network();
        for node in &mut self.nodes {
            node.paused_until = 0;
            node.restart_at = node.restart_at.min(self.now);
        }
    }

    pub(super) fn heal_network(&mut self) {
        self.record("heal network", &[]);
        // Both ends notice that the connection was dead.
        for (from, to) in std::mem::take(&mut self.net.blocked_links) {
            for (local, remote) in [(from, to), (to, from)] {
                if let Some(live) = &self.nodes[self.index_of(local)].live {
                    live.router.store_unreachable(remote);
                }
            }
        }
        self.net.renewing_stores.clear();
        self.net.fault_rates = FaultRates::default();
    }

    pub(super) fn degrade_network(&mut self) {
        self.record("degrade network", &[]);
        self.net.fault_rates = FaultRates {
            drop: self.rng.random_range(0..150),
            duplicate: self.rng.random_range(0..100),
            delay: self.rng.random_range(0..150),
        };
    }

    pub(super) fn partition(&mut self) {
        let victim = self.random_node();
        let (block_inbound, block_outbound) = match self.rng.random_range(0..3) {
            0 => (true, true),
            1 => (true, false),
            _ => (false, true),
        };
        self.net.renewing_stores =
            self.nodes.iter().map(|node| node.id).filter(|_| self.rng.random_bool(0.7)).collect();
        self.isolate(victim, block_inbound, block_outbound);
    }

    /// Blocks a store's inbound traffic, outbound traffic, or both.
    pub(super) fn isolate(&mut self, i: usize, block_inbound: bool, block_outbound: bool) {
        let id = self.nodes[i].id;
        self.record("isolate", &[id.get(), u64::from(block_inbound), u64::from(block_outbound)]);
        for other in self.nodes.iter().map(|n| n.id).filter(|other| *other != id) {
            self.net.blocked_links.extend(block_inbound.then_some((other, id)));
            self.net.blocked_links.extend(block_outbound.then_some((id, other)));
        }
    }

    fn split(&mut self) {
        let key = self.random_key();
        self.split_at(&key);
    }

    /// Requests a split at `key` from the leader of its region.
    pub(super) fn split_at(&mut self, key: &bytes::Bytes) {
        let Some((i, region)) = self.leader(key) else { return };
        self.record("split", &[region.id]);
        let store = Arc::clone(self.store(i).expect("the store is running"));
        let key = key.clone();
        self.spawn_admin(i, format!("split {}", region.id()), async move {
            let _ = store.split(&store.context_for(&region), vec![key]).await;
        });
    }

    fn merge(&mut self) {
        let key = self.random_key();
        self.merge_region_of(&key);
    }

    /// Requests that the region containing `key` be merged into one of its neighbors.
    pub(super) fn merge_region_of(&mut self, key: &[u8]) {
        let Some((_, region)) = self.leader(key) else { return };
        let left = self.rng.random_bool(0.5) && !region.start_key.is_empty();
        let next = if left { key_before(&region.start_key) } else { region.end_key.clone() };
        if next.is_empty() {
            return;
        }
        self.merge_into(key, &next);
    }

    /// Requests that the region containing `source` be merged into the region containing `target`.
    pub(super) fn merge_into(&mut self, source: &[u8], target: &[u8]) {
        let (Some((i, region)), Some((_, target_region))) = (self.leader(source), self.leader(target)) else {
            return;
        };
        if region.id() == target_region.id() {
            return;
        }
        self.record("merge", &[region.id, target_region.id]);
        let store = Arc::clone(self.store(i).expect("the store is running"));
        let description = format!("merge {} into {}", region.id(), target_region.id());
        self.spawn_admin(i, description, async move {
            drop(store.merge(region.id(), (*target_region).clone()).await)
        });
    }

    pub(super) fn transfer(&mut self) {
        let key = self.random_key();
        let to = self.random_node();
        self.transfer_to(&key, to);
    }

    /// Transfers the leadership of a key's region to node `to`.
    pub(super) fn transfer_to(&mut self, key: &[u8], to: usize) {
        let Some((i, region)) = self.leader(key) else { return };
        let id = self.nodes[to].id;
        let peer = region.peers.iter().find(|p| p.store_id() == id && p.role() == PeerRole::Voter);
        if let Some(peer) = peer {
            self.record("transfer", &[region.id, id.get()]);
            self.store(i).expect("the store is running").transfer_leader(region.id(), *peer);
        }
    }

    /// Proposes a random membership change, as a PD that aims for about three voters might.
    fn change_members(&mut self) {
        let key = self.random_key();
        let Some((i, region)) = self.leader(&key) else { return };
        if is_joint(&region) {
            return self.leave_joint();
        }
        let id = self.nodes[i].id;
        let voters: Vec<_> = region.peers.iter().filter(|p| p.role() == PeerRole::Voter).copied().collect();
        let learner = region.peers.iter().find(|p| p.role() == PeerRole::Learner).copied();
        let free_store =
            self.nodes.iter().map(|n| n.id).find(|s| region.peers.iter().all(|p| p.store_id() != *s));
        let leaving =
            voters.iter().filter(|p| p.store_id() != id).min_by_key(|_| self.rng.random::<u32>()).copied();
        let changes = match (learner, free_store, leaving) {
            (Some(learner), _, Some(leaving)) if self.rng.random_bool(0.4) => {
                vec![(AddNode, learner), (AddLearnerNode, leaving)]
            }
            (Some(learner), ..) if voters.len() < 3 || self.rng.random_bool(0.5) => vec![(AddNode, learner)],
            (Some(learner), ..) => vec![(RemoveNode, learner)],
            (None, _, Some(leaving)) if voters.len() > 3 => vec![(RemoveNode, leaving)],
            (None, _, Some(leaving)) if voters.len() == 3 && self.rng.random_bool(0.2) => {
                vec![(RemoveNode, leaving)]
            }
            (None, Some(free), _) => {
                let peer =
                    metapb::Peer { id: self.pd.alloc_id(), store_id: free.get(), ..Default::default() };
                vec![(AddLearnerNode, peer)]
            }
            _ => return,
        };
        self.propose_conf_change(i, &region, changes);
    }

    pub(super) fn propose_conf_change(
        &mut self,
        i: usize,
        region: &metapb::Region,
        changes: Vec<(raft::eraftpb::ConfChangeType, metapb::Peer)>,
    ) {
        self.record("members", &[region.id, changes.len() as u64]);
        let store = Arc::clone(self.store(i).expect("the store is running"));
        let id = region.id();
        let epoch = region.region_epoch;
        let description = format!("members {id} {epoch:?} {changes:?}");
        self.spawn_admin(i, description, async move { drop(store.change_peers(id, epoch, changes).await) });
    }

    /// Leaves all joint configurations, as PD does.
    pub(super) fn leave_joint(&mut self) {
        for i in self.running() {
            let Some(store) = self.store(i) else { continue };
            let joint =
                store.regions().into_iter().filter(|(region, is_leader)| *is_leader && is_joint(region));
            for (region, _) in joint.collect::<Vec<_>>() {
                let demoted = |p: &metapb::Peer| {
                    p.store_id() == self.nodes[i].id && p.role() == PeerRole::DemotingVoter
                };
                let to = region
                    .peers
                    .iter()
                    .find(|p| matches!(p.role(), PeerRole::Voter | PeerRole::IncomingVoter));
                match to {
                    // A leader cannot demote itself.
                    Some(to) if region.peers.iter().any(demoted) => {
                        self.store(i).expect("the store is running").transfer_leader(region.id(), *to);
                    }
                    _ => self.propose_conf_change(i, &region, Vec::new()),
                }
            }
        }
    }

    /// Truncates a random store's logs up to the flushed index, even if a follower still needs the entries.
    pub(super) fn truncate_random_logs(&mut self) {
        let i = self.random_node();
        self.truncate_store_logs(i);
    }

    pub(super) fn truncate_store_logs(&mut self, i: usize) {
        let keep = self.rng.random_range(0..4);
        let flush = self.rng.random_bool(0.7);
        let Some(live) = &self.nodes[i].live else { return };
        if flush {
            live.engine.flush().expect("the engine can be flushed");
        }
        log_gc::truncate_all(&live.store.ctx, keep);
        live.log.purge().expect("the log can be purged");
        self.record("truncate logs", &[self.nodes[i].id.get(), keep]);
    }

    fn flush(&mut self) {
        let i = self.random_node();
        if let Some(live) = &self.nodes[i].live {
            live.engine.flush().expect("the engine can be flushed");
            self.record("flush", &[self.nodes[i].id.get()]);
        }
    }

    fn check_consistency(&mut self) {
        let key = self.random_key();
        self.check_consistency_at(&key);
    }

    /// Starts a consistency check of the region that contains `key`.
    pub(super) fn check_consistency_at(&self, key: &[u8]) {
        let Some((i, region)) = self.leader(key) else { return };
        let store = self.store(i).expect("the store is running");
        let check = rutile_kv_raftstore::messages::StoreMsg::CheckConsistency { region_id: region.id() };
        let _ = store.ctx.store_sender(region.id()).send(check);
    }
}

/// Returns a key slightly before `bound`.
fn key_before(bound: &[u8]) -> bytes::Bytes {
    let mut key = bound.to_vec();
    match key.pop() {
        None | Some(0) => {}
        Some(last) => key.extend([last - 1, 0xFF]),
    }
    key.into()
}
