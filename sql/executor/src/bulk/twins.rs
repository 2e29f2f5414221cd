//! Duplicate detection for bulk loads. The first row with a unique key wins, as if the rows had been inserted
//! in order.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use rutile_expr::EvalContext;

use super::load::split_number;
use super::sort::{Merge, Sorted};
use rutile_catalog::model::{IndexInfo, TableInfo};
use rutile_catalog::table::{index, row};
use rutile_error::{Error, Result};

/// Maximum number of duplicates reported in warnings. The rest are only counted.
pub const NAMED_MAX: usize = 1024;

/// A rejected row and the index that already contains its key (`None` for the clustered primary key).
#[derive(Clone)]
pub struct Twin {
    pub number: u64,
    index: Option<Arc<IndexInfo>>,
}

/// Sorted pairs and the length of their common key prefix.
type Source = (Vec<Sorted>, usize);

/// Returns the rejected rows in row order.
///
/// # Errors
///
/// Fails if a sorted run cannot be read.
pub fn find(spaces: Vec<(Option<Arc<IndexInfo>>, Source)>) -> Result<Vec<Twin>> {
    // For each row, the groups of equal keys that it belongs to, each with its index.
    let mut groups: BTreeMap<u64, Vec<(usize, usize)>> = BTreeMap::new();
    let (mut indexes, mut count) = (Vec::new(), 0);
    for (place, (index, (sorted, common))) in spaces.into_iter().enumerate() {
        indexes.push(index);
        let mut merge = Merge::new(sorted, common)?;
        let mut before: Option<(bytes::Bytes, u64, bool)> = None;
        while let Some(pair) = merge.next()? {
            let (pair, number) = split_number(pair)?;
            let mut is_group = false;
            if let Some((key, first, grouped)) = before.take().filter(|(key, ..)| *key == pair.key) {
                is_group = grouped;
                // An array in a multi-valued index may contain the same element twice.
                if first != number {
                    if !grouped {
                        count += 1;
                        groups.entry(first).or_default().push((count, place));
                    }
                    groups.entry(number).or_default().push((count, place));
                    is_group = true;
                }
                drop(key);
            }
            before = Some((pair.key, number, is_group));
        }
    }
    let mut taken = HashSet::new();
    let mut twins = Vec::new();
    for (number, groups) in groups {
        match groups.iter().find(|(group, _)| taken.contains(group)) {
            Some((_, place)) => twins.push(Twin { number, index: indexes[*place].clone() }),
            None => taken.extend(groups.into_iter().map(|(group, _)| group)),
        }
    }
    Ok(twins)
}

/// Builds the duplicate entry errors for rejected rows, in row order. `rows` must contain all rows of the
/// load.
///
/// # Errors
///
/// Fails if a row cannot be read or decoded.
pub fn errors(
    twins: &[Twin],
    (rows, common): Source,
    table: &TableInfo,
    eval: &EvalContext,
) -> Result<Vec<Error>> {
    let mut wanted: HashMap<u64, &Twin> = twins.iter().map(|twin| (twin.number, twin)).collect();
    let mut errors = BTreeMap::new();
    let mut merge = Merge::new(rows, common)?;
    while !wanted.is_empty()
        && let Some(pair) = merge.next()?
    {
        let (pair, number) = split_number(pair)?;
        let Some(twin) = wanted.remove(&number) else { continue };
        let handle = row::handle_of_row_key(table, &pair.key)?;
        let row = row::decode_row(eval, table, &handle, &pair.value)?;
        let index = twin.index.as_ref().or_else(|| table.primary());
        let index = index.ok_or_else(|| Error::internal("a clustered table has no primary key"))?;
        errors.insert(number, index::duplicate(table, index, &row));
    }
    Ok(errors.into_values().collect())
}
