//! The transaction layer of a simulated store, assembled as in `server::node`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rutile_kv_raftstore::{RaftKv, RaftStore, pd_client};
use rutile_kv_server::service::Service;
use rutile_kv_txn::TimestampSource;
use rutile_kv_txn::gc::{GcWorker, gc_rule_for};
use rutile_kv_txn::scheduler::store_rpc::StoreRpc;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, ReadIndexRequest, ReadIndexResponse};
use tokio::sync::watch;

use super::network::Network;
use crate::process::Process;

const GC_POLL_INTERVAL: Duration = Duration::from_millis(400);
const RESOLVED_TS_INTERVAL: Duration = Duration::from_millis(300);
const VERSION_CACHE_BYTES: usize = 4 << 20;

/// Starts the RPC service and the background tasks of a store in its process.
pub(super) fn start(raft: &Arc<RaftStore>, network: &Arc<Network>, process: &Process) {
    let service = Service::with_timestamps(Arc::clone(raft) as _, Arc::clone(network) as _, 0);
    let scheduler = service.scheduler().clone();
    scheduler.version_caches().set_bytes_max(VERSION_CACHE_BYTES);
    scheduler.set_store_rpc(Arc::clone(network) as _);
    let safe_point = network.pd.safe_point();
    scheduler.timestamps().raise_safe_point(safe_point);
    raft.engine().set_gc_rule(gc_rule_for(safe_point));

    let (running, stop) = watch::channel(false);
    let gc =
        GcWorker::new(scheduler.clone(), Arc::clone(raft), Arc::new(network.pd.clone()), GC_POLL_INTERVAL);
    process.spawn(gc.run(stop.clone()));
    process.spawn(scheduler.range_locks().clone().run_sweeps(stop.clone()));
    process.spawn(scheduler.resolver().clone().run(RESOLVED_TS_INTERVAL, stop));
    let mut requests = network.listen(raft.store_id());
    let network = Arc::clone(network);
    process.spawn(async move {
        let _running = running;
        while let Some(request) = requests.recv().await {
            if service.scheduler().version_caches().used_bytes() > 0 {
                network.count("request with a version cache");
            }
            tokio::spawn(request(service.clone()));
        }
    });
}

#[async_trait]
impl TimestampSource for Network {
    async fn timestamp(&self) -> pd_client::Result<Timestamp> {
        Ok(self.timestamps(1).await)
    }
}

#[async_trait]
impl StoreRpc for Network {
    async fn read_index(
        &self,
        store_id: StoreId,
        request: ReadIndexRequest,
    ) -> Result<ReadIndexResponse, String> {
        let call = self
            .call_store(store_id, move |service| Box::pin(async move { service.read_index(request).await }));
        call.await.map_err(|error| error.message)
    }

    async fn check_leader(
        &self,
        store_id: StoreId,
        request: CheckLeaderRequest,
    ) -> Result<CheckLeaderResponse, String> {
        let call = self.call_store(store_id, move |service| {
            Box::pin(async move { service.check_leader(request).await })
        });
        call.await.map_err(|error| error.message)
    }
}
