//! The `KvUpdateLocks` command.

use rutile_proto::kvrpcpb::{UpdateLocksRequest, UpdateLocksResponse};

use crate::txn::error::{Error, Result};
use crate::txn::scheduler::Scheduler;

impl Scheduler {
    /// Refuses the request.
    ///
    /// # Errors
    ///
    /// Always fails with `InvalidRequest`.
    pub async fn update_locks(&self, _: &UpdateLocksRequest) -> Result<UpdateLocksResponse> {
        Err(Error::InvalidRequest("UpdateLocks is not supported".into()))
    }
}
