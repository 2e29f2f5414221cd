//! The history of a simulation: what each transaction read and appended, and how it ended.

use std::fmt;

use rutile_proto::ids::Timestamp;

use super::table::{Element, List, Row};

/// A span of real time, on a logical clock that orders all events of the sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interval {
    pub(super) start: u64,
    pub(super) end: u64,
}

/// The guarantee of a read, which determines the instant at which it must have been current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadKind {
    /// A locking read. It is still current when its transaction commits.
    Locked,
    /// A read from the snapshot that was taken in this interval. All reads from it are current at one
    /// instant.
    Snapshot(Interval),
    /// A read of the newest version that leaves no lock. It is current at some instant of this interval.
    Latest(Interval),
}

/// The result of a read for one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observed {
    /// The row's list, which is empty if the row does not exist.
    List(List),
    /// An index scan found no entry of the row in these buckets.
    NotInBuckets(Vec<usize>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockKind {
    Key,
    Range,
    /// A key lock of TiKV's protocol. If it is lost, it is still valid as long as its key has no newer
    /// record.
    Foreign,
}

/// A lock on an existing row, which its transaction keeps to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowLock {
    pub(super) row: Row,
    pub(super) is_shared: bool,
    pub(super) kind: LockKind,
    /// The time at which the client learned that it holds the lock.
    pub(super) granted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Read(Row, Observed, ReadKind),
    Append(Row, Element),
    Lock(RowLock),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed,
    #[default]
    Aborted,
    /// The response to the commit was lost, or the client crashed while it waited.
    Undetermined,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Txn {
    /// The operations of the statements that were not rolled back, in order.
    pub(super) ops: Vec<Op>,
    pub(super) outcome: Outcome,
    /// The interval in which the transaction takes effect. It has no end if the outcome is undetermined.
    pub(super) commit: Interval,
    /// The time at which the client began to commit or prepare. Until then, it relies on its locks.
    pub(super) locks_held_until: u64,
    pub(super) start_ts: Timestamp,
    /// The commit timestamp, if the transaction has one and it is known.
    pub(super) commit_ts: Option<Timestamp>,
    /// The options, timestamps, statements and errors, for failure messages.
    pub(super) log: Vec<String>,
}

impl Txn {
    pub(super) fn appends(&self) -> impl Iterator<Item = (Row, Element)> {
        self.ops.iter().filter_map(|op| match op {
            Op::Append(row, element) => Some((*row, *element)),
            Op::Read(..) | Op::Lock(_) => None,
        })
    }

    pub(super) fn locks(&self) -> impl Iterator<Item = RowLock> {
        self.ops.iter().filter_map(|op| match op {
            Op::Lock(lock) => Some(*lock),
            Op::Read(..) | Op::Append(..) => None,
        })
    }

    pub(super) fn is_writer(&self) -> bool {
        self.appends().next().is_some()
    }
}

impl fmt::Display for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in {}..{}", self.outcome, self.commit.start, self.commit.end)?;
        self.log.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}
