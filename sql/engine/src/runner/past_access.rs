//! Authorization of the statements whose caller has chosen an earlier time: `AS OF` transactions and stale
//! reads.
//!
//! **Invariants:**
//!
//! - The account [reaches that time](SecurityContext::reaches_past). A transaction is checked for each
//!   statement, because a grant may arrive while it is open.
//! - The past is read with the caller's own privileges. A definer has lent its privileges to the present
//!   definition of a view or routine, for use on the present rows.

use rutile_auth::{AccountName, Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_planner::plan::privileges::check_present_names;
use rutile_planner::plan::{Plan, TableUse};
use rutile_schema::model::{InfoSchema, StoredProgram, TableKind};

use super::Frame;
use crate::transaction::TransactionState;

/// Checks that the frame's account still reaches the time of the `AS OF` transaction, if one is open.
pub(crate) fn check_transaction(frame: &Frame, txn: &TransactionState) -> Result<()> {
    match txn.history() {
        Some(history) => frame.identity.security_context().check_past(history.schema_version),
        None => Ok(()),
    }
}

/// Checks what a plan needs in an `AS OF` transaction, beyond the ordinary privileges.
pub(super) fn check_plan(plan: &Plan, frame: &Frame, txn: &TransactionState) -> Result<()> {
    let Some(history) = txn.history() else { return Ok(()) };
    let access = frame.identity.security_context();
    access.check_past(history.schema_version)?;
    check_without_definers(plan, &access, &frame.instance().catalog.snapshot())?;
    if plan.tables().any(|table| table.kind == TableKind::System) {
        check_definitions(frame, txn)?;
    }
    Ok(())
}

/// Checks that SHOW and the system tables may be used. In an `AS OF` transaction they would combine the names
/// of that time with the present statistics, regions and accounts.
pub(crate) fn check_definitions(frame: &Frame, txn: &TransactionState) -> Result<()> {
    if txn.history().is_some() && !frame.identity.security_context().reads_all_history() {
        return Err(Error::PastDefinitionsDenied);
    }
    Ok(())
}

/// Checks that the frame may run a program as the account `runs_as`. In an `AS OF` transaction, that must be
/// an account which the caller could name as the definer of a program of its own.
pub(crate) fn check_program(
    program: &StoredProgram,
    runs_as: &AccountName,
    frame: &Frame,
    txn: &TransactionState,
) -> Result<()> {
    if txn.history().is_none() {
        return Ok(());
    }
    let schema = frame.instance().catalog.snapshot();
    let checked = frame.identity.security_context().check_definer(runs_as, schema.accounts());
    checked.map_err(|_| Error::DefinerInPast { kind: program.kind().name(), name: program.name.clone() })
}

/// Checks that the frame may evaluate a past time. With the variable `timestamp`, a caller could choose the
/// time that another account's program derives from `NOW()`.
pub(crate) fn check_clock(frame: &Frame) -> Result<()> {
    if frame.has_switched_account && frame.settings().timestamp_micros.is_some() {
        let reason = "a program of another account needs the real time; SET timestamp = DEFAULT first";
        return Err(Error::InvalidAsOfTimestamp { reason: reason.to_owned() });
    }
    Ok(())
}

/// Returns whether an autocommit query may read the data of `staleness_s` seconds ago. If not, it reads the
/// present.
pub(super) fn allows_stale_read(plan: &Plan, staleness_s: u64, frame: &Frame) -> bool {
    // A program may decide what to write from what it reads.
    if !frame.call_stack.is_empty() {
        return false;
    }
    let instance = frame.instance();
    // Older data may not match the schema. Grants are catalog changes too, so this also respects the
    // account's horizon.
    let is_catalog_unchanged = instance.catalog.unchanged_for().as_secs() > staleness_s;
    is_catalog_unchanged
        && check_without_definers(plan, &frame.identity.security_context(), &instance.catalog.snapshot())
            .is_ok()
}

/// Checks that the account itself may use all tables of a plan, including those inside views.
fn check_without_definers(plan: &Plan, access: &SecurityContext, present: &InfoSchema) -> Result<()> {
    for used in plan.present_uses() {
        check_table(used, access, present).map_err(|error| match used.view {
            // The error must not reveal what the view refers to.
            Some(view) => Error::DefinerInPast { kind: "VIEW", name: plan.uses[view].table.name.clone() },
            None => error,
        })?;
    }
    Ok(())
}

/// Checks the privileges on a table as it was at an earlier time. The account needs them both under the names
/// that the table and its columns had then, and under their names in `present`.
pub(super) fn check_table(used: &TableUse, access: &SecurityContext, present: &InfoSchema) -> Result<()> {
    used.check(access)?;
    let columns = used.table.columns.iter().zip(&used.column_privileges);
    let read = columns.filter(|(_, needed)| needed.has(Privileges::SELECT)).map(|(column, _)| column);
    check_present_names(access, &used.table, read, present)
}
