//! Commands stored in PD's Raft log, and the snapshot format.

use bytes::Bytes;
use rutile_proto::etcdserverpb::{TxnRequest, TxnResponse};

/// A Raft log entry, applied atomically.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LogCommand {
    /// The operation to apply.
    #[prost(oneof = "CommandOp", tags = "1, 2, 3, 4, 5")]
    pub op: Option<CommandOp>,
}

/// The operation in a log entry.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum CommandOp {
    /// Changes PD's internal records.
    #[prost(message, tag = "1")]
    System(SystemBatch),
    /// A transaction of the etcd service; a single Put or DeleteRange is a transaction of one operation.
    #[prost(message, tag = "2")]
    Etcd(TxnRequest),
    /// Grants a lease.
    #[prost(message, tag = "3")]
    LeaseGrant(LeaseGrant),
    /// Revokes a lease and deletes its keys.
    #[prost(message, tag = "4")]
    LeaseRevoke(LeaseRevoke),
    /// Discards versions of etcd keys below the given revision.
    #[prost(int64, tag = "5")]
    Compact(i64),
}

/// A conditional batch of changes to PD's internal records.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SystemBatch {
    /// Preconditions. Nothing is changed unless all of them hold.
    #[prost(message, repeated, tag = "1")]
    pub conditions: Vec<Precondition>,
    /// Records to write.
    #[prost(message, repeated, tag = "2")]
    pub puts: Vec<Pair>,
    /// Records to remove.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub deletes: Vec<Bytes>,
    /// Monotonic big-endian integers, each written only if it is larger than the stored value.
    #[prost(message, repeated, tag = "4")]
    pub raises: Vec<Pair>,
}

impl SystemBatch {
    /// Writes one record.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.puts.push(Pair { key: key.into(), value: value.into() });
        self
    }

    /// Raises an integer record to at least `value`.
    #[must_use]
    pub fn raise(mut self, key: impl Into<Bytes>, value: u64) -> Self {
        self.raises.push(Pair { key: key.into(), value: value.to_be_bytes().to_vec().into() });
        self
    }

    /// Removes one record.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.deletes.push(key.into());
        self
    }

    /// Requires a record to have the value `expected`, or not to exist if it is `None`.
    #[must_use]
    pub fn when(mut self, key: impl Into<Bytes>, expected: Option<Bytes>) -> Self {
        self.conditions.push(Precondition { key: key.into(), expected });
        self
    }
}

/// A precondition on the value of a record.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Precondition {
    /// Key of the record.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The expected value, or `None` if the record must not exist.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub expected: Option<Bytes>,
}

/// A key and its value.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Pair {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// Command that grants a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseGrant {
    /// Lease id, chosen by the proposer.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
}

/// Command that revokes a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseRevoke {
    /// Lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// Result of applying a command.
#[derive(Clone, Debug, PartialEq)]
pub enum ApplyResult {
    /// Result of a system batch.
    System {
        /// Whether the preconditions held and the batch was applied.
        applied: bool,
    },
    /// Response of an etcd transaction.
    Etcd(TxnResponse),
    /// Result of a lease grant: `false` if the id was taken.
    LeaseGranted(bool),
    /// Result of a lease revocation: `false` if the lease did not exist.
    LeaseRevoked(bool),
    /// The history was compacted.
    Compacted,
    /// The command was rejected with this etcd error message; nothing was changed.
    Rejected(String),
}

/// The complete state machine, as stored in a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StateImage {
    /// PD's internal records.
    #[prost(message, repeated, tag = "1")]
    pub system: Vec<Pair>,
    /// The keys of the etcd service.
    #[prost(message, repeated, tag = "2")]
    pub keys: Vec<rutile_proto::mvccpb::KeyValue>,
    /// Leases of the etcd service.
    #[prost(message, repeated, tag = "3")]
    pub leases: Vec<LeaseGrant>,
    /// Revision of the etcd service.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// All changes of the etcd service since the compaction, oldest first.
    #[prost(message, repeated, tag = "5")]
    pub events: Vec<rutile_proto::mvccpb::Event>,
    /// Versions below this revision have been discarded.
    #[prost(int64, tag = "6")]
    pub compacted_revision: i64,
}
