//! The session state that a running statement can read, through `@@x`, SHOW and `information_schema`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rutile_auth::AccountName;
use rutile_base::{MemoryTracker, Reservation};
use rutile_catalog::short_uuid::TimestampUuids;
use rutile_error::{Error, Result, Warning, WarningLevel};
use rutile_planner::context::VariableScope;
use rutile_schema::model::binding::Bindings;

use super::binlog::{GTID_EXECUTED, GtidExecuted, binlog_variable};
use super::permits::Continuity;
use crate::instance::connection::{ConnectionHandle, InspectedSession};
use crate::instance::{Instance, now_micros};
use crate::variables::definitions::{Scopes, VARIABLES, Variable};
use crate::variables::{SessionVariables, VariableValue, lookup, value_in};

/// State that all frames of a session share.
pub struct SessionState {
    /// The server instance that owns the session.
    pub instance: Arc<Instance>,
    /// The session's entry in the connection registry.
    pub connection: Arc<ConnectionHandle>,
    /// The account for what the session keeps between statements. Each such object holds a reservation from
    /// it.
    pub memory: Arc<MemoryTracker>,
    /// Session values of the system variables.
    pub variables: RwLock<SessionVariables>,
    /// Value of `LAST_INSERT_ID()`.
    pub last_insert_id: Arc<AtomicU64>,
    /// Source of `UUID_SHORT()`.
    pub short_uuids: Arc<TimestampUuids>,
    /// The user name that the client has sent.
    pub user: String,
    /// Client host, in the form used to match accounts.
    pub host: String,
    /// The password has expired and must be changed before any other statement runs.
    pub password_expired: AtomicBool,
    /// The connection is closed after the response, because of COMMIT RELEASE or because it has killed
    /// itself.
    pub is_released: AtomicBool,
    /// TLS version and cipher.
    pub tls: Option<(String, String)>,
    /// The running statement's plan came from a plan cache.
    pub plan_from_cache: AtomicBool,
    /// The previous statement's plan came from a plan cache.
    pub last_plan_from_cache: AtomicBool,
    /// Session-scoped SQL bindings.
    pub bindings: RwLock<Arc<Bindings>>,
    pub bindings_reservation: Mutex<Reservation>,
    /// The running statement's plan uses the hints of a binding.
    pub plan_from_binding: AtomicBool,
    /// The previous statement's plan used the hints of a binding.
    pub last_plan_from_binding: AtomicBool,
    /// Text and plan of the last statement under `optimizer_trace`.
    pub optimizer_trace: Mutex<Option<(String, String)>>,
    /// The value of `@@gtid_executed` for the statement that is being planned.
    pub gtid_executed: GtidExecuted,
    /// Warnings of the previous statement.
    pub previous_warnings: Mutex<Vec<Warning>>,
    /// Number of the previous statement's warnings that were dropped because of `max_error_count`.
    pub dropped_warnings: AtomicU64,
    /// The changes that have yet to be reported to the client.
    pub changes: Mutex<SessionChanges>,
    /// Present if a proxy relays the session.
    pub continuity: Option<Arc<Continuity>>,
}

impl InspectedSession for SessionState {
    fn session_variables(&self) -> Vec<(String, String)> {
        let variables = VARIABLES.iter().filter(|variable| variable.scopes != Scopes::Global);
        variables.map(|variable| (variable.name.to_owned(), self.session_value(variable).show())).collect()
    }

    fn tls(&self) -> Option<(String, String)> {
        self.tls.clone()
    }

    fn memory_bytes(&self) -> usize {
        self.memory.used_bytes()
    }
}

/// Changes to a session, for session state tracking.
#[derive(Default)]
pub struct SessionChanges {
    /// The system variables that were assigned.
    pub variables: Vec<&'static str>,
    /// The new current database, which is empty if it was dropped.
    pub database: Option<String>,
    /// Variables, the current database, prepared statements, bindings or temporary tables have changed.
    pub has_changed: bool,
}

impl SessionChanges {
    /// Records the assignment of a system variable.
    pub fn add_variable(&mut self, name: &'static str) {
        self.has_changed |= name != "session_track_state_change";
        if !self.variables.contains(&name) {
            self.variables.push(name);
        }
    }
}

impl SessionState {
    /// Returns the session's side of its proxy, if the running command may not have any lasting effect yet.
    pub(crate) fn awaiting_permit(&self) -> Option<&Arc<Continuity>> {
        self.continuity.as_ref().filter(|continuity| continuity.needs_permits())
    }

    /// See [`Continuity::permit_effects`].
    pub(crate) async fn permit_effects(&self) -> Result<()> {
        match &self.continuity {
            Some(continuity) => continuity.permit_effects().await,
            None => Ok(()),
        }
    }

    /// Returns the roles that every account has.
    pub fn mandatory_roles(&self) -> Vec<AccountName> {
        let text =
            self.value(None, "mandatory_roles").map(|value| value.as_str().to_owned()).unwrap_or_default();
        rutile_parser::parse_accounts(&text)
            .unwrap_or_default()
            .into_iter()
            .map(|role| AccountName::new(role.user, role.host))
            .collect()
    }

    /// Moves the per-statement plan flags to their `last_` counterparts at the start of a statement.
    pub fn begin_statement(&self) {
        self.short_uuids.begin_statement();
        let last = self.plan_from_cache.swap(false, Ordering::Relaxed);
        self.last_plan_from_cache.store(last, Ordering::Relaxed);
        let last = self.plan_from_binding.swap(false, Ordering::Relaxed);
        self.last_plan_from_binding.store(last, Ordering::Relaxed);
        self.gtid_executed.begin_statement();
    }

    /// Returns the value of a variable that is computed on read.
    fn computed_variable(&self, name: &str) -> Option<VariableValue> {
        let count = |errors: bool| {
            let warnings = self.previous_warnings.lock();
            warnings.iter().filter(|r| !errors || r.level == WarningLevel::Error).count() as u64
        };
        Some(match name {
            "last_insert_id" | "identity" => VariableValue::UInt(self.last_insert_id.load(Ordering::Relaxed)),
            "pseudo_thread_id" => VariableValue::UInt(self.connection.id),
            "last_plan_from_cache" => VariableValue::Bool(self.last_plan_from_cache.load(Ordering::Relaxed)),
            "last_plan_from_binding" => {
                VariableValue::Bool(self.last_plan_from_binding.load(Ordering::Relaxed))
            }
            "warning_count" => {
                VariableValue::UInt(count(false) + self.dropped_warnings.load(Ordering::Relaxed))
            }
            "error_count" => VariableValue::UInt(count(true)),
            "timestamp" => match self.variables.read().derived.timestamp_micros {
                Some(micros) => VariableValue::Double(micros as f64 / 1e6),
                None => VariableValue::Double(now_micros() as f64 / 1e6),
            },
            _ => return None,
        })
    }

    pub(super) fn global_value(&self, variable: &'static Variable) -> VariableValue {
        binlog_variable(&self.instance, variable.name)
            .unwrap_or_else(|| value_in(&self.instance.globals(), variable))
    }

    pub(super) fn session_value(&self, variable: &'static Variable) -> VariableValue {
        match variable.scopes {
            Scopes::Global => self.global_value(variable),
            Scopes::Session => {
                self.computed_variable(variable.name).unwrap_or_else(|| self.variables.read().get(variable))
            }
            Scopes::Both => binlog_variable(&self.instance, variable.name)
                .unwrap_or_else(|| self.variables.read().get(variable)),
        }
    }

    /// Returns the value of `@@[scope.]name`.
    ///
    /// # Errors
    ///
    /// Fails if the variable is unknown, or with `IncorrectVariableScope` if it does not exist in that scope.
    pub fn value(&self, scope: Option<VariableScope>, name: &str) -> Result<VariableValue> {
        let variable = lookup(name)?;
        let wrong_scope = |scope| Error::IncorrectVariableScope { name: variable.name.to_owned(), scope };
        match (scope, variable.scopes) {
            (Some(VariableScope::Global), Scopes::Session) => Err(wrong_scope("SESSION")),
            (Some(VariableScope::Session), Scopes::Global) => Err(wrong_scope("GLOBAL")),
            _ if variable.name == GTID_EXECUTED => {
                Ok(self.gtid_executed.read().map_or_else(|| self.global_value(variable), VariableValue::text))
            }
            (Some(VariableScope::Global), _) => Ok(self.global_value(variable)),
            _ => Ok(self.session_value(variable)),
        }
    }
}
