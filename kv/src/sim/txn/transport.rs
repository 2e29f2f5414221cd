//! The client's transport in the simulation. It can also plant protocol bugs by altering messages.

use std::sync::Arc;

use async_trait::async_trait;
use rutile_client::{PdRequest, PdResponse, StoreRequest, StoreResponse, Transport, TransportError};
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{BatchGetRequest, GetRequest, IsolationLevel, ScanRequest};
use rutile_proto::release::Release;
use rutile_proto::{coprocessor, kvrpcpb, metapb, pdpb};

use super::network::Network;
use crate::server::service::Service;

/// A bug that a test plants to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// The client does not say that it has locked a key before, so a lost lock is taken again on newer data.
    RetakeLostLock,
    /// The client ignores that the validation of its locks has failed.
    IgnoreFailedValidation,
    /// Snapshot reads ignore the locks of transactions that are committing.
    ReadThroughLocks,
    /// The lock resolver rolls back the secondary keys of a committed transaction.
    RollBackCommitted,
    /// The client relies on pending versions without having them confirmed.
    TrustPendingVersions,
}

impl Bug {
    fn alter_request(self, request: &mut StoreRequest) {
        match (self, request) {
            (Bug::RetakeLostLock, StoreRequest::LockRead(request)) => {
                request.keys.iter_mut().for_each(|key| key.grant = 0);
            }
            (Bug::RetakeLostLock, StoreRequest::Prewrite(request)) => request.grants.clear(),
            (
                Bug::ReadThroughLocks,
                StoreRequest::Get(GetRequest { context, .. })
                | StoreRequest::BatchGet(BatchGetRequest { context, .. })
                | StoreRequest::Scan(ScanRequest { context, .. }),
            ) => context.get_or_insert_default().set_isolation_level(IsolationLevel::Rc),
            _ => {}
        }
    }

    fn alter_response(self, response: &mut StoreResponse) {
        match (self, response) {
            (Bug::IgnoreFailedValidation, StoreResponse::UpdateLocks(response)) => response.error = None,
            (Bug::RollBackCommitted, StoreResponse::CheckTxnStatus(response)) => response.commit_version = 0,
            (Bug::TrustPendingVersions, StoreResponse::LockRead(response)) => {
                response.pending_versions.clear()
            }
            _ => {}
        }
    }
}

pub(super) struct SimTransport {
    pub(super) network: Arc<Network>,
    /// The release that the stores report to this client, which decides the protocol that it uses.
    pub(super) release: Release,
    pub(super) bug: Option<Bug>,
}

macro_rules! dispatch {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch(service: &Service, request: StoreRequest) -> StoreResponse {
            match request {
                $(StoreRequest::$variant(request) => {
                    let request: $request = request;
                    let response: $response = Box::pin(service.$method(request)).await;
                    StoreResponse::$variant(response)
                })*
            }
        }
    };
}

rutile_client::for_each_store_rpc!(dispatch);

impl SimTransport {
    fn handle_pd(&self, request: &PdRequest) -> PdResponse {
        let pd = &self.network.pd;
        let located = |region: Option<metapb::Region>| {
            let leader = region.as_ref().and_then(|region| pd.leader(region));
            pdpb::GetRegionResponse { region, leader, ..Default::default() }
        };
        match request {
            PdRequest::GetRegion(request) => {
                PdResponse::GetRegion(located(pd.region_by_key(&request.region_key)))
            }
            PdRequest::GetPrevRegion(request) => {
                PdResponse::GetPrevRegion(located(pd.previous_region(&request.region_key)))
            }
            PdRequest::GetRegionById(request) => {
                PdResponse::GetRegionById(located(pd.region(RegionId(request.region_id))))
            }
            PdRequest::GetMembers(_) => PdResponse::GetMembers(pdpb::GetMembersResponse::default()),
            PdRequest::GetGcSafePoint(_) => PdResponse::GetGcSafePoint(Default::default()),
            PdRequest::GetAllStores(_) => {
                let store =
                    metapb::Store { id: 1, version: self.release.store_version(), ..Default::default() };
                PdResponse::GetAllStores(pdpb::GetAllStoresResponse { stores: vec![store], header: None })
            }
            request => panic!("{request:?} is not simulated"),
        }
    }
}

#[async_trait]
impl Transport for SimTransport {
    fn cluster_id(&self) -> ClusterId {
        ClusterId::new(1).expect("not zero")
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        Ok(self.network.timestamps(count).await)
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        Ok(self.network.call_pd(|| self.handle_pd(&request)).await)
    }

    async fn store(
        &self,
        store: StoreId,
        mut request: StoreRequest,
    ) -> Result<StoreResponse, TransportError> {
        let (network, bug) = (Arc::clone(&self.network), self.bug);
        let call = self.network.call_store(store, move |service| {
            Box::pin(async move {
                if let Some(bug) = bug {
                    bug.alter_request(&mut request);
                }
                let name = request.name();
                let id = network.count(name);
                network.trace(format_args!("store {store} receives {name} {id}: {request:?}"));
                let mut response = dispatch(&service, request).await;
                network.trace(format_args!("store {store} answers {name} {id}: {response:?}"));
                if matches!(&response, StoreResponse::LockRead(read) if !read.pending_versions.is_empty()) {
                    network.count("pending version");
                }
                if let Some(bug) = bug {
                    bug.alter_response(&mut response);
                }
                response
            })
        });
        call.await
    }
}
