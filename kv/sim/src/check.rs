//! Invariant checks: log matching at any time; linearizability and replica consistency at the end of a
//! simulation.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use prost::Message as _;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::apply::conf_change::is_joint;
use rutile_kv_raftstore::messages::HashTask;
use rutile_kv_raftstore::worker::region;
use rutile_kv_raftstore::{RaftKv, RegionSnapshot, keys, sim_hooks};
use rutile_linear::is_linearizable;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::raft_serverpb::{PeerState, RegionLocalState};
use rutile_proto::{key, metapb};

use super::world::{MS, World};

impl World {
    /// Checks Raft's log matching property: entries with the same index and term are identical.
    pub(super) fn check_logs(&self) {
        let mut seen: BTreeMap<(RegionId, u64, u64), (StoreId, Vec<u8>)> = BTreeMap::new();
        for i in self.running() {
            let Some(live) = &self.nodes[i].live else { continue };
            self.switch_store();
            for region_id in live.log.regions().expect("the log can be read") {
                let last = live.log.last_index(region_id).expect("the log can be read").unwrap_or(0);
                let truncated = live.log.truncated(region_id).expect("the log can be read");
                let first = truncated.map_or(6, |t| t.index + 1);
                if last < first {
                    continue;
                }
                for entry in live.log.entries(region_id, first, last + 1, None).expect("the log can be read")
                {
                    let position = (region_id, entry.index, entry.term);
                    let id = self.nodes[i].id;
                    let (other, data) = seen.entry(position).or_insert_with(|| (id, entry.data.to_vec()));
                    assert!(
                        data[..] == entry.data[..],
                        "the logs of stores {other} and {id} differ at {position:?}"
                    );
                }
            }
        }
    }

    /// Returns the regions in key order, as their leaders see them, if the cluster has converged. Otherwise
    /// returns the reason why it has not.
    fn converged(&self) -> Result<Vec<(usize, Arc<metapb::Region>)>, String> {
        if self.is_busy() || self.running().len() < self.nodes.len() {
            let admin_requests: Vec<_> = self.admin.iter().map(|(_, description, _)| description).collect();
            return Err(format!(
                "{} client operations are pending; admin requests: {admin_requests:?}",
                self.pending.len()
            ));
        }
        let mut regions = Vec::new();
        let mut start = Bytes::new();
        loop {
            let Some((i, region)) = self.leader(&start) else {
                return Err(format!("{start:?} has no leader"));
            };
            if region.start_key != start {
                return Err(format!("region {} does not start at {start:?}", region.id()));
            }
            if is_joint(&region) {
                return Err(format!("region {} is in a joint configuration", region.id()));
            }
            self.check_members_agree(i, &region)?;
            start = region.end_key.clone();
            regions.push((i, region));
            if start.is_empty() {
                break;
            }
        }
        for i in self.running() {
            let id = self.nodes[i].id;
            let expected = regions.iter().filter(|(_, r)| r.peers.iter().any(|p| p.store_id() == id)).count();
            let actual = self.store(i).map_or(0, |s| s.regions().len());
            if expected != actual {
                return Err(format!("store {id} has {actual} regions instead of {expected}"));
            }
        }
        Ok(regions)
    }

    fn check_members_agree(&self, leader: usize, region: &metapb::Region) -> Result<(), String> {
        let handle = |i: usize| self.store(i).and_then(|s| s.ctx.registry.get(region.id()));
        let applied = handle(leader).map_or(0, |h| h.applied_index());
        // Entries that a crashed leader left in the log may still be committed.
        let logged =
            self.nodes[leader].live.as_ref().and_then(|live| live.log.last_index(region.id()).ok()?);
        if logged.is_some_and(|last| last > applied) {
            return Err(format!("region {} has unapplied log entries", region.id()));
        }
        for peer in &region.peers {
            let Some(handle) = handle(self.index_of(peer.store_id())) else {
                return Err(format!("store {} lacks region {}", peer.store_id(), region.id()));
            };
            let delegate = handle.delegate();
            if *delegate.region != *region || delegate.merging || handle.applied_index() != applied {
                return Err(format!("store {} lags in region {}", peer.store_id(), region.id()));
            }
        }
        Ok(())
    }

    /// Describes a region whose replicas have applied the same entries but hold different locks, if there is one.
    pub(super) fn find_different_locks(&self) -> Option<String> {
        for i in self.running() {
            for handle in self.store(i)?.ctx.registry.all() {
                let region = Arc::clone(&handle.delegate().region);
                if self.check_members_agree(i, &region).is_err() {
                    continue;
                }
                let locks: Vec<_> =
                    region.peers.iter().map(|peer| self.locks(peer.store_id(), &region)).collect();
                if locks.windows(2).any(|pair| pair[0] != pair[1]) {
                    return Some(format!(
                        "the replicas of region {} have different locks: {locks:?}",
                        region.id()
                    ));
                }
            }
        }
        None
    }

    /// Returns the keys and values of a store's locks in a region.
    fn locks(&self, store_id: StoreId, region: &Arc<metapb::Region>) -> Vec<(Bytes, Bytes)> {
        let live = self.nodes[self.index_of(store_id)].live.as_ref().expect("the store is running");
        let snapshot = RegionSnapshot::new(Arc::new(live.engine.snapshot()), Arc::clone(region), 0);
        let mut iter = snapshot.iter(Cf::Lock, IterOptions::default());
        let mut locks = Vec::new();
        let mut valid = iter.seek_to_first().expect("the engine can be read");
        while valid {
            locks.push((Bytes::copy_from_slice(iter.key()), Bytes::copy_from_slice(iter.value())));
            valid = iter.next().expect("the engine can be read");
        }
        locks
    }

    /// Describes the regions of all stores, for failure messages.
    fn describe_stores(&self) -> String {
        let mut text = String::new();
        for i in self.running() {
            let Some(live) = &self.nodes[i].live else { continue };
            let registry = &live.store.ctx.registry;
            let _ = write!(text, "\nstore {}, reserved {:?}:", self.nodes[i].id, registry.reserved());
            for handle in registry.all() {
                let delegate = handle.delegate();
                let epoch = delegate.region.region_epoch.unwrap_or_default();
                let peers: Vec<_> =
                    delegate.region.peers.iter().map(|p| (p.store_id, p.id, p.role())).collect();
                let _ = write!(
                    text,
                    "\n  region {} {:?}..{:?} version {} conf_ver {} term {} leader {} merging {} into {} applied {} hibernating {} {peers:?}",
                    delegate.region.id,
                    delegate.region.start_key,
                    delegate.region.end_key,
                    epoch.version,
                    epoch.conf_ver,
                    delegate.term,
                    delegate.is_leader,
                    delegate.merging,
                    handle.merged.lock().as_ref().map_or(0, |m| m.target.id),
                    handle.applied_index(),
                    handle.hibernating.load(Ordering::Acquire),
                );
            }
            let states = IterOptions::default();
            let mut iter = Arc::new(live.engine.snapshot()).iter(Cf::Raft, states);
            let mut valid = iter.seek_to_first().expect("the engine can be read");
            while valid {
                if keys::decode_region_state_key(iter.key()).is_some()
                    && let Ok(state) = RegionLocalState::decode(iter.value())
                    && state.state() != PeerState::Normal
                {
                    let _ = write!(text, "\n  state {state:?}");
                }
                valid = iter.next().expect("the engine can be read");
            }
        }
        text
    }

    /// Heals all faults, waits for the cluster to converge and runs all checks.
    pub(super) fn finish_and_check(&mut self) {
        self.heal();
        sim_hooks::crash_in(None);
        self.clients = 0;
        let deadline = self.now + 60_000 * MS;
        let mut steps = 0u64;
        let regions = loop {
            match self.converged() {
                Ok(regions) => break regions,
                Err(reason) => {
                    assert!(
                        self.now < deadline,
                        "the cluster did not converge: {reason}{}",
                        self.describe_stores()
                    )
                }
            }
            for _ in 0..20 {
                self.step();
            }
            steps += 1;
            if steps.is_multiple_of(10) {
                self.leave_joint();
            }
        };
        let registers: Vec<usize> = self.histories.keys().copied().collect();
        for register in &registers {
            self.final_read(*register);
        }
        for register in registers {
            let ops = &self.histories[&register];
            assert!(
                is_linearizable(ops),
                "the history of register {register} is not linearizable:\n{ops:#?}"
            );
        }
        self.check_logs();
        self.check_replicas(&regions);
        self.check_no_orphan_data();
    }

    fn check_replicas(&self, regions: &[(usize, Arc<metapb::Region>)]) {
        for (_, region) in regions {
            let hash = |store_id: StoreId| {
                let live = self.nodes[self.index_of(store_id)].live.as_ref().expect("the store is running");
                let snapshot = Arc::new(live.engine.snapshot());
                let task =
                    HashTask { region: Arc::clone(region), index: 0, snapshot, gc_rule: Default::default() };
                region::hash(&task).expect("the engine can be read")
            };
            let hashes: Vec<(StoreId, u64)> =
                region.peers.iter().map(|p| (p.store_id(), hash(p.store_id()))).collect();
            if hashes.windows(2).any(|w| w[0].1 != w[1].1) {
                let values: Vec<_> = region.peers.iter().map(|p| self.values(p.store_id(), region)).collect();
                panic!("replicas of {region:?} differ: {hashes:?}\n{values:#?}");
            }
        }
    }

    /// Describes a store's register values in a region.
    fn values(&self, store_id: StoreId, region: &metapb::Region) -> String {
        let live = self.nodes[self.index_of(store_id)].live.as_ref().expect("the store is running");
        let options = IterOptions {
            lower: key::data_key(&region.start_key),
            upper: key::data_end_key(&region.end_key),
            ..Default::default()
        };
        let mut iter = Arc::new(live.engine.snapshot()).iter(Cf::Default, options);
        let mut text = format!("store {store_id}:");
        let mut valid = iter.seek_to_first().expect("the engine can be read");
        while valid {
            let key = iter.key()[1..].escape_ascii();
            let value = iter.value().escape_ascii();
            let _ = write!(text, " {key}={value}");
            valid = iter.next().expect("the engine can be read");
        }
        text
    }

    /// Checks that no store holds data outside its regions.
    fn check_no_orphan_data(&self) {
        for i in self.running() {
            let Some(live) = &self.nodes[i].live else { continue };
            let mut iter = Arc::new(live.engine.snapshot()).iter(Cf::Default, IterOptions::default());
            let mut valid = iter.seek_to_first().expect("the engine can be read");
            while valid {
                let pd_key = &iter.key()[1..];
                let is_owned = live.store.ctx.registry.by_key(pd_key).is_some();
                assert!(
                    is_owned && iter.key()[0] == key::DATA_PREFIX,
                    "store {i} has a stray key {:?}",
                    iter.key()
                );
                valid = iter.next().expect("the engine can be read");
            }
        }
    }
}
