//! Cardinality estimation: the row count of a logical plan and the number of distinct values (NDV) of its
//! columns.
//!
//! Tables are estimated from their statistics. An equi-join yields `|L| · |R| / max(ndv)` rows. If the join
//! columns include a unique key of one side, the rows that pass that side's filters are assumed to be among
//! those that the other side refers to. Everything else uses fixed heuristics.
//!
//! [`Estimates`] memoizes the results per node, so a plan of any depth is estimated in one pass.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use rutile_expr::Expr;

use crate::plan::ApplyKind;
use crate::plan::exprs::{children, column_id};
use crate::plan::logical::{JoinKind, LogicalAggregate, LogicalJoin, LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, Schema};
use rutile_schema::model::HandleKind;
use rutile_schema::statistics::model::PSEUDO_ROWS;

/// Selectivity of a join condition other than an equality.
pub const OTHER_CONDITION_SELECTIVITY: f64 = 1.0 / 3.0;
/// Default selectivity of a filter.
const FILTER_SELECTIVITY: f64 = 0.8;
/// Default selectivity of a semi or anti join.
const SEMI_JOIN_SELECTIVITY: f64 = 0.5;
/// Assumed rows per group when the NDV of a grouping key is unknown.
const ROWS_PER_GROUP: f64 = 10.0;

/// Assumed number of iterations of a recursive common table expression.
const RECURSION_STEPS_ESTIMATE: f64 = 10.0;

/// Assumed number of rows that JSON_TABLE produces per document.
const DOCUMENT_ROWS_ESTIMATE: f64 = 10.0;

/// Memoized estimates. Nodes are identified by address, which is stable because they are borrowed for `'p`.
#[derive(Default)]
pub struct Estimates<'p> {
    rows: RefCell<HashMap<NodeAddress<'p>, f64>>,
    ndvs: RefCell<HashMap<(NodeAddress<'p>, ColumnId), f64>>,
    keys: RefCell<HashMap<NodeAddress<'p>, UniqueKeys>>,
}

/// Unique keys, each a set of columns.
type UniqueKeys = Rc<Vec<Vec<ColumnId>>>;

/// A plan node that is compared and hashed by address.
#[derive(Clone, Copy)]
struct NodeAddress<'p>(&'p LogicalPlan);

impl PartialEq for NodeAddress<'_> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.0, other.0)
    }
}

impl Eq for NodeAddress<'_> {}

impl std::hash::Hash for NodeAddress<'_> {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        std::ptr::hash(self.0, state);
    }
}

impl<'p> Estimates<'p> {
    /// Estimates the row count of a plan; at least 1.
    pub fn rows(&self, plan: &'p LogicalPlan) -> f64 {
        if let Some(rows) = self.rows.borrow().get(&NodeAddress(plan)) {
            return *rows;
        }
        let rows = match plan {
            LogicalPlan::Scan(scan) => scan_rows(scan),
            LogicalPlan::Values { rows, .. } => rows.len() as f64,
            LogicalPlan::Filter { input, predicates } => {
                self.rows(input) * FILTER_SELECTIVITY.powi(predicates.len() as i32)
            }
            LogicalPlan::Project { input, .. } | LogicalPlan::Sort { input, .. } => self.rows(input),
            LogicalPlan::Distinct { input } => {
                let values = input.schema().ids().map(|id| self.ndv(input, id)).product::<f64>();
                values.min(self.rows(input))
            }
            LogicalPlan::Limit { input, limit } => {
                self.rows(input).min(limit.count_estimate().unwrap_or(f64::MAX))
            }
            LogicalPlan::Join(join) => self.join_rows(join),
            LogicalPlan::Aggregate(aggregate) => self.group_count(aggregate),
            LogicalPlan::Union { inputs, .. } => inputs.iter().map(|input| self.rows(input)).sum(),
            LogicalPlan::Apply(apply) => match apply.kind {
                ApplyKind::Value(_) => self.rows(&apply.outer),
                ApplyKind::Rows { .. } => self.rows(&apply.outer) * self.rows(&apply.inner),
            },
            LogicalPlan::CteRead(read) => read.rows,
            LogicalPlan::Recursion(recursion) => self.rows(&recursion.seed) * RECURSION_STEPS_ESTIMATE,
            LogicalPlan::JsonTable(table) => self.rows(&table.input) * DOCUMENT_ROWS_ESTIMATE,
            LogicalPlan::Window(window) => self.rows(&window.input),
        };
        let rows = rows.max(1.0);
        self.rows.borrow_mut().insert(NodeAddress(plan), rows);
        rows
    }

    /// Estimates the row count of a plan's table before filters and limits.
    pub fn base_rows(&self, plan: &'p LogicalPlan) -> f64 {
        match plan {
            LogicalPlan::Scan(scan) if !scan.is_virtual => scan.stats.rows.max(1.0),
            LogicalPlan::Filter { input, .. }
            | LogicalPlan::Project { input, .. }
            | LogicalPlan::Sort { input, .. }
            | LogicalPlan::Limit { input, .. } => self.base_rows(input),
            other => self.rows(other),
        }
    }

    fn group_count(&self, aggregate: &'p LogicalAggregate) -> f64 {
        if aggregate.group.is_empty() {
            return 1.0;
        }
        let input = self.rows(&aggregate.input);
        let mut product = 1.0;
        for expr in &aggregate.group {
            let columns = expr.columns();
            product *= match columns.as_slice() {
                [] => 1.0,
                [column] => self.ndv(&aggregate.input, *column),
                _ => input / ROWS_PER_GROUP,
            };
        }
        let ids: Vec<ColumnId> = aggregate.group.iter().flat_map(Expr::columns).collect();
        product.min(joint_ndv(&aggregate.input, &ids).unwrap_or(input)).min(input)
    }

    /// Estimates a column's number of distinct values, between 1 and the row count.
    pub fn ndv(&self, plan: &'p LogicalPlan, id: ColumnId) -> f64 {
        if let Some(values) = self.ndvs.borrow().get(&(NodeAddress(plan), id)) {
            return *values;
        }
        let rows = self.rows(plan);
        let estimate = match plan {
            LogicalPlan::Scan(scan) if !scan.is_virtual => filtered_ndv(scan, id).unwrap_or(rows),
            LogicalPlan::Filter { input, .. }
            | LogicalPlan::Sort { input, .. }
            | LogicalPlan::Distinct { input }
            | LogicalPlan::Limit { input, .. } => self.ndv(input, id),
            LogicalPlan::Project { input, exprs, schema } => {
                let expr = schema.position(id).map(|position| &exprs[position]);
                match expr.map(Expr::columns).as_deref() {
                    Some([column]) => self.ndv(input, *column),
                    _ => rows,
                }
            }
            LogicalPlan::Join(join) if join.left.schema().contains(id) => self.ndv(&join.left, id),
            LogicalPlan::Join(join) if join.right.schema().contains(id) => self.ndv(&join.right, id),
            LogicalPlan::Aggregate(aggregate) => {
                let group = aggregate.schema.position(id).and_then(|position| aggregate.group.get(position));
                match group.map(Expr::columns).as_deref() {
                    Some([column]) => self.ndv(&aggregate.input, *column),
                    _ => rows,
                }
            }
            LogicalPlan::Union { inputs, schema } => {
                let of_input = |input: &'p LogicalPlan| {
                    Some(self.ndv(input, input.schema().columns.get(schema.position(id)?)?.id))
                };
                inputs.iter().map(of_input).sum::<Option<f64>>().unwrap_or(rows)
            }
            LogicalPlan::Apply(apply) if apply.outer.schema().contains(id) => self.ndv(&apply.outer, id),
            LogicalPlan::Window(window) if window.input.schema().contains(id) => self.ndv(&window.input, id),
            _ => rows,
        };
        let values = estimate.min(rows).max(1.0);
        self.ndvs.borrow_mut().insert((NodeAddress(plan), id), values);
        values
    }

    /// Returns the unique keys of a plan's output.
    pub fn unique_keys(&self, plan: &'p LogicalPlan) -> UniqueKeys {
        if let Some(keys) = self.keys.borrow().get(&NodeAddress(plan)) {
            return Rc::clone(keys);
        }
        let keys = match plan {
            LogicalPlan::Scan(scan) if !scan.is_virtual => Rc::new(scan_keys(scan)),
            LogicalPlan::Filter { input, .. }
            | LogicalPlan::Sort { input, .. }
            | LogicalPlan::Limit { input, .. } => self.unique_keys(input),
            LogicalPlan::Project { input, schema, .. } => {
                let is_projected = |key: &&Vec<ColumnId>| key.iter().all(|id| schema.contains(*id));
                Rc::new(self.unique_keys(input).iter().filter(is_projected).cloned().collect())
            }
            LogicalPlan::Aggregate(aggregate) => {
                Rc::new(vec![aggregate.schema.ids().take(aggregate.group.len()).collect()])
            }
            LogicalPlan::Distinct { input } => {
                let mut keys = self.unique_keys(input).to_vec();
                keys.push(input.schema().ids().collect());
                Rc::new(keys)
            }
            LogicalPlan::Window(window) => self.unique_keys(&window.input),
            LogicalPlan::Join(join) if !self.may_duplicate_left(join) => self.unique_keys(&join.left),
            LogicalPlan::Apply(apply) if matches!(apply.kind, ApplyKind::Value(_)) => {
                self.unique_keys(&apply.outer)
            }
            _ => UniqueKeys::default(),
        };
        self.keys.borrow_mut().insert(NodeAddress(plan), Rc::clone(&keys));
        keys
    }

    /// Returns whether a join may output a left row more than once.
    pub fn may_duplicate_left(&self, join: &'p LogicalJoin) -> bool {
        match join.kind {
            JoinKind::Semi | JoinKind::Anti | JoinKind::NullAwareAnti | JoinKind::Mark => false,
            _ => {
                let fixed = equated_columns(&join.filter, join.right.schema());
                let covered = |key: &Vec<ColumnId>| key.iter().all(|id| fixed.contains(id));
                !self.unique_keys(&join.right).iter().any(covered)
            }
        }
    }

    fn join_rows(&self, join: &'p LogicalJoin) -> f64 {
        let left = self.rows(&join.left);
        let right = self.rows(&join.right);
        let semi_selectivity = || self.semi_join_selectivity(&join.left, &join.right, &join.filter);
        let inner = || left * right * self.selectivity(&join.left, &join.right, &join.filter);
        match join.kind {
            JoinKind::Inner => inner(),
            JoinKind::Left | JoinKind::Right => inner().max(left),
            JoinKind::Mark => left,
            JoinKind::Semi => left * semi_selectivity(),
            JoinKind::Anti | JoinKind::NullAwareAnti => left * (1.0 - semi_selectivity()).max(0.1),
        }
    }

    /// Estimates the fraction of row pairs that satisfy the join conditions.
    pub fn selectivity(&self, left: &'p LogicalPlan, right: &'p LogicalPlan, conditions: &[Expr]) -> f64 {
        let mut pairs = Vec::new();
        let mut selectivity = 1.0;
        for condition in conditions {
            match equi_join_pair(condition, left.schema(), right.schema()) {
                Some(pair) => pairs.push(pair),
                None => selectivity *= OTHER_CONDITION_SELECTIVITY,
            }
        }
        selectivity * self.equi_join_selectivity(left, right, &pairs)
    }

    /// Estimates the fraction of row pairs that are equal on all the column pairs.
    pub fn equi_join_selectivity(
        &self,
        left: &'p LogicalPlan,
        right: &'p LogicalPlan,
        pairs: &[(ColumnId, ColumnId)],
    ) -> f64 {
        if pairs.is_empty() {
            return 1.0;
        }
        // If a constant was propagated to both columns of a pair, as from `t.a = u.a AND t.a = 5`, the
        // filters have already applied the selectivity of that equality.
        let applied =
            pairs.iter().filter_map(|(l, r)| Some(fixed_fraction(left, *l)?.min(fixed_fraction(right, *r)?)));
        (self.unfiltered_selectivity(left, right, pairs) / applied.product::<f64>()).min(1.0)
    }

    /// Estimates the fraction of the pairs of the tables' rows that are equal on all the column pairs.
    fn unfiltered_selectivity(
        &self,
        left: &'p LogicalPlan,
        right: &'p LogicalPlan,
        pairs: &[(ColumnId, ColumnId)],
    ) -> f64 {
        let (left_ids, right_ids): (Vec<ColumnId>, Vec<ColumnId>) = pairs.iter().copied().unzip();
        let key_ndvs = [
            self.referenced_keys((left, &left_ids), (right, &right_ids)),
            self.referenced_keys((right, &right_ids), (left, &left_ids)),
        ];
        if let Some(values) = key_ndvs.into_iter().flatten().max_by(f64::total_cmp) {
            return 1.0 / values.max(1.0);
        }
        let values: f64 =
            pairs.iter().map(|(l, r)| self.base_ndv(left, *l).max(self.base_ndv(right, *r))).product();
        let values = match (joint_ndv(left, &left_ids), joint_ndv(right, &right_ids)) {
            (Some(left), Some(right)) => values.min(left.max(right)),
            _ => values,
        };
        1.0 / values.min(self.base_rows(left).max(self.base_rows(right))).max(1.0)
    }

    /// Estimates the number of keys over which the rows of `referencing` are spread, if the join columns of
    /// `referenced` include a unique key.
    ///
    /// Suppose that sales refer to 1,800 of the 73,000 rows of a calendar. A filter that selects 365 days will
    /// be about days with sales, so it keeps 365 / 1,800 of the sales and not 365 / 73,000.
    fn referenced_keys(
        &self,
        (referenced, key_ids): (&'p LogicalPlan, &[ColumnId]),
        (referencing, ids): (&'p LogicalPlan, &[ColumnId]),
    ) -> Option<f64> {
        let keys = self.unique_keys(referenced);
        let key = keys.iter().find(|key| key.iter().all(|id| key_ids.contains(id)))?;
        let in_use = joint_ndv(referencing, ids)
            .unwrap_or_else(|| ids.iter().map(|id| self.base_ndv(referencing, *id)).product());
        let in_use = if has_statistics(referencing) { in_use } else { f64::INFINITY };
        Some(self.key_ndv(referenced, key).min(in_use.max(self.rows(referenced))))
    }

    /// Estimates the NDV of a unique key before the filters on its table.
    fn key_ndv(&self, plan: &'p LogicalPlan, key: &[ColumnId]) -> f64 {
        match plan {
            LogicalPlan::Filter { input, .. } => self.key_ndv(input, key),
            LogicalPlan::Join(join) if key.iter().all(|id| join.left.schema().contains(*id)) => {
                self.key_ndv(&join.left, key)
            }
            other => self.base_rows(other),
        }
    }

    /// Estimates the NDV of a column before the filters on its table, assuming that filters remove values
    /// uniformly on both sides of a join.
    fn base_ndv(&self, plan: &'p LogicalPlan, id: ColumnId) -> f64 {
        match plan {
            LogicalPlan::Scan(scan) if !scan.is_virtual => scan.ndv(id).unwrap_or(1.0),
            LogicalPlan::Filter { input, .. } => self.base_ndv(input, id),
            LogicalPlan::Join(join) if join.left.schema().contains(id) => self.base_ndv(&join.left, id),
            LogicalPlan::Join(join) if join.right.schema().contains(id) => self.base_ndv(&join.right, id),
            other => self.ndv(other, id),
        }
    }

    /// Estimates the fraction of left rows that have a match.
    pub fn semi_join_selectivity(
        &self,
        left: &'p LogicalPlan,
        right: &'p LogicalPlan,
        conditions: &[Expr],
    ) -> f64 {
        let pairs = conditions
            .iter()
            .filter_map(|condition| equi_join_pair(condition, left.schema(), right.schema()));
        let fractions = pairs.map(|(l, r)| self.ndv(right, r) / self.base_ndv(left, l).max(1.0));
        fractions
            .fold(None, |least: Option<f64>, part| Some(least.map_or(part, |least| least.min(part))))
            .map_or(SEMI_JOIN_SELECTIVITY, |part| part.clamp(0.0, 1.0) * 0.9)
    }
}

/// Estimates the number of a column's values that pass the filters on that column alone.
fn filtered_ndv(scan: &LogicalScan, id: ColumnId) -> Option<f64> {
    let on_column: Vec<Expr> =
        scan.filters.iter().filter(|filter| filter.columns() == [id]).cloned().collect();
    let values = scan.ndv(id)?;
    Some(if on_column.is_empty() { values } else { values * scan.selectivity(&on_column) })
}

/// Returns whether all tables of a plan have been analyzed.
fn has_statistics(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Scan(scan) => !scan.stats.is_pseudo(),
        _ => children(plan).into_iter().all(has_statistics),
    }
}

/// Returns the highest number of a plan's rows that are known to share one value of a column. It is 1 for a
/// unique column, and otherwise the frequency of the most common value.
pub fn frequency_max(plan: &LogicalPlan, id: ColumnId) -> Option<f64> {
    let LogicalPlan::Scan(scan) = plan else { return None };
    let average = scan.stats.rows / scan.ndv(id)?;
    let frequent =
        scan.stats.column(&scan.table, scan.offset_of(id)?).into_iter().flat_map(|column| &column.top_n);
    Some(frequent.map(|value| value.fraction * scan.stats.rows).fold(average, f64::max))
}

/// Estimates the fraction of a table's rows that pass its filter `column = constant`, if it has one.
fn fixed_fraction(plan: &LogicalPlan, id: ColumnId) -> Option<f64> {
    match plan {
        _ if !plan.schema().contains(id) => None,
        LogicalPlan::Scan(scan) if !scan.is_virtual => {
            let fixes = |filter: &&Expr| match (filter.function_name(), filter.args()) {
                (Some("="), [column, value]) => column_id(column) == Some(id) && value.is_constant(),
                _ => false,
            };
            Some(scan.selectivity(std::slice::from_ref(scan.filters.iter().find(fixes)?)))
        }
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => fixed_fraction(input, id),
        LogicalPlan::Join(join) => fixed_fraction(&join.left, id).or_else(|| fixed_fraction(&join.right, id)),
        _ => None,
    }
}

/// Estimates the number of distinct combinations of several columns, if they all come from one stored table.
fn joint_ndv(plan: &LogicalPlan, ids: &[ColumnId]) -> Option<f64> {
    if ids.len() < 2 || !ids.iter().all(|id| plan.schema().contains(*id)) {
        return None;
    }
    match plan {
        LogicalPlan::Scan(scan) if !scan.is_virtual => Some(scan.joint_ndv(ids)),
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => joint_ndv(input, ids),
        LogicalPlan::Join(join) => joint_ndv(&join.left, ids).or_else(|| joint_ndv(&join.right, ids)),
        _ => None,
    }
}

fn scan_rows(scan: &LogicalScan) -> f64 {
    if scan.is_virtual {
        return PSEUDO_ROWS;
    }
    scan.rows()
}

/// Returns the columns of `side` that `conditions` equate with an expression outside it.
pub fn equated_columns(conditions: &[Expr], side: &Schema) -> HashSet<ColumnId> {
    let mut columns = HashSet::new();
    for condition in conditions {
        let Expr::Call(call) = condition else { continue };
        let ("=", [left, right]) = (call.func.name, call.args.as_slice()) else { continue };
        for (column, other) in [(left, right), (right, left)] {
            if let Expr::Column { index, field_type, .. } = column
                && side.contains(*index)
                && (!field_type.is_string() || field_type.collation == call.collation)
                && other.columns().iter().all(|id| !side.contains(*id))
            {
                columns.insert(*index);
            }
        }
    }
    columns
}

fn scan_keys(scan: &LogicalScan) -> Vec<Vec<ColumnId>> {
    let id_of = |offset: usize| {
        let position = scan.offsets.iter().position(|read| *read == offset)?;
        Some(scan.schema.columns[position].id)
    };
    let mut keys: Vec<Vec<ColumnId>> = Vec::new();
    if let HandleKind::Int { offset } = scan.table.handle {
        keys.extend(id_of(offset).map(|id| vec![id]));
    }
    for index in scan.table.indexes.iter().filter(|index| index.unique && index.state.is_public()) {
        let is_full_not_null = |c: &rutile_schema::model::IndexColumnInfo| {
            c.prefix.is_none() && scan.table.columns[c.offset].ty.not_null
        };
        if index.columns.iter().all(is_full_not_null) {
            keys.extend(index.columns.iter().map(|c| id_of(c.offset)).collect::<Option<Vec<_>>>());
        }
    }
    keys
}

/// Returns the columns of an equality between the two sides, left column first.
fn equi_join_pair(condition: &Expr, left: &Schema, right: &Schema) -> Option<(ColumnId, ColumnId)> {
    if !matches!(condition.function_name(), Some("=" | "<=>")) {
        return None;
    }
    let [a, b] = condition.args() else { return None };
    let a = a.columns();
    let b = b.columns();
    let [a] = a[..] else { return None };
    let [b] = b[..] else { return None };
    if left.contains(a) && right.contains(b) {
        Some((a, b))
    } else if left.contains(b) && right.contains(a) {
        Some((b, a))
    } else {
        None
    }
}
