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
pub const STACK_BYTES: usize = 256 << 20;
/// Red zone: a new stack is allocated when less than this remains.
const RED_ZONE_BYTES: usize = 512 << 10;

/// Runs one step of a recursion, switching to a new stack if the current one is nearly exhausted.
pub fn maybe_grow<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(RED_ZONE_BYTES, STACK_BYTES, step)
}

/// Runs `work` on a new stack.
pub fn on_new_stack<T>(work: impl FnOnce() -> T) -> T {
    stacker::grow(STACK_BYTES, work)
}

/// A future or stream that is polled on a new stack.
pub struct OnNewStack<T>(Pin<Box<T>>);

impl<T> OnNewStack<T> {
    /// Wraps a future or stream.
    pub fn new(inner: T) -> OnNewStack<T> {
        OnNewStack(Box::pin(inner))
    }
}

impl<F: Future> Future for OnNewStack<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        on_new_stack(|| self.0.as_mut().poll(cx))
    }
}

impl<S: Stream> Stream for OnNewStack<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        on_new_stack(|| self.0.as_mut().poll_next(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn depth(left: usize) -> usize {
        let frame = std::hint::black_box([left; 100]);
        if left == 0 { 0 } else { 1 + maybe_grow(|| depth(frame[50] - 1)) }
    }

    #[tokio::test]
    async fn deep_recursion_does_not_overflow() {
        assert_eq!(depth(50_000), 50_000);
        assert_eq!(OnNewStack::new(async { depth(10_000) }).await, 10_000);
    }
}
