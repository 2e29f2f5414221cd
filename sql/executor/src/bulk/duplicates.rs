//! Duplicate detection for bulk loads. The first row with a unique key wins, as if the rows had been inserted
//! in order.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use rutile_client::spill::{SpillConfig, SpillMap, range_after};
use rutile_expr::EvalContext;
use rutile_proto::key::KeyRange;

use super::load::split_row_number;
use super::sort::{MergeIterator, SortedSource};
use crate::key_set::KeySet;
use rutile_error::{Error, Result};
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::{index, row};

/// Maximum number of duplicates reported in warnings. The rest are only counted.
const REPORTED_MAX: usize = 1024;
/// Number of memberships that are read at a time.
const PAGE_KEYS: usize = 4096;

/// A rejected row and the index that already contains its key (`None` for the clustered primary key).
pub struct DuplicateRow {
    number: u64,
    index: Option<Arc<IndexInfo>>,
}

/// A set of row numbers, as a bitmap.
#[derive(Default)]
pub struct RowNumbers {
    words: Vec<u64>,
}

impl RowNumbers {
    fn insert(&mut self, number: u64) {
        let word = (number / 64) as usize;
        self.words.resize(self.words.len().max(word + 1), 0);
        self.words[word] |= 1 << (number % 64);
    }

    pub fn contains(&self, number: u64) -> bool {
        self.words.get((number / 64) as usize).is_some_and(|word| (*word >> (number % 64)) & 1 == 1)
    }

    pub fn count(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    pub fn memory_bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }
}

/// The rejected rows of a load.
#[derive(Default)]
pub struct Duplicates {
    /// The first of them, in row order.
    pub reported: Vec<DuplicateRow>,
    pub rows: RowNumbers,
}

/// Sorted pairs and the length of their common key prefix.
type SortedInput = (Vec<SortedSource>, usize);

/// The fact that a row belongs to a group of rows with equal keys.
#[derive(Clone, Copy)]
struct Membership {
    number: u64,
    /// The position of the index.
    position: u64,
    group: u64,
}

impl Membership {
    /// Returns a key that sorts by row, and then by index.
    fn key(self) -> Bytes {
        [self.number, self.position, self.group].map(u64::to_be_bytes).concat().into()
    }

    fn from_key(mut key: &[u8]) -> Membership {
        Membership { number: key.get_u64(), position: key.get_u64(), group: key.get_u64() }
    }
}

/// Returns the rejected rows, or only the first if it `stops_at_first`.
///
/// # Errors
///
/// Fails if a sorted run cannot be read, or spilling fails.
pub fn find(spaces: Vec<(Option<Arc<IndexInfo>>, SortedInput)>, stops_at_first: bool) -> Result<Duplicates> {
    let config = SpillConfig::default();
    let mut memberships = SpillMap::<Bytes>::default();
    let mut indexes = Vec::new();
    let mut group = 0;
    for (position, (index, (sorted, prefix_len))) in (0..).zip(spaces) {
        indexes.push(index);
        let mut merge = MergeIterator::new(sorted, prefix_len)?;
        let mut previous: Option<(Bytes, u64, bool)> = None;
        while let Some(pair) = merge.next()? {
            let (pair, number) = split_row_number(pair)?;
            let mut is_group = false;
            if let Some((_, first, grouped)) = previous.take().filter(|(key, ..)| *key == pair.key) {
                is_group = grouped;
                // An array in a multi-valued index may contain the same element twice.
                if first != number {
                    if !grouped {
                        group += 1;
                        memberships.put(Membership { number: first, position, group }.key(), Bytes::new());
                    }
                    memberships.put(Membership { number, position, group }.key(), Bytes::new());
                    memberships.spill_blocking(&config)?;
                    is_group = true;
                }
            }
            previous = Some((pair.key, number, is_group));
        }
    }
    let mut duplicates = Duplicates::default();
    for_each_rejected(&memberships, &config, PAGE_KEYS, |Membership { number, position, .. }| {
        duplicates.rows.insert(number);
        if duplicates.reported.len() < REPORTED_MAX {
            duplicates.reported.push(DuplicateRow { number, index: indexes[position as usize].clone() });
        }
        !stops_at_first
    })?;
    Ok(duplicates)
}

/// Visits the rows in order. A row is accepted if no earlier row occupies any of its groups, and then
/// occupies them all. Otherwise its first membership in an occupied group is passed to `reject`, which
/// returns whether to continue.
///
/// For example, if row 1 is in group A, row 2 in A and B, and row 3 in B, only row 2 is rejected.
fn for_each_rejected(
    memberships: &SpillMap,
    config: &SpillConfig,
    page_keys: usize,
    mut reject: impl FnMut(Membership) -> bool,
) -> Result<()> {
    let mut occupied = KeySet::default();
    let mut rest = Some(KeyRange::default());
    // The current row, and its groups so far unless it was rejected.
    let mut number: u64 = 0;
    let mut groups: Option<Vec<u64>> = Some(Vec::new());
    while let Some(range) = rest {
        let (page, last) = memberships.page(&range, false, page_keys);
        memberships.check()?;
        for (key, _) in page {
            let membership = Membership::from_key(&key);
            if membership.number != number {
                number = membership.number;
                for group in groups.replace(Vec::new()).into_iter().flatten() {
                    occupied.insert(&group.to_be_bytes())?;
                }
            }
            let Some(free) = &mut groups else { continue };
            if !occupied.contains(&membership.group.to_be_bytes())? {
                free.push(membership.group);
            } else if reject(membership) {
                groups = None;
            } else {
                return Ok(());
            }
        }
        occupied.spill_blocking(config)?;
        rest = range_after(&range, last, false);
    }
    Ok(())
}

/// Builds the duplicate entry errors for rejected rows, in row order. `rows` must contain all rows of the
/// load.
///
/// # Errors
///
/// Fails if a row cannot be read or decoded.
pub fn errors(
    duplicates: &[DuplicateRow],
    (rows, prefix_len): SortedInput,
    table: &TableInfo,
    eval: &EvalContext,
) -> Result<Vec<Error>> {
    let mut pending: HashMap<u64, &DuplicateRow> =
        duplicates.iter().map(|duplicate| (duplicate.number, duplicate)).collect();
    let mut errors = BTreeMap::new();
    let mut merge = MergeIterator::new(rows, prefix_len)?;
    while !pending.is_empty()
        && let Some(pair) = merge.next()?
    {
        let (pair, number) = split_row_number(pair)?;
        let Some(duplicate) = pending.remove(&number) else { continue };
        let handle = row::handle_of_row_key(table, &pair.key)?;
        let row = row::decode_row(eval, table, &handle, &pair.value)?;
        let index = duplicate.index.as_ref().or_else(|| table.primary());
        let index = index.ok_or_else(|| Error::internal("a clustered table has no primary key"))?;
        errors.insert(number, index::duplicate_entry_error(eval, table, index, &row));
    }
    Ok(errors.into_values().collect())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn rejects_the_rows_that_inserts_in_order_would() {
        let config = SpillConfig::tiny();
        let mut memberships = SpillMap::<Bytes>::default();
        let mut taken = HashSet::<u64>::new();
        let mut expected = Vec::new();
        for number in 1..200_u64 {
            let groups = [number * 7 % 83, 100 + number * number % 61];
            for (position, group) in (0..).zip(groups) {
                memberships.put(Membership { number, position, group }.key(), Bytes::new());
            }
            memberships.spill_blocking(&config).unwrap();
            match groups.iter().position(|group| taken.contains(group)) {
                Some(position) => expected.push((number, position as u64)),
                None => taken.extend(groups),
            }
        }
        let mut rejected = Vec::new();
        let mut rows = RowNumbers::default();
        // The pages end in the middle of rows.
        for_each_rejected(&memberships, &config, 3, |membership| {
            rejected.push((membership.number, membership.position));
            rows.insert(membership.number);
            true
        })
        .unwrap();
        assert_eq!(rejected, expected);
        assert_eq!(rows.count(), expected.len() as u64);
        for number in 0..300 {
            assert_eq!(rows.contains(number), expected.iter().any(|(other, _)| *other == number));
        }
    }
}
