//! Operators take turns with everything else on their thread, and stop when the statement is to stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::StreamExt;

use super::{ExecContext, RowStream};

/// How long a statement computes before others on its thread have their turn.
const TURN: Duration = Duration::from_millis(5);

/// When a statement's turn began.
#[derive(Debug)]
pub struct Turn {
    statement: Instant,
    /// Microseconds after `statement`, and one; 0 is not yet.
    begun: AtomicU64,
}

impl Default for Turn {
    fn default() -> Turn {
        Turn { statement: Instant::now(), begun: AtomicU64::new(0) }
    }
}

impl Turn {
    /// Whether it is time for others; the next call begins a new turn.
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

/// The same rows. Between any two batches of any operator the statement can be stopped, and others on its thread run.
pub(crate) fn by_turns(mut rows: RowStream, ctx: &ExecContext) -> RowStream {
    let statement = Arc::clone(&ctx.statement);
    let turn = Arc::clone(&ctx.turn);
    futures::stream::poll_fn(move |cx| {
        if turn.is_over() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // Asked before: what was interrupted in its last batch has ended by itself (`SELECT SLEEP(9)` answers 1).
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
        // However long others took.
        std::thread::sleep(TURN * 2);
        assert!(!turn.is_over());
    }
}
