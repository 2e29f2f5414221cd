//! Chooses split keys for a parallel scan, evenly spaced between the start of a range and its last key.

use bytes::Bytes;
use rutile_proto::codec;

use super::source::Range;
use crate::engine::{Cf, IterOptions};
use crate::mvcc::Result;
use crate::mvcc::key::split_ts;
use crate::raftstore::RegionSnapshot;

/// Returns at most `parts - 1` ascending keys within a range.
///
/// # Errors
///
/// Fails if the engine cannot be read or the last key is malformed.
pub fn for_range(range: &Range, parts: usize, snapshot: &RegionSnapshot) -> Result<Vec<Bytes>> {
    let (lower, upper) = (codec::encoded_bytes(&range.start), codec::encoded_bytes(&range.end));
    let mut cursor = snapshot.iter(Cf::Write, IterOptions { lower, upper, ..IterOptions::default() });
    if !cursor.seek_to_last()? {
        return Ok(Vec::new());
    }
    Ok(between(&range.start, &codec::decode_bytes_exact(split_ts(cursor.key())?.0)?, parts))
}

fn between(first: &[u8], last: &[u8], parts: usize) -> Vec<Bytes> {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number =
        |key: &[u8]| u64::from_be_bytes(std::array::from_fn(|at| key.get(common + at).copied().unwrap_or(0)));
    let step = number(last).saturating_sub(number(first)) / parts as u64;
    let split_key =
        |part: u64| [&first[..common], &(number(first) + part * step).to_be_bytes()].concat().into();
    (1..parts as u64).filter(|_| step > 0).map(split_key).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn split_keys_ascend_between_the_bounds(a in "[ab\\x00]{0,12}", b in "[ab\\x00]{0,12}", parts in 1..9usize) {
            let (first, last) = (a.as_bytes().min(b.as_bytes()), a.as_bytes().max(b.as_bytes()));
            let cuts = super::between(first, last, parts);
            prop_assert!(cuts.is_sorted_by(|a, b| a < b) && cuts.len() < parts);
            prop_assert!(cuts.iter().all(|cut| first < &cut[..] && &cut[..] < last));
        }
    }
}
