//! The queue for working memory. Spilling cannot reduce a statement below its minimum share, so only as many
//! large statements run at once as the budget has such minimums. The others wait, first in, first out, while
//! they hold little.
//!
//! The queue is never part of a deadlock: a statement needs only one slot for all its operators, and a
//! statement that may hold or request locks neither waits nor takes a slot.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rutile_base::stage::ExecutionStage;
use rutile_base::{MemoryBudget, MemoryTracker};
use rutile_error::{Error, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The minimum shares per slot: three for buffered rows and their merge, and one for the part of the budget
/// that is not shared.
const SHARES_PER_SLOT: usize = 4;
/// The minimum interval between two waiting statements that proceed without a slot. It gives the first
/// statement time to take its memory.
const BYPASS_INTERVAL: Duration = Duration::from_secs(1);

/// The slots for the large statements of one SQL server.
#[derive(Clone)]
pub struct MemoryQueue(Arc<Slots>);

struct Slots {
    free: Arc<Semaphore>,
    budget: Arc<MemoryBudget>,
    /// The server's queue, if this is the part of one account.
    parent: Option<MemoryQueue>,
    count: usize,
    /// When a waiting statement last went on without a slot.
    last_bypass: Mutex<Instant>,
}

impl MemoryQueue {
    /// Creates the queue for the statements that are charged to `budget`.
    pub fn new(budget: &Arc<MemoryBudget>) -> MemoryQueue {
        let share_bytes = MemoryTracker::with_budget(budget, usize::MAX).share_bytes_min();
        let slots = budget.limit_bytes() / (SHARES_PER_SLOT * share_bytes);
        MemoryQueue::with_slots(slots, budget, None)
    }

    /// Creates the queue of an account with this budget. Its statements can take three quarters of this
    /// queue's slots.
    #[must_use]
    pub fn for_account(&self, budget: &Arc<MemoryBudget>) -> MemoryQueue {
        MemoryQueue::with_slots(self.0.count * 3 / 4, budget, Some(self.clone()))
    }

    fn with_slots(count: usize, budget: &Arc<MemoryBudget>, parent: Option<MemoryQueue>) -> MemoryQueue {
        MemoryQueue(Arc::new(Slots {
            free: Arc::new(Semaphore::new(count.max(1))),
            parent,
            count,
            budget: Arc::clone(budget),
            last_bypass: Mutex::new(Instant::now()),
        }))
    }

    /// Returns whether all slots are taken.
    pub(crate) fn is_full(&self) -> bool {
        self.0.free.available_permits() == 0 || self.0.parent.as_ref().is_some_and(MemoryQueue::is_full)
    }

    /// Waits for a slot of this queue and then of its parent. A statement that bypasses the first takes
    /// neither.
    async fn wait(self, stage: Arc<ExecutionStage>) -> Arc<[OwnedSemaphorePermit]> {
        let _stage = stage.enter("waiting for memory");
        let mut permits = Vec::new();
        if let Some(permit) = self.take_slot().await {
            permits.push(permit);
            if let Some(parent) = &self.0.parent {
                permits.extend(parent.take_slot().await);
            }
        }
        permits.into()
    }

    /// Waits for a slot. Returns `None` if the statement may go on without one.
    async fn take_slot(&self) -> Option<OwnedSemaphorePermit> {
        let mut permit = pin!(Arc::clone(&self.0.free).acquire_owned());
        loop {
            match tokio::time::timeout(BYPASS_INTERVAL, permit.as_mut()).await {
                Ok(permit) => return permit.ok(),
                Err(_) if self.try_bypass() => return None,
                Err(_) => {}
            }
        }
    }

    /// Lets one statement per interval pass while half of the shared memory is spare. The slots are then held
    /// by statements that need little, and that may wait for their clients for hours.
    fn try_bypass(&self) -> bool {
        let budget = &self.0.budget;
        let spare_bytes = MemoryTracker::with_budget(budget, usize::MAX).spare_bytes();
        let mut last_bypass = self.0.last_bypass.lock();
        let may_pass =
            spare_bytes >= budget.limit_bytes() / 8 * 3 && last_bypass.elapsed() >= BYPASS_INTERVAL;
        if may_pass {
            *last_bypass = Instant::now();
        }
        may_pass
    }
}

/// A statement's slot, or its place in the queue. Dropping it gives up either. The request is shared, so that
/// an operator that is no longer polled cannot block the statement's other operators.
#[derive(Default)]
pub(crate) struct MemorySlot(OnceLock<Shared<BoxFuture<'static, Arc<[OwnedSemaphorePermit]>>>>);

impl MemorySlot {
    pub(crate) async fn acquire(
        &self,
        queue: &MemoryQueue,
        stage: &Arc<ExecutionStage>,
        cancel: &CancellationToken,
    ) -> Result<()> {
        let request = self.0.get_or_init(|| queue.clone().wait(Arc::clone(stage)).boxed().shared());
        cancel.run_until_cancelled(request.clone()).await.map(drop).ok_or(Error::QueryInterrupted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn account_leaves_slots_for_others() {
        let budget = MemoryBudget::new(512 << 20);
        let server = MemoryQueue::new(&budget);
        let take = |queue: &MemoryQueue| queue.clone().wait(Arc::default()).now_or_never();
        let first = server.for_account(&budget);
        let held: Vec<_> = std::iter::from_fn(|| take(&first)).collect();
        let second = server.for_account(&budget);
        let rest: Vec<_> = std::iter::from_fn(|| take(&second)).collect();
        assert_eq!([held.len(), rest.len()], [6, 2]);
    }

    #[tokio::test]
    async fn statements_get_slots_in_order_until_cancelled() {
        let budget = MemoryBudget::new(512 << 20);
        let queue = MemoryQueue::new(&budget);
        let stage = Arc::new(ExecutionStage::default());
        let used = MemoryTracker::with_budget(&budget, usize::MAX);
        used.force_grow(256 << 20);
        let cancel = CancellationToken::new();
        let poll = |slot: &MemorySlot| slot.acquire(&queue, &stage, &cancel).now_or_never();
        let mut running: Vec<MemorySlot> = (0..8).map(|_| MemorySlot::default()).collect();
        assert!(!queue.is_full());
        assert!(running.iter().all(|slot| poll(slot) == Some(Ok(()))));
        assert!(queue.is_full());
        let [killed, first, second]: [MemorySlot; 3] = Default::default();
        assert_eq!([poll(&killed), poll(&first), poll(&second)], [None, None, None]);
        // Another operator of a running statement does not queue.
        assert_eq!(poll(&running[0]), Some(Ok(())));

        let kill = CancellationToken::new();
        kill.cancel();
        assert_eq!(killed.acquire(&queue, &stage, &kill).now_or_never(), Some(Err(Error::QueryInterrupted)));
        drop(killed);
        running.pop();
        assert_eq!([poll(&second), poll(&first)], [None, Some(Ok(()))]);
        drop(first);
        assert_eq!(poll(&second), Some(Ok(())));
    }
}
