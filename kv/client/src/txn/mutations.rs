//! Builds the prewrite mutations of a transaction from its write buffer and locks.

use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::Op;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;

use crate::txn::locking::HeldLock;
use crate::txn::transaction::TxnState;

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
    /// Whether another mutation detects this one's write conflicts.
    pub is_dependent: bool,
    /// Whether a prewrite request has included the mutation.
    pub is_sent: AtomicBool,
}

impl TxnMutation {
    /// Returns whether prewrite leaves a lock that the commit must remove.
    pub fn is_locked(&self) -> bool {
        self.op != Op::CheckNotExists
    }

    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// Returns the mutations for all writes and for the keys that were locked but not written.
pub(super) fn build_mutations(state: &TxnState, pessimistic: bool) -> Vec<TxnMutation> {
    let mutation = |op: Op, key: &Bytes, value: Bytes, lock: Option<&HeldLock>, must_not_exist: bool| {
        let action = match lock {
            // A locked key is not checked for existence, so one that may exist must ask for that.
            Some(lock) if pessimistic && !(must_not_exist && (lock.exists || lock.blind)) => {
                PessimisticAction::DoPessimisticCheck
            }
            _ if must_not_exist => PessimisticAction::DoConstraintCheck,
            _ => PessimisticAction::SkipPessimisticCheck,
        };
        let expected_for_update_ts =
            lock.filter(|lock| lock.forced).map_or(Timestamp::ZERO, |lock| lock.locked_at);
        TxnMutation {
            op,
            key: key.clone(),
            value,
            action,
            expected_for_update_ts,
            grant: lock.map_or(GrantId::UNSET, |lock| lock.grant),
            is_dependent: false,
            is_sent: AtomicBool::new(false),
        }
    };
    let mut items = Vec::with_capacity(state.buffer.iter().size_hint().0.max(state.locks.keys().len()));
    for (key, entry) in state.buffer.iter() {
        let op = match (&entry.value, entry.must_not_exist) {
            (Some(_), true) => Op::Insert,
            (Some(_), false) => Op::Put,
            // Pessimistic prewrites do not support `CheckNotExists`, so the store takes a lock instead.
            (None, true) if !pessimistic => Op::CheckNotExists,
            (None, _) => Op::Del,
        };
        let value = entry.value.clone().unwrap_or_default();
        let item = mutation(op, key, value, state.locks.get(key), entry.must_not_exist);
        items.push(TxnMutation { is_dependent: entry.is_dependent, ..item });
    }
    for (key, lock) in state.locks.keys().filter(|(key, _)| state.buffer.get(key).is_none()) {
        let op = if lock.shared { Op::SharedLock } else { Op::Lock };
        items.push(mutation(op, key, Bytes::new(), Some(lock), false));
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
