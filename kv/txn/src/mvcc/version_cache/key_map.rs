//! An ordered map with byte keys, laid out as the two lowest levels of a B+ tree.
//!
//! Unlike a `BTreeMap`, it allocates nothing per key, has full leaves after a sequential load, and replaces a
//! key range by moving whole leaves. A fill therefore builds its entries before it takes the cache's lock.
//!
//! Invariant: no leaf is empty.

use std::cmp::Ordering;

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
    /// The cursor of [`KeyMap::seek_mut`] and [`KeyMap::insert`].
    cursor: Cursor,
    /// The position of the last insertion, which tells whether keys arrive in ascending order.
    last_inserted: Cursor,
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        KeyMap { leaves: Vec::new(), cursor: Cursor::default(), last_inserted: Cursor::default() }
    }
}

/// The position at which the last search ended, and the next one begins. It makes the keys of a sorted batch
/// cheap to find. Any value is correct, so a cursor stays usable when the map changes. The default has no
/// position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cursor(pub usize);

impl Cursor {
    const INDEXES_PER_LEAF: usize = 256;

    fn at((leaf, index): (usize, usize)) -> Cursor {
        Cursor(1 + leaf * Cursor::INDEXES_PER_LEAF + index)
    }

    /// Returns the leaf and the index.
    fn position(self) -> Option<(usize, usize)> {
        let position = self.0.checked_sub(1)?;
        Some((position / Cursor::INDEXES_PER_LEAF, position % Cursor::INDEXES_PER_LEAF))
    }
}

/// The entries of a leaf stay in the order of their arrival, so an insertion moves only `order` and `heads`.
/// An *index* counts the entries in key order, and a *slot* in the order of arrival.
struct Leaf<V> {
    /// A copy of the first key, which saves the search for a leaf two cache misses per step.
    first: SmallVec<u8, 48>,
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

    /// Returns the [rank](Leaf::rank) of `key`, if the keys next to `index` show it to be `index` or the next one,
    /// and show that the key belongs in this leaf.
    fn rank_next_to(&self, key: &[u8], index: usize) -> Option<usize> {
        if index >= self.len() {
            return None;
        }
        match self.key(index).cmp(key) {
            Ordering::Equal => Some(index),
            Ordering::Less => (index + 1 < self.len() && key <= self.key(index + 1)).then_some(index + 1),
            Ordering::Greater => (index > 0 && self.key(index - 1) < key).then_some(index),
        }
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
            self.first = SmallVec::from(key);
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

    /// Like [`KeyMap::locate`], but searches from the cursor, and moves it to the result.
    fn locate_from(&self, key: &[u8], cursor: &mut Cursor) -> (usize, usize) {
        let nearby = cursor.position().and_then(|(position, index)| {
            let leaf = self.leaves.get(position)?;
            let is_in_leaf = || {
                leaf.first[..] <= *key
                    && self.leaves.get(position + 1).is_none_or(|next| *key < next.first[..])
            };
            let rank = leaf.rank_next_to(key, index).or_else(|| is_in_leaf().then(|| leaf.rank(key)))?;
            Some((position, rank))
        });
        let located = nearby.unwrap_or_else(|| self.locate(key));
        *cursor = Cursor::at(located);
        located
    }

    /// Like [`KeyMap::locate_from`], with the map's own cursor.
    fn locate_from_own_cursor(&mut self, key: &[u8]) -> (usize, usize) {
        let mut cursor = self.cursor;
        let located = self.locate_from(key, &mut cursor);
        self.cursor = cursor;
        located
    }

    /// Returns the first entry at or after `key`.
    pub(super) fn seek(&self, key: &[u8], cursor: &mut Cursor) -> Option<(&[u8], &V)> {
        let (leaf, index) = self.normalized(self.locate_from(key, cursor));
        Some(self.leaves.get(leaf)?.entry(index))
    }

    /// Returns the value of the first entry at or after `key`, and whether that entry has this key.
    pub(super) fn seek_mut(&mut self, key: &[u8]) -> Option<(&mut V, bool)> {
        let located = self.locate_from_own_cursor(key);
        let (leaf, index) = self.normalized(located);
        let leaf = self.leaves.get_mut(leaf)?;
        let is_equal = leaf.key(index) == key;
        Some((&mut leaf.values[usize::from(leaf.order[index])], is_equal))
    }

    /// Returns the map's own cursor.
    pub(super) fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Makes the next [`KeyMap::seek_mut`] begin where an earlier one has ended.
    pub(super) fn set_cursor(&mut self, cursor: Cursor) {
        self.cursor = cursor;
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
        let mut position = self.locate_from_own_cursor(key);
        if self.leaves[position.0].len() >= leaf_keys_max() {
            position = self.split_for(key, position);
        }
        self.leaves[position.0].insert(position.1, key, value);
        self.cursor = Cursor::at(position);
        self.last_inserted = self.cursor;
    }

    /// Splits the full leaf in which `key` belongs at `index`, and returns the new position of the key. As in
    /// InnoDB, a leaf that receives ascending keys is split behind them instead of in the middle.
    fn split_for(&mut self, key: &[u8], (leaf, index): (usize, usize)) -> (usize, usize) {
        let middle = leaf_keys_max() / 2;
        let is_ascending = index > middle && self.last_inserted == Cursor::at((leaf, index - 1));
        if is_ascending && index == self.leaves[leaf].len() {
            self.leaves.insert(leaf + 1, Leaf::with_capacity(leaf_keys_max(), leaf_keys_max() * key.len()));
            return (leaf + 1, 0);
        }
        let lower_len = if is_ascending { index } else { middle };
        let upper = self.leaves[leaf].split_off(lower_len);
        self.leaves.insert(leaf + 1, upper);
        if index > lower_len { (leaf + 1, index - lower_len) } else { (leaf, index) }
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
        KeyMap { leaves: replaced, ..KeyMap::default() }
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
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut random_key =
            || -> Vec<u8> { (0..rng.random_range(0..8)).map(|_| rng.random_range(0..2)).collect() };
        let mut map = KeyMap::default();
        let mut model = BTreeMap::<Vec<u8>, u32>::new();
        let mut cursor = Cursor::default();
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
            assert_eq!(map.seek(&key, &mut cursor), after.next());
            assert!(map.leaves.iter().all(|leaf| (1..=leaf_keys_max()).contains(&leaf.len())));
        }
    }

    #[test]
    fn every_cursor_finds_every_key() {
        let mut map = KeyMap::default();
        for number in (2..40).step_by(2) {
            map.push(&[number], number);
        }
        for position in (0..7).flat_map(|leaf| (0..6).map(move |index| (leaf, index))) {
            for number in 0..41 {
                assert_eq!(map.locate_from(&[number], &mut Cursor::at(position)), map.locate(&[number]));
            }
        }
    }

    #[test]
    fn ascending_keys_fill_their_leaves_and_descending_keys_half() {
        for (is_ascending, keys_per_leaf) in [(true, leaf_keys_max()), (false, leaf_keys_max() / 2)] {
            let mut map = KeyMap::default();
            for number in [0, 1, 2, 255] {
                map.insert(&[number], ());
            }
            for number in 3..203 {
                map.insert(&[if is_ascending { number } else { 205 - number }], ());
            }
            assert!(map.iter_from(&[]).map(|(key, ())| key[0]).eq((0..203).chain([255])));
            assert!(map.leaves.len() <= 204 / keys_per_leaf + 2, "{} leaves", map.leaves.len());
        }
    }
}
