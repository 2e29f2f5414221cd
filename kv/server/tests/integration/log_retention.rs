//! Tests of the Raft log that stores retain for an absent replica.

use rand::Rng;
use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_kv_server::config::Config;

use crate::support::cluster::{TestCluster, wait_until};

const CAPACITY: ByteSize = ByteSize::mib(1024);
/// A log that retains the writes of the outage is larger than this, and a purged one is not.
const PURGED_BYTES_MAX: u64 = 576 << 10;

/// A cluster of three stores, of which one is cut off and has missed 900 KB of writes.
struct Outage {
    cluster: TestCluster,
    absent: usize,
    /// The leader at the start of the outage, and the other follower.
    present: [usize; 2],
}

impl Outage {
    async fn start(log_size_max: Option<ByteSize>) -> Self {
        let configure = |config: &mut Config| {
            config.raft_log.file_size = ByteSize(64 << 10);
            config.raft_log.purge_threshold = ByteSize(128 << 10);
            config.raft.log_gc_interval = ReadableDuration::ms(50);
            config.raft.log_gc_keep = 4;
            config.raft.log_size_max = log_size_max;
            config.raft.disk_capacity = Some(CAPACITY);
        };
        let cluster = TestCluster::start_with(3, configure).await;
        cluster.replicate(b"").await;
        cluster.put(b"before", b"v").await;
        for i in 0..3 {
            cluster.wait_value(i, b"before", Some(b"v")).await;
        }
        let (leader, _) = cluster.wait_leader(b"").await;
        let absent = (leader + 1) % 3;
        let present = [leader, (leader + 2) % 3];
        cluster.net.isolate(&[cluster.id(absent)]);
        let mut value = vec![0_u8; 3000];
        for number in 0..300 {
            rand::rng().fill_bytes(&mut value);
            cluster.put(format!("k{number}").as_bytes(), &value).await;
        }
        cluster.put(b"during", b"v").await;
        for i in present {
            cluster.wait_value(i, b"during", Some(b"v")).await;
            cluster.store(i).engine.flush().unwrap();
        }
        Self { cluster, absent, present }
    }

    fn is_purged(&self, i: usize) -> bool {
        self.cluster.store(i).store.raft_log_size_bytes() <= PURGED_BYTES_MAX
    }

    async fn wait_for_purge(&self) {
        wait_until("the logs shrink", || self.present.iter().all(|i| self.is_purged(*i))).await;
    }

    async fn end(&self) {
        self.cluster.net.heal();
        self.cluster.wait_value(self.absent, b"during", Some(b"v")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_replica_catches_up_from_the_log_of_a_new_leader() {
    let outage = Outage::start(None).await;
    outage.cluster.transfer_leader(b"", outage.present[1]).await;
    assert!(outage.present.iter().all(|i| !outage.is_purged(*i)));
    let snapshots = outage.cluster.net.snapshots();
    outage.end().await;
    outage.wait_for_purge().await;
    assert_eq!(outage.cluster.net.snapshots(), snapshots);
    outage.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_does_not_grow_beyond_its_limit() {
    let outage = Outage::start(Some(ByteSize(256 << 10))).await;
    outage.wait_for_purge().await;
    let snapshots = outage.cluster.net.snapshots();
    outage.end().await;
    wait_until("a snapshot is delivered", || outage.cluster.net.snapshots() > snapshots).await;
    outage.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_shrinks_on_a_full_disk() {
    let outage = Outage::start(None).await;
    // All files in the log's directory count against the capacity.
    let fillers = outage.present.map(|i| outage.cluster.store(i).log.dir().join("filler"));
    for filler in &fillers {
        std::fs::File::create(filler).unwrap().set_len(CAPACITY.bytes()).unwrap();
    }
    outage.wait_for_purge().await;
    for filler in &fillers {
        std::fs::remove_file(filler).unwrap();
    }
    outage.end().await;
    outage.cluster.shutdown().await;
}
