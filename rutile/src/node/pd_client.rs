//! The PD client of a node's store: direct calls while the node's own member leads, and gRPC otherwise.

use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::BoxStream;
use rutile_kv_raftstore::pd_client::{Error, GrpcPdClient, PdClient, Result};
use rutile_pd::PdService;
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::{metapb, pdpb};
use tokio::sync::mpsc;

use crate::local_pd::LocalPd;

/// A PD client that follows the leader into and out of this process.
pub(super) struct NodePdClient {
    service: Arc<PdService>,
    local: LocalPd,
    remote: GrpcPdClient,
}

impl NodePdClient {
    /// Creates a client for the node's own member and the other members at `endpoints`.
    pub(super) fn new(service: Arc<PdService>, endpoints: Vec<String>) -> Self {
        NodePdClient {
            local: LocalPd::new(Arc::clone(&service)),
            remote: GrpcPdClient::for_cluster(endpoints, ClusterId::new(service.cluster_id())),
            service,
        }
    }
}

macro_rules! implement_pd_client {
    ($($method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        #[async_trait]
        impl PdClient for NodePdClient {
            $(async fn $method(&self, $($argument: $type),*) -> Result<$result> {
                if self.service.is_leader() {
                    match self.local.$method($(Clone::clone(&$argument)),*).await {
                        // The leadership has just moved. The gRPC client finds the new leader.
                        Err(Error::Unavailable(_)) => {}
                        result => return result,
                    }
                }
                self.remote.$method($($argument),*).await
            })*

            async fn region_heartbeats(
                &self,
                heartbeats: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
            ) -> Result<BoxStream<'static, Result<pdpb::RegionHeartbeatResponse>>> {
                if self.service.is_leader() {
                    self.local.region_heartbeats(heartbeats).await
                } else {
                    self.remote.region_heartbeats(heartbeats).await
                }
            }
        }
    };
}

type RegionWithLeader = Option<(metapb::Region, Option<metapb::Peer>)>;

implement_pd_client! {
    cluster_id() -> ClusterId;
    is_bootstrapped() -> bool;
    bootstrap(store: metapb::Store, region: metapb::Region) -> ();
    alloc_ids(count: u32) -> u64;
    put_store(store: metapb::Store) -> ();
    get_store(store_id: StoreId) -> metapb::Store;
    get_all_stores() -> Vec<metapb::Store>;
    get_region(key: &[u8]) -> RegionWithLeader;
    get_region_by_id(region_id: RegionId) -> RegionWithLeader;
    timestamps(count: u32) -> Timestamp;
    store_heartbeat(stats: pdpb::StoreStats) -> ();
    ask_batch_split(region: metapb::Region, count: u32) -> Vec<pdpb::SplitId>;
    report_batch_split(regions: Vec<metapb::Region>) -> ();
    gc_safe_point() -> Timestamp;
}
