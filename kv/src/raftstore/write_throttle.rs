//! Slows writers down when flushes and compactions fall behind, before RocksDB stalls. A stall would block the apply
//! threads, and with them the commits and rollbacks that release locks. Counterpart of TiKV's flow controller.
//!
//! Concurrent writes share the permitted rate equally, so a small write hardly waits for large ones.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::metrics;

/// The permitted rate in bytes per second, at the lowest and at the highest pressure.
const RATE_MAX: f64 = (128 << 20) as f64;
const RATE_MIN: f64 = (2 << 20) as f64;
/// Shorter delays are skipped, because timers would round them up.
const DELAY_MIN: Duration = Duration::from_micros(250);
/// Maximum delay of one write. It is below the time after which a lock expires or a client gives up.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The write rate limit of a store.
#[derive(Default)]
pub(crate) struct WriteThrottle {
    /// Bytes per second, or 0 for no limit.
    rate: AtomicU64,
    /// Number of writes that are being delayed.
    waiting: AtomicU32,
}

struct Waiting<'a>(&'a AtomicU32);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WriteThrottle {
    /// Sets the rate from the engine's [write pressure](crate::engine::Engine::write_pressure).
    pub(crate) fn set_pressure(&self, pressure: f64) {
        let rate = if pressure > 0.0 { RATE_MAX * (RATE_MIN / RATE_MAX).powf(pressure) } else { 0.0 };
        self.rate.store(rate as u64, Ordering::Relaxed);
    }

    /// Returns whether the rate is limited.
    pub(crate) fn is_active(&self) -> bool {
        self.rate.load(Ordering::Relaxed) != 0
    }

    /// Waits for as long as a write of this size takes at its share of the rate.
    pub(crate) async fn delay(&self, bytes: usize) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        let delay = self.delay_of(bytes);
        if !delay.is_zero() {
            metrics::THROTTLED_WRITES.inc();
            tokio::time::sleep(delay).await;
        }
    }

    fn delay_of(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u64 * 1_000_000_000).checked_div(self.rate.load(Ordering::Relaxed));
        let delay = Duration::from_nanos(nanos.unwrap_or(0)) * self.waiting.load(Ordering::Relaxed).max(1);
        if delay < DELAY_MIN { Duration::ZERO } else { delay.min(DELAY_MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;
    use crate::engine::{Cf, Engine};

    #[test]
    fn writers_slow_down_as_level_0_grows_and_recover_after_compaction() {
        let dir = tempfile::tempdir().unwrap();
        // Nothing is compacted automatically.
        let config = EngineConfig { background_jobs: 0, ..EngineConfig::default() };
        let (engine, throttle) = (Engine::open(dir.path(), &config).unwrap(), WriteThrottle::default());
        let mut delays = Vec::new();
        for _ in 0..19 {
            let mut batch = engine.batch();
            batch.put(Cf::Write, b"key and timestamp", b"value");
            engine.write(batch).unwrap();
            engine.flush().unwrap();
            throttle.set_pressure(engine.write_pressure());
            delays.push(throttle.delay_of(1 << 20));
        }
        assert!(delays[7].is_zero() && delays[10..].is_sorted_by(|a, b| a < b), "{delays:?}");
        throttle.waiting.store(2, Ordering::Relaxed);
        assert!(throttle.delay_of(1 << 20) > delays[18] && throttle.delay_of(100).is_zero());
        engine.compact_versions();
        throttle.set_pressure(engine.write_pressure());
        assert!(!throttle.is_active());
    }
}
