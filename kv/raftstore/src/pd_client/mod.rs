//! The store's client interface to the placement driver (PD).
//!
//! Every call fails if PD is unavailable or rejects the request.
#![allow(clippy::missing_errors_doc)]

mod grpc;

use async_trait::async_trait;
use futures::stream::BoxStream;
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::{metapb, pdpb};
use tokio::sync::mpsc;

pub use grpc::GrpcPdClient;

/// Result of a PD request.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from a PD request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// No PD member responded. The request can be retried.
    #[error("placement driver unavailable: {0}")]
    Unavailable(String),
    /// The cluster already has its first store and region.
    #[error("the cluster is already bootstrapped")]
    AlreadyBootstrapped,
    /// PD belongs to a different cluster.
    #[error(
        "cluster ID mismatch: PD belongs to cluster {actual}, but this store belongs to cluster {expected}"
    )]
    ClusterMismatch {
        /// The store's cluster ID.
        expected: u64,
        /// PD's cluster ID.
        actual: u64,
    },
    /// PD returned an error.
    #[error("placement driver: {0}")]
    Rejected(String),
}

/// The PD operations that a store uses, over gRPC or in process.
#[async_trait]
pub trait PdClient: Send + Sync + 'static {
    /// Returns the cluster ID.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    async fn cluster_id(&self) -> Result<ClusterId>;
    /// Returns whether the cluster has its first store and region.
    async fn is_bootstrapped(&self) -> Result<bool>;
    /// Bootstraps the cluster with its first store and region.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::AlreadyBootstrapped`] if another store bootstrapped first, or if PD is
    /// unavailable.
    async fn bootstrap(&self, store: metapb::Store, region: metapb::Region) -> Result<()>;
    /// Allocates `count` consecutive IDs and returns the first.
    async fn alloc_ids(&self, count: u32) -> Result<u64>;
    /// Registers or updates a store.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable or rejects the store.
    async fn put_store(&self, store: metapb::Store) -> Result<()>;
    /// Returns the store with the given ID.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable or does not know the store.
    async fn get_store(&self, store_id: StoreId) -> Result<metapb::Store>;
    /// Returns all stores that are not tombstones.
    async fn get_all_stores(&self) -> Result<Vec<metapb::Store>>;
    /// Returns the region that contains an encoded key, and its leader if known.
    async fn get_region(&self, key: &[u8]) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>>;
    /// Returns the region with the given ID, and its leader if known.
    async fn get_region_by_id(
        &self,
        region_id: RegionId,
    ) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>>;
    /// Allocates `count` timestamps and returns the largest.
    async fn timestamps(&self, count: u32) -> Result<Timestamp>;
    /// Reports store statistics.
    async fn store_heartbeat(&self, stats: pdpb::StoreStats) -> Result<()>;
    /// Sends region heartbeats until the channel closes, and yields PD's scheduling commands. The client
    /// fills in the request headers.
    ///
    /// # Errors
    ///
    /// Fails if the stream cannot be opened.
    async fn region_heartbeats(
        &self,
        heartbeats: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    ) -> Result<BoxStream<'static, Result<pdpb::RegionHeartbeatResponse>>>;
    /// Allocates IDs for `count` new regions to be split off `region`.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable or rejects the split.
    async fn ask_batch_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>>;
    /// Reports a completed split. `regions` is in key order.
    async fn report_batch_split(&self, regions: Vec<metapb::Region>) -> Result<()>;
    /// Returns the GC safe point. Versions needed only by earlier reads may be removed.
    async fn gc_safe_point(&self) -> Result<Timestamp>;

    /// Allocates one timestamp.
    async fn timestamp(&self) -> Result<Timestamp> {
        self.timestamps(1).await
    }
}
