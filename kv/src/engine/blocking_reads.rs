//! Keeps disk reads from stalling an async worker thread.
//!
//! RocksDB reads are synchronous. Nearly all are served from memory, which is much cheaper than passing them to another
//! thread. Within [`detect`], a read therefore tries the memtables and the block cache first. Only if that fails does
//! the thread hand its other work over, and then read from the disk.
//!
//! That would cost a quarter of the throughput if the operating system's page cache serves all of these misses. So it is
//! done only while the process has recently read from a storage device. The first such read after a pause blocks.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Work that takes longer than this may have waited for a slow device.
const FAST_WORK_MAX: Duration = Duration::from_micros(500);
/// Minimum interval between checks for device reads, once they have been seen.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time without device reads after which none are expected.
const IDLE_DEVICE_TIME: Duration = Duration::from_secs(60);

/// The device reads of this process.
static DEVICE: DeviceActivity = DeviceActivity::new();

/// Tracks whether reads from a storage device are expected.
struct DeviceActivity {
    is_active: AtomicBool,
    /// The number of blocks read, and when it last changed.
    last_change: Mutex<Option<(u64, Instant)>>,
}

impl DeviceActivity {
    const fn new() -> DeviceActivity {
        DeviceActivity { is_active: AtomicBool::new(false), last_change: Mutex::new(None) }
    }

    fn activate(&self, now: Instant, blocks: u64) {
        let mut last_change = self.last_change.lock();
        // Threads can report out of order.
        *last_change = Some((blocks, last_change.map_or(now, |(_, changed)| changed.max(now))));
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Updates the state after slow work. `blocks_read` returns the number of blocks read so far.
    fn check(&self, now: Instant, blocks_read: impl FnOnce() -> u64) {
        let Some((last_blocks, changed)) = *self.last_change.lock() else { return };
        let idle_time = now.saturating_duration_since(changed);
        if idle_time < CHECK_INTERVAL {
            return;
        }
        let blocks = blocks_read();
        if blocks != last_blocks {
            self.activate(now, blocks);
        } else if idle_time > IDLE_DEVICE_TIME {
            self.is_active.store(false, Ordering::Relaxed);
        }
    }
}

/// Returns the number of blocks that this process has read from storage devices (`ru_inblock` of `getrusage(2)`).
#[allow(unsafe_code)]
fn blocks_read() -> u64 {
    // SAFETY: `rusage` consists of integers, and the call writes only to it.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage.ru_inblock as u64
    }
}

/// Declares that reads from a storage device are likely, as they are when an engine has just been opened.
pub(super) fn expect_device_reads() {
    DEVICE.activate(Instant::now(), blocks_read());
}

/// A function that is called before a thread blocks, to move the caller's other work to a new task.
pub type BlockHook = Arc<dyn Fn() + Send + Sync>;

thread_local! {
    static HOOK: RefCell<Option<BlockHook>> = const { RefCell::new(None) };
}

/// Restores the thread's previous hook when dropped.
struct HookGuard(Option<BlockHook>);

impl Drop for HookGuard {
    fn drop(&mut self) {
        HOOK.set(self.0.take());
    }
}

/// Runs `work`. Its snapshot reads that need the disk go through [`block`], which calls `hook`.
pub fn detect<T>(hook: &BlockHook, work: impl FnOnce() -> T) -> T {
    let _guard = HookGuard(HOOK.replace(Some(Arc::clone(hook))));
    let (start, result, end) = (Instant::now(), work(), Instant::now());
    if end - start > FAST_WORK_MAX {
        DEVICE.check(end, blocks_read);
    }
    result
}

/// Returns whether device reads are expected, and this thread is within [`detect`] but not within [`block`].
pub(super) fn is_detecting() -> bool {
    HOOK.with_borrow(Option::is_some) && DEVICE.is_active.load(Ordering::Relaxed)
}

/// Runs `work`, which may take long. Within [`detect`], first calls the hook and lets another thread take over the
/// other tasks of this worker.
pub fn block<T>(work: impl FnOnce() -> T) -> T {
    let guard = HookGuard(HOOK.take());
    let Some(hook) = &guard.0 else { return work() };
    hook();
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::config::EngineConfig;
    use crate::engine::{Cf, Engine, EngineSnapshot, IterOptions};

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
        let (mut iter, mut pairs) = (snapshot.iter(Cf::Default, IterOptions::default()), Vec::new());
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
    fn device_reads_are_expected_until_a_minute_after_the_last() {
        let (device, start) = (DeviceActivity::new(), Instant::now());
        device.activate(start, 5);
        for (seconds, blocks, is_active) in [(50, 6, true), (100, 6, true), (111, 6, false), (112, 7, true)] {
            device.check(start + Duration::from_secs(seconds), || blocks);
            assert_eq!(device.is_active.load(Ordering::Relaxed), is_active, "after {seconds} s");
        }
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
