//! Decides whether each common table expression is inlined or materialized.
//!
//! A CTE is inlined if it is referenced once, or if it is little more than tables and conditions, so that
//! each reference can use its own filters and indexes. The others are materialized once, on first read. This
//! keeps the plan size of nested CTEs linear in the size of the query. A volatile CTE is materialized, so
//! that it is computed completely and only once, unless MySQL would merge its calls of stored functions into
//! its only reference.
//!
//! A materialized CTE computes only the rows that some reader may keep: if one reader wants `year = 2001` and
//! the other `year = 2002`, it gets the filter `year = 2001 OR year = 2002`. MySQL computes all rows of such a
//! CTE, so one that may raise an error or a warning gets no filter.

use std::collections::{HashMap, HashSet};

use rutile_expr::{EvalContext, Expr, registry};

use super::propagate::propagate;
use super::push_down::push_down;
use crate::plan::dml::{InsertSource, RowCheck};
use crate::plan::exprs::{
    children, children_mut, count_nodes, for_each_expr_mut, free_columns, is_volatile,
    is_volatile_when_merged, locks_rows, values_may_raise, varies, with_filter,
};
use crate::plan::logical::{
    BoundStatement, CteRows, LogicalCte, LogicalCteRead, LogicalPlan, LogicalStatement,
};
use crate::plan::schema::{ColumnId, Schema, SchemaRef};
use rutile_error::{Error, Result};

/// Maximum number of nodes in a CTE that is inlined although it is referenced several times.
const REPEATED_NODES_MAX: usize = 8;
/// Maximum total number of nodes in the copies of a correlated CTE, which cannot be materialized.
const CORRELATED_NODES_MAX: usize = 2_000;

/// The way references to a CTE are resolved.
enum CteStrategy {
    Inline(LogicalPlan),
    /// The index among the materialized CTEs.
    Materialize(usize),
}

/// Inlines the CTEs of a statement, leaving only the materialized ones in its `ctes`.
///
/// # Errors
///
/// Fails if inlining a correlated CTE would exceed the size limit.
pub fn inline_ctes(bound: &mut BoundStatement) -> Result<()> {
    if bound.ctes.is_empty() {
        return Ok(());
    }
    let ctes = std::mem::take(&mut bound.ctes);
    let mut references = vec![0; ctes.len()];
    ctes.iter().for_each(|cte| count_references(&cte.plan, &mut references));
    bound.subqueries.iter().for_each(|subquery| count_references(&subquery.plan, &mut references));
    for plan in statement_plans(&mut bound.statement) {
        count_references(plan, &mut references);
    }
    let mut inliner = CteInliner { strategies: Vec::with_capacity(ctes.len()), next_id: bound.next_id };
    for (LogicalCte { name, mut plan, is_speculative }, reference_count) in ctes.into_iter().zip(references) {
        inliner.rewrite_references(&mut plan);
        let is_correlated = !free_columns(&plan).is_empty();
        if is_correlated && reference_count > 1 && reference_count * count_nodes(&plan) > CORRELATED_NODES_MAX
        {
            return Err(Error::not_supported(
                "a common table expression of this size that depends on an outer row",
            ));
        }
        let may_inline = match reference_count {
            _ if is_speculative => false,
            1 => !is_volatile_when_merged(&plan),
            _ => is_cheap_to_inline(&plan) && !is_volatile(&plan),
        };
        inliner.strategies.push(if is_correlated || may_inline {
            CteStrategy::Inline(plan)
        } else {
            bound.ctes.push(LogicalCte { name, plan, is_speculative });
            CteStrategy::Materialize(bound.ctes.len() - 1)
        });
    }
    bound.subqueries.iter_mut().for_each(|subquery| inliner.rewrite_references(&mut subquery.plan));
    for plan in statement_plans(&mut bound.statement) {
        inliner.rewrite_references(plan);
    }
    bound.next_id = inliner.next_id;
    Ok(())
}

/// The conditions of one reader of a CTE, each on a single column. The columns are positions in the CTE's
/// output.
type ReaderFilters = Vec<Expr>;

/// Adds to each materialized CTE the conditions that all of its readers imply.
pub fn filter_ctes(bound: &mut BoundStatement, eval: &EvalContext) {
    if bound.ctes.is_empty() || bound.properties.assigns_variables {
        return;
    }
    // A CTE may be computed before a subquery, whose value is then not available.
    let late_slots: HashSet<usize> = bound.subqueries.iter().map(|subquery| subquery.slot).collect();
    let mut readers: Vec<Vec<ReaderFilters>> = vec![Vec::new(); bound.ctes.len()];
    let collect = |plan: &LogicalPlan, readers: &mut [Vec<ReaderFilters>]| {
        collect_readers(&push_down(propagate(plan.clone(), eval), eval), &late_slots, readers);
    };
    bound.subqueries.iter().for_each(|subquery| collect(&subquery.plan, &mut readers));
    statement_plans(&mut bound.statement).into_iter().for_each(|plan| collect(plan, &mut readers));
    for (number, cte) in bound.ctes.iter_mut().enumerate().rev() {
        let has_effects = is_volatile(&cte.plan) || locks_rows(&cte.plan) || values_may_raise(&cte.plan);
        if !cte.is_speculative && !has_effects {
            let schema = cte.plan.schema();
            let implied = (0..schema.len()).filter_map(|position| {
                let condition = implied_condition(&readers[number], position, eval)?;
                Some(condition.map_columns(&|_| schema.columns[position].id))
            });
            let implied = implied.collect();
            cte.plan = with_filter(std::mem::replace(&mut cte.plan, LogicalPlan::dual()), implied);
        }
        collect(&cte.plan, &mut readers);
    }
}

/// Appends the filters of each reader in `plan` to the readers of its CTE.
fn collect_readers(plan: &LogicalPlan, late_slots: &HashSet<usize>, readers: &mut [Vec<ReaderFilters>]) {
    let (input, predicates) = match plan {
        LogicalPlan::Filter { input, predicates } => (&**input, &predicates[..]),
        _ => (plan, &[][..]),
    };
    let LogicalPlan::CteRead(read @ LogicalCteRead { source: CteRows::All(cte), .. }) = input else {
        return children(plan).into_iter().for_each(|child| collect_readers(child, late_slots, readers));
    };
    let on_one_column = |predicate: &Expr| {
        let [id] = predicate.columns()[..] else { return None };
        let position = read.positions[read.schema.position(id)?];
        let mut is_movable = !varies(predicate) && !predicate.may_raise() && keeps_groups(predicate);
        predicate.visit(&mut |part| {
            is_movable &= !matches!(part, Expr::Param { index, .. } if late_slots.contains(index));
            is_movable
        });
        is_movable.then(|| predicate.clone().map_columns(&|_| position))
    };
    readers[*cte].push(predicates.iter().filter_map(on_one_column).collect());
}

/// Returns whether a condition treats all strings alike that are equal in their column's collation. Any other
/// would divide the groups of a GROUP BY or a window, if it were applied before them.
fn keeps_groups(condition: &Expr) -> bool {
    !condition.any_call(&|call| {
        let is_comparison = matches!(call.func.name, "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "in");
        call.args.iter().any(|arg| match arg {
            Expr::Column { field_type, .. }
                if field_type.is_string() && !field_type.collation.is_bytewise() =>
            {
                call.func.name != "is_null" && !(is_comparison && call.collation == field_type.collation)
            }
            _ => false,
        })
    })
}

/// Returns the disjunction of the readers' conditions on one column, if every reader has one.
fn implied_condition(readers: &[ReaderFilters], position: usize, eval: &EvalContext) -> Option<Expr> {
    let mut alternatives: Vec<Expr> = Vec::new();
    for filters in readers {
        let on_column: Vec<Expr> =
            filters.iter().filter(|filter| filter.columns() == [position]).cloned().collect();
        let condition = registry::connect(eval, "and", on_column).ok()?;
        if !alternatives.contains(&condition) {
            alternatives.push(condition);
        }
    }
    registry::connect(eval, "or", alternatives).ok()
}

/// Returns the plans of a statement's body, and of the subqueries in the CHECK OPTION of its views.
fn statement_plans(statement: &mut LogicalStatement) -> Vec<&mut LogicalPlan> {
    fn check_plans(check: &mut RowCheck<LogicalPlan>) -> impl Iterator<Item = &mut LogicalPlan> {
        check.subqueries.iter_mut().map(|subquery| &mut subquery.plan)
    }
    match statement {
        LogicalStatement::Query(plan) => vec![plan],
        LogicalStatement::Insert(insert) => {
            let source = match &mut insert.source {
                InsertSource::Query(plan) => Some(&mut **plan),
                InsertSource::Values(_) | InsertSource::File(_) => None,
            };
            let checks = insert.view.iter_mut().flat_map(|view| &mut view.checks);
            source.into_iter().chain(checks.flat_map(check_plans)).collect()
        }
        LogicalStatement::Update(update) => {
            let checks = update.checks.iter_mut().flat_map(|view| check_plans(&mut view.check));
            std::iter::once(&mut update.reader).chain(checks).collect()
        }
        LogicalStatement::Delete(delete) => vec![&mut delete.reader],
    }
}

fn count_references(plan: &LogicalPlan, references: &mut [usize]) {
    if let LogicalPlan::CteRead(LogicalCteRead { source: CteRows::All(cte), .. }) = plan {
        references[*cte] += 1;
    }
    children(plan).into_iter().for_each(|child| count_references(child, references));
}

/// Returns whether a plan is cheap enough to duplicate: little more than reading its tables.
fn is_cheap_to_inline(plan: &LogicalPlan) -> bool {
    fn is_plain(plan: &LogicalPlan) -> bool {
        matches!(
            plan,
            LogicalPlan::Scan(_)
                | LogicalPlan::CteRead(_)
                | LogicalPlan::Values { .. }
                | LogicalPlan::Filter { .. }
                | LogicalPlan::Project { .. }
                | LogicalPlan::Join(_)
        ) && children(plan).into_iter().all(is_plain)
    }
    count_nodes(plan) <= REPEATED_NODES_MAX && is_plain(plan)
}

struct CteInliner {
    strategies: Vec<CteStrategy>,
    next_id: ColumnId,
}

impl CteInliner {
    /// Inlines or renumbers the CTE references in a plan.
    fn rewrite_references(&mut self, plan: &mut LogicalPlan) {
        if let LogicalPlan::CteRead(read) = plan {
            let CteRows::All(cte) = read.source else { return };
            match &self.strategies[cte] {
                CteStrategy::Inline(body) => {
                    let copy = body.clone();
                    *plan = self.instantiate(copy, read);
                }
                CteStrategy::Materialize(cte) => read.source = CteRows::All(*cte),
            }
            return;
        }
        children_mut(plan).into_iter().for_each(|child| self.rewrite_references(child));
    }

    /// Rewrites a copy of the CTE's plan to output the column ids of this reference.
    fn instantiate(&mut self, mut plan: LogicalPlan, read: &LogicalCteRead) -> LogicalPlan {
        let cte_ids: Vec<ColumnId> = plan.schema().ids().collect();
        let pairs = read.positions.iter().map(|position| cte_ids[*position]).zip(read.schema.ids());
        let mut ids: HashMap<ColumnId, ColumnId> = pairs.collect();
        if ids.iter().any(|(cte_id, reference_id)| cte_id != reference_id) {
            self.allocate_ids(&plan, &mut ids);
            renumber(&mut plan, &ids);
        }
        plan
    }

    /// Allocates new ids for all other columns that a plan produces.
    fn allocate_ids(&mut self, plan: &LogicalPlan, ids: &mut HashMap<ColumnId, ColumnId>) {
        for id in plan.schema().ids() {
            ids.entry(id).or_insert_with(|| {
                self.next_id += 1;
                self.next_id - 1
            });
        }
        children(plan).into_iter().for_each(|child| self.allocate_ids(child, ids));
    }
}

fn renumber(plan: &mut LogicalPlan, ids: &HashMap<ColumnId, ColumnId>) {
    let new = |id: ColumnId| ids.get(&id).copied().unwrap_or(id);
    for_each_expr_mut(plan, &mut |expr| {
        *expr = std::mem::replace(expr, Expr::null()).map_columns(&new);
    });
    let renumbered = |schema: &SchemaRef| {
        let mut columns = schema.columns.clone();
        columns.iter_mut().for_each(|column| column.id = new(column.id));
        Schema::new(columns)
    };
    match plan {
        LogicalPlan::Scan(scan) => {
            scan.schema = renumbered(&scan.schema);
            for column in &mut scan.session_columns {
                column.id = new(column.id);
                column.expr = column.expr.clone().map_columns(&new);
            }
        }
        LogicalPlan::CteRead(read) => read.schema = renumbered(&read.schema),
        LogicalPlan::Recursion(recursion) => recursion.schema = renumbered(&recursion.schema),
        LogicalPlan::Values { schema, .. }
        | LogicalPlan::Project { schema, .. }
        | LogicalPlan::Union { schema, .. } => *schema = renumbered(schema),
        LogicalPlan::JsonTable(table) => table.schema = renumbered(&table.schema),
        LogicalPlan::Window(window) => {
            window.schema = renumbered(&window.schema);
            window.calls.iter_mut().for_each(|call| call.output.id = new(call.output.id));
        }
        LogicalPlan::Join(join) => join.schema = renumbered(&join.schema),
        LogicalPlan::Aggregate(aggregate) => {
            aggregate.schema = renumbered(&aggregate.schema);
            aggregate.calls.iter_mut().for_each(|call| call.output.id = new(call.output.id));
        }
        LogicalPlan::Apply(apply) => {
            apply.schema = renumbered(&apply.schema);
            apply.bindings.iter_mut().for_each(|(id, _)| *id = new(*id));
        }
        LogicalPlan::Filter { .. }
        | LogicalPlan::Distinct { .. }
        | LogicalPlan::Sort { .. }
        | LogicalPlan::Limit { .. } => {}
    }
    children_mut(plan).into_iter().for_each(|child| renumber(child, ids));
}

/// Sets the row estimate of each reference to a materialized CTE.
pub fn set_row_estimates(plan: &mut LogicalPlan, rows: &[f64]) {
    if let LogicalPlan::CteRead(read) = plan
        && let CteRows::All(cte) = read.source
    {
        read.rows = rows[cte];
    }
    children_mut(plan).into_iter().for_each(|child| set_row_estimates(child, rows));
}
