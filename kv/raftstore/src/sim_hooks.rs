//! Hooks for the deterministic simulation: crash points, injected bugs, and checks that replicas
//! apply identical entries and compute identical checksums.
//!
//! The store calls the hooks only in unit tests, and they have no effect until a simulation calls [`begin`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use raft::eraftpb::Entry;
use rutile_kv_engine::in_unit_tests;
use rutile_kv_engine::unit_tests::{self, EngineBug};
use rutile_proto::ids::RegionId;

/// A bug that a test injects to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Writes are acknowledged before they are synced.
    AckBeforeSync,
    /// Entries with a stale epoch are applied.
    SkipEpochCheck,
    /// A merge starts although a source peer may lack an SST file.
    MergeUnapplied,
    /// A follower that misses its leader votes without withdrawing its store's support.
    VoteDespiteSupport,
    /// A peer computes the checksum of an entry that it replays after a crash.
    HashDuringReplay,
    /// An entry changes a key without the commit record of its decided lock.
    OverwriteDecidedLock,
    /// An entry takes the commit records of decided locks along without latching their keys.
    CarryWithoutLatch,
    /// A bug of the storage engine.
    Engine(EngineBug),
}

/// The panic payload that unwinds a step when its store crashes.
pub struct Crash;

/// Maps (region ID, index) to the term and checksum of the entry applied there.
type AppliedLog = BTreeMap<(RegionId, u64), (u64, u64)>;

thread_local! {
    static CRASH_POINTS_PASSED: Cell<u64> = const { Cell::new(0) };
    static LAST_ID: Cell<u64> = const { Cell::new(0) };
    static CRASH_AT: Cell<Option<u64>> = const { Cell::new(None) };
    static INJECTED_BUG: Cell<Option<Bug>> = const { Cell::new(None) };
    static APPLIED: RefCell<Option<AppliedLog>> = const { RefCell::new(None) };
    static CHECKSUMS: RefCell<BTreeMap<(RegionId, u64), u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// A point between two steps at which the store may crash.
pub(crate) fn crash_point(_name: &'static str) {
    let passed = CRASH_POINTS_PASSED.get() + 1;
    CRASH_POINTS_PASSED.set(passed);
    if CRASH_AT.get().is_some_and(|at| at <= passed) {
        CRASH_AT.set(None);
        std::panic::resume_unwind(Box::new(Crash));
    }
}

/// Returns the number of crash points passed on this thread.
pub fn crash_points_passed() -> u64 {
    CRASH_POINTS_PASSED.get()
}

/// Crashes whichever store passes the `n`-th crash point from now.
pub fn crash_in(n: Option<u64>) {
    CRASH_AT.set(n.map(|n| CRASH_POINTS_PASSED.get() + n));
}

/// Returns whether a simulation runs on this thread.
pub fn is_simulating() -> bool {
    APPLIED.with_borrow(Option::is_some)
}

/// In a simulation, returns a repeatable substitute for a random id.
pub fn unique_id() -> Option<u64> {
    LAST_ID.set(LAST_ID.get() + 1);
    is_simulating().then(|| LAST_ID.get())
}

/// Returns whether the test has injected `bug`.
#[must_use]
pub fn is_injected(bug: Bug) -> bool {
    INJECTED_BUG.get() == Some(bug)
}

/// Injects a bug into the running simulation, or removes it.
pub fn inject(bug: Option<Bug>) {
    INJECTED_BUG.set(bug);
    unit_tests::inject(if let Some(Bug::Engine(bug)) = bug { Some(bug) } else { None });
}

/// Checks that all peers apply the same entry at each index.
pub(crate) fn on_apply(region_id: RegionId, entry: &Entry) {
    APPLIED.with_borrow_mut(|log| {
        let Some(log) = log else { return };
        let mut digest = crc64fast::Digest::new();
        digest.write(&entry.data);
        digest.write(&entry.context);
        let fingerprint = (entry.term, digest.sum64());
        let first = *log.entry((region_id, entry.index)).or_insert(fingerprint);
        assert!(
            first == fingerprint,
            "two peers of region {region_id} apply different entries at {}",
            entry.index
        );
    });
}

/// Checks that all peers compute the same checksum at each index.
pub(crate) fn on_checksum(region_id: RegionId, index: u64, hash: u64) {
    if is_simulating() {
        let first =
            CHECKSUMS.with_borrow_mut(|checksums| *checksums.entry((region_id, index)).or_insert(hash));
        assert!(first == hash, "two peers of region {region_id} compute different checksums at {index}");
    }
}

/// Resets the thread-local state for a new simulation.
pub fn begin(bug: Option<Bug>) {
    assert!(in_unit_tests!(), "only the test build has the hooks: use scripts/test.sh");
    CRASH_POINTS_PASSED.set(0);
    LAST_ID.set(0);
    CRASH_AT.set(None);
    inject(bug);
    APPLIED.set(Some(AppliedLog::new()));
    CHECKSUMS.set(BTreeMap::new());
}

/// Disables the hooks, because other tests may run on this thread.
pub fn end() {
    CRASH_AT.set(None);
    inject(None);
    APPLIED.set(None);
}
