//! Region RPCs: lookups, heartbeats and split reports.
//!
//! Unless it says otherwise, an RPC fails if this member is not the leader or the cluster id does not match.
#![allow(clippy::missing_errors_doc)]

use std::collections::HashSet;
use std::sync::Arc;

use rutile_proto::metapb::Region;
use rutile_proto::pdpb::{
    self, AskBatchSplitRequest, AskBatchSplitResponse, BatchScanRegionsRequest, BatchScanRegionsResponse,
    ErrorType, GetOperatorRequest, GetOperatorResponse, GetRegionByIdRequest, GetRegionRequest,
    GetRegionResponse, OperatorStatus, RegionHeartbeatRequest, RegionHeartbeatResponse,
    ReportBatchSplitRequest, ReportBatchSplitResponse, ScanRegionsRequest, ScanRegionsResponse, SplitId,
    split_region,
};
use tonic::Status;

use super::PdService;
use super::leader::LeaderState;
use super::scheduling::KEYSPACE_IDS;
use crate::cluster::ClusterState;
use crate::cluster::region_tree::{RegionInfo, RegionUpdate};
use crate::schedule::{keyspace_split, operator};

/// Maximum number of new regions per split.
const SPLIT_COUNT_MAX: u32 = 1024;
/// Time for which a region must be unchanged before PD splits it at keyspace boundaries. In a new cluster,
/// region leaders normally do this themselves.
const KEYSPACE_SPLIT_AFTER_MS: u64 = 10_000;

impl PdService {
    /// Returns the region that contains a key.
    pub async fn get_region(&self, request: GetRegionRequest) -> Result<GetRegionResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        Ok(self.lookup(&leader_state, |view| view.regions.by_key(&request.region_key)))
    }

    /// Returns the left neighbor of the region that contains a key.
    pub async fn get_prev_region(&self, request: GetRegionRequest) -> Result<GetRegionResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        Ok(self.lookup(&leader_state, |view| view.regions.before_key(&request.region_key)))
    }

    /// Returns the region with the given id.
    pub async fn get_region_by_id(&self, request: GetRegionByIdRequest) -> Result<GetRegionResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        Ok(self.lookup(&leader_state, |view| view.regions.by_id(request.region_id())))
    }

    fn lookup(
        &self,
        leader_state: &LeaderState,
        find: impl FnOnce(&ClusterState) -> Option<&Arc<RegionInfo>>,
    ) -> GetRegionResponse {
        let view = leader_state.cluster.view();
        if !view.bootstrapped {
            return GetRegionResponse { header: self.not_bootstrapped(), ..Default::default() };
        }
        match find(&view) {
            None => GetRegionResponse { header: self.ok_header(), ..Default::default() },
            Some(info) => GetRegionResponse {
                header: self.ok_header(),
                region: Some(info.meta.clone()),
                leader: info.leader,
                down_peers: info.down_peers.clone(),
                pending_peers: info.pending_peers.clone(),
                buckets: None,
            },
        }
    }

    /// Returns the regions of a key range, in order.
    pub async fn scan_regions(&self, request: ScanRegionsRequest) -> Result<ScanRegionsResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let view = leader_state.cluster.view();
        if !view.bootstrapped {
            return Ok(ScanRegionsResponse { header: self.not_bootstrapped(), ..Default::default() });
        }
        let regions: Vec<pdpb::Region> = view
            .regions
            .scan(&request.start_key, &request.end_key)
            .take(limit(request.limit))
            .map(|info| to_region(info))
            .collect();
        Ok(ScanRegionsResponse {
            header: self.ok_header(),
            region_metas: regions.iter().filter_map(|region| region.region.clone()).collect(),
            leaders: regions.iter().map(|region| region.leader.unwrap_or_default()).collect(),
            regions,
        })
    }

    /// Returns the distinct regions of several key ranges, in order.
    pub async fn batch_scan_regions(
        &self,
        request: BatchScanRegionsRequest,
    ) -> Result<BatchScanRegionsResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let view = leader_state.cluster.view();
        if !view.bootstrapped {
            return Ok(BatchScanRegionsResponse { header: self.not_bootstrapped(), ..Default::default() });
        }
        let unordered = request
            .ranges
            .windows(2)
            .any(|pair| pair[0].end_key.is_empty() || pair[0].end_key > pair[1].start_key);
        if unordered {
            let header = self
                .error_header(ErrorType::InvalidValue, "the ranges must be in order and must not overlap");
            return Ok(BatchScanRegionsResponse { header, regions: vec![] });
        }
        let mut seen = HashSet::new();
        let mut regions = Vec::new();
        let limit = limit(request.limit);
        for range in &request.ranges {
            let mut covered = range.start_key.clone();
            let mut complete = false;
            for info in view.regions.scan(&range.start_key, &range.end_key) {
                if info.meta.start_key > covered {
                    break;
                }
                if regions.len() < limit && seen.insert(info.meta.id()) {
                    regions.push(to_region(info));
                }
                covered = info.meta.end_key.clone();
                complete = covered.is_empty() || (!range.end_key.is_empty() && covered >= range.end_key);
                if complete || regions.len() >= limit {
                    break;
                }
            }
            if request.contain_all_key_range && !complete && regions.len() < limit {
                let text = "found regions do not contain all the key ranges";
                let header = self.error_header(ErrorType::RegionsNotContainAllKeyRange, text);
                return Ok(BatchScanRegionsResponse { header, regions: vec![] });
            }
            if regions.len() >= limit {
                break;
            }
        }
        Ok(BatchScanRegionsResponse { header: self.ok_header(), regions })
    }

    /// Handles a region heartbeat and returns a command for the region's leader, if there is one.
    pub fn region_heartbeat(
        &self,
        request: &RegionHeartbeatRequest,
    ) -> Result<Option<RegionHeartbeatResponse>, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        self.metrics.region_heartbeats.inc();
        if !leader_state.cluster.view().bootstrapped {
            return Ok(Some(RegionHeartbeatResponse {
                header: self.not_bootstrapped(),
                ..Default::default()
            }));
        }
        let now_ms = self.clock.now_ms();
        match leader_state.cluster.region_heartbeat(request, now_ms) {
            Err(text) => {
                let header = self.error_header(ErrorType::Unknown, text);
                Ok(Some(RegionHeartbeatResponse { header, ..Default::default() }))
            }
            Ok(RegionUpdate::Stale) => {
                tracing::debug!(region = request.region.as_ref().map(|r| r.id), "stale region heartbeat");
                Ok(None)
            }
            Ok(update) => {
                let step = self.operator_step(&leader_state, request, now_ms);
                let unchanged = update == RegionUpdate::Statistics;
                Ok(step.or_else(|| {
                    unchanged.then(|| self.keyspace_split_step(&leader_state, request)).flatten()
                }))
            }
        }
    }

    fn keyspace_split_step(
        &self,
        leader_state: &LeaderState,
        request: &RegionHeartbeatRequest,
    ) -> Option<RegionHeartbeatResponse> {
        let region = request.region.as_ref()?;
        let since_ms = leader_state.cluster.view().regions.by_id(region.id())?.meta_changed_ms;
        if self.clock.now_ms().saturating_sub(since_ms) < KEYSPACE_SPLIT_AFTER_MS {
            return None;
        }
        let keys = keyspace_split::split_keys(region, &KEYSPACE_IDS);
        if keys.is_empty() {
            return None;
        }
        Some(RegionHeartbeatResponse {
            header: self.ok_header(),
            region_id: region.id,
            region_epoch: region.region_epoch,
            target_peer: request.leader,
            split_region: Some(pdpb::SplitRegion { policy: split_region::Policy::Usekey as i32, keys }),
            ..Default::default()
        })
    }

    /// Advances the region's operator and returns its next command, if any.
    fn operator_step(
        &self,
        leader_state: &LeaderState,
        request: &RegionHeartbeatRequest,
        now_ms: u64,
    ) -> Option<RegionHeartbeatResponse> {
        let region = leader_state.cluster.view().regions.by_id(request.region.as_ref()?.id())?.clone();
        let mut controller = leader_state.scheduling.controller.lock();
        let running = controller.is_running(region.meta.id());
        let mut response = controller.on_heartbeat(&region, now_ms);
        let still_running = controller.is_running(region.meta.id());
        if running && !still_running {
            leader_state.scheduling.wake(); // An operator slot has become free.
        }
        if let Some(reply) = &mut response {
            reply.header = self.ok_header();
        }
        response
    }

    /// Allocates ids for the regions and peers of a split.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn ask_batch_split(
        &self,
        request: AskBatchSplitRequest,
    ) -> Result<AskBatchSplitResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let reject = |header| Ok(AskBatchSplitResponse { header, ids: vec![] });
        if !leader_state.cluster.view().bootstrapped {
            return reject(self.not_bootstrapped());
        }
        let Some(region) = request.region else {
            return reject(self.error_header(ErrorType::Unknown, "missing region for split"));
        };
        if request.split_count == 0 || request.split_count > SPLIT_COUNT_MAX {
            let text = format!("split_count must be between 1 and {SPLIT_COUNT_MAX}");
            return reject(self.error_header(ErrorType::InvalidValue, text));
        }
        if has_stale_epoch(&leader_state, &region) {
            let text = format!("region {} has a newer epoch: it was split or merged meanwhile", region.id());
            return reject(self.error_header(ErrorType::Unknown, text));
        }
        let peers = region.peers.len() as u64;
        let count = u64::from(request.split_count) * (1 + peers);
        let last = self.metrics.time_write(leader_state.ids.allocate(count)).await?;
        let mut next = last + 1 - count..=last;
        let ids = (0..request.split_count)
            .map(|_| SplitId {
                new_region_id: next.next().expect("enough ids were allocated"),
                new_peer_ids: next.by_ref().take(peers as usize).collect(),
            })
            .collect();
        Ok(AskBatchSplitResponse { header: self.ok_header(), ids })
    }

    /// Returns a region's running or most recently finished operator.
    pub async fn get_operator(&self, request: GetOperatorRequest) -> Result<GetOperatorResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let controller = leader_state.scheduling.controller.lock();
        let region_id = request.region_id();
        let Some(operator) = controller.latest_for_region(region_id) else {
            let header =
                self.error_header(ErrorType::RegionNotFound, format!("region {region_id} has no operator"));
            return Ok(GetOperatorResponse { header, region_id: region_id.get(), ..Default::default() });
        };
        let status = match operator.status {
            operator::OperatorStatus::Running => OperatorStatus::Running,
            operator::OperatorStatus::Success => OperatorStatus::Success,
            operator::OperatorStatus::Timeout => OperatorStatus::Timeout,
            operator::OperatorStatus::Cancelled => OperatorStatus::Cancel,
            operator::OperatorStatus::Replaced => OperatorStatus::Replace,
        };
        Ok(GetOperatorResponse {
            header: self.ok_header(),
            region_id: region_id.get(),
            status: status as i32,
            desc: operator.to_string().into(),
            kind: operator.kind.name().into(),
        })
    }

    /// Records the regions produced by a split.
    pub async fn report_batch_split(
        &self,
        request: ReportBatchSplitRequest,
    ) -> Result<ReportBatchSplitResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        if !leader_state.cluster.view().bootstrapped {
            return Ok(ReportBatchSplitResponse { header: self.not_bootstrapped() });
        }
        leader_state.cluster.report_split(request.regions, self.clock.now_ms());
        Ok(ReportBatchSplitResponse { header: self.ok_header() })
    }
}

fn has_stale_epoch(leader_state: &LeaderState, region: &Region) -> bool {
    let epoch = region.region_epoch.unwrap_or_default();
    let view = leader_state.cluster.view();
    view.regions.by_id(region.id()).is_some_and(|current| epoch.version < current.epoch().version)
}

fn limit(limit: i32) -> usize {
    usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

fn to_region(info: &RegionInfo) -> pdpb::Region {
    pdpb::Region {
        region: Some(info.meta.clone()),
        leader: Some(info.leader.unwrap_or_default()),
        down_peers: info.down_peers.clone(),
        pending_peers: info.pending_peers.clone(),
        buckets: None,
    }
}
