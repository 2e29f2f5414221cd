//! Index advice, after SQLite's `expert` extension.
//!
//! A first plan yields candidates: keys made of the columns in its conditions, joins and orders. The statement
//! is planned again as if all of them existed. Those that this plan uses are then withdrawn one at a time,
//! and stay withdrawn unless the estimate of the examined rows suffers.

use std::sync::Arc;

use rutile_error::Result;
use rutile_expr::Expr;
use rutile_schema::model::{IndexColumnInfo, IndexId, IndexInfo, IndexKind, SchemaState, TableKind};
use rutile_types::MysqlType;
use rutile_types::field_type::Family;

use super::access_path::match_column;
use super::examined_rows::examined_rows;
use super::rules::factor_or::split_or;
use super::rules::push_down::split_and;
use crate::plan::advice::{IndexAdvice, ProposedIndex, assign_names};
use crate::plan::exprs::{children, children_mut, column_id};
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::{ColumnId, PhysicalNode, PhysicalPlan, Plan};

const CANDIDATES_MAX: usize = 200;
/// Maximum number of columns in an index. With [`PART_CHARS_MAX`], any key fits into 3,072 bytes.
const PARTS_MAX: usize = 4;
/// Length of a string from which only a prefix is indexed.
const PART_CHARS_MAX: u32 = 191;
/// Length of a string that is indexed in full if it is the only one of its key.
const KEY_CHARS_MAX: u32 = 700;
/// An index is advised if the statement examines this many times as many rows without it, plus
/// [`SAVED_ROWS_MIN`].
const GAIN_MIN: f64 = 1.4;
const SAVED_ROWS_MIN: f64 = 5.0;

/// The state of one planning run for index advice.
#[derive(Default)]
pub(super) struct Trial {
    /// The indexes that are assumed to exist. The position of each determines its id.
    assumed: Vec<ProposedIndex>,
    /// The candidates that the plan suggests.
    candidates: Vec<ProposedIndex>,
}

/// Returns the id of an assumed index, which no real index has.
fn assumed_id(position: usize) -> IndexId {
    IndexId(i64::MAX - position as i64)
}

/// Returns the advice for the statement that `optimize` plans.
pub(super) fn search(optimize: &dyn Fn(&mut Trial) -> Result<Plan>) -> Result<IndexAdvice> {
    let examined = |plan: &Plan| plan.readers().map(|reader| examined_rows(reader, 1.0)).sum::<f64>();
    let assuming =
        |assumed: &[ProposedIndex]| optimize(&mut Trial { assumed: assumed.to_vec(), ..Trial::default() });
    let mut first = Trial::default();
    let rows_before = examined(&optimize(&mut first)?);
    let best = assuming(&first.candidates)?;
    let rows_max = examined(&best) * GAIN_MIN + SAVED_ROWS_MIN;
    if rows_before <= rows_max {
        return Ok(IndexAdvice { indexes: Vec::new(), rows_before, rows_after: rows_before });
    }
    let is_used = |position: usize| best.readers().any(|reader| uses_index(reader, assumed_id(position)));
    let used = first.candidates.into_iter().enumerate().filter(|(position, _)| is_used(*position));
    let mut indexes: Vec<ProposedIndex> = used.map(|(_, index)| index).collect();
    let mut rows_after = examined(&best);
    for position in (0..indexes.len()).rev() {
        let index = indexes.remove(position);
        match examined(&assuming(&indexes)?) {
            rows if rows <= rows_max => rows_after = rows,
            _ => indexes.insert(position, index),
        }
    }
    assign_names(&mut indexes);
    Ok(IndexAdvice { indexes, rows_before, rows_after })
}

fn uses_index(plan: &PhysicalPlan, id: IndexId) -> bool {
    let lookup = match &plan.node {
        PhysicalNode::HashJoin(join) => join.lookup.as_ref().map(|lookup| &*lookup.plan),
        _ => None,
    };
    plan.indexes().iter().any(|index| index.id == id)
        || plan.inputs().into_iter().chain(lookup).any(|input| uses_index(input, id))
}

/// A column of a key, and whether it is in descending order.
type Part = (ColumnId, bool);

/// The parts of a plan that an index could serve.
#[derive(Default)]
struct Needs<'a> {
    scans: Vec<&'a LogicalScan>,
    /// For each join, the columns in its equalities.
    joins: Vec<Vec<ColumnId>>,
    /// The orders of sorts, groupings and extremes.
    orders: Vec<Vec<Part>>,
}

impl<'a> Needs<'a> {
    fn collect(&mut self, plan: &'a LogicalPlan) {
        match plan {
            LogicalPlan::Scan(scan) if scan.table.kind == TableKind::Base && !scan.is_virtual => {
                self.scans.push(scan)
            }
            LogicalPlan::Join(join) => {
                let equalities = join.filter.iter().filter(|filter| filter.function_name() == Some("="));
                self.joins.push(equalities.flat_map(Expr::args).filter_map(column_id).collect());
            }
            LogicalPlan::Sort { keys, .. } => {
                self.orders
                    .push(keys.iter().map_while(|key| Some((column_id(&key.expr)?, key.desc))).collect());
            }
            LogicalPlan::Aggregate(aggregate) => {
                let extremes = aggregate.calls.iter().filter(|call| matches!(&*call.name, "min" | "max"));
                let columns = aggregate.group.iter().chain(extremes.flat_map(|call| &call.args).take(1));
                self.orders.push(columns.map_while(|expr| Some((column_id(expr)?, false))).collect());
            }
            _ => {}
        }
        children(plan).into_iter().for_each(|child| self.collect(child));
    }

    /// Returns the keys that could serve a scan.
    fn keys(&self, scan: &LogicalScan) -> Vec<Vec<Part>> {
        let (fixed, ranges) = restricted_columns(scan);
        let is_own = |id: &ColumnId| scan.offset_of(*id).is_some();
        let mut suffixes: Vec<Vec<Part>> = vec![Vec::new()];
        suffixes.extend(ranges.iter().map(|part| vec![*part]));
        for order in &self.orders {
            // An index can be read in either direction.
            let is_reversed = order.first().is_some_and(|(_, desc)| *desc);
            let own = order.iter().take_while(|(id, _)| is_own(id));
            suffixes.push(own.map(|(id, desc)| (*id, *desc != is_reversed)).collect());
        }
        let mut prefixes = vec![fixed.clone()];
        for join in &self.joins {
            let joined: Vec<Part> = join.iter().filter(|id| is_own(id)).map(|id| (*id, false)).collect();
            prefixes.push([&joined[..], &fixed[..]].concat());
            prefixes.push(joined);
        }
        let mut keys = Vec::new();
        for prefix in &prefixes {
            keys.extend(suffixes.iter().map(|suffix| [&prefix[..], &suffix[..]].concat()));
        }
        // An index merge needs a key for each branch of a disjunction.
        for filter in scan.filters.iter().filter(|filter| filter.function_name() == Some("or")) {
            split_or(filter.clone(), &mut |branch| {
                let mut branch_scan = LogicalScan { filters: Vec::new(), ..scan.clone() };
                split_and(branch, &mut |part| branch_scan.filters.push(part));
                let (fixed, ranges) = restricted_columns(&branch_scan);
                keys.push(fixed.into_iter().chain(ranges.into_iter().take(1)).collect());
            });
        }
        keys
    }
}

/// Returns the columns that the scan's filters fix to one value or a list, and those that they restrict to
/// ranges. The former begin with single values, and among those with the column that has the most values.
fn restricted_columns(scan: &LogicalScan) -> (Vec<Part>, Vec<Part>) {
    let mut fixed = Vec::new();
    let mut ranges = Vec::new();
    for id in scan.schema.columns.iter().map(|column| column.id) {
        let Some(offset) = scan.offset_of(id) else { continue };
        let matched = match_column(scan, offset);
        if matched.range {
            ranges.push((id, false));
        } else if !matched.used.is_empty() {
            fixed.push((matched.points == 0, scan.ndv(id).unwrap_or_default(), id));
        }
    }
    fixed.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
    (fixed.into_iter().map(|(_, _, id)| (id, false)).collect(), ranges)
}

/// Returns the index on those columns of `key` that can be indexed.
fn propose(scan: &LogicalScan, key: &[Part]) -> ProposedIndex {
    let mut parts: Vec<IndexColumnInfo> = Vec::new();
    let columns = || key.iter().filter_map(|(id, desc)| Some((scan.offset_of(*id)?, *desc)));
    let strings = columns().map(|(offset, _)| &scan.table.columns[offset].ty).filter(|ty| ty.is_string());
    let are_short = strings.map(|ty| u64::from(ty.flen)).sum::<u64>() <= u64::from(KEY_CHARS_MAX);
    for (offset, desc) in columns() {
        let column = &scan.table.columns[offset];
        let ty = &column.ty;
        let is_indexable =
            !column.hidden && ty.family() != Family::Json && !ty.is_geometry() && ty.tp != MysqlType::Vector;
        if is_indexable && parts.len() < PARTS_MAX && parts.iter().all(|part| part.offset != offset) {
            let is_long = ty.is_blob() || (ty.is_string() && !are_short && ty.flen > PART_CHARS_MAX);
            let prefix = is_long.then(|| PART_CHARS_MAX.min(ty.flen));
            parts.push(IndexColumnInfo { column: column.id, offset, prefix, desc, multi: false });
        }
    }
    ProposedIndex { database: scan.db.clone(), table: Arc::clone(&scan.table), parts, name: String::new() }
}

impl Trial {
    /// Adds the assumed indexes to the tables that a plan reads.
    pub(super) fn add_indexes(&self, plan: &mut LogicalPlan) {
        if let LogicalPlan::Scan(scan) = plan {
            for (position, index) in self.assumed.iter().enumerate() {
                if index.table.id == scan.table.id {
                    Arc::make_mut(&mut scan.table).indexes.push(Arc::new(IndexInfo {
                        id: assumed_id(position),
                        name: String::new(),
                        kind: IndexKind::default(),
                        columns: index.parts.clone(),
                        unique: false,
                        primary: false,
                        invisible: false,
                        comment: String::new(),
                        using: None,
                        generated: false,
                        covers_primary_key: true,
                        state: SchemaState::Public,
                    }));
                }
            }
        }
        children_mut(plan).into_iter().for_each(|child| self.add_indexes(child));
    }

    /// Adds the candidates of a rewritten plan, the shortest first, unless indexes are assumed already.
    pub(super) fn collect_candidates(&mut self, plan: &LogicalPlan) {
        if !self.assumed.is_empty() {
            return;
        }
        let mut needs = Needs::default();
        needs.collect(plan);
        let keys =
            needs.scans.iter().flat_map(|scan| needs.keys(scan).into_iter().map(|key| propose(scan, &key)));
        let mut indexes: Vec<ProposedIndex> = keys.filter(|index| !index.parts.is_empty()).collect();
        indexes.sort_by_key(|index| index.parts.len());
        for index in indexes {
            let exists = index.table.indexes.iter().any(|existing| {
                existing.is_ordered() && !existing.invisible && existing.columns.starts_with(&index.parts)
            });
            let is_known = self.candidates.iter().any(|known| known.is_same(&index));
            if !exists && !is_known && self.candidates.len() < CANDIDATES_MAX {
                self.candidates.push(index);
            }
        }
    }
}
