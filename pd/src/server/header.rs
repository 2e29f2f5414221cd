//! Request and response headers. Every response carries the cluster id, and most requests must carry the
//! matching id.

use std::sync::Arc;

use rutile_proto::pdpb::{self, ErrorType, RequestHeader, ResponseHeader};
use tonic::Status;

use super::PdService;
use super::leader::LeaderState;

/// Returns the header of a successful response.
pub(super) fn ok(cluster_id: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id, error: None })
}

impl PdService {
    /// Returns the cluster id, or 0 until the first leader has generated it.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.roster.cluster_id()
    }

    /// Returns the request header for in-process callers.
    #[must_use]
    pub fn request_header(&self) -> Option<RequestHeader> {
        Some(RequestHeader { cluster_id: self.cluster_id(), ..Default::default() })
    }

    pub(super) fn ok_header(&self) -> Option<ResponseHeader> {
        ok(self.cluster_id())
    }

    pub(super) fn error_header(&self, kind: ErrorType, message: impl Into<String>) -> Option<ResponseHeader> {
        let error = pdpb::Error { r#type: kind as i32, message: message.into() };
        Some(ResponseHeader { cluster_id: self.cluster_id(), error: Some(error) })
    }

    pub(super) fn not_bootstrapped(&self) -> Option<ResponseHeader> {
        self.error_header(ErrorType::NotBootstrapped, "cluster is not bootstrapped")
    }

    /// Checks the cluster id and returns the leader state. Fails if this member is not the leader.
    pub(super) fn validate_request(
        &self,
        header: Option<&RequestHeader>,
    ) -> Result<Arc<LeaderState>, Status> {
        self.check_cluster(header)?;
        self.leader_state()
    }

    /// Rejects requests addressed to another cluster.
    pub(super) fn check_cluster(&self, header: Option<&RequestHeader>) -> Result<(), Status> {
        let got = header.map_or(0, |header| header.cluster_id);
        let need = self.cluster_id();
        if got == need || need == 0 {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("mismatch cluster id, need {need} but got {got}")))
    }
}
