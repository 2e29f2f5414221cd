//! Behavior that the store has only in its unit tests and simulations: small limits, expensive assertions and
//! the simulator's hooks.
//!
//! `cfg(test)` holds only for the crate under test, but the tests of a crate need this behavior in the layers
//! below too. The test build (`scripts/test.sh`) therefore decides at run time. Its server executable and its
//! integration tests behave like a release. In all other builds, the condition is a constant.
//!
//! # Assertions
//!
//! An invariant that no request can break is checked with `assert!`, also in release builds. If a malformed
//! request could break the invariant, or the check is expensive, it is checked with
//! [`test_assert!`](crate::test_assert).

use std::cell::Cell;
use std::sync::LazyLock;

/// Evaluates to whether this process runs the unit tests or simulations of one of the store's crates.
#[macro_export]
macro_rules! in_unit_tests {
    () => {
        cfg!(test) || (cfg!(test_build) && $crate::unit_tests::is_unit_test_executable())
    };
}

/// Like `assert!`, but only in the unit tests and the simulations. Those are optimized builds, which skip
/// `debug_assert!`.
#[macro_export]
macro_rules! test_assert {
    ($($arguments:tt)+) => {
        if $crate::in_unit_tests!() {
            assert!($($arguments)+);
        }
    };
}

/// Returns whether this executable holds the unit tests of one of the store's crates. Cargo names such an
/// executable after its crate, for example `rutile_kv_txn-0123456789abcdef`.
#[must_use]
pub fn is_unit_test_executable() -> bool {
    static IS_UNIT_TEST: LazyLock<bool> = LazyLock::new(|| {
        let path = std::env::current_exe().unwrap_or_default();
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"rutile_kv_"))
    });
    *IS_UNIT_TEST
}

/// A bug that a test injects into the engine, to verify that the test or the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineBug {
    /// A lock that replaces a stored one goes into the lock buffer, so that its removal uncovers the old lock.
    BufferOverStoredLock,
    /// The lock buffer is empty after a restart, although the apply states cover its locks.
    IgnoreLockJournal,
}

thread_local! {
    static INJECTED_BUG: Cell<Option<EngineBug>> = const { Cell::new(None) };
}

/// Injects a bug into the engines that this thread uses, or removes it. It has an effect only in unit tests.
pub fn inject(bug: Option<EngineBug>) {
    INJECTED_BUG.set(bug);
}

pub(crate) fn is_injected(bug: EngineBug) -> bool {
    INJECTED_BUG.get() == Some(bug)
}

#[cfg(test)]
mod tests {
    #[test]
    fn unit_test_executable_is_recognized() {
        assert!(super::is_unit_test_executable());
    }
}
