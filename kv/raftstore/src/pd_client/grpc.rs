//! gRPC client for PD, with leader discovery and retries.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::ready;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use rutile_net::{Dial, root_cause};
use rutile_proto::ids::{ClusterId, PeerId, RegionId, StoreId, Timestamp};
use rutile_proto::pdpb::pd_client::PdClient as Stub;
use rutile_proto::release::Release;
use rutile_proto::{metapb, pdpb};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{Error, PdClient, Result};

/// Timeout for asking a member for the current leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: u32 = 32;
/// The delay between attempts grows by this much each time, so that a new leader is noticed quickly.
const BACKOFF_STEP: Duration = Duration::from_millis(8);

/// PD client that discovers the leader among a set of endpoints and follows leader changes.
pub struct GrpcPdClient {
    endpoints: Mutex<Vec<String>>,
    /// The cluster that members must belong to, if it is known in advance.
    cluster_id: Option<ClusterId>,
    leader: Arc<Mutex<Option<(ClusterId, Stub<Channel>)>>>,
}

impl GrpcPdClient {
    /// Creates a client for endpoints of the form `host:port` or `http://host:port`.
    #[must_use]
    pub fn new(endpoints: Vec<String>) -> Self {
        let endpoints = endpoints.iter().map(|address| rutile_net::url(address)).collect();
        Self { endpoints: Mutex::new(endpoints), cluster_id: None, leader: Arc::default() }
    }

    /// Creates a client that ignores the endpoints of clusters other than `cluster_id`, if that is given.
    #[must_use]
    pub fn for_cluster(endpoints: Vec<String>, cluster_id: Option<ClusterId>) -> Self {
        Self { cluster_id, ..Self::new(endpoints) }
    }

    fn is_foreign(&self, id: u64) -> bool {
        id != 0 && self.cluster_id.is_some_and(|own| own.get() != id)
    }

    async fn dial(url: &str) -> Result<Stub<Channel>> {
        let endpoint = rutile_net::endpoint(url).map_err(|e| Error::Rejected(format!("{url}: {e}")))?;
        // Keepalives make a heartbeat stream to a dead member fail quickly.
        let endpoint = endpoint
            .connect_timeout(PROBE_TIMEOUT)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2));
        let channel =
            endpoint.dial().await.map_err(|e| Error::Unavailable(format!("{url}: {}", root_cause(&e))))?;
        Ok(Stub::new(channel).max_decoding_message_size(64 << 20))
    }

    /// Returns a connection to the leader, discovering it if none is cached.
    async fn leader(&self) -> Result<(ClusterId, Stub<Channel>)> {
        if let Some(leader) = self.leader.lock().clone() {
            return Ok(leader);
        }
        let endpoints = self.endpoints.lock().clone();
        let mut last_error = Error::Unavailable("no endpoint given".to_owned());
        // Probe all endpoints concurrently, so that an unresponsive one causes no delay.
        let mut responses: FuturesUnordered<_> = endpoints.iter().map(|e| Self::get_members(e)).collect();
        while let Some(result) = responses.next().await {
            let (members, _) = match result {
                Ok(response) => response,
                Err(e) => {
                    last_error = e;
                    continue;
                }
            };
            let foreign = || Error::Unavailable("the placement driver belongs to another cluster".to_owned());
            if members.header.as_ref().is_some_and(|header| self.is_foreign(header.cluster_id)) {
                last_error = foreign();
                continue;
            }
            self.update_endpoints(&members);
            match Self::connect_to_leader(members).await {
                Ok((id, _)) if self.is_foreign(id.get()) => last_error = foreign(),
                Ok(leader) => {
                    *self.leader.lock() = Some(leader.clone());
                    return Ok(leader);
                }
                Err(e) => last_error = e,
            }
        }
        Err(last_error)
    }

    async fn get_members(url: &str) -> Result<(pdpb::GetMembersResponse, Stub<Channel>)> {
        let request = async {
            let mut stub = Self::dial(url).await?;
            let members = stub.get_members(pdpb::GetMembersRequest::default()).await.map_err(unavailable)?;
            Ok((members.into_inner(), stub))
        };
        let result = tokio::time::timeout(PROBE_TIMEOUT, request).await;
        result.unwrap_or_else(|_| Err(Error::Unavailable(format!("{url} is not responding"))))
    }

    /// Connects to the member that is reported as leader, and verifies that it agrees.
    async fn connect_to_leader(members: pdpb::GetMembersResponse) -> Result<(ClusterId, Stub<Channel>)> {
        let no_leader = || Error::Unavailable("the placement driver has no leader".to_owned());
        let url = members.leader.and_then(|m| m.client_urls.into_iter().next()).ok_or_else(no_leader)?;
        let (members, stub) = Self::get_members(&url).await?;
        let cluster_id = members.header.and_then(|h| ClusterId::new(h.cluster_id));
        let cluster_id = cluster_id.ok_or_else(|| Error::Unavailable(format!("{url}: no cluster id yet")))?;
        let leader = members.leader.filter(|m| m.client_urls.contains(&url)).ok_or_else(no_leader)?;
        let compatible = Release::from_member_version(&leader.binary_version).check_compatible(&url);
        compatible.map_err(|refusal| Error::Unavailable(refusal.to_string()))?;
        Ok((cluster_id, stub))
    }

    /// Adds newly discovered members. Configured endpoints are never removed.
    fn update_endpoints(&self, members: &pdpb::GetMembersResponse) {
        let mut endpoints = self.endpoints.lock();
        for url in members.members.iter().flat_map(|member| &member.client_urls) {
            if !endpoints.contains(url) {
                endpoints.push(url.clone());
            }
        }
    }

    fn reset_leader(&self) {
        *self.leader.lock() = None;
    }

    /// Calls the leader. If it is unavailable, rediscovers the leader and retries a limited number of times.
    async fn call<T, F>(&self, mut rpc: impl FnMut(Stub<Channel>, pdpb::RequestHeader) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let error = match self.leader().await {
                Ok((cluster_id, stub)) => {
                    match tokio::time::timeout(CALL_TIMEOUT, rpc(stub, header(cluster_id))).await {
                        Ok(Ok(response)) => return Ok(response.into_inner()),
                        Ok(Err(status)) => unavailable(status),
                        Err(_) => Error::Unavailable("request timed out".to_owned()),
                    }
                }
                Err(e) => e,
            };
            if attempt == ATTEMPTS_MAX || !matches!(error, Error::Unavailable(_)) {
                return Err(error);
            }
            self.reset_leader();
            tokio::time::sleep(BACKOFF_STEP * attempt).await;
        }
    }
}

fn header(cluster_id: ClusterId) -> pdpb::RequestHeader {
    pdpb::RequestHeader { cluster_id: cluster_id.get(), ..Default::default() }
}

fn unavailable(status: tonic::Status) -> Error {
    match status.code() {
        tonic::Code::FailedPrecondition | tonic::Code::InvalidArgument | tonic::Code::Unimplemented => {
            Error::Rejected(status.message().to_owned())
        }
        _ => Error::Unavailable(status.message().to_owned()),
    }
}

fn check(header: Option<pdpb::ResponseHeader>) -> Result<()> {
    match header.and_then(|h| h.error) {
        None => Ok(()),
        Some(e) if e.r#type() == pdpb::ErrorType::Ok => Ok(()),
        Some(e) if e.r#type() == pdpb::ErrorType::AlreadyBootstrapped => Err(Error::AlreadyBootstrapped),
        Some(e) => Err(Error::Rejected(e.message)),
    }
}

fn region_and_leader(response: pdpb::GetRegionResponse) -> Option<(metapb::Region, Option<metapb::Peer>)> {
    let leader = response.leader.filter(|p| p.id() != PeerId::UNSET);
    response.region.map(|region| (region, leader))
}

/// Calls a unary method of the leader, and returns an error in the response's header from the enclosing
/// function. The fields of the request are evaluated for each attempt.
macro_rules! call {
    ($client:ident, $method:ident, $request:ident { $($field:ident $(: $value:expr)?),* }) => {{
        let mut response = $client
            .call(|mut stub, header| {
                let request = pdpb::$request { header: Some(header), $($field $(: $value)?),* };
                async move { stub.$method(request).await }
            })
            .await?;
        check(response.header.take())?;
        response
    }};
}

#[async_trait]
impl PdClient for GrpcPdClient {
    async fn cluster_id(&self) -> Result<ClusterId> {
        let response = self
            .call(|mut stub, _| async move { stub.get_members(pdpb::GetMembersRequest::default()).await })
            .await?;
        let id = response.header.and_then(|h| ClusterId::new(h.cluster_id));
        id.ok_or_else(|| Error::Rejected("no cluster id".to_owned()))
    }

    async fn is_bootstrapped(&self) -> Result<bool> {
        Ok(call!(self, is_bootstrapped, IsBootstrappedRequest {}).bootstrapped)
    }

    async fn bootstrap(&self, store: metapb::Store, region: metapb::Region) -> Result<()> {
        call!(self, bootstrap, BootstrapRequest { store: Some(store.clone()), region: Some(region.clone()) });
        Ok(())
    }

    async fn alloc_ids(&self, count: u32) -> Result<u64> {
        let response = call!(self, alloc_id, AllocIdRequest { count });
        Ok(response.id + 1 - u64::from(count.max(1)))
    }

    async fn put_store(&self, store: metapb::Store) -> Result<()> {
        call!(self, put_store, PutStoreRequest { store: Some(store.clone()) });
        Ok(())
    }

    async fn get_store(&self, store_id: StoreId) -> Result<metapb::Store> {
        let response = call!(self, get_store, GetStoreRequest { store_id: store_id.get() });
        response.store.ok_or_else(|| Error::Rejected(format!("store {store_id} is unknown")))
    }

    async fn get_all_stores(&self) -> Result<Vec<metapb::Store>> {
        Ok(call!(self, get_all_stores, GetAllStoresRequest { exclude_tombstone_stores: true }).stores)
    }

    async fn get_region(&self, key: &[u8]) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        let key = bytes::Bytes::copy_from_slice(key);
        let response =
            call!(self, get_region, GetRegionRequest { region_key: key.clone(), need_buckets: false });
        Ok(region_and_leader(response))
    }

    async fn get_region_by_id(
        &self,
        region_id: RegionId,
    ) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        let region_id = region_id.get();
        let response = call!(self, get_region_by_id, GetRegionByIdRequest { region_id, need_buckets: false });
        Ok(region_and_leader(response))
    }

    async fn timestamps(&self, count: u32) -> Result<Timestamp> {
        let response = self
            .call(|mut stub, header| async move {
                let request = pdpb::TsoRequest { header: Some(header), count, dc_location: String::new() };
                let mut responses = stub.tso(futures::stream::iter([request])).await?.into_inner();
                let response = responses.message().await?;
                response.map(tonic::Response::new).ok_or_else(|| tonic::Status::unavailable("no timestamp"))
            })
            .await?;
        check(response.header)?;
        let timestamp = response.timestamp.ok_or_else(|| Error::Rejected("no timestamp".to_owned()))?;
        Ok(Timestamp::from(&timestamp))
    }

    async fn store_heartbeat(&self, stats: pdpb::StoreStats) -> Result<()> {
        call!(self, store_heartbeat, StoreHeartbeatRequest { stats: Some(stats.clone()) });
        Ok(())
    }

    async fn region_heartbeats(
        &self,
        heartbeats: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    ) -> Result<BoxStream<'static, Result<pdpb::RegionHeartbeatResponse>>> {
        let (cluster_id, mut stub) = self.leader().await?;
        let requests = ReceiverStream::new(heartbeats).map(move |mut request| {
            request.header = Some(header(cluster_id));
            request
        });
        // PD sends the stream's headers with its first response, so heartbeats must not wait for them.
        let opening = async move { stub.region_heartbeat(requests).await };
        let responses = opening.map_ok(tonic::Response::into_inner).try_flatten_stream();
        // When the stream ends, reset the leader so that the next stream rediscovers it.
        let failed = Arc::clone(&self.leader);
        let ended = Arc::clone(&self.leader);
        let on_error = move |status| {
            *failed.lock() = None;
            unavailable(status)
        };
        let end = stream::once(async move { *ended.lock() = None }).filter_map(|()| ready(None));
        Ok(responses.map(move |response| response.map_err(&on_error)).chain(end).boxed())
    }

    async fn ask_batch_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>> {
        let response = call!(
            self,
            ask_batch_split,
            AskBatchSplitRequest { region: Some(region.clone()), split_count: count }
        );
        Ok(response.ids)
    }

    async fn report_batch_split(&self, regions: Vec<metapb::Region>) -> Result<()> {
        call!(self, report_batch_split, ReportBatchSplitRequest { regions: regions.clone() });
        Ok(())
    }

    async fn gc_safe_point(&self) -> Result<Timestamp> {
        Ok(Timestamp(call!(self, get_gc_safe_point, GetGcSafePointRequest { with_holds: false }).safe_point))
    }
}
