//! The range locks of one region, on encoded keys.
//!
//! Each transaction's locks are stored twice: by id, to release and validate them, and as a step function
//! that counts the locks over each key. A conflict check therefore takes one lookup for each transaction,
//! however many locks it holds and however they overlap.
//!
//! The table decides no conflicts and reads no clock.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use prost::Message as _;
use rutile_kv_engine::test_assert;
use rutile_proto::ids::{GrantId, LeaseId, Timestamp};

use super::mode::Holder;
use super::span::KeySpan;

/// Approximate memory overhead per lock, in bytes.
const LOCK_OVERHEAD_BYTES: usize = 320;
const EXCLUSIVE: usize = 0;
const SHARED: usize = 1;

/// The number of locks over a key, by mode.
type Counts = [u32; 2];

/// Identifies the range locks that one execution of a request has taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeLockId {
    /// The id that the client has given to the request.
    pub id: u64,
    /// The execution. In a lookup, an unset grant stands for all of them.
    pub grant: GrantId,
}

/// The range locks of one transaction.
#[derive(Debug, Default)]
struct TxnLocks {
    /// TTL in milliseconds, measured from the physical part of the start timestamp.
    ttl: u64,
    /// The endless TTL of each lock that was prepared. It protects the other locks, which late requests have
    /// taken, only as long as one of these is held.
    prepared: BTreeMap<RangeLockId, u64>,
    lease: LeaseId,
    /// The end of each lock, by id, mode and start. Locks with the same id and mode never touch each other.
    locks: BTreeMap<(RangeLockId, usize, Bytes), Bytes>,
    /// The counts from each key up to the next key. Consecutive entries differ.
    coverage: BTreeMap<Bytes, Counts>,
    bytes: usize,
}

/// The range locks of one region, by transaction.
#[derive(Debug, Default)]
pub struct RangeLockTable {
    txns: BTreeMap<Timestamp, TxnLocks>,
    /// No lock expires before this physical time.
    next_expiry_ms: u64,
    bytes: usize,
}

/// The serialized form of a table, which is part of a Raft log entry.
#[derive(prost::Message)]
struct TableRecord {
    #[prost(message, repeated, tag = "1")]
    locks: Vec<LockRecord>,
}

#[derive(prost::Message)]
struct LockRecord {
    #[prost(uint64, tag = "1")]
    start_ts: u64,
    #[prost(uint64, tag = "2")]
    ttl: u64,
    #[prost(bool, tag = "3")]
    shared: bool,
    #[prost(uint64, tag = "4")]
    id: u64,
    #[prost(bytes = "bytes", tag = "5")]
    start: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    end: Bytes,
    #[prost(fixed64, tag = "7")]
    grant: u64,
    #[prost(uint64, tag = "8")]
    lease: u64,
}

fn cost(span: &KeySpan) -> usize {
    LOCK_OVERHEAD_BYTES + span.start.len() + span.end.len()
}

fn expiry_ms(start_ts: Timestamp, ttl: u64) -> u64 {
    start_ts.physical_ms().saturating_add(ttl)
}

/// Returns whether a TTL outlasts the largest timestamp, as the TTL of a prepared transaction does.
fn is_endless(ttl: u64) -> bool {
    ttl >= Timestamp::MAX.physical_ms()
}

impl TxnLocks {
    /// Returns the TTL that applies to all of the locks.
    fn effective_ttl(&self) -> u64 {
        self.prepared.values().next().copied().unwrap_or(self.ttl)
    }

    fn holds(&self, id: RangeLockId) -> bool {
        self.locks.range((id, 0, Bytes::new())..).next().is_some_and(|((first, ..), _)| *first == id)
    }

    fn holder(&self, start_ts: Timestamp, shared: bool) -> Holder {
        Holder { start_ts, lease: self.lease, ttl: self.effective_ttl(), shared, is_range: true }
    }

    /// Returns the ids of the locks that a lookup of `wanted` covers.
    fn matching(&self, wanted: RangeLockId) -> Vec<RangeLockId> {
        if wanted.grant != GrantId::UNSET {
            return vec![wanted];
        }
        let from_first = self.locks.range((wanted, 0, Bytes::new())..).map(|((id, ..), _)| *id);
        let mut ids: Vec<RangeLockId> = from_first.take_while(|id| id.id == wanted.id).collect();
        ids.dedup();
        ids
    }

    /// Returns the locks with this id and mode that overlap or adjoin `span`, in key order.
    fn touching(&self, id: RangeLockId, mode: usize, span: &KeySpan) -> Vec<KeySpan> {
        let upper = if span.end.is_empty() {
            Excluded((id, mode + 1, Bytes::new()))
        } else {
            Included((id, mode, span.end.clone()))
        };
        let candidates = self.locks.range((Included((id, mode, Bytes::new())), upper)).rev();
        let mut found: Vec<KeySpan> = candidates
            .take_while(|(_, end)| end.is_empty() || **end >= span.start)
            .map(|((_, _, start), end)| KeySpan { start: start.clone(), end: end.clone() })
            .collect();
        found.reverse();
        found
    }

    fn link(&mut self, id: RangeLockId, mode: usize, span: KeySpan) {
        self.bytes += cost(&span);
        self.locks.insert((id, mode, span.start), span.end);
    }

    fn unlink(&mut self, id: RangeLockId, mode: usize, span: &KeySpan) {
        self.bytes -= cost(span);
        self.locks.remove(&(id, mode, span.start.clone()));
    }

    fn counts_at(&self, key: &[u8]) -> Counts {
        let step = self.coverage.range::<[u8], _>((Unbounded, Included(key))).next_back();
        step.map_or([0; 2], |(_, counts)| *counts)
    }

    fn add_coverage(&mut self, span: &KeySpan, mode: usize, delta: i32) {
        let steps = [Some(&span.start), Some(&span.end).filter(|end| !end.is_empty())];
        for key in steps.into_iter().flatten() {
            let counts = self.counts_at(key);
            self.coverage.insert(key.clone(), counts);
        }
        for (_, counts) in self.coverage.range_mut::<[u8], _>(span.bounds()) {
            counts[mode] = counts[mode].checked_add_signed(delta).expect("only counted locks are removed");
        }
        for key in steps.into_iter().flatten() {
            let previous = self.coverage.range::<[u8], _>((Unbounded, Excluded(&key[..]))).next_back();
            if previous.map_or([0; 2], |(_, counts)| *counts) == self.counts_at(key) {
                self.coverage.remove(key);
            }
        }
    }

    fn insert(&mut self, id: RangeLockId, mode: usize, mut span: KeySpan) {
        let touching = self.touching(id, mode, &span);
        for added in span.subtract(&touching) {
            self.add_coverage(&added, mode, 1);
        }
        for old in &touching {
            self.unlink(id, mode, old);
            span = span.hull(old);
        }
        self.link(id, mode, span);
    }

    fn remove(&mut self, id: RangeLockId, mode: usize, span: &KeySpan) {
        for old in self.touching(id, mode, span) {
            let Some(removed) = old.intersection(span) else { continue };
            self.add_coverage(&removed, mode, -1);
            self.unlink(id, mode, &old);
            for kept in old.subtract(&[removed]) {
                self.link(id, mode, kept);
            }
        }
    }
}

impl RangeLockTable {
    /// Returns whether the table holds no lock.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.txns.is_empty()
    }

    /// Returns the memory used by the locks, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the holder, id and range of every lock.
    pub fn locks(&self) -> impl Iterator<Item = (Holder, RangeLockId, KeySpan)> {
        self.txns.iter().flat_map(|(start_ts, txn)| {
            txn.locks.iter().map(move |((id, mode, start), end)| {
                let ttl = txn.prepared.get(id).copied().unwrap_or(txn.ttl);
                (
                    Holder { ttl, ..txn.holder(*start_ts, *mode == SHARED) },
                    *id,
                    KeySpan { start: start.clone(), end: end.clone() },
                )
            })
        })
    }

    /// Serializes the locks. The result is empty if there are none.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = |(holder, id, KeySpan { start, end }): (Holder, RangeLockId, KeySpan)| LockRecord {
            start_ts: holder.start_ts.0,
            ttl: holder.ttl,
            shared: holder.shared,
            id: id.id,
            start,
            end,
            grant: id.grant.get(),
            lease: holder.lease.get(),
        };
        TableRecord { locks: self.locks().map(record).collect() }.encode_to_vec().into()
    }

    /// Adds the locks that [`RangeLockTable::encode`] has serialized.
    ///
    /// # Errors
    ///
    /// Fails, without adding any lock, if the bytes are malformed.
    pub fn insert_encoded(&mut self, encoded: &[u8]) -> Result<(), prost::DecodeError> {
        for record in TableRecord::decode(encoded)?.locks {
            let LockRecord { start_ts, ttl, shared, id, start, end, grant, lease } = record;
            let holder =
                Holder { start_ts: Timestamp(start_ts), lease: LeaseId(lease), ttl, shared, is_range: true };
            self.insert(holder, RangeLockId { id, grant: GrantId(grant) }, KeySpan { start, end });
        }
        Ok(())
    }

    /// Adds a lock, merging it with the holder's locks that have the same id and mode and touch it. All locks
    /// of a transaction share the largest TTL.
    pub fn insert(&mut self, holder: Holder, id: RangeLockId, span: KeySpan) {
        test_assert!(span.end.is_empty() || span.start < span.end, "an empty range is locked");
        let txn = self.txns.entry(holder.start_ts).or_default();
        if is_endless(holder.ttl) {
            txn.prepared.insert(id, holder.ttl);
        } else {
            txn.ttl = txn.ttl.max(holder.ttl);
        }
        txn.lease = holder.lease;
        self.next_expiry_ms = self.next_expiry_ms.min(expiry_ms(holder.start_ts, txn.ttl));
        self.bytes -= txn.bytes;
        txn.insert(id, if holder.shared { SHARED } else { EXCLUSIVE }, span);
        self.bytes += txn.bytes;
    }

    /// Releases the part of a transaction's lock that lies in `span`.
    pub fn remove(&mut self, start_ts: Timestamp, id: RangeLockId, span: &KeySpan) {
        let Some(txn) = self.txns.get_mut(&start_ts) else { return };
        self.bytes -= txn.bytes;
        for id in txn.matching(id) {
            txn.remove(id, EXCLUSIVE, span);
            txn.remove(id, SHARED, span);
            if txn.prepared.contains_key(&id) && !txn.holds(id) {
                txn.prepared.remove(&id);
                self.next_expiry_ms = self.next_expiry_ms.min(expiry_ms(start_ts, txn.ttl));
            }
        }
        self.bytes += txn.bytes;
        if txn.locks.is_empty() {
            test_assert!(
                txn.coverage.is_empty() && txn.bytes == 0,
                "released range locks of {start_ts} are still counted"
            );
            self.txns.remove(&start_ts);
        }
    }

    /// Moves the parts of all locks that lie in `span` to a new table.
    #[must_use]
    pub fn split_off(&mut self, span: &KeySpan) -> RangeLockTable {
        let inside: Vec<_> = self
            .locks()
            .filter_map(|(holder, id, lock)| Some((holder, id, lock.intersection(span)?)))
            .collect();
        let mut moved = RangeLockTable::default();
        for (holder, id, part) in inside {
            self.remove(holder.start_ts, id, &part);
            moved.insert(holder, id, part);
        }
        moved
    }

    /// Raises the TTL of a transaction's locks. An endless TTL lasts only while one of the locks `ids` is
    /// held.
    pub fn renew(&mut self, start_ts: Timestamp, ttl: u64, ids: impl Iterator<Item = RangeLockId>) {
        let Some(txn) = self.txns.get_mut(&start_ts) else { return };
        if is_endless(ttl) {
            let held: Vec<_> = ids.filter(|id| txn.holds(*id)).map(|id| (id, ttl)).collect();
            txn.prepared.extend(held);
        } else {
            txn.ttl = txn.ttl.max(ttl);
        }
    }

    /// Removes all locks of a transaction, unless it is prepared.
    pub fn evict(&mut self, start_ts: Timestamp) {
        if let Entry::Occupied(txn) = self.txns.entry(start_ts)
            && txn.get().prepared.is_empty()
        {
            self.bytes -= txn.remove().bytes;
        }
    }

    /// Removes the locks that have expired at the physical time `now_ms`, and returns their transactions.
    pub fn expire(&mut self, now_ms: u64) -> Vec<Timestamp> {
        let mut expired = Vec::new();
        if now_ms <= self.next_expiry_ms {
            return expired;
        }
        self.next_expiry_ms = u64::MAX;
        self.txns.retain(|start_ts, txn| {
            let expiry_ms = expiry_ms(*start_ts, txn.effective_ttl());
            if expiry_ms < now_ms {
                self.bytes -= txn.bytes;
                expired.push(*start_ts);
                return false;
            }
            self.next_expiry_ms = self.next_expiry_ms.min(expiry_ms);
            true
        });
        expired
    }

    /// Returns the transactions that have a lock over `key`, each with its strongest mode.
    #[must_use]
    pub fn holders(&self, key: &[u8]) -> Vec<Holder> {
        let holder = |(start_ts, txn): (&Timestamp, &TxnLocks)| {
            let counts = txn.counts_at(key);
            let shared = counts[EXCLUSIVE] == 0;
            (counts != [0; 2]).then(|| txn.holder(*start_ts, shared))
        };
        self.txns.iter().filter_map(holder).collect()
    }

    /// Returns the key from which a transaction's exclusive locks reach up to `key` without a gap, if they
    /// cover it.
    #[must_use]
    pub fn exclusive_start(&self, start_ts: Timestamp, key: &[u8]) -> Option<Bytes> {
        let steps =
            self.txns.get(&start_ts)?.coverage.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        let (start, _) = steps.rev().take_while(|(_, counts)| counts[EXCLUSIVE] > 0).last()?;
        Some(start.clone())
    }

    /// Returns whether another transaction's lock would block a scan of `span` if a key existed under it.
    #[must_use]
    pub fn may_block(&self, start_ts: Timestamp, span: &KeySpan, shared: bool) -> bool {
        let blocks = |counts: Counts| counts[EXCLUSIVE] > 0 || (!shared && counts[SHARED] > 0);
        self.txns.iter().filter(|(other, _)| **other != start_ts).any(|(_, txn)| {
            blocks(txn.counts_at(&span.start))
                || txn.coverage.range::<[u8], _>(span.bounds()).any(|(_, counts)| blocks(*counts))
        })
    }

    /// Returns the parts of `span` that a transaction's lock does not cover.
    #[must_use]
    pub fn missing(&self, start_ts: Timestamp, id: RangeLockId, span: &KeySpan) -> Vec<KeySpan> {
        let Some(txn) = self.txns.get(&start_ts) else { return vec![span.clone()] };
        let mut missing = vec![span.clone()];
        for (id, mode) in txn.matching(id).into_iter().flat_map(|id| [(id, EXCLUSIVE), (id, SHARED)]) {
            missing = missing.iter().flat_map(|part| part.subtract(&txn.touching(id, mode, part))).collect();
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// The keys are the single bytes below this. As an end, it means unbounded.
    const KEYS: u8 = 8;

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan { start: vec![start].into(), end: if end == KEYS { Bytes::new() } else { vec![end].into() } }
    }

    fn holder(start_ts: u64, shared: bool) -> Holder {
        Holder { start_ts: Timestamp(start_ts), ttl: 100, shared, is_range: true, ..Holder::default() }
    }

    fn granted(id: u64, grant: u64) -> RangeLockId {
        RangeLockId { id, grant: GrantId(grant) }
    }

    #[test]
    fn lock_of_another_grant_is_released_too_but_does_not_validate() {
        let mut table = RangeLockTable::default();
        table.insert(holder(1, false), granted(7, 1), span(0, 2));
        table.insert(holder(1, false), granted(7, 2), span(0, 4));
        assert_eq!(table.missing(Timestamp(1), granted(7, 1), &span(0, 4)), [span(2, 4)]);
        table.remove(Timestamp(1), granted(7, 0), &span(0, 4));
        assert_eq!((table.is_empty(), table.bytes()), (true, 0));
    }

    #[test]
    fn endless_locks_are_not_evicted() {
        let mut table = RangeLockTable::default();
        table.insert(holder(1, false), granted(7, 1), span(0, 2));
        table.insert(Holder { ttl: 1 << 62, ..holder(2, false) }, granted(7, 2), span(2, 4));
        [1, 2].into_iter().for_each(|txn| table.evict(Timestamp(txn)));
        assert_eq!(table.locks().map(|(holder, ..)| holder.start_ts).collect::<Vec<_>>(), [Timestamp(2)]);
    }

    #[test]
    fn contiguous_locks_with_one_id_merge() {
        let mut table = RangeLockTable::default();
        for start in [0, 2, 1] {
            table.insert(holder(1, false), granted(7, 1), span(start, start + 1));
        }
        table.insert(holder(1, false), granted(8, 1), span(3, 4));
        let locks: Vec<_> = table.locks().map(|(_, lock, span)| (lock.id, span)).collect();
        assert_eq!(locks, [(7, span(0, 3)), (8, span(3, 4))]);
    }

    #[test]
    fn locks_expire_unless_renewed() {
        let mut table = RangeLockTable::default();
        table.insert(holder(1, true), granted(1, 1), span(0, 4));
        table.insert(holder(2, true), granted(1, 1), span(0, 4));
        assert!(table.expire(100).is_empty());
        table.renew(Timestamp(2), 200, std::iter::empty());
        assert_eq!(table.expire(101), [Timestamp(1)]);
        assert_eq!(table.expire(201), [Timestamp(2)]);
        assert_eq!((table.is_empty(), table.bytes()), (true, 0));
    }

    proptest! {
        #[test]
        fn table_matches_a_set_of_keys(
            steps in prop::collection::vec((0..4u8, 1..3u64, 1..3u64, 0..KEYS, 1..=KEYS), 0..40),
        ) {
            let mut table = RangeLockTable::default();
            // The key, transaction, id and mode of everything that is locked.
            let mut model: BTreeSet<(u8, u64, u64, bool)> = BTreeSet::new();
            for (action, txn, id, start, len) in steps {
                let end = (start + len).min(KEYS);
                let keys = start..end;
                let range = span(start, end);
                let missing = table.missing(Timestamp(txn), granted(id, id), &range);
                for key in keys.clone() {
                    let is_held = model.iter().any(|lock| (lock.0, lock.1, lock.2) == (key, txn, id));
                    prop_assert_eq!(missing.iter().any(|part| part.contains(&[key])), !is_held);
                }
                let blocks = model.iter().any(|lock| keys.contains(&lock.0) && lock.1 != txn && !lock.3);
                prop_assert_eq!(table.may_block(Timestamp(txn), &range, true), blocks);
                match action {
                    0 | 1 => {
                        table.insert(holder(txn, action == 1), granted(id, id), range);
                        model.extend(keys.map(|key| (key, txn, id, action == 1)));
                    }
                    2 => {
                        table.remove(Timestamp(txn), granted(id, id), &range);
                        model.retain(|lock| !(keys.contains(&lock.0) && (lock.1, lock.2) == (txn, id)));
                    }
                    _ => {
                        table = table.split_off(&range);
                        model.retain(|lock| keys.contains(&lock.0));
                    }
                }
                for key in 0..KEYS {
                    let locks = |txn| model.iter().filter(move |lock| (lock.0, lock.1) == (key, txn));
                    let strongest = |txn| Some(holder(txn, locks(txn).map(|lock| lock.3).min()?));
                    let expected: Vec<_> = (1..3).filter_map(strongest).collect();
                    prop_assert_eq!(table.holders(&[key]), expected);
                }
                prop_assert_eq!(table.bytes() == 0, model.is_empty());
            }
        }
    }
}
