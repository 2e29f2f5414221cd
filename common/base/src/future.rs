//! Avoids the cost of futures: boxes them without a copy, and creates none for a call that does not wait.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;

/// Returns the future that `create` returns, in a box.
///
/// A future has room for the variables of its largest state, which is often several kilobytes, but only its
/// arguments are initialized at first. `Box::pin` creates it on the stack, and then copies all of it. This
/// function allocates first, which lets the compiler write the arguments directly into the box.
#[inline(always)]
pub fn boxed<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, create()))
}

/// Returns the size in bytes of the future that `call` returns, without calling it. Several arguments are
/// passed as a tuple. Tests use it to keep the futures of frequent calls small.
pub const fn size_of_future<Arguments, F: Future>(_call: &impl FnOnce(Arguments) -> F) -> usize {
    size_of::<F>()
}

/// Checks the sizes of types, each given as a name, its size and its limit in bytes.
///
/// # Panics
///
/// Panics if a size exceeds its limit.
#[track_caller]
pub fn assert_sizes(sizes: &[(&str, usize, usize)]) {
    let too_large: Vec<_> = sizes.iter().filter(|(_, size, limit)| size > limit).collect();
    assert!(too_large.is_empty(), "box the rare branches or the large fields of {too_large:?}");
}

/// The result of a function that seldom has to wait.
///
/// The function does what it can at once. If it returns [`MaybeReady::Waiting`], it has not had any effect
/// yet, so the caller may drop the future and make the call again.
#[must_use]
pub enum MaybeReady<'a, T> {
    /// The function has finished.
    Ready(T),
    /// The future waits, and then finishes the function.
    Waiting(BoxFuture<'a, T>),
}

impl<'a, T> MaybeReady<'a, T> {
    /// Returns the result if the function has finished.
    #[inline]
    pub fn ready(self) -> Option<T> {
        match self {
            MaybeReady::Ready(result) => Some(result),
            MaybeReady::Waiting(_) => None,
        }
    }

    /// Applies `convert` to the result, once there is one.
    #[inline]
    pub fn map<U>(self, convert: impl FnOnce(T) -> U + Send + 'a) -> MaybeReady<'a, U>
    where
        T: 'a,
    {
        match self {
            MaybeReady::Ready(result) => MaybeReady::Ready(convert(result)),
            MaybeReady::Waiting(rest) => MaybeReady::Waiting(Box::pin(async move { convert(rest.await) })),
        }
    }
}

impl<'a, T: Unpin> IntoFuture for MaybeReady<'a, T> {
    type Output = T;
    type IntoFuture = Completion<'a, T>;

    fn into_future(self) -> Completion<'a, T> {
        Completion(Some(self))
    }
}

/// The future that awaits a [`MaybeReady`].
pub struct Completion<'a, T>(Option<MaybeReady<'a, T>>);

impl<T: Unpin> Future for Completion<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if let Some(MaybeReady::Waiting(rest)) = &mut self.0 {
            return rest.as_mut().poll(cx);
        }
        Poll::Ready(self.0.take().and_then(MaybeReady::ready).expect("polled after completion"))
    }
}
