//! Cooperative yielding: operators periodically yield to other tasks on their thread, and check for
//! cancellation. The operators of a long statement also wait for their turn from the CPU scheduler.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use rutile_base::cpu;

use super::{ExecContext, RowStream};
use crate::context::StatementContext;
use rutile_error::Error;

/// Time that a statement may compute before it yields.
const TIME_SLICE: Duration = Duration::from_millis(5);

thread_local! {
    /// When a statement last yielded on this thread. Nested statements are polled through one another, so if
    /// each yielded whenever its own slice expired, the innermost of a deep stack would never run.
    static LAST_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Tracks a statement's current time slice.
#[derive(Debug, Default)]
pub struct TimeSlice {
    /// The end of the slice, once one has begun. A statement without operators never reads the clock.
    end: Mutex<Option<Instant>>,
}

impl TimeSlice {
    /// Returns whether the slice is used up. The next call then starts a new one.
    fn is_expired(&self) -> bool {
        let now = Instant::now();
        let mut end = self.end.lock();
        let is_expired = now > *end.get_or_insert_with(|| now + TIME_SLICE)
            // A statement that has just waited, for example for its turn, has not used up its slice.
            && cpu::poll_time().is_none_or(|time| time > TIME_SLICE)
            && LAST_YIELD.get().is_none_or(|at| now > at + TIME_SLICE);
        if is_expired {
            LAST_YIELD.set(Some(now));
            *end = None;
        }
        is_expired
    }
}

/// Counts the rows of a plan node, for the record of slow executions.
struct RowCounter {
    statement: Arc<StatementContext>,
    /// The id of the node, or 0 once its rows have been reported.
    node: usize,
    rows: u64,
}

impl RowCounter {
    fn report(&mut self) {
        if self.node != 0 {
            self.statement.eval.session.stage.add_operator_rows(std::mem::take(&mut self.node), self.rows);
        }
    }
}

impl Drop for RowCounter {
    fn drop(&mut self) {
        self.report();
    }
}

/// Wraps a stream so that it can yield and be cancelled between any two batches.
pub(crate) fn with_yielding(rows: RowStream, ctx: &ExecContext) -> RowStream {
    with_counting(rows, 0, ctx)
}

/// Like [`with_yielding`], and counts the rows as those of the plan node with this id.
pub(crate) fn with_counting(mut rows: RowStream, node: usize, ctx: &ExecContext) -> RowStream {
    let mut counter = RowCounter { statement: Arc::clone(&ctx.statement), node, rows: 0 };
    let job_slice = ctx.job_slice.clone();
    // An operator may drop its context with its input, but needs the memory slot until it has produced its
    // output.
    let resources = Arc::clone(&ctx.resources);
    // A pending stream may be in the middle of a request that holds latches, so it must not wait for a turn.
    let mut is_between_batches = true;
    futures::stream::poll_fn(move |cx| {
        if is_between_batches && cpu::poll_turn(cx).is_pending() {
            return Poll::Pending;
        }
        if job_slice.as_deref().unwrap_or(&resources.time_slice).is_expired() {
            // Unlike a plain wake-up, this lets the worker poll its sockets and timers before it resumes the
            // statement.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
            return Poll::Pending;
        }
        // Check before polling: a statement that was interrupted in its last batch ends normally (`SELECT
        // SLEEP(9)` returns 1).
        let stopped = counter.statement.check_cancelled();
        let next = rows.poll_next_unpin(cx);
        match &next {
            Poll::Ready(Some(Ok(batch))) => counter.rows += batch.num_rows() as u64,
            Poll::Ready(_) => counter.report(),
            Poll::Pending => {}
        }
        is_between_batches = next.is_ready();
        match stopped {
            Err(error) if !matches!(next, Poll::Ready(None)) => Poll::Ready(Some(Err(error))),
            _ => next,
        }
    })
    .boxed()
}

/// Wraps a stream so that cancellation also ends it while it waits, as it may for a lock.
pub(crate) fn until_cancelled(rows: RowStream, ctx: &ExecContext) -> RowStream {
    let state = (rows, ctx.statement.cancel.clone());
    futures::stream::try_unfold(state, |(mut rows, cancel)| async move {
        let next = cancel.run_until_cancelled(rows.next()).await.ok_or(Error::QueryInterrupted)?;
        Ok::<_, Error>(next.transpose()?.map(|batch| (batch, (rows, cancel))))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_slice_expires_once() {
        let slice = TimeSlice::default();
        assert!(!slice.is_expired());
        std::thread::sleep(TIME_SLICE * 2);
        assert!(slice.is_expired());
        // Time spent in other tasks does not count.
        std::thread::sleep(TIME_SLICE * 2);
        assert!(!slice.is_expired());
    }
}
