//! Shards for state that is looked up both by key and by key range, so that no mutex serves the whole store.
//!
//! Each SQL table belongs to a *group*, as do all keys before the tables and all keys after them. A group has
//! one shard for each *stripe*, over which a busy table spreads. A key is kept in one shard of its group, and
//! a range visits all shards of the groups that it touches, which is usually one.
//!
//! Invariant: the shards of a range include every shard of each key in it, because the number from which a
//! key's group is derived never decreases in key order. Regions play no part, so splits and merges move
//! nothing.

use rutile_base::CachePadded;
use rutile_kv_engine::in_unit_tests;

/// Number of groups. It is prime, so that tables spread evenly whatever the distance between their ids.
const GROUPS: usize = 61;
/// Number of stripes in unit tests and simulations, whose schedules must not depend on the machine.
const TEST_STRIPES: usize = 2;

/// The shards of one structure. Keys and bounds are all raw or all encoded.
pub(super) struct KeyShards<T> {
    /// The start of all table keys. The eight bytes after it differ between tables, but not within one.
    table_prefix: &'static [u8],
    stripes: usize,
    /// Not seeded at random, so that a simulation can be replayed.
    hasher: ahash::RandomState,
    shards: Box<[CachePadded<T>]>,
}

impl<T: Default> KeyShards<T> {
    /// Creates shards for raw keys, with at least one stripe.
    pub fn for_raw_keys(stripes: usize) -> Self {
        Self::new(b"t", stripes)
    }

    /// Creates shards for encoded keys, with at least one stripe.
    pub fn for_encoded_keys(stripes: usize) -> Self {
        // The encoding inserts a marker into the table id, so the id's first byte, which is constant, is
        // skipped.
        Self::new(b"t\x80", stripes)
    }

    fn new(table_prefix: &'static [u8], stripes: usize) -> Self {
        let stripes = if in_unit_tests!() { TEST_STRIPES } else { stripes.max(1) };
        let shards = std::iter::repeat_with(CachePadded::default).take(GROUPS * stripes).collect();
        KeyShards { table_prefix, stripes, hasher: ahash::RandomState::with_seeds(1, 2, 3, 4), shards }
    }
}

impl<T> KeyShards<T> {
    /// Returns the number of a key's table. It never decreases in the order of byte strings, valid keys or
    /// not.
    fn table_number(&self, key: &[u8]) -> u64 {
        match key.strip_prefix(self.table_prefix) {
            Some(id) => u64::from_be_bytes(std::array::from_fn(|at| id.get(at).copied().unwrap_or(0))),
            None if key < self.table_prefix => 0,
            None => u64::MAX,
        }
    }

    /// Returns the stripe that a key hashes to.
    pub fn stripe_of(&self, key: &[u8]) -> usize {
        if self.stripes == 1 { 0 } else { self.hasher.hash_one(key) as usize % self.stripes }
    }

    /// Returns the index of a key's shard in one stripe.
    pub fn index_of(&self, key: &[u8], stripe: usize) -> usize {
        (self.table_number(key) % GROUPS as u64) as usize * self.stripes + stripe
    }

    /// Returns the distinct indexes of the shards of `[start, end)`, in no particular order. An empty end is
    /// unbounded.
    pub fn indexes_of_range(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = usize> {
        let first = self.table_number(start);
        let last = if end.is_empty() { u64::MAX } else { self.table_number(end) };
        let groups = last.saturating_sub(first).min(GROUPS as u64 - 1) as usize + 1;
        let first_index = self.index_of(start, 0);
        let shard_count = self.shards.len();
        (first_index..first_index + groups * self.stripes).map(move |index| index % shard_count)
    }

    /// Returns the shard at an index.
    pub fn get(&self, index: usize) -> &T {
        &self.shards[index].0
    }

    /// Returns a key's shard in the stripe that it hashes to.
    pub fn of_key(&self, key: &[u8]) -> &T {
        self.get(self.index_of(key, self.stripe_of(key)))
    }

    /// Returns all shards.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.shards.iter().map(|shard| &shard.0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;
    use rutile_proto::codec;
    use rutile_proto::key::in_range;

    use super::*;

    fn table_key(table_id: u64, rest: &[u8]) -> Vec<u8> {
        [&b"t"[..], &(table_id | (1 << 63)).to_be_bytes()[..], rest].concat()
    }

    /// Generates raw keys in tables that share a group or not, outside the tables, and with incomplete table
    /// ids.
    pub fn raw_key() -> impl Strategy<Value = Bytes> {
        let mut prefixes: Vec<Vec<u8>> = ["", "m", "t", "x"].map(|text| text.as_bytes().to_vec()).to_vec();
        prefixes.extend([1, 2, 30, 60, 61, 62, 255, 256].map(|table_id| table_key(table_id, b"")));
        prefixes.push(table_key(1, b"")[..8].to_vec());
        let rest = prop::collection::vec(prop::sample::select(vec![0u8, 1, 0xff]), 0..3);
        (prop::sample::select(prefixes), rest).prop_map(|(prefix, rest)| Bytes::from([prefix, rest].concat()))
    }

    fn check_range(shards: &KeyShards<()>, keys: &[Bytes]) {
        let start = &keys[0];
        let end = &keys[1];
        let indexes: BTreeSet<usize> = shards.indexes_of_range(start, end).collect();
        assert_eq!(indexes.len(), shards.indexes_of_range(start, end).count());
        for key in keys.iter().filter(|key| in_range(key, start, end)) {
            assert!(
                (0..TEST_STRIPES).all(|stripe| indexes.contains(&shards.index_of(key, stripe))),
                "{key:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn range_has_the_shards_of_its_keys(keys in prop::collection::vec(raw_key(), 20)) {
            let encoded: Vec<Bytes> = keys.iter().map(|key| Bytes::from(codec::encoded_bytes(key))).collect();
            check_range(&KeyShards::for_raw_keys(1), &keys);
            check_range(&KeyShards::for_encoded_keys(1), &encoded);
            // Bounds need not be valid encodings.
            check_range(&KeyShards::for_encoded_keys(1), &keys);
        }
    }

    #[test]
    fn tables_have_separate_shards() {
        let raw = KeyShards::<()>::for_raw_keys(1);
        let encoded = KeyShards::<()>::for_encoded_keys(1);
        let mut raw_indexes = Vec::new();
        let mut encoded_indexes = Vec::new();
        for table_id in (100..140).step_by(2) {
            let start = table_key(table_id, b"_i");
            let end = table_key(table_id, b"_s");
            raw_indexes.extend(raw.indexes_of_range(&start, &end));
            let start = codec::encoded_bytes(&start);
            let end = codec::encoded_bytes(&end);
            encoded_indexes.extend(encoded.indexes_of_range(&start, &end));
        }
        for indexes in [raw_indexes, encoded_indexes] {
            assert_eq!(indexes.len(), 20 * TEST_STRIPES);
            assert_eq!(indexes.iter().collect::<BTreeSet<_>>().len(), indexes.len());
        }
    }
}
