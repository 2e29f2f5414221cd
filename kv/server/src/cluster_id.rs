//! Rejects the gRPC requests that are meant for another cluster.

use rutile_proto::kvrpcpb;
use tonic::Status;

use super::service::Service;

/// Rejects requests addressed to another cluster.
pub(super) fn check_cluster(service: &Service, ctx: Option<&kvrpcpb::Context>) -> Result<(), Status> {
    let requested = ctx.map_or(0, |c| c.cluster_id);
    let actual = service.cluster_id();
    if requested != 0 && actual != 0 && requested != actual {
        return Err(Status::failed_precondition(format!(
            "mismatch cluster id, need {actual} but got {requested}"
        )));
    }
    Ok(())
}
