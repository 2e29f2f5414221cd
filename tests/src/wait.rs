//! Waiting for a condition by polling it.
//!
//! The timeout only ends a test that has already failed, so it is long enough for an overloaded machine.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// Time limit for a condition to become true.
pub const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Poll interval of the fault tests, whose conditions query the whole cluster.
const SLOW_POLL: Duration = Duration::from_millis(50);
/// The longest pause between two checks of a condition.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Returns the pause after a check that began at `check_start`. Many checks start a process, such as
/// `rutile doctor`. A pause of four times their duration keeps a waiting test from occupying a CPU.
fn pause_after(check_start: Instant, pause_min: Duration) -> Duration {
    (4 * check_start.elapsed()).clamp(pause_min, PAUSE_MAX)
}

/// Blocks until `condition` returns true. Errors are retried, because PD or a region may be unavailable for a
/// moment.
///
/// # Errors
///
/// Fails after [`TIMEOUT`], with `description` and the last error of `condition`.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    loop {
        let check_start = Instant::now();
        match condition() {
            Ok(true) => return Ok(()),
            Ok(false) => ensure!(start.elapsed() < TIMEOUT, "timed out waiting until {description}"),
            Err(error) if start.elapsed() >= TIMEOUT => return Err(error.context(description.to_owned())),
            Err(_) => {}
        }
        std::thread::sleep(pause_after(check_start, POLL_INTERVAL));
    }
}

/// Waits until `condition` returns true. Unlike [`wait_until`], it does not retry errors.
///
/// # Errors
///
/// Returns the first error of `condition`, or a timeout error after [`TIMEOUT`].
pub async fn until_async(description: &str, mut condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !condition().await? {
        ensure!(start.elapsed() < TIMEOUT, "timed out waiting until {description}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether `condition` became true within `limit`. A check that hangs is cancelled at the limit.
pub async fn holds_within<F: Future<Output = bool>>(
    limit: Duration,
    mut condition: impl FnMut() -> F,
) -> bool {
    let waited = async {
        let mut check_start = Instant::now();
        while !condition().await {
            tokio::time::sleep(pause_after(check_start, SLOW_POLL)).await;
            check_start = Instant::now();
        }
    };
    tokio::time::timeout(limit, waited).await.is_ok()
}

/// Asserts that `condition` becomes true within [`TIMEOUT`], for tests that panic instead of returning
/// errors.
pub async fn eventually<F: Future<Output = bool>>(description: &str, condition: impl FnMut() -> F) {
    assert!(holds_within(TIMEOUT, condition).await, "timed out waiting until {description}");
}
