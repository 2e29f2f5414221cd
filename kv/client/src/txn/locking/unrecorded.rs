//! Cancel safety of lock requests: a guard for the locks that a store may hold but the transaction has not
//! recorded.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use rutile_base::future::boxed;

use crate::backoff::Backoff;
use crate::error::Result;
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::transport::StoreRpc;
use crate::txn::context::TxnContext;
use crate::txn::lock_owner::{LockOwner, LockSet};

/// Locks that are being acquired or released, and so are not in the transaction's record. If the guard is
/// dropped, a background task releases them.
pub(super) struct UnrecordedLocks<'a> {
    txn: &'a TxnContext,
    owner: LockOwner,
    locks: LockSet,
    /// A cancelled request, which the store may still grant.
    cancelled: Option<BoxFuture<'static, ()>>,
}

/// A request that hands itself over to its [`UnrecordedLocks`] when it is cancelled.
struct InFlight<'a, T: 'static> {
    request: Option<BoxFuture<'static, T>>,
    cancelled: &'a mut Option<BoxFuture<'static, ()>>,
}

impl<T: 'static> Drop for InFlight<'_, T> {
    fn drop(&mut self) {
        *self.cancelled = self.request.take().map(|request| request.map(drop).boxed());
    }
}

impl<'a> UnrecordedLocks<'a> {
    pub fn new(txn: &'a TxnContext, owner: LockOwner, locks: LockSet) -> Self {
        UnrecordedLocks { txn, owner, locks, cancelled: None }
    }

    /// Sends a request that may acquire the locks. If its response is lost, the transaction remembers them as
    /// uncertain.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable until `backoff` is exhausted.
    pub async fn send<R: StoreRpc + 'static>(
        &mut self,
        region: &Arc<Region>,
        mut request: R,
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<Box<R::Response>>> {
        match self.owner.core.cluster.call_local_leader(region, &mut request) {
            Some(response) => Ok(SendOutcome::Response(Box::new(response))),
            None => boxed(|| self.send_cancellably(region, request, backoff)).await,
        }
    }

    /// Sends a request as a future that outlives its caller.
    async fn send_cancellably<R: StoreRpc + 'static>(
        &mut self,
        region: &Arc<Region>,
        request: R,
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<Box<R::Response>>> {
        let cluster = Arc::clone(&self.owner.core.cluster);
        let region = Arc::clone(region);
        let mut own_backoff = backoff.clone();
        let request = || async move {
            let sent = match cluster.send(&region, request, |_| (), &mut own_backoff).await {
                Ok(SendOutcome::Response(response)) => Ok(SendOutcome::Response(Box::new(response))),
                Ok(SendOutcome::Relocate) => Ok(SendOutcome::Relocate),
                Err(error) => Err(error),
            };
            (sent, own_backoff)
        };
        let mut in_flight = InFlight { request: None, cancelled: &mut self.cancelled };
        let (sent, own_backoff) = in_flight.request.insert(boxed(request)).await;
        in_flight.request = None;
        drop(in_flight);
        *backoff = own_backoff;
        if backoff.maybe_executed() && !matches!(sent, Ok(SendOutcome::Response(_))) {
            self.txn.with_state(|state| state.locks.uncertain.append(self.locks.clone()));
        }
        sent
    }

    /// Ends the guard, because the transaction has recorded the locks that were granted.
    pub fn disarm(mut self) {
        self.locks = LockSet::default();
    }

    /// Releases the locks now.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn release(self) -> Result<()> {
        self.owner.release(self.locks.clone()).await?;
        self.disarm();
        Ok(())
    }

    /// Checks that the range locks were not lost, and releases them.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn validate_and_release(self) -> Result<()> {
        self.owner.validate_and_release(self.locks.clone()).await?;
        self.disarm();
        Ok(())
    }
}

impl Drop for UnrecordedLocks<'_> {
    fn drop(&mut self) {
        if self.locks.is_empty() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let owner = self.owner.clone();
        let locks = std::mem::take(&mut self.locks);
        let request = self.cancelled.take();
        let task = runtime.spawn(async move {
            if let Some(request) = request {
                // The first release frees what a waiting request already holds, and ends its wait.
                drop(futures::future::join(request, owner.release(locks.clone())).await);
            }
            if let Err(error) = owner.release(locks).await {
                tracing::warn!(%error, start_ts = %owner.start_ts, "locks of a cancelled request are left to expire");
            }
        });
        self.txn.with_state(|state| state.locks.add_cleanup(task.map(drop).boxed().shared()));
    }
}
