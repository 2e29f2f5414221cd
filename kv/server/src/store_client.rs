//! RPC client for other stores. Keeps one connection per store, opened on demand and dropped when a call
//! fails.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_txn::scheduler::store_rpc::StoreRpc;
use rutile_net::Dial;
use rutile_proto::ids::StoreId;
use rutile_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, ReadIndexRequest, ReadIndexResponse};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Client for the other stores of a cluster, whose addresses come from PD.
pub struct StoreClient {
    pd: Arc<dyn PdClient>,
    stores: Mutex<HashMap<StoreId, TikvClient<Channel>>>,
}

impl StoreClient {
    /// Creates a client without any connections.
    #[must_use]
    pub fn new(pd: Arc<dyn PdClient>) -> Self {
        StoreClient { pd, stores: Mutex::default() }
    }

    async fn store(&self, store_id: StoreId) -> Result<TikvClient<Channel>, String> {
        if let Some(cached) = self.stores.lock().get(&store_id) {
            return Ok(cached.clone());
        }
        let store = self.pd.get_store(store_id).await.map_err(|e| e.to_string())?;
        let endpoint = rutile_net::endpoint(&store.address).map_err(|e| e.to_string())?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let client = TikvClient::new(endpoint.dial_lazy()).max_decoding_message_size(64 << 20);
        Ok(self.stores.lock().entry(store_id).or_insert(client).clone())
    }

    /// Unwraps a response. Drops the connection on failure, because the store may come back at a different
    /// address.
    fn handle_response<T>(
        &self,
        store_id: StoreId,
        response: Result<Response<T>, Status>,
    ) -> Result<T, String> {
        response.map(Response::into_inner).map_err(|status| {
            self.stores.lock().remove(&store_id);
            status.message().to_owned()
        })
    }
}

#[async_trait]
impl StoreRpc for StoreClient {
    async fn read_index(
        &self,
        store_id: StoreId,
        request: ReadIndexRequest,
    ) -> Result<ReadIndexResponse, String> {
        let response = self.store(store_id).await?.read_index(request).await;
        self.handle_response(store_id, response)
    }

    async fn check_leader(
        &self,
        store_id: StoreId,
        request: CheckLeaderRequest,
    ) -> Result<CheckLeaderResponse, String> {
        let response = self.store(store_id).await?.check_leader(request).await;
        self.handle_response(store_id, response)
    }
}
