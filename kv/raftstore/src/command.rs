//! Encoding of Raft log entries.
//!
//! Layout: kind (1 byte) | epoch version (varint) | body. The body of a write is a list of changes, each
//! encoded as `op << 4 | cf` (1 byte) | length (varint) | bytes | length (varint) | bytes. The body of a
//! split is a protobuf message. An empty entry is the no-op that a new leader appends.

use bytes::Bytes;
use prost::Message as _;
use rutile_kv_engine::Cf;
use rutile_proto::ids::Timestamp;
use rutile_proto::raft_serverpb::IngestCommand;

use super::api::{Modify, WriteData};

/// First byte of a write whose effect does not depend on the engine's contents.
pub(crate) const KIND_WRITE: u8 = 1;
/// First byte of a [`SplitCommand`].
pub(crate) const KIND_SPLIT: u8 = 2;
/// First byte of a [`PrepareMergeCommand`].
pub(crate) const KIND_PREPARE_MERGE: u8 = 3;
/// First byte of a [`CommitMergeCommand`].
pub const KIND_COMMIT_MERGE: u8 = 4;
const KIND_ROLLBACK_MERGE: u8 = 5;
/// First byte of an entry at which every peer computes a checksum of its data.
pub(crate) const KIND_COMPUTE_HASH: u8 = 6;
const KIND_VERIFY_HASH: u8 = 7;
/// First byte of an [`IngestCommand`].
pub const KIND_INGEST: u8 = 8;
/// First byte of a GC write, whose effect depends on the engine's contents.
pub(crate) const KIND_GC: u8 = 9;
const KIND_HANDOVER: u8 = 10;
const KIND_GC_PROGRESS: u8 = 11;
const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;
const OP_DELETE_RANGE: u8 = 3;
const OP_DELETE_VERSIONS: u8 = 4;

/// A decoded entry. Slices borrow from the entry's data.
#[derive(Debug, PartialEq)]
pub enum RaftCommand<'a> {
    /// Nothing to do.
    Noop,
    /// Changes to the region's data.
    Write { version: u64, changes: ModifyIter<'a> },
    /// A split of the region.
    Split { version: u64, split: SplitCommand },
    /// The region is about to be merged into another.
    PrepareMerge { version: u64, prepare: PrepareMergeCommand },
    /// Another region is merged into this region.
    CommitMerge { version: u64, commit: CommitMergeCommand },
    /// The merge is aborted.
    RollbackMerge { version: u64 },
    /// Every peer computes a checksum of its data at this index, excluding versions that compaction may drop
    /// at this safe point.
    ComputeHash { safe_point: Timestamp },
    /// The leader's checksum at `index`, which followers compare with their own.
    VerifyHash { index: u64, hash: u64 },
    /// Every peer ingests its store's copies of the SST files.
    Ingest { version: u64, ingest: IngestCommand },
    /// The leader's in-memory state for its successor. An empty state revokes the previous one.
    Handover { version: u64, state: &'a [u8] },
    /// The leader has begun, continued or finished a sweep for garbage.
    GcProgress { version: u64, report: GcProgressCommand },
}

/// One change of a write, borrowed from the entry. Keys are encoded.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
pub enum ModifyRef<'a> {
    Put(Cf, &'a [u8], &'a [u8]),
    Delete(Cf, &'a [u8]),
    DeleteRange(Cf, &'a [u8], &'a [u8]),
    DeleteVersions(&'a [u8]),
}

/// Splits a region. The original region keeps its ID and the last key range.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SplitCommand {
    /// One per new region, in key order.
    #[prost(message, repeated, tag = "1")]
    pub(crate) new_regions: Vec<NewRegion>,
}

/// A new region that ends at `end_key` and starts where the previous one ends.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NewRegion {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) end_key: Bytes,
    #[prost(uint64, tag = "2")]
    pub(crate) region_id: u64,
    /// Parallel to the peers of the region being split.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) peer_ids: Vec<u64>,
}

/// Stops the source region from accepting writes so that it can be merged.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PrepareMergeCommand {
    /// The source's configuration version.
    #[prost(uint64, tag = "1")]
    pub(crate) conf_ver: u64,
    /// Every peer of the source has its log up to this index.
    #[prost(uint64, tag = "2")]
    pub(crate) min_index: u64,
    /// The target region, as it must be when the merge is committed.
    #[prost(message, optional, tag = "3")]
    pub(crate) target: Option<rutile_proto::metapb::Region>,
}

/// Merges an adjacent source region into the target.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommitMergeCommand {
    /// The target's configuration version.
    #[prost(uint64, tag = "1")]
    pub(crate) conf_ver: u64,
    /// The target's epoch version.
    #[prost(uint64, tag = "2")]
    pub(crate) version: u64,
    /// The source region after it applied `PrepareMerge`.
    #[prost(message, optional, tag = "3")]
    pub(crate) source: Option<rutile_proto::metapb::Region>,
    /// Index of the `PrepareMerge` entry in the source's log.
    #[prost(uint64, tag = "4")]
    pub(crate) commit: u64,
    /// The source's encoded Raft entries after `min_index` up to `commit`, or fewer if the log was truncated.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(crate) entries: Vec<Bytes>,
    /// Every peer of the source has its log up to this index.
    #[prost(uint64, tag = "6")]
    pub(crate) min_index: u64,
}

/// The state of a region's last sweep for garbage. Every replica stores it, so that a new or restarted leader
/// continues. It only schedules work: what a sweep removes depends on the safe point alone.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GcProgress {
    /// The safe point of the sweep.
    #[prost(uint64, tag = "1")]
    pub safe_point: u64,
    /// The encoded key at which the sweep continues, unless it has finished.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub resume_key: Option<Bytes>,
    /// Number of records that the sweep has read.
    #[prost(uint64, tag = "3")]
    pub records: u64,
    /// Number of those records that remain, but are garbage or will be.
    #[prost(uint64, tag = "4")]
    pub pending_garbage: u64,
    /// Timestamp of the newest of those records above the safe point, or zero.
    #[prost(uint64, tag = "5")]
    pub newest_ts: u64,
    /// Approximate number of write records that were added since the sweep began. Each replica counts them
    /// itself.
    #[prost(uint64, tag = "6")]
    pub written: u64,
    /// Whether the sweep leaves the garbage that compaction can drop.
    #[prost(bool, tag = "7")]
    pub rely_on_compaction: bool,
    /// Number of the records read that are garbage, whether the sweep or a compaction removes them.
    #[prost(uint64, tag = "8")]
    pub expired: u64,
}

/// Replaces the region's [`GcProgress`], apart from its count of written records.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GcProgressCommand {
    #[prost(message, optional, tag = "1")]
    pub(crate) progress: Option<GcProgress>,
    /// Whether a new sweep begins, which resets that count.
    #[prost(bool, tag = "2")]
    pub(crate) begins: bool,
}

/// Context of a configuration change entry: the peers that its IDs refer to. Valid at one epoch only.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConfChangeContext {
    #[prost(uint64, tag = "1")]
    pub(crate) conf_ver: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) version: u64,
    /// Parallel to the changes of the entry.
    #[prost(message, repeated, tag = "3")]
    pub(crate) peers: Vec<rutile_proto::metapb::Peer>,
}

/// A log entry cannot be decoded, which means that the log is corrupt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed raft log entry")]
pub struct MalformedEntry;

fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

fn take_varint(input: &mut &[u8]) -> Result<u64, MalformedEntry> {
    let mut n = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = input.split_first().ok_or(MalformedEntry)?;
        *input = rest;
        n |= u64::from(byte & 0x7F) << shift;
        if *byte < 0x80 {
            return Ok(n);
        }
    }
    Err(MalformedEntry)
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], MalformedEntry> {
    let len = take_varint(input)? as usize;
    let (bytes, rest) = input.split_at_checked(len).ok_or(MalformedEntry)?;
    *input = rest;
    Ok(bytes)
}

/// Encodes a write proposed at the given epoch version.
pub(crate) fn encode_write(version: u64, data: &WriteData) -> Vec<u8> {
    let mut out = Vec::with_capacity(12 + data.size_bytes() + 7 * data.modifies.len());
    out.push(KIND_WRITE);
    put_varint(&mut out, version);
    for modify in &data.modifies {
        match modify {
            Modify::Put(cf, key, value) => {
                out.push(OP_PUT << 4 | *cf as u8);
                put_bytes(&mut out, key);
                put_bytes(&mut out, value);
            }
            Modify::Delete(cf, key) => {
                out.push(OP_DELETE << 4 | *cf as u8);
                put_bytes(&mut out, key);
            }
            Modify::DeleteVersions(key) => {
                out[0] = KIND_GC;
                out.push(OP_DELETE_VERSIONS << 4 | Cf::Write as u8);
                put_bytes(&mut out, key);
            }
            Modify::DeleteRange(cf, start, end) => {
                out.push(OP_DELETE_RANGE << 4 | *cf as u8);
                put_bytes(&mut out, start);
                put_bytes(&mut out, end);
            }
        }
    }
    out
}

/// Encodes a split proposed at the given epoch version.
pub(crate) fn encode_split(version: u64, split: &SplitCommand) -> Vec<u8> {
    let mut out = vec![KIND_SPLIT];
    put_varint(&mut out, version);
    out.extend_from_slice(&split.encode_to_vec());
    out
}

/// Encodes a `PrepareMerge` proposed at the given epoch version of the source.
pub(crate) fn encode_prepare_merge(version: u64, prepare: &PrepareMergeCommand) -> Vec<u8> {
    encode_message(KIND_PREPARE_MERGE, version, prepare)
}

/// Encodes a `CommitMerge` proposed at the target's epoch version.
pub(crate) fn encode_commit_merge(commit: &CommitMergeCommand) -> Vec<u8> {
    encode_message(KIND_COMMIT_MERGE, commit.version, commit)
}

/// Encodes a `RollbackMerge` proposed at the given epoch version of the source.
pub(crate) fn encode_rollback_merge(version: u64) -> Vec<u8> {
    let mut out = vec![KIND_ROLLBACK_MERGE];
    put_varint(&mut out, version);
    out
}

/// Encodes an SST ingestion proposed at the given epoch version.
pub(crate) fn encode_ingest(version: u64, ingest: &IngestCommand) -> Vec<u8> {
    encode_message(KIND_INGEST, version, ingest)
}

/// Encodes the progress of a sweep, proposed at the given epoch version.
pub(crate) fn encode_gc_progress(version: u64, report: &GcProgressCommand) -> Vec<u8> {
    encode_message(KIND_GC_PROGRESS, version, report)
}

/// Encodes a handover proposed at the given epoch version.
pub(crate) fn encode_handover(version: u64, state: &[u8]) -> Vec<u8> {
    let mut out = vec![KIND_HANDOVER];
    put_varint(&mut out, version);
    out.extend_from_slice(state);
    out
}

/// Encodes the entry at which every peer computes a checksum of its data.
pub(crate) fn encode_compute_hash(safe_point: Timestamp) -> Vec<u8> {
    let mut out = vec![KIND_COMPUTE_HASH];
    put_varint(&mut out, safe_point.0);
    out
}

/// Encodes the entry that carries the leader's checksum at `index`.
pub(crate) fn encode_verify_hash(index: u64, hash: u64) -> Vec<u8> {
    let mut out = vec![KIND_VERIFY_HASH];
    put_varint(&mut out, index);
    put_varint(&mut out, hash);
    out
}

fn encode_message(kind: u8, version: u64, message: &impl prost::Message) -> Vec<u8> {
    let mut out = vec![kind];
    put_varint(&mut out, version);
    out.extend_from_slice(&message.encode_to_vec());
    out
}

/// Decodes the data of a log entry.
///
/// # Errors
///
/// Fails if the data is truncated or of an unknown kind.
pub fn decode(data: &[u8]) -> Result<RaftCommand<'_>, MalformedEntry> {
    let Some((kind, mut rest)) = data.split_first() else { return Ok(RaftCommand::Noop) };
    let version = take_varint(&mut rest)?;
    match *kind {
        KIND_WRITE | KIND_GC => Ok(RaftCommand::Write { version, changes: ModifyIter { rest } }),
        KIND_SPLIT => {
            let split = SplitCommand::decode(rest).map_err(|_| MalformedEntry)?;
            Ok(RaftCommand::Split { version, split })
        }
        KIND_PREPARE_MERGE => {
            let prepare = PrepareMergeCommand::decode(rest).map_err(|_| MalformedEntry)?;
            Ok(RaftCommand::PrepareMerge { version, prepare })
        }
        KIND_COMMIT_MERGE => {
            let commit = CommitMergeCommand::decode(rest).map_err(|_| MalformedEntry)?;
            Ok(RaftCommand::CommitMerge { version, commit })
        }
        KIND_ROLLBACK_MERGE => Ok(RaftCommand::RollbackMerge { version }),
        KIND_COMPUTE_HASH => Ok(RaftCommand::ComputeHash { safe_point: Timestamp(version) }),
        KIND_VERIFY_HASH => Ok(RaftCommand::VerifyHash { index: version, hash: take_varint(&mut rest)? }),
        KIND_INGEST => {
            let ingest = IngestCommand::decode(rest).map_err(|_| MalformedEntry)?;
            Ok(RaftCommand::Ingest { version, ingest })
        }
        KIND_HANDOVER => Ok(RaftCommand::Handover { version, state: rest }),
        KIND_GC_PROGRESS => {
            let report = GcProgressCommand::decode(rest).map_err(|_| MalformedEntry)?;
            Ok(RaftCommand::GcProgress { version, report })
        }
        _ => Err(MalformedEntry),
    }
}

/// Iterator that lazily decodes the changes of a write.
#[derive(Debug, PartialEq, Clone)]
pub struct ModifyIter<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for ModifyIter<'a> {
    type Item = Result<ModifyRef<'a>, MalformedEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        let (tag, rest) = self.rest.split_first()?;
        self.rest = rest;
        let change = self.decode_modify(*tag);
        if change.is_err() {
            self.rest = &[];
        }
        Some(change)
    }
}

impl<'a> ModifyIter<'a> {
    fn decode_modify(&mut self, tag: u8) -> Result<ModifyRef<'a>, MalformedEntry> {
        let cf = Cf::from_u8(tag & 0xF).ok_or(MalformedEntry)?;
        let key = take_bytes(&mut self.rest)?;
        match tag >> 4 {
            OP_PUT => Ok(ModifyRef::Put(cf, key, take_bytes(&mut self.rest)?)),
            OP_DELETE => Ok(ModifyRef::Delete(cf, key)),
            OP_DELETE_VERSIONS => Ok(ModifyRef::DeleteVersions(key)),
            OP_DELETE_RANGE => Ok(ModifyRef::DeleteRange(cf, key, take_bytes(&mut self.rest)?)),
            _ => Err(MalformedEntry),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn modify() -> impl Strategy<Value = Modify> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
        let cf = || prop_oneof![Just(Cf::Default), Just(Cf::Lock), Just(Cf::Write)];
        prop_oneof![
            (cf(), bytes(), bytes()).prop_map(|(cf, k, v)| Modify::Put(cf, k, v)),
            (cf(), bytes()).prop_map(|(cf, k)| Modify::Delete(cf, k)),
            bytes().prop_map(Modify::DeleteVersions),
            (cf(), bytes(), bytes()).prop_map(|(cf, k, v)| Modify::DeleteRange(cf, k, v)),
        ]
    }

    proptest! {
        #[test]
        fn writes_round_trip(version: u64, modifies in proptest::collection::vec(modify(), 0..20)) {
            let data = WriteData::new(modifies);
            let entry = encode_write(version, &data);
            let Ok(RaftCommand::Write { version: decoded, changes }) = decode(&entry) else { panic!("not a write") };
            prop_assert_eq!(decoded, version);
            let copy = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
            let round_tripped: Vec<Modify> = changes
                .map(|c| match c.unwrap() {
                    ModifyRef::Put(cf, k, v) => Modify::Put(cf, copy(k), copy(v)),
                    ModifyRef::Delete(cf, k) => Modify::Delete(cf, copy(k)),
                    ModifyRef::DeleteVersions(k) => Modify::DeleteVersions(copy(k)),
                    ModifyRef::DeleteRange(cf, s, e) => Modify::DeleteRange(cf, copy(s), copy(e)),
                })
                .collect();
            prop_assert_eq!(round_tripped, data.modifies);
        }

        #[test]
        fn garbage_never_panics(data in proptest::collection::vec(any::<u8>(), 0..100)) {
            if let Ok(RaftCommand::Write { changes, .. }) = decode(&data) {
                changes.for_each(drop);
            }
        }
    }

    #[test]
    fn splits_round_trip() {
        let new_region = NewRegion { end_key: Bytes::from_static(b"k"), region_id: 7, peer_ids: vec![8] };
        let split = SplitCommand { new_regions: vec![new_region] };
        assert_eq!(decode(&encode_split(3, &split)), Ok(RaftCommand::Split { version: 3, split }));
        assert_eq!(decode(b""), Ok(RaftCommand::Noop));
    }
}
