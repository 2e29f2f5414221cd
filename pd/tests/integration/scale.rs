//! A real PD server with many simulated stores and regions. `SCALE_REGIONS=1000000` runs it at full size and
//! prints the longest wait for a timestamp.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rutile_pd::{Config, PdService, Server};
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::metapb::{Peer, Region, RegionEpoch, Store};
use rutile_proto::pdpb::{BootstrapRequest, PutStoreRequest, RegionHeartbeatRequest, StoreStats};

const STORES: u64 = 100;

fn store(id: u64) -> Option<Store> {
    Some(Store { id, address: format!("127.0.1.{id}:1"), ..Store::default() })
}

/// Returns the heartbeat of region `number` of `count`. In each round, another peer leads.
fn heartbeat(number: u64, count: u64, round: u64) -> RegionHeartbeatRequest {
    let key = |at: u64| if at.is_multiple_of(count) { String::new() } else { format!("table/{at:020}") };
    let peer = |replica| Peer {
        id: 1 << 40 | (number * 3 + replica),
        store_id: (number + replica) % STORES + 1,
        ..Peer::default()
    };
    let region = Region {
        id: 1000 + number,
        start_key: key(number).into(),
        end_key: key(number + 1).into(),
        region_epoch: Some(RegionEpoch { conf_ver: 3, version: 2 }),
        peers: (0..3).map(peer).collect(),
        ..Region::default()
    };
    RegionHeartbeatRequest {
        region: Some(region),
        leader: Some(peer(round % 3)),
        term: round + 1,
        approximate_size: 128 << 20,
        ..Default::default()
    }
}

async fn register_stores(service: &PdService) {
    let peers = vec![Peer { id: 3, store_id: 1, ..Peer::default() }];
    let region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    let region = Some(Region { id: 2, region_epoch, peers, ..Region::default() });
    service
        .bootstrap(BootstrapRequest { header: service.request_header(), store: store(1), region })
        .await
        .unwrap();
    for id in 2..=STORES {
        service
            .put_store(PutStoreRequest { header: service.request_header(), store: store(id) })
            .await
            .unwrap();
    }
}

/// Takes timestamps until `is_done` is set, and returns the longest wait for one.
async fn take_timestamps(service: Arc<PdService>, is_done: Arc<AtomicBool>) -> Duration {
    let mut last = Timestamp::ZERO;
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let start = Instant::now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let timestamp = service.timestamps(1).await.unwrap();
        assert!(timestamp > last);
        last = timestamp;
        longest = longest.max(start.elapsed());
    }
    longest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_flow_while_many_regions_change() {
    let count: u64 = std::env::var("SCALE_REGIONS").map_or(10_000, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        data_dir: dir.path().into(),
        log_size_max: rutile_base::units::ByteSize::mib(1),
        ..Config::default()
    };
    let server = Server::start(config.clone()).await.unwrap();
    let service = server.service();
    register_stores(&service).await;
    let is_done = Arc::new(AtomicBool::new(false));
    let timestamps = tokio::spawn(take_timestamps(Arc::clone(&service), Arc::clone(&is_done)));
    let cluster = service.cluster().unwrap();
    let start = Instant::now();
    for round in 0..3 {
        for number in 0..count {
            let now_ms = rutile_base::clock::now_ms();
            cluster.store_heartbeat(
                StoreStats { store_id: number % STORES + 1, ..StoreStats::default() },
                now_ms,
            );
            cluster.region_heartbeat(&heartbeat(number, count, round), now_ms).unwrap();
        }
        cluster.flush().await.unwrap();
    }
    is_done.store(true, Ordering::Relaxed);
    let longest = timestamps.await.unwrap();
    println!(
        "{count} regions changed three times in {:?}; longest wait for a timestamp: {longest:?}",
        start.elapsed()
    );
    server.shutdown().await;

    let start = Instant::now();
    let server = Server::start(config).await.unwrap();
    println!("restarted in {:?}", start.elapsed());
    let cluster = server.service().cluster().unwrap();
    let regions = &cluster.view().regions;
    assert_eq!(regions.len() as u64, count);
    assert!(regions.iter().all(|region| region.leader == region.meta.peers.last().copied()));
    let peers: i64 = (1..=STORES).map(|id| regions.totals(StoreId(id)).peers).sum();
    assert_eq!(peers as u64, 3 * count);
}
