//! Builds the prewrite mutations of a transaction from its write buffer and locks.

use bytes::Bytes;
use rutile_proto::kvrpcpb::Op;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;

use crate::txn::transaction::TxnState;

/// The mutation of one key.
#[derive(Clone)]
pub(super) struct TxnMutation {
    pub op: Op,
    pub key: Bytes,
    pub value: Bytes,
    pub action: PessimisticAction,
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
    let action = |key: &Bytes, must_not_exist: bool| match state.locked.get(key) {
        Some(lock) if pessimistic && !lock.uncertain => PessimisticAction::DoPessimisticCheck,
        _ if must_not_exist => PessimisticAction::DoConstraintCheck,
        _ => PessimisticAction::SkipPessimisticCheck,
    };
    let mut items = Vec::with_capacity(state.buffer.iter().count() + state.locked.len());
    for (key, entry) in state.buffer.iter() {
        let op = match (&entry.value, entry.must_not_exist) {
            (Some(_), true) => Op::Insert,
            (Some(_), false) => Op::Put,
            // Pessimistic prewrites do not support `CheckNotExists`, so the store takes a lock instead.
            (None, true) if !pessimistic => Op::CheckNotExists,
            (None, _) => Op::Del,
        };
        items.push(TxnMutation {
            op,
            key: key.clone(),
            value: entry.value.clone().unwrap_or_default(),
            action: action(key, entry.must_not_exist),
        });
    }
    let unwritten = state.locked.iter().filter(|(key, _)| state.buffer.get(key).is_none());
    for (key, lock) in unwritten {
        // An uncertain lock on an unwritten key does not need to be acquired now.
        if !(pessimistic && lock.uncertain) {
            let action = action(key, false);
            let op = if lock.shared { Op::SharedLock } else { Op::Lock };
            items.push(TxnMutation { op, key: key.clone(), value: Bytes::new(), action });
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::transaction::HeldLock;

    #[test]
    fn mutation_ops_match_buffered_writes() {
        let mut state = TxnState::default();
        let b = |s: &'static str| Bytes::from_static(s.as_bytes());
        state.buffer.put(b("put"), b("v"));
        state.buffer.insert(b("insert"), b("v"), false).unwrap();
        state.buffer.insert(b("undone"), b("v"), false).unwrap();
        state.buffer.delete(b("undone"));
        state.locked.insert(b("locked"), Default::default());
        state.locked.insert(b("shared"), HeldLock { shared: true, ..Default::default() });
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
