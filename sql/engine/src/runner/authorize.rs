//! The authorization step: checks a plan's privileges and table locks. It runs before every execution,
//! wherever the plan came from, because cached plans are shared between accounts and outlive changes of roles
//! and locks.

use rutile_auth::{AccountName, Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_planner::plan::{Plan, PlanBody, RoutineUse, privileges};
use rutile_schema::model::TableKind;
use rutile_schema::model::lock::LockKey;

use super::{Frame, past_access};
use crate::instance::Instance;
use crate::transaction::TransactionState;
use crate::transaction::explicit_locks::check_locked;

/// Privileges that allow any use of a table when they are granted globally.
const DML_PRIVILEGES: Privileges =
    Privileges::SELECT.or(Privileges::INSERT).or(Privileges::UPDATE).or(Privileges::DELETE);

/// Checks that the frame may run the plan now.
///
/// # Errors
///
/// Fails as [`check_privileges`] does, or if the session's own LOCK TABLES or XA state does not allow the
/// plan.
pub fn authorize(plan: &Plan, frame: &Frame, txn: &TransactionState) -> Result<()> {
    frame.identity.check_plan_writable(plan)?;
    check_privileges_in(plan, frame, txn)?;
    if let Some(branch) = txn.xa.as_ref().filter(|_| !plan.uses.is_empty()) {
        branch.check_table_access(plan.uses.iter().any(|used| used.table.id.is_temporary()))?;
    }
    for used in &plan.uses {
        if let Some(invocation) =
            frame.invocation.as_ref().filter(|_| used.writes && used.table.kind == TableKind::Base)
            && invocation.tables.contains(&used.table.id)
        {
            return Err(Error::TableUsedByInvoker { table: used.table.name.clone() });
        }
    }
    if txn.locked_tables.is_some() || txn.inherits_table_locks {
        check_table_locks(plan, frame, txn)?;
    }
    Ok(())
}

/// Checks the privileges for a plan of this transaction, which may read the past.
///
/// # Errors
///
/// Fails as [`check_privileges`] does.
pub(crate) fn check_privileges_in(plan: &Plan, frame: &Frame, txn: &TransactionState) -> Result<()> {
    check_privileges(plan, frame)?;
    past_access::check_plan(plan, frame, txn)
}

/// Checks that the locks of LOCK TABLES cover the plan.
fn check_table_locks(plan: &Plan, frame: &Frame, txn: &TransactionState) -> Result<()> {
    let shared = || {
        plan.present_uses().filter(|used| used.table.kind == TableKind::Base && !used.table.id.is_temporary())
    };
    let checked = shared().try_for_each(|used| {
        // LOCK TABLES takes a read lock on the tables that a trigger only queries, also with FOR UPDATE.
        let is_write = used.writes || used.locks_exclusively && !txn.inherits_table_locks;
        check_locked(&frame.locks, frame.name_case(), &used.db, &used.table.name, is_write)
    });
    // MySQL first reports the tables that the statement needs and that are not locked at all.
    let lacks_write_lock = matches!(checked, Err(Error::TableNotLockedForWrite { .. }));
    let unnamed = txn.locked_tables.as_ref().map_or(&[][..], |locked| &locked.unnamed);
    if !lacks_write_lock && (checked.is_err() || unnamed.is_empty()) {
        return checked;
    }
    let schema = frame.instance().catalog.snapshot();
    let (requests, named) = super::locks::requests(plan, &schema, frame.settings().foreign_key_checks);
    if lacks_write_lock {
        let mut tables = requests.iter().filter_map(|request| request.key.table_name());
        tables.try_for_each(|(database, table)| {
            check_locked(&frame.locks, frame.name_case(), database, table, false)
        })?;
    }
    // A table that the statement both names and reaches must have been locked in both ways.
    for used in shared().filter(|used| !used.writes && used.view.is_none()) {
        let key = LockKey::table(frame.name_case(), &used.db, &used.table.name);
        if requests[named..].iter().any(|request| request.key == key)
            && (lacks_write_lock || unnamed.contains(&key))
        {
            return Err(Error::TableNotLocked { table: used.table.name.clone() });
        }
    }
    checked
}

/// Checks every privilege that the plan needs, of the frame's account and of the definers of views.
///
/// # Errors
///
/// Fails with error 1142 or 1143 for an object that the statement names, 1356 for one inside a view, 1345 if
/// EXPLAIN would reveal the inside of a view, and 1045 without the FILE privilege.
pub fn check_privileges(plan: &Plan, frame: &Frame) -> Result<()> {
    let access = frame.identity.security_context();
    if plan.properties.accesses_files && !access.has_global(Privileges::FILE) {
        return Err(frame.identity.access_denied_error());
    }
    check_objects(plan, matches!(plan.body, PlanBody::Explain(_)), &access, frame.instance())
}

/// Checks the privileges on the plan's tables, views and routines.
pub(crate) fn check_objects(
    plan: &Plan,
    is_explained: bool,
    access: &SecurityContext,
    instance: &Instance,
) -> Result<()> {
    let named = || plan.uses.iter().filter(|used| used.view.is_none());
    if !access.has_global(DML_PRIVILEGES) {
        named().try_for_each(|used| used.check_table(access))?;
        named().try_for_each(|used| used.check_columns(access))?;
    }
    if is_explained {
        check_explain(access, plan)?;
    }
    for used in &plan.uses {
        let Some(view) = used.view.map(|index| &plan.uses[index]) else { continue };
        let definer = used.definer.as_deref().map(|definer| definer_access(definer, instance));
        let principal = definer.as_ref().unwrap_or(access);
        if used.check(principal).is_err() {
            // The error must not reveal what the view refers to.
            return Err(Error::ViewInvalid { view: format!("{}.{}", view.db, view.table.name) });
        }
    }
    for used in &plan.uses {
        if let Some(as_of) = &used.as_of {
            access.check_past(as_of.schema_version)?;
            past_access::check_table(used, access, &instance.catalog.snapshot())?;
        }
    }
    plan.routines.iter().try_for_each(|used| check_routine(used, plan, access, instance))
}

fn definer_access(definer: &(String, String), instance: &Instance) -> SecurityContext {
    privileges::definer_access(definer, instance.catalog.snapshot().accounts())
}

/// Checks that the caller of a stored function may execute it. If the function is inlined, its definer must
/// be allowed to execute it too.
fn check_routine(
    used: &RoutineUse,
    plan: &Plan,
    access: &SecurityContext,
    instance: &Instance,
) -> Result<()> {
    let routine = &used.routine;
    let check = |access: &SecurityContext| {
        access.check_routine(Privileges::EXECUTE, routine.kind(), &used.db, &routine.name)
    };
    let definer = used.definer.as_deref().map(|definer| definer_access(definer, instance));
    check(definer.as_ref().unwrap_or(access)).map_err(|error| {
        match used.view.map(|index| &plan.uses[index]) {
            Some(view) => Error::ViewInvalid { view: format!("{}.{}", view.db, view.table.name) },
            None => error,
        }
    })?;
    let (user, host) = &routine.definer;
    let by_invoker = routine.routine().is_some_and(|info| info.by_invoker);
    let is_caller = used.definer.is_none() && (&access.account.user, &access.account.host) == (user, host);
    if used.slot.is_some() || by_invoker || is_caller || instance.config.skip_grant_tables {
        return Ok(());
    }
    match instance.catalog.snapshot().accounts().resolve_definer(&AccountName::new(user, host)) {
        Some(_) => check(&definer_access(&routine.definer, instance)),
        None => Err(Error::NoSuchDefiner { user: user.clone(), host: host.clone() }),
    }
}

/// A plan reveals the definition of its views, so the account needs SHOW VIEW on each view and SELECT on
/// everything that it refers to. Built-in views have no secrets.
pub(super) fn check_explain(access: &SecurityContext, plan: &Plan) -> Result<()> {
    for used in &plan.uses {
        let named = used.view.map_or(used, |index| &plan.uses[index]);
        if named.table.kind != TableKind::View || named.table.id.0 < 0 {
            continue;
        }
        let has = |privilege| access.has_any_on_table(privilege, &used.db, &used.table.name);
        if !has(Privileges::SELECT) || (used.table.kind == TableKind::View && !has(Privileges::SHOW_VIEW)) {
            return Err(Error::ViewNoExplain);
        }
    }
    Ok(())
}
