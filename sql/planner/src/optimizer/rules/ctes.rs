//! Common table expressions: computed once, or written out where they are read.
//!
//! One that is read in one place is written out there, and so is one that does little more than give a name to tables and conditions:
//! each reading then has its own conditions and indexes. The others are computed once, when they are first read, however many places
//! read them; a text of nested ones grows no faster than it is long.

use std::collections::HashMap;

use rutile_expr::Expr;

use crate::plan::dml::InsertSource;
use crate::plan::exprs::{children, children_mut, count_nodes, for_each_expr_mut, free_columns, is_volatile};
use crate::plan::logical::{Bound, CteRead, CteRows, LogicalCte, LogicalPlan, LogicalStatement};
use crate::plan::schema::{ColumnId, Schema, SchemaRef};
use rutile_error::{Error, Result};

/// What is read in several places and has more nodes is computed once.
const REPEATED_NODES_MAX: usize = 8;
/// What refers to an outer query's row cannot be computed once; all its copies together have at most so many nodes.
const OUTWARD_NODES_MAX: usize = 2_000;

/// What becomes of an expression where it is read.
enum Fate {
    Written(LogicalPlan),
    /// Which of those that are computed once.
    Shared(usize),
}

/// Applies the rule to a statement: only what is computed once is left among its `ctes`.
pub fn write_out(bound: &mut Bound) -> Result<()> {
    if bound.ctes.is_empty() {
        return Ok(());
    }
    let ctes = std::mem::take(&mut bound.ctes);
    let mut readings = vec![0; ctes.len()];
    ctes.iter().for_each(|cte| count_readings(&cte.plan, &mut readings));
    bound.subqueries.iter().for_each(|subquery| count_readings(&subquery.plan, &mut readings));
    for plan in plans_of(&mut bound.statement) {
        count_readings(plan, &mut readings);
    }
    let mut fates = Fates { all: Vec::with_capacity(ctes.len()), next_id: bound.next_id };
    for (LogicalCte { name, mut plan }, readings) in ctes.into_iter().zip(readings) {
        fates.settle(&mut plan);
        let outward = !free_columns(&plan).is_empty();
        if outward && readings > 1 && readings * count_nodes(&plan) > OUTWARD_NODES_MAX {
            return Err(Error::not_supported(
                "a common table expression of this size that depends on an outer row",
            ));
        }
        fates.all.push(if outward || readings == 1 || is_light(&plan) {
            Fate::Written(plan)
        } else {
            bound.ctes.push(LogicalCte { name, plan });
            Fate::Shared(bound.ctes.len() - 1)
        });
    }
    bound.subqueries.iter_mut().for_each(|subquery| fates.settle(&mut subquery.plan));
    for plan in plans_of(&mut bound.statement) {
        fates.settle(plan);
    }
    bound.next_id = fates.next_id;
    Ok(())
}

/// The plans of a statement's body.
fn plans_of(statement: &mut LogicalStatement) -> Vec<&mut LogicalPlan> {
    match statement {
        LogicalStatement::Query(plan) => vec![plan],
        LogicalStatement::Insert(insert) => match &mut insert.source {
            InsertSource::Query(plan) => vec![&mut **plan],
            InsertSource::Values(_) => Vec::new(),
        },
        LogicalStatement::Update(update) => vec![&mut update.reader],
        LogicalStatement::Delete(delete) => vec![&mut delete.reader],
    }
}

fn count_readings(plan: &LogicalPlan, readings: &mut [usize]) {
    if let LogicalPlan::CteRead(CteRead { rows_of: CteRows::All(cte), .. }) = plan {
        readings[*cte] += 1;
    }
    children(plan).into_iter().for_each(|child| count_readings(child, readings));
}

/// Whether computing a plan is hardly more than reading its tables.
fn is_light(plan: &LogicalPlan) -> bool {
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
    count_nodes(plan) <= REPEATED_NODES_MAX && is_plain(plan) && !is_volatile(plan)
}

struct Fates {
    all: Vec<Fate>,
    next_id: ColumnId,
}

impl Fates {
    /// Replaces what a plan reads by what has become of it.
    fn settle(&mut self, plan: &mut LogicalPlan) {
        if let LogicalPlan::CteRead(read) = plan {
            let CteRows::All(cte) = read.rows_of else { return };
            match &self.all[cte] {
                Fate::Written(written) => {
                    let copy = written.clone();
                    *plan = self.written(copy, read);
                }
                Fate::Shared(cte) => read.rows_of = CteRows::All(*cte),
            }
            return;
        }
        children_mut(plan).into_iter().for_each(|child| self.settle(child));
    }

    /// A copy with this reading's column ids.
    fn written(&mut self, mut plan: LogicalPlan, read: &CteRead) -> LogicalPlan {
        let inside: Vec<ColumnId> = plan.schema().ids().collect();
        let pairs = read.places.iter().map(|place| inside[*place]).zip(read.schema.ids());
        let mut ids: HashMap<ColumnId, ColumnId> = pairs.collect();
        if ids.iter().any(|(inside, outside)| inside != outside) {
            self.number(&plan, &mut ids);
            renumber(&mut plan, &ids);
        }
        plan
    }

    /// New ids for all other columns that a plan computes.
    fn number(&mut self, plan: &LogicalPlan, ids: &mut HashMap<ColumnId, ColumnId>) {
        for id in plan.schema().ids() {
            ids.entry(id).or_insert_with(|| {
                self.next_id += 1;
                self.next_id - 1
            });
        }
        children(plan).into_iter().for_each(|child| self.number(child, ids));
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
        LogicalPlan::Scan(scan) => scan.schema = renumbered(&scan.schema),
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
        LogicalPlan::Lock { tables, .. } => tables.iter_mut().for_each(|table| table.key = new(table.key)),
        LogicalPlan::Filter { .. }
        | LogicalPlan::Distinct { .. }
        | LogicalPlan::Sort { .. }
        | LogicalPlan::Limit { .. } => {}
    }
    children_mut(plan).into_iter().for_each(|child| renumber(child, ids));
}

/// Tells the readers of what is computed once how many rows that has.
pub fn estimate_readings(plan: &mut LogicalPlan, rows: &[f64]) {
    if let LogicalPlan::CteRead(read) = plan
        && let CteRows::All(cte) = read.rows_of
    {
        read.rows = rows[cte];
    }
    children_mut(plan).into_iter().for_each(|child| estimate_readings(child, rows));
}
