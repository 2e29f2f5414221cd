//! Region split and scatter RPCs, used by clients before they load data.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rutile_proto::ids::RegionId;
use rutile_proto::pdpb::{
    ErrorType, ScatterRegionRequest, ScatterRegionResponse, SplitAndScatterRegionsRequest,
    SplitAndScatterRegionsResponse, SplitRegionsRequest, SplitRegionsResponse,
};
use tonic::Status;

use super::PdService;
use super::leader::LeaderState;
use crate::schedule::operator::{Operator, OperatorStep};
use crate::schedule::proposal::OperatorKind;

/// Maximum number of split keys per request.
const KEYS_MAX: usize = 4096;
/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Duration of one attempt. The request's `retry_limit` sets the number of attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS_DEFAULT: u64 = 5;
const ATTEMPTS_MAX: u64 = 30;

fn split_timeout(retry_limit: u64) -> Duration {
    let attempts = if retry_limit == 0 { ATTEMPTS_DEFAULT } else { retry_limit.min(ATTEMPTS_MAX) };
    ATTEMPT_TIMEOUT * attempts as u32
}

fn percentage(done: usize, total: usize) -> u64 {
    (done * 100).checked_div(total).map_or(100, |percent| percent as u64)
}

/// Converts region ids for a repeated protobuf field.
fn to_wire(ids: Vec<RegionId>) -> Vec<u64> {
    ids.into_iter().map(RegionId::get).collect()
}

impl PdService {
    /// Scatters regions across the stores.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or the cluster id does not match.
    pub async fn scatter_region(
        &self,
        request: ScatterRegionRequest,
    ) -> Result<ScatterRegionResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let ids = if !request.regions_id.is_empty() {
            request.regions_id.iter().copied().map(RegionId).collect()
        } else if request.region_id() != RegionId::UNSET {
            vec![request.region_id()]
        } else {
            request.region.iter().map(|region| region.id()).collect()
        };
        // PD may not have heard of a newly split region yet.
        if let Some(region) = request.region
            && leader_state.cluster.view().regions.by_id(region.id()).is_none()
        {
            leader_state.cluster.report_split(vec![region], self.clock.now_ms());
        }
        let requested = ids.len();
        let (failed, last_error) =
            scatter_all(&leader_state, ids, &request.group, request.retry_limit.min(1)).await;
        let header = match last_error {
            Some(text) if failed.len() == requested => self.error_header(ErrorType::Unknown, text),
            _ => self.ok_header(),
        };
        let finished_percentage = percentage(requested - failed.len(), requested);
        Ok(ScatterRegionResponse { header, finished_percentage, failed_regions_id: to_wire(failed) })
    }

    /// Splits regions at the given encoded keys, and waits until the splits complete or time out.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or the cluster id does not match.
    pub async fn split_regions(&self, request: SplitRegionsRequest) -> Result<SplitRegionsResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        match split_at(&leader_state, request.split_keys, request.retry_limit).await {
            Ok((regions_id, finished_percentage)) => Ok(SplitRegionsResponse {
                header: self.ok_header(),
                finished_percentage,
                regions_id: to_wire(regions_id),
            }),
            Err(text) => {
                let header = self.error_header(ErrorType::InvalidValue, text);
                Ok(SplitRegionsResponse { header, ..Default::default() })
            }
        }
    }

    /// Splits regions at the given encoded keys and scatters the resulting regions.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or the cluster id does not match.
    pub async fn split_and_scatter_regions(
        &self,
        request: SplitAndScatterRegionsRequest,
    ) -> Result<SplitAndScatterRegionsResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let split = split_at(&leader_state, request.split_keys, request.retry_limit).await;
        let (regions_id, split_finished_percentage) = match split {
            Ok(done) => done,
            Err(text) => {
                let header = self.error_header(ErrorType::InvalidValue, text);
                return Ok(SplitAndScatterRegionsResponse { header, ..Default::default() });
            }
        };
        let attempts =
            if request.retry_limit == 0 { ATTEMPTS_DEFAULT } else { request.retry_limit.min(ATTEMPTS_MAX) };
        let (failed, _) = scatter_all(&leader_state, regions_id.clone(), &request.group, attempts).await;
        Ok(SplitAndScatterRegionsResponse {
            header: self.ok_header(),
            split_finished_percentage,
            scatter_finished_percentage: percentage(regions_id.len() - failed.len(), regions_id.len()),
            regions_id: to_wire(regions_id),
        })
    }
}

/// Scatters regions, retrying those that cannot be moved yet. Returns the ids that failed and the last
/// error.
async fn scatter_all(
    leader_state: &LeaderState,
    mut ids: Vec<RegionId>,
    group: &str,
    attempts: u64,
) -> (Vec<RegionId>, Option<String>) {
    let deadline = tokio::time::Instant::now() + ATTEMPT_TIMEOUT * attempts as u32;
    loop {
        let mut failed = Vec::new();
        let mut last_error = None;
        for id in ids {
            if let Err(error) = leader_state.scatter(id, group, leader_state.clock.now_ms()).await {
                failed.push(id);
                last_error = Some(error.to_string());
            }
        }
        if failed.is_empty() || tokio::time::Instant::now() >= deadline {
            return (failed, last_error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        ids = failed;
    }
}

/// Splits at `keys`. Returns the ids of the regions that start at one of them, and the percentage of keys
/// that were split.
async fn split_at(
    leader_state: &LeaderState,
    mut keys: Vec<Bytes>,
    retry_limit: u64,
) -> Result<(Vec<RegionId>, u64), String> {
    keys.sort_unstable();
    keys.dedup();
    keys.retain(|key| !key.is_empty());
    if keys.is_empty() || keys.len() > KEYS_MAX {
        return Err(format!("the number of split keys must be between 1 and {KEYS_MAX}, not {}", keys.len()));
    }
    let deadline = tokio::time::Instant::now() + split_timeout(retry_limit);
    loop {
        let mut split_ids = Vec::new();
        let mut pending = BTreeMap::<RegionId, Vec<Bytes>>::new();
        {
            let view = leader_state.cluster.view();
            for key in &keys {
                match view.regions.by_key(key) {
                    Some(region) if region.meta.start_key == *key => split_ids.push(region.meta.id()),
                    Some(region) => pending.entry(region.meta.id()).or_default().push(key.clone()),
                    None => {}
                }
            }
        }
        if split_ids.len() == keys.len() || tokio::time::Instant::now() >= deadline {
            let finished_percentage = percentage(split_ids.len(), keys.len());
            return Ok((split_ids, finished_percentage));
        }
        for (id, keys) in pending {
            let region = leader_state.cluster.view().regions.by_id(id).cloned();
            let Some(region) = region.filter(|_| !leader_state.scheduling.controller.lock().is_running(id))
            else {
                continue;
            };
            let steps = vec![OperatorStep::Split(keys)];
            let operator = Operator::new(
                &region,
                "split-regions",
                OperatorKind::Split,
                steps,
                leader_state.clock.now_ms(),
            );
            if let Err(error) = leader_state.add_operator(operator) {
                tracing::debug!(region = %id, %error, "cannot split the region now");
            }
        }
        leader_state.scheduling.wake();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
