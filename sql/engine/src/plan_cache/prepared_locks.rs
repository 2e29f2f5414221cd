//! The metadata lock requests of a cached plan, which are computed once for each version of the schema.

use std::sync::Arc;

use parking_lot::RwLock;
use rutile_planner::plan::Plan;
use rutile_schema::model::lock::LockRequest;

/// The memory for the requests that one table or routine of a plan implies.
const BYTES_PER_OBJECT: usize = 1024;

/// The metadata locks that a plan needs.
pub struct PlanLocks {
    /// The requests in MySQL's order.
    pub requests: Vec<LockRequest>,
    /// The position of the first lock on an object that the statement does not name.
    pub named: usize,
}

/// The locks that were last computed for a plan, and the schema version in which they were. They also depend
/// on `foreign_key_checks`, but so does the cached plan.
#[derive(Default)]
pub struct PreparedLocks(RwLock<Option<(i64, Arc<PlanLocks>)>>);

impl PreparedLocks {
    /// Returns the memory that a cached plan is charged for its requests. Their names belong to the schema.
    pub(super) fn budget_bytes(plan: &Plan) -> usize {
        (plan.uses.len() + plan.routines.len()) * BYTES_PER_OBJECT
    }

    /// Returns the locks, if they were computed in this schema version.
    pub fn get(&self, schema_version: i64) -> Option<Arc<PlanLocks>> {
        let stored = self.0.read();
        stored.as_ref().filter(|(version, _)| *version == schema_version).map(|(_, locks)| Arc::clone(locks))
    }

    /// Stores the locks of `plan` that were computed in a schema version, unless they exceed its budget.
    pub fn set(&self, plan: &Plan, schema_version: i64, locks: Arc<PlanLocks>) {
        if size_of_val(locks.requests.as_slice()) > PreparedLocks::budget_bytes(plan) {
            return;
        }
        *self.0.write() = Some((schema_version, locks));
    }
}
