//! Tests of stores whose disks are full. The test's PD moves no leaders.

use std::sync::Arc;
use std::time::Duration;

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_kv_engine::{Cf, Error};
use rutile_kv_raftstore::{Modify, RaftKv, RecordObserver, WriteData};
use rutile_kv_server::config::Config;

use crate::support::cluster::{TestCluster, wait_until};

/// Starts three stores with the same log, of which the first `full_count` then restart with exhausted disks.
async fn start_with_full_stores(full_count: usize) -> TestCluster {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    cluster.put(b"k", b"v").await;
    for i in 0..3 {
        cluster.wait_value(i, b"k", Some(b"v")).await;
    }
    for i in 0..full_count {
        cluster.stop(i).await;
        cluster.config_mut(i).raft.disk_reserve = Some(ByteSize(u64::MAX));
    }
    for i in 0..full_count {
        cluster.restart(i).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exhausted_stores_elect_a_leader_that_serves_reads() {
    let cluster = start_with_full_stores(3).await;
    assert_eq!(cluster.get(b"k").await.unwrap(), "v");
    let refusal = async {
        loop {
            let (leader, _) = cluster.wait_leader(b"").await;
            if cluster.try_put(leader, b"k", b"w").await.unwrap_err().disk_full.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), refusal).await.expect("the write is retried forever");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_leader_hands_over_when_it_refuses_a_write() {
    let cluster = start_with_full_stores(1).await;
    cluster.transfer_leader(b"", 0).await;
    cluster.put(b"k", b"w").await;
    cluster.wait_value(1, b"k", Some(b"w")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn halted_leader_sends_writes_to_other_stores() {
    let cluster = TestCluster::start(1).await;
    cluster.put(b"k", b"v").await;
    cluster.store(0).engine.fail(Error::RaftLog("no space left on device".to_owned()));
    let error = cluster.try_put(0, b"k", b"w").await.unwrap_err();
    assert!(error.not_leader.is_some(), "{error:?}");
    cluster.shutdown().await;
}

struct IdleObserver;

impl RecordObserver for IdleObserver {
    fn on_change(&self, _: Cf, _: &[u8], _: Option<&[u8]>) {}
    fn on_visible(&self) {}
    fn on_changes_missed(&self) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_has_given_up_its_proposals_serves_no_reads() {
    for is_pipelined in [true, false] {
        // The lease of a sole voter never expires.
        let cluster = TestCluster::start(1).await;
        cluster.put(b"k", b"v").await;
        {
            let store = cluster.store(0);
            let raft = &store.store;
            let ctx = store.ctx(b"k");
            let cache = Arc::new(IdleObserver);
            assert!(raft.set_record_observer(ctx.region_id(), Arc::<IdleObserver>::clone(&cache)));
            wait_until("the leader has a lease", || raft.check_cached_read(&ctx, &*cache).is_some()).await;
            // Threads that have ended drop their proposals, as after a panic. Nothing else records that they
            // are gone.
            raft.stop().await;
            let peers_version = raft.peers_version();
            let data = WriteData::new(vec![Modify::Put(Cf::Default, "k".into(), "w".into())]);
            if is_pipelined {
                raft.write_after(&ctx, data, Vec::new(), Box::new(|_| ()));
            } else {
                assert!(raft.write(&ctx, data).await.unwrap_err().undetermined_result.is_some());
            }
            assert!(raft.local_snapshot(&ctx).is_err(), "a confirmed read index is no longer enough");
            let error = raft.snapshot(&ctx).await.unwrap_err();
            assert!(error.not_leader.is_some(), "{error:?}");
            assert!(raft.check_cached_read(&ctx, &*cache).is_none());
            assert!(raft.peer_status(ctx.region_id()).is_none());
            assert_ne!(raft.peers_version(), peers_version, "quiet regions must wake");
        }
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_reports_between_heartbeats_that_it_is_busy() {
    let rarely = |config: &mut Config| config.raft.store_heartbeat_interval = ReadableDuration::ms(3_600_000);
    let cluster = TestCluster::start_with(1, rarely).await;
    let is_busy = || cluster.pd.is_busy(cluster.id(0));
    wait_until("the first heartbeat has arrived", || is_busy().is_some()).await;
    cluster.store(0).engine.fail(Error::RaftLog("no space left on device".to_owned()));
    wait_until("PD knows that the store is busy", || is_busy() == Some(true)).await;
    cluster.shutdown().await;
}
