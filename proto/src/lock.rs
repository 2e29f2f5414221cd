//! Properties of locks on which clients and stores agree.

use crate::kvrpcpb::LockInfo;

/// Number of keys in a prewrite request from which its transaction counts as large.
pub const LARGE_TXN_SIZE_MIN: u64 = 256;

/// Returns whether many other locks of the same transaction are likely to be near this one.
#[must_use]
pub fn is_of_large_txn(lock: &LockInfo) -> bool {
    lock.txn_size >= LARGE_TXN_SIZE_MIN
}
