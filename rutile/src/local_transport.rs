//! In-process transport for the KV client. It calls PD and the stores directly, without sockets,
//! serialization or a thread switch.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use rutile_client::{PdRequest, PdResponse, StoreRequest, StoreResponse, Transport, TransportError};
use rutile_kv::server::service::Service;
use rutile_pd::PdService;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::import_sstpb::{IngestResponse, MultiIngestRequest, SstMeta, WriteBatch, WriteResponse};
use rutile_proto::kvrpcpb::{CommandPri, GetRequest, GetResponse};
use rutile_proto::{coprocessor, kvrpcpb, pdpb};

/// A transport that calls a placement driver and stores in the same process.
pub struct LocalTransport {
    cluster_id: ClusterId,
    pd: Arc<PdService>,
    stores: HashMap<StoreId, Service>,
}

impl LocalTransport {
    /// Creates a transport for these services. Returns `None` if PD has no cluster id yet.
    pub fn new(pd: Arc<PdService>, stores: impl IntoIterator<Item = (StoreId, Service)>) -> Option<Self> {
        let cluster_id = ClusterId::new(pd.cluster_id())?;
        Some(LocalTransport { cluster_id, pd, stores: stores.into_iter().collect() })
    }

    fn store_service(&self, store: StoreId) -> Result<&Service, TransportError> {
        let missing = || TransportError::not_sent(format!("store {store} is not in this process"));
        self.stores.get(&store).ok_or_else(missing)
    }
}

macro_rules! dispatch_pd {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_pd(service: &PdService, request: PdRequest) -> Result<PdResponse, tonic::Status> {
            Ok(match request {
                $(PdRequest::$variant(request) => {
                    let request: $request = request;
                    let response: $response = service.$method(request).await?;
                    PdResponse::$variant(response)
                })*
            })
        }
    };
}

macro_rules! dispatch_store {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_store(service: &Service, request: StoreRequest) -> StoreResponse {
            match request {
                $(StoreRequest::$variant(request) => {
                    let request: $request = request;
                    // Box each call separately. Otherwise every request would build and move a future as
                    // large as the largest one.
                    let response: $response = Box::pin(service.$method(request)).await;
                    StoreResponse::$variant(response)
                })*
            }
        }
    };
}

rutile_client::for_each_pd_rpc!(dispatch_pd);
rutile_client::for_each_store_rpc!(dispatch_store);

#[async_trait]
impl Transport for LocalTransport {
    fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    fn try_tso(&self, count: u32) -> Option<Timestamp> {
        self.pd.try_timestamps(count)
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.pd.timestamps(count).await.map_err(|e| TransportError::not_sent(e.to_string()))
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        let response = dispatch_pd(&self.pd, request).await;
        response.map_err(|status| TransportError::not_sent(status.message().to_owned()))
    }

    fn try_get(&self, store: StoreId, request: &GetRequest) -> Option<GetResponse> {
        // With a valid leader lease and no conflicting lock, the future is ready on the first poll.
        self.stores.get(&store)?.kv_get(request.clone()).now_or_never()
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        Ok(dispatch_store(self.store_service(store)?, request).await)
    }

    async fn write_files(
        &self,
        store: StoreId,
        priority: CommandPri,
        meta: SstMeta,
        batches: Vec<WriteBatch>,
    ) -> Result<WriteResponse, TransportError> {
        Ok(self.store_service(store)?.write_files(priority, meta, batches.into_iter()).await)
    }

    async fn ingest(
        &self,
        store: StoreId,
        request: MultiIngestRequest,
    ) -> Result<IngestResponse, TransportError> {
        Ok(self.store_service(store)?.ingest(request).await)
    }
}
