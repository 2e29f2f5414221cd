//! Offline recovery of the stores that survive the loss of a majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use rutile_kv_engine::RaftLog;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_server::recover::{Loss, Plan, StoppedStore};
use rutile_kv_server::salvage;
use rutile_proto::ids::StoreId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::RaftMessage;

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::net::{FilterAction, endpoints};
use crate::support::{MemoryPd, TestStore};

const NEW_CLUSTER_ID: u64 = 8;

/// Opens a stopped store. Background work may hold its files for a moment after their last use.
async fn open(cluster: &TestCluster, i: usize) -> StoppedStore {
    for _ in 0..3000 {
        match StoppedStore::open(cluster.config(i)).await {
            Ok(store) => return store,
            Err(error) => assert!(error.to_string().contains("in use"), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("store {i} is still in use");
}

async fn make_plan(cluster: &TestCluster, survivors: &[usize]) -> Plan {
    let mut reports = Vec::new();
    for &i in survivors {
        reports.push(open(cluster, i).await.report().clone());
    }
    Plan::new(reports, &[cluster.pd.cluster_id], NEW_CLUSTER_ID, 1 << 30)
}

/// Applies a plan, and starts the survivors with a PD that has the new cluster ID.
async fn recover(cluster: &mut TestCluster, survivors: &[usize], plan: &Plan) {
    let pd = MemoryPd::new(NEW_CLUSTER_ID);
    pd.bootstrap(metapb::Store::default(), metapb::Region::default()).await.unwrap();
    let old_pd = std::mem::replace(&mut cluster.pd, pd);
    for &i in survivors {
        open(cluster, i).await.apply(plan).unwrap();
        let refusal =
            TestStore::try_start(cluster.config(i), &old_pd).await.err().expect("the old cluster is refused");
        assert!(refusal.contains("belongs to cluster"), "{refusal}");
        cluster.restart(i).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn most_recent_survivor_succeeds_across_a_split() {
    let mut cluster = TestCluster::start(5).await;
    cluster.replicate(b"a").await;
    cluster.stop(0).await;
    cluster.put(b"a", b"missed").await;
    while cluster.wait_leader(b"z").await.1.start_key.is_empty() {
        let (leader, region) = cluster.wait_leader(b"z").await;
        let store = &cluster.store(leader).store;
        // An election can interrupt the split.
        let _ = store.split(&store.context_for(&region), vec![Bytes::from_static(b"m")]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for key in [b"b", b"z"] {
        cluster.put(key, b"after the split").await;
        cluster.wait_value(1, key, Some(b"after the split")).await;
    }
    for i in 1..5 {
        cluster.crash(i).await;
    }

    let plan = make_plan(&cluster, &[0, 1]).await;
    let stores: Vec<StoreId> = plan.ranges.iter().flat_map(|range| &range.peers).map(|peer| peer.0).collect();
    assert_eq!(stores, [StoreId(cluster.id(1)); 2]);
    recover(&mut cluster, &[0, 1], &plan).await;
    assert_eq!(cluster.get(b"a").await.unwrap(), "missed");
    assert_eq!(cluster.get(b"b").await.unwrap(), "after the split");
    assert_eq!(cluster.get_local(0, b"replicated"), None, "the outdated replica is deleted");

    cluster.put(b"z", b"recovered").await;
    cluster.stop(1).await;
    open(&cluster, 1).await.apply(&plan).unwrap();
    cluster.restart(1).await;
    assert_eq!(cluster.get(b"z").await.unwrap(), "recovered", "a plan takes effect only once");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_may_have_been_acknowledged_are_applied() {
    let mut cluster = TestCluster::start(2).await;
    cluster.replicate(b"k").await;
    cluster.put(b"k", b"committed").await;
    cluster.wait_value(1, b"k", Some(b"committed")).await;
    let region_id = cluster.store(1).store.region_by_key(b"k").unwrap().id();
    cluster.stop(1).await;
    cluster.stop(0).await;
    // The leader has committed this entry, but the follower has not received the commit index.
    let config = cluster.config(1);
    let log = RaftLog::open(&config.data_dir.join("raft"), &config.raft_log).unwrap();
    let last_index = log.last_index(region_id).unwrap().unwrap();
    let mut entries = (1..=last_index).rev().map(|index| log.entry(region_id, index).unwrap().unwrap());
    let mut write = entries.find(|entry| entry.data.ends_with(b"committed")).unwrap();
    let data = [&write.data[..write.data.len() - b"committed".len()], &b"in flight"[..]].concat();
    write.data = data.into();
    write.term = log.hard_state(region_id).unwrap().unwrap().term;
    write.index = last_index + 1;
    let mut batch = log.batch();
    batch.append(region_id, &[write]).unwrap();
    log.write(&mut batch, true).unwrap();
    log.close().unwrap();

    let plan = make_plan(&cluster, &[1]).await;
    recover(&mut cluster, &[1], &plan).await;
    assert_eq!(cluster.get(b"k").await.unwrap(), "in flight");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_has_changed_since_its_report_is_refused() {
    let mut cluster = TestCluster::start(1).await;
    cluster.put(b"k", b"reported").await;
    cluster.stop(0).await;
    let plan = make_plan(&cluster, &[0]).await;
    cluster.restart(0).await;
    cluster.put(b"k", b"later").await;
    cluster.stop(0).await;
    let error = open(&cluster, 0).await.apply(&plan).unwrap_err().to_string();
    assert!(error.contains("has changed since its report"), "{error}");
    cluster.restart(0).await;
    assert_eq!(cluster.get(b"k").await.unwrap(), "later");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_survivor_succeeds_with_its_unapplied_entries() {
    let mut cluster = TestCluster::start(2).await;
    cluster.replicate(b"k").await;
    // The second write makes the follower persist that the first is committed.
    for key in [b"k", b"l"] {
        cluster.put(key, b"unflushed").await;
        cluster.wait_value(1, key, Some(b"unflushed")).await;
    }
    cluster.crash(1).await;
    cluster.stop(0).await;
    salvage::mark_outdated(&cluster.config(1).data_dir, "a test says so").unwrap();
    cluster.restart(1).await;
    cluster.stop(1).await;

    let plan = make_plan(&cluster, &[1]).await;
    assert_eq!(plan.ranges[0].loss, Loss::RecentWrites);
    recover(&mut cluster, &[1], &plan).await;
    assert_eq!(cluster.get(b"k").await.unwrap(), "unflushed");
    cluster.shutdown().await;
}

/// Drops the messages for which `is_dropped` holds.
fn drop_messages(
    cluster: &TestCluster,
    is_dropped: impl Fn(&RaftMessage, &Message) -> bool + Send + Sync + 'static,
) {
    cluster.net.filter("drop", move |outer| {
        let inner = protobuf::Message::parse_from_bytes(&outer.message).unwrap_or_default();
        if is_dropped(outer, &inner) { FilterAction::Drop } else { FilterAction::Pass }
    });
}

/// Starts to merge the keys below `m` into the others, and splits that target twice, so that its version
/// could also stem from the merge. Only store 2 applies the split: store 0 skips it by a snapshot, and store
/// 1 by the removal of its peer.
async fn skip_split_of_merge_target(cluster: &TestCluster) {
    let (_, source) = cluster.wait_leader(b"a").await;
    let (_, target) = cluster.wait_leader(b"z").await;
    let source_id = source.id;
    let target_id = target.id;
    let witness = cluster.id(2);
    // Store 2 leads the target, and does not learn of the merge.
    drop_messages(cluster, move |outer, inner| {
        let is_vote =
            matches!(inner.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
        outer.region_id == target_id && is_vote && endpoints(outer).0 != witness
    });
    cluster.transfer_leader(b"z", 2).await;
    cluster.transfer_leader(b"a", 0).await;
    cluster.put(b"b", b"before the merge").await;
    cluster.wait_value(2, b"b", Some(b"before the merge")).await;
    drop_messages(cluster, move |outer, _| {
        let (from, to) = endpoints(outer);
        outer.region_id == source_id && (from == witness || to == witness)
    });
    let version = |region: &metapb::Region| region.region_epoch.unwrap().version;
    let is_prepared =
        |i: usize| version(&cluster.store(i).store.region_by_key(b"a").unwrap()) > version(&source);
    while !(is_prepared(0) && is_prepared(1)) {
        for i in [0, 1] {
            let _ = cluster.store(i).store.merge(source.id(), target.clone()).await;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // Store 1 acknowledges the split, but never learns that it is committed. Store 0 does not receive it.
    let acknowledging = cluster.peer(1, b"z").unwrap();
    let split_index = AtomicU64::new(u64::MAX);
    let lagging = cluster.id(0);
    let is_truncated = Arc::new(AtomicBool::new(false));
    let lets_snapshot_pass = Arc::clone(&is_truncated);
    drop_messages(cluster, move |outer, inner| {
        for entry in inner.entries.iter().filter(|entry| entry.data.windows(5).any(|part| part == b"split")) {
            split_index.fetch_min(entry.index, Ordering::SeqCst);
        }
        if outer.to_peer.is_some_and(|peer| peer.id == acknowledging.id) {
            return inner.commit >= split_index.load(Ordering::SeqCst)
                || inner.get_msg_type() == MessageType::MsgSnapshot;
        }
        outer.region_id == target_id
            && endpoints(outer).1 == lagging
            && !lets_snapshot_pass.load(Ordering::SeqCst)
    });
    let store = &cluster.store(2).store;
    while store.region_by_key(b"z").unwrap().start_key == "m" {
        let _ = store.split(&store.context_for(&target), vec!["p-split".into(), "t-split".into()]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    store.engine().flush().unwrap();
    store.truncate_logs();
    is_truncated.store(true, Ordering::SeqCst);
    cluster.remove_peer(b"z", 1).await;
    cluster.add_peer(b"z", 1).await;
    for i in [0, 1] {
        wait_until("the parts of the target have arrived", || cluster.store(i).store.regions().len() == 4)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merge_that_only_a_lost_store_could_decide_is_abandoned() {
    const KEYS: [&[u8]; 4] = [b"a", b"n", b"q", b"z"];
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"a").await;
    while cluster.wait_leader(b"z").await.1.start_key.is_empty() {
        let (leader, region) = cluster.wait_leader(b"z").await;
        let store = &cluster.store(leader).store;
        let _ = store.split(&store.context_for(&region), vec![Bytes::from_static(b"m")]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for key in KEYS {
        cluster.put(key, b"kept").await;
        for i in 0..3 {
            cluster.wait_value(i, key, Some(b"kept")).await;
        }
    }
    skip_split_of_merge_target(&cluster).await;
    cluster.crash(2).await;
    cluster.net.heal();
    // A leader passes the source on only if it cannot decide the merge.
    for i in [0, 1, 0, 1] {
        let leads_source =
            |(region, is_leader): &(Arc<metapb::Region>, bool)| region.end_key == "m" && *is_leader;
        wait_until("the survivors take turns", || cluster.store(i).store.regions().iter().any(leads_source))
            .await;
    }
    for i in [0, 1] {
        cluster.stop(i).await;
    }

    let plan = make_plan(&cluster, &[0, 1]).await;
    assert!(plan.reports.iter().all(|report| report.replicas.iter().any(|replica| replica.is_changing)));
    recover(&mut cluster, &[0, 1], &plan).await;
    assert_eq!(cluster.get(b"b").await.unwrap(), "before the merge");
    for key in KEYS {
        assert_eq!(cluster.get(key).await.unwrap(), "kept");
        cluster.put(key, b"recovered").await;
    }
    cluster.shutdown().await;
}
