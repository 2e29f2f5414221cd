//! Access path selection: chooses between point gets, table range scans and index scans, and the scan
//! direction.
//!
//! The unit of cost is one scanned row. A row read through an index costs `LOOKUP_COST_PER_ROW` units, or
//! less if the index order correlates with the table order. Row counts come from the table's statistics.
//! A locking read is ranked by the rows that it locks instead; see `locking::path`.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_parser::ast::IndexHintKind;

use super::index_kind::InvertedPart;
use super::locking;
use super::ranges::{KeyColumn, KeyMatch, lookup_value, match_key};
use super::rules::factor_or::split_or;
use super::rules::push_down::split_and;
use crate::plan::logical::{AssumedFilters, LogicalScan, SortKey};
use crate::plan::physical::{KeyRead, PointKey};
use crate::plan::range::{AccessConditions, RangeExpr, RangeOp};
use crate::plan::schema::{ColumnId, Schema};
use rutile_schema::model::{HandleKind, IndexInfo, TableInfo};
use rutile_schema::statistics::selectivity::Estimator;
use rutile_schema::table::index::covered_handle_parts;

/// Cost of a row read through an index whose order is unrelated to the table's.
const LOOKUP_COST_PER_ROW: f64 = 4.0;
/// Cost of a row read through an index whose order matches the table's.
const LOOKUP_COST_PER_ROW_CORRELATED: f64 = 2.0;
/// Number of rows that an index scan without a limit reads before its lookups start to miss the caches.
const CACHED_LOOKUPS_MAX: f64 = 20_000.0;
/// Factor by which further lookups cost more. A table scan thus replaces an index that selects over a tenth
/// of a very large table.
const UNCACHED_LOOKUP_FACTOR: f64 = 2.5;
/// Cost of the seek for one key in a batch of range lookups.
const RANGE_COST: f64 = 50.0;
/// Cost of one row in a batch get.
const FETCH_COST: f64 = 25.0;
/// The size of a table for which these two costs hold. Scans of larger tables benefit more from the column
/// cache and parallelism, while their lookups miss every cache.
const LARGE_TABLE_ROWS_MIN: f64 = 200_000.0;
/// The range of the factor on the cost of lookups.
const LOOKUP_PENALTY_MIN: f64 = 0.2;
const LOOKUP_PENALTY_MAX: f64 = 8.0;
/// Fraction of its ranges that a scan under a limit is assumed to read before its filters start to match, if
/// the statistics cannot tell. This allows for the risk that all matching rows lie at the far end.
const FRACTION_BEFORE_MATCHES_GUESS: f64 = 0.05;
/// Maximum number of branches of an index merge whose ranges also use the other filters.
const SHARING_BRANCHES_MAX: usize = 16;
/// Maximum number of other keys that a reader tries if its estimate is wrong.
const FALLBACK_KEYS_MAX: usize = 3;
/// Factor by which a reader may exceed its estimate before it tries them.
const ESTIMATE_ERROR_MAX: f64 = 4.0;
/// Number of keys that a reader may examine in any case. They cost about as much as another request.
const UNCHECKED_KEYS_MAX: f64 = 256.0;

/// A candidate access path for a table.
#[derive(Debug, Clone)]
pub struct AccessPath {
    /// The index to scan, or `None` for a table scan in handle order.
    pub index: Option<Arc<IndexInfo>>,
    pub key_match: KeyMatch,
    /// Further ranges whose rows are unioned with these (index merge).
    pub merged_reads: Vec<KeyRead>,
    /// Whether the index contains all columns that the query reads.
    pub covering: bool,
    /// Whether the path provides the required order (scanning backwards if `desc`).
    pub ordered: bool,
    pub desc: bool,
    pub rows: f64,
    pub cost: f64,
}

impl AccessPath {
    /// Returns the cost of this path of `scan` for comparison with the cost of a [`lookup`]. In that
    /// comparison, a row that is read through an index costs `FETCH_COST`. Among the paths of one table it
    /// costs only `LOOKUP_COST_PER_ROW`, so that an index is used where MySQL would use it.
    pub fn cost_in_join(&self, scan: &LogicalScan) -> f64 {
        let fetches_rows = self.index.is_some() && !self.covering && scan.lock.is_none();
        if fetches_rows {
            self.cost * FETCH_COST * seek_penalty(scan).min(1.0) / LOOKUP_COST_PER_ROW
        } else {
            self.cost
        }
    }

    /// Returns whether `other` is at least as good in every respect and its ranges come from more filters.
    /// For `a = 1 AND b = 2`, an index on `(a, b)` dominates an index on `(a)`. Estimates cannot be trusted
    /// to tell such paths apart.
    pub fn is_dominated_by(&self, other: &AccessPath, covering_matters: bool, order_matters: bool) -> bool {
        let used = &self.key_match.used;
        let other_used = &other.key_match.used;
        !used.is_empty()
            && used.len() < other_used.len()
            && used.iter().all(|filter| other_used.contains(filter))
            && (other.covering || !self.covering || !covering_matters)
            && (other.ordered || !self.ordered || !order_matters)
    }
}

/// Returns the best access path. `order` is the order that the parent needs, and `wanted` the number of rows
/// after which it stops reading.
pub fn choose(scan: &LogicalScan, order: &[SortKey], wanted: Option<f64>) -> AccessPath {
    if let Some(path) = super::index_kind::full_text::path(scan) {
        return path;
    }
    let mut paths = vec![table_path(scan, order)];
    paths.extend(visible_indexes(scan).filter_map(|index| index_path(scan, index, order)));
    paths.extend(index_merge_path(scan));
    let forced = scan.hints.iter().any(|hint| hint.kind == IndexHintKind::Force && !hint.indexes.is_empty());
    // As in MySQL, a locking read scans the table rather than all of an index that does not help it.
    let is_usable = |path: &AccessPath| {
        scan.lock.is_none() || path.ordered || path.covering || !path.key_match.conditions.is_full()
    };
    if forced && !is_handle_allowed_by_hints(scan) && paths[1..].iter().any(is_usable) {
        paths.remove(0);
    }
    let matching = if wanted.is_some() || !order.is_empty() { scan.rows() } else { f64::INFINITY };
    for path in &mut paths {
        let read = match wanted.filter(|_| path.ordered || order.is_empty()) {
            Some(wanted) => rows_read(scan, path, wanted, matching),
            None => path.rows,
        };
        let sorted = match scan.lock {
            _ if order.is_empty() || path.ordered => 0.0,
            None => path.rows.min(matching),
            Some(_) => path.rows,
        };
        path.cost = read_cost(scan, path, read) + sort_cost(sorted);
    }
    let best = if scan.lock.is_some() {
        locking::path::choose(scan, &paths, order, wanted)
    } else {
        let is_dominated =
            |path: &AccessPath| paths.iter().any(|other| path.is_dominated_by(other, true, true));
        let candidates = (0..paths.len()).filter(|i| !is_dominated(&paths[*i]));
        candidates.min_by(|a, b| paths[*a].cost.total_cmp(&paths[*b].cost))
    };
    best.map_or_else(|| table_path(scan, order), |best| paths.swap_remove(best))
}

/// Estimates how many rows a path reads until it has found `wanted` of the `matching` rows that pass the
/// filters.
fn rows_read(scan: &LogicalScan, path: &AccessPath, wanted: f64, matching: f64) -> f64 {
    let KeyMatch { used, points, .. } = &path.key_match;
    let rows_per_match = (path.rows / matching).max(1.0);
    let expected = wanted * rows_per_match;
    // An index merge reads all its ranges first.
    if expected >= path.rows || !path.merged_reads.is_empty() {
        return path.rows;
    }
    if (used.len() == scan.filters.len() && rows_per_match < 2.0)
        || scan.assumed == AssumedFilters::Unselective
    {
        return expected;
    }
    let part = path.index.as_ref().and_then(|index| index.columns.get(*points));
    let order = part.map(|part| part.offset);
    let desc = path.desc != part.is_some_and(|part| part.desc);
    let offset_of = |id| scan.offset_of(id);
    let before_matches = Estimator::new(&scan.stats, &scan.table, &offset_of, &scan.eval)
        .fraction_before_matches(
            used.iter().map(|i| &scan.filters[*i]),
            &scan.filters,
            rows_per_match,
            order,
            desc,
        );
    let guess = FRACTION_BEFORE_MATCHES_GUESS * (1.0 - 1.0 / rows_per_match);
    (expected + path.rows * before_matches.unwrap_or(guess)).min(path.rows)
}

/// Returns the cost of a path that reads `rows` of its rows.
fn read_cost(scan: &LogicalScan, path: &AccessPath, rows: f64) -> f64 {
    let per_row = match &path.index {
        None => return rows,
        // An index entry is smaller than a row.
        Some(_) if path.covering => return rows * 0.8,
        Some(index) => lookup_cost(scan, index),
    };
    let reads_all = rows >= path.rows && scan.lock.is_none();
    let uncached = if reads_all { (rows - CACHED_LOOKUPS_MAX).max(0.0) } else { 0.0 };
    1.0 + (rows + uncached * (UNCACHED_LOOKUP_FACTOR - 1.0)) * per_row
}

/// Returns the cost of sorting `rows` rows.
pub fn sort_cost(rows: f64) -> f64 {
    rows * rows.max(2.0).log2() * 0.1
}

/// Returns the factor on the cost of a seek in this table, relative to a scanned row: 0.2 up to 40,000 rows,
/// 1 at 200,000, 5 at a million, and at most 8.
pub fn seek_penalty(scan: &LogicalScan) -> f64 {
    (scan.stats.rows / LARGE_TABLE_ROWS_MIN).clamp(LOOKUP_PENALTY_MIN, LOOKUP_PENALTY_MAX)
}

/// Returns the secondary indexes of any kind that a scan may use.
pub fn visible_indexes(scan: &LogicalScan) -> impl Iterator<Item = &Arc<IndexInfo>> {
    scan.table.indexes.iter().filter(move |index| {
        let is_visible = index.state.is_public() && !index.invisible;
        is_visible && !scan.table.is_clustered(index) && is_allowed_by_hints(scan, index)
    })
}

/// Returns the ordered secondary indexes that a scan may use.
pub fn usable_indexes(scan: &LogicalScan) -> impl Iterator<Item = &Arc<IndexInfo>> {
    visible_indexes(scan).filter(|index| index.is_ordered())
}

/// Returns the cost of a row read through `index`. It falls as the index order correlates with the table
/// order.
fn lookup_cost(scan: &LogicalScan, index: &IndexInfo) -> f64 {
    let first = index.columns.first().and_then(|column| scan.stats.column(&scan.table, column.offset));
    let order = first.map_or(0.0, |column| column.correlation.powi(2));
    LOOKUP_COST_PER_ROW - (LOOKUP_COST_PER_ROW - LOOKUP_COST_PER_ROW_CORRELATED) * order
}

fn is_allowed_by_hints(scan: &LogicalScan, index: &IndexInfo) -> bool {
    let is_hinted = |kind: IndexHintKind| {
        let mut hints = scan.hints.iter().filter(move |hint| hint.kind == kind);
        hints.any(|hint| hint.indexes.iter().any(|name| name.eq_ignore_ascii_case(&index.name)))
    };
    let has_allow_list = scan.hints.iter().any(|hint| hint.kind != IndexHintKind::Ignore);
    !is_hinted(IndexHintKind::Ignore)
        && (!has_allow_list || is_hinted(IndexHintKind::Use) || is_hinted(IndexHintKind::Force))
}

fn is_handle_allowed_by_hints(scan: &LogicalScan) -> bool {
    let mut clustered = scan.table.indexes.iter().filter(|index| scan.table.is_clustered(index));
    clustered.any(|primary| is_allowed_by_hints(scan, primary))
}

fn column_id(scan: &LogicalScan, offset: usize) -> Option<ColumnId> {
    let position = scan.offsets.iter().position(|read| *read == offset)?;
    Some(scan.schema.columns[position].id)
}

/// Returns the key columns of an index.
pub fn key_columns(scan: &LogicalScan, index: &IndexInfo) -> Vec<KeyColumn> {
    let columns = index.columns.iter().map(|column| KeyColumn {
        id: column_id(scan, column.offset),
        ty: scan.table.columns[column.offset].key_type().clone(),
        prefix: column.prefix.is_some(),
        desc: column.desc,
        inverted: InvertedPart::of(index, column),
        repeated: false,
    });
    columns.collect()
}

/// Returns the columns by which the entries of an index are ordered: the index's columns, then the handle's
/// columns. For `None`, returns the handle's columns, which order the table's rows.
pub fn ordering_columns(scan: &LogicalScan, index: Option<&IndexInfo>) -> Vec<KeyColumn> {
    let mut columns = index.map_or_else(Vec::new, |index| key_columns(scan, index));
    for column in handle_columns(scan) {
        let repeated = column.id.is_some() && columns.iter().any(|earlier| earlier.id == column.id);
        columns.push(KeyColumn { repeated, ..column });
    }
    columns
}

/// Returns the range conditions that the scan's filters put on one column.
pub fn conditions_on(scan: &LogicalScan, offset: usize) -> Vec<RangeExpr> {
    match_column(scan, offset).conditions.columns.pop().unwrap_or_default()
}

/// Matches the scan's filters against a key of one column.
pub fn match_column(scan: &LogicalScan, offset: usize) -> KeyMatch {
    match_key(&[plain_key_column(scan, offset)], &scan.filters)
}

/// Returns a whole column in ascending order as a part of a key.
fn plain_key_column(scan: &LogicalScan, offset: usize) -> KeyColumn {
    let id = column_id(scan, offset);
    let ty = scan.table.columns[offset].ty.clone();
    KeyColumn { id, ty, prefix: false, desc: false, inverted: None, repeated: false }
}

/// Returns the handle's columns, or none if the hints of a locking read exclude the primary key. The key that
/// is read decides which gaps are locked; a snapshot read is free to use the primary key anyway.
fn usable_handle_columns(scan: &LogicalScan) -> Vec<KeyColumn> {
    let is_usable = scan.lock.is_none() || scan.hints.is_empty() || is_handle_allowed_by_hints(scan);
    if is_usable { handle_columns(scan) } else { Vec::new() }
}

fn handle_columns(scan: &LogicalScan) -> Vec<KeyColumn> {
    match scan.table.handle {
        HandleKind::Int { offset } => vec![plain_key_column(scan, offset)],
        HandleKind::Common => {
            scan.table.primary().map_or_else(Vec::new, |primary| key_columns(scan, primary))
        }
        HandleKind::Hidden => Vec::new(),
    }
}

fn table_path(scan: &LogicalScan, order: &[SortKey]) -> AccessPath {
    let columns = usable_handle_columns(scan);
    let key_match = match_key(&columns, &scan.filters);
    let unique = !columns.is_empty() && key_match.points == columns.len();
    build_path(scan, None, columns, key_match, order, true, unique)
}

/// Builds the path through `index`, or returns `None` if the index does not contain all required rows.
fn index_path(scan: &LogicalScan, index: &Arc<IndexInfo>, order: &[SortKey]) -> Option<AccessPath> {
    let columns = ordering_columns(scan, Some(&**index));
    // The entries of a unique index hold the handle in their value.
    let in_key = if index.unique || !index.is_ordered() { index.columns.len() } else { columns.len() };
    let key_match = match_key(&columns[..in_key], &scan.filters);
    if !index.is_ordered() {
        let is_searchable = columns.iter().any(|column| column.inverted.is_some());
        return (is_searchable && finds_all_rows(&columns, &key_match))
            .then(|| build_path(scan, Some(Arc::clone(index)), columns, key_match, &[], false, false));
    }
    let unique = index.unique && key_match.points == in_key;
    let covering = covers(&scan.table, index, &scan.offsets);
    Some(build_path(scan, Some(Arc::clone(index)), columns, key_match, order, covering, unique))
}

fn build_path(
    scan: &LogicalScan,
    index: Option<Arc<IndexInfo>>,
    columns: Vec<KeyColumn>,
    key_match: KeyMatch,
    order: &[SortKey],
    covering: bool,
    unique: bool,
) -> AccessPath {
    let rows = if unique {
        1.0
    } else {
        estimate_range_rows(scan, index.as_deref(), &columns, &key_match, &scan.filters)
    };
    let direction = scan_direction(scan, &columns, order);
    let ordered = direction.is_some() && !scan.is_virtual;
    let desc = ordered && direction == Some(true);
    AccessPath { index, key_match, merged_reads: Vec::new(), covering, ordered, desc, rows, cost: 0.0 }
}

/// Builds an index merge path for an OR condition in which every disjunct matches a prefix of some key.
fn index_merge_path(scan: &LogicalScan) -> Option<AccessPath> {
    let mut best: Option<AccessPath> = None;
    for filter in scan.filters.iter().filter(|filter| filter.function_name() == Some("or")) {
        let mut branches = Vec::new();
        split_or(filter.clone(), &mut |branch| branches.push(branch));
        // The other filters can supply leading key columns, such as a tenant. MySQL's locks do not use them.
        let is_shared = |other: &&Expr| {
            scan.lock.is_none()
                && other.function_name() != Some("or")
                && branches.len() <= SHARING_BRANCHES_MAX
        };
        let shared: Vec<Expr> = scan.filters.iter().filter(is_shared).cloned().collect();
        let reads = branches.into_iter().map(|branch| key_read(scan, branch, &shared));
        let Some(mut reads) = reads.collect::<Option<Vec<_>>>() else { continue };
        let rows: f64 = reads.iter().map(|(_, rows)| rows).sum();
        let Some(first) = reads.iter().position(|(read, _)| read.index.is_some()) else { continue };
        if best.as_ref().is_some_and(|path| path.rows <= rows) {
            continue;
        }
        let KeyRead { index, conditions } = reads.swap_remove(first).0;
        let key_match = KeyMatch { conditions, ..KeyMatch::default() };
        let merged_reads = reads.into_iter().map(|(read, _)| read).collect();
        best = Some(AccessPath {
            index,
            key_match,
            merged_reads,
            covering: false,
            ordered: false,
            desc: false,
            rows,
            cost: 0.0,
        });
    }
    best
}

/// Returns the most selective key ranges for `condition`, with their estimated row count. The ranges may also
/// use the `shared` filters.
fn key_read(scan: &LogicalScan, condition: Expr, shared: &[Expr]) -> Option<(KeyRead, f64)> {
    let mut filters = shared.to_vec();
    split_and(condition, &mut |part| filters.push(part));
    let reads = range_keys(scan).filter_map(|(index, columns)| {
        let key_match = match_key(&columns, &filters);
        if !finds_all_rows(&columns, &key_match) || key_match.used.iter().all(|i| *i < shared.len()) {
            return None;
        }
        let rows = estimate_range_rows(scan, index.as_deref(), &columns, &key_match, &filters);
        Some((KeyRead { index, conditions: key_match.conditions }, rows))
    });
    reads.min_by(|a, b| a.1.total_cmp(&b.1))
}

/// Returns the handle and the B-tree indexes that a scan may use, with their columns.
fn range_keys(scan: &LogicalScan) -> impl Iterator<Item = (Option<Arc<IndexInfo>>, Vec<KeyColumn>)> {
    let indexes = visible_indexes(scan).filter(|index| index.kind.is_btree());
    let indexes = indexes.map(|index| (Some(Arc::clone(index)), key_columns(scan, index)));
    std::iter::once((None, usable_handle_columns(scan))).chain(indexes)
}

/// Returns whether the ranges of a key hold every row that passes their filters. An inverted key has no entry
/// for a row without tokens, so it needs a condition on them.
fn finds_all_rows(columns: &[KeyColumn], key_match: &KeyMatch) -> bool {
    let inverted = columns.iter().position(|column| column.inverted.is_some());
    inverted.is_none_or(|position| key_match.conditions.columns.len() > position)
}

/// Returns whether a reader on `path` can switch to another key.
pub fn may_switch(scan: &LogicalScan, path: &AccessPath) -> bool {
    let conditions = &path.key_match.conditions;
    path.index.as_ref().is_none_or(|index| index.is_ordered())
        && path.merged_reads.is_empty()
        && conditions.skip.is_none()
        && conditions.search.is_none()
        && scan.hints.is_empty()
}

/// Estimates the rows in the shortest ranges that the filters put on any key, if there are such ranges.
pub fn shortest_ranges(scan: &LogicalScan) -> Option<f64> {
    let rows = range_keys(scan).filter_map(|(index, columns)| {
        let key_match = match_key(&columns, &scan.filters);
        (finds_all_rows(&columns, &key_match) && !key_match.used.is_empty())
            .then(|| estimate_range_rows(scan, index.as_deref(), &columns, &key_match, &scan.filters))
    });
    rows.min_by(f64::total_cmp)
}

/// Returns the keys whose ranges use a filter that those of `path` do not, the most selective first.
pub fn fallback_reads(scan: &LogicalScan, path: &AccessPath) -> Vec<KeyRead> {
    let used = &path.key_match.used;
    if used.len() == scan.filters.len() {
        return Vec::new();
    }
    let mut candidates = Vec::new();
    for (index, columns) in range_keys(scan) {
        let key_match = match_key(&columns, &scan.filters);
        if finds_all_rows(&columns, &key_match) && key_match.used.iter().any(|filter| !used.contains(filter))
        {
            let rows = estimate_range_rows(scan, index.as_deref(), &columns, &key_match, &scan.filters);
            candidates.push((rows, index, key_match));
        }
    }
    candidates.sort_by(|a, b| a.0.total_cmp(&b.0).then(b.2.used.len().cmp(&a.2.used.len())));
    let mut kept: Vec<(Option<Arc<IndexInfo>>, KeyMatch)> = Vec::new();
    for (_, index, key_match) in candidates {
        let includes = |other: &KeyMatch| key_match.used.iter().all(|filter| other.used.contains(filter));
        if kept.len() < FALLBACK_KEYS_MAX && !kept.iter().any(|(_, other)| includes(other)) {
            kept.push((index, key_match));
        }
    }
    kept.into_iter().map(|(index, key_match)| KeyRead { index, conditions: key_match.conditions }).collect()
}

/// Returns the number of keys that `path` should examine, or 0 if it is unknown. The parent stops after `wanted`
/// rows.
pub fn expected_keys(scan: &LogicalScan, path: &AccessPath, wanted: Option<f64>) -> f64 {
    match wanted {
        _ if scan.stats.is_pseudo() => 0.0,
        Some(wanted) => rows_read(scan, path, wanted, scan.rows()),
        None => path.rows,
    }
}

/// Returns the number of keys that a reader may examine before other keys are tried.
pub fn unchecked_keys(expected: f64) -> usize {
    (expected * ESTIMATE_ERROR_MAX).max(UNCHECKED_KEYS_MAX) as usize
}

/// Estimates the number of rows in the ranges of a key. `key_match` is the match of `filters` with its
/// `columns`.
fn estimate_range_rows(
    scan: &LogicalScan,
    index: Option<&IndexInfo>,
    columns: &[KeyColumn],
    key_match: &KeyMatch,
    filters: &[Expr],
) -> f64 {
    let conditions = &key_match.conditions;
    let table_rows = scan.stats.rows.max(1.0);
    if key_match.used.is_empty() {
        return table_rows;
    }
    let length = conditions.alternatives.iter().map(Vec::len).fold(conditions.columns.len(), usize::max);
    let matched = &columns[..length];
    let offset_of = |id| scan.offset_of(id).filter(|_| matched.iter().any(|column| column.id == Some(id)));
    let estimator = Estimator::new(&scan.stats, &scan.table, &offset_of, &scan.eval);
    let fraction = estimator.range_fraction(key_match.used.iter().map(|i| &filters[*i]));
    let rows = table_rows * scan.assumed_fraction(fraction);
    let least = match index.or_else(|| scan.table.primary().map(|primary| &**primary)) {
        // A range on a prefix index holds all values with the same prefix.
        Some(key) if matched.last().is_some_and(|column| column.prefix) => {
            scan.stats.prefix_ndv(key, length).map_or(1.0, |ndv| table_rows / ndv)
        }
        // Without statistics, each column of a unique key is assumed to contribute equally to its uniqueness.
        Some(key)
            if key.unique && scan.stats.is_pseudo() && !key_match.range && length < key.columns.len() =>
        {
            table_rows.powf(1.0 - length as f64 / key.columns.len() as f64)
        }
        _ => 1.0,
    };
    rows.max(least)
}

/// Returns whether scanning the key forwards (`Some(false)`) or backwards (`Some(true)`) provides `order`.
/// Columns that the filters fix to one value are skipped, both in the key and in the order.
fn scan_direction(scan: &LogicalScan, columns: &[KeyColumn], order: &[SortKey]) -> Option<bool> {
    if order.is_empty() {
        return None;
    }
    let is_fixed =
        |id: ColumnId| scan.offset_of(id).is_some_and(|offset| match_column(scan, offset).points == 1);
    // A column can occur twice, as the handle may repeat one of the index's columns.
    let mut seen = Vec::with_capacity(order.len());
    let mut remaining = columns.iter();
    let mut backwards = None;
    for key in order {
        let Expr::Column { index: id, .. } = key.expr else { return None };
        let is_decided = |id: ColumnId| seen.contains(&id) || is_fixed(id);
        if is_decided(id) {
            continue;
        }
        let column = remaining.find(|column| !column.id.is_some_and(is_decided))?;
        seen.push(id);
        let reversed = key.desc != column.desc;
        if column.id != Some(id) || column.prefix || *backwards.get_or_insert(reversed) != reversed {
            return None;
        }
    }
    Some(backwards == Some(true))
}

/// Returns whether an index covers all these columns, through its non-prefix columns or the handle.
pub fn covers(table: &TableInfo, index: &IndexInfo, offsets: &[usize]) -> bool {
    let in_index = |offset: usize| index.columns.iter().any(|c| c.offset == offset && c.prefix.is_none());
    let in_handle = |offset: usize| match table.handle {
        HandleKind::Int { offset: handle } => handle == offset,
        HandleKind::Common => covered_handle_parts(table, index).any(|part| part.offset == offset),
        HandleKind::Hidden => false,
    };
    offsets.iter().all(|&offset| in_index(offset) || in_handle(offset))
}

/// Finds the cheapest key for an index join. Its leading columns must be equated with columns of `outer` by
/// `conditions`, or with constants by the scan's filters. Returns the path, whose conditions are a
/// placeholder, and the lookup values.
pub fn lookup(scan: &LogicalScan, conditions: &[Expr], outer: &Schema) -> Option<(AccessPath, Vec<Expr>)> {
    if scan.is_virtual || scan.search.is_some() {
        return None;
    }
    let mut best: Option<(AccessPath, Vec<Expr>)> = None;
    let mut best_rank = [f64::INFINITY; 3];
    let mut consider = |index: Option<Arc<IndexInfo>>,
                        columns: Vec<KeyColumn>,
                        covering: bool,
                        unique: bool| {
        let value = |column: &KeyColumn| {
            let values = conditions.iter().chain(&scan.filters);
            let mut values =
                values.filter_map(|condition| lookup_value(condition, column, scan.lock.is_none()));
            values.find(|value| value.columns().iter().all(|id| outer.contains(*id)))
        };
        let values: Vec<Expr> = columns.iter().map_while(value).cloned().collect();
        if values.iter().all(Expr::is_constant) {
            return;
        }
        let ids: Vec<ColumnId> = columns[..values.len()].iter().filter_map(|column| column.id).collect();
        // The index's own statistics also account for key parts that are prefixes.
        let ndv = index.as_ref().and_then(|index| scan.stats.prefix_ndv(index, values.len()));
        let rows = match ndv.unwrap_or_else(|| scan.joint_ndv(&ids)) {
            _ if unique && columns.len() == values.len() => 1.0,
            ndv => (scan.stats.rows / ndv).max(1.0),
        };
        let (following, selectivity) =
            following_range(scan, &columns[values.len()..]).unwrap_or((Vec::new(), 1.0));
        let rows = (rows * selectivity).max(1.0);
        let is_point = index.is_none() && matches!(scan.table.handle, HandleKind::Int { .. });
        let per_key = if is_point { 0.0 } else { RANGE_COST };
        let per_row = if is_point || (index.is_some() && !covering) { FETCH_COST } else { 1.0 };
        let cost = (per_key + rows * per_row) * seek_penalty(scan);
        let rank = match scan.lock {
            Some(_) => locking::path::lookup_rank(scan, index.as_deref(), values.len(), rows, cost),
            None => [cost, 0.0, 0.0],
        };
        if best_rank <= rank {
            return;
        }
        best_rank = rank;
        let conditions =
            AccessConditions { keys: Some(Vec::new()), columns: following, ..AccessConditions::default() };
        let key_match = KeyMatch { conditions, ..KeyMatch::default() };
        let merged_reads = Vec::new();
        best = Some((
            AccessPath { index, key_match, merged_reads, covering, ordered: false, desc: false, rows, cost },
            values,
        ));
    };
    consider(None, usable_handle_columns(scan), true, true);
    for index in usable_indexes(scan) {
        let covering = covers(&scan.table, index, &scan.offsets);
        consider(Some(Arc::clone(index)), key_columns(scan, index), covering, index.unique);
    }
    best
}

/// Returns the single range that the scan's filters put on the first of `columns`, and its selectivity.
/// `columns` are the key columns after the lookup's columns: with an index on `(a, b)`, a lookup by `a` can
/// also use `b > 5`. As in MySQL, a locking lookup reads all rows of its key instead.
fn following_range(scan: &LogicalScan, columns: &[KeyColumn]) -> Option<(Vec<Vec<RangeExpr>>, f64)> {
    let KeyMatch { conditions, used, .. } = match_key(columns.get(..1)?, &scan.filters);
    let is_list = |condition: &RangeExpr| {
        matches!(condition, RangeExpr::In(_) | RangeExpr::NotIn(_) | RangeExpr::Or(_))
    };
    if scan.lock.is_some() || conditions.columns.first()?.iter().any(is_list) {
        return None;
    }
    let used: Vec<Expr> = used.iter().map(|i| scan.filters[*i].clone()).collect();
    Some((conditions.columns, scan.selectivity(&used)))
}

/// Returns the keys for a point get if the filters fix a whole unique key; there are several if one column
/// has an IN list. Also returns the indexes of the filters that the keys make redundant.
pub fn point_keys(scan: &LogicalScan) -> Option<(Vec<PointKey>, Vec<usize>)> {
    if scan.is_virtual || scan.search.is_some() {
        return None;
    }
    let handle = usable_handle_columns(scan);
    let mut candidates: Vec<(Option<Arc<IndexInfo>>, Vec<KeyColumn>)> = Vec::new();
    if !handle.is_empty() {
        candidates.push((None, handle));
    }
    for index in usable_indexes(scan).filter(|index| index.unique) {
        candidates.push((Some(Arc::clone(index)), key_columns(scan, index)));
    }
    let mut best: Option<(Vec<PointKey>, Vec<usize>)> = None;
    for (index, columns) in candidates {
        let key_match = match_key(&columns, &scan.filters);
        if key_match.points + key_match.lists != columns.len() {
            continue;
        }
        let Some(keys) = full_keys(&index, &key_match) else { continue };
        if best.as_ref().is_none_or(|(best_keys, _)| keys.len() < best_keys.len()) {
            best = Some((keys, key_match.exact));
        }
    }
    best
}

/// Maximum number of keys in a batch point get.
const POINT_KEYS_MAX: usize = 4096;

fn full_keys(index: &Option<Arc<IndexInfo>>, key_match: &KeyMatch) -> Option<Vec<PointKey>> {
    let mut keys: Vec<Vec<Expr>> = vec![Vec::new()];
    let mut exact_columns = 0;
    let mut lists = 0;
    for conditions in &key_match.conditions.columns {
        // Each column must have exactly one condition, so that none contradicts it, and that condition must
        // be exact.
        let [condition] = conditions.as_slice() else { return None };
        match condition {
            RangeExpr::Cmp { op: RangeOp::Eq, value } => {
                keys.iter_mut().for_each(|key| key.push(value.clone()))
            }
            RangeExpr::In(list) => {
                lists += 1;
                if lists > 1 || list.len() > POINT_KEYS_MAX {
                    return None;
                }
                let prefix = keys.pop()?;
                keys = list.iter().map(|value| prefix.iter().chain([value]).cloned().collect()).collect();
            }
            _ => return None,
        }
        exact_columns += 1;
    }
    (key_match.exact.len() == exact_columns)
        .then(|| keys.into_iter().map(|values| PointKey { index: index.clone(), values }).collect())
}
