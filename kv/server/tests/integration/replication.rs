//! Tests of replicated regions: elections, partitions, catch-up and membership changes.

use std::time::{Duration, Instant};

use futures::FutureExt;
use raft::eraftpb::{ConfChangeType, MessageType};
use rand::Rng;
use rutile_base::units::ByteSize;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_kv_server::config::Config;
use rutile_kv_txn::gc::gc_rule_for;
use rutile_kv_txn::mvcc::write::{Write, WriteType};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::Context;
use rutile_proto::metapb::PeerRole;
use rutile_proto::pdpb;

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::net::{FilterAction, endpoints, kind};

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_has_all_acknowledged_writes() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    for i in 0..100 {
        cluster.put(format!("k{i}").as_bytes(), b"v").await;
    }
    let (leader, _) = cluster.wait_leader(b"").await;
    cluster.crash(leader).await;
    let killed = Instant::now();
    cluster.put(b"after", b"v").await;
    assert!(killed.elapsed() < Duration::from_secs(20));
    for i in 0..100 {
        assert_eq!(cluster.get(format!("k{i}").as_bytes()).await.as_deref(), Some(&b"v"[..]), "k{i}");
    }
    cluster.restart(leader).await;
    cluster.wait_value(leader, b"after", Some(b"v")).await;
    cluster.shutdown().await;
}

/// Requests a leader transfer to store `target`, which cannot take over, and checks that the next write is
/// accepted.
async fn check_transfer_blocks_no_write(cluster: &TestCluster, target: usize) {
    // On a busy machine, an election can spoil an attempt.
    for _ in 0..5 {
        cluster.put(b"k", b"before").await;
        let (leader, region) = cluster.wait_leader(b"").await;
        let peer = region.peers.iter().find(|p| p.store_id == cluster.id(target)).copied().unwrap();
        cluster.store(leader).store.transfer_leader_gracefully(&region, peer).await;
        if cluster.try_put(leader, b"k", b"after").await.is_ok() {
            return;
        }
    }
    panic!("the region refuses writes after each request for a transfer");
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_to_a_lagging_or_dead_follower_blocks_no_write() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    cluster.transfer_leader(b"", 0).await;
    let deaf = cluster.id(2);
    cluster.net.filter("appends", move |message| {
        if endpoints(message).1 == deaf && kind(message) == MessageType::MsgAppend {
            FilterAction::Drop
        } else {
            FilterAction::Pass
        }
    });
    check_transfer_blocks_no_write(&cluster, 2).await;
    cluster.crash(2).await;
    check_transfer_blocks_no_write(&cluster, 2).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_drops_entries_is_reported_as_behind() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let deaf = cluster.id((cluster.wait_leader(b"").await.0 + 1) % 3);
    cluster.net.filter("appends", move |message| {
        if endpoints(message).1 == deaf && kind(message) == MessageType::MsgAppend {
            FilterAction::Drop
        } else {
            FilterAction::Pass
        }
    });
    let deadline = Instant::now() + Duration::from_secs(120);
    let wait_for_behind = async |expected: &[u64]| loop {
        cluster.put(b"k", b"v").await;
        let (leader, _) = cluster.wait_leader(b"").await;
        let progress = cluster.store(leader).store.progress().await;
        let behind: Vec<u64> = progress.behind.iter().map(|behind| behind.store_id.get()).collect();
        if behind == expected && progress.voter_sets.iter().any(|set| set.voters.len() == 3) {
            break;
        }
        assert!(Instant::now() < deadline, "{progress:?}");
        if cluster.id(leader) == deaf {
            cluster.transfer_leader(b"", (leader + 1) % 3).await;
        }
    };
    wait_for_behind(&[deaf]).await;
    cluster.net.heal();
    wait_for_behind(&[]).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn minority_serves_neither_writes_nor_reads() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    cluster.put(b"k", b"old").await;
    let (old, _) = cluster.wait_leader(b"k").await;
    cluster.net.isolate(&[cluster.id(old)]);
    let lost = tokio::time::timeout(Duration::from_millis(600), cluster.try_put(old, b"k", b"lost")).await;
    assert!(!matches!(lost, Ok(Ok(()))), "a minority acknowledged a write");
    wait_until("the majority elects a new leader", || cluster.leader(b"k").is_some_and(|(i, _)| i != old))
        .await;
    cluster.put(b"k", b"new").await;
    // The old leader's lease expires before a new leader is elected, and it cannot confirm its leadership.
    let stale = tokio::time::timeout(Duration::from_secs(1), cluster.try_get(old, b"k", false)).await;
    assert!(!matches!(stale, Ok(Ok(_))), "a minority served a read");
    cluster.net.heal();
    cluster.wait_value(old, b"k", Some(b"new")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_fail_when_the_leader_loses_its_quorum() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (old, _) = cluster.wait_leader(b"k").await;
    cluster.net.isolate(&[cluster.id(old)]);
    let lost = tokio::time::timeout(Duration::from_secs(10), cluster.try_put(old, b"k", b"lost")).await;
    let error = lost.expect("the write must time out, because its caller holds the key's latch").unwrap_err();
    assert!(error.undetermined_result.is_some(), "{error:?}");
    cluster.net.heal();
    cluster.put(b"k", b"new").await;
    cluster.wait_value(old, b"k", Some(b"new")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_survives_a_short_disk_stall() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let term = |i: usize| cluster.store(i).store.peer_status(region.id()).unwrap().term;
    let before = term(leader);
    let from = cluster.id(leader);
    let once = std::sync::atomic::AtomicBool::new(true);
    // The transport runs on the store thread, so sleeping here stalls it like a slow disk. Followers would
    // start an election within half a second.
    cluster.net.filter("stall", move |m| {
        if endpoints(m).0 == from
            && m.lease_renewal.is_none()
            && once.swap(false, std::sync::atomic::Ordering::SeqCst)
        {
            std::thread::sleep(Duration::from_millis(700));
        }
        FilterAction::Pass
    });
    let started_at = Instant::now();
    cluster.put(b"k", b"v").await;
    assert!(started_at.elapsed() >= Duration::from_millis(600), "the store thread did not stall");
    assert_eq!((cluster.wait_leader(b"").await.0, term(leader)), (leader, before));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hibernating_region_leaves_a_stalled_store() {
    let cluster = TestCluster::start_with(3, |config| config.raft.hibernate_ticks = 8).await;
    cluster.replicate(b"").await;
    let (leader, _) = cluster.wait_leader(b"").await;
    cluster.store(leader).split(&[b"m"]).await;
    // The status of a store's peer of the idle region. Unlike a request, this wakes nothing.
    let status = |i: usize| {
        let store = &cluster.store(i).store;
        let region = store.region_by_key(b"a").filter(|region| !region.end_key.is_empty())?;
        store.peer_status(region.id())
    };
    let leads = |i: usize| status(i).is_some_and(|status| status.is_leader);
    let mut sleeping_leader = None;
    wait_until("the idle region hibernates", || {
        let is_asleep = (0..3).all(|i| status(i).is_some_and(|status| status.hibernating));
        sleeping_leader = (0..3).find(|i| is_asleep && leads(*i));
        sleeping_leader.is_some()
    })
    .await;
    let stalled = sleeping_leader.unwrap();

    // The transport runs on the store thread, so waiting here stalls it like a hung disk.
    let from = cluster.id(stalled);
    let is_hung = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let hangs = std::sync::Arc::clone(&is_hung);
    cluster.net.filter("hang", move |m| {
        let is_store_thread = std::thread::current().name().is_some_and(|name| name.starts_with("store-"));
        while is_store_thread && endpoints(m).0 == from && hangs.load(std::sync::atomic::Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
        FilterAction::Pass
    });
    cluster.put(b"z", b"v").await;
    wait_until("another store leads the idle region", || (0..3).any(|i| i != stalled && leads(i))).await;
    wait_until("the store reports its stall", || {
        let mut findings = Vec::new();
        cluster.store(stalled).store.report_health(&mut findings);
        findings.iter().any(|finding| finding.check == "disk-stalled")
    })
    .await;
    is_hung.store(false, std::sync::atomic::Ordering::SeqCst);
    cluster.wait_value(stalled, b"z", Some(b"v")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_majority_refuses_puts_and_keeps_up_with_deletes() {
    let mut cluster = TestCluster::start(1).await;
    for _ in 0..2 {
        let small_disk = |config: &mut Config| {
            config.engine.write_buffer_size = ByteSize::mib(4);
            config.raft.disk_reserve = Some(ByteSize::mib(128));
            config.raft.disk_capacity = Some(ByteSize::mib(140));
        };
        cluster.add_store(small_disk).await;
    }
    cluster.replicate(b"").await;
    // Writes through the store that has space.
    let write = async |modifies: Vec<Modify>| {
        tokio::time::sleep(Duration::from_millis(20)).await;
        cluster.transfer_leader(b"", 0).await;
        let leader = cluster.store(0);
        leader.store.write(&leader.ctx(b""), WriteData::new(modifies)).await
    };
    let writes = async {
        let mut value = vec![0_u8; 256 << 10];
        for number in 0_u64.. {
            rand::rng().fill_bytes(&mut value);
            let put = Modify::Put(Cf::Default, format!("k{number}").into(), value.clone().into());
            if write(vec![put]).await.is_err_and(|error| error.disk_full.is_some()) {
                break;
            }
        }
        // These entries would take minutes at the rate that a full minority accepts.
        let delete = |number: u32| Modify::Delete(Cf::Default, format!("{number:01000}").into());
        for _ in 0..8 {
            while write((0..500).map(delete).collect()).await.is_err() {}
        }
    };
    tokio::time::timeout(Duration::from_secs(90), writes).await.expect("the writes are stuck");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_messages_do_not_crash_stores() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let peer = |i: usize| region.peers.iter().find(|p| p.store_id == cluster.id(i)).copied();
    let term = cluster.store(leader).store.peer_status(region.id()).unwrap().term;
    for victim in 0..3 {
        for kind in [
            MessageType::MsgHeartbeat,
            MessageType::MsgAppend,
            MessageType::MsgAppendResponse,
            MessageType::MsgReadIndex,
            MessageType::MsgPropose,
            MessageType::MsgSnapshot,
        ] {
            let from = peer((victim + 1) % 3).unwrap();
            let mut raft = raft::eraftpb::Message::default();
            raft.set_msg_type(kind);
            raft.from = from.id;
            raft.to = peer(victim).unwrap().id;
            raft.term = term;
            raft.commit = 1 << 40;
            raft.index = 1 << 40;
            let message = rutile_proto::raft_serverpb::RaftMessage {
                region_id: region.id,
                from_peer: Some(from),
                to_peer: peer(victim),
                message: protobuf::Message::write_to_bytes(&raft).unwrap().into(),
                region_epoch: region.region_epoch,
                ..Default::default()
            };
            cluster.store(victim).store.step(message);
        }
    }
    cluster.put(b"k", b"v").await;
    for i in 0..3 {
        cluster.wait_value(i, b"k", Some(b"v")).await;
        assert!(cluster.store(i).engine.failure().is_none());
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_partition_does_not_depose_leader() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let term = cluster.store(leader).store.check(&cluster.store(leader).ctx(b"")).unwrap().1;
    let follower = (leader + 1) % 3;
    let to = cluster.id(follower);
    cluster.net.filter("block inbound", move |m| {
        if endpoints(m).1 == to { FilterAction::Drop } else { FilterAction::Pass }
    });
    for i in 0..20 {
        cluster.put(format!("k{i}").as_bytes(), b"v").await;
        // The writes together span several election timeouts of the follower.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.net.heal();
    cluster.wait_value(follower, b"k19", Some(b"v")).await;
    let (current, _) = cluster.wait_leader(b"").await;
    let after = cluster.store(current).store.check(&cluster.store(current).ctx(b"")).unwrap().1;
    assert_eq!(
        (current, after),
        (leader, term),
        "region {}: a partitioned follower disrupted its leader",
        region.id
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_catch_up_from_the_log_and_from_snapshots() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, _) = cluster.wait_leader(b"").await;
    let offline = (leader + 1) % 3;
    let snapshots = cluster.net.snapshots();
    cluster.crash(offline).await;
    cluster.put(b"log", b"v").await;
    cluster.restart(offline).await;
    cluster.wait_value(offline, b"log", Some(b"v")).await;
    assert_eq!(cluster.net.snapshots(), snapshots, "a short absence needs no snapshot");

    cluster.put(b"deleted", b"v").await;
    cluster.wait_value(offline, b"deleted", Some(b"v")).await;
    cluster.crash(offline).await;
    for i in 0..200 {
        cluster.put(format!("s{i}").as_bytes(), &[b'x'; 1000]).await;
    }
    let (leader, region) = cluster.wait_leader(b"").await;
    let store = &cluster.store(leader).store;
    let delete = rutile_kv_raftstore::Modify::Delete(rutile_kv_engine::Cf::Default, "deleted".into());
    let ctx = store.context_for(&region);
    store.write(&ctx, rutile_kv_raftstore::WriteData::new(vec![delete])).await.unwrap();
    for i in cluster.running() {
        cluster.store(i).engine.flush().unwrap();
        cluster.store(i).store.truncate_logs();
    }
    cluster.put(b"cut", b"v").await;
    cluster.restart(offline).await;
    cluster.wait_value(offline, b"cut", Some(b"v")).await;
    assert!(cluster.net.snapshots() > snapshots, "the log was truncated, so a snapshot is required");
    assert_eq!(cluster.get_local(offline, b"deleted"), None, "a snapshot replaces the existing data");
    assert_eq!(cluster.get_local(offline, b"s199").unwrap().len(), 1000);
    // Data received by snapshot survives a crash, and the peer keeps replicating.
    cluster.crash(offline).await;
    cluster.restart(offline).await;
    cluster.put(b"again", b"v").await;
    cluster.wait_value(offline, b"again", Some(b"v")).await;
    assert_eq!(cluster.get_local(offline, b"s0").unwrap().len(), 1000);
    cluster.transfer_leader(b"", offline).await;
    assert_eq!(cluster.get(b"s100").await.unwrap().len(), 1000);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_change_under_load() {
    let cluster = TestCluster::start(4).await;
    cluster.put(b"first", b"v").await;
    let load = async {
        let mut n = 0;
        loop {
            cluster.put(format!("load{}", n % 50).as_bytes(), n.to_string().as_bytes()).await;
            n += 1;
            if n >= 300 {
                return n;
            }
        }
    };
    let changes = async {
        cluster.replicate(b"").await;
        for i in [3, 2, 1] {
            cluster.transfer_leader(b"", (i + 1) % 4).await;
            cluster.remove_peer(b"", i).await;
            wait_until("the removed peer destroys itself", || cluster.peer(i, b"").is_none()).await;
            wait_until("its data is deleted", || cluster.get_local(i, b"first").is_none()).await;
            cluster.add_peer(b"", i).await;
            cluster.wait_value(i, b"first", Some(b"v")).await;
        }
    };
    let (n, ()) = tokio::join!(load, changes);
    for k in 0..50 {
        let last = (0..n).rev().find(|i| i % 50 == k).unwrap().to_string();
        assert_eq!(cluster.get(format!("load{k}").as_bytes()).await.unwrap(), last);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_removed_while_offline_destroys_itself() {
    let mut cluster = TestCluster::start(4).await;
    cluster.replicate(b"").await;
    cluster.transfer_leader(b"", 0).await;
    cluster.crash(3).await;
    cluster.remove_peer(b"", 3).await;
    cluster.put(b"k", b"v").await;
    cluster.restart(3).await;
    wait_until("the peer learns that it was removed", || cluster.peer(3, b"").is_none()).await;
    wait_until("its data is deleted", || cluster.get_local(3, b"replicated").is_none()).await;
    // The peer stays removed after a crash, and a later peer on the same store is a new one.
    cluster.crash(3).await;
    cluster.restart(3).await;
    wait_until("the peer is destroyed", || cluster.peer(3, b"").is_none()).await;
    let peer = cluster.add_peer(b"", 3).await;
    cluster.wait_value(3, b"k", Some(b"v")).await;
    wait_until("the new peer serves", || cluster.peer(3, b"").is_some_and(|p| p.id == peer.id)).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joint_configuration_survives_leader_crash() {
    let mut cluster = TestCluster::start(4).await;
    for i in 1..3 {
        cluster.add_peer(b"", i).await;
    }
    cluster.put(b"k", b"1").await;
    cluster.transfer_leader(b"", 0).await;
    let (_, region) = cluster.wait_leader(b"").await;
    let leaving = region.peers.iter().find(|p| p.store_id == cluster.id(2)).copied().unwrap();
    let joining = cluster.new_peer(3).await;
    cluster.change_peers(b"", &[(ConfChangeType::AddLearnerNode, joining)]).await;
    let changes = [(ConfChangeType::AddNode, joining), (ConfChangeType::AddLearnerNode, leaving)];
    let joint = cluster.change_peers(b"", &changes).await;
    assert!(joint.peers.iter().any(|p| p.role() == PeerRole::IncomingVoter));
    cluster.crash(0).await;
    cluster.put(b"k", b"2").await;
    // A leader cannot demote itself.
    cluster.transfer_leader(b"", 1).await;
    let left = cluster.change_peers(b"", &[]).await;
    let role = |id: u64| left.peers.iter().find(|p| p.id == id).unwrap().role();
    assert_eq!((role(joining.id), role(leaving.id)), (PeerRole::Voter, PeerRole::Learner));
    cluster.restart(0).await;
    cluster.wait_value(0, b"k", Some(b"2")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pd_operators_change_members_and_leaders() {
    let cluster = TestCluster::start(3).await;
    cluster.put(b"k", b"v").await;
    let (_, region) = cluster.wait_leader(b"").await;
    let id = region.id;
    for i in 1..3 {
        let peer = cluster.new_peer(i).await;
        for change_type in [2, 0] {
            let step = pdpb::ChangePeer { peer: Some(peer), change_type };
            let role = if change_type == 2 { PeerRole::Learner } else { PeerRole::Voter };
            wait_until("the member is added", || {
                let step = Some(step);
                cluster.pd.send_operator_step(pdpb::RegionHeartbeatResponse {
                    region_id: id,
                    change_peer: step,
                    ..Default::default()
                });
                let region = cluster.leader(b"").map(|(_, region)| region);
                region.is_some_and(|r| r.peers.iter().any(|p| p.id == peer.id && p.role() == role))
            })
            .await;
        }
        cluster.wait_value(i, b"k", Some(b"v")).await;
    }
    let (_, region) = cluster.wait_leader(b"").await;
    let to = region.peers.iter().find(|p| p.store_id == cluster.id(2)).copied().unwrap();
    wait_until("store 2 leads", || {
        let step = pdpb::TransferLeader { peer: Some(to), ..Default::default() };
        cluster.pd.send_operator_step(pdpb::RegionHeartbeatResponse {
            region_id: id,
            transfer_leader: Some(step),
            ..Default::default()
        });
        cluster.leader(b"").is_some_and(|(i, _)| i == 2)
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_reads_see_acknowledged_writes() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, _) = cluster.wait_leader(b"").await;
    for n in 0..30 {
        let value = n.to_string();
        cluster.put(b"k", value.as_bytes()).await;
        let follower = (leader + 1 + n % 2) % 3;
        let read = tokio::time::timeout(Duration::from_secs(5), cluster.try_get(follower, b"k", true)).await;
        assert_eq!(read.unwrap().unwrap().unwrap(), value, "a follower's read misses an acknowledged write");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_split_on_all_stores() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    // A follower that misses the split gets the new regions later.
    let (leader, _) = cluster.wait_leader(b"").await;
    let lagging = (leader + 1) % 3;
    cluster.net.isolate(&[cluster.id(lagging)]);
    for at in [b"g", b"p"] {
        cluster.store(leader).split(&[at]).await;
    }
    for key in [b"a", b"h", b"q"] {
        cluster.put(key, b"v").await;
    }
    cluster.net.heal();
    for key in [b"a", b"h", b"q"] {
        for i in 0..3 {
            cluster.wait_value(i, key, Some(b"v")).await;
        }
    }
    for i in 0..3 {
        let regions = cluster.store(i).store.regions();
        assert_eq!(regions.len(), 3, "store {i}");
        assert!(regions.windows(2).all(|w| w[0].0.end_key == w[1].0.start_key));
    }
    cluster.crash(leader).await;
    for key in [b"a", b"h", b"q"] {
        cluster.put(key, b"w").await;
    }
    cluster.restart(leader).await;
    for key in [b"a", b"h", b"q"] {
        cluster.wait_value(leader, key, Some(b"w")).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_duplicated_and_delayed_messages_are_tolerated() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let count = std::sync::atomic::AtomicU64::new(0);
    cluster.net.filter("chaos", move |m| {
        let n = count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        match n % 7 {
            1 if kind(m) != MessageType::MsgSnapshot => FilterAction::Drop,
            3 => FilterAction::Duplicate,
            5 => FilterAction::Delay(Duration::from_millis(n % 40)),
            _ => FilterAction::Pass,
        }
    });
    for n in 0..150 {
        let value = n.to_string();
        cluster.put(b"k", value.as_bytes()).await;
        assert_eq!(cluster.get(b"k").await.unwrap(), value);
    }
    cluster.net.heal();
    for i in 0..3 {
        cluster.wait_value(i, b"k", Some(b"149")).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_regions_hibernate_and_wake() {
    let mut cluster = TestCluster::start_with(3, |config| config.raft.hibernate_ticks = 8).await;
    cluster.replicate(b"").await;
    let sent = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counted = std::sync::Arc::clone(&sent);
    cluster.net.filter("count", move |message| {
        counted.fetch_add(u64::from(message.lease_renewal.is_none()), std::sync::atomic::Ordering::SeqCst);
        FilterAction::Pass
    });
    // Wait until the region sends no message for many heartbeat intervals.
    let mut last = 0;
    let mut since = Instant::now();
    wait_until("the region hibernates", || {
        let now = sent.load(std::sync::atomic::Ordering::SeqCst);
        if now != last {
            last = now;
            since = Instant::now();
        }
        since.elapsed() > Duration::from_secs(2)
    })
    .await;
    let (leader, _) = cluster.wait_leader(b"").await;
    assert_eq!(cluster.get(b"replicated").await.unwrap(), "yes");
    cluster.put(b"awake", b"v").await;
    for i in 0..3 {
        cluster.wait_value(i, b"awake", Some(b"v")).await;
    }
    let mut last = 0;
    let mut since = Instant::now();
    wait_until("the region hibernates again", || {
        let now = sent.load(std::sync::atomic::Ordering::SeqCst);
        if now != last {
            last = now;
            since = Instant::now();
        }
        since.elapsed() > Duration::from_secs(2)
    })
    .await;
    // Hibernating followers detect a dead leader.
    cluster.crash(leader).await;
    wait_until("another store is leader", || cluster.leader(b"").is_some_and(|(i, _)| i != leader)).await;
    cluster.put(b"after", b"v").await;
    cluster.restart(leader).await;
    cluster.wait_value(leader, b"after", Some(b"v")).await;
    cluster.shutdown().await;
}

/// Returns the `write` CF key of the test key's version at `ts`.
fn version(ts: u64) -> Vec<u8> {
    rutile_kv_txn::mvcc::key::Key::from_raw(&"versioned".into()).with_ts(Timestamp(ts))
}

/// Returns the number of versions of the test key on each store.
fn versions(cluster: &TestCluster) -> [usize; 3] {
    let newest = rutile_proto::key::data_key(&version(u64::MAX));
    [0, 1, 2].map(|i| cluster.store(i).engine.versions().at_or_before(&newest).unwrap().len())
}

async fn modify(cluster: &TestCluster, modifies: Vec<Modify>) {
    let (leader, region) = cluster.wait_leader(b"").await;
    let store = &cluster.store(leader).store;
    let peer = region.peers.iter().find(|peer| peer.store_id() == store.store_id()).copied();
    let ctx = Context { region_id: region.id, region_epoch: region.region_epoch, peer, ..Context::default() };
    store.write(&ctx, WriteData::new(modifies)).await.unwrap();
}

/// Writes two versions below the safe point, then compacts only the first store.
async fn write_versions(cluster: &TestCluster, timestamps: [u64; 2]) {
    let record = Write::new(WriteType::Put, Timestamp(1), Some("v".into())).to_bytes();
    (0..3).for_each(|i| cluster.store(i).engine.set_gc_rule(gc_rule_for(Timestamp(100))));
    modify(
        cluster,
        timestamps.map(|ts| Modify::Put(Cf::Write, version(ts).into(), record.clone().into())).into(),
    )
    .await;
    wait_until("all replicas have both versions", || versions(cluster) == [2, 2, 2]).await;
    cluster.store(0).engine.compact_versions();
    assert_eq!(versions(cluster), [1, 2, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_versions_removes_older_versions_on_every_replica() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    write_versions(&cluster, [10, 20]).await;
    modify(&cluster, vec![Modify::DeleteVersions(version(20).into())]).await;
    wait_until("no version remains", || versions(&cluster) == [0, 0, 0]).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_differ_are_reported() {
    use rutile_base::units::ReadableDuration;
    use rutile_kv_raftstore::metrics::{CONSISTENCY_CHECKS, CONSISTENCY_ERRORS};
    let mut cluster = TestCluster::start_with(3, |config| {
        config.raft.consistency_check_interval = ReadableDuration::ms(100)
    })
    .await;
    cluster.replicate(b"").await;
    // One replica has dropped an old version that the others still have.
    write_versions(&cluster, [10, 20]).await;
    let checked = CONSISTENCY_CHECKS.get();
    wait_until("replicas were compared", || CONSISTENCY_CHECKS.get() > checked + 6).await;
    assert_eq!(CONSISTENCY_ERRORS.get(), 0, "identical replicas were reported as inconsistent");
    let (leader, _) = cluster.wait_leader(b"").await;
    // One store has destroyed a range before the others, and remembers that after a crash.
    let early = (leader + 2) % 3;
    cluster.put(b"dropped", b"row").await;
    cluster.wait_value(early, b"dropped", Some(b"row")).await;
    cluster.store(early).store.unsafe_destroy_range(b"dropped", b"dropper").unwrap();
    cluster.crash(early).await;
    cluster.restart(early).await;
    cluster.put(b"restarted", b"yes").await;
    cluster.wait_value(early, b"restarted", Some(b"yes")).await;
    cluster.transfer_leader(b"", leader).await;
    let checked = CONSISTENCY_CHECKS.get();
    wait_until("replicas were compared again", || CONSISTENCY_CHECKS.get() > checked + 12).await;
    assert_eq!(CONSISTENCY_ERRORS.get(), 0, "a destroyed range was reported as an inconsistency");
    let engine = &cluster.store((leader + 1) % 3).engine;
    let mut batch = engine.batch();
    batch.put(rutile_kv_engine::Cf::Write, b"zflipped", b"bit");
    engine.write(batch).unwrap();
    wait_until("the inconsistency is detected", || CONSISTENCY_ERRORS.get() > 0).await;
    assert_eq!(cluster.get(b"replicated").await.unwrap(), "yes", "an inconsistency does not stop the store");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_transfer_to_a_peer_applying_a_snapshot_is_safe() {
    let cluster = TestCluster::start(3).await;
    for i in 0..200 {
        cluster.put(format!("k{i}").as_bytes(), &[b'x'; 2000]).await;
    }
    for round in 0..10 {
        for i in 1..3 {
            let peer = cluster.new_peer(i).await;
            cluster.change_peers(b"", &[(ConfChangeType::AddNode, peer)]).await;
            // Transfer immediately, whether or not the peer has its snapshot.
            for _ in 0..20 {
                let (leader, region) = cluster.wait_leader(b"").await;
                cluster.store(leader).store.transfer_leader(region.id(), peer);
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
        let value = round.to_string();
        cluster.put(b"round", value.as_bytes()).await;
        for i in 0..3 {
            cluster.wait_value(i, b"round", Some(value.as_bytes())).await;
            assert!(cluster.store(i).engine.failure().is_none(), "store {i} failed");
        }
        cluster.transfer_leader(b"", 0).await;
        for i in 1..3 {
            cluster.remove_peer(b"", i).await;
            wait_until("the peer is destroyed", || cluster.peer(i, b"").is_none()).await;
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_index_of_an_earlier_term_yields_no_snapshot() {
    let cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let store = &cluster.store(leader).store;
    let ctx = Context { term: 0, ..store.context_for(&region) };
    cluster.net.filter("renewals", |m| {
        if m.lease_renewal.is_some() { FilterAction::Drop } else { FilterAction::Pass }
    });
    // Once the lease has expired, a read asks for an index. Its task then stalls for two elections.
    let stalled = loop {
        cluster.transfer_leader(b"", leader).await;
        let mut read = store.snapshot(&ctx);
        if read.as_mut().now_or_never().is_none() {
            break read;
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
    };
    cluster.get(b"k").await;
    cluster.transfer_leader(b"", (leader + 1) % 3).await;
    cluster.transfer_leader(b"", leader).await;
    assert!(stalled.await.is_err());
    cluster.shutdown().await;
}
