//! Lock diagnostics: the locks of a transaction, the deadlock that ended it, and statistics of lock waits.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use rutile_base::cpu;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{LockReadRequest, LockReadResponse, WaitForEntry};

use super::Locker;
use crate::txn::TxnMode;
use crate::txn::context::TxnContext;

/// A lock that a transaction holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedLock {
    /// The locked key, or the start of the locked range.
    pub key: Bytes,
    /// The exclusive end of a locked range, or `None` for a key lock.
    pub end: Option<Bytes>,
    /// Whether others may lock the key for reading. That is always so for a range lock.
    pub shared: bool,
}

/// Records a lock request and its response.
pub(super) struct RequestRecorder<'a> {
    txn: &'a TxnContext,
    /// Whether the request continues the wait of an earlier one.
    is_resumed: bool,
}

impl<'a> RequestRecorder<'a> {
    pub fn new(txn: &'a TxnContext, request: &LockReadRequest) -> Self {
        let is_resumed = request.wait_ticket != 0;
        let shared = request.scan.as_ref().is_some_and(|scan| scan.shared)
            || request.keys.first().is_some_and(|key| key.shared);
        txn.with_state(|state| state.last_request.shared = shared);
        if is_resumed {
            txn.core().lock_waits.current.fetch_add(1, Ordering::Relaxed);
        }
        RequestRecorder { txn, is_resumed }
    }

    pub fn finish(self, response: &LockReadResponse) {
        if let Some(deadlock) = response.error.as_ref().and_then(|error| error.deadlock.as_ref()) {
            self.txn.with_state(|state| state.last_request.deadlock.clone_from(&deadlock.wait_chain));
        }
        if response.wait_us == 0 {
            return;
        }
        let total_us = self.txn.with_state(|state| {
            state.locks.has_waited = true;
            let last = &mut state.last_request;
            last.wait_us = response.wait_us + if self.is_resumed { last.wait_us } else { 0 };
            last.wait_us
        });
        cpu::with_current(|task| task.add_lock_waits(u64::from(!self.is_resumed), response.wait_us));
        let stats = &self.txn.core().lock_waits;
        stats.waits.fetch_add(u64::from(!self.is_resumed), Ordering::Relaxed);
        stats.time_us.fetch_add(response.wait_us, Ordering::Relaxed);
        stats.time_us_max.fetch_max(total_us, Ordering::Relaxed);
    }
}

impl Drop for RequestRecorder<'_> {
    fn drop(&mut self) {
        if self.is_resumed {
            self.txn.core().lock_waits.current.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Locker {
    /// Returns at most `limit` of the transaction's locks, the key locks first. An optimistic transaction has
    /// none.
    #[must_use]
    pub fn granted_locks(&self, limit: usize) -> Vec<GrantedLock> {
        if self.txn.mode() == TxnMode::Optimistic {
            return Vec::new();
        }
        self.txn.with_state(|state| {
            let (keys, _) = state.locks.keys().page(&KeyRange::default(), false, limit.max(1));
            let keys =
                keys.into_iter().map(|(key, lock)| GrantedLock { key, end: None, shared: lock.shared });
            let ranges = state.locks.range_locks().into_iter();
            let ranges =
                ranges.map(|lock| GrantedLock { key: lock.start_key, end: Some(lock.end_key), shared: true });
            keys.chain(ranges).take(limit).collect()
        })
    }

    /// Returns the number of key locks and range locks that the transaction holds.
    #[must_use]
    pub fn lock_count(&self) -> usize {
        match self.txn.mode() {
            TxnMode::Optimistic => 0,
            TxnMode::Pessimistic => {
                self.txn.with_state(|state| state.locks.key_count() + state.locks.range_locks().len())
            }
        }
    }

    /// Returns whether the last lock request asked for a shared lock.
    #[must_use]
    pub fn requests_shared_lock(&self) -> bool {
        self.txn.with_state(|state| state.last_request.shared)
    }

    /// Takes the cycle of waits of which the transaction was the victim. Its own wait is the last. The result
    /// is empty if there was no deadlock.
    #[must_use]
    pub fn take_deadlock(&self) -> Vec<WaitForEntry> {
        self.txn.with_state(|state| std::mem::take(&mut state.last_request.deadlock))
    }
}
