//! A simulated process: a tokio runtime that makes progress only when the simulation runs it.

use std::cell::Cell;
use std::sync::Once;

use tokio::runtime::{Builder, EnterGuard, Runtime};

thread_local! {
    /// Whether this thread has panicked. tokio catches the panics of tasks, which would hide them.
    static PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// The tasks of one store or client. Dropping it kills them, as a crash does; not running it pauses them.
pub(super) struct Process(Runtime);

impl Process {
    pub(super) fn new() -> Self {
        static INSTALL_HOOK: Once = Once::new();
        INSTALL_HOOK.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |info| {
                PANICKED.set(true);
                previous(info);
            }));
        });
        Process(Builder::new_current_thread().enable_time().build().expect("a runtime"))
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }

    /// Makes `tokio::spawn` add tasks to this process until the guard is dropped.
    pub(super) fn enter(&self) -> EnterGuard<'_> {
        self.0.enter()
    }

    /// Runs the tasks that are ready and those whose timers have expired.
    ///
    /// # Panics
    ///
    /// Panics if a task does.
    pub(super) fn run(&self) {
        PANICKED.set(false);
        self.0.block_on(async {
            // The runtime fires its timers at the end of the first turn.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        });
        assert!(!PANICKED.get(), "a task of a simulated process panicked");
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::clock::VirtualClock;

    #[test]
    fn timers_and_instants_follow_the_virtual_clock() {
        let mut clock = VirtualClock::start();
        let process = Process::new();
        let start = Instant::now();
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        process.spawn(async move {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            sender.send(start.elapsed()).unwrap();
        });
        process.run();
        clock.advance(Duration::from_secs(3599));
        process.run();
        assert!(receiver.try_recv().is_err());
        clock.advance(Duration::from_secs(2));
        process.run();
        assert_eq!(receiver.try_recv(), Ok(Duration::from_secs(3601)));
    }

    #[test]
    #[should_panic(expected = "a task of a simulated process panicked")]
    fn panic_of_a_task_fails_the_simulation() {
        let process = Process::new();
        process.spawn(async { panic!("a bug") });
        process.run();
    }
}
