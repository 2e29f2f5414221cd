//! The heap profiler: an allocator that samples allocations by size, as those of Go and TCMalloc do.
//!
//! Each thread counts down a random number of bytes. The allocation that ends the countdown is sampled, and
//! its stack is kept until it is freed. That costs other blocks a subtraction when they are allocated and a
//! test of their address when they are freed, because a sampled block gets an alignment that few others have.
//!
//! mimalloc can sample too, but it sees only the allocations that miss the
//! [thread cache](rutile_base::memory::ThreadCache). A small block that is kept would often be charged to the
//! temporary block that next finds the cache empty.
//!
//! Invariants:
//! - A block is in `SHARDS` exactly if the inner allocator has allocated it with `sampled_layout`.
//! - A thread locks a shard or unwinds its stack only inside `unsampled`, where its allocations go straight
//!   to the inner allocator. It never unwinds while it holds a lock.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rutile_base::hash::mix;
use tokio::sync::Semaphore;

use crate::symbols::Symbols;
use crate::{Error, Kind, Profile, Sample};

/// The mean number of bytes that a thread allocates between two samples. A sample takes about 90,000
/// instructions, so halving this adds up to 1 % to a short statement.
const INTERVAL_BYTES: usize = 8 << 20;
const SAMPLED_ALIGNMENT: usize = 4096;
const FRAMES_MAX: usize = 128;
const SHARD_COUNT: usize = 4096;

/// The sampled blocks that have not been freed, by a hash of their address.
static SHARDS: [Shard; SHARD_COUNT] =
    [const { Shard { count: AtomicUsize::new(0), blocks: Mutex::new(Vec::new()) } }; SHARD_COUNT];
/// The number of countdowns that have started. Its hash is the random number of the next countdown.
static COUNTDOWNS: AtomicU64 = AtomicU64::new(1);
/// Lets one report at a time load the symbols.
static REPORTING: Semaphore = Semaphore::const_new(1);

thread_local! {
    /// The bytes that the thread may allocate before its next sample.
    static COUNTDOWN_BYTES: Cell<usize> = const { Cell::new(0) };
    /// Whether the thread has started its first countdown.
    static IS_COUNTING: Cell<bool> = const { Cell::new(false) };
    static IS_IN_PROFILER: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone)]
struct SampledBlock {
    address: usize,
    size_bytes: usize,
    /// The innermost call comes first.
    return_addresses: Box<[usize]>,
}

struct Shard {
    /// The number of blocks, which is usually zero, and can be read without the lock.
    count: AtomicUsize,
    blocks: Mutex<Vec<SampledBlock>>,
}

impl Shard {
    fn of(address: usize) -> &'static Shard {
        &SHARDS[mix(address as u64) as usize % SHARD_COUNT]
    }

    fn lock(&self) -> MutexGuard<'_, Vec<SampledBlock>> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a part of the profiler, which may free only blocks that the profiler has allocated. Returns `None` if
/// the thread is already inside the profiler.
fn unsampled<T>(work: impl FnOnce() -> T) -> Option<T> {
    if IS_IN_PROFILER.replace(true) {
        return None;
    }
    let result = work();
    IS_IN_PROFILER.set(false);
    Some(result)
}

/// Counts an allocation, and returns whether it has ended the countdown. The caller must then call
/// [`restart_countdown`].
#[inline]
fn count_down(size_bytes: usize) -> bool {
    COUNTDOWN_BYTES.with(|countdown| {
        let (bytes_left, has_ended) = countdown.get().overflowing_sub(size_bytes);
        countdown.set(bytes_left);
        has_ended
    })
}

/// Returns an exponentially distributed distance, so that every byte has the same chance to be sampled.
fn random_interval_bytes() -> usize {
    let random = mix(COUNTDOWNS.fetch_add(1, Ordering::Relaxed));
    let uniform = ((random >> 11) + 1) as f64 / (1_u64 << 53) as f64;
    (-uniform.ln() * INTERVAL_BYTES as f64) as usize
}

/// Starts the next countdown, and returns whether to sample the allocation that has ended the last countdown.
fn restart_countdown(size_bytes: usize) -> bool {
    COUNTDOWN_BYTES.set(random_interval_bytes());
    // A thread starts with an empty countdown, which must not get its first allocation sampled.
    let is_due = IS_COUNTING.replace(true) || size_bytes > random_interval_bytes();
    is_due && !IS_IN_PROFILER.get()
}

#[inline]
fn may_be_sampled(block: *mut u8) -> bool {
    block.addr().is_multiple_of(SAMPLED_ALIGNMENT)
}

/// Returns the layout of a sampled block. An absurd size cannot be aligned, and is not sampled.
fn sampled_layout(layout: Layout) -> Option<Layout> {
    layout.align_to(SAMPLED_ALIGNMENT).ok()
}

/// Adds a block to the samples.
fn insert(block: SampledBlock) {
    let shard = Shard::of(block.address);
    let mut blocks = shard.lock();
    blocks.push(block);
    shard.count.store(blocks.len(), Ordering::Relaxed);
}

/// Adds a new block to the samples, with the current stack. A null pointer is ignored.
#[inline(never)]
fn record(block: *mut u8, size_bytes: usize) {
    if block.is_null() {
        return;
    }
    unsampled(|| {
        let mut return_addresses = Vec::with_capacity(FRAMES_MAX);
        // SAFETY: on Linux, unwinding needs no synchronization. The crate's lock must be avoided, because
        // its holders allocate.
        unsafe {
            backtrace::trace_unsynchronized(|frame| {
                return_addresses.push(frame.ip().addr());
                return_addresses.len() < FRAMES_MAX
            });
        }
        return_addresses.retain(|address| *address != 0);
        insert(SampledBlock { address: block.addr(), size_bytes, return_addresses: return_addresses.into() });
    });
}

/// Removes a block from the samples, and returns it if it was sampled.
fn remove(block: *mut u8) -> Option<SampledBlock> {
    let shard = Shard::of(block.addr());
    // Whatever has passed the block to this thread has also made its insertion visible.
    if shard.count.load(Ordering::Relaxed) == 0 {
        return None;
    }
    unsampled(|| {
        let mut blocks = shard.lock();
        let position = blocks.iter().position(|sampled| sampled.address == block.addr())?;
        shard.count.store(blocks.len() - 1, Ordering::Relaxed);
        Some(blocks.swap_remove(position))
    })?
}

/// A global allocator that samples allocations for [`report`], and passes all of them on to `A`.
pub struct SamplingAllocator<A>(pub A);

impl<A: GlobalAlloc> SamplingAllocator<A> {
    /// Allocates the block that has ended the countdown.
    ///
    /// # Safety
    ///
    /// As for `GlobalAlloc::alloc`.
    #[cold]
    #[inline(never)]
    unsafe fn alloc_due(&self, layout: Layout, is_zeroed: bool) -> *mut u8 {
        let is_due = restart_countdown(layout.size());
        let sampled = sampled_layout(layout).filter(|_| is_due);
        let inner = sampled.unwrap_or(layout);
        // SAFETY: both layouts have the caller's size, which is not zero.
        let block = unsafe { if is_zeroed { self.0.alloc_zeroed(inner) } else { self.0.alloc(inner) } };
        if sampled.is_some() {
            record(block, layout.size());
        }
        block
    }

    /// Resizes a block that may be sampled, or that has ended the countdown. It counts as a new allocation.
    ///
    /// # Safety
    ///
    /// As for `GlobalAlloc::realloc`.
    #[cold]
    #[inline(never)]
    unsafe fn realloc_aligned_or_due(
        &self,
        block: *mut u8,
        layout: Layout,
        new_size: usize,
        has_ended_countdown: bool,
    ) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid for the alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };
        let is_due = has_ended_countdown && restart_countdown(new_size);
        let sampled = sampled_layout(new_layout).filter(|_| is_due);
        let new_inner = sampled.unwrap_or(new_layout);
        // Another thread can be given the address as soon as the block has moved.
        let old_sample = remove(block);
        let old_inner = sampled_layout(layout).filter(|_| old_sample.is_some()).unwrap_or(layout);
        // SAFETY: the block was allocated with `old_inner`, and both blocks have the size that is copied.
        let moved = unsafe {
            if old_inner.align() == new_inner.align() {
                self.0.realloc(block, old_inner, new_size)
            } else {
                let moved = self.0.alloc(new_inner);
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                    self.0.dealloc(block, old_inner);
                }
                moved
            }
        };
        if let Some(old_sample) = old_sample.filter(|_| moved.is_null()) {
            unsampled(|| insert(old_sample));
        }
        if sampled.is_some() {
            record(moved, new_size);
        }
        moved
    }

    /// Frees a block that may be sampled.
    ///
    /// # Safety
    ///
    /// As for `GlobalAlloc::dealloc`.
    #[cold]
    #[inline(never)]
    unsafe fn dealloc_aligned(&self, block: *mut u8, layout: Layout) {
        let inner = remove(block).and_then(|_| sampled_layout(layout)).unwrap_or(layout);
        // SAFETY: the block was allocated with this layout.
        unsafe { self.0.dealloc(block, inner) }
    }
}

// SAFETY: a block has the size and at least the alignment that was requested, and by the module's first
// invariant it is resized and freed with the layout that it was allocated with. The thread-local variables
// have constant initializers and no destructors, so using them neither allocates nor panics.
unsafe impl<A: GlobalAlloc> GlobalAlloc for SamplingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe {
            if count_down(layout.size()) { self.alloc_due(layout, false) } else { self.0.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe {
            if count_down(layout.size()) { self.alloc_due(layout, true) } else { self.0.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let has_ended_countdown = count_down(new_size);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe {
            if has_ended_countdown || may_be_sampled(block) {
                self.realloc_aligned_or_due(block, layout, new_size, has_ended_countdown)
            } else {
                self.0.realloc(block, layout, new_size)
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe {
            if may_be_sampled(block) {
                self.dealloc_aligned(block, layout);
            } else {
                self.0.dealloc(block, layout);
            }
        }
    }
}

/// Estimates the memory that is in use, by the stack that has allocated it. The profile is empty in an
/// executable that does not install [`SamplingAllocator`].
///
/// # Errors
///
/// Fails if the process cannot read its own memory map.
pub async fn report() -> Result<Profile, Error> {
    let permit = REPORTING.acquire().await;
    let work = move || {
        let _permit = permit;
        report_blocking()
    };
    tokio::task::spawn_blocking(work).await.map_err(Error::failed)?
}

fn report_blocking() -> Result<Profile, Error> {
    let started_at_ms = rutile_base::clock::now_ms();
    let mut blocks = Vec::new();
    unsampled(|| {
        for shard in &SHARDS {
            blocks.extend_from_slice(&shard.lock());
        }
    });
    let mut symbols = Symbols::of_process().map_err(Error::failed)?;
    let mut samples = Vec::new();
    for block in blocks {
        // A sample stands for all the blocks of its size that were not sampled. A block of 1 KiB has a chance
        // of 1 in 8,192, and so counts as 8 MiB. A block of 400 MiB is always sampled, and counts once.
        let chance = -(-(block.size_bytes as f64) / INTERVAL_BYTES as f64).exp_m1();
        // A return address follows its call.
        let stack = block.return_addresses.iter().map(|address| symbols.name(address - 1)).collect();
        samples.push(Sample {
            stack: without_allocator(stack),
            thread: None,
            count: chance.recip().round() as u64,
            value: (block.size_bytes as f64 / chance).round() as u64,
        });
    }
    let period = INTERVAL_BYTES as u64;
    Ok(Profile { kind: Kind::Heap, started_at_ms, duration: Duration::ZERO, period, samples })
}

/// Removes the innermost functions of a stack, which belong to the allocator or to `Vec`, `Box` and the like.
fn without_allocator(mut stack: Vec<Arc<str>>) -> Vec<Arc<str>> {
    let is_allocator = |name: &Arc<str>| {
        ["rutile_profile::heap::record", "SamplingAllocator", "__rust_alloc", "__rust_realloc"]
            .iter()
            .any(|part| name.contains(part))
    };
    let allocator_depth = stack.iter().rposition(is_allocator).map_or(0, |position| position + 1);
    let is_container = |name: &&Arc<str>| name.trim_start_matches('<').starts_with("alloc::");
    let container_depth = stack[allocator_depth..].iter().take_while(is_container).count();
    stack.drain(..allocator_depth + container_depth);
    stack
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::collections::BTreeMap;
    use std::hint::black_box;

    use rutile_base::memory::ThreadCache;

    use super::*;

    #[global_allocator]
    static ALLOCATOR: SamplingAllocator<ThreadCache<System>> = SamplingAllocator(ThreadCache(System));

    /// Returns the estimated bytes that a function of this module has allocated itself.
    fn bytes_of(function: &str) -> u64 {
        let name = format!("rutile_profile::heap::tests::{function}");
        let samples = report_blocking().unwrap().samples.into_iter();
        let own = samples.filter(|sample| sample.stack.first().is_some_and(|first| **first == *name));
        own.map(|sample| sample.value).sum()
    }

    #[inline(never)]
    fn planted_allocation(buffer: &mut Vec<u8>, size_bytes: usize) {
        buffer.reserve_exact(size_bytes);
    }

    #[test]
    fn planted_allocation_is_reported_until_it_is_freed() {
        let mut buffer = Vec::new();
        for size_bytes in [400 << 20, 410 << 20] {
            planted_allocation(&mut buffer, size_bytes);
            assert_eq!(bytes_of("planted_allocation"), size_bytes as u64);
        }
        drop(buffer);
        assert_eq!(bytes_of("planted_allocation"), 0);
    }

    #[inline(never)]
    fn planted_leak() -> Vec<u8> {
        black_box(Vec::with_capacity(8000))
    }

    #[inline(never)]
    fn temporary_blocks() {
        black_box((Vec::<u8>::with_capacity(8000), Vec::<u8>::with_capacity(8000)));
    }

    /// Every leaked block comes from the thread cache, which the temporary blocks refill.
    #[test]
    fn small_blocks_are_charged_to_the_function_that_keeps_them() {
        let mut leaked = Vec::new();
        for _ in 0..50_000 {
            temporary_blocks();
            leaked.push(planted_leak());
        }
        // About 48 blocks are sampled. The chance of a result outside these bounds is below one in a billion.
        let bytes = bytes_of("planted_leak");
        assert!((80_000_000..1_000_000_000).contains(&bytes), "{bytes}");
        assert_eq!(bytes_of("temporary_blocks"), 0);
    }

    /// An allocator that checks that each block is freed with its layout, and that refuses one size.
    #[derive(Default)]
    struct Checking(Mutex<BTreeMap<usize, Layout>>);

    const REFUSED_BYTES: usize = 12_345;

    // SAFETY: every call is forwarded unchanged, or fails.
    unsafe impl GlobalAlloc for Checking {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            if layout.size() == REFUSED_BYTES {
                return std::ptr::null_mut();
            }
            // SAFETY: the caller upholds the contract.
            let block = unsafe { System.alloc(layout) };
            self.0.lock().unwrap().insert(block.addr(), layout);
            block
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert_eq!(self.0.lock().unwrap().remove(&block.addr()), Some(layout));
            // SAFETY: the caller upholds the contract.
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[test]
    fn block_keeps_its_contents_and_layout_whether_or_not_it_is_sampled() {
        let allocator = SamplingAllocator(Checking::default());
        let sample_next = |is_sampled: bool| {
            IS_COUNTING.set(true);
            COUNTDOWN_BYTES.set(if is_sampled { 0 } else { usize::MAX });
        };
        for alignment in [8, SAMPLED_ALIGNMENT, 2 * SAMPLED_ALIGNMENT] {
            for (is_old_sampled, is_new_sampled) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let layout = Layout::from_size_align(100, alignment).unwrap();
                // SAFETY: the sizes are not zero, and each block is used within its layout until it is freed.
                unsafe {
                    sample_next(is_old_sampled);
                    let block = allocator.alloc_zeroed(layout);
                    assert_eq!(std::slice::from_raw_parts(block, 100), [0; 100]);
                    block.write_bytes(7, 100);
                    sample_next(is_new_sampled);
                    assert!(allocator.realloc(block, layout, REFUSED_BYTES).is_null());
                    sample_next(is_new_sampled);
                    let moved = allocator.realloc(block, layout, 60);
                    assert_eq!(std::slice::from_raw_parts(moved, 60), [7; 60]);
                    assert_eq!(moved.addr() % alignment, 0);
                    let blocks = unsampled(|| Shard::of(moved.addr()).lock().clone()).unwrap();
                    assert_eq!(blocks.iter().any(|block| block.address == moved.addr()), is_new_sampled);
                    allocator.dealloc(moved, Layout::from_size_align(60, alignment).unwrap());
                }
            }
        }
        restart_countdown(0);
        assert!(allocator.0.0.lock().unwrap().is_empty());
    }
}
