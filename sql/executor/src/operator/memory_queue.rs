//! Decides when an operator waits in the [queue for working memory](crate::context::MemoryQueue).

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;

use super::{ExecContext, RowStream};

/// The fraction of the spare memory that a statement may hold without a slot.
const SPARE_BYTES_PER_SMALL_BYTE: usize = 128;
/// Lower bound on the memory that a statement may use without a slot.
const SMALL_BYTES_MIN: usize = 1 << 20;

impl ExecContext {
    /// Returns whether the statement holds so much memory that it needs a slot to take more.
    pub(super) fn is_large(&self) -> bool {
        let memory = &self.statement.memory;
        let small_bytes_max = (memory.spare_bytes() / SPARE_BYTES_PER_SMALL_BYTE).max(SMALL_BYTES_MIN);
        memory.used_bytes() > small_bytes_max.min(memory.quota_bytes() / 4)
    }

    /// Waits for a slot if the statement needs one. Fails only if the statement is cancelled.
    pub(super) async fn wait_for_memory(&self) -> Result<()> {
        let statement = &self.statement;
        let Some(queue) = &statement.memory_queue else { return Ok(()) };
        let may_lock = self.may_lock() || self.properties.may_change_named_locks();
        if may_lock
            || !self.is_large()
            || statement
                .txn
                .active_transaction()
                .is_some_and(|txn| !txn.is_read_only() || txn.locker().lock_count() > 0)
        {
            return Ok(());
        }
        self.resources.memory_slot.acquire(queue, &self.eval.stage, &statement.cancel).await
    }
}

/// Wraps the input of an operator that can spill, so that it stops growing while the statement waits for a
/// slot.
pub(super) fn with_waiting(rows: RowStream, ctx: &ExecContext) -> RowStream {
    let ctx = Arc::new(ctx.clone());
    rows.and_then(move |batch| {
        let ctx = Arc::clone(&ctx);
        async move { ctx.wait_for_memory().await.map(|()| batch) }
    })
    .boxed()
}
