//! Periodically returns freed memory to the operating system.
#![allow(unsafe_code)]

use std::time::Duration;

/// Interval between purges.
const PURGE_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a thread that purges memory that has been free for a while. On its own, the allocator purges only
/// during allocations, so an idle server would retain the peak memory of a large statement.
pub fn spawn_purge_thread() {
    let work = || loop {
        std::thread::sleep(PURGE_INTERVAL);
        // SAFETY: `mi_collect` takes no pointers and may be called from any thread at any time.
        unsafe { libmimalloc_sys::mi_collect(false) }
    };
    if let Err(error) = std::thread::Builder::new().name("rutile-memory".to_owned()).spawn(work) {
        tracing::warn!(%error, "failed to start the memory purge thread");
    }
}
