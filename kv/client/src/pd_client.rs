//! The PD client: sets request headers, converts header errors and retries during leader changes.
//!
//! Every call returns `Error::Pd` if PD stays unreachable or rejects the request.
#![allow(clippy::missing_errors_doc)]

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::ids::{PeerId, RegionId, StoreId, Timestamp};
use rutile_proto::{metapb, pdpb};

use crate::backoff::retry_pd;
use crate::error::{Error, Result};
use crate::transport::{PdRequest, PdResponse, Transport};

/// A region and its leader, as known to PD.
#[derive(Clone, Debug)]
pub struct RegionAndLeader {
    /// Bounds (PD form), epoch and peers.
    pub region: metapb::Region,
    /// The leader, or `None` if it is unknown.
    pub leader: Option<metapb::Peer>,
}

/// A service safe point, which keeps the snapshots at or above its timestamp readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceHold {
    /// The name of the service.
    pub service: String,
    /// The oldest timestamp that it needs.
    pub ts: Timestamp,
    /// Seconds until it expires, unless it is renewed.
    pub ttl_s: i64,
}

/// The GC safe point, and what decides how it advances. TiKV's PD reports neither holds nor full stores.
#[derive(Clone, Debug)]
pub struct GcStatus {
    /// The GC safe point.
    pub safe_point: Timestamp,
    /// The service safe points, except that of the GC worker.
    pub holds: Vec<ServiceHold>,
    /// The stores that are up and reject writes for lack of space.
    pub full_stores: Vec<StoreId>,
}

/// A PD client. Cheap to clone.
#[derive(Clone)]
pub struct PdClient {
    transport: Arc<dyn Transport>,
}

macro_rules! call {
    ($self:ident, $variant:ident, $request:ident { $($field:ident : $value:expr),* $(,)? }) => {{
        let request = pdpb::$request { header: $self.header(), $($field: $value,)* ..Default::default() };
        match $self.send(PdRequest::$variant(request)).await? {
            PdResponse::$variant(response) => {
                check_header(response.header.as_ref())?;
                response
            }
            _ => return Err(Error::Protocol("mismatched response from PD".to_owned())),
        }
    }};
}

impl PdClient {
    /// Creates a client on top of a transport.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        PdClient { transport }
    }

    /// Returns the region that contains `pd_key`.
    #[allow(clippy::needless_update)]
    pub async fn region(&self, pd_key: &[u8]) -> Result<Option<RegionAndLeader>> {
        let region_key = Bytes::copy_from_slice(pd_key);
        let response = call!(self, GetRegion, GetRegionRequest { region_key: region_key });
        Ok(to_region_and_leader(response))
    }

    /// Asks once for the region that contains `pd_key`. Returns `None` if PD does not respond.
    pub(crate) async fn try_region(&self, pd_key: &Bytes) -> Option<pdpb::GetRegionResponse> {
        let request = pdpb::GetRegionRequest {
            header: self.header(),
            region_key: pd_key.clone(),
            ..Default::default()
        };
        match self.transport.pd(PdRequest::GetRegion(request)).await {
            Ok(PdResponse::GetRegion(response)) => Some(response),
            _ => None,
        }
    }

    /// Returns the left neighbor of the region that contains `pd_key`.
    #[allow(clippy::needless_update)]
    pub async fn prev_region(&self, pd_key: &[u8]) -> Result<Option<RegionAndLeader>> {
        let region_key = Bytes::copy_from_slice(pd_key);
        let response = call!(self, GetPrevRegion, GetRegionRequest { region_key: region_key });
        Ok(to_region_and_leader(response))
    }

    /// Returns the region with the given id.
    #[allow(clippy::needless_update)]
    pub async fn region_by_id(&self, id: RegionId) -> Result<Option<RegionAndLeader>> {
        let response = call!(self, GetRegionById, GetRegionByIdRequest { region_id: id.get() });
        Ok(to_region_and_leader(response))
    }

    /// Returns at most `limit` regions (0 for all) from `start` to `end`, which are in PD form.
    #[allow(clippy::needless_update)]
    pub async fn scan_regions(&self, start: Bytes, end: Bytes, limit: i32) -> Result<Vec<RegionAndLeader>> {
        let response =
            call!(self, ScanRegions, ScanRegionsRequest { start_key: start, end_key: end, limit: limit });
        let convert = |r: pdpb::Region| {
            Some(RegionAndLeader { region: r.region?, leader: r.leader.filter(|p| p.id() != PeerId::UNSET) })
        };
        Ok(response.regions.into_iter().filter_map(convert).collect())
    }

    /// Asks PD to place a region's peers and leader on the stores that have the fewest of `group`. Also fails
    /// if the region cannot be moved now.
    pub async fn scatter_region(&self, id: RegionId, group: &str) -> Result<()> {
        call!(self, ScatterRegion, ScatterRegionRequest { region_id: id.get(), group: group.to_owned() });
        Ok(())
    }

    /// Returns the status of a region's latest operator, or `Success` if it has had none.
    #[allow(clippy::needless_update)]
    pub async fn operator_status(&self, id: RegionId) -> Result<pdpb::OperatorStatus> {
        Ok(call!(self, GetOperator, GetOperatorRequest { region_id: id.get() }).status())
    }

    /// Returns a store's metadata.
    #[allow(clippy::needless_update)]
    pub async fn store(&self, id: StoreId) -> Result<Option<metapb::Store>> {
        Ok(call!(self, GetStore, GetStoreRequest { store_id: id.get() }).store)
    }

    /// Returns the statistics of a store's last heartbeat.
    #[allow(clippy::needless_update)]
    pub async fn store_stats(&self, id: StoreId) -> Result<Option<pdpb::StoreStats>> {
        Ok(call!(self, GetStore, GetStoreRequest { store_id: id.get() }).stats)
    }

    /// Returns all stores except tombstones.
    #[allow(clippy::needless_update)]
    pub async fn all_stores(&self) -> Result<Vec<metapb::Store>> {
        Ok(call!(self, GetAllStores, GetAllStoresRequest { exclude_tombstone_stores: true }).stores)
    }

    /// Returns the ids that the cluster had before its recoveries from the loss of a majority, oldest first.
    #[allow(clippy::needless_update)]
    pub async fn former_cluster_ids(&self) -> Result<Vec<u64>> {
        Ok(call!(self, GetAllStores, GetAllStoresRequest { exclude_tombstone_stores: true })
            .former_cluster_ids)
    }

    /// Returns PD's members and leader.
    #[allow(clippy::needless_update)]
    pub async fn members(&self) -> Result<pdpb::GetMembersResponse> {
        Ok(call!(self, GetMembers, GetMembersRequest {}))
    }

    /// Returns the cluster time and the clock history. TiKV's PD has neither.
    #[allow(clippy::needless_update)]
    pub async fn clock(&self) -> Result<pdpb::GetClockResponse> {
        Ok(call!(self, GetClock, GetClockRequest {}))
    }

    /// Returns the GC safe point, below which versions may have been collected.
    #[allow(clippy::needless_update)]
    pub async fn gc_safe_point(&self) -> Result<Timestamp> {
        Ok(Timestamp(call!(self, GetGcSafePoint, GetGcSafePointRequest {}).safe_point))
    }

    /// Returns the GC safe point together with the service safe points and the full stores.
    #[allow(clippy::needless_update)]
    pub async fn gc_status(&self) -> Result<GcStatus> {
        let response = call!(self, GetGcSafePoint, GetGcSafePointRequest { with_holds: true });
        let convert = |hold: pdpb::ServiceHold| ServiceHold {
            service: String::from_utf8_lossy(&hold.service_id).into_owned(),
            ts: Timestamp(hold.safe_point),
            ttl_s: hold.ttl,
        };
        Ok(GcStatus {
            safe_point: Timestamp(response.safe_point),
            holds: response.holds.into_iter().map(convert).collect(),
            full_stores: response.full_stores.into_iter().map(StoreId).collect(),
        })
    }

    /// Advances the GC safe point and returns its current value.
    #[allow(clippy::needless_update)]
    pub async fn update_gc_safe_point(&self, ts: Timestamp) -> Result<Timestamp> {
        let response = call!(self, UpdateGcSafePoint, UpdateGcSafePointRequest { safe_point: ts.0 });
        Ok(Timestamp(response.new_safe_point))
    }

    /// Registers a service safe point, which keeps snapshots at or above `safe_point` readable for `ttl_s`
    /// seconds. A TTL of 0 or less removes it. Returns the minimum service safe point; if that is above
    /// `safe_point`, the registration was too late.
    #[allow(clippy::needless_update)]
    pub async fn update_service_safe_point(
        &self,
        id: &str,
        ttl_s: i64,
        safe_point: Timestamp,
    ) -> Result<Timestamp> {
        let response = call!(
            self,
            UpdateServiceGcSafePoint,
            UpdateServiceGcSafePointRequest {
                service_id: Bytes::copy_from_slice(id.as_bytes()),
                ttl: ttl_s,
                safe_point: safe_point.0,
            }
        );
        Ok(Timestamp(response.min_safe_point))
    }

    fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.transport.cluster_id().get(), ..Default::default() })
    }

    async fn send(&self, request: PdRequest) -> Result<PdResponse> {
        retry_pd(&*self.transport, || self.transport.pd(request.clone()))
            .await
            .map_err(|error| Error::Pd(error.message))
    }
}

/// Converts a header error into an `Error`, except for `RegionNotFound`.
fn check_header(header: Option<&pdpb::ResponseHeader>) -> Result<()> {
    match header.and_then(|h| h.error.as_ref()) {
        Some(e) if e.r#type() != pdpb::ErrorType::Ok && e.r#type() != pdpb::ErrorType::RegionNotFound => {
            Err(Error::Pd(e.message.clone()))
        }
        _ => Ok(()),
    }
}

fn to_region_and_leader(response: pdpb::GetRegionResponse) -> Option<RegionAndLeader> {
    let region = response.region?;
    Some(RegionAndLeader { region, leader: response.leader.filter(|p| p.id() != PeerId::UNSET) })
}
