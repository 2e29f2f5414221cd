//! Groups, among which long work and admissions are shared by weight.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

/// The weight of the built-in groups.
pub const DEFAULT_WEIGHT: u32 = 100;
const WEIGHT_MAX: u32 = 10_000;

static GROUPS: Mutex<BTreeMap<String, Weak<Group>>> = Mutex::new(BTreeMap::new());
static DEFAULT: LazyLock<Arc<Group>> = LazyLock::new(|| group("", DEFAULT_WEIGHT));
static BACKGROUND: LazyLock<Arc<Group>> = LazyLock::new(|| group("SYS_default", DEFAULT_WEIGHT));

/// A party with a share of the CPU. A process has one object per name, for as long as anything refers to it.
#[derive(Debug)]
pub struct Group {
    name: String,
    weight: AtomicU32,
    cpu_ns: AtomicU64,
    wait_ns: AtomicU64,
}

impl Group {
    /// Returns the name, which is empty for the default group.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the weight, from 1 to 10,000.
    #[must_use]
    pub fn weight(&self) -> u32 {
        self.weight.load(Ordering::Relaxed)
    }

    /// Returns the CPU time of the group's tasks in this process, including what stores have reported for
    /// them.
    #[must_use]
    pub fn cpu(&self) -> Duration {
        Duration::from_nanos(self.cpu_ns.load(Ordering::Relaxed))
    }

    /// Returns the total wait for the turns that this process has granted to the group.
    #[must_use]
    pub fn waited(&self) -> Duration {
        Duration::from_nanos(self.wait_ns.load(Ordering::Relaxed))
    }

    pub(super) fn add_cpu(&self, cpu: Duration) {
        self.cpu_ns.fetch_add(cpu.as_nanos() as u64, Ordering::Relaxed);
    }

    pub(super) fn add_wait(&self, wait: Duration) {
        self.wait_ns.fetch_add(wait.as_nanos() as u64, Ordering::Relaxed);
    }
}

/// Returns the group of this name, and sets its weight, which is clamped to the valid range.
pub fn group(name: &str, weight: u32) -> Arc<Group> {
    let mut groups = GROUPS.lock();
    let existing = groups.get(name).and_then(Weak::upgrade);
    let group = existing.unwrap_or_else(|| {
        let group = Arc::new(Group {
            name: name.to_owned(),
            weight: AtomicU32::new(DEFAULT_WEIGHT),
            cpu_ns: AtomicU64::new(0),
            wait_ns: AtomicU64::new(0),
        });
        groups.retain(|_, group| group.strong_count() > 0);
        groups.insert(name.to_owned(), Arc::downgrade(&group));
        group
    });
    group.weight.store(weight.clamp(1, WEIGHT_MAX), Ordering::Relaxed);
    group
}

/// Returns the group of statements that have no other.
#[must_use]
pub fn default_group() -> Arc<Group> {
    Arc::clone(&DEFAULT)
}

/// Returns the group of background work.
#[must_use]
pub fn background_group() -> Arc<Group> {
    Arc::clone(&BACKGROUND)
}
