//! The session state that a running statement can read, through `@@x`, SHOW and `information_schema`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rutile_expr::context::ServerContext;
use rutile_expr::context::{Warning, WarningLevel};
use rutile_expr::types::{Datum, FieldType};

use super::binlog::{GTID_EXECUTED, GtidExecuted, binlog_variable};
use crate::instance::connection::ConnectionHandle;
use crate::instance::{Instance, now_micros, rsa_key};
use crate::variables;
use crate::variables::definitions::{Scopes, Variable};
use crate::variables::{SessionVariables, VariableValue, lookup, value_in};
use rutile_auth::{AccountName, GlobalPrivilege as Global, Privileges, SecurityContext};
use rutile_catalog::model::binding::Bindings;
use rutile_catalog::short_uuid::TimestampUuids;
use rutile_error::{Error, Result};
use rutile_executor::into_file;
use rutile_monitor::status;
use rutile_planner::context::{Environment, VariableScope};
use rutile_planner::plan::Plan;

/// Maximum time that the status variables wait for the RSA key.
const RSA_KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// State that a session shares with its running statement.
pub struct SessionState {
    /// The server instance that owns the session.
    pub instance: Arc<Instance>,
    /// The session's entry in the connection registry.
    pub connection: Arc<ConnectionHandle>,
    /// Session values of the system variables.
    pub variables: RwLock<SessionVariables>,
    /// Value of `LAST_INSERT_ID()`.
    pub last_insert_id: Arc<AtomicU64>,
    /// Source of `UUID_SHORT()`.
    pub short_uuids: Arc<TimestampUuids>,
    /// The account that the session runs as.
    pub account: RwLock<AccountName>,
    /// Client host, in the form used to match accounts.
    pub host: String,
    /// Active roles.
    pub roles: RwLock<BTreeSet<AccountName>>,
    /// Cached privileges of the account and its active roles, as of one accounts version.
    pub security_context: RwLock<Arc<SecurityContext>>,
    /// TLS version and cipher.
    pub tls: Option<(String, String)>,
    /// The running statement's plan came from a plan cache.
    pub plan_from_cache: AtomicBool,
    /// The previous statement's plan came from a plan cache.
    pub last_plan_from_cache: AtomicBool,
    /// Session-scoped SQL bindings.
    pub bindings: RwLock<Arc<Bindings>>,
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
    /// Returns the session's current privileges.
    pub fn security_context(&self) -> Arc<SecurityContext> {
        let cached = Arc::clone(&self.security_context.read());
        if cached.version == self.instance.catalog.accounts_version()
            || self.instance.config.skip_grant_tables
        {
            return cached;
        }
        self.reload_access()
    }

    /// Reloads the privileges of the account and its roles. An active role that has been revoked contributes none.
    fn reload_access(&self) -> Arc<SecurityContext> {
        let schema = self.instance.catalog.snapshot();
        let (mandatory, account) = (self.mandatory_roles(), self.account.read().clone());
        let stored = schema.accounts().get(&account);
        let mut roles = self.roles.read().clone();
        roles.retain(|role| {
            mandatory.contains(role) || stored.is_some_and(|stored| stored.roles.contains_key(role))
        });
        let access = Arc::new(SecurityContext::new(schema.accounts(), &account, &roles, &self.host));
        *self.security_context.write() = Arc::clone(&access);
        access
    }

    /// Returns error 1045 (access denied) for the current, already authenticated account.
    pub fn access_denied_error(&self) -> Error {
        let account = self.account.read();
        let schema = self.instance.catalog.snapshot();
        let has_password = schema.accounts().get(&account).is_some_and(|stored| !stored.auth.is_empty());
        Error::AccessDenied {
            user: account.user.clone(),
            host: account.host.clone(),
            using_password: if has_password { "YES" } else { "NO" },
        }
    }

    /// Returns the value of `CURRENT_ROLE()`.
    pub fn current_role(&self) -> String {
        let roles = self.roles.read();
        let mut roles: Vec<&AccountName> = roles.iter().collect();
        roles.sort_by_key(|role| (&role.user, &role.host));
        let roles: Vec<String> = roles.into_iter().map(AccountName::quoted).collect();
        if roles.is_empty() { "NONE".to_owned() } else { roles.join(",") }
    }

    /// Replaces the active roles, for SET ROLE.
    pub fn set_roles(&self, roles: BTreeSet<AccountName>) {
        *self.roles.write() = roles;
        if !self.instance.config.skip_grant_tables {
            self.reload_access();
        }
        let access = self.security_context();
        self.connection.is_system_session.store(access.is_system_user(), Ordering::Relaxed);
        self.connection.is_admin_session.store(access.is_connection_admin(), Ordering::Relaxed);
    }

    /// Sets the account at login and activates its initial roles.
    pub fn set_account(&self, account: AccountName) {
        let schema = self.instance.catalog.snapshot();
        let stored = schema.accounts().get(&account);
        let is_on = |name: &str| self.value(None, name).is_ok_and(|value| value.is_on());
        let mut roles: BTreeSet<AccountName> = self.mandatory_roles().into_iter().collect();
        if let Some(current) = stored {
            match is_on("activate_all_roles_on_login") {
                true => roles.extend(current.roles.keys().cloned()),
                false => roles.extend(current.default_roles.iter().cloned()),
            }
        }
        *self.account.write() = account;
        self.set_roles(roles);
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

    fn global_value(&self, variable: &'static Variable) -> VariableValue {
        binlog_variable(&self.instance, variable.name)
            .unwrap_or_else(|| value_in(&self.instance.globals(), variable))
    }

    fn session_value(&self, variable: &'static Variable) -> VariableValue {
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

impl Environment for SessionState {
    fn variable(&self, scope: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)> {
        Ok(self.value(scope, name)?.datum())
    }

    fn variables(&self, scope: VariableScope) -> Vec<(String, String)> {
        match scope {
            VariableScope::Global => variables::list(scope, |variable| self.global_value(variable)),
            VariableScope::Session => variables::list(scope, |variable| self.session_value(variable)),
        }
    }

    fn load_status(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // The other status variables must be available without the cluster.
            if self.instance.catalog.has_lease() {
                let _ = tokio::time::timeout(RSA_KEY_TIMEOUT, self.instance.rsa_key.get()).await;
            }
        })
    }

    fn status(&self, scope: VariableScope) -> Vec<(String, String)> {
        let mut status: Vec<_> =
            status::not_applicable().map(|name| (name.to_owned(), "0".to_owned())).collect();
        status.extend(self.instance.status());
        let public_key = self.instance.rsa_key.cached_public_pem();
        status.extend(rsa_key::STATUS_VARIABLES.map(|name| (name.to_owned(), public_key.clone())));
        if let Ok(page_size) = self.value(None, "innodb_page_size") {
            status.push(("Innodb_page_size".to_owned(), page_size.as_u64().to_string()));
        }
        let (version, cipher) = self.tls.clone().unwrap_or_default();
        status.push(("Ssl_cipher".to_owned(), cipher));
        status.push(("Ssl_version".to_owned(), version));
        if !matches!(scope, VariableScope::Global) {
            let mut counters = self.connection.status.lock();
            counters.collect(&self.connection.stage);
            let own = counters.list().filter(|(name, _)| !matches!(*name, "Queries" | "Innodb_rows_read"));
            status.extend(own.map(|(name, value)| (name.to_owned(), value.to_string())));
            let compression = self.connection.compression.get().copied();
            let (algorithm, level) = compression.unwrap_or_default();
            status.push((
                "Compression".to_owned(),
                if compression.is_some() { "ON" } else { "OFF" }.to_owned(),
            ));
            status.push(("Compression_algorithm".to_owned(), algorithm.to_owned()));
            status.push(("Compression_level".to_owned(), level.to_string()));
        }
        // A later value replaces an earlier one with the same name.
        let mut sorted = BTreeMap::new();
        sorted.extend(status);
        sorted.into_iter().collect()
    }

    fn optimizer_trace(&self) -> Option<(String, String)> {
        self.optimizer_trace.lock().clone()
    }

    fn previous_warnings(&self) -> Vec<Warning> {
        self.previous_warnings.lock().clone()
    }

    fn security_context(&self) -> Arc<SecurityContext> {
        SessionState::security_context(self)
    }

    fn connection_plan(&self, connection: u64) -> Result<(String, Arc<Plan>)> {
        if connection == self.connection.id {
            return Err(Error::ExplainNotSupported);
        }
        self.instance.running_plan(connection, &SessionState::security_context(self))
    }

    fn take_insert_id(&self) -> Option<u64> {
        let id = self.variables.read().derived.insert_id;
        (id != 0).then(|| {
            self.variables.write().set([("insert_id", VariableValue::UInt(0))]);
            id
        })
    }

    fn bindings(&self) -> Arc<Bindings> {
        Arc::clone(&self.bindings.read())
    }

    fn is_client_disconnected(&self) -> bool {
        self.connection.is_disconnected()
    }

    fn mandatory_roles(&self) -> Vec<AccountName> {
        let text =
            self.value(None, "mandatory_roles").map(|value| value.as_str().to_owned()).unwrap_or_default();
        rutile_parser::parse_accounts(&text)
            .unwrap_or_default()
            .into_iter()
            .map(|role| AccountName::new(role.user, role.host))
            .collect()
    }
}

impl std::fmt::Debug for SessionState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "session of connection {}", self.connection.id)
    }
}

const GRAPHML_HEADER: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:schemaLocation="http://graphml.graphdrawing.org/xmlns http://graphml.graphdrawing.org/xmlns/1.0/graphml.xsd">
  <key id="key0" for="edge" attr.name="color" attr.type="int" />
  <key id="key1" for="node" attr.name="name" attr.type="string" />
  <graph id="G" edgedefault="directed" parse.nodeids="canonical" parse.edgeids="canonical" parse.order="nodesfirst">
"#;

impl ServerContext for SessionState {
    fn read_file(&self, path: &str, max_bytes: u64) -> Option<Vec<u8>> {
        let path = into_file::secure_path(path, self.instance.config.secure_file_priv.as_deref())?;
        if !self.security_context().has_global(Privileges::FILE) {
            return None;
        }
        let file = std::fs::File::open(path).ok()?;
        let metadata = file.metadata().ok().filter(|known| known.is_file() && known.len() <= max_bytes)?;
        let mut content = Vec::with_capacity(metadata.len() as usize);
        file.take(max_bytes).read_to_end(&mut content).ok()?;
        Some(content)
    }

    fn is_connected(&self, connection: u64) -> bool {
        // An expression cannot wait for another server.
        self.instance.connection(connection).is_some() || self.instance.is_remote(connection)
    }

    fn digest(&self, statement: &str) -> rutile_expr::Result<([u8; 32], String)> {
        let options = self.variables.read().derived.parse;
        rutile_parser::digest(statement.as_bytes(), options).map_err(|error| rutile_expr::Error::Relayed {
            code: error.code(),
            sqlstate: "HY000".to_owned(),
            message: error.to_string(),
        })
    }

    fn executed_gtids(&self) -> String {
        binlog_variable(&self.instance, GTID_EXECUTED).map(|value| value.show()).unwrap_or_default()
    }

    fn roles_graph(&self) -> String {
        if !self.security_context().has_any_global(&[Global::ROLE_ADMIN, Global::SUPER]) {
            return "<?xml version=\"1.0\" encoding=\"UTF-8\"?><graphml />".to_owned();
        }
        let snapshot = self.instance.catalog.snapshot();
        let names: Vec<&AccountName> = snapshot.accounts().iter().map(|account| &account.name).collect();
        let mut graph = GRAPHML_HEADER.to_owned();
        for (index, name) in names.iter().enumerate() {
            let escaped = name.quoted().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            // Writing to a String cannot fail.
            let _ = writeln!(
                graph,
                "    <node id=\"n{index}\">\n      <data key=\"key1\">{escaped}</data>\n    </node>"
            );
        }
        let index_of = |name: &AccountName| names.iter().position(|other| *other == name);
        let granted = snapshot.accounts().iter().flat_map(|account| {
            account.roles.iter().map(move |(role, with_admin)| (&account.name, role, *with_admin))
        });
        let edges =
            granted.filter_map(|(to, role, with_admin)| Some((index_of(role)?, index_of(to)?, with_admin)));
        for (index, (from, to, with_admin)) in edges.enumerate() {
            let color = u8::from(with_admin);
            let _ = writeln!(
                graph,
                "    <edge id=\"e{index}\" source=\"n{from}\" target=\"n{to}\">\n      <data key=\"key0\">{color}</data>\n    </edge>"
            );
        }
        graph + "  </graph>\n</graphml>\n"
    }
}
