//! SET GLOBAL, SET PERSIST, SET PERSIST_ONLY and RESET PERSIST.

use std::collections::BTreeMap;

use rutile_auth::{AccountName, GlobalPrivilege as Global};
use rutile_backup::BackupSettings;
use rutile_binlog::service::DERIVED_VARIABLES;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::VarScope;
use rutile_schema::model::lock::LockRequest;
use rutile_schema::model::variables::{CUTOVER, PARTIAL_REVOKES, SYSTEM_TIME_ZONE};
use rutile_types::Datum;

use super::{Caller, audit, set, table_locks};
use crate::instance::{Instance, Modes};
use crate::variables::definitions::{Variable, find};
use crate::variables::layers::Assignment;
use crate::variables::{VariableValue, VariableValues, canonical_name, lookup, value_by_name};

/// The switch of the binary log. The catalog has a flag for it, which RESET PERSIST leaves alone.
const BINLOG_SWITCH: &str = "rutile_binlog";

/// Checks an assignment to a global variable. A `value` of `None` stands for DEFAULT.
pub(super) fn global_assignment(
    caller: &Caller<'_>,
    scope: VarScope,
    variable: &'static Variable,
    value: Option<Datum>,
) -> Result<Assignment> {
    let name = canonical_name(variable.name);
    let access = caller.frame.identity.security_context();
    let is_deferred = scope == VarScope::PersistOnly;
    if is_deferred {
        let allowed = access.check_global(&[Global::SYSTEM_VARIABLES_ADMIN]);
        let allowed = allowed.and_then(|()| access.check_global(&[Global::PERSIST_RO_VARIABLES_ADMIN]));
        allowed.map_err(|_| Error::PersistOnlyAccessDenied)?;
    }
    access.check_global(&[Global::SUPER, Global::SYSTEM_VARIABLES_ADMIN])?;
    if scope != VarScope::Global && variable.is_per_node() {
        return Err(Error::not_supported(format!(
            "persisting {name}, which each node configures for itself"
        )));
    }
    if let Some(datum) = &value {
        set::warn_if_deprecated(caller, variable, datum);
    }
    let value = value.map(|datum| set::variable_value(caller, variable, true, &datum)).transpose()?;
    let is_busy = caller.txn.is_in_transaction()
        || caller.txn.locked_tables.is_some()
        || caller.frame.invocation.is_some();
    let is_on = value.as_ref().is_some_and(VariableValue::is_on);
    match name {
        "super_read_only" if is_on == caller.frame.instance().modes().super_read_only => {}
        "read_only" | "super_read_only" if is_busy && !is_deferred => {
            return Err(Error::LockOrActiveTransaction);
        }
        SYSTEM_TIME_ZONE if is_deferred => {
            return Err(Error::not_supported("SET PERSIST_ONLY system_time_zone"));
        }
        // A server of release 0.5 would ignore the value.
        SYSTEM_TIME_ZONE
            if caller.frame.instance().catalog.snapshot().variables().system_time_zone.is_none() =>
        {
            return Err(Error::not_supported("changing system_time_zone before the upgrade is finalized"));
        }
        BINLOG_SWITCH if is_deferred => {
            return Err(Error::not_supported("SET PERSIST_ONLY rutile_binlog"));
        }
        BINLOG_SWITCH if caller.txn.is_in_transaction() || caller.frame.invocation.is_some() => {
            return Err(Error::VariableNotSettableInTransaction { name: name.to_owned() });
        }
        _ => {}
    }
    if let Some(value) = value.as_ref().filter(|_| DERIVED_VARIABLES.contains(&name))
        && *value != caller.frame.state.value(None, name)?
    {
        return Err(Error::not_supported(format!("SET {name} = {}", value.show())));
    }
    Ok(Assignment { variable: lookup(name)?, value, is_deferred })
}

/// Checks the further privileges for a variable that disconnects clients or gives roles, whether SET or RESET
/// PERSIST changes it.
fn authorize_effect(caller: &Caller<'_>, assignment: &Assignment) -> Result<()> {
    let access = caller.frame.identity.security_context();
    match assignment.variable.name {
        "offline_mode" => access.check_global_as(
            &[Global::SUPER, Global::CONNECTION_ADMIN],
            "SYSTEM_VARIABLES_ADMIN plus CONNECTION_ADMIN or SUPER",
        ),
        "mandatory_roles" => {
            access.check_global_as(
                &[Global::SUPER, Global::ROLE_ADMIN],
                "SYSTEM_VARIABLES_ADMIN or SUPER privileges, as well as the ROLE_ADMIN",
            )?;
            let text = assignment.value.as_ref().map_or("", VariableValue::as_str);
            let schema = caller.frame.instance().catalog.snapshot();
            for role in rutile_parser::parse_accounts(text).unwrap_or_default() {
                let role = AccountName::new(role.user, role.host);
                let holders = schema.accounts().with_roles([&role]);
                if holders.iter().any(|holder| holder.grants.dynamic.contains_key(Global::SYSTEM_USER.name()))
                {
                    return Err(Error::SystemUserInMandatoryRoles { role: role.quoted() });
                }
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Applies the global assignments of one statement. Those that are stored take effect together.
pub(super) async fn set_globals(
    caller: &mut Caller<'_>,
    assignments: Vec<Assignment>,
    ctx: &StatementContext,
) -> Result<()> {
    // Only the last assignment to a variable has an effect.
    let mut effects = BTreeMap::new();
    for assignment in &assignments {
        effects.insert((assignment.variable.name, assignment.is_deferred), assignment_text(assignment));
    }
    apply_assignments(caller, assignments, ctx).await?;
    for effect in effects.values() {
        audit::record_effect(caller.frame, effect).await;
    }
    Ok(())
}

/// Formats an assignment as a statement with a literal value.
fn assignment_text(assignment: &Assignment) -> String {
    let scope = if assignment.is_deferred { "PERSIST_ONLY" } else { "GLOBAL" };
    let value = match &assignment.value {
        None => "DEFAULT".to_owned(),
        Some(VariableValue::Null) => "NULL".to_owned(),
        Some(VariableValue::Text(text)) => format!("'{}'", text.replace('\\', r"\\").replace('\'', "''")),
        Some(value) => value.show(),
    };
    format!("SET {scope} {} = {value}", assignment.variable.name)
}

/// Gives a warning with a SET statement for each setting in which the cluster of a backup differed.
pub(super) fn warn_of_other_settings(instance: &Instance, settings: &BackupSettings, ctx: &StatementContext) {
    let schema = instance.catalog.snapshot();
    let mut assignments = instance.assignments_between(schema.variables(), &settings.variables);
    // The record of a cutover is not a setting.
    assignments.retain(|assignment| assignment.variable.name != CUTOVER);
    if settings.has_binlog != schema.binlog_enabled() {
        let variable = find(BINLOG_SWITCH).expect("the switch is defined in the variable table");
        let value = Some(VariableValue::Bool(settings.has_binlog));
        assignments.push(Assignment { variable, value, is_deferred: false });
    }
    for assignment in &assignments {
        ctx.eval.warn(&Error::SettingDiffers { statement: assignment_text(assignment) });
    }
}

async fn apply_assignments(
    caller: &mut Caller<'_>,
    mut assignments: Vec<Assignment>,
    ctx: &StatementContext,
) -> Result<()> {
    for assignment in &assignments {
        authorize_effect(caller, assignment)?;
    }
    let binlog_switch = assignments.iter().rfind(|assignment| assignment.variable.name == BINLOG_SWITCH);
    let enables_binlog = binlog_switch.map(|switch| switch.value.as_ref().is_some_and(VariableValue::is_on));
    assignments.retain(|Assignment { variable, .. }| {
        variable.name != BINLOG_SWITCH && !DERIVED_VARIABLES.contains(&variable.name)
    });
    let globals = caller.frame.instance().globals_after(&assignments);
    check_slow_log(caller, &globals)?;
    let before = caller.frame.instance().modes();
    let after = Modes::of(&globals);
    // Repeating a statement must fence again, because the first may have failed halfway.
    let turns_on = |name, was_on: bool, is_on: bool| {
        let is_assigned = |assignment: &Assignment| {
            let is_set = assignment.value.as_ref().is_some_and(VariableValue::is_on);
            assignment.variable.name == name && is_set && !assignment.is_deferred
        };
        is_on && (!was_on || assignments.iter().any(is_assigned))
    };
    let stops_writes = turns_on("read_only", before.read_only, after.read_only)
        || turns_on("super_read_only", before.super_read_only, after.super_read_only);
    let instance = caller.frame.instance();
    let store = || {
        instance.catalog.change_variables(|stored| {
            assignments.iter().for_each(|assignment| assignment.store(stored));
            crate::instance::cutover::update_former_job(stored, None);
            if instance.lacks_partial_revokes(stored) {
                stored.enable_partial_revokes();
            }
            Ok(())
        })
    };
    if stops_writes {
        with_writes_paused(caller, store(), ctx).await?;
    } else if assignments.iter().any(|assignment| !assignment.variable.is_per_node()) {
        store().await?;
        if turns_on("offline_mode", before.offline, after.offline) {
            // The servers have interrupted the clients' statements, but some may still be committing.
            with_writes_paused(caller, async { Ok(()) }, ctx).await?;
        }
    }
    caller.frame.instance().assign_locally(&assignments);
    match enables_binlog {
        Some(true) => caller.frame.instance().binlog.enable().await,
        Some(false) => caller.frame.instance().binlog.disable().await,
        None => Ok(()),
    }
}

/// Waits for the running writes and commits of all servers, and runs `work` while new ones wait.
async fn with_writes_paused(
    caller: &Caller<'_>,
    work: impl Future<Output = Result<()>>,
    ctx: &StatementContext,
) -> Result<()> {
    let _locks = table_locks::lock_scopes(caller, ctx, &LockRequest::GLOBAL_READ).await?;
    // A server may have failed after it recorded an XA COMMIT.
    caller.frame.instance().xa.finish_decided().await?;
    work.await
}

/// Runs RESET PERSIST, which returns one or all stored variables to their defaults at once.
pub(crate) async fn reset_persist(
    caller: &mut Caller<'_>,
    name: Option<&str>,
    if_exists: bool,
    ctx: &StatementContext,
) -> Result<()> {
    let is_named = |stored: &str| {
        name.is_none_or(|name| find(name).is_some_and(|named| canonical_name(named.name) == stored))
    };
    let schema = caller.frame.instance().catalog.snapshot();
    let stored = schema.variables().persisted().filter(|stored| is_named(&stored.name));
    // Partial revokes must not keep all the other variables from being reset.
    let is_kept =
        |stored: &str| name.is_none() && stored == PARTIAL_REVOKES && schema.accounts().has_restrictions();
    let variables = stored.filter(|stored| !is_kept(&stored.name)).filter_map(|stored| find(&stored.name));
    let assignments: Vec<_> =
        variables.map(|variable| Assignment { variable, value: None, is_deferred: false }).collect();
    if let Some(name) = name.filter(|_| assignments.is_empty()) {
        let missing = Error::VariableNotPersisted { name: name.to_owned() };
        if !if_exists {
            return Err(missing);
        }
        caller.frame.warnings.warn(&missing);
    }
    set_globals(caller, assignments, ctx).await
}

/// Checks that this server could write the slow-query log under `globals`. The others log their failures.
fn check_slow_log(caller: &Caller<'_>, globals: &VariableValues) -> Result<()> {
    const PATH: &str = "slow_query_log_file";
    let Err(error) = caller.frame.instance().check_slow_log(globals) else { return Ok(()) };
    let path = value_by_name(globals, PATH);
    let write_error = Error::CantWriteSlowLog { path: path.show(), reason: error.to_string() };
    if path == value_by_name(&caller.frame.instance().globals(), PATH) {
        return Err(write_error);
    }
    caller.frame.warnings.warn(&write_error);
    Err(Error::WrongValueForVariable { name: PATH.to_owned(), value: path.show() })
}
