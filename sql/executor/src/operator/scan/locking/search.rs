//! Turns the access path of a locking read into searches: the keys and ranges to lock, in order.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::LockScanner;
use rutile_error::Result;
use rutile_planner::plan::physical::{PointKey, TableAccess};
use rutile_planner::plan::range::AccessConditions;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{HandleKind, IndexInfo, TableInfo};
use rutile_schema::table::index::{handle_of_values, key_part, unique_key};
use rutile_schema::table::row::row_key;
use rutile_types::index_key;
use rutile_types::scan::PREFIX_LEN;

use crate::operator::ExecContext;
use crate::operator::scan::full_text::SearchResult;
use crate::operator::scan::{io_counts, key_ranges, partitions, point_get};
use crate::partition_use;

/// Length of the index id that follows the table prefix, and of an integer handle.
const ID_LEN: usize = 8;

/// One search in an index or in the table.
pub(super) struct Search {
    /// The index, or `None` for the table's rows.
    pub index: Option<Arc<IndexInfo>>,
    pub target: Target,
}

/// The keys of a [`Search`].
pub(super) enum Target {
    /// A complete primary or unique key. It locks only the record, or the gap if there is none.
    Key(Bytes),
    /// A range, with its scanner once it has been started.
    Range(KeyRange, Option<Box<LockScanner>>),
}

impl Search {
    /// Returns the first key of the search.
    pub fn start(&self) -> &Bytes {
        match &self.target {
            Target::Key(key) => key,
            Target::Range(range, _) => &range.start,
        }
    }

    /// Returns the keys that the search covers.
    pub fn range(&self) -> KeyRange {
        match &self.target {
            Target::Key(key) => KeyRange::point(key),
            Target::Range(range, _) => range.clone(),
        }
    }
}

/// Returns up to `count` ranges of the first searches, as long as they ascend in one index and have not been
/// started.
pub(super) fn leading_ranges(searches: &VecDeque<Search>, count: usize) -> Vec<KeyRange> {
    let index_id = |search: &Search| search.index.as_ref().map(|index| index.id);
    let mut ranges: Vec<KeyRange> = Vec::new();
    for search in searches.iter().take(count) {
        let Target::Range(range, None) = &search.target else { break };
        let ascends = ranges.last().is_none_or(|last| !last.end.is_empty() && last.end <= range.start);
        if !ascends || index_id(search) != index_id(&searches[0]) {
            break;
        }
        ranges.push(range.clone());
    }
    ranges
}

/// Returns the searches for point gets, in key order as in MySQL.
pub(super) fn for_keys(
    access: &TableAccess,
    keys: &[PointKey],
    ctx: &ExecContext,
) -> Result<VecDeque<Search>> {
    io_counts::count_keys(&access.table, keys, &ctx.eval);
    let mut searches = Vec::with_capacity(keys.len());
    for (number, key) in keys.iter().enumerate() {
        let Some(values) = point_get::key_values(&access.table, key, ctx)? else { continue };
        let columns = point_get::key_columns(&access.table, key);
        let Some(table) = partitions::physical_table(access, columns, &values)? else { continue };
        partition_use::note(&access.table, table.id, number, &ctx.eval);
        let encoded = match &key.index {
            None => handle_of_values(table, &values)?.map(|handle| row_key(table.id, &handle)),
            Some(index) => unique_key(table, index, &values)?,
        };
        searches
            .extend(encoded.map(|encoded| Search { index: key.index.clone(), target: Target::Key(encoded) }));
    }
    searches.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    searches.dedup_by(|a, b| a.start() == b.start());
    Ok(searches.into())
}

/// Returns the searches for conditions on an index or, if that is `None`, on the handle.
pub(super) fn for_conditions(
    access: &TableAccess,
    index: Option<&Arc<IndexInfo>>,
    conditions: &AccessConditions,
    desc: bool,
    ctx: &ExecContext,
) -> Result<VecDeque<Search>> {
    if let Some(slot) = conditions.search {
        let keys = SearchResult::of(slot, ctx)?.row_keys(0);
        return Ok(keys.map(|key| Search { index: None, target: Target::Key(key) }).collect());
    }
    let mut ranges = match index {
        Some(index) => key_ranges::for_index(access, index, conditions, &ctx.eval)?,
        None => key_ranges::for_table(access, conditions, &ctx.eval)?,
    };
    if desc {
        ranges.make_contiguous().reverse();
    }
    let search = |range: KeyRange| {
        let is_unique = is_unique_key(&access.table, index.map(Arc::as_ref), &range.start)
            && range.end <= KeyRange::prefix(&range.start).end;
        let target = if is_unique { Target::Key(range.start) } else { Target::Range(range, None) };
        Search { index: index.cloned(), target }
    };
    Ok(ranges.into_iter().filter(|range| !range.is_empty()).map(search).collect())
}

/// Returns whether `key` holds a non-NULL value for every column of a primary or unique key.
fn is_unique_key(table: &TableInfo, index: Option<&IndexInfo>, key: &[u8]) -> bool {
    let (index, prefix_len) = match (index, &table.handle, table.primary()) {
        (Some(index), ..) => (index, PREFIX_LEN + ID_LEN),
        (None, HandleKind::Common, Some(primary)) => (&**primary, PREFIX_LEN),
        (None, ..) => return key.len() == PREFIX_LEN + ID_LEN,
    };
    let Some(mut rest) = key.get(prefix_len..).filter(|_| index.unique) else { return false };
    for column in &index.columns {
        let part = key_part(table.columns[column.offset].key_type(), column);
        // NULL is encoded as its flag byte alone.
        match index_key::encoded_len(rest, &part) {
            Ok(len) if len > 1 && len <= rest.len() => rest = &rest[len..],
            _ => return false,
        }
    }
    rest.is_empty()
}
