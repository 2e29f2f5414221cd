//! Linearizability checker for a single register, using the Wing and Gong search with memoization.
//!
//! A history is the list of operations on one register. All times come from one clock, in any unit.

use std::collections::HashSet;

/// Maximum number of operations in a history. The linearized operations are tracked in a bit set.
pub const OPS_MAX: usize = 128;

/// End time of an operation whose outcome is unknown. It may take effect at any later time, or never.
pub const NEVER: u64 = u64::MAX;

/// The effect of an operation, or its potential effect if the outcome is unknown. The register initially
/// holds 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Wrote a value.
    Write(u64),
    /// Read a value.
    Read(u64),
    /// A successful compare-and-swap from the first value to the second.
    Swap(u64, u64),
    /// A failed compare-and-swap: the register did not hold this expected value.
    SwapFailed(u64),
}

/// One operation of a client.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    /// Effect of the operation.
    pub kind: OpKind,
    /// Invocation time.
    pub start: u64,
    /// Completion time, or [`NEVER`] if the outcome is unknown.
    pub end: u64,
}

impl OpKind {
    /// Returns the value after the operation, or `None` if it cannot happen while the register holds `value`.
    fn apply(self, value: u64) -> Option<u64> {
        match self {
            OpKind::Write(new) => Some(new),
            OpKind::Read(read) => (read == value).then_some(value),
            OpKind::Swap(old, new) => (old == value).then_some(new),
            OpKind::SwapFailed(other) => (other != value).then_some(value),
        }
    }
}

/// Returns whether a history is linearizable.
///
/// # Panics
///
/// Panics if there are more than [`OPS_MAX`] operations.
#[must_use]
pub fn is_linearizable(ops: &[Op]) -> bool {
    assert!(ops.len() <= OPS_MAX, "{} operations", ops.len());
    let mut seen = HashSet::new();
    search(ops, 0, 0, &mut seen)
}

fn search(ops: &[Op], done: u128, value: u64, seen: &mut HashSet<(u128, u64)>) -> bool {
    let open = || (0..ops.len()).filter(|i| done & (1 << i) == 0);
    // Operations with an unknown outcome need not have taken effect.
    if open().all(|i| ops[i].end == NEVER) {
        return true;
    }
    if !seen.insert((done, value)) {
        return false;
    }
    let first_end = open().map(|i| ops[i].end).min().unwrap_or(NEVER);
    open().filter(|i| ops[*i].start <= first_end).any(|i| match ops[i].kind.apply(value) {
        Some(new) => search(ops, done | 1 << i, new, seen),
        None => false,
    })
}

#[cfg(test)]
mod tests {
    use super::OpKind::{Read, Swap, SwapFailed, Write};
    use super::*;

    const fn op(kind: OpKind, start: u64, end: u64) -> Op {
        Op { kind, start, end }
    }

    #[test]
    fn detects_stale_reads_and_lost_writes() {
        assert!(is_linearizable(&[op(Write(1), 0, 5), op(Read(0), 1, 2), op(Read(1), 3, 4)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 5), op(Read(1), 1, 2), op(Read(0), 3, 4)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(Read(0), 2, 3)]), "a stale read");
        assert!(
            !is_linearizable(&[op(Write(1), 0, 1), op(Write(2), 2, 3), op(Read(1), 4, 5)]),
            "a lost write"
        );
    }

    #[test]
    fn unknown_outcomes_may_happen_late_or_never() {
        let lost = op(Write(2), 2, NEVER);
        assert!(is_linearizable(&[op(Write(1), 0, 1), lost, op(Read(1), 4, 5), op(Read(2), 6, 7)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), lost, op(Read(2), 4, 5), op(Read(1), 6, 7)]));
        assert!(is_linearizable(&[op(Write(1), 0, 1), op(Swap(7, 8), 2, NEVER), op(Read(1), 4, 5)]));
    }

    #[test]
    fn swaps_are_atomic() {
        assert!(is_linearizable(&[op(Write(1), 0, 1), op(Swap(1, 2), 2, 5), op(SwapFailed(1), 3, 6)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(Swap(1, 2), 2, 5), op(Swap(1, 3), 2, 5)]));
        assert!(!is_linearizable(&[op(Write(1), 0, 1), op(SwapFailed(1), 2, 3)]));
    }
}
