//! Chooses split keys for a parallel scan, evenly spaced between the start of a range and its last key.

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_txn::mvcc::Result;
use rutile_kv_txn::mvcc::key::{between, split_ts};
use rutile_proto::codec;

use super::range::Range;

/// Returns at most `parts - 1` ascending keys within a range.
///
/// # Errors
///
/// Fails if the engine cannot be read or the last key is malformed.
pub fn for_range(range: &Range, parts: usize, snapshot: &RegionSnapshot) -> Result<Vec<Bytes>> {
    let lower = codec::encoded_bytes(&range.start);
    let upper = codec::encoded_bytes(&range.end);
    let mut cursor = snapshot.iter(Cf::Write, IterOptions { lower, upper, ..IterOptions::default() });
    if !cursor.seek_to_last()? {
        return Ok(Vec::new());
    }
    Ok(between(&range.start, &codec::decode_bytes_exact(split_ts(cursor.key())?.0)?, parts))
}
