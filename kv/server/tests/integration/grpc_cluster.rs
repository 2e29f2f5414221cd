//! Tests of full store nodes that exchange Raft messages and snapshots over gRPC.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::ConfChangeType;
use rand::Rng;
use rutile_base::units::ByteSize;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_kv_server::config::Config;
use rutile_kv_server::node::StoreNode;
use rutile_proto::metapb;

use crate::support::MemoryPd;
use crate::support::cluster::wait_until;

async fn start(dir: &Path, pd: &MemoryPd) -> StoreNode {
    crate::support::nodes::start_node(dir, pd, |config| config.raft.snapshot_rate = ByteSize::mib(4)).await
}

async fn put(nodes: &[Option<StoreNode>], key: &str, value: &[u8]) {
    for _ in 0..400 {
        for node in nodes.iter().flatten() {
            let store = node.raft();
            let Some(region) = store.region_by_key(key.as_bytes()) else { continue };
            let put = Modify::Put(Cf::Default, Bytes::from(key.to_owned()), Bytes::copy_from_slice(value));
            let ctx = store.context_for(&region);
            let write = store.write(&ctx, WriteData::new(vec![put]));
            if let Ok(Ok(())) = tokio::time::timeout(Duration::from_secs(2), write).await {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("no store accepted the write");
}

async fn wait_value(node: &StoreNode, key: &str, value: &[u8]) {
    let data_key = rutile_proto::key::data_key(key.as_bytes());
    wait_until(&format!("store {} has {key}", node.store_id()), || {
        node.raft().engine().get(Cf::Default, &data_key).unwrap().as_deref() == Some(value)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_replicate_over_the_network() {
    let pd = MemoryPd::new(7);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut nodes = Vec::new();
    for dir in &dirs {
        nodes.push(Some(start(dir.path(), &pd).await));
    }
    put(&nodes, "first", b"v").await;
    let first = nodes[0].as_ref().unwrap();
    let region = first.raft().region_by_key(b"").unwrap();
    for node in nodes[1..].iter().flatten() {
        let id = pd.alloc_ids(1).await.unwrap();
        let peer = metapb::Peer { id, store_id: node.store_id().get(), ..Default::default() };
        for kind in [ConfChangeType::AddLearnerNode, ConfChangeType::AddNode] {
            let changed = async || first.raft().change_peers(region.id(), None, vec![(kind, peer)]).await;
            while changed().await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        wait_value(node, "first", b"v").await;
    }
    put(&nodes, "second", b"v").await;
    for node in nodes.iter().flatten() {
        wait_value(node, "second", b"v").await;
    }

    // Stop a node until the log is truncated past it, then restart it at a different address.
    nodes[2].take().unwrap().shutdown().await;
    for i in 0..100 {
        put(&nodes, &format!("k{i}"), &[b'x'; 20_000]).await;
    }
    for node in nodes.iter().flatten() {
        node.raft().engine().flush().unwrap();
        node.raft().truncate_logs();
    }
    put(&nodes, "cut", b"v").await;
    nodes[2] = Some(start(dirs[2].path(), &pd).await);
    let restarted = nodes[2].as_ref().unwrap();
    wait_value(restarted, "k99", &[b'x'; 20_000]).await;
    wait_value(restarted, "cut", b"v").await;

    // The other two nodes continue without the first, whichever was leader.
    nodes[0].take().unwrap().shutdown().await;
    put(&nodes, "after", b"v").await;
    for node in nodes.iter().flatten() {
        wait_value(node, "after", b"v").await;
    }
    for node in nodes.into_iter().flatten() {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_store_accepts_a_snapshot_that_shrinks_its_replica() {
    let pd = MemoryPd::new(7);
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let nodes = [Some(start(dirs[0].path(), &pd).await)];
    let leader = nodes[0].as_ref().unwrap();
    let learner = start(dirs[1].path(), &pd).await;
    let store = leader.raft();
    let region = leader.raft().region_by_key(b"").unwrap();
    let id = pd.alloc_ids(1).await.unwrap();
    let peer = metapb::Peer { id, store_id: learner.store_id().get(), ..Default::default() };
    while store.change_peers(region.id(), None, vec![(ConfChangeType::AddLearnerNode, peer)]).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let keys = (0..40).map(|i| format!("k{i}")).collect::<Vec<_>>();
    let mut value = vec![0_u8; 20_000];
    for key in &keys {
        rand::rng().fill_bytes(&mut value);
        put(&nodes, key, &value).await;
    }
    wait_value(&learner, "k39", &value).await;
    let engine = learner.raft().engine().downgrade();
    learner.shutdown().await;
    drop(learner);
    wait_until("the engine is closed", || engine.upgrade().is_none()).await;

    for key in &keys {
        put(&nodes, key, b"small").await;
    }
    store.engine().flush().unwrap();
    store.truncate_logs();
    put(&nodes, "cut", b"v").await;
    let full_disk = |config: &mut Config| {
        config.engine.write_buffer_size = ByteSize::mib(4);
        config.raft.disk_reserve = Some(ByteSize::mib(128));
        config.raft.disk_capacity = Some(ByteSize::mib(128));
    };
    let learner = crate::support::nodes::start_node(dirs[1].path(), &pd, full_disk).await;
    assert!(!learner.raft().has_disk_space());
    wait_value(&learner, "k39", b"small").await;
    learner.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_store_outlasts_a_pd_without_a_leader() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    *pd.unavailable_once.lock() =
        vec!["cluster_id", "is_bootstrapped", "put_store", "gc_safe_point", "timestamps"];
    let node = crate::support::nodes::start_node(dir.path(), &pd, |_| ()).await;
    assert!(pd.unavailable_once.lock().is_empty());
    assert_eq!(pd.get_all_stores().await.unwrap().len(), 1);
    node.shutdown().await;
}
