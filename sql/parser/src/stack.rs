//! Room on the stack for deep trees.
//!
//! Binding, optimizing and evaluating an expression recurse over its tree, in many places. Where a statement's tree is deeper than
//! [`DEEP`], all of it runs on a stack of its own, whatever thread it is on; so none of those places has to care.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;

/// Trees of no more levels fit the stack of any thread.
pub const DEEP: usize = 100;
/// A new stack. Only the pages that are used take memory.
const STACK_BYTES: usize = 256 << 20;
/// What has to be left of the present one, so that no new one is needed for a few more levels.
const RESERVE_BYTES: usize = 512 << 10;

/// Runs a step of a recursion, on a new stack when the present one is nearly used up.
pub fn with_room<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(RESERVE_BYTES, STACK_BYTES, step)
}

/// Runs `work` on a stack of its own.
pub fn apart<T>(work: impl FnOnce() -> T) -> T {
    stacker::grow(STACK_BYTES, work)
}

/// A future or stream that runs on a stack of its own.
pub struct Apart<T>(Pin<Box<T>>);

impl<T> Apart<T> {
    /// Around this one.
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
