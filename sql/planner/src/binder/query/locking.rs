//! Locking reads: decides which scans lock what they read, as InnoDB does.
//!
//! | Table | Lock |
//! |---|---|
//! | Read `AS OF TIMESTAMP` | None |
//! | Target of UPDATE or DELETE | Exclusive |
//! | In the FROM clause of a block with `FOR UPDATE` or `FOR SHARE`, also through a merged view | As written |
//! | Any other table of a statement that is not a query | Shared |
//! | Any other table of a query | Shared under SERIALIZABLE, otherwise none |
//!
//! A locking clause does not reach into subqueries, derived tables, CTEs and materialized views.
//!
//! In a stored function or trigger, the last two rows of this table give no stronger lock than they give the
//! outermost statement. A function that a query calls therefore reads from the query's snapshot.

use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_schema::model::{TableInfo, TableKind};

use crate::binder::mode::BindMode;
use crate::binder::uses::UseRecorder;
use crate::context::BindContext;
use crate::plan::PlanProperties;
use crate::plan::exprs::children_mut;
use crate::plan::logical::{LockClause, LockWaitPolicy, LogicalPlan, LogicalScan};

/// A table or view of a FROM clause, which `FOR UPDATE OF` can name.
pub(crate) struct LockableTable {
    pub alias: String,
    /// The `LogicalScan::reference` of each scan that a locking clause on this table applies to.
    pub references: Vec<usize>,
}

/// Returns the lock on the tables that a statement only reads.
pub(crate) fn implicit_lock(statement: &ast::Statement, ctx: BindContext<'_>) -> Option<LockClause> {
    let own = match statement {
        ast::Statement::Query(_) => ctx.locks_reads.then_some(LockClause::SHARED),
        ast::Statement::Insert(insert) if matches!(insert.source, ast::InsertSource::Query(_)) => {
            Some(LockClause::SOURCE)
        }
        ast::Statement::Update(update) if matches!(update.from.as_slice(), [ast::TableRef::Table(_)]) => {
            Some(LockClause::SOURCE)
        }
        _ => Some(LockClause::SHARED),
    };
    own.zip(ctx.implicit_lock_max).map(|(own, max)| if max.source { max } else { own })
}

/// Returns the lock of a new scan of `table`. No other session can change temporary and system tables.
pub(super) fn implicit_lock_on(
    mode: BindMode<'_>,
    properties: &mut PlanProperties,
    table: &TableInfo,
) -> Option<LockClause> {
    let is_shared = table.kind != TableKind::System && !table.id.is_temporary();
    let lock = properties.implicit_lock.filter(|_| is_shared);
    properties.locks_rows |= lock.is_some() && !mode.is_dml;
    lock
}

/// Applies the locking clauses of a query block to the plan of its FROM clause, which has these `tables`.
pub(super) fn lock_scans(
    ctx: BindContext<'_>,
    properties: &mut PlanProperties,
    uses: &mut UseRecorder,
    plan: &mut LogicalPlan,
    clauses: &[ast::Locking],
    tables: &[LockableTable],
) -> Result<()> {
    let mut locks: Vec<Option<LockClause>> = vec![None; tables.len()];
    let case = ctx.schema.name_case();
    for clause in clauses {
        let exists = |name: &str| tables.iter().any(|table| case.equal(name, &table.alias));
        if let Some(missing) = clause.of.iter().find(|name| !exists(&name.name)) {
            return Err(Error::UnresolvedTableLock { table: missing.name.clone() });
        }
        for (table, lock) in tables.iter().zip(&mut locks) {
            let is_named = clause.of.iter().any(|name| case.equal(&name.name, &table.alias));
            if (is_named || clause.of.is_empty()) && lock.replace(explicit_lock(clause)).is_some() {
                return Err(Error::DuplicateTableLock { table: table.alias.clone() });
            }
        }
    }
    for (table, lock) in tables.iter().zip(locks) {
        let Some(lock) = lock else { continue };
        for_each_scan(plan, &mut |scan| {
            if table.references.contains(&scan.reference) && !scan.is_virtual && scan.as_of.is_none() {
                scan.lock = Some(lock);
                properties.locks_rows = true;
                if lock.exclusive {
                    uses.record_exclusive_lock(scan.reference);
                }
            }
        });
    }
    Ok(())
}

fn explicit_lock(clause: &ast::Locking) -> LockClause {
    LockClause {
        exclusive: clause.strength == ast::LockStrength::Update,
        wait: match clause.wait {
            ast::LockWaitOption::Wait => LockWaitPolicy::Default,
            ast::LockWaitOption::NoWait => LockWaitPolicy::NoWait,
            ast::LockWaitOption::SkipLocked => LockWaitPolicy::SkipLocked,
        },
        source: false,
    }
}

/// Visits all scans of a plan.
pub(crate) fn for_each_scan(plan: &mut LogicalPlan, visit: &mut dyn FnMut(&mut LogicalScan)) {
    match plan {
        LogicalPlan::Scan(scan) => visit(scan),
        _ => children_mut(plan).into_iter().for_each(|child| for_each_scan(child, visit)),
    }
}
