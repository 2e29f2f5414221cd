//! The environment of a running program: its definer's privileges, its database, and the `sql_mode` and
//! character set with which it was created.

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_auth::{AccountName, Privileges};
use rutile_error::{Error, Result};
use rutile_executor::system_tables::programs::can_read_routine;
use rutile_parser::ast::{ProgramKind, VariableKind};
use rutile_types::{Collation, SqlMode};

use super::compiled::Compiled;
use crate::runner::state::SessionState;
use crate::runner::{Frame, Identity};
use crate::variables::{SessionSettings, VariableValue};

/// Maximum number of programs that are active at once in a connection. It bounds the stack.
const DEPTH_MAX: usize = 600;

/// The session variables that a program brings along.
type ProgramVariables = [(&'static str, VariableValue); 4];

fn program_variables(sql_mode: SqlMode, client_charset: &str, collation: Collation) -> ProgramVariables {
    [
        ("sql_mode", VariableValue::text(sql_mode.to_string())),
        ("character_set_client", VariableValue::text(client_charset)),
        ("character_set_connection", VariableValue::text(collation.charset().name())),
        ("collation_connection", VariableValue::text(collation.name())),
    ]
}

/// The change from a caller's settings to a program's.
struct SettingsSwitch {
    outer: (Arc<SessionSettings>, ProgramVariables),
    inner: (Arc<SessionSettings>, ProgramVariables),
}

/// The parts of a program's environment that are expensive to derive, as of its last run.
#[derive(Default)]
pub(super) struct EnvironmentCache {
    switch: Mutex<Option<Arc<SettingsSwitch>>>,
    /// The definer, with the version of the accounts in which its privileges were checked.
    definer: Mutex<Option<(i64, Arc<Identity>)>>,
}

/// Restores the session's settings when it is dropped, also if the statement is cancelled.
pub(super) struct RestoreSettings {
    state: Arc<SessionState>,
    settings: Arc<SessionSettings>,
    switch: Option<Arc<SettingsSwitch>>,
}

impl Drop for RestoreSettings {
    fn drop(&mut self) {
        let mut variables = self.state.variables.write();
        match &self.switch {
            _ if Arc::ptr_eq(&variables.derived, &self.settings) => {}
            Some(switch) if Arc::ptr_eq(&variables.derived, &switch.inner.0) => {
                variables.set_derived(switch.outer.1.clone(), Arc::clone(&switch.outer.0));
            }
            // The program has set a variable.
            _ => variables.set(variables_of(&self.settings)),
        }
    }
}

fn variables_of(settings: &SessionSettings) -> ProgramVariables {
    program_variables(settings.sql_mode, settings.client_charset.name(), settings.connection_collation)
}

/// The frame of a running program.
pub(super) struct ProgramFrame {
    pub frame: Frame,
    has_own_identity: bool,
    has_own_database: bool,
    _restore: RestoreSettings,
}

impl ProgramFrame {
    /// Creates the frame of a program that `caller` runs, and applies its settings. `invoker` is the definer
    /// of the view that calls it, if any.
    ///
    /// # Errors
    ///
    /// Fails if the recursion is not allowed, or the definer does not exist or may not run the program.
    pub fn push(
        caller: &Frame,
        compiled: &Compiled,
        invoker: Option<&(String, String)>,
    ) -> Result<ProgramFrame> {
        check_recursion(caller, compiled)?;
        let identity = match invoker {
            _ if caller.instance().config.skip_grant_tables => None,
            _ if compiled.definition.routine().is_none_or(|routine| !routine.by_invoker) => {
                Some(definer(caller, compiled)?)
            }
            invoker => invoker.map(|invoker| identity(caller, invoker)).transpose()?,
        };
        let identity = identity
            .filter(|own| own.account != caller.identity.account || own.roles != caller.identity.roles);
        let has_own_identity = identity.is_some();
        let has_own_database = caller.database.as_ref() != Some(&compiled.database);
        let mut frame = caller.child();
        let settings = caller.settings();
        frame.call_stack.push(Arc::clone(&compiled.definition));
        frame.hides_statements |= settings.traces_plans
            && !can_read_routine(
                &caller.identity.security_context(),
                &compiled.database,
                &compiled.definition,
            );
        if has_own_identity || has_own_database {
            frame.identity = identity.unwrap_or(frame.identity);
            frame.has_switched_account |= frame.identity.account != caller.identity.account;
            frame.set_database(Some(compiled.database.clone()));
        }
        let switch = switch_settings(compiled, &caller.state, &settings);
        let _restore = RestoreSettings { state: Arc::clone(&caller.state), settings, switch };
        Ok(ProgramFrame { frame, has_own_identity, has_own_database, _restore })
    }

    /// Passes on to the caller what the program's statements have changed. As in MySQL, that includes the
    /// roles and the default database if the program had those of its caller.
    pub fn pop(self, caller: &mut Frame) {
        let frame = self.frame;
        caller.found_rows = frame.found_rows;
        caller.row_count = frame.row_count;
        caller.writes_hot_row = frame.writes_hot_row;
        if !self.has_own_identity && !Arc::ptr_eq(&caller.identity, &frame.identity) {
            caller.set_identity(frame.identity);
        }
        if !self.has_own_database && caller.database != frame.database {
            caller.set_database(frame.database);
        }
    }
}

fn check_recursion(frame: &Frame, compiled: &Compiled) -> Result<()> {
    let stack = &frame.call_stack;
    let definition = &compiled.definition;
    if stack.len() >= DEPTH_MAX {
        return Err(Error::TooDeep);
    }
    let depth = stack.iter().filter(|active| Arc::ptr_eq(active, definition)).count() as u64;
    if depth == 0 {
        return Ok(());
    }
    if definition.kind() != ProgramKind::Procedure {
        return Err(Error::RecursiveFunction);
    }
    let limit = frame.state.value(None, "max_sp_recursion_depth")?.as_u64();
    if depth > limit { Err(Error::RecursionLimit { limit, name: definition.name.clone() }) } else { Ok(()) }
}

/// Checks that a trigger's definer may update a column of NEW that it has assigned. An OUT argument is not
/// known to be assigned in advance.
pub(super) fn check_assigned_column(frame: &Frame, compiled: &Compiled, slot: usize) -> Result<()> {
    let variable = &compiled.program.variables[slot];
    match (&compiled.table, &variable.kind) {
        (Some((table, ..)), VariableKind::NewColumn { is_assigned: false, .. })
            if !frame.instance().config.skip_grant_tables =>
        {
            let columns = std::iter::once(variable.name.as_str());
            definer(frame, compiled)?.security_context().check_columns(
                Privileges::UPDATE,
                &compiled.database,
                table,
                columns,
            )
        }
        _ => Ok(()),
    }
}

/// Returns an account with its default roles.
fn identity(frame: &Frame, (user, host): &(String, String)) -> Result<Arc<Identity>> {
    let schema = frame.instance().catalog.snapshot();
    let account = schema.accounts().resolve_definer(&AccountName::new(user, host));
    let account = account.ok_or_else(|| Error::NoSuchDefiner { user: user.clone(), host: host.clone() })?;
    Ok(Identity::of_definer(&frame.state, account, schema.accounts()))
}

/// Returns a program's definer, after checking that it may run the program.
fn definer(frame: &Frame, compiled: &Compiled) -> Result<Arc<Identity>> {
    let version = frame.instance().catalog.accounts_version();
    let mut cached = compiled.environment.definer.lock();
    if let Some((_, identity)) = cached.as_ref().filter(|(checked, _)| *checked == version) {
        return Ok(Arc::clone(identity));
    }
    let definition = &compiled.definition;
    let database = &compiled.database;
    let identity = identity(frame, &definition.definer)?;
    let access = identity.security_context();
    match (&compiled.table, definition.kind()) {
        (Some((table, ..)), _) => {
            access.check_table(Privileges::TRIGGER, database, table)?;
            for variable in &compiled.program.variables {
                let (is_read, is_assigned) = match variable.kind {
                    VariableKind::NewColumn { is_read, is_assigned } => (is_read, is_assigned),
                    VariableKind::OldColumn => (true, false),
                    _ => continue,
                };
                for (privilege, is_needed) in
                    [(Privileges::UPDATE, is_assigned), (Privileges::SELECT, is_read)]
                {
                    if is_needed {
                        access.check_columns(
                            privilege,
                            database,
                            table,
                            std::iter::once(variable.name.as_str()),
                        )?;
                    }
                }
            }
        }
        (None, ProgramKind::Event) => access.check_database(Privileges::EVENT, database)?,
        (None, kind) => access.check_routine(Privileges::EXECUTE, kind, database, &definition.name)?,
    }
    *cached = Some((version, Arc::clone(&identity)));
    Ok(identity)
}

/// Applies a program's settings if they differ from the `current` ones.
fn switch_settings(
    compiled: &Compiled,
    state: &SessionState,
    current: &Arc<SessionSettings>,
) -> Option<Arc<SettingsSwitch>> {
    let definition = &compiled.definition;
    let sql_mode = SqlMode(definition.sql_mode);
    let collation = definition.connection_collation;
    if (current.sql_mode, current.connection_collation, current.client_charset.name())
        == (sql_mode, collation, &definition.client_charset[..])
    {
        return None;
    }
    let mut variables = state.variables.write();
    let mut cached = compiled.environment.switch.lock();
    match cached.as_ref().filter(|switch| Arc::ptr_eq(&switch.outer.0, current)) {
        Some(switch) => variables.set_derived(switch.inner.1.clone(), Arc::clone(&switch.inner.0)),
        None => {
            let inner = program_variables(sql_mode, &definition.client_charset, collation);
            variables.set(inner.clone());
            let outer = (Arc::clone(current), variables_of(current));
            *cached =
                Some(Arc::new(SettingsSwitch { outer, inner: (Arc::clone(&variables.derived), inner) }));
        }
    }
    cached.clone()
}
