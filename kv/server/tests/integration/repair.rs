//! Stores that have lost state: how they notice it, and how their replicas are fenced and replaced.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raft::eraftpb::{ConfChangeType, Message, MessageType};
use rutile_kv_engine::Error;
use rutile_kv_server::salvage;
use rutile_proto::raft_serverpb::RaftMessage;
use rutile_proto::{metapb, pdpb};

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::nodes::start_node;
use crate::support::{MemoryPd, TestStore, config};

/// Copies the directory of a stopped store.
fn copy(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).unwrap();
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn findings(store: &TestStore) -> Vec<String> {
    let mut findings = Vec::new();
    store.store.report_health(&mut findings);
    findings.into_iter().map(|finding| finding.check).collect()
}

/// Returns the heartbeat of a leader that takes its follower to have the entries up to `commit`.
fn heartbeat(region: &metapb::Region, from: metapb::Peer, to: metapb::Peer, commit: u64) -> RaftMessage {
    let mut raft = Message { from: from.id, to: to.id, term: 1 << 20, commit, ..Default::default() };
    raft.set_msg_type(MessageType::MsgHeartbeat);
    let bytes = protobuf::Message::write_to_bytes(&raft).unwrap();
    RaftMessage {
        region_id: region.id,
        from_peer: Some(from),
        to_peer: Some(to),
        checksum: crc32fast::hash(&bytes),
        message: bytes.into(),
        region_epoch: region.region_epoch,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_copy_does_not_vote_and_keeps_its_files_until_it_is_replaced() {
    let mut cluster = TestCluster::start(3).await;
    let old = tempfile::tempdir().unwrap();
    cluster.replicate(b"").await;
    let dir = cluster.config(2).data_dir.clone();
    let peer = cluster.peer(2, b"").unwrap();
    cluster.stop(2).await;
    copy(&dir, old.path());
    cluster.restart(2).await;
    cluster.put(b"k", b"forgotten").await;
    cluster.wait_value(2, b"k", Some(b"forgotten")).await;
    cluster.transfer_leader(b"", 0).await;
    cluster.stop(2).await;
    cluster.stop(0).await;
    copy(old.path(), &dir);
    cluster.restart(2).await;

    // Without the first store, the second could lead only with the vote of the copy.
    let is_reported =
        || cluster.pd.broken_peers(cluster.id(2)).iter().any(|p| p.peer_id == peer.id && p.is_fenced);
    wait_until("the copy reports its replica", is_reported).await;
    let put = tokio::time::timeout(Duration::from_secs(2), cluster.put(b"unsafe", b"v")).await;
    assert!(put.is_err(), "a fenced peer has voted");
    assert!(cluster.try_get(2, b"k", true).await.unwrap_err().not_leader.is_some());
    assert!(findings(cluster.store(2)).contains(&"outdated-directory".to_owned()));

    cluster.restart(0).await;
    let region_id = cluster.wait_leader(b"").await.1.id;
    cluster.remove_peer(b"", 2).await;
    wait_until("the fenced replica is deleted", || cluster.get_local(2, b"replicated").is_none()).await;
    let kept = std::fs::read_dir(dir.join(format!("damaged/region-{region_id}"))).unwrap();
    assert!(kept.flatten().any(|file| file.path().extension().is_some_and(|extension| extension == "sst")));
    assert!(
        std::fs::read_dir(dir.join(format!("damaged/region-{region_id}/raft"))).unwrap().next().is_some()
    );
    cluster.add_peer(b"", 2).await;
    cluster.wait_value(2, b"k", Some(b"forgotten")).await;
    let is_repaired = || !findings(cluster.store(2)).contains(&"outdated-directory".to_owned());
    wait_until("the repair is complete", is_repaired).await;
    assert!(!dir.join("damaged").exists());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgotten_peer_is_not_created_again() {
    let mut cluster = TestCluster::start(3).await;
    let old = tempfile::tempdir().unwrap();
    let dir = cluster.config(2).data_dir.clone();
    cluster.stop(2).await;
    copy(&dir, old.path());
    cluster.restart(2).await;
    cluster.replicate(b"").await;
    let peer = cluster.peer(2, b"").unwrap();
    cluster.transfer_leader(b"", 0).await;
    cluster.stop(2).await;
    cluster.stop(0).await;
    copy(old.path(), &dir);
    cluster.restart(2).await;

    // The second store asks for votes, which would create the peer.
    let put = tokio::time::timeout(Duration::from_secs(2), cluster.put(b"unsafe", b"v")).await;
    assert!(put.is_err(), "a forgotten peer has voted");
    cluster.restart(0).await;
    let is_reported =
        || cluster.pd.broken_peers(cluster.id(2)).iter().any(|p| p.peer_id == peer.id && p.is_fenced);
    wait_until("the store reports the missing replica", is_reported).await;
    assert!(cluster.peer(2, b"").is_none());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_beyond_the_log_reveals_an_old_copy() {
    let cluster = TestCluster::start(2).await;
    cluster.replicate(b"").await;
    let region = cluster.wait_leader(b"").await.1;
    let from = cluster.peer(1, b"").unwrap();
    let to = cluster.peer(0, b"").unwrap();
    let store = cluster.store(0);
    store.store.step(heartbeat(&region, from, to, 1 << 20));
    wait_until("the store fails", || matches!(store.engine.failure(), Some(Error::Outdated(_)))).await;
    assert!(store.engine.is_halted());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_is_noted_for_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let node = start_node(dir.path(), &pd, |_| ()).await;
    node.raft().engine().fail(Error::Outdated("a test says so".to_owned()));
    assert!(node.failed().await.is_repairable);
    assert!(dir.path().join("OUTDATED").exists());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_replica_is_not_fenced() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config(dir.path()), &pd).await;
    store.put(b"k", b"v").await;
    store.close().await;
    salvage::mark_outdated(dir.path(), "a test says so").unwrap();
    let store = TestStore::start(&config(dir.path()), &pd).await;
    assert_eq!(store.get(b"k").await.unwrap(), "v");
    assert!(!dir.path().join("OUTDATED").exists());
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_is_removed_only_while_the_others_respond() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let region_id = cluster.wait_leader(b"").await.1.id;
    let change =
        pdpb::ChangePeer { peer: cluster.peer(1, b""), change_type: ConfChangeType::RemoveNode as i32 };
    let step = pdpb::RegionHeartbeatResponse { region_id, change_peer: Some(change), ..Default::default() };
    cluster.stop(2).await;
    cluster.transfer_leader(b"", 0).await;
    // The messages that the stopped store has sent must not count as answers.
    cluster.put(b"k", b"first").await;
    for _ in 0..10 {
        cluster.pd.send_operator_step(step.clone());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.put(b"k", b"second").await;
    assert_eq!(cluster.wait_leader(b"").await.1.peers.len(), 3);

    cluster.restart(2).await;
    wait_until("the voter is removed", || {
        let Some((leader, region)) = cluster.leader(b"") else { return false };
        if leader == 1 {
            cluster.store(1).store.transfer_leader(region.id(), cluster.peer(0, b"").unwrap());
        }
        cluster.pd.send_operator_step(step.clone());
        region.peers.len() == 2
    })
    .await;
    cluster.shutdown().await;
}
