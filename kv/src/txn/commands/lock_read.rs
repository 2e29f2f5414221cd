//! The `KvLockRead` command.

use rutile_proto::kvrpcpb::{LockReadRequest, LockReadResponse};

use crate::txn::error::{Error, Result};
use crate::txn::scheduler::Scheduler;

impl Scheduler {
    /// Refuses the request.
    ///
    /// # Errors
    ///
    /// Always fails with `InvalidRequest`.
    pub async fn lock_read(&self, _: &LockReadRequest) -> Result<LockReadResponse> {
        Err(Error::InvalidRequest("LockRead is not supported".into()))
    }
}
