//! The commit paths: for each, a layout of regions and the transactions that take the path in it.
//!
//! Rows 1 to 3 exist. The index lies in the first region, so most writes also change keys there. Row 3 has no
//! index entry.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use rutile_client::{CommitGate, ReadFrom, SpillConfig, TxnMode, TxnOptions};
use rutile_proto::ids::Timestamp;

use self::Action::{
    Insert, Lock, LockLongKey, LockRange, Mispredict, Predict, Probe, Read, Release, Share, ShareRange, Write,
};
use super::table::{KeySpace, Row};

/// The rows that exist at first. They are also the rows at which a region may begin.
pub(super) const INITIAL_ROWS: [Row; 3] = [1, 2, 3];

/// A statement. Ranges exclude their end.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// A snapshot read.
    Read(Row),
    /// Locks a row and appends to it.
    Write(Row),
    /// Inserts a row without looking for a duplicate first.
    Insert(Row),
    Lock(Row),
    Share(Row),
    /// Locks a row in order to release it, as READ COMMITTED does with a row that does not match.
    Probe(Row),
    Release(Row),
    /// Locks two rows in one round, and keeps the second if the first exists.
    Predict(Row, Row),
    /// Like `Predict`, with a wrong guess of the first row.
    Mispredict(Row, Row),
    /// Locks [`long_key`].
    LockLongKey,
    LockRange(Row, Row),
    ShareRange(Row, Row),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Pessimistic,
    /// A pessimistic transaction whose start timestamp comes from the pool.
    Pooled,
    Optimistic,
    /// A pessimistic transaction that reads from the local replica.
    ReplicaReader,
    /// The remaining kinds are autocommit statements.
    Autocommit,
    OptimisticAutocommit,
    Pipelined,
    Deferred,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Commit,
    /// Commits with a [`PassingDeadline`].
    CommitPastDeadline,
    XaCommit,
    XaRollback,
}

/// A fixed transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Program {
    kind: Kind,
    pub(super) actions: &'static [Action],
    pub(super) ending: Ending,
    /// Whether every write and lock spills, and is committed in a chunk of its own.
    is_large: bool,
}

impl Program {
    pub(super) const fn new(kind: Kind, actions: &'static [Action]) -> Self {
        Program { kind, actions, ending: Ending::Commit, is_large: false }
    }

    const fn ending(self, ending: Ending) -> Self {
        Program { ending, ..self }
    }

    const fn large(self) -> Self {
        Program { is_large: true, ..self }
    }

    pub(super) fn options(&self) -> TxnOptions {
        let is_optimistic = matches!(self.kind, Kind::Optimistic | Kind::OptimisticAutocommit);
        TxnOptions {
            mode: if is_optimistic { TxnMode::Optimistic } else { TxnMode::Pessimistic },
            autocommit: !matches!(
                self.kind,
                Kind::Pessimistic | Kind::Pooled | Kind::Optimistic | Kind::ReplicaReader
            ),
            lazy: self.kind == Kind::OptimisticAutocommit,
            pooled_start: self.kind == Kind::Pooled,
            read_from: if self.kind == Kind::ReplicaReader { ReadFrom::Local } else { ReadFrom::Leader },
            pipelined: self.kind == Kind::Pipelined,
            defers_write_locks: self.kind == Kind::Deferred,
            spill: self.is_large.then(SpillConfig::tiny),
            ..TxnOptions::default()
        }
    }
}

/// Returns a key in the first region that is too long for async commit. It is never written.
pub(super) fn long_key() -> Bytes {
    [&KeySpace::Rows.key(0)[..], &[b'.'; 4 << 10]].concat().into()
}

/// A deadline that passes after the first prewrite request but can be extended, so that the other requests
/// fall back to two-phase commit.
#[derive(Default)]
pub(super) struct PassingDeadline(AtomicBool);

#[async_trait]
impl CommitGate for PassingDeadline {
    fn max_commit_ts(&self) -> Timestamp {
        if self.0.swap(true, Ordering::Relaxed) { Timestamp(1) } else { Timestamp::MAX }
    }

    async fn allows_commit(&self, _: Timestamp) -> bool {
        true
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

/// The regions: the first row of each, and the index of the store that leads it.
pub(super) type Layout = &'static [(Row, usize)];

const ONE_REGION: Layout = &[(0, 0)];
const TWO_REGIONS: Layout = &[(0, 0), (2, 1)];
const TWO_REGIONS_ON_ONE_STORE: Layout = &[(0, 0), (2, 0)];
const THREE_REGIONS: Layout = &[(0, 0), (2, 1), (3, 2)];
/// The store beside the path's clients leads no region.
const TWO_REMOTE_REGIONS: Layout = &[(0, 1), (2, 2)];

pub(super) struct Path {
    pub(super) name: &'static str,
    pub(super) layout: Layout,
    /// The transactions, which run concurrently in clients of their own.
    pub(super) programs: &'static [Program],
    /// Whether the clients use the protocol for TiKV.
    pub(super) is_foreign: bool,
    /// Whether concurrent requests arrive in reverse order, with that for the primary key last.
    pub(super) is_reversed: bool,
}

const fn path(name: &'static str, layout: Layout, programs: &'static [Program]) -> Path {
    Path { name, layout, programs, is_foreign: false, is_reversed: false }
}

const fn foreign(name: &'static str, layout: Layout, programs: &'static [Program]) -> Path {
    Path { is_foreign: true, ..path(name, layout, programs) }
}

const fn reversed(name: &'static str, layout: Layout, programs: &'static [Program]) -> Path {
    Path { is_reversed: true, ..path(name, layout, programs) }
}

const fn pessimistic(actions: &'static [Action]) -> Program {
    Program::new(Kind::Pessimistic, actions)
}

const PIPELINED: Program = Program::new(Kind::Pipelined, &[Write(1)]);
/// Reads rows repeatedly, because the first reads of a region go to its leader.
pub(super) const REPLICA_READER: Program =
    Program::new(Kind::ReplicaReader, &[Read(1), Read(2), Read(3), Read(1), Read(2), Read(1), Read(3)]);

pub(super) static PATHS: &[Path] = &[
    path("one-phase", ONE_REGION, &[pessimistic(&[Write(1), Write(2)])]),
    path(
        "one-phase-optimistic",
        ONE_REGION,
        &[Program::new(Kind::OptimisticAutocommit, &[Write(1), Insert(4)])],
    ),
    path(
        "one-phase-two-reads",
        ONE_REGION,
        &[Program::new(Kind::OptimisticAutocommit, &[Lock(2), Write(1)])],
    ),
    path("one-phase-shared", ONE_REGION, &[Program::new(Kind::Autocommit, &[Write(1), Share(2)])]),
    path("one-phase-range", ONE_REGION, &[pessimistic(&[LockRange(2, 4), Write(1)])]),
    path("one-phase-remote-range", TWO_REGIONS_ON_ONE_STORE, &[pessimistic(&[LockRange(2, 4), Write(1)])]),
    path("one-phase-deferred", ONE_REGION, &[Program::new(Kind::Deferred, &[Write(1), Insert(4)])]),
    path("pipelined", ONE_REGION, &[PIPELINED, PIPELINED]),
    path("async", TWO_REGIONS, &[pessimistic(&[Write(1), Write(2)])]),
    path(
        "async-optimistic",
        THREE_REGIONS,
        &[Program::new(Kind::Optimistic, &[Write(1), Write(2), Lock(3)])],
    ),
    reversed("async-reversed", TWO_REGIONS, &[pessimistic(&[Write(1), Write(2)])]),
    path("async-deferred", TWO_REGIONS, &[Program::new(Kind::Deferred, &[Write(1), Insert(4)])]),
    path("async-pooled", TWO_REGIONS, &[Program::new(Kind::Pooled, &[Write(1), Read(3), Write(2)])]),
    path("async-mutex", TWO_REGIONS, &[pessimistic(&[Lock(2), Write(1)])]),
    path("async-new-primary", TWO_REGIONS, &[pessimistic(&[Probe(2), Write(1), Release(2), Write(2)])]),
    path("async-predicted", TWO_REGIONS, &[pessimistic(&[Predict(2, 1), Write(2), Write(1)])]),
    reversed("async-predicted-reversed", TWO_REGIONS, &[pessimistic(&[Predict(2, 1), Write(2), Write(1)])]),
    path("async-predicted-absent", TWO_REGIONS, &[pessimistic(&[Predict(4, 1), Write(1), Write(2)])]),
    path("async-mispredicted", TWO_REGIONS, &[pessimistic(&[Mispredict(2, 1), Write(2), Write(1)])]),
    path("async-shared", THREE_REGIONS, &[pessimistic(&[Write(1), Write(2), Share(3)])]),
    path("async-shared-first", TWO_REGIONS, &[pessimistic(&[Share(2), Write(1)])]),
    reversed("async-shared-reversed", THREE_REGIONS, &[pessimistic(&[Share(3), Write(1), Write(2)])]),
    path(
        "async-shared-optimistic",
        TWO_REGIONS,
        &[Program::new(Kind::OptimisticAutocommit, &[Share(2), Insert(0)])],
    ),
    path(
        "async-shared-fallback",
        TWO_REGIONS,
        &[pessimistic(&[Share(2), Write(1)]).ending(Ending::CommitPastDeadline)],
    ),
    path(
        "async-fallback",
        TWO_REGIONS,
        &[pessimistic(&[Write(1), Write(2)]).ending(Ending::CommitPastDeadline)],
    ),
    path("two-phase", TWO_REGIONS, &[pessimistic(&[Write(1), Write(5), LockLongKey])]),
    reversed(
        "two-phase-optimistic",
        TWO_REGIONS,
        &[Program::new(Kind::Optimistic, &[Write(1), Write(2), LockLongKey])],
    ),
    path("two-phase-shared", THREE_REGIONS, &[pessimistic(&[Write(1), Write(2), Share(3), LockLongKey])]),
    path("two-phase-shared-primary", TWO_REGIONS, &[pessimistic(&[Share(2), Write(1), LockLongKey])]),
    path("two-phase-range", TWO_REGIONS, &[pessimistic(&[LockRange(2, 4), Write(1)])]),
    path(
        "read-only",
        THREE_REGIONS,
        &[pessimistic(&[Share(3), ShareRange(1, 3)]), Program::new(Kind::Autocommit, &[Write(3)])],
    ),
    path("replica-read", TWO_REMOTE_REGIONS, &[REPLICA_READER]),
    path("async-replica-read", TWO_REMOTE_REGIONS, &[pessimistic(&[Write(1), Write(2)]), REPLICA_READER]),
    path("read-only-early", ONE_REGION, &[Program::new(Kind::OptimisticAutocommit, &[Lock(1)])]),
    path("xa", TWO_REGIONS, &[pessimistic(&[Write(1), Share(2)]).ending(Ending::XaCommit)]),
    path("xa-range", TWO_REGIONS, &[pessimistic(&[LockRange(2, 4), Write(1)]).ending(Ending::XaCommit)]),
    path(
        "xa-new-primary",
        ONE_REGION,
        &[pessimistic(&[Probe(2), Release(2), Write(2)]).ending(Ending::XaCommit)],
    ),
    path("xa-rollback", TWO_REGIONS, &[pessimistic(&[Write(1), Lock(2)]).ending(Ending::XaRollback)]),
    foreign("tikv-one-phase", ONE_REGION, &[pessimistic(&[Write(1), Share(2)])]),
    foreign("tikv-async", TWO_REGIONS, &[pessimistic(&[Write(1), Write(2)])]),
    foreign("tikv-scan", TWO_REGIONS, &[pessimistic(&[LockRange(2, 4), Write(1)])]),
    path("large", THREE_REGIONS, &[pessimistic(&[Write(1), Write(2), Share(3)]).large()]),
    path("large-range", TWO_REGIONS, &[pessimistic(&[LockRange(2, 4), Write(1)]).large()]),
    path("large-deferred", TWO_REGIONS, &[Program::new(Kind::Deferred, &[Write(1), Insert(4)]).large()]),
    path("large-kept-primary", TWO_REGIONS, &[pessimistic(&[Probe(2), Write(1), Release(2)]).large()]),
    reversed(
        "large-optimistic",
        TWO_REGIONS,
        &[Program::new(Kind::Optimistic, &[Write(1), Write(2)]).large()],
    ),
    path("xa-large", TWO_REGIONS, &[pessimistic(&[Write(1), Share(2)]).large().ending(Ending::XaCommit)]),
    foreign("tikv-large", TWO_REGIONS, &[pessimistic(&[Write(1), Write(2)]).large()]),
];
