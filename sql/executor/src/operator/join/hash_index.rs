//! The index of a hash join's table: an array of buckets, each of which starts a chain of rows.
//!
//! A chain is in the order of the table. It holds all rows with a given key, and may also hold rows with
//! other keys.

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType, Int64Type, UInt64Type};
use datafusion_common::hash_utils::{RandomState, create_hashes};
use rutile_error::{Error, Result};
use rutile_operators::error::from_datafusion;

/// Maximum number of rows in a table that is searched without hashing.
pub(super) const UNHASHED_ROWS_MAX: usize = 8;
/// Upper bound on the memory of a finished index per row.
pub(super) const INDEX_BYTES_PER_ROW: usize = 24;
/// The end of a chain of rows.
pub(super) const END: u32 = u32::MAX;
/// Maximum number of buckets per row with direct addressing. A hash table has between two and four.
const DIRECT_BUCKETS_PER_ROW_MAX: u64 = 4;
/// The bucket of a key that can match no row. No index has that many buckets.
const NO_BUCKET: u64 = u64::MAX;

/// The method by which a key is mapped to its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Addressing {
    /// All rows are in one bucket.
    OneBucket,
    /// The key is an integer from a narrow range, such as a primary key, and each value has its own bucket.
    /// If the table has the keys 100 to 199, then `key_min` is 100, and the key 107 is in bucket 7.
    Direct { key_min: i64 },
    /// The bucket is the low bits of the key's hash. The number of buckets is a power of two.
    Hashed,
}

/// Finds the rows of a table that may have a given key.
pub(super) struct HashIndex {
    addressing: Addressing,
    /// Whether NULL matches NULL, as with `<=>`.
    null_equal: bool,
    /// The first row of each bucket.
    heads: Vec<u32>,
    /// The successor of each row in its chain.
    next: Vec<u32>,
}

impl HashIndex {
    /// Builds the index of a table. `keys` has an array of `row_count` values for each part of the key.
    pub(super) fn new(keys: &[ArrayRef], row_count: usize, null_equal: bool) -> Result<HashIndex> {
        let (addressing, bucket_count) = choose_addressing(keys, row_count, null_equal);
        let mut index =
            HashIndex { addressing, null_equal, heads: vec![END; bucket_count], next: vec![END; row_count] };
        for (row, bucket) in index.buckets(keys, row_count)?.into_iter().enumerate().rev() {
            if let Some(head) = index.heads.get_mut(bucket as usize) {
                index.next[row] = std::mem::replace(head, row as u32);
            }
        }
        Ok(index)
    }

    /// Returns whether a chain may hold rows with other keys, so that the caller has to compare the keys.
    pub(super) fn has_collisions(&self) -> bool {
        !matches!(self.addressing, Addressing::Direct { .. })
    }

    /// Returns the first row of the chain for each of `row_count` keys, or [`END`]. Looking all keys up in
    /// one loop lets the processor overlap the cache misses.
    pub(super) fn first_rows(&self, keys: &[ArrayRef], row_count: usize) -> Result<Vec<u32>> {
        let head = |bucket: &u64| self.heads.get(*bucket as usize).copied().unwrap_or(END);
        Ok(self.buckets(keys, row_count)?.iter().map(head).collect())
    }

    /// Returns the successor of a row in its chain, or [`END`].
    pub(super) fn next_row(&self, row: u32) -> u32 {
        self.next[row as usize]
    }

    /// Returns the bucket of each key. A key that can match no row may get a bucket that does not exist.
    fn buckets(&self, keys: &[ArrayRef], row_count: usize) -> Result<Vec<u64>> {
        let mut buckets = match self.addressing {
            Addressing::OneBucket => vec![0; row_count],
            Addressing::Direct { key_min } => {
                let integers =
                    integer_key(keys).ok_or_else(|| Error::internal("the keys of a join differ in type"))?;
                integers.iter().map(|key| key.wrapping_sub(key_min) as u64).collect()
            }
            Addressing::Hashed => {
                let mut hashes = vec![0; row_count];
                create_hashes(keys, &RandomState::with_seed(0), &mut hashes).map_err(from_datafusion)?;
                let mask = self.heads.len() as u64 - 1;
                hashes.into_iter().map(|hash| hash & mask).collect()
            }
        };
        if !self.null_equal {
            for nulls in keys.iter().filter_map(|key| key.logical_nulls()) {
                exclude_nulls(&mut buckets, &nulls);
            }
        }
        Ok(buckets)
    }
}

fn exclude_nulls(buckets: &mut [u64], nulls: &NullBuffer) {
    for (bucket, is_valid) in buckets.iter_mut().zip(nulls) {
        if !is_valid {
            *bucket = NO_BUCKET;
        }
    }
}

/// Returns the addressing for the keys of a table, and its number of buckets.
fn choose_addressing(keys: &[ArrayRef], row_count: usize, null_equal: bool) -> (Addressing, usize) {
    if keys.is_empty() || row_count <= UNHASHED_ROWS_MAX {
        return (Addressing::OneBucket, 1);
    }
    // The slot of a NULL holds an arbitrary integer, which at worst widens the range.
    if !null_equal
        && let Some(integers) = integer_key(keys)
        && let Some(&key_min) = integers.iter().min()
        && let Some(&key_max) = integers.iter().max()
        && key_max.abs_diff(key_min) < DIRECT_BUCKETS_PER_ROW_MAX * row_count as u64
    {
        return (Addressing::Direct { key_min }, key_max.abs_diff(key_min) as usize + 1);
    }
    (Addressing::Hashed, (2 * row_count).next_power_of_two())
}

/// Returns the values of a key that consists of one integer. Unsigned values are reinterpreted as signed
/// values, which preserves equality because both sides of a join have the same type.
fn integer_key(keys: &[ArrayRef]) -> Option<&[i64]> {
    let [key] = keys else { return None };
    match key.data_type() {
        DataType::Int64 => Some(key.as_primitive::<Int64Type>().values()),
        DataType::UInt64 => Some(key.as_primitive::<UInt64Type>().values().inner().typed_data()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int64Array, UInt64Array};
    use proptest::prelude::*;

    use super::*;

    /// Returns the keys as a slice of a longer array.
    fn key_column(keys: &[Option<i64>], is_unsigned: bool) -> [ArrayRef; 1] {
        let padded = [Some(7)].iter().chain(keys).copied();
        let array: ArrayRef = if is_unsigned {
            Arc::new(UInt64Array::from_iter(padded.map(|key| key.map(|key| key as u64))))
        } else {
            Arc::new(Int64Array::from_iter(padded))
        };
        [array.slice(1, keys.len())]
    }

    #[test]
    fn only_a_narrow_range_is_addressed_directly() {
        let addressing = |step: i64| {
            let keys: Vec<_> = (0..100).map(|row| Some(100 + row * step)).collect();
            choose_addressing(&key_column(&keys, false), keys.len(), false)
        };
        assert_eq!(addressing(4), (Addressing::Direct { key_min: 100 }, 397));
        assert_eq!(addressing(5), (Addressing::Hashed, 256));
    }

    proptest! {
        #[test]
        fn chains_hold_the_rows_that_a_nested_loop_finds(
            base in prop::sample::select(vec![0, -10, i64::MIN, i64::MAX - 19, i64::MAX - 10]),
            offsets in prop::collection::vec(prop::option::weighted(0.97, 0..20i64), 0..40),
            null_equal: bool,
            is_unsigned: bool,
        ) {
            let table: Vec<_> = offsets.iter().map(|offset| offset.map(|n| base.wrapping_add(n))).collect();
            let mut probes: Vec<_> = (-3..23).map(|offset| Some(base.wrapping_add(offset))).collect();
            probes.extend([None, Some(0), Some(i64::MIN), Some(i64::MAX)]);
            let index = HashIndex::new(&key_column(&table, is_unsigned), table.len(), null_equal).unwrap();
            let first_rows = index.first_rows(&key_column(&probes, is_unsigned), probes.len()).unwrap();
            for (probe, mut row) in probes.into_iter().zip(first_rows) {
                let mut found = Vec::new();
                while row != END {
                    if !index.has_collisions() || table[row as usize] == probe {
                        found.push(row as usize);
                    }
                    row = index.next_row(row);
                }
                let matches = |row: &usize| table[*row] == probe && (null_equal || probe.is_some());
                prop_assert_eq!(found, Vec::from_iter((0..table.len()).filter(matches)));
            }
        }
    }
}
