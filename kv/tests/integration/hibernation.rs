//! Tests that a hibernating region keeps serving stale reads, and reports its progress, without being woken.

use std::time::{Duration, Instant};

use rutile_kv::config::ReadableDuration;
use rutile_kv::metrics;

use crate::support::nodes::{TestNodes, value};
use crate::support::run_in_own_process;

/// Waits until no Raft message has been sent for a while, and returns the total sent so far.
async fn wait_for_hibernation() -> u64 {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let before = metrics::RAFT_MESSAGES_SENT.get();
        tokio::time::sleep(Duration::from_millis(500)).await;
        if metrics::RAFT_MESSAGES_SENT.get() == before {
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
    assert_eq!(metrics::RAFT_MESSAGES_SENT.get(), sent, "the region was woken");
    // The region still accepts writes.
    nodes.write("k", "w", nodes.timestamp().await).await;
    nodes.shutdown().await;
}
