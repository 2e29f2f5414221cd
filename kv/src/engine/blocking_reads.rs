//! Keeps disk reads from stalling an async worker thread.
//!
//! RocksDB reads are synchronous. Nearly all are served from memory, which is much cheaper than passing them to another
//! thread. Within [`detect`], a read therefore tries the memtables and the block cache first. Only if that fails does
//! the thread hand its other work over, and then read from the disk.

use std::cell::RefCell;
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};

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
    work()
}

/// Returns whether this thread is within [`detect`], and not within [`block`].
pub(super) fn is_detecting() -> bool {
    HOOK.with_borrow(Option::is_some)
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
    use std::sync::atomic::{AtomicUsize, Ordering};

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
