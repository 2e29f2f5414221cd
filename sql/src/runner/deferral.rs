//! Decides which autocommit statements may leave their writes unlocked until they commit or wait.
//!
//! Such a statement runs again if a deferred lock turns out to conflict, so running it twice must not be noticeable.
//! See "Deferred write locks" in `docs/architecture/transactions.md`.

use rutile_planner::plan::{InsertSource, Plan, PlanBody};

/// Returns whether the first attempt of an autocommit statement may defer its write locks.
pub(super) fn is_allowed(plan: &Plan) -> bool {
    let is_repeatable = match &plan.body {
        PlanBody::Insert(insert) => !matches!(insert.source, InsertSource::File(_)),
        PlanBody::Update(_) | PlanBody::Delete(_) => true,
        _ => false,
    };
    is_repeatable && !plan.properties.may_block && !plan.properties.runs_programs
}
