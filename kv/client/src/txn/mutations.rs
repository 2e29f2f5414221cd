//! Builds the prewrite mutations of a transaction from its write buffer and locks.

use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::Op;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;

use crate::error::Result;
use crate::spill::{Record, RunSet, SpillMap, range_after};
use crate::txn::TxnMode;
use crate::txn::context::TxnContext;
use crate::txn::membuffer::BufferEntry;
use crate::txn::state::{HeldLock, TxnState};

/// The mutation of one key.
pub(super) struct TxnMutation {
    pub op: Op,
    pub key: Bytes,
    pub value: Bytes,
    pub action: PessimisticAction,
    /// The `for_update_ts` that the key's pessimistic lock must have, or zero for any.
    pub expected_for_update_ts: Timestamp,
    /// The grant that the key's pessimistic lock must have, if it is set.
    pub grant: GrantId,
    /// Whether the key is dependent, so that another mutation detects its write conflicts.
    pub is_dependent: bool,
    /// Whether a prewrite request has included the mutation.
    pub is_sent: AtomicBool,
}

impl TxnMutation {
    /// Returns whether prewrite leaves a lock that the commit must remove.
    pub fn is_locked(&self) -> bool {
        self.op != Op::CheckNotExists
    }

    pub fn is_shared(&self) -> bool {
        self.op == Op::SharedLock
    }

    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// Returns the mutation of a key that was written, locked or both.
fn mutation(
    key: Bytes,
    entry: Option<&BufferEntry>,
    lock: Option<&HeldLock>,
    pessimistic: bool,
) -> TxnMutation {
    let must_not_exist = entry.is_some_and(|entry| entry.must_not_exist);
    let op = match entry.map(|entry| &entry.value) {
        Some(Some(_)) if must_not_exist => Op::Insert,
        Some(Some(_)) => Op::Put,
        // Pessimistic prewrites do not support `CheckNotExists`, so the store takes a lock instead.
        Some(None) if must_not_exist && !pessimistic => Op::CheckNotExists,
        Some(None) => Op::Del,
        None if lock.is_some_and(|lock| lock.shared) => Op::SharedLock,
        None => Op::Lock,
    };
    let action = match lock {
        // The store does not check a locked key for existence, so an insert whose key may exist asks for the
        // constraint check instead.
        Some(lock) if pessimistic && !(must_not_exist && (lock.exists || lock.blind)) => {
            PessimisticAction::DoPessimisticCheck
        }
        _ if must_not_exist => PessimisticAction::DoConstraintCheck,
        _ => PessimisticAction::SkipPessimisticCheck,
    };
    TxnMutation {
        op,
        key,
        value: entry.and_then(|entry| entry.value.clone()).unwrap_or_default(),
        action,
        expected_for_update_ts: lock
            .filter(|lock| lock.forced)
            .map_or(Timestamp::ZERO, |lock| lock.locked_at),
        grant: lock.map_or(GrantId::UNSET, |lock| lock.grant),
        is_dependent: entry.is_some_and(|entry| entry.is_dependent),
        is_sent: AtomicBool::new(false),
    }
}

/// Returns the mutations for all writes and for the keys that were locked but not written. The transaction
/// must not be large.
pub(super) fn build_mutations(state: &TxnState, pessimistic: bool) -> Vec<TxnMutation> {
    assert!(!state.is_large(), "spilled mutations are read in chunks");
    let mut items = Vec::with_capacity(state.buffer.iter().size_hint().0.max(state.locks.key_count()));
    for (key, entry) in state.buffer.iter() {
        items.push(mutation(key.clone(), Some(entry), state.locks.get(key).as_deref(), pessimistic));
    }
    for (key, lock) in state.locks.keys().resident().filter(|(key, _)| state.buffer.get(key).is_none()) {
        items.push(mutation(key.clone(), None, Some(lock), pessimistic));
    }
    items
}

/// The writes and key locks of a large transaction, as of its last flush. It does not keep the transaction
/// alive.
pub(super) struct LargeWrites {
    writes: RunSet,
    locks: SpillMap<HeldLock>,
    /// The range of the writes that do not go to the stores.
    private: Option<KeyRange>,
    pessimistic: bool,
    chunk_keys: usize,
}

impl LargeWrites {
    /// Takes a snapshot of `state`, which [`take_private_writes`](super::spilling::take_private_writes) has
    /// flushed.
    pub fn new(txn: &TxnContext, state: &TxnState) -> Self {
        let [writes, _] = state.buffer.runs();
        LargeWrites {
            writes: writes.clone(),
            locks: state.locks.keys().frozen(),
            private: state.buffer.taken_range().cloned(),
            pessimistic: txn.mode() == TxnMode::Pessimistic,
            chunk_keys: txn.options().spill.unwrap_or_default().chunk_keys,
        }
    }

    pub fn locks(&self) -> &SpillMap<HeldLock> {
        &self.locks
    }

    /// Returns the mutation of a key that was written or locked.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn get(&self, key: Bytes) -> Result<TxnMutation> {
        let entry = self.writes.get(&key, u64::MAX).map(BufferEntry::decode);
        let lock = self.locks.get(&key);
        self.check()?;
        Ok(mutation(key, entry.as_ref(), lock.as_deref(), self.pessimistic))
    }

    /// Returns a bounded number of mutations in key order, from the key `start` on, and the start of the next
    /// chunk. Only `None` marks the end. The first chunk starts at the empty key.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn chunk(&self, start: &Bytes) -> Result<(Vec<TxnMutation>, Option<Bytes>)> {
        let nonempty = |key: &Bytes| (!key.is_empty()).then(|| key.clone());
        let end = match &self.private {
            Some(private) if private.contains(start) => return Ok((Vec::new(), nonempty(&private.end))),
            Some(private) if *start < private.start => private.start.clone(),
            _ => Bytes::new(),
        };
        let range = KeyRange::new(start.clone(), end);
        let (mut writes, last_write) = self.writes.page(&range, false, self.chunk_keys, u64::MAX);
        let covered_end =
            last_write.as_ref().map_or_else(|| range.end.clone(), |key| KeyRange::point(key).end);
        let (locks, last_lock) =
            self.locks.page(&KeyRange::new(start.clone(), covered_end), false, self.chunk_keys);
        self.check()?;
        if let Some(last) = &last_lock {
            writes.retain(|(key, _)| key <= last);
        }
        let mut items = Vec::with_capacity(writes.len());
        let mut locks = locks.into_iter().peekable();
        let unwritten = |(key, lock): (Bytes, HeldLock)| mutation(key, None, Some(&lock), self.pessimistic);
        for (key, payload) in writes {
            while let Some(lock) = locks.next_if(|(locked, _)| *locked < key) {
                items.push(unwritten(lock));
            }
            let lock = locks.next_if(|(locked, _)| *locked == key).map(|(_, lock)| lock);
            items.push(mutation(key, Some(&BufferEntry::decode(payload)), lock.as_ref(), self.pessimistic));
        }
        items.extend(locks.map(unwritten));
        let rest = range_after(&range, last_lock.or(last_write), false);
        Ok((items, rest.map(|rest| rest.start).or_else(|| nonempty(&range.end))))
    }

    fn check(&self) -> Result<()> {
        self.writes.check()?;
        self.locks.check()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::spill::SpillConfig;

    #[test]
    fn mutation_ops_match_buffered_writes() {
        let mut state = TxnState::default();
        let b = |s: &'static str| Bytes::from_static(s.as_bytes());
        state.buffer.put(b("put"), b("v"));
        state.buffer.insert(b("insert"), b("v"), false).unwrap();
        state.buffer.insert(b("undone"), b("v"), false).unwrap();
        state.buffer.delete(b("undone"));
        state.locks.hold(&b("locked"), Default::default());
        state.locks.hold(&b("shared"), HeldLock { shared: true, ..Default::default() });
        let ops = |pessimistic| {
            build_mutations(&state, pessimistic).iter().map(|i| (i.key.clone(), i.op)).collect::<Vec<_>>()
        };
        let expected = [
            (b("insert"), Op::Insert),
            (b("put"), Op::Put),
            (b("undone"), Op::CheckNotExists),
            (b("locked"), Op::Lock),
            (b("shared"), Op::SharedLock),
        ];
        assert_eq!(ops(false), expected);
        assert_eq!(ops(true)[2].1, Op::Del);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn chunks_have_the_mutations_of_a_small_transaction(
            steps in prop::collection::vec((0u8..6, 0u8..12), 0..40),
            chunk_keys in 1usize..4,
            pessimistic in any::<bool>(),
        ) {
            let config = SpillConfig::tiny();
            let private = KeyRange::new(vec![4u8], vec![7u8]);
            let mut small = TxnState::default();
            let mut large = TxnState::default();
            for (action, key) in steps.into_iter().chain([(5, 0)]) {
                let key = Bytes::from(vec![key]);
                for state in [&mut small, &mut large] {
                    match action {
                        0 => state.buffer.put(key.clone(), key.clone()),
                        1 => drop(state.buffer.insert(key.clone(), key.clone(), false)),
                        2 => state.buffer.delete(key.clone()),
                        3 | 4 if !private.contains(&key) => {
                            state.locks.hold(&key, HeldLock { shared: action == 3, ..HeldLock::default() });
                        }
                        _ => {}
                    }
                }
                if action == 5 {
                    large.buffer.flush(&config);
                    large.locks.flush(&config);
                }
            }
            prop_assert_eq!(small.buffer.take(&private).is_empty(), large.buffer.take(&private).is_empty());
            prop_assert_eq!(small.buffer.is_empty(), large.buffer.is_empty());
            let writes = LargeWrites {
                writes: large.buffer.runs()[0].clone(),
                locks: large.locks.keys().frozen(),
                private: large.buffer.taken_range().cloned(),
                pessimistic,
                chunk_keys,
            };
            let summary = |item: TxnMutation| (item.key, item.op, item.value, item.action);
            let mut actual = Vec::<(Bytes, Op, Bytes, PessimisticAction)>::new();
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let (items, rest) = writes.chunk(&start).unwrap();
                actual.extend(items.into_iter().map(summary));
                next = rest;
            }
            let mut expected: Vec<_> = build_mutations(&small, pessimistic).into_iter().map(summary).collect();
            expected.sort();
            prop_assert_eq!(actual, expected);
        }
    }
}
