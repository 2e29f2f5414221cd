//! Supervision of the threads and tasks without which a server cannot work.
//!
//! When one of these *parts* panics or gives up, the process exits at once with status 1, and its service
//! manager starts it again. There is no orderly shutdown: it would wait for the dead part, and the rest of
//! the cluster handles a crash well. A part returns only when its work is done or it is stopped. Otherwise it
//! calls [`fail`].
//!
//! Work that moves with a leadership catches the panics of each round itself, so that one bad input does not
//! end one leader after another.
//!
//! A part that finds damage which the next start repairs calls [`restart`], which needs no service manager.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinHandle;

use crate::redact::UserData;
use crate::{exit, faults};

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
/// Whether a stop signal has arrived.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Makes failures end the process, and arms the [fail points](faults) if they are configured. Tests that run
/// servers in their own process do not call it.
pub fn install() {
    faults::arm();
    #[cfg(target_os = "linux")]
    exit::parent_death_signal::save();
    IS_INSTALLED.store(true, Ordering::SeqCst);
}

/// Stops treating failures as fatal, because tasks may panic while their runtime shuts down.
pub fn uninstall() {
    IS_INSTALLED.store(false, Ordering::SeqCst);
}

/// Prints the reason and exits with status 1. Returns only if the supervisor is not installed.
pub fn fail(reason: &str) {
    if IS_INSTALLED.load(Ordering::SeqCst) {
        exit::with_error(reason);
    }
}

/// Prints the reason, and replaces the process by a new run of the same command, with the same process id. As
/// in a crash, nothing is shut down. After a stop signal, it exits like [`fail`] instead. Returns only if the
/// supervisor is not installed.
pub fn restart(reason: &str) {
    if IS_INSTALLED.load(Ordering::SeqCst) && !IS_STOPPING.load(Ordering::SeqCst) {
        exit::restart(reason);
    }
    fail(reason);
}

/// Keeps [`restart`] from undoing a stop signal.
pub(crate) fn note_stop_signal() {
    IS_STOPPING.store(true, Ordering::SeqCst);
}

/// Runs the body of an essential thread. Its loop should call [`faults::panic_point`] with the same name.
pub fn run<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    faults::announce(name);
    guard(name, || {
        faults::panic_point(name);
        work()
    })
}

/// Wraps an essential task, for callers that spawn it themselves. Dropping or aborting it is not a failure.
pub fn task<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    let mut work = Box::pin(work);
    let mut injection = faults::is_armed().then(|| Box::pin(faults::panic_when_injected(name)));
    std::future::poll_fn(move |context| {
        guard(name, || {
            if let Some(injection) = &mut injection {
                // It never completes.
                let _ = injection.as_mut().poll(context);
            }
            work.as_mut().poll(context)
        })
    })
}

/// Spawns an essential task on the current runtime.
pub fn spawn<F>(name: &'static str, work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(task(name, work))
}

fn guard<T>(name: &str, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| panicked(name, panic))
}

#[cold]
fn panicked(name: &str, panic: Box<dyn Any + Send>) -> ! {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
    let text = text.replace('\n', " ");
    fail(&format!("{name} panicked: {}; start the process again, and report this as a bug", UserData(text)));
    resume_unwind(panic)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(is_broken: bool) -> u32 {
        assert!(!is_broken, "a bug");
        7
    }

    #[tokio::test]
    async fn results_and_panics_pass_through_unless_installed() {
        assert_eq!(run("thread", || answer(false)), 7);
        assert!(catch_unwind(|| run("thread", || answer(true))).is_err());
        assert_eq!(spawn("task", async { answer(false) }).await.unwrap(), 7);
        assert!(spawn("task", async { answer(true) }).await.unwrap_err().is_panic());
    }
}
