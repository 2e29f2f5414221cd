//! A test cluster of several stores in one process, connected by a network with fault injection.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::eraftpb::ConfChangeType;
use rutile_base::units::ReadableDuration;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_kv_server::config::Config;
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::{errorpb, kvrpcpb};

use super::net::Net;
use super::{MemoryPd, TestStore};

const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct StoreSlot {
    config: Config,
    id: u64,
    store: Option<TestStore>,
    _dir: tempfile::TempDir,
}

/// A cluster whose stores are addressed by index.
pub struct TestCluster {
    pub pd: MemoryPd,
    pub net: Net,
    slots: Vec<StoreSlot>,
}

/// Waits until a condition holds. Panics with its description on timeout.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl TestCluster {
    /// Starts `n` stores; the first one has the only region, with one peer.
    pub async fn start(n: usize) -> Self {
        Self::start_with(n, |_| ()).await
    }

    pub async fn start_with(n: usize, configure: impl Fn(&mut Config)) -> Self {
        let mut cluster = TestCluster { pd: MemoryPd::new(7), net: Net::new(), slots: Vec::new() };
        for _ in 0..n {
            cluster.add_store(&configure).await;
        }
        cluster
    }

    /// Adds a store and returns its index.
    pub async fn add_store(&mut self, configure: impl Fn(&mut Config)) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let mut config = super::config(dir.path());
        config.raft.tick = ReadableDuration::ms(25);
        config.raft.region_heartbeat_interval = ReadableDuration::ms(300);
        config.raft.leaderless_max = ReadableDuration::ms(1500);
        configure(&mut config);
        self.slots.push(StoreSlot { config, id: 0, store: None, _dir: dir });
        let i = self.slots.len() - 1;
        self.restart(i).await;
        i
    }

    /// Starts a store that was stopped.
    pub async fn restart(&mut self, i: usize) {
        let net = self.net.clone();
        let slot = &mut self.slots[i];
        assert!(slot.store.is_none(), "store {i} is already running");
        let store = TestStore::try_start_on(&slot.config, &self.pd, |id| net.transport(id)).await.unwrap();
        slot.id = store.store.store_id().get();
        slot.store = Some(store);
    }

    /// Shuts a store down cleanly.
    pub async fn stop(&mut self, i: usize) {
        self.slots[i].store.take().expect("the store is running").close().await;
    }

    /// Stops a store as if it were killed.
    pub async fn crash(&mut self, i: usize) {
        self.slots[i].store.take().expect("the store is running").crash().await;
    }

    pub fn store(&self, i: usize) -> &TestStore {
        self.slots[i].store.as_ref().expect("the store is running")
    }

    pub fn config(&self, i: usize) -> &Config {
        &self.slots[i].config
    }

    /// Returns the configuration of a store's next start.
    pub fn config_mut(&mut self, i: usize) -> &mut Config {
        &mut self.slots[i].config
    }

    pub fn id(&self, i: usize) -> u64 {
        self.slots[i].id
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|i| self.slots[*i].store.is_some()).collect()
    }

    /// Returns the store that leads a key's region in the newest term, and its view of the region.
    pub fn leader(&self, key: &[u8]) -> Option<(usize, metapb::Region)> {
        let leadership = |i: usize| {
            let store = &self.store(i).store;
            let region = store.region_by_key(key)?;
            let (region, term) = store.check(&store.context_for(&region)).ok()?;
            Some((term, i, (*region).clone()))
        };
        let newest = self.running().into_iter().filter_map(leadership).max_by_key(|(term, ..)| *term);
        newest.map(|(_, i, region)| (i, region))
    }

    pub async fn wait_leader(&self, key: &[u8]) -> (usize, metapb::Region) {
        wait_until("the region has a leader", || self.leader(key).is_some()).await;
        self.leader(key).expect("the region has a leader")
    }

    /// Returns store `i`'s peer of a key's region, according to that store.
    pub fn peer(&self, i: usize, key: &[u8]) -> Option<metapb::Peer> {
        let region = self.store(i).store.region_by_key(key)?;
        region.peers.iter().find(|p| p.store_id == self.id(i)).copied()
    }

    /// Retries a membership change on the leader until it is applied.
    pub async fn change_peers(
        &self,
        key: &[u8],
        changes: &[(ConfChangeType, metapb::Peer)],
    ) -> metapb::Region {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (leader, region) = self.wait_leader(key).await;
            let store = &self.store(leader).store;
            match store.change_peers(region.id(), region.region_epoch, changes.to_vec()).await {
                Ok(region) => return region,
                Err(error) => {
                    assert!(Instant::now() < deadline, "the membership change timed out: {error:?}")
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds a peer on store `i`, first as a learner and then as a voter.
    pub async fn add_peer(&self, key: &[u8], i: usize) -> metapb::Peer {
        let peer = self.new_peer(i).await;
        self.change_peers(key, &[(ConfChangeType::AddLearnerNode, peer)]).await;
        self.change_peers(key, &[(ConfChangeType::AddNode, peer)]).await;
        peer
    }

    pub async fn new_peer(&self, i: usize) -> metapb::Peer {
        use rutile_kv_raftstore::pd_client::PdClient;
        let id = self.pd.alloc_ids(1).await.unwrap();
        metapb::Peer { id, store_id: self.id(i), ..Default::default() }
    }

    /// Adds a peer of a key's region on every store and waits until all have caught up.
    pub async fn replicate(&self, key: &[u8]) {
        for i in 0..self.slots.len() {
            if self.peer(i, key).is_none() {
                self.add_peer(key, i).await;
            }
        }
        self.put(b"replicated", b"yes").await;
        for i in 0..self.slots.len() {
            self.wait_value(i, b"replicated", Some(b"yes")).await;
            // The data of a snapshot is in the engine before its peer accepts requests.
            let is_registered = || self.store(i).store.region_by_key(key).is_some();
            wait_until(&format!("store {i} has the region"), is_registered).await;
        }
    }

    pub async fn remove_peer(&self, key: &[u8], i: usize) {
        let (_, region) = self.wait_leader(key).await;
        let peer = region.peers.iter().find(|p| p.store_id == self.id(i)).copied().expect("a member");
        self.change_peers(key, &[(ConfChangeType::RemoveNode, peer)]).await;
    }

    /// Transfers the leadership of a key's region to a store.
    pub async fn transfer_leader(&self, key: &[u8], to: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (leader, region) = self.wait_leader(key).await;
            if leader == to {
                return;
            }
            assert!(Instant::now() < deadline, "the leader transfer timed out");
            let peer = region.peers.iter().find(|p| p.store_id == self.id(to) && p.role() == PeerRole::Voter);
            if let Some(peer) = peer {
                self.store(leader).store.transfer_leader(region.id(), *peer);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Makes one write attempt on store `i`.
    pub async fn try_put(&self, i: usize, key: &[u8], value: &[u8]) -> Result<(), errorpb::Error> {
        let store = &self.store(i).store;
        let put = Modify::Put(Cf::Default, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        let Some(region) = store.region_by_key(key) else { return Err(errorpb::Error::default()) };
        store.write(&store.context_for(&region), WriteData::new(vec![put])).await
    }

    /// Makes one read attempt on store `i`. With `replica`, a follower may serve it.
    pub async fn try_get(
        &self,
        i: usize,
        key: &[u8],
        replica: bool,
    ) -> Result<Option<Bytes>, errorpb::Error> {
        let store = &self.store(i).store;
        let Some(region) = store.region_by_key(key) else { return Err(errorpb::Error::default()) };
        let ctx = kvrpcpb::Context { replica_read: replica, ..store.context_for(&region) };
        let snapshot = store.snapshot(&ctx).await?;
        if !snapshot.contains(key) {
            return Err(errorpb::Error::default());
        }
        Ok(snapshot.get(Cf::Default, key).unwrap())
    }

    /// Writes through the current leader, retrying until it succeeds.
    pub async fn put(&self, key: &[u8], value: &[u8]) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some((leader, _)) = self.leader(key) {
                let put = tokio::time::timeout(Duration::from_secs(3), self.try_put(leader, key, value));
                if let Ok(Ok(())) = put.await {
                    return;
                }
            }
            assert!(Instant::now() < deadline, "no store accepted a write of {key:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads from the current leader, retrying until it succeeds.
    pub async fn get(&self, key: &[u8]) -> Option<Bytes> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some((leader, _)) = self.leader(key) {
                let get = tokio::time::timeout(Duration::from_secs(3), self.try_get(leader, key, false));
                if let Ok(Ok(value)) = get.await {
                    return value;
                }
            }
            assert!(Instant::now() < deadline, "no store serves a read of {key:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads directly from a store's engine, bypassing Raft.
    pub fn get_local(&self, i: usize, key: &[u8]) -> Option<Bytes> {
        self.store(i).engine.get(Cf::Default, &rutile_proto::key::data_key(key)).unwrap()
    }

    pub async fn wait_value(&self, i: usize, key: &[u8], value: Option<&[u8]>) {
        let description = format!("store {i} has {value:?} at {key:?}");
        wait_until(&description, || self.get_local(i, key).as_deref() == value).await;
    }

    /// Shuts all stores down cleanly.
    pub async fn shutdown(mut self) {
        for i in self.running() {
            self.stop(i).await;
        }
    }
}
