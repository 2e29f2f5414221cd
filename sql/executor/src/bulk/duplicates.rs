//! Duplicate detection for bulk loads. The first row with a unique key wins, as if the rows had been inserted
//! in order.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use rutile_expr::EvalContext;

use super::load::split_row_number;
use super::sort::{MergeIterator, SortedSource};
use rutile_catalog::model::{IndexInfo, TableInfo};
use rutile_catalog::table::{index, row};
use rutile_error::{Error, Result};

/// Maximum number of duplicates reported in warnings. The rest are only counted.
pub const REPORTED_MAX: usize = 1024;

/// A rejected row and the index that already contains its key (`None` for the clustered primary key).
#[derive(Clone)]
pub struct DuplicateRow {
    pub number: u64,
    index: Option<Arc<IndexInfo>>,
}

/// Sorted pairs and the length of their common key prefix.
type SortedInput = (Vec<SortedSource>, usize);

/// Returns the rejected rows in row order.
///
/// # Errors
///
/// Fails if a sorted run cannot be read.
pub fn find(spaces: Vec<(Option<Arc<IndexInfo>>, SortedInput)>) -> Result<Vec<DuplicateRow>> {
    // For each row, the groups of equal keys that it belongs to, each with its index.
    let mut groups: BTreeMap<u64, Vec<(usize, usize)>> = BTreeMap::new();
    let (mut indexes, mut count) = (Vec::new(), 0);
    for (position, (index, (sorted, prefix_len))) in spaces.into_iter().enumerate() {
        indexes.push(index);
        let mut merge = MergeIterator::new(sorted, prefix_len)?;
        let mut previous: Option<(bytes::Bytes, u64, bool)> = None;
        while let Some(pair) = merge.next()? {
            let (pair, number) = split_row_number(pair)?;
            let mut is_group = false;
            if let Some((key, first, grouped)) = previous.take().filter(|(key, ..)| *key == pair.key) {
                is_group = grouped;
                // An array in a multi-valued index may contain the same element twice.
                if first != number {
                    if !grouped {
                        count += 1;
                        groups.entry(first).or_default().push((count, position));
                    }
                    groups.entry(number).or_default().push((count, position));
                    is_group = true;
                }
                drop(key);
            }
            previous = Some((pair.key, number, is_group));
        }
    }
    let mut occupied_groups = HashSet::new();
    let mut duplicates = Vec::new();
    for (number, groups) in groups {
        match groups.iter().find(|(group, _)| occupied_groups.contains(group)) {
            Some((_, position)) => {
                duplicates.push(DuplicateRow { number, index: indexes[*position].clone() })
            }
            None => occupied_groups.extend(groups.into_iter().map(|(group, _)| group)),
        }
    }
    Ok(duplicates)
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
