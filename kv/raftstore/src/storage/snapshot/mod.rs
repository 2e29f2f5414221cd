//! Raft snapshots of a region: an engine snapshot at the sender, checksummed chunks on the wire, and SST
//! files at the receiver.
//!
//! Chunk layout: CRC32 of the rest (4 bytes, little-endian) | column family (1 byte) | entries. Each entry is
//! key length | key | value length | value, with varint lengths. Keys are data keys, ascending within a
//! column family. The last chunk has the family byte `END` and holds the entry count of each column family (3
//! × 8 bytes, little-endian).

mod receive;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb;
use rutile_kv_engine::{Cf, Engine, EngineIterator, EngineSnapshot, Error, IterOptions, Result};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{PeerState, RaftApplyState, RaftSnapshotData, RegionLocalState};

use crate::keys;
use crate::region::conf_state;
use crate::registry::data_range;
pub(crate) use receive::SnapshotFiles;
pub use receive::receive;

/// Target size of a chunk.
const CHUNK_SIZE_BYTES: usize = 512 << 10;
/// Version of the chunk format.
const VERSION: u64 = 1;
/// Family byte of the last chunk.
const END: u8 = 0xFF;

/// The data source of an outgoing snapshot. Holds an engine snapshot for as long as it lives.
#[derive(Clone)]
pub struct SnapshotSource {
    snapshot: Arc<EngineSnapshot>,
    region: metapb::Region,
    cfs: Vec<Cf>,
}

impl SnapshotSource {
    /// Takes a snapshot of a region's applied state and builds its Raft message. Returns `None` if the region
    /// is absent or merging, or has a gap.
    pub(crate) fn take(engine: &Engine, region_id: RegionId) -> Result<Option<(Self, eraftpb::Snapshot)>> {
        let snapshot = Arc::new(engine.snapshot());
        let state = snapshot.get(Cf::Raft, &keys::region_state(region_id))?;
        let applied = snapshot.get(Cf::Raft, &keys::apply_state(region_id))?;
        let Some(state) = state else { return Ok(None) };
        let Some(applied) = applied else { return Ok(None) };
        let corrupt =
            |kind| Error::Corruption(format!("the {kind} state of region {region_id} cannot be decoded"));
        let state = RegionLocalState::decode(state).map_err(|_| corrupt("region"))?;
        let applied = RaftApplyState::decode(applied).map_err(|_| corrupt("apply"))?;
        if state.state() != PeerState::Normal {
            return Ok(None);
        }
        let region = state.region.unwrap_or_default();
        let (start, end) = data_range(&region);
        if Cf::DATA.into_iter().any(|cf| snapshot.gap_in(cf, &start, &end).is_some()) {
            return Ok(None);
        }
        let mut source = Self { snapshot, region, cfs: Vec::new() };
        for cf in Cf::DATA {
            if source.iter(cf).seek_to_first()? {
                source.cfs.push(cf);
            }
        }
        let data = RaftSnapshotData {
            region: Some(source.region.clone()),
            version: VERSION,
            cfs: source.cfs.iter().map(|cf| cf.name().to_owned()).collect(),
        };
        let mut raft = eraftpb::Snapshot { data: data.encode_to_vec().into(), ..Default::default() };
        let metadata = raft.mut_metadata();
        metadata.index = applied.applied_index;
        metadata.term = applied.commit_term;
        metadata.set_conf_state(conf_state(&source.region));
        Ok(Some((source, raft)))
    }

    fn iter(&self, cf: Cf) -> EngineIterator {
        let (start, end) = data_range(&self.region);
        let options =
            IterOptions { lower: start.into(), upper: end.into(), skip_cache: true, ..Default::default() };
        self.snapshot.iter(cf, options)
    }

    /// Returns an iterator that lazily reads the chunks in order.
    #[must_use]
    pub fn chunks(self) -> SnapshotChunks {
        SnapshotChunks { source: self, cf: 0, iter: None, counts: [0; 3], ended: false }
    }
}

/// Iterator over the chunks of a snapshot.
pub struct SnapshotChunks {
    source: SnapshotSource,
    cf: usize,
    iter: Option<EngineIterator>,
    counts: [u64; 3],
    ended: bool,
}

impl SnapshotChunks {
    fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        while let Some(cf) = self.source.cfs.get(self.cf).copied() {
            let mut iter = match self.iter.take() {
                Some(iter) => iter,
                None => {
                    let mut iter = self.source.iter(cf);
                    iter.seek_to_first()?;
                    iter
                }
            };
            let mut chunk = vec![0, 0, 0, 0, cf as u8];
            while iter.valid() && chunk.len() < CHUNK_SIZE_BYTES {
                put_bytes(&mut chunk, iter.key());
                put_bytes(&mut chunk, iter.value());
                self.counts[cf as usize] += 1;
                iter.next()?;
            }
            if iter.valid() {
                self.iter = Some(iter);
            } else {
                self.cf += 1;
            }
            if chunk.len() > 5 {
                return Ok(Some(with_checksum(chunk)));
            }
        }
        if self.ended {
            return Ok(None);
        }
        self.ended = true;
        let mut chunk = vec![0, 0, 0, 0, END];
        self.counts.iter().for_each(|n| chunk.extend_from_slice(&n.to_le_bytes()));
        Ok(Some(with_checksum(chunk)))
    }
}

impl Iterator for SnapshotChunks {
    type Item = Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

fn put_bytes(chunk: &mut Vec<u8>, bytes: &[u8]) {
    prost::encoding::encode_varint(bytes.len() as u64, chunk);
    chunk.extend_from_slice(bytes);
}

fn with_checksum(mut chunk: Vec<u8>) -> Bytes {
    let crc = crc32fast::hash(&chunk[4..]);
    chunk[..4].copy_from_slice(&crc.to_le_bytes());
    chunk.into()
}
