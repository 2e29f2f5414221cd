//! Stack growth for deeply nested expressions.
//!
//! The binder, optimizer and evaluator recurse over expression trees in many places. A statement nested
//! deeper than [`DEEP`] runs entirely on a separate large stack, on whichever thread polls it, so that none
//! of those places needs its own check.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;

/// Maximum tree depth that fits on the stack of any thread.
pub const DEEP: usize = 100;
/// Size of a newly allocated stack. Only the pages that are used consume memory.
const STACK_BYTES: usize = 256 << 20;
/// Red zone: a new stack is allocated when less than this remains.
const RESERVE_BYTES: usize = 512 << 10;

/// Runs one step of a recursion, switching to a new stack if the current one is nearly exhausted.
pub fn with_room<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(RESERVE_BYTES, STACK_BYTES, step)
}

/// Runs `work` on a new stack.
pub fn apart<T>(work: impl FnOnce() -> T) -> T {
    stacker::grow(STACK_BYTES, work)
}

/// A future or stream that is polled on a new stack.
pub struct Apart<T>(Pin<Box<T>>);

impl<T> Apart<T> {
    /// Wraps a future or stream.
    pub fn new(inner: T) -> Apart<T> {
        Apart(Box::pin(inner))
    }
}

impl<F: Future> Future for Apart<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        apart(|| self.0.as_mut().poll(cx))
    }
}

impl<S: Stream> Stream for Apart<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        apart(|| self.0.as_mut().poll_next(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn depth(left: usize) -> usize {
        let frame = std::hint::black_box([left; 100]);
        if left == 0 { 0 } else { 1 + with_room(|| depth(frame[50] - 1)) }
    }

    #[tokio::test]
    async fn recursion_goes_on_where_a_thread_would_end() {
        assert_eq!(depth(50_000), 50_000);
        assert_eq!(Apart::new(async { depth(10_000) }).await, 10_000);
    }
}
