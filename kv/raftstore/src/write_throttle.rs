//! Slows writers down when flushes and compactions fall behind, before RocksDB stalls. A stall would block
//! the apply threads, and with them the commits and rollbacks that release locks. Counterpart of TiKV's flow
//! controller.
//!
//! Concurrent writes share the permitted rate equally, so a small write hardly waits for large writes.
//!
//! A follower that catches up writes to the same engine, and its leaders do not know the pressure. Shortly
//! before a write stop, the store drops large appends of committed entries, which Raft resends. It does not
//! do so earlier, because a drop delays its region until the next heartbeat, wastes the appends behind it,
//! and the region may need this store for its quorum.
//!
//! Invariant: the throttle acts only before an entry enters this store's log, and its rate is never zero.
//! Whatever is in the log is applied without delay.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::clock::MonotonicClock;
use super::pacer::Pacer;
use crate::metrics;

/// The permitted rate in bytes per second, at the lowest pressure and from a pressure of 1.
const RATE_MAX: f64 = (128 << 20) as f64;
const RATE_MIN: f64 = (2 << 20) as f64;
/// Shorter delays are skipped, because timers would round them up.
const DELAY_MIN: Duration = Duration::from_micros(250);
/// Maximum delay of one write. It is below the time after which a lock expires or a client gives up.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// Smaller appends are always accepted, so that regions with few writes do not fall behind.
const LARGE_APPEND_BYTES_MIN: usize = 8 << 10;
/// The pressure from which catching up is limited. It is reached at 24 files in level 0, and RocksDB stops
/// writes at 36.
const CRITICAL_PRESSURE: f64 = 1.4;

/// The write rate limit of a store.
pub struct WriteThrottle {
    /// Bytes per second, or 0 for no limit.
    rate: AtomicU64,
    /// Number of writes that are being delayed.
    waiting: AtomicU32,
    /// Whether the pressure is at least [`CRITICAL_PRESSURE`].
    is_critical: AtomicBool,
    /// Paces the appends of committed entries while the pressure is critical.
    catch_up: Pacer,
}

struct Waiting<'a>(&'a AtomicU32);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WriteThrottle {
    /// Creates a throttle without a limit.
    pub(crate) fn new(clock: MonotonicClock) -> Self {
        Self {
            rate: AtomicU64::new(0),
            waiting: AtomicU32::new(0),
            is_critical: AtomicBool::new(false),
            catch_up: Pacer::new(clock, RATE_MIN as u64),
        }
    }

    /// Sets the rate from the engine's [write pressure](rutile_kv_engine::Engine::write_pressure).
    pub fn set_pressure(&self, pressure: f64) {
        let rate =
            if pressure > 0.0 { RATE_MAX * (RATE_MIN / RATE_MAX).powf(pressure.min(1.0)) } else { 0.0 };
        self.rate.store(rate as u64, Ordering::Relaxed);
        self.is_critical.store(pressure >= CRITICAL_PRESSURE, Ordering::Relaxed);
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

    /// Returns whether a follower may append committed entries of this size, and counts them if they are
    /// limited.
    pub fn admit_catch_up(&self, bytes: usize) -> bool {
        if bytes < LARGE_APPEND_BYTES_MIN || !self.is_critical.load(Ordering::Relaxed) {
            return true;
        }
        let is_due = self.catch_up.delay().is_zero();
        if is_due {
            self.catch_up.charge(bytes as u64, Duration::ZERO);
        } else {
            metrics::THROTTLED_WRITES.inc();
        }
        is_due
    }

    fn delay_of(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u64 * 1_000_000_000).checked_div(self.rate.load(Ordering::Relaxed));
        let delay = Duration::from_nanos(nanos.unwrap_or(0)) * self.waiting.load(Ordering::Relaxed).max(1);
        if delay < DELAY_MIN { Duration::ZERO } else { delay.min(DELAY_MAX) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rutile_kv_engine::config::EngineConfig;
    use rutile_kv_engine::{Cf, Engine};

    use super::*;

    #[test]
    fn writers_slow_down_as_level_0_grows_and_recover_after_compaction() {
        let dir = tempfile::tempdir().unwrap();
        // Nothing is compacted automatically.
        let config = EngineConfig { background_jobs: 0, ..EngineConfig::default() };
        let engine = Engine::open(dir.path(), &config).unwrap();
        let throttle = WriteThrottle::new(MonotonicClock::system());
        let add_file = || {
            let mut batch = engine.batch();
            batch.put(Cf::Write, b"key and timestamp", b"value");
            engine.write(batch).unwrap();
            engine.flush().unwrap();
            throttle.set_pressure(engine.write_pressure());
        };
        let mut delays = Vec::new();
        for _ in 0..19 {
            add_file();
            delays.push(throttle.delay_of(1 << 20));
        }
        assert!(delays[7].is_zero() && delays[10..].is_sorted_by(|a, b| a < b), "{delays:?}");
        throttle.waiting.store(2, Ordering::Relaxed);
        assert!(throttle.delay_of(1 << 20) > delays[18] && throttle.delay_of(100).is_zero());
        assert!(!throttle.is_critical.load(Ordering::Relaxed));
        for _ in 19..25 {
            add_file();
        }
        assert!(throttle.is_critical.load(Ordering::Relaxed));
        engine.compact_versions();
        throttle.set_pressure(engine.write_pressure());
        assert!(!throttle.is_active());
    }

    #[test]
    fn catching_up_is_limited_only_at_critical_pressure() {
        let nanos = Arc::new(AtomicU64::new(0));
        let throttle = WriteThrottle::new(MonotonicClock::manual(Arc::clone(&nanos)));
        // Offers 1 MiB every 10 ms for 10 s, and returns the number of MiB that are admitted.
        let admitted = |pressure: f64| {
            throttle.set_pressure(pressure);
            let offer = |_: &u32| {
                nanos.fetch_add(10_000_000, Ordering::Release);
                throttle.admit_catch_up(1 << 20)
            };
            (0..1000).filter(offer).count()
        };
        assert_eq!(admitted(1.0), 1000);
        assert!((19..=22).contains(&admitted(2.0)));
        assert!(throttle.admit_catch_up(100));
    }
}
