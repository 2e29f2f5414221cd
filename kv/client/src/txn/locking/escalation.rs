//! Lock escalation: replaces neighbouring range locks with one lock that also covers the keys between them.
//!
//! A scan takes one range lock per page, but a join or a trigger may take one per row, and both the client
//! and the stores keep them in memory. Escalation never waits, and does not merge two locks if another
//! transaction has a lock between them.
//!
//! Each key stays locked without interruption, because the old locks are validated after the new lock is
//! granted, and forgotten only then. The new lock has the same mode and covers them, so escalation can only
//! lock more.
//!
//! An escalation removes about three tenths of the locks or more, and the next escalation is due when their
//! number has grown by a quarter and exceeds the limit. For example, 1,000 locks shrink to 700, and 875 is
//! still below a limit of 1,000. The number therefore stays near the limit, unless the locks of other
//! transactions prevent most merges.

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use super::Locker;
use super::scanner::{CommittedLocks, try_lock_range};
use crate::error::{Error, Result};
use crate::txn::lock_owner::PARALLEL_REQUESTS;
use crate::txn::spilling;
use crate::txn::state::{HeldLocks, RangeSlot};

/// Maximum number of locks that one lock replaces.
const GROUP_LOCKS_MAX: usize = 64;

/// Range locks of one mode, and the smallest range that covers them.
#[derive(Debug, PartialEq, Eq)]
struct Group<S> {
    slots: Vec<S>,
    range: KeyRange,
    shared: bool,
}

impl HeldLocks {
    fn postpone_escalation(&mut self) {
        self.escalations.due_above = self.range_count() + self.range_count() / 4;
    }

    /// Returns the locks that an escalation may merge.
    fn begin_escalation(&mut self) -> Vec<(RangeSlot, KeyRange, bool)> {
        self.postpone_escalation();
        let mut locks = self.locked_ranges();
        // The newest locks are left out, because running scans may still release them.
        locks.truncate(locks.len() - locks.len() / 8);
        // A store steps through all key locks in a range to lock it, so what was merged is seldom merged
        // again.
        if self.escalations.merged.len() > self.range_count() / 4 {
            self.escalations.merged.clear();
        }
        locks.retain(|(slot, ..)| self.escalations.merged.binary_search(slot).is_err());
        locks
    }

    /// Records the range locks that an escalation has taken. It has already released the locks that they
    /// replace.
    fn end_escalation(&mut self, merged: Vec<RangeSlot>) {
        self.escalations.merged.extend(merged);
        self.escalations.merged.sort_unstable();
        self.postpone_escalation();
    }
}

impl Locker {
    /// Implements [`Transaction::spill_if_needed`](crate::Transaction::spill_if_needed).
    pub(crate) async fn spill_if_needed(&self) -> Result<()> {
        let Some(config) = &self.txn.options().spill else { return Ok(()) };
        let (spills, escalates) = self.txn.with_state(|state| {
            let escalates =
                state.locks.range_count() > config.range_locks_max.max(state.locks.escalations.due_above);
            state.check_spill().map(|()| (state.update_charge(config), escalates))
        })?;
        if spills {
            spilling::spill(&self.txn).await?;
        }
        if escalates {
            self.escalate_range_locks().await?;
        }
        Ok(())
    }

    /// Reduces the number of range locks.
    fn escalate_range_locks(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let groups = choose_groups(self.txn.with_state(|state| state.locks.begin_escalation()));
            if groups.is_empty() {
                return Ok(());
            }
            let owner = self.begin_locking().await?;
            let mut merged = Vec::<RangeSlot>::new();
            let mut replaced = Vec::<RangeSlot>::new();
            for groups in groups.chunks(PARALLEL_REQUESTS) {
                let calls = groups.iter().map(|group| {
                    try_lock_range(self, &owner, group.range.clone(), group.shared, CommittedLocks::Resolve)
                });
                let results = futures::future::join_all(calls).await;
                let mut incomplete: Vec<RangeSlot> = Vec::new();
                for (group, result) in groups.iter().zip(results) {
                    let (slots, is_locked) = result?;
                    if is_locked {
                        merged.extend(slots);
                        replaced.extend_from_slice(&group.slots);
                    } else {
                        incomplete.extend(slots);
                    }
                }
                self.unlock_ranges(&incomplete).await?;
            }
            // The stores have examined no versions, so the only known bound of the commit timestamps in these
            // ranges is the current time.
            self.txn.observe_commit_ts(owner.core.cluster.timestamp().await?);
            let old_locks = self.txn.with_state(|state| state.locks.range_locks_of(&replaced));
            match owner.validate(old_locks, Timestamp::ZERO).await {
                // Either a scan has released one of the old locks meanwhile, or the commit will fail.
                Err(Error::LockLost { .. }) => return Ok(()),
                validated => validated?,
            }
            self.unlock_ranges(&replaced).await?;
            self.txn.with_state(|state| state.locks.end_escalation(merged));
            Ok(())
        })
    }
}

/// Chooses the locks to merge, each of which is given by its slot, its range and whether it is shared. Two
/// neighbours are joined if they are at least as close as the median pair of neighbours, which keeps the
/// locks of different tables and indexes apart.
fn choose_groups<S>(mut locks: Vec<(S, KeyRange, bool)>) -> Vec<Group<S>> {
    locks.sort_by(|(_, a, a_shared), (_, b, b_shared)| (a_shared, &a.start).cmp(&(b_shared, &b.start)));
    let mut closenesses: Vec<usize> = Vec::new();
    for ((_, range, shared), (_, next_range, next_shared)) in locks.iter().zip(locks.iter().skip(1)) {
        if shared == next_shared {
            closenesses.push(closeness(&range.end, &next_range.start));
        }
    }
    closenesses.sort_unstable();
    let Some(&median) = closenesses.get(closenesses.len() / 2) else { return Vec::new() };
    let mut groups: Vec<Group<S>> = Vec::new();
    for (slot, range, shared) in locks {
        let joins = |group: &&mut Group<S>| {
            group.shared == shared
                && group.slots.len() < GROUP_LOCKS_MAX
                && closeness(&group.range.end, &range.start) >= median
        };
        let Some(group) = groups.last_mut().filter(joins) else {
            groups.push(Group { slots: vec![slot], range, shared });
            continue;
        };
        group.slots.push(slot);
        if !group.range.end.is_empty() && (range.end.is_empty() || range.end > group.range.end) {
            group.range.end = range.end;
        }
    }
    groups.retain(|group| group.slots.len() > 1);
    groups
}

/// Returns the length of the prefix that the keys between two ranges have in common, or `usize::MAX` if the
/// ranges touch or overlap.
fn closeness(end: &Bytes, next_start: &Bytes) -> usize {
    if end.is_empty() || end >= next_start {
        return usize::MAX;
    }
    end.iter().zip(next_start.iter()).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use rutile_proto::ids::GrantId;

    use super::*;
    use crate::txn::state::Protection;

    fn groups(locks: &[(&'static str, &'static str, bool)]) -> Vec<Group<usize>> {
        let lock = |(slot, &(start, end, shared)): (usize, &(&'static str, &'static str, bool))| {
            (slot, KeyRange::new(start, end), shared)
        };
        choose_groups(locks.iter().enumerate().map(lock).collect())
    }

    #[test]
    fn locks_are_merged_within_a_prefix_and_a_mode() {
        let locks = [
            ("b3", "b4", true),
            ("a1", "a9", true),
            ("b1", "b2", true),
            ("a2", "a3", true),
            ("b2", "b3", false),
        ];
        let expected = [
            Group { slots: vec![1, 3], range: KeyRange::new("a1", "a9"), shared: true },
            Group { slots: vec![2, 0], range: KeyRange::new("b1", "b4"), shared: true },
        ];
        assert_eq!(groups(&locks), expected);
    }

    #[test]
    fn number_of_locks_stays_near_the_limit() {
        const LIMIT: usize = 256;
        let hold = |locks: &mut HeldLocks, range: KeyRange| {
            locks.hold_range(range, Protection::Lock { id: 0, grant: GrantId::UNSET, shared: false })
        };
        let mut locks = HeldLocks::default();
        for number in 0..20 * LIMIT as u32 {
            // Scattered keys with a byte for each bit leave few neighbours equally close.
            let key = format!("{:032b}", number.wrapping_mul(0x9E37_79B9));
            hold(&mut locks, KeyRange::point(key.as_bytes()));
            if locks.range_count() > LIMIT.max(locks.escalations.due_above) {
                let mut merged = Vec::new();
                for group in choose_groups(locks.begin_escalation()) {
                    locks.forget_ranges(&group.slots);
                    merged.push(hold(&mut locks, group.range));
                }
                locks.end_escalation(merged);
            }
            assert!(locks.range_count() <= LIMIT, "{} locks after {number}", locks.range_count());
        }
    }

    #[test]
    fn no_key_is_added_if_most_locks_touch() {
        let locks = [("a1", "a2", false), ("a2", "a3", false), ("a4", "a5", false), ("a5", "", false)];
        let ranges: Vec<KeyRange> = groups(&locks).into_iter().map(|group| group.range).collect();
        assert_eq!(ranges, [KeyRange::new("a1", "a3"), KeyRange::new("a4", "")]);
    }
}
