//! `FOR UPDATE` and `FOR SHARE`: selects the tables whose rows are locked and places the Lock node in the
//! plan.

use super::with_limit;
use crate::binder::Binder;
use crate::binder::scope::names_equal;
use crate::plan::exprs::children_mut;
use crate::plan::logical::{LimitClause, LockClause, LockWaitPolicy, LockedTable, LogicalPlan, LogicalScan};
use crate::plan::schema::ColumnId;
use rutile_error::{Error, Result};
use rutile_parser::ast;

impl Binder<'_> {
    /// Marks the scans of a FROM clause that `FOR UPDATE [OF …]` applies to. `keys` are the row key columns of
    /// all its tables.
    pub(crate) fn lock_scans(
        &mut self,
        plan: &mut LogicalPlan,
        locking: &ast::Locking,
        keys: &[ColumnId],
        locks: &mut Vec<LockedTable>,
    ) -> Result<()> {
        let clause = LockClause {
            exclusive: locking.strength == ast::LockStrength::Update,
            wait: match locking.wait {
                ast::LockWaitOption::Wait => LockWaitPolicy::Default,
                ast::LockWaitOption::NoWait => LockWaitPolicy::NoWait,
                ast::LockWaitOption::SkipLocked => LockWaitPolicy::SkipLocked,
            },
        };
        let mut resolved = vec![false; locking.of.len()];
        let mut locked_twice = None;
        for_each_scan(plan, keys, &mut |scan, key| {
            let named = locking.of.iter().position(|name| names_equal(&name.name, &scan.alias));
            if let Some(named) = named {
                resolved[named] = true;
            }
            if locking.of.is_empty() || named.is_some() {
                self.properties.locks_rows = true;
                if clause.exclusive {
                    self.uses.record_exclusive_lock(scan.reference);
                }
                scan.lock = Some(clause);
                scan.current = true;
                if locks.iter().any(|lock| lock.key == key) {
                    locked_twice = Some(scan.alias.clone());
                }
                locks.push(LockedTable { key, clause });
            }
        });
        if let Some(table) = locked_twice {
            return Err(Error::DuplicateTableLock { table });
        }
        match resolved.iter().position(|found| !found) {
            Some(missing) => Err(Error::UnresolvedTableLock { table: locking.of[missing].name.clone() }),
            None => Ok(()),
        }
    }
}

/// Visits the scans that produce one of the row key columns in `keys`.
pub(crate) fn for_each_scan(
    plan: &mut LogicalPlan,
    keys: &[ColumnId],
    visit: &mut dyn FnMut(&mut LogicalScan, ColumnId),
) {
    if let LogicalPlan::Scan(scan) = plan {
        let key = scan.schema.ids().find(|id| keys.contains(id));
        return key.into_iter().for_each(|key| visit(scan, key));
    }
    children_mut(plan).into_iter().for_each(|child| for_each_scan(child, keys, visit));
}

/// Adds LIMIT and row locking to a plan. With SKIP LOCKED the limit is applied after locking, so that skipped
/// rows do not count.
pub(crate) fn limit_and_lock(plan: LogicalPlan, limit: LimitClause, tables: Vec<LockedTable>) -> LogicalPlan {
    if tables.is_empty() {
        return with_limit(plan, limit);
    }
    let lock = |input, tables| LogicalPlan::Lock { input: Box::new(input), tables };
    match tables.iter().any(|table| table.clause.wait == LockWaitPolicy::SkipLocked) {
        true => with_limit(lock(plan, tables), limit),
        false => lock(with_limit(plan, limit), tables),
    }
}
