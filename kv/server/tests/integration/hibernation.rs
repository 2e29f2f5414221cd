//! Tests that a hibernating region keeps serving stale reads, and reports its progress and health, without
//! being woken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft::eraftpb::MessageType;
use rutile_base::units::ReadableDuration;
use rutile_kv_raftstore::RaftKv;
use rutile_proto::raft_serverpb::ExtraMessageType;

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::net::{FilterAction, endpoints, kind};
use crate::support::nodes::{TestNodes, value};
use crate::support::run_in_own_process;

/// Waits until no Raft message has been sent for a while, and returns the total sent so far.
async fn wait_for_hibernation() -> u64 {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let before = rutile_kv_raftstore::metrics::RAFT_MESSAGES_SENT.get();
        tokio::time::sleep(Duration::from_millis(500)).await;
        if rutile_kv_raftstore::metrics::RAFT_MESSAGES_SENT.get() == before {
            return before;
        }
        assert!(Instant::now() < deadline, "the region did not hibernate");
    }
}

#[test]
fn resolved_ts_advances_without_waking_the_region() {
    run_in_own_process(async { read_from_hibernating_region().await });
}

async fn read_from_hibernating_region() {
    let nodes = TestNodes::start(3, |config| {
        config.raft.hibernate_ticks = 5;
        config.resolved_ts.advance_interval = ReadableDuration::ms(30);
    })
    .await;
    nodes.transfer_leader("k", 0).await;
    nodes.write("k", "v", nodes.timestamp().await).await;
    let sent = wait_for_hibernation().await;
    for _ in 0..3 {
        let ts = nodes.timestamp().await;
        for i in 0..3 {
            let deadline = Instant::now() + Duration::from_secs(60);
            let response = loop {
                let reply = nodes.get(i, "k", ts, |ctx| ctx.stale_read = true).await;
                if reply.region_error.is_none() {
                    break reply;
                }
                assert!(Instant::now() < deadline, "node {i} does not serve {ts}: {reply:?}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            };
            assert_eq!(value(&response), Some("v".into()), "node {i}");
        }
    }
    for node in &nodes.nodes {
        let progress = node.raft().progress().await;
        assert!(progress.behind.is_empty() && progress.leaderless == 0, "{progress:?}");
    }
    assert_eq!(rutile_kv_raftstore::metrics::RAFT_MESSAGES_SENT.get(), sent, "the region was woken");
    // The region still accepts writes.
    nodes.write("k", "w", nodes.timestamp().await).await;
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_follower_is_not_reported_as_down() {
    let cluster = TestCluster::start_with(3, |config| config.raft.hibernate_ticks = 8).await;
    cluster.replicate(b"").await;
    let follower = cluster.id(2);
    let may_agree = Arc::new(AtomicBool::new(false));
    let heartbeats_since_agreement = Arc::new(AtomicU64::new(0));
    cluster.net.filter("silent follower", {
        let may_agree = Arc::clone(&may_agree);
        let heartbeats = Arc::clone(&heartbeats_since_agreement);
        let has_agreed = AtomicBool::new(false);
        move |message| {
            let (from, to) = endpoints(message);
            let message_type = kind(message);
            if to == follower
                && message_type == MessageType::MsgHeartbeat
                && has_agreed.load(Ordering::SeqCst)
            {
                heartbeats.fetch_add(1, Ordering::SeqCst);
            }
            if from != follower || message_type == MessageType::MsgAppendResponse {
                return FilterAction::Pass;
            }
            let extra_type = message.extra_msg.as_ref().map(|extra| extra.r#type());
            if extra_type == Some(ExtraMessageType::MsgHibernateResponse) && may_agree.load(Ordering::SeqCst)
            {
                has_agreed.store(true, Ordering::SeqCst);
                return FilterAction::Pass;
            }
            // A dropped message would be reported to the follower, which would then suspect its leader.
            FilterAction::Delay(Duration::from_secs(3600))
        }
    });
    // The region may have hibernated already.
    cluster.put(b"k", b"v").await;
    let down_stores = || -> Option<Vec<u64>> {
        let heartbeats = cluster.pd.heartbeats.lock();
        Some(
            heartbeats
                .last()?
                .down_peers
                .iter()
                .filter_map(|down| down.peer)
                .map(|peer| peer.store_id)
                .collect(),
        )
    };
    wait_until("the follower is reported as down", || down_stores() == Some(vec![follower])).await;

    // The follower's agreement to hibernate arrives, but its heartbeat responses are still lost.
    may_agree.store(true, Ordering::SeqCst);
    // Unlike a request, this wakes nothing.
    let is_hibernating_leader = |i: usize| {
        let store = &cluster.store(i).store;
        let status = store.region_by_key(b"").and_then(|region| store.peer_status(region.id()));
        status.is_some_and(|status| status.is_leader && status.hibernating)
    };
    wait_until("the leader has had several ticks in which to hibernate", || {
        (0..3).any(is_hibernating_leader) || heartbeats_since_agreement.load(Ordering::SeqCst) >= 5
    })
    .await;

    cluster.net.heal();
    wait_until("no peer is reported as down", || down_stores().is_some_and(|stores| stores.is_empty())).await;
    cluster.shutdown().await;
}
