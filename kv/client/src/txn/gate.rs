//! Commit timestamp bound: stops a transaction from committing after an external deadline, such as the expiry
//! of its schema lease.

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;

/// Decides up to which timestamp a transaction may commit.
///
/// The bound is a cluster timestamp, so client delays do not matter: a reader at a later timestamp either
/// encounters the transaction's locks or sees all of its writes.
#[async_trait]
pub trait CommitGate: Send + Sync {
    /// Returns the largest commit timestamp that is allowed without further checks.
    fn max_commit_ts(&self) -> Timestamp;

    /// Returns whether the transaction may commit at `ts`. The check may be slow, because the transaction's
    /// locks are kept alive meanwhile.
    async fn allows_commit(&self, ts: Timestamp) -> bool;

    /// Returns whether the commit should give up. It then fails with `Cancelled` instead of waiting for a
    /// lock, or of sending another prewrite request of a two-phase commit. A large transaction also gives up
    /// instead of committing its primary key.
    fn is_cancelled(&self) -> bool;

    /// Returns a wait that must precede the first prewrite, if there is one. Unless it ends with true, the
    /// commit fails with `Cancelled`. With the arguments, [`Client::decide`](crate::Client::decide) can find the
    /// outcome if this client dies.
    fn permit(&self, _start_ts: Timestamp, _primary: &Bytes) -> Option<BoxFuture<'_, bool>> {
        None
    }
}
