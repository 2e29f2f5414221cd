//! Keeps the runtime polling its sockets while one of its workers is busy.
//!
//! Only one idle worker waits for I/O; the others sleep until a task is scheduled. If that worker starts a
//! long computation, no worker notices new requests until it ends. Scheduling an empty task wakes a sleeping
//! worker, which then takes over the waiting.

use std::time::Duration;

use tokio::runtime::Handle;

/// Interval between wake-ups, which bounds the delay of other connections.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a thread that periodically wakes a worker of `runtime`.
pub fn spawn_waker_thread(runtime: Handle) {
    let work = move || loop {
        std::thread::sleep(WAKE_INTERVAL);
        runtime.spawn(async {});
    };
    if let Err(error) = std::thread::Builder::new().name("rutile-waker".to_owned()).spawn(work) {
        tracing::warn!(%error, "failed to start the waker thread");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn timers_fire_while_a_worker_is_blocked() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap();
        spawn_waker_thread(runtime.handle().clone());
        let (fired, has_fired) = sync_channel(1);
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(300)).await;
            fired.send(()).ok();
        });
        // The timer wakes this task on the worker that waits for I/O and timers.
        let blocker = runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            has_fired.recv_timeout(Duration::from_secs(30)).is_ok()
        });
        assert!(runtime.block_on(blocker).unwrap());
    }
}
