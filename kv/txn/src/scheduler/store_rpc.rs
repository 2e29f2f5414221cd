//! The RPCs that a store sends to other stores. Implemented over gRPC by `server::store_client`, and in
//! process by tests.

use async_trait::async_trait;
use rutile_proto::ids::StoreId;
use rutile_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, ReadIndexRequest, ReadIndexResponse};

/// RPCs to the other stores of the cluster. Errors are only meant for logging; any call may be retried.
#[async_trait]
pub trait StoreRpc: Send + Sync + 'static {
    /// Requests a read index from a leader.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be reached or the RPC fails.
    async fn read_index(
        &self,
        store_id: StoreId,
        request: ReadIndexRequest,
    ) -> Result<ReadIndexResponse, String>;

    /// Asks a store to confirm the leaders of regions, and sends it their resolved timestamps.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be reached or the RPC fails.
    async fn check_leader(
        &self,
        store_id: StoreId,
        request: CheckLeaderRequest,
    ) -> Result<CheckLeaderResponse, String>;
}
