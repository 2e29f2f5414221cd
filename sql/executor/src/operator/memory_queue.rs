//! The queue for working memory. Spilling cannot reduce a statement below its minimum share, so only as many large
//! statements run at once as the budget has such minimums. The others wait, first in, first out, while they hold little.
//!
//! The queue is never part of a deadlock: a statement needs only one slot for all its operators, and one that may hold or
//! request locks neither waits nor takes a slot.

use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt, TryStreamExt};
use rutile_base::{MemoryBudget, MemoryTracker};
use rutile_error::{Error, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{ExecContext, RowStream};

/// The minimum shares per slot: three for buffered rows and their merge, and one for the part of the budget that is not shared.
const SHARES_PER_SLOT: usize = 4;
/// The fraction of the spare memory that a statement may hold without a slot.
const SPARE_BYTES_PER_SMALL_BYTE: usize = 64;
/// What a statement may hold without a slot when no memory is spare.
const SMALL_BYTES_MIN: usize = 1 << 20;

/// The slots for the large statements of one SQL server.
#[derive(Clone)]
pub struct MemoryQueue(Arc<Semaphore>);

impl MemoryQueue {
    /// Creates the queue for the statements that are charged to `budget`.
    pub fn new(budget: &Arc<MemoryBudget>) -> MemoryQueue {
        let share_bytes = MemoryTracker::with_budget(budget, usize::MAX).share_bytes_min();
        let slots = budget.limit_bytes() / (SHARES_PER_SLOT * share_bytes);
        MemoryQueue(Arc::new(Semaphore::new(slots.max(1))))
    }
}

/// A statement's slot, or its place in the queue. Dropping it gives up either. The request is shared, so that an operator
/// that is no longer polled cannot block the statement's other operators.
#[derive(Default)]
pub(super) struct MemorySlot(OnceLock<Shared<BoxFuture<'static, Option<Arc<OwnedSemaphorePermit>>>>>);

impl MemorySlot {
    async fn acquire(&self, queue: &MemoryQueue, cancel: &CancellationToken) -> Result<()> {
        let request = self.0.get_or_init(|| {
            Arc::clone(&queue.0).acquire_owned().map(|permit| permit.ok().map(Arc::new)).boxed().shared()
        });
        cancel.run_until_cancelled(request.clone()).await.map(drop).ok_or(Error::QueryInterrupted)
    }
}

impl ExecContext {
    /// Returns whether the statement holds so much memory that it needs a slot to take more.
    pub(super) fn is_large(&self) -> bool {
        let memory = &self.statement.memory;
        let small_bytes_max = (memory.spare_bytes() / SPARE_BYTES_PER_SMALL_BYTE).max(SMALL_BYTES_MIN);
        memory.used_bytes() > small_bytes_max.min(memory.share_bytes_min() / 4)
    }

    /// Waits for a slot if the statement needs one. Fails only if the statement is cancelled.
    pub(super) async fn wait_for_memory(&self) -> Result<()> {
        let statement = &self.statement;
        let Some(queue) = &statement.memory_queue else { return Ok(()) };
        let may_lock = self.may_lock() || self.properties.takes_named_locks || self.properties.runs_programs;
        if may_lock
            || !self.is_large()
            || statement
                .txn
                .active_transaction()
                .is_some_and(|txn| !txn.is_read_only() || txn.lock_count() > 0)
        {
            return Ok(());
        }
        let _stage = self.eval.stage.enter("waiting for memory");
        self.memory_slot.acquire(queue, &statement.cancel).await
    }
}

/// Wraps the input of an operator that can spill, so that it stops growing while the statement waits for a slot.
pub(super) fn with_waiting(rows: RowStream, ctx: &ExecContext) -> RowStream {
    let ctx = Arc::new(ctx.clone());
    rows.and_then(move |batch| {
        let ctx = Arc::clone(&ctx);
        async move { ctx.wait_for_memory().await.map(|()| batch) }
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_get_slots_in_order_until_cancelled() {
        let queue = MemoryQueue::new(&MemoryBudget::new(512 << 20));
        let cancel = CancellationToken::new();
        let poll = |slot: &MemorySlot| slot.acquire(&queue, &cancel).now_or_never();
        let mut running: Vec<MemorySlot> = (0..8).map(|_| MemorySlot::default()).collect();
        assert!(running.iter().all(|slot| poll(slot) == Some(Ok(()))));
        let [killed, first, second]: [MemorySlot; 3] = Default::default();
        assert_eq!([poll(&killed), poll(&first), poll(&second)], [None, None, None]);
        // Another operator of a running statement does not queue.
        assert_eq!(poll(&running[0]), Some(Ok(())));

        let kill = CancellationToken::new();
        kill.cancel();
        assert_eq!(killed.acquire(&queue, &kill).now_or_never(), Some(Err(Error::QueryInterrupted)));
        drop(killed);
        running.pop();
        assert_eq!([poll(&second), poll(&first)], [None, Some(Ok(()))]);
        drop(first);
        assert_eq!(poll(&second), Some(Ok(())));
    }
}
