//! The stored functions that a statement calls.

use std::sync::Arc;

use rutile_expr::{Call, Expr};
use rutile_schema::model::lock::LockMode;

use super::BindContext;
use super::ids::IdAllocator;
use super::variables::UserVariables;
use crate::plan::RoutineUse;
use crate::plan::exprs::varies_except;
use crate::plan::logical::LogicalPlan;

/// The calls of stored functions that have been bound so far. They become `Plan::routines`, from which the
/// EXECUTE privilege is checked.
#[derive(Default)]
pub(super) struct Routines {
    calls: Vec<RoutineUse>,
}

impl Routines {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Records a call that was replaced by the function's body.
    pub fn add_inlined(&mut self, used: RoutineUse) {
        self.calls.push(used);
    }

    pub fn finish(self) -> Vec<RoutineUse> {
        self.calls
    }

    /// Returns the slot for a call. All calls of one function share a slot, so that an item of the select
    /// list equals the same expression in GROUP BY or ORDER BY.
    pub fn shared_slot(&mut self, ids: &mut IdAllocator, used: RoutineUse) -> usize {
        let is_same = |other: &&RoutineUse| {
            Arc::ptr_eq(&other.routine, &used.routine)
                && other.db == used.db
                && other.definer == used.definer
                && other.view == used.view
        };
        let shared = self.calls.iter().filter(is_same).find_map(|other| other.slot);
        shared.unwrap_or_else(|| self.add_routine(ids, used))
    }

    fn add_routine(&mut self, ids: &mut IdAllocator, used: RoutineUse) -> usize {
        let slot = ids.new_slot();
        self.calls.push(RoutineUse { slot: Some(slot), ..used });
        slot
    }

    /// Gives each call of a function that is not deterministic its own slot, so that `expr` equals no other
    /// expression. In `SELECT f(), f()`, the function then runs twice.
    pub fn with_separate_calls(&mut self, ids: &mut IdAllocator, expr: Expr) -> Expr {
        expr.transform(&mut |mut part| {
            if let Expr::Call(call) = &mut part
                && let Some(used) = self.routine_of(call).filter(|used| !used.is_deterministic()).cloned()
            {
                call.args[0] = Expr::int(self.add_routine(ids, used) as i64);
            }
            part
        })
    }

    fn routine_of(&self, call: &Call) -> Option<&RoutineUse> {
        let slot = call.subquery_slot()?;
        self.calls.iter().find(|used| used.slot == Some(slot))
    }

    /// Returns whether an expression always has the same value for the same row. Stored functions that are
    /// declared DETERMINISTIC are trusted.
    pub fn is_deterministic(&self, expr: &Expr) -> bool {
        !varies_except(expr, &|call| self.routine_of(call).is_some_and(RoutineUse::is_deterministic))
    }

    /// Returns whether any function that has been bound so far may change a table.
    pub fn may_write(&self, ctx: BindContext<'_>) -> bool {
        self.calls.iter().filter(|used| used.slot.is_some()).any(|used| {
            let locks = ctx.schema.locks_implied_by_function(&used.db, &used.routine.name, false);
            locks.iter().any(|lock| lock.mode == LockMode::SharedWrite)
        })
    }

    /// Marks the calls in the select list and WHERE clause of a query that MySQL merges into its parent.
    pub fn mark_merged_query(&self, variables: &UserVariables, plan: &mut LogicalPlan) {
        let LogicalPlan::Project { input, exprs, .. } = plan else { return };
        exprs.iter_mut().for_each(|expr| self.mark_merged(variables, expr));
        if let LogicalPlan::Filter { predicates, .. } = &mut **input {
            predicates.iter_mut().for_each(|predicate| self.mark_merged(variables, predicate));
        }
    }

    /// Sets [`Call::is_merged`] throughout an expression. MySQL merges no query that assigns user variables.
    pub fn mark_merged(&self, variables: &UserVariables, expr: &mut Expr) {
        if self.is_empty() || variables.has_assignments() {
            return;
        }
        if let Expr::Call(call) = expr {
            call.is_merged = call.subquery_slot().is_some();
            call.args.iter_mut().for_each(|arg| self.mark_merged(variables, arg));
        }
    }
}
