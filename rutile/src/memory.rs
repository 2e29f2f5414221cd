//! The allocator, and the memory monitor. The monitor samples resident memory, publishes the
//! [pressure](rutile_base::memory), trims the caches and returns freed memory to the operating system.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mimalloc::MiMalloc;
use rutile_base::memory::{self, MemoryBudget, Pressure, PressureState};
use rutile_base::system_memory::resident_bytes;
use rutile_base::{faults, supervisor};

const PART: &str = "memory-monitor";
/// Bounds of the interval between samples, which shortens as the limit comes closer.
const SAMPLE_INTERVAL_MS_MIN: usize = 10;
const SAMPLE_INTERVAL_MS_MAX: usize = 500;
/// The fastest growth of resident memory that the interval allows for.
const GROWTH_BYTES_PER_MS_MAX: usize = 2 << 20;
/// Interval between purges without and with pressure.
const PURGE_INTERVAL: Duration = Duration::from_millis(500);
const URGENT_PURGE_INTERVAL: Duration = Duration::from_millis(100);
/// Longest interval between trims of the C heap under pressure.
const TRIM_INTERVAL_MAX: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// A process with a lower limit never uses huge pages. A machine of 2 GiB reports a little less than that.
const HUGE_PAGES_LIMIT_BYTES_MIN: usize = (2 << 30) - (128 << 20);

static IS_MONITORING: AtomicBool = AtomicBool::new(false);

/// The allocator mimalloc. Unlike [`MiMalloc`], it requests an alignment only if `malloc` would not provide
/// it anyway.
#[derive(Default)]
pub struct Mimalloc;

/// The alignment of `malloc` for a block whose size is a multiple of it.
const MALLOC_ALIGNMENT: usize = 16;

// SAFETY: `mi_malloc` aligns a block to `MALLOC_ALIGNMENT` if its size is a multiple of that, and all
// functions of mimalloc accept the block. The other calls are forwarded.
unsafe impl GlobalAlloc for Mimalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= MALLOC_ALIGNMENT && layout.size().is_multiple_of(MALLOC_ALIGNMENT) {
            // SAFETY: the function accepts any size.
            return unsafe { libmimalloc_sys::mi_malloc(layout.size()).cast() };
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Starts the thread of the monitor. Until [`enable_monitor`] is called, it only purges memory that has been
/// free for a while. On its own, the allocator purges only during allocations, so an idle process would
/// retain its peak memory.
pub fn spawn_thread() {
    let work = || supervisor::run(PART, || Monitor::new().run());
    if let Err(error) = std::thread::Builder::new().name("rutile-memory".to_owned()).spawn(work) {
        tracing::warn!(%error, "failed to start the memory monitor");
    }
}

/// Starts to enforce the memory limit, which must be final.
pub fn enable_monitor() {
    if memory::limit_bytes() < HUGE_PAGES_LIMIT_BYTES_MIN {
        disable_huge_pages();
    }
    IS_MONITORING.store(true, Ordering::Release);
}

struct Monitor {
    started: Instant,
    state: PressureState,
    purged_at: Instant,
    next_trim_at: Instant,
    next_warning_at: Instant,
}

impl Monitor {
    fn new() -> Monitor {
        let now = Instant::now();
        let state = PressureState::default();
        Monitor { started: now, state, purged_at: now, next_trim_at: now, next_warning_at: now }
    }

    fn run(mut self) {
        loop {
            faults::panic_point(PART);
            let is_monitoring = IS_MONITORING.load(Ordering::Acquire);
            let interval = if is_monitoring { self.check() } else { PURGE_INTERVAL };
            if self.purged_at.elapsed() >= PURGE_INTERVAL {
                self.purge(false);
            }
            std::thread::sleep(interval);
        }
    }

    /// Updates the state from a new sample, and returns that sample.
    fn sample(&mut self) -> usize {
        let resident = resident_bytes();
        let now_ms = self.started.elapsed().as_millis() as u64;
        self.state = self.state.next(resident, memory::limit_bytes(), now_ms);
        resident
    }

    /// Samples resident memory and acts on it. Returns the time until the next check.
    fn check(&mut self) -> Duration {
        let before = self.state;
        let mut resident = self.sample();
        // Work is throttled before the slow steps, but is cancelled only if they do not help.
        let mut provisional = self.state;
        provisional.pressure = provisional.pressure.min(before.pressure.max(Pressure::Queue));
        provisional.publish();
        if self.state.cache_scale != before.cache_scale {
            memory::trim_caches();
        }
        if self.state.pressure > Pressure::None {
            if before.pressure == Pressure::None {
                disable_huge_pages();
            }
            let is_held_back = provisional.pressure != self.state.pressure;
            if is_held_back || self.purged_at.elapsed() >= URGENT_PURGE_INTERVAL {
                self.purge(true);
            }
            if is_held_back {
                resident = self.sample();
                self.state.publish();
            }
        }
        let pressure = self.state.pressure;
        let limit_bytes = memory::limit_bytes();
        if pressure >= Pressure::Queue && pressure > before.pressure && Instant::now() >= self.next_warning_at
        {
            self.next_warning_at = Instant::now() + WARNING_INTERVAL;
            let charged_bytes = MemoryBudget::process().used_bytes();
            tracing::warn!(
                ?pressure,
                resident_bytes = resident,
                charged_bytes,
                limit_bytes,
                "short of memory"
            );
        }
        let headroom = (limit_bytes / 100 * Pressure::Cancel.percent_min()).saturating_sub(resident);
        let interval_ms = headroom / GROWTH_BYTES_PER_MS_MAX;
        Duration::from_millis(interval_ms.clamp(SAMPLE_INTERVAL_MS_MIN, SAMPLE_INTERVAL_MS_MAX) as u64)
    }

    /// Returns to the operating system the memory that has been free for a while, or all that is free if
    /// `is_urgent`.
    fn purge(&mut self, is_urgent: bool) {
        let start = Instant::now();
        self.purged_at = start;
        // SAFETY: `mi_collect` takes no pointers and may be called from any thread at any time.
        unsafe { libmimalloc_sys::mi_collect(is_urgent) };
        if is_urgent && start >= self.next_trim_at {
            trim_c_heap();
            // Trimming blocks allocations, so it gets about a twentieth of the time at most.
            self.next_trim_at = start + (start.elapsed() * 20).clamp(PURGE_INTERVAL, TRIM_INTERVAL_MAX);
        }
    }
}

/// Releases the free pages of the C library's allocator, which RocksDB uses, and which keeps evicted cache
/// blocks.
fn trim_c_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `malloc_trim` takes no pointers and is thread-safe.
    let _ = unsafe { nix::libc::malloc_trim(0) };
}

/// Stops the use of transparent huge pages, with which the kernel would fill purged ranges and thread stacks
/// again.
fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_their_alignment() {
        for (size, alignment) in (1..2100).flat_map(|size| [8, 16, 128].map(|alignment| (size, alignment))) {
            let layout = Layout::from_size_align(size, alignment).unwrap();
            // SAFETY: the size is not zero, and each block is freed once.
            for block in [(); 3].map(|()| unsafe { Mimalloc.alloc(layout) }) {
                assert_eq!(block.addr() % alignment, 0, "{layout:?}");
                unsafe { Mimalloc.dealloc(block, layout) };
            }
        }
    }

    #[test]
    fn only_an_urgent_purge_trims_the_c_heap() {
        let mut monitor = Monitor::new();
        monitor.purge(false);
        assert_eq!(monitor.next_trim_at, monitor.started);
        monitor.purge(true);
        assert!(monitor.next_trim_at > monitor.started);
    }
}
