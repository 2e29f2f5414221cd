//! Cooperative yielding: operators periodically yield to other tasks on their thread, and check for
//! cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::StreamExt;

use super::{ExecContext, RowStream};

/// Time that a statement may compute before it yields.
const TURN: Duration = Duration::from_millis(5);

/// Tracks a statement's current time slice.
#[derive(Debug)]
pub struct Turn {
    statement: Instant,
    /// Start of the slice in microseconds since `statement_start`, plus one; 0 if no slice has begun.
    begun: AtomicU64,
}

impl Default for Turn {
    fn default() -> Turn {
        Turn { statement: Instant::now(), begun: AtomicU64::new(0) }
    }
}

impl Turn {
    /// Returns whether the slice is used up. The next call then starts a new one.
    fn is_over(&self) -> bool {
        let now = self.statement.elapsed().as_micros() as u64 + 1;
        let begun = self.begun.load(Ordering::Relaxed);
        let over = begun != 0 && now - begun.min(now) > TURN.as_micros() as u64;
        if over || begun == 0 {
            self.begun.store(if over { 0 } else { now }, Ordering::Relaxed);
        }
        over
    }
}

/// Wraps a stream so that it can yield and be cancelled between any two batches.
pub(crate) fn by_turns(mut rows: RowStream, ctx: &ExecContext) -> RowStream {
    let statement = Arc::clone(&ctx.statement);
    let turn = Arc::clone(&ctx.turn);
    futures::stream::poll_fn(move |cx| {
        if turn.is_over() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // Check before polling: a statement that was interrupted in its last batch ends normally (`SELECT
        // SLEEP(9)` returns 1).
        let stopped = statement.check_cancelled();
        let next = rows.poll_next_unpin(cx);
        match stopped {
            Err(error) if !matches!(next, Poll::Ready(None)) => Poll::Ready(Some(Err(error))),
            _ => next,
        }
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_ends_once() {
        let turn = Turn::default();
        assert!(!turn.is_over());
        std::thread::sleep(TURN * 2);
        assert!(turn.is_over());
        // Time spent in other tasks does not count.
        std::thread::sleep(TURN * 2);
        assert!(!turn.is_over());
    }
}
