//! An ordered map with byte keys, laid out as the two lowest levels of a B+ tree.
//!
//! Unlike a `BTreeMap`, it allocates nothing per key, has full leaves after a sequential load, and replaces a
//! key range by moving whole leaves. A fill therefore builds its entries before it takes the cache's lock.
//!
//! Invariant: no leaf is empty.

use rutile_kv_engine::in_unit_tests;
use smallvec::SmallVec;

/// Maximum number of keys in a leaf. Tests use a tiny value to exercise leaf boundaries.
fn leaf_keys_max() -> usize {
    if in_unit_tests!() { 4 } else { 128 }
}

/// Number of leaves that one call of [`KeyMap::retain_from`] examines.
const RETAINED_LEAVES_MAX: usize = 4;

/// An ordered map from byte strings to values.
pub(super) struct KeyMap<V> {
    #[expect(clippy::vec_box, reason = "inserting a leaf moves the later ones")]
    leaves: Vec<Box<Leaf<V>>>,
    /// The leaf that [`KeyMap::seek_mut`] and [`KeyMap::insert`] try first. Any value is correct.
    last_leaf: usize,
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        KeyMap { leaves: Vec::new(), last_leaf: 0 }
    }
}

/// The entries of a leaf stay in the order of their arrival, so an insertion moves only `order` and `heads`.
/// An *index* counts the entries in key order, and a *slot* in the order of arrival.
struct Leaf<V> {
    /// A copy of the first key, which saves the search for a leaf two cache misses per step.
    first: SmallVec<[u8; 48]>,
    /// The concatenated keys, and the end of each, by slot.
    keys: Vec<u8>,
    ends: Vec<u32>,
    /// The values, by slot.
    values: Vec<V>,
    /// The slot of each index.
    order: Vec<u8>,
    /// The length of the prefix that all keys share, and the [`head`] of each index. A search reads few whole
    /// keys.
    prefix_len: usize,
    heads: Vec<u64>,
}

/// Returns the eight bytes that follow a prefix, padded with zeros. Keys with that prefix and different heads
/// are ordered by them.
fn head(key: &[u8], prefix_len: usize) -> u64 {
    let rest = &key[prefix_len..];
    match rest.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => rest
            .iter()
            .zip((0..8).rev())
            .fold(0, |head, (byte, place)| head | u64::from(*byte) << (8 * place)),
    }
}

impl<V> Leaf<V> {
    fn with_capacity(len: usize, key_bytes: usize) -> Box<Self> {
        Box::new(Leaf {
            first: SmallVec::new(),
            keys: Vec::with_capacity(key_bytes),
            ends: Vec::with_capacity(len),
            values: Vec::with_capacity(len),
            order: Vec::with_capacity(len),
            prefix_len: 0,
            heads: Vec::with_capacity(len),
        })
    }

    fn len(&self) -> usize {
        self.order.len()
    }

    fn key(&self, index: usize) -> &[u8] {
        let slot = usize::from(self.order[index]);
        let start = slot.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize);
        &self.keys[start..self.ends[slot] as usize]
    }

    fn entry(&self, index: usize) -> (&[u8], &V) {
        (self.key(index), &self.values[usize::from(self.order[index])])
    }

    /// Returns the number of keys below `key`.
    fn rank(&self, key: &[u8]) -> usize {
        let prefix = &self.first[..self.prefix_len];
        if !key.starts_with(prefix) {
            return if key < prefix { 0 } else { self.len() };
        }
        let wanted = head(key, self.prefix_len);
        let mut low = self.heads.partition_point(|head| *head < wanted);
        let mut high = match self.heads[low..] {
            [_, second, ..] if second == wanted => {
                low + self.heads[low..].partition_point(|head| *head == wanted)
            }
            [first, ..] if first == wanted => low + 1,
            _ => low,
        };
        while low < high {
            let middle = low.midpoint(high);
            if self.key(middle) < key { low = middle + 1 } else { high = middle }
        }
        low
    }

    fn insert(&mut self, index: usize, key: &[u8], value: V) {
        let keeps_prefix = self.len() > 0 && key.starts_with(&self.first[..self.prefix_len]);
        self.insert_without_head(index, key, value);
        if keeps_prefix { self.heads.insert(index, head(key, self.prefix_len)) } else { self.compute_heads() }
    }

    /// Inserts an entry. The caller must update the heads.
    fn insert_without_head(&mut self, index: usize, key: &[u8], value: V) {
        self.order.insert(index, u8::try_from(self.values.len()).expect("a leaf has at most 256 entries"));
        self.keys.extend_from_slice(key);
        self.ends.push(self.keys.len() as u32);
        self.values.push(value);
        if index == 0 {
            self.first = SmallVec::from_slice(key);
        }
    }

    fn compute_heads(&mut self) {
        self.prefix_len = self.first.iter().zip(self.key(self.len() - 1)).take_while(|(a, b)| a == b).count();
        self.heads.clear();
        for index in 0..self.len() {
            self.heads.push(head(self.key(index), self.prefix_len));
        }
    }

    /// Passes each entry to `take`, in key order. The leaf must not be used afterwards.
    fn drain(&mut self, mut take: impl FnMut(&[u8], V)) {
        let mut values: Vec<Option<V>> = std::mem::take(&mut self.values).into_iter().map(Some).collect();
        for (index, slot) in self.order.iter().enumerate() {
            take(self.key(index), values[usize::from(*slot)].take().expect("each slot has one index"));
        }
    }

    /// Moves the entries from `index` on to a new leaf. Neither leaf has room to spare afterwards.
    fn split_off(&mut self, index: usize) -> Box<Self> {
        let key_bytes = (0..index).map(|index| self.key(index).len()).sum();
        let mut lower = Leaf::with_capacity(index, key_bytes);
        let mut upper = Leaf::with_capacity(self.len() - index, self.keys.len() - key_bytes);
        self.drain(|key, value| {
            let leaf = if lower.len() < index { &mut lower } else { &mut upper };
            leaf.insert_without_head(leaf.len(), key, value);
        });
        lower.compute_heads();
        upper.compute_heads();
        *self = *lower;
        upper
    }

    fn append(&mut self, next: &mut Self) {
        self.values.reserve_exact(next.len());
        next.drain(|key, value| self.insert_without_head(self.len(), key, value));
        self.compute_heads();
    }

    fn shrink_to_fit(&mut self) {
        self.keys.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.values.shrink_to_fit();
        self.order.shrink_to_fit();
        self.heads.shrink_to_fit();
    }
}

impl<V> KeyMap<V> {
    pub(super) fn is_empty(&self) -> bool {
        self.leaves.is_empty()
    }

    /// Returns the leaf in which `key` belongs, and the number of its keys below `key`.
    fn locate(&self, key: &[u8]) -> (usize, usize) {
        let leaf = self.leaves.partition_point(|leaf| leaf.first[..] <= *key).saturating_sub(1);
        (leaf, self.leaves.get(leaf).map_or(0, |leaf| leaf.rank(key)))
    }

    /// Returns the position of the first entry at or after a result of `locate`.
    fn normalized(&self, (leaf, index): (usize, usize)) -> (usize, usize) {
        if self.leaves.get(leaf).is_some_and(|leaf| leaf.len() == index) {
            (leaf + 1, 0)
        } else {
            (leaf, index)
        }
    }

    /// Like [`KeyMap::locate`], but tries `likely_leaf` first.
    fn locate_near(&self, key: &[u8], likely_leaf: usize) -> (usize, usize) {
        let starts_after_key = |leaf: usize| self.leaves.get(leaf).is_none_or(|leaf| leaf.first[..] > *key);
        if !starts_after_key(likely_leaf) && starts_after_key(likely_leaf + 1) {
            return (likely_leaf, self.leaves[likely_leaf].rank(key));
        }
        self.locate(key)
    }

    /// Returns the first entry at or after `key`. `last_leaf` is tried first and then updated, which makes a
    /// series of nearby keys cheap; any value is correct.
    pub(super) fn seek(&self, key: &[u8], last_leaf: &mut usize) -> Option<(&[u8], &V)> {
        let located = self.locate_near(key, *last_leaf);
        *last_leaf = located.0;
        let (leaf, index) = self.normalized(located);
        Some(self.leaves.get(leaf)?.entry(index))
    }

    /// Returns the value of the first entry at or after `key`, and whether that entry has this key.
    pub(super) fn seek_mut(&mut self, key: &[u8]) -> Option<(&mut V, bool)> {
        let located = self.locate_near(key, self.last_leaf);
        self.last_leaf = located.0;
        let (leaf, index) = self.normalized(located);
        let leaf = self.leaves.get_mut(leaf)?;
        let is_equal = leaf.key(index) == key;
        Some((&mut leaf.values[usize::from(leaf.order[index])], is_equal))
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        self.seek_mut(key).and_then(|(value, is_equal)| is_equal.then_some(value))
    }

    /// Returns the entries at or after `key`, in ascending order.
    pub(super) fn iter_from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a V)> + use<'a, V> {
        let (leaf, mut start) = self.locate(key);
        self.leaves[leaf..].iter().flat_map(move |leaf| {
            (std::mem::take(&mut start)..leaf.len()).map(move |index| leaf.entry(index))
        })
    }

    /// Returns the entries before `key`, in descending order.
    pub(super) fn iter_before<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a V)> + use<'a, V> {
        let (leaf, end) = self.locate(key);
        let mut end = Some(end);
        self.leaves[..self.leaves.len().min(leaf + 1)].iter().rev().flat_map(move |leaf| {
            (0..end.take().unwrap_or(leaf.len())).rev().map(move |index| leaf.entry(index))
        })
    }

    /// Adds a key that is not in the map.
    pub(super) fn insert(&mut self, key: &[u8], value: V) {
        if self.leaves.is_empty() {
            return self.push(key, value);
        }
        let (mut leaf, mut index) = self.locate_near(key, self.last_leaf);
        if self.leaves[leaf].len() >= leaf_keys_max() {
            let middle = leaf_keys_max() / 2;
            let upper = self.leaves[leaf].split_off(middle);
            self.leaves.insert(leaf + 1, upper);
            if index > middle {
                leaf += 1;
                index -= middle;
            }
        }
        self.leaves[leaf].insert(index, key, value);
    }

    /// Adds a key that is greater than all others.
    pub(super) fn push(&mut self, key: &[u8], value: V) {
        if self.leaves.last().is_none_or(|last| last.len() >= leaf_keys_max()) {
            self.leaves.push(Leaf::with_capacity(leaf_keys_max(), leaf_keys_max() * key.len()));
        }
        let last = self.leaves.last_mut().expect("a leaf has room");
        last.insert(last.len(), key, value);
    }

    /// Replaces the entries in `[from, to)` with the entries of `new`, which must lie in that range. Returns
    /// the replaced entries.
    pub(super) fn replace(&mut self, from: &[u8], to: &[u8], mut new: KeyMap<V>) -> KeyMap<V> {
        if let Some(last) = new.leaves.last_mut() {
            last.shrink_to_fit();
        }
        let start = self.split_at(from);
        let end = self.split_at(to);
        let added = new.leaves.len();
        let replaced = self.leaves.splice(start..end, new.leaves).collect();
        // Merge the pieces at both ends, or the leaves would become ever smaller.
        for next in (start.saturating_sub(1).max(1)..self.leaves.len().min(start + added + 2)).rev() {
            if self.leaves[next - 1].len() + self.leaves[next].len() <= leaf_keys_max() {
                let mut merged = self.leaves.remove(next);
                self.leaves[next - 1].append(&mut merged);
            }
        }
        KeyMap { leaves: replaced, last_leaf: 0 }
    }

    /// Removes the entries that `keep` rejects from a few leaves, starting with the leaf that holds `from`.
    /// Returns the first key after those leaves.
    pub(super) fn retain_from(
        &mut self,
        from: &[u8],
        mut keep: impl FnMut(&[u8], &mut V) -> bool,
    ) -> Option<Vec<u8>> {
        let start = self.locate(from).0;
        let end = self.leaves.len().min(start + RETAINED_LEAVES_MAX);
        let mut kept = KeyMap::default();
        for leaf in &mut self.leaves[start..end] {
            leaf.drain(|key, mut value| {
                if keep(key, &mut value) {
                    kept.push(key, value);
                }
            });
        }
        if let Some(last) = kept.leaves.last_mut() {
            last.shrink_to_fit();
        }
        let next = self.leaves.get(end).map(|leaf| leaf.first.to_vec());
        self.leaves.splice(start..end, kept.leaves);
        next
    }

    /// Makes the first entry at or after `key` start a leaf, and returns the position of that leaf.
    fn split_at(&mut self, key: &[u8]) -> usize {
        let (leaf, index) = self.normalized(self.locate(key));
        if index == 0 {
            return leaf;
        }
        let rest = self.leaves[leaf].split_off(index);
        self.leaves.insert(leaf + 1, rest);
        leaf + 1
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut random_key =
            || -> Vec<u8> { (0..rng.random_range(0..8)).map(|_| rng.random_range(0..2)).collect() };
        let mut map = KeyMap::default();
        let mut model = BTreeMap::<Vec<u8>, u32>::new();
        let mut last_leaf = 0;
        for step in 0..2000 {
            let key = random_key();
            if step % 8 == 0 {
                let to = [&key[..], &random_key()].concat();
                let mut added: BTreeMap<_, _> =
                    (0..9).map(|_| ([&key[..], &random_key()].concat(), step)).collect();
                added.retain(|added, _| *added < to);
                let mut new = KeyMap::default();
                added.iter().for_each(|(key, value)| new.push(key, *value));
                let replaced = map.replace(&key, &to, new);
                let expected = model.range(key.clone()..to.clone()).map(|(key, value)| (&key[..], value));
                assert!(replaced.iter_from(&[]).eq(expected));
                model.retain(|kept, _| *kept < key || *kept >= to);
                model.extend(added);
            } else {
                assert_eq!(map.get_mut(&key).is_some(), model.insert(key.clone(), step).is_some());
                match map.get_mut(&key) {
                    Some(value) => *value = step,
                    None => map.insert(&key, step),
                }
            }
            let key = random_key();
            let mut after = model.range(key.clone()..).map(|(key, value)| (&key[..], value));
            let before = model.range(..key.clone()).rev().map(|(key, value)| (&key[..], value));
            assert!(map.iter_from(&key).eq(after.clone()) && map.iter_before(&key).eq(before));
            assert_eq!(map.seek(&key, &mut last_leaf), after.next());
            assert!(map.leaves.iter().all(|leaf| (1..=leaf_keys_max()).contains(&leaf.len())));
        }
    }
}
