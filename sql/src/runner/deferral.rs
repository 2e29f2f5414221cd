//! Decides which autocommit statements may leave their writes unlocked until they commit or wait, and which
//! statements of a procedure may join a batch of lock requests.
//!
//! Such a statement runs again if a deferred lock turns out to conflict, so running it twice must not be noticeable.
//! See "Deferred write locks" in `docs/architecture/transactions.md`.

use rutile_catalog::model::InfoSchema;
use rutile_planner::plan::{InsertSource, Plan, PlanBody, PlanProperties};

/// Returns whether the first attempt of an autocommit statement may defer its write locks.
pub(super) fn is_allowed(plan: &Plan, schema: &InfoSchema) -> bool {
    let is_repeatable = match &plan.body {
        PlanBody::Insert(insert) => !matches!(insert.source, InsertSource::File(_)),
        PlanBody::Update(_) | PlanBody::Delete(_) => true,
        _ => false,
    };
    // A cascade could remove a row that a program has inserted, and its duplicate check with it.
    let may_cascade =
        || !only_inserts(plan) && plan.changed_tables().any(|table| !schema.referrers(table.id).is_empty());
    is_repeatable && !plan.properties.may_block && !(plan.properties.runs_programs && may_cascade())
}

/// Returns whether locks may stay deferred while a stored function or trigger runs this plan. It must not lock or
/// change rows whose duplicate checks are outstanding, nor have effects that a rollback does not undo.
pub(super) fn may_continue(plan: &Plan) -> bool {
    let PlanProperties { writes, locks_rows, addressed_by_key, accesses_files, may_block, .. } =
        plan.properties;
    (!writes || (addressed_by_key && only_inserts(plan))) && !locks_rows && !accesses_files && !may_block
}

/// Returns whether a procedure may run this plan within a batch of inserts. Unlike a statement that runs again, the
/// batch keeps its transaction, so it must not read a table before the inserts have waited for their locks.
pub(super) fn may_join_batch(plan: &Plan) -> bool {
    may_continue(plan) && plan.uses.iter().all(|used| used.writes)
}

/// Returns whether a plan is an INSERT that leaves existing rows unchanged.
fn only_inserts(plan: &Plan) -> bool {
    matches!(&plan.body, PlanBody::Insert(insert) if !insert.replace && insert.on_duplicate.is_empty())
}
