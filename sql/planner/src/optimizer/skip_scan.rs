//! Skip scan and loose index scan: access paths that seek from one value of a key prefix to the next.
//!
//! - A *skip scan* reads the ranges of the following key columns for each prefix. It serves conditions on the
//!   later columns of a key whose first columns have few values.
//! - A *loose index scan* reads only the first or last row of each prefix. It serves DISTINCT, GROUP BY, MIN
//!   and MAX over key columns.
//!
//! Both keep all filters and the aggregate above them, so reading more rows than necessary is harmless. As in
//! MySQL, the key must cover the query.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_schema::model::{HandleKind, IndexInfo};
use rutile_types::field_type::Family;

use super::access_path::{AccessPath, covers, ordering_columns, seek_penalty, sort_cost, usable_indexes};
use super::ranges::{KeyColumn, KeyMatch, count_ranges, match_key};
use crate::plan::exprs::column_id;
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::range::{AccessConditions, RangeExpr, SkipRead, SkipRows, SkipScan};
use crate::plan::schema::{ColumnId, Schema};

/// Cost of one seek, which is a request of its own.
const SEEK_COST: f64 = 250.0;
/// Number of listed groups whose seeks are always affordable.
const LISTED_GROUPS_MAX: f64 = 4.0;

/// The values that decide the result of an aggregate. Other rows can be skipped.
#[derive(Debug, Clone)]
pub struct Groups(Vec<(ColumnId, Needed)>);

/// The values of a column that an aggregate needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needed {
    Distinct,
    Min,
    Max,
}

impl Groups {
    /// Returns the values that an aggregate or DISTINCT needs, or `None` if it needs all rows.
    pub fn of(plan: &LogicalPlan) -> Option<Groups> {
        let aggregate = match plan {
            LogicalPlan::Aggregate(aggregate) => aggregate,
            LogicalPlan::Distinct { input } => {
                return Some(Groups(input.schema().ids().map(|id| (id, Needed::Distinct)).collect()));
            }
            _ => return None,
        };
        let keys = aggregate.group.iter().map(|key| Some((column_id(key)?, Needed::Distinct)));
        let mut columns: Vec<_> = keys.collect::<Option<_>>()?;
        for call in &aggregate.calls {
            for arg in &call.args {
                let id = column_id(arg)?;
                // An ENUM is indexed by its number, but MIN and MAX compare its text.
                let is_in_key_order = arg.field_type().family() != Family::Enum;
                let needed = match call.name.as_str() {
                    "min" if is_in_key_order => Needed::Min,
                    "max" if is_in_key_order => Needed::Max,
                    "count" | "sum" | "avg" if call.distinct => Needed::Distinct,
                    "first_row" if columns.contains(&(id, Needed::Distinct)) => Needed::Distinct,
                    _ => return None,
                };
                columns.push((id, needed));
            }
        }
        aggregate.calls.iter().all(|call| !call.args.is_empty()).then_some(Groups(columns))
    }

    /// Returns the same values as columns of the input of a projection, unless it computes anything.
    pub fn below_projection(&self, exprs: &[Expr], schema: &Schema) -> Option<Groups> {
        let sources: Vec<ColumnId> = exprs.iter().map(column_id).collect::<Option<_>>()?;
        let columns = self.0.iter().map(|(id, needed)| Some((sources[schema.position(*id)?], *needed)));
        columns.collect::<Option<_>>().map(Groups)
    }
}

/// Returns the cheapest skip scan, or loose index scan for `groups`, if it costs less than `cost_max`. If
/// `is_sorted`, the cost includes that of sorting the rows.
pub fn choose(
    scan: &LogicalScan,
    groups: Option<&Groups>,
    is_sorted: bool,
    cost_max: f64,
) -> Option<AccessPath> {
    let is_pseudo = scan.stats.is_pseudo();
    let may_pay_off = if is_pseudo { groups.is_some() } else { cost_max > 2.0 * SEEK_COST };
    if !may_pay_off || scan.lock.is_some() {
        return None;
    }
    // Without statistics, only the seeks to listed groups are known to be few.
    let cost_max = if is_pseudo { cost_max.min(LISTED_GROUPS_MAX + 1.0) } else { cost_max };
    let primary =
        scan.table.primary().filter(|_| scan.table.handle == HandleKind::Common && scan.hints.is_empty());
    let covering = usable_indexes(scan).filter(|index| covers(&scan.table, index, &scan.offsets));
    let mut paths = Vec::new();
    for (key, index) in primary.map(|key| (key, None)).into_iter().chain(covering.map(|key| (key, Some(key))))
    {
        let mut columns = ordering_columns(scan, index.map(|index| &**index));
        // The entries of a unique index hold the handle in their value.
        let in_key = if key.unique { key.columns.len() } else { columns.len() };
        columns.truncate(columns.iter().take(in_key).take_while(|column| !column.prefix).count());
        let candidate = Candidate { scan, key, index, columns };
        paths.extend(groups.and_then(|groups| candidate.loose_scan(groups)));
        paths.extend(
            (1..key.columns.len().min(candidate.columns.len()))
                .filter_map(|length| candidate.skip_scan(length)),
        );
    }
    for path in paths.iter_mut().filter(|_| is_sorted) {
        path.cost += sort_cost(path.rows.min(scan.rows()));
    }
    paths.into_iter().filter(|path| path.cost < cost_max).min_by(|a, b| a.cost.total_cmp(&b.cost))
}

/// A key that may be read by skipping.
struct Candidate<'a> {
    scan: &'a LogicalScan,
    key: &'a IndexInfo,
    /// The key, unless it is the handle.
    index: Option<&'a Arc<IndexInfo>>,
    /// The leading columns of the key that hold whole values.
    columns: Vec<KeyColumn>,
}

impl Candidate<'_> {
    /// Builds the skip scan over the first `prefix_len` columns, if the next one has a condition that the
    /// key's own ranges cannot use.
    fn skip_scan(&self, prefix_len: usize) -> Option<AccessPath> {
        let suffix = match_key(&self.columns[prefix_len..], &self.scan.filters);
        if suffix.conditions.is_full()
            || match_key(&self.columns, &self.scan.filters).conditions.columns.len() > prefix_len
        {
            return None;
        }
        let read = SkipRead { columns: suffix.conditions.columns, rows: SkipRows::All };
        Some(self.path(SkipScan { prefix_len, reads: vec![read] }, &suffix.used))
    }

    /// Builds the loose index scan for `groups`, if the key has all their columns and decides all filters.
    fn loose_scan(&self, Groups(needs): &Groups) -> Option<AccessPath> {
        let position = |id: ColumnId| self.columns.iter().position(|column| column.id == Some(id));
        let positions: Vec<usize> = needs.iter().map(|(id, _)| position(*id)).collect::<Option<_>>()?;
        let last = *positions.iter().max()?;
        let column = &self.columns[last];
        let is_needed = |needed: Needed| column.id.is_some_and(|id| needs.contains(&(id, needed)));
        let prefix_len = last + usize::from(is_needed(Needed::Distinct));
        if !(1..=self.key.columns.len()).contains(&prefix_len) {
            return None;
        }
        // A filter that a prefix column decides is true for all rows of a prefix or for none.
        let filters = &self.scan.filters;
        let suffix = match_key(&self.columns[prefix_len..], filters);
        let mut exact = if suffix.conditions.alternatives.is_empty() { suffix.exact } else { Vec::new() };
        exact
            .extend(self.columns[..prefix_len].chunks(1).flat_map(|column| match_key(column, filters).exact));
        if !(0..filters.len()).all(|filter| exact.contains(&filter)) {
            return None;
        }
        let (least, greatest) =
            if column.desc { (SkipRows::Last, SkipRows::First) } else { (SkipRows::First, SkipRows::Last) };
        let read = |rows| SkipRead { columns: suffix.conditions.columns.clone(), rows };
        let mut reads = Vec::new();
        if is_needed(Needed::Distinct) {
            reads.push(read(SkipRows::First));
        } else {
            reads.extend(is_needed(Needed::Max).then(|| read(greatest)));
            reads.extend(is_needed(Needed::Min).then(|| read(least)));
            // MIN ignores NULLs, but a group that has only NULLs must be read too.
            if is_needed(Needed::Min) && !column.ty.not_null {
                let mut not_null = read(least);
                not_null.columns.resize(not_null.columns.len().max(1), Vec::new());
                not_null.columns[0].push(RangeExpr::IsNotNull);
                reads.push(not_null);
            }
        }
        Some(self.path(SkipScan { prefix_len, reads }, &[]))
    }

    /// Builds the path for `skip`, whose reads of all rows use these filters.
    fn path(&self, skip: SkipScan, suffix_filters: &[usize]) -> AccessPath {
        let scan = self.scan;
        let parts = &self.key.columns[..skip.prefix_len];
        let selectivity = |used: &[usize]| {
            scan.selectivity(&used.iter().map(|i| scan.filters[*i].clone()).collect::<Vec<_>>())
        };
        let ndv = |length: usize| {
            let offsets: Vec<usize> = parts[..length].iter().map(|part| part.offset).collect();
            scan.stats.joint_ndv(&scan.table, &offsets)
        };
        let KeyMatch { conditions, points, lists, range, used, .. } =
            match_key(&self.columns[..skip.prefix_len], &scan.filters);
        let in_ranges = (scan.stats.rows * selectivity(&used)).max(1.0);
        let fixed = if lists == 0 { points } else { 0 };
        let fraction = if range || lists > 0 {
            (in_ranges * ndv(fixed) / scan.stats.rows.max(1.0)).min(1.0)
        } else {
            1.0
        };
        let listed = conditions.columns.iter().take(points + lists).map(|column| count_ranges(column) as f64);
        let prefixes_max = listed.product::<f64>() * ndv(skip.prefix_len) / ndv(points + lists);
        let prefixes =
            (ndv(skip.prefix_len) / ndv(fixed) * fraction).min(prefixes_max).min(in_ranges).max(1.0);
        let mut seeks = 1.0;
        let mut rows = 0.0;
        for read in &skip.reads {
            // The seek to a prefix finds its first row.
            if read.rows != SkipRows::First || !read.columns.is_empty() {
                seeks += read.columns.iter().map(|column| count_ranges(column) as f64).product::<f64>();
            }
            rows +=
                if read.rows == SkipRows::All { in_ranges * selectivity(suffix_filters) } else { prefixes };
        }
        // These rows are decoded in the SQL server.
        let mut cost = ((prefixes * seeks + 1.0) * SEEK_COST + 2.0 * rows) * seek_penalty(scan).max(1.0);
        // Without statistics, a few listed groups may have any size, whereas their seeks are bounded.
        let is_listed = points + lists == skip.prefix_len && prefixes_max <= LISTED_GROUPS_MAX;
        if scan.stats.is_pseudo() && is_listed && skip.reads.iter().all(|read| read.rows != SkipRows::All) {
            cost = cost.min(prefixes);
        }
        let conditions = AccessConditions { skip: Some(Box::new(skip)), ..conditions };
        AccessPath {
            index: self.index.cloned(),
            key_match: KeyMatch { conditions, ..KeyMatch::default() },
            merged_reads: Vec::new(),
            covering: true,
            ordered: false,
            desc: false,
            rows: rows.max(1.0),
            cost,
        }
    }
}
