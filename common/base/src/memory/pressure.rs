//! Memory pressure, which follows from resident memory, and the caches that shrink under it.

use std::sync::Weak;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Caches are scaled in 64ths of their full size.
const SCALE_FULL: usize = 64;
const SCALE_MIN: usize = 8;
/// A level ends this many points below the percentage at which it begins.
const HYSTERESIS_PERCENT: usize = 2;
/// Caches grow again while resident memory is below this percentage of the limit.
const GROW_PERCENT_MAX: usize = 64;
/// The time for which the effect of one step is awaited before the next.
const SHRINK_STEP_MS: u64 = 200;
const GROW_STEP_MS: u64 = 1000;

static PRESSURE: AtomicU8 = AtomicU8::new(0);
static CACHE_SCALE: AtomicUsize = AtomicUsize::new(SCALE_FULL);
static CACHES: Mutex<Vec<Weak<dyn Cache>>> = Mutex::new(Vec::new());

/// The level of memory pressure. Each level includes the measures of the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Pressure {
    #[default]
    None,
    /// Caches shrink.
    Shrink,
    /// Everything that can spill does.
    Spill,
    /// New work waits.
    Queue,
    /// The largest statement is cancelled.
    Cancel,
}

impl Pressure {
    /// The levels, indexed by their discriminants.
    const ALL: [Pressure; 5] =
        [Pressure::None, Pressure::Shrink, Pressure::Spill, Pressure::Queue, Pressure::Cancel];

    /// Returns the resident memory at which this level begins, as a percentage of the limit.
    #[must_use]
    pub fn percent_min(self) -> usize {
        match self {
            Pressure::None => 0,
            Pressure::Shrink => 70,
            Pressure::Spill => 76,
            Pressure::Queue => 80,
            Pressure::Cancel => 85,
        }
    }
}

/// Returns the current memory pressure. It costs one relaxed load.
#[must_use]
pub fn pressure() -> Pressure {
    Pressure::ALL[usize::from(PRESSURE.load(Ordering::Relaxed))]
}

/// Returns the current capacity of a cache whose size is `full_bytes` when memory is plentiful.
#[must_use]
pub fn cache_bytes(full_bytes: usize) -> usize {
    match CACHE_SCALE.load(Ordering::Relaxed) {
        SCALE_FULL => full_bytes,
        scale => full_bytes / SCALE_FULL * scale,
    }
}

/// A cache whose capacity follows [`cache_bytes`].
pub trait Cache: Send + Sync {
    /// Adopts the current capacity, and evicts what exceeds it. The monitor thread calls it after each
    /// change, in either direction.
    fn trim(&self);
}

/// Has `cache` trimmed whenever the capacity of caches changes, for as long as it exists.
pub fn register_cache(cache: Weak<dyn Cache>) {
    let mut caches = CACHES.lock();
    caches.retain(|cache| cache.strong_count() > 0);
    caches.push(cache);
}

/// Trims all registered caches.
pub fn trim_caches() {
    let caches = CACHES.lock().clone();
    for cache in caches.iter().filter_map(Weak::upgrade) {
        cache.trim();
    }
}

/// The monitor's state, derived from the samples of resident memory so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PressureState {
    pub pressure: Pressure,
    /// The capacity of caches, in 64ths of their full size.
    pub cache_scale: usize,
    /// When `cache_scale` last changed.
    changed_ms: u64,
}

impl Default for PressureState {
    fn default() -> PressureState {
        PressureState { pressure: Pressure::None, cache_scale: SCALE_FULL, changed_ms: 0 }
    }
}

impl PressureState {
    /// Returns the state after a sample of `resident_bytes`, taken at the monotonic time `now_ms`.
    #[must_use]
    pub fn next(self, resident_bytes: usize, limit_bytes: usize, now_ms: u64) -> PressureState {
        let percent = resident_bytes / (limit_bytes / 100).max(1);
        let is_reached = |level: &Pressure| {
            let is_sticky = *level <= self.pressure && *level != Pressure::Cancel;
            percent + if is_sticky { HYSTERESIS_PERCENT } else { 0 } >= level.percent_min()
        };
        let pressure = Pressure::ALL.into_iter().rfind(is_reached).unwrap_or_default();
        let elapsed_ms = now_ms.saturating_sub(self.changed_ms);
        let cache_scale = if pressure >= Pressure::Spill {
            SCALE_MIN
        } else if pressure == Pressure::Shrink && elapsed_ms >= SHRINK_STEP_MS {
            (self.cache_scale * 3 / 4).max(SCALE_MIN)
        } else if percent < GROW_PERCENT_MAX && elapsed_ms >= GROW_STEP_MS {
            (self.cache_scale + 4).min(SCALE_FULL)
        } else {
            self.cache_scale
        };
        let changed_ms = if cache_scale == self.cache_scale { self.changed_ms } else { now_ms };
        PressureState { pressure, cache_scale, changed_ms }
    }

    /// Makes this state the one that [`pressure()`] and [`cache_bytes`] report.
    pub fn publish(self) {
        PRESSURE.store(self.pressure as u8, Ordering::Relaxed);
        CACHE_SCALE.store(self.cache_scale, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_and_cache_sizes_follow_resident_memory() {
        // The time, the resident percentage, and the expected pressure and scale.
        let samples = [
            (1000, 69, Pressure::None, 64),
            (1010, 70, Pressure::Shrink, 48),
            (1100, 68, Pressure::Shrink, 48),
            (1210, 75, Pressure::Shrink, 36),
            (1220, 67, Pressure::None, 36),
            (9000, 69, Pressure::None, 36),
            (9010, 76, Pressure::Spill, 8),
            (9020, 79, Pressure::Spill, 8),
            (9030, 85, Pressure::Cancel, 8),
            (9040, 84, Pressure::Queue, 8),
            (9050, 78, Pressure::Queue, 8),
            (9060, 77, Pressure::Spill, 8),
            (9500, 73, Pressure::Shrink, 8),
            (9600, 10, Pressure::None, 8),
            (10_010, 10, Pressure::None, 12),
            (10_500, 10, Pressure::None, 12),
            (11_010, 63, Pressure::None, 16),
        ];
        let mut state = PressureState::default();
        for (now_ms, percent, pressure, scale) in samples {
            state = state.next(percent << 20, 100 << 20, now_ms);
            assert_eq!((state.pressure, state.cache_scale), (pressure, scale), "at {now_ms} ms");
        }
        let idle = (20..40).fold(state, |state, second| state.next(0, 100 << 20, second * 1000));
        assert_eq!(idle.cache_scale, SCALE_FULL);
    }
}
