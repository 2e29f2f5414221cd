//! The subqueries of a statement that become parameters or calls, and not nodes of its plan.

use std::collections::HashMap;

use rutile_expr::Expr;
use rutile_expr::func::coercion::derivation;
use rutile_expr::func::subquery;

use crate::binder::ids::IdAllocator;
use crate::plan::exprs::{any_expr, column_expr};
use crate::plan::logical::{LogicalPlan, LogicalSubquery};
use crate::plan::schema::{ColumnId, Schema};
use crate::plan::{SubqueryKind, SubqueryTiming};

/// The subqueries that have parameter slots. Those that run before the statement do so in the order of this
/// list.
#[derive(Default)]
pub(in crate::binder) struct Subqueries {
    list: Vec<LogicalSubquery>,
    /// The slots of the index keys that stored functions compute before the statement.
    key_slots: Vec<usize>,
    /// Volatile values that subqueries take from an enclosing query, by the column id that stands for them.
    volatile_aliases: HashMap<ColumnId, Expr>,
}

impl Subqueries {
    pub fn push(&mut self, subquery: LogicalSubquery) {
        self.list.push(subquery);
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub fn count(&self) -> usize {
        self.list.len()
    }

    /// Removes all but the first `count` subqueries.
    pub fn truncate(&mut self, count: usize) {
        self.list.truncate(count);
    }

    pub fn iter(&self) -> impl Iterator<Item = &LogicalSubquery> {
        self.list.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut LogicalSubquery> {
        self.list.iter_mut()
    }

    /// Records that the subquery that was added last computes an index key.
    pub fn mark_last_as_key(&mut self) {
        self.key_slots.extend(self.list.last().map(|subquery| subquery.slot));
    }

    /// Returns the slots of the subqueries that compute index keys.
    pub fn key_slots(&self) -> &[usize] {
        &self.key_slots
    }

    /// Returns a new column that stands for a volatile `value` inside a subquery. The value is computed
    /// outside the subquery, once for each of its runs.
    pub fn alias_volatile(&mut self, ids: &mut IdAllocator, value: Expr) -> Expr {
        let column = ids.output("", value.field_type().clone()).derived_from([&value]);
        self.volatile_aliases.insert(column.id, value);
        column_expr(&column)
    }

    pub fn finish(self) -> Vec<LogicalSubquery> {
        self.list
    }

    /// Returns an expression for the value of a constant, which is evaluated at most once in each execution.
    pub fn computed_once(&mut self, ids: &mut IdAllocator, value: Expr, timing: SubqueryTiming) -> Expr {
        let field_type = value.field_type().clone();
        let coercibility = derivation(&value).coercibility;
        let schema = Schema::new(vec![ids.output("", field_type.clone())]);
        let plan = LogicalPlan::Values { rows: vec![vec![value]], schema };
        let slot = ids.new_slot();
        let is_lazy = matches!(timing, SubqueryTiming::OnDemand { .. });
        self.push(LogicalSubquery { kind: SubqueryKind::Scalar, plan, slot, timing });
        if is_lazy {
            subquery::call(slot, Vec::new(), field_type, coercibility, false)
        } else {
            Expr::Param { index: slot, field_type, coercibility }
        }
    }

    /// Returns whether a plan reads the parameter of another subquery, whose error it would raise.
    pub fn is_read_by(&self, plan: &LogicalPlan) -> bool {
        let is_subquery = |slot: usize| self.iter().any(|subquery| subquery.slot == slot);
        any_expr(plan, &|expr| {
            let mut found = false;
            expr.visit(&mut |part| {
                found |= matches!(part, Expr::Param { index, .. } if is_subquery(*index));
                !found
            });
            found
        })
    }

    /// Returns whether any of `exprs` refers to a volatile value of an enclosing query.
    pub fn has_volatile_alias(&self, exprs: &[Expr]) -> bool {
        exprs.iter().flat_map(Expr::columns).any(|id| self.volatile_aliases.contains_key(&id))
    }

    /// Returns the volatile value that `expr` stands for, or else `expr`.
    pub fn resolve_alias(&self, expr: Expr) -> Expr {
        match &expr {
            Expr::Column { index, .. } => self.volatile_aliases.get(index).cloned().unwrap_or(expr),
            _ => expr,
        }
    }
}
