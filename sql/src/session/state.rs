//! The session state that a running statement can read, through `@@x`, SHOW and `information_schema`.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rutile_expr::context::Server;
use rutile_expr::context::{Level, Warning};
use rutile_expr::types::{Datum, FieldType};

use crate::instance::connection::Connection;
use crate::instance::{Instance, now_micros};
use crate::variables;
use crate::variables::definitions::{Scopes, Variable};
use crate::variables::{SessionVariables, Value, lookup, value_in};
use rutile_catalog::model::binding::Bindings;
use rutile_catalog::privilege::{Access, AccountName, Privileges};
use rutile_error::{Error, Result};
use rutile_executor::into_file;
use rutile_monitor::slow_log::SlowLog;
use rutile_monitor::statements::Statements;
use rutile_planner::context::{Environment, Process, VariableScope};
use rutile_planner::plan::Plan;

/// State that a session shares with its running statement.
pub struct SessionState {
    /// The server instance that owns the session.
    pub instance: Arc<Instance>,
    /// The session's entry in the connection registry.
    pub connection: Arc<Connection>,
    /// Session values of the system variables.
    pub variables: RwLock<SessionVariables>,
    /// Value of `LAST_INSERT_ID()`.
    pub last_insert_id: Arc<AtomicU64>,
    /// The account that the session runs as.
    pub account: RwLock<AccountName>,
    /// Client host, in the form used to match accounts.
    pub host: String,
    /// Active roles.
    pub roles: RwLock<BTreeSet<AccountName>>,
    /// Cached privileges of the account and its active roles, as of one accounts version.
    pub granted: RwLock<Arc<Access>>,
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
    /// Warnings of the previous statement.
    pub previous_remarks: Mutex<Vec<Warning>>,
    /// Number of the previous statement's warnings that were dropped because of `max_error_count`.
    pub unkept_remarks: AtomicU64,
}

impl SessionState {
    /// Returns the session's current privileges.
    pub fn access(&self) -> Arc<Access> {
        let known = Arc::clone(&self.granted.read());
        if known.version == self.instance.catalog.accounts_version() || self.instance.config.skip_grant_tables
        {
            return known;
        }
        self.renew_access()
    }

    /// Reloads the privileges of the account and its roles.
    fn renew_access(&self) -> Arc<Access> {
        let schema = self.instance.catalog.snapshot();
        let access = Access::new(schema.accounts(), &self.account.read(), &self.roles.read(), &self.host);
        let access = Arc::new(access);
        *self.granted.write() = Arc::clone(&access);
        access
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
    pub fn take_roles(&self, roles: BTreeSet<AccountName>) {
        *self.roles.write() = roles;
        if !self.instance.config.skip_grant_tables {
            self.renew_access();
        }
    }

    /// Sets the account at login and activates its initial roles.
    pub fn take_account(&self, account: AccountName) {
        let schema = self.instance.catalog.snapshot();
        let known = schema.accounts().get(&account);
        let is_on = |name: &str| self.value(None, name).is_ok_and(|value| value.is_on());
        let mut roles: BTreeSet<AccountName> = self.mandatory_roles().into_iter().collect();
        if let Some(known) = known {
            match is_on("activate_all_roles_on_login") {
                true => roles.extend(known.roles.keys().cloned()),
                false => roles.extend(known.default_roles.iter().cloned()),
            }
        }
        *self.account.write() = account;
        self.take_roles(roles);
    }

    /// Moves the per-statement plan flags to their `last_` counterparts at the start of a statement.
    pub fn begin_statement(&self) {
        let last = self.plan_from_cache.swap(false, Ordering::Relaxed);
        self.last_plan_from_cache.store(last, Ordering::Relaxed);
        let last = self.plan_from_binding.swap(false, Ordering::Relaxed);
        self.last_plan_from_binding.store(last, Ordering::Relaxed);
    }

    /// Returns the value of a variable that is computed on read.
    fn computed(&self, name: &str) -> Option<Value> {
        let count = |errors: bool| {
            let remarks = self.previous_remarks.lock();
            remarks.iter().filter(|r| !errors || r.level == Level::Error).count() as u64
        };
        Some(match name {
            "last_insert_id" | "identity" => Value::UInt(self.last_insert_id.load(Ordering::Relaxed)),
            "pseudo_thread_id" => Value::UInt(self.connection.id),
            "last_plan_from_cache" => Value::Bool(self.last_plan_from_cache.load(Ordering::Relaxed)),
            "last_plan_from_binding" => Value::Bool(self.last_plan_from_binding.load(Ordering::Relaxed)),
            "warning_count" => Value::UInt(count(false) + self.unkept_remarks.load(Ordering::Relaxed)),
            "error_count" => Value::UInt(count(true)),
            "timestamp" => match self.variables.read().derived.timestamp_micros {
                Some(micros) => Value::Double(micros as f64 / 1e6),
                None => Value::Double(now_micros() as f64 / 1e6),
            },
            _ => return None,
        })
    }

    fn session_value(&self, variable: &'static Variable) -> Value {
        match variable.scopes {
            Scopes::Global => value_in(&self.instance.globals(), variable),
            Scopes::Session => {
                self.computed(variable.name).unwrap_or_else(|| self.variables.read().get(variable))
            }
            Scopes::Both => self.variables.read().get(variable),
        }
    }

    /// Returns the value of `@@[scope.]name`.
    ///
    /// # Errors
    ///
    /// Fails if the variable is unknown, or with `IncorrectVariableScope` if it does not exist in that scope.
    pub fn value(&self, scope: Option<VariableScope>, name: &str) -> Result<Value> {
        let variable = lookup(name)?;
        let wrong_scope = |scope| Error::IncorrectVariableScope { name: variable.name.to_owned(), scope };
        match (scope, variable.scopes) {
            (Some(VariableScope::Global), Scopes::Session) => Err(wrong_scope("SESSION")),
            (Some(VariableScope::Session), Scopes::Global) => Err(wrong_scope("GLOBAL")),
            (Some(VariableScope::Global), _) => Ok(value_in(&self.instance.globals(), variable)),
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
            VariableScope::Global => {
                let globals = self.instance.globals();
                variables::list(scope, |variable| value_in(&globals, variable))
            }
            VariableScope::Session => variables::list(scope, |variable| self.session_value(variable)),
        }
    }

    fn status(&self, _scope: VariableScope) -> Vec<(String, String)> {
        let mut status = self.instance.status();
        let (version, cipher) = self.tls.clone().unwrap_or_default();
        status.push(("Ssl_cipher".to_owned(), cipher));
        status.push(("Ssl_version".to_owned(), version));
        status.sort();
        status
    }

    fn processes(&self) -> Vec<Process> {
        let mut processes = self.instance.processes();
        let access = SessionState::access(self);
        if !access.has_everywhere(Privileges::PROCESS) {
            processes.retain(|process| process.user == access.account.user);
        }
        processes
    }

    fn optimizer_trace(&self) -> Option<(String, String)> {
        self.optimizer_trace.lock().clone()
    }

    fn remarks(&self) -> Vec<Warning> {
        self.previous_remarks.lock().clone()
    }

    fn access(&self) -> Arc<Access> {
        SessionState::access(self)
    }

    fn plan_of(&self, connection: u64) -> Result<(String, Arc<Plan>)> {
        let known = self.instance.connection(connection).ok_or(Error::NoSuchThread { id: connection })?;
        let access = SessionState::access(self);
        if known.user() != access.account.user {
            access.check_server("PROCESS")?;
        }
        let plan = known.plan().filter(|_| connection != self.connection.id);
        let plan = plan.ok_or(Error::ExplainNotSupported)?;
        Ok((known.statement().unwrap_or_default(), plan))
    }

    fn bindings(&self) -> Arc<Bindings> {
        Arc::clone(&self.bindings.read())
    }

    fn statements(&self) -> Arc<Statements> {
        Arc::clone(&self.instance.statements)
    }

    fn slow_log(&self) -> Arc<SlowLog> {
        Arc::clone(&self.instance.slow_log)
    }

    fn client_is_gone(&self) -> bool {
        self.connection.is_lost()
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

const GRAPH_HEAD: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:schemaLocation="http://graphml.graphdrawing.org/xmlns http://graphml.graphdrawing.org/xmlns/1.0/graphml.xsd">
  <key id="key0" for="edge" attr.name="color" attr.type="int" />
  <key id="key1" for="node" attr.name="name" attr.type="string" />
  <graph id="G" edgedefault="directed" parse.nodeids="canonical" parse.edgeids="canonical" parse.order="nodesfirst">
"#;

impl Server for SessionState {
    fn file(&self, path: &str, max_bytes: u64) -> Option<Vec<u8>> {
        let path = into_file::within(path, self.instance.config.secure_file_priv.as_deref())?;
        if !self.access().has_everywhere(Privileges::FILE) {
            return None;
        }
        let file = std::fs::File::open(path).ok()?;
        let known = file.metadata().ok().filter(|known| known.is_file() && known.len() <= max_bytes)?;
        let mut content = Vec::with_capacity(known.len() as usize);
        file.take(max_bytes).read_to_end(&mut content).ok()?;
        Some(content)
    }

    fn is_connected(&self, connection: u64) -> bool {
        self.instance.processes().iter().any(|process| process.id == connection)
    }

    fn digest(&self, statement: &str) -> rutile_expr::Result<([u8; 32], String)> {
        let options = self.variables.read().derived.parse;
        rutile_parser::digest(statement.as_bytes(), options)
            .map_err(|error| rutile_expr::Error::refused(error.code(), error.to_string()))
    }

    fn roles_graph(&self) -> String {
        if self.access().check_server("ROLE_ADMIN, SUPER").is_err() {
            return "<?xml version=\"1.0\" encoding=\"UTF-8\"?><graphml />".to_owned();
        }
        let snapshot = self.instance.catalog.snapshot();
        let names: Vec<&AccountName> = snapshot.accounts().iter().map(|account| &account.name).collect();
        let mut graph = GRAPH_HEAD.to_owned();
        for (place, name) in names.iter().enumerate() {
            let shown = name.quoted().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            // Writing to a String cannot fail.
            let _ = writeln!(
                graph,
                "    <node id=\"n{place}\">\n      <data key=\"key1\">{shown}</data>\n    </node>"
            );
        }
        let place_of = |name: &AccountName| names.iter().position(|known| *known == name);
        let granted = snapshot.accounts().iter().flat_map(|account| {
            account.roles.iter().map(move |(role, with_admin)| (&account.name, role, *with_admin))
        });
        let edges =
            granted.filter_map(|(to, role, with_admin)| Some((place_of(role)?, place_of(to)?, with_admin)));
        for (place, (from, to, with_admin)) in edges.enumerate() {
            let color = u8::from(with_admin);
            let _ = writeln!(
                graph,
                "    <edge id=\"e{place}\" source=\"n{from}\" target=\"n{to}\">\n      <data key=\"key0\">{color}</data>\n    </edge>"
            );
        }
        graph + "  </graph>\n</graphml>\n"
    }
}
