//! Measures the memory that a computation allocates, like the per-thread memory tracker of ClickHouse.
//!
//! The allocator only counts. It never refuses an allocation, because that would abort the process; the next
//! [checkpoint](crate::checkpoint) stops a computation that holds too much. In an executable that does not
//! install [`CountingAllocator`], every measurement is zero.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    /// The bytes that this thread has allocated, less those that it has freed. It wraps, so only differences
    /// have a meaning.
    static BALANCE_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// A global allocator that counts the allocations of each thread, and passes them on to `A`.
pub struct CountingAllocator<A>(pub A);

#[inline]
fn count(allocated_bytes: usize, freed_bytes: usize) {
    BALANCE_BYTES
        .with(|balance| balance.set(balance.get().wrapping_add(allocated_bytes).wrapping_sub(freed_bytes)));
}

// SAFETY: every call is forwarded unchanged. The counter has a constant initializer and no destructor, so
// using it neither allocates nor panics.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size, layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { self.0.realloc(pointer, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { self.0.dealloc(pointer, layout) }
    }
}

/// A starting point from which the allocations of one thread are measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllocationMeter {
    start_bytes: usize,
    _same_thread: PhantomData<*const ()>,
}

impl AllocationMeter {
    pub(crate) const SINCE_THREAD_START: AllocationMeter =
        AllocationMeter { start_bytes: 0, _same_thread: PhantomData };

    #[inline]
    pub(crate) fn start() -> AllocationMeter {
        AllocationMeter { start_bytes: BALANCE_BYTES.get(), _same_thread: PhantomData }
    }

    /// Returns the bytes that the thread has allocated since the start and not freed.
    #[inline]
    pub(crate) fn bytes(self) -> usize {
        BALANCE_BYTES.get().wrapping_sub(self.start_bytes).cast_signed().max(0).cast_unsigned()
    }
}

/// Runs `work`, and returns its result with the number of bytes that it has allocated and not freed.
#[inline]
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let meter = AllocationMeter::start();
    let result = work();
    (result, meter.bytes())
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::hint::black_box;

    use super::*;

    #[global_allocator]
    static ALLOCATOR: CountingAllocator<System> = CountingAllocator(System);

    #[test]
    fn only_memory_that_is_still_held_counts() {
        let (buffer, bytes) = measure(|| {
            drop(black_box(vec![1_u8; 5000]));
            let mut buffer = black_box(vec![0_u8; 100]);
            buffer.reserve_exact(900);
            black_box(buffer)
        });
        assert_eq!(bytes, buffer.capacity());
        assert_eq!(measure(|| drop(buffer)).1, 0);
    }
}
