//! Encryption of the entries of the Raft log.
//!
//! raft-engine stores an entry with only the index and, as its data, the whole original entry, sealed with
//! AES-GCM. Its framing and checksums stay readable, so that torn writes and damage are recognized as without
//! encryption. A cipher beneath the files would hide them, and would reuse its key stream after a torn tail
//! is cut off.

use protobuf::Message as _;
use raft::eraftpb::Entry;
use rutile_encryption::DataKey;
use rutile_proto::ids::RegionId;

use super::COMPRESSED_BYTES_MIN;

/// A level of Zstandard that is about as fast as LZ4.
const COMPRESSION_LEVEL: i32 = -3;

/// Binds a sealed entry to its place.
fn context(region_id: RegionId, index: u64) -> [u8; 16] {
    ((u128::from(region_id.get()) << 64) | u128::from(index)).to_be_bytes()
}

/// Returns the entry to store. The last byte of its contents says whether they are compressed.
pub(super) fn seal(key: &DataKey, region_id: RegionId, entry: &Entry) -> Entry {
    let mut bytes = Vec::with_capacity(entry.compute_size() as usize + 1);
    entry.write_to_vec(&mut bytes).expect("an entry has no required fields");
    let is_compressed = bytes.len() >= COMPRESSED_BYTES_MIN;
    if is_compressed {
        bytes = zstd::bulk::compress(&bytes, COMPRESSION_LEVEL).expect("any bytes can be compressed");
    }
    bytes.push(u8::from(is_compressed));
    let data = key.seal(&context(region_id, entry.index), &bytes).into();
    Entry { index: entry.index, data, ..Entry::default() }
}

/// Returns the original of a stored entry, or `None` if that is damaged.
pub(super) fn unseal(key: &DataKey, region_id: RegionId, stored: &Entry) -> Option<Entry> {
    let mut bytes = key.unseal(&context(region_id, stored.index), &stored.data)?;
    if bytes.pop()? == 1 {
        bytes = zstd::stream::decode_all(&bytes[..]).ok()?;
    }
    Entry::parse_from_bytes(&bytes).ok()
}
