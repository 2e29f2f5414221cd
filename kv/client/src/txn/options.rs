//! The options of a transaction, and its savepoints.

use std::sync::Arc;

use rutile_base::MemoryBudget;
use rutile_proto::ids::Timestamp;

use crate::read_from::ReadFrom;
use crate::spill::SpillConfig;

/// The concurrency control mode, which determines when conflicts are detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnMode {
    /// Conflicts are detected at commit. [`Locker::lock_keys`](crate::Locker::lock_keys) adds keys to that
    /// check.
    #[default]
    Optimistic,
    /// Conflicts are detected when [`Locker::lock_keys`](crate::Locker::lock_keys) locks a key, before it is
    /// written.
    Pessimistic,
}

/// Options for beginning a transaction.
#[derive(Clone, Debug, Default)]
pub struct TxnOptions {
    /// Optimistic or pessimistic.
    pub mode: TxnMode,
    /// Start timestamp to use instead of allocating one.
    pub start_ts: Option<Timestamp>,
    /// Whether to allocate the start timestamp only when it is first needed. An optimistic autocommit
    /// transaction then reads its first locked key while it waits for the timestamp, and later fails with
    /// `WriteConflict` if the key has changed in between.
    pub lazy: bool,
    /// Whether a lazy transaction waits for its start timestamp before its first locking read, instead of
    /// reading meanwhile.
    pub disables_early_read: bool,
    /// Whether the start timestamp may come from a pool, which saves a request. A pooled timestamp can
    /// precede commits that finished before the transaction began, so it serves only to identify the
    /// transaction. This has no effect on TiKV, or in an optimistic or autocommit transaction, whose start
    /// timestamp is also its snapshot or the bound of its commit.
    pub pooled_start: bool,
    /// Whether the transaction is an autocommit statement. Unless it has waited for a lock, its commit need
    /// not be ordered after commits that finished while it ran, which saves a TSO request.
    ///
    /// In optimistic mode it also never waits for a lock. Where a pessimistic transaction would wait, its
    /// locking reads and its commit roll it back and fail with `WriteConflict`, and the caller should run it
    /// again pessimistically. Locking reads that cannot detect other locks always fail in this way. Those are
    /// scans, and all locking reads on TiKV.
    pub autocommit: bool,
    /// Whether an optimistic autocommit transaction waits for locks like any other optimistic transaction.
    pub waits_for_locks: bool,
    /// Whether a pessimistic transaction leaves the keys that it writes unlocked until it has to wait for a
    /// lock. If a written key turns out to be locked or a duplicate, either then or at commit, the
    /// transaction fails with `WriteConflict` without having waited. The caller should run it again without
    /// this option.
    pub defers_write_locks: bool,
    /// Whether a pessimistic transaction may lock and read keys whose previous commit is not durable yet, and
    /// whether others may likewise build on its own one-phase commit before that commit is durable.
    /// Successive writers of a key then share an fsync.
    ///
    /// The caller must not reveal anything that it has read until the commit or
    /// [`Locker::confirm_reads`](crate::Locker::confirm_reads) has succeeded. After `LockLost`, which even a
    /// region split can cause, it should run again without this option.
    pub pipelined: bool,
    /// The replicas that serve the transaction's reads. Locking reads always go to the leader.
    pub read_from: ReadFrom,
    /// Maximum time for which the commit waits for locks on keys that it has not locked itself. `None` means
    /// the write backoff budget.
    pub lock_wait_ms: Option<u64>,
    /// Whether to commit even if the stores' disks are almost full. Meant for small essential writes and for
    /// writes that free space.
    pub allow_on_almost_full: bool,
    /// Whether [`TxnOptions::allow_on_almost_full`] holds only while half of the stores' reserve is free,
    /// because the transaction is large. Not for TiKV.
    pub spares_reserve: bool,
    /// When the writes and key locks spill to local disk, or `None` to keep them in memory. See
    /// [`Transaction::spill_if_needed`](crate::Transaction::spill_if_needed).
    pub spill: Option<SpillConfig>,
    /// The budget that a transaction which can spill is charged to, or `None` for the budget of the process.
    /// When the budget is short, the transaction spills earlier instead of failing.
    pub memory_budget: Option<Arc<MemoryBudget>>,
}

/// A point to which writes can be rolled back. Rolling back to it invalidates all later savepoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(pub(super) usize);
