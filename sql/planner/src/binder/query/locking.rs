//! `FOR UPDATE` and `FOR SHARE`: selects the tables whose rows are locked and places the Lock node in the
//! plan.

use super::limited;
use crate::binder::scope::same;
use crate::plan::exprs::children_mut;
use crate::plan::logical::{LimitClause, LockClause, LockWait, LockedTable, LogicalPlan, Scan};
use crate::plan::schema::ColumnId;
use rutile_catalog::privilege::{Access, Privileges};
use rutile_error::{Error, Result};
use rutile_parser::ast;

/// Marks the scans of a FROM clause that `FOR UPDATE [OF …]` applies to. `keys` are the row key columns of
/// all its tables.
pub(crate) fn lock_scans(
    plan: &mut LogicalPlan,
    locking: &ast::Locking,
    keys: &[ColumnId],
    locks: &mut Vec<LockedTable>,
    access: &Access,
) -> Result<()> {
    let clause = LockClause {
        exclusive: locking.strength == ast::LockStrength::Update,
        wait: match locking.wait {
            ast::LockWait::Wait => LockWait::Default,
            ast::LockWait::NoWait => LockWait::NoWait,
            ast::LockWait::SkipLocked => LockWait::SkipLocked,
        },
    };
    let mut found = vec![false; locking.of.len()];
    let mut twice = None;
    let change = Privileges::UPDATE.or(Privileges::DELETE).or(Privileges::LOCK_TABLES);
    let may_lock =
        |scan: &Scan| scan.definer.is_some() || access.has_some(change, &scan.db, &scan.table.name);
    let mut denied = None;
    for_each_scan(plan, keys, &mut |scan, key| {
        let named = locking.of.iter().position(|name| same(&name.name, &scan.alias));
        if let Some(named) = named {
            found[named] = true;
        }
        if locking.of.is_empty() || named.is_some() {
            if clause.exclusive && denied.is_none() && !may_lock(scan) {
                denied = Some(access.denied_command("SELECT with locking clause", &scan.table.name));
            }
            scan.lock = Some(clause);
            scan.current = true;
            if locks.iter().any(|lock| lock.key == key) {
                twice = Some(scan.alias.clone());
            }
            locks.push(LockedTable { key, clause });
        }
    });
    if let Some(table) = twice {
        return Err(Error::LockedTwice { table });
    }
    if let Some(denied) = denied {
        return Err(denied);
    }
    match found.iter().position(|found| !found) {
        Some(missing) => Err(Error::UnresolvedTableLock { table: locking.of[missing].name.clone() }),
        None => Ok(()),
    }
}

/// Visits the scans that produce one of the row key columns in `keys`.
pub(crate) fn for_each_scan(
    plan: &mut LogicalPlan,
    keys: &[ColumnId],
    visit: &mut dyn FnMut(&mut Scan, ColumnId),
) {
    if let LogicalPlan::Scan(scan) = plan {
        let key = scan.schema.ids().find(|id| keys.contains(id));
        return key.into_iter().for_each(|key| visit(scan, key));
    }
    children_mut(plan).into_iter().for_each(|child| for_each_scan(child, keys, visit));
}

/// Adds LIMIT and row locking to a plan. With SKIP LOCKED the limit is applied after locking, so that skipped
/// rows do not count.
pub(crate) fn locked(plan: LogicalPlan, limit: LimitClause, tables: Vec<LockedTable>) -> LogicalPlan {
    if tables.is_empty() {
        return limited(plan, limit);
    }
    let lock = |input, tables| LogicalPlan::Lock { input: Box::new(input), tables };
    match tables.iter().any(|table| table.clause.wait == LockWait::SkipLocked) {
        true => limited(lock(plan, tables), limit),
        false => lock(limited(plan, limit), tables),
    }
}
