//! Transactions over the cluster: snapshots, scans, optimistic and pessimistic transactions, lock resolution.
//!
//! Source: Percolator (OSDI '10) and TiKV's extensions of it: pessimistic locks, async commit, one-phase
//! commit.
//!
//! The modules import each other in one direction, which the layering test enforces. From the bottom up:
//!
//! | Layer | Modules | Main types |
//! |---|---|---|
//! | Shared by a client | `txn_core`, `resolver`, `safe_point`, `snapshot` | `TxnCore`, [`Snapshot`] |
//! | State of a transaction | `membuffer`, `lock_owner`, `state`, `timestamps`, `context` | `TxnState`, `TxnContext` |
//! | Reads and spilling | `scanner`, `read_set`, `view`, `overlay`, `spilling` | [`ReadView`], [`Overlay`] |
//! | Locking | `locking` | [`Locker`] |
//! | Ending a transaction | `mutations`, `committer`, `prepared` | `Committer`, [`PreparedTransaction`] |
//! | The API | `transaction` | [`Transaction`] |

use bytes::Bytes;
use rutile_proto::ids::Timestamp;

mod active_ts;
mod committer;
mod context;
mod copr;
mod copr_cache;
mod gate;
pub(crate) mod gc;
pub(crate) mod heartbeat;
mod lock_owner;
mod locking;
mod membuffer;
mod mutations;
mod options;
mod overlay;
mod page_limits;
mod prepared;
mod private;
mod read_indexes;
mod read_set;
pub(crate) mod resolver;
mod safe_point;
mod scanner;
mod snapshot;
mod spilling;
mod state;
mod timestamps;
mod transaction;
mod txn_core;
mod view;

pub use copr::{CoprPage, CoprRequest, CoprStats, CoprStream};
pub use gate::CommitGate;
pub use locking::{
    AbsentKey, GrantedLock, KeyLock, LockOptions, LockScanOptions, LockScanner, LockWait, LockedPair,
    LockedRanges, LockedValue, Locker,
};
pub use options::{Savepoint, TxnMode, TxnOptions};
pub use overlay::Overlay;
pub use prepared::{PreparedTransaction, PrivateWrites};
pub use private::PrivateKeys;
pub use read_indexes::ExpectedReads;
pub use scanner::TxnScanner;
pub use snapshot::Snapshot;
pub use state::{RangeSlot, ScanFilter, TxnPhase, TxnProgress};
pub use transaction::Transaction;
pub(crate) use txn_core::TxnCore;
pub use txn_core::{LockWaitStats, LongWait};
pub use view::ReadView;

/// Size at which a store ends a multi-pair response.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvPair {
    /// The key.
    pub key: Bytes,
    /// The value, which is empty in key-only scans.
    pub value: Bytes,
}

/// Options of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// Maximum total number of pairs, or `None` for no limit.
    pub limit: Option<usize>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Returns only the keys written after this timestamp, including deleted ones, without values. Not
    /// supported in reverse scans.
    pub changed_since: Option<Timestamp>,
}
