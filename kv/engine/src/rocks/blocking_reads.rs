//! Keeps disk reads from stalling an async worker thread.
//!
//! RocksDB reads are synchronous. Nearly all are served from memory, which is much cheaper than passing them
//! to another thread. Within [`detect`] or [`detect_plain`], a read therefore tries the memtables and the
//! block cache first. Only if that fails does the thread hand its other work over, and then read from the
//! disk.
//!
//! That would cost a quarter of the throughput if the operating system's page cache serves all of these
//! misses. So it is done only for a time after each request that has read from a storage device, in
//! proportion to that request's duration. Frequent or slow device reads keep it on. An occasional one blocks
//! its worker, which costs less.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::in_unit_tests;

/// Work that takes longer than this may have waited for a slow device.
const FAST_WORK_MAX: Duration = Duration::from_micros(500);
/// Work that has read from a device extends the time of hand-overs by this multiple of its duration. Reads
/// that are not handed over therefore take at most about a twentieth of a worker's time, which is well below
/// the cost of hand-overs.
const ACTIVE_TIME_FACTOR: u32 = 20;

/// Maximum time for which device reads are expected after the last one.
fn active_time_max() -> Duration {
    Duration::from_secs(if in_unit_tests!() { 60 } else { 5 })
}

/// Maximum number of threads that have given up their worker. They count against tokio's 512 blocking
/// threads, which scans need too.
const HAND_OVERS_MAX: usize = 128;

/// The device reads of all requests in this process.
static DEVICE: DeviceActivity = DeviceActivity::new();
/// The number of threads that are blocking within [`detect`] or [`detect_plain`].
static BLOCKING_THREADS: AtomicUsize = AtomicUsize::new(0);

/// Tracks whether reads from a storage device are expected.
struct DeviceActivity {
    is_active: AtomicBool,
    active_until: Mutex<Option<Instant>>,
}

impl DeviceActivity {
    const fn new() -> DeviceActivity {
        DeviceActivity { is_active: AtomicBool::new(false), active_until: Mutex::new(None) }
    }

    /// Records work that ended at `now`. `waited` is its duration if it has read from a device, and zero
    /// otherwise.
    fn record(&self, now: Instant, waited: Duration) {
        let mut active_until = self.active_until.lock();
        let remaining = active_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        let remaining = (remaining + waited * ACTIVE_TIME_FACTOR).min(active_time_max());
        // Threads can report out of order.
        *active_until = (*active_until).max((!remaining.is_zero()).then_some(now + remaining));
        self.is_active.store(!remaining.is_zero(), Ordering::Relaxed);
    }
}

/// Returns whether this thread has read from a storage device since its last call (`ru_inblock` of
/// `getrusage(2)`).
#[allow(unsafe_code)]
fn has_read_device() -> bool {
    #[cfg(not(target_os = "linux"))]
    use libc::RUSAGE_SELF as SCOPE;
    #[cfg(target_os = "linux")]
    use libc::RUSAGE_THREAD as SCOPE;

    thread_local! {
        static BLOCKS_READ: Cell<libc::c_long> = const { Cell::new(0) };
    }
    // SAFETY: `rusage` consists of integers, and the call writes only to it.
    let blocks = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(SCOPE, &raw mut usage);
        usage.ru_inblock
    };
    BLOCKS_READ.replace(blocks) != blocks
}

/// Declares that reads from a storage device are likely, as they are when an engine has just been opened.
pub(super) fn expect_device_reads() {
    DEVICE.record(Instant::now(), active_time_max());
}

/// A function that is called before a thread blocks, to move the caller's other work to a new task.
pub type BlockHook = Arc<dyn Fn() + Send + Sync>;

/// The kind of caller whose reads are being detected.
enum Scope {
    /// The task has no other work.
    Plain,
    /// The task also serves other requests, which the hook moves to a new task.
    Stream(BlockHook),
}

thread_local! {
    static CURRENT_SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Restores the thread's previous scope when dropped.
struct ScopeGuard(Option<Scope>);

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        CURRENT_SCOPE.set(self.0.take());
    }
}

/// Uncounts a thread from `BLOCKING_THREADS` when dropped.
struct BlockingGuard;

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        BLOCKING_THREADS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs `work`. Its snapshot reads that need the disk go through [`block`], which calls `hook`.
pub fn detect<T>(hook: &BlockHook, work: impl FnOnce() -> T) -> T {
    within(Scope::Stream(Arc::clone(hook)), work)
}

/// Like [`detect`], for a task that has no other work to move.
pub fn detect_plain<T>(work: impl FnOnce() -> T) -> T {
    within(Scope::Plain, work)
}

/// Polls `work` within [`detect_plain`].
pub fn detect_polls<F: Future + Unpin>(mut work: F) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| detect_plain(|| Pin::new(&mut work).poll(cx)))
}

fn within<T>(scope: Scope, work: impl FnOnce() -> T) -> T {
    let _guard = ScopeGuard(CURRENT_SCOPE.replace(Some(scope)));
    let start = Instant::now();
    let result = work();
    let end = Instant::now();
    if end - start > FAST_WORK_MAX {
        DEVICE.record(end, if has_read_device() { end - start } else { Duration::ZERO });
    }
    result
}

/// Returns whether device reads are expected, and this thread is within [`detect`] but not within [`block`].
pub(super) fn is_detecting() -> bool {
    CURRENT_SCOPE.with_borrow(Option::is_some) && DEVICE.is_active.load(Ordering::Relaxed)
}

/// Runs `work`, which may take long. Within [`detect`], first calls the hook and lets another thread take
/// over the other tasks of this worker, unless too many threads are blocking already.
pub fn block<T>(work: impl FnOnce() -> T) -> T {
    let guard = ScopeGuard(CURRENT_SCOPE.take());
    match &guard.0 {
        None => return work(),
        Some(Scope::Plain) => {}
        Some(Scope::Stream(hook)) => hook(),
    }
    let others = BLOCKING_THREADS.fetch_add(1, Ordering::Relaxed);
    let _counted = BlockingGuard;
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) if others < HAND_OVERS_MAX => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::config::EngineConfig;
    use crate::{Cf, Engine, EngineSnapshot, IterOptions};

    const KEYS: u32 = 4000;

    /// Returns an engine whose data is in three overlapping SST files, none of it cached.
    fn cold_engine(dir: &std::path::Path) -> Engine {
        // A compaction would replace the cached blocks.
        let engine =
            Engine::open(dir, &EngineConfig { background_jobs: 0, ..EngineConfig::default() }).unwrap();
        for step in [1, 3, 7] {
            let mut batch = engine.batch();
            for key in (0..KEYS).step_by(step) {
                match step {
                    7 => batch.delete(Cf::Default, &key.to_be_bytes()),
                    _ => batch.put(Cf::Default, &key.to_be_bytes(), &[step as u8; 200]),
                }
            }
            engine.write(batch).unwrap();
            engine.flush().unwrap();
        }
        engine
    }

    fn scan(snapshot: &Arc<EngineSnapshot>, is_reverse: bool) -> Vec<Vec<u8>> {
        let mut iter = snapshot.iter(Cf::Default, IterOptions::default());
        let mut pairs = Vec::new();
        let mut valid = if is_reverse { iter.seek_to_last() } else { iter.seek_to_first() };
        while valid.unwrap() {
            pairs.push([iter.key(), iter.value()].concat());
            valid = if is_reverse { iter.prev() } else { iter.next() };
        }
        pairs
    }

    fn get_all(snapshot: &EngineSnapshot) -> Vec<Vec<u8>> {
        let get = |key: [u8; 4]| Some([&key[..], &snapshot.get(Cf::Default, &key).unwrap()?].concat());
        (0..KEYS).map(u32::to_be_bytes).filter_map(get).collect()
    }

    #[test]
    fn device_reads_are_expected_in_proportion_to_the_time_spent_on_them() {
        let device = DeviceActivity::new();
        let start = Instant::now();
        for (now_ms, waited_ms, is_active) in [
            (0, 0, false),
            // One short read has a short effect.
            (100, 1, true),
            (119, 0, true),
            (121, 0, false),
            // Reads add up, also if they are reported out of order.
            (1000, 10, true),
            (990, 10, true),
            (1399, 0, true),
            (1401, 0, false),
            // The effect of a long stall is limited.
            (20_000, 10_000, true),
            (79_000, 0, true),
            (81_000, 0, false),
        ] {
            device.record(start + Duration::from_millis(now_ms), Duration::from_millis(waited_ms));
            assert_eq!(device.is_active.load(Ordering::Relaxed), is_active, "after {now_ms} ms");
        }
    }

    #[test]
    fn disk_read_does_not_block_the_other_tasks_of_its_worker() {
        let dir = tempfile::tempdir().unwrap();
        let engine = cold_engine(dir.path());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let snapshot = engine.snapshot();
        let stall = engine.stall_disk_reads();
        let (first, events) = sync_channel(2);
        let second = first.clone();
        let read = runtime.spawn(async move {
            first.send(()).unwrap();
            detect_polls(Box::pin(async move { snapshot.get(Cf::Default, &1_u32.to_be_bytes()) }))
                .await
                .unwrap()
        });
        events.recv().unwrap();
        runtime.spawn(async move { second.send(()) });
        let has_run = events.recv_timeout(Duration::from_secs(60)).is_ok();
        drop(stall);
        assert!(has_run && runtime.block_on(read).unwrap().is_some());
    }

    #[test]
    fn only_uncached_reads_block_and_results_are_unchanged() {
        type Read = fn(&Arc<EngineSnapshot>) -> Vec<Vec<u8>>;
        let reads: [Read; 3] = [|s| scan(s, false), |s| scan(s, true), |s| get_all(s)];
        let blocked = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&blocked);
        let hook: BlockHook = Arc::new(move || _ = counter.fetch_add(1, Ordering::Relaxed));
        for (read, caches_ends) in reads.into_iter().flat_map(|read| [(read, false), (read, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let snapshot = Arc::new(cold_engine(dir.path()).snapshot());
            if caches_ends {
                // A scan then leaves the cache in a step instead of a seek.
                let mut iter = snapshot.iter(Cf::Default, IterOptions::default());
                assert!(iter.seek_to_first().unwrap() && iter.seek_to_last().unwrap());
            }
            let cold = detect(&hook, || read(&snapshot));
            assert!(blocked.swap(0, Ordering::Relaxed) > 0);
            assert_eq!(cold.len(), (0..KEYS).filter(|key| key % 7 != 0).count());
            assert!(cold == read(&snapshot) && cold == detect(&hook, || read(&snapshot)));
            assert_eq!(blocked.load(Ordering::Relaxed), 0);
        }
    }
}
