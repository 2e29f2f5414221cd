//! The account that a frame runs as, and the session as that account's statements see it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use rutile_auth::{Account, AccountName, AccountSet, GlobalPrivilege as Global, Privileges, SecurityContext};
use rutile_error::{Error, Result, Warning};
use rutile_executor::into_file;
use rutile_expr::context::ServerContext;
use rutile_monitor::status;
use rutile_planner::context::{Environment, VariableScope};
use rutile_planner::plan::Plan;
use rutile_schema::model::binding::Bindings;
use rutile_types::{Datum, FieldType};

use super::binlog::{GTID_EXECUTED, binlog_variable};
use super::state::SessionState;
use crate::instance::rsa_key;
use crate::variables::{self, VariableValue};

/// Maximum time that the status variables wait for the RSA key.
const RSA_KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// An account with its active roles, in a session. It never changes: SET ROLE and stored programs create
/// another one.
pub struct Identity {
    pub(super) session: Arc<SessionState>,
    pub account: AccountName,
    pub roles: BTreeSet<AccountName>,
    /// The privileges as of one version of the accounts.
    access: RwLock<Arc<SecurityContext>>,
    /// Whether this is the server itself. It has all privileges, but is subject to `read_only`.
    pub(super) is_system: bool,
}

impl Identity {
    /// Creates the identity of an account with these active roles.
    pub fn new(
        session: &Arc<SessionState>,
        account: AccountName,
        roles: BTreeSet<AccountName>,
    ) -> Arc<Identity> {
        let access = RwLock::new(Arc::new(SecurityContext::unrestricted()));
        let identity = Identity { session: Arc::clone(session), account, roles, access, is_system: false };
        if !session.instance.config.skip_grant_tables {
            identity.reload_access();
        }
        Arc::new(identity)
    }

    /// Creates the identity of an account that has logged in, with its initial roles.
    pub fn at_login(session: &Arc<SessionState>, account: AccountName) -> Arc<Identity> {
        let mut roles: BTreeSet<AccountName> = session.mandatory_roles().into_iter().collect();
        if let Some(stored) = session.instance.catalog.snapshot().accounts().get(&account) {
            if session.value(None, "activate_all_roles_on_login").is_ok_and(|value| value.is_on()) {
                roles.extend(stored.roles.keys().cloned())
            } else {
                roles.extend(stored.default_roles.iter().cloned())
            }
        }
        Identity::new(session, account, roles)
    }

    /// Creates the identity of the definer of a view or stored program, with its default roles.
    pub fn of_definer(
        session: &Arc<SessionState>,
        definer: &Account,
        accounts: &AccountSet,
    ) -> Arc<Identity> {
        Arc::new(Identity {
            session: Arc::clone(session),
            account: definer.name.clone(),
            roles: definer.default_roles.clone(),
            access: RwLock::new(Arc::new(accounts.security_context(&definer.name))),
            is_system: false,
        })
    }

    /// Creates the identity of a background task of the server, which shows `account` but needs no stored
    /// one.
    pub(crate) fn system(session: &Arc<SessionState>, account: AccountName) -> Arc<Identity> {
        Arc::new(Identity {
            session: Arc::clone(session),
            account,
            roles: BTreeSet::new(),
            access: RwLock::new(Arc::new(SecurityContext::unrestricted())),
            is_system: true,
        })
    }

    /// Returns the current privileges.
    pub fn security_context(&self) -> Arc<SecurityContext> {
        let cached = Arc::clone(&self.access.read());
        let instance = &self.session.instance;
        if cached.version == instance.catalog.accounts_version()
            || instance.config.skip_grant_tables
            || self.is_system
        {
            return cached;
        }
        self.reload_access()
    }

    /// Reloads the privileges of the account and its roles. An active role that has been revoked contributes
    /// none.
    fn reload_access(&self) -> Arc<SecurityContext> {
        let schema = self.session.instance.catalog.snapshot();
        let mandatory = self.session.mandatory_roles();
        let stored = schema.accounts().get(&self.account);
        let mut roles = self.roles.clone();
        roles.retain(|role| {
            mandatory.contains(role) || stored.is_some_and(|stored| stored.roles.contains_key(role))
        });
        let access =
            Arc::new(SecurityContext::new(schema.accounts(), &self.account, &roles, &self.session.host));
        *self.access.write() = Arc::clone(&access);
        access
    }

    /// Checks that SYSTEM_USER protects none of these accounts and their roles from this one.
    ///
    /// # Errors
    ///
    /// Fails with error 1227 if it does.
    pub fn check_system_users<'n>(&self, names: impl IntoIterator<Item = &'n AccountName>) -> Result<()> {
        let access = self.security_context();
        let schema = self.session.instance.catalog.snapshot();
        let others = names.into_iter().filter(|name| **name != access.account);
        schema.accounts().with_roles(others).into_iter().try_for_each(|other| access.check_system_user(other))
    }

    /// Returns error 1045 (access denied) for the current, already authenticated account.
    pub fn access_denied_error(&self) -> Error {
        let account = &self.account;
        let schema = self.session.instance.catalog.snapshot();
        let has_password = schema.accounts().get(account).is_some_and(|stored| !stored.auth.is_empty());
        Error::AccessDenied {
            user: account.user.clone(),
            host: account.host.clone(),
            using_password: if has_password { "YES" } else { "NO" },
        }
    }

    /// Returns the value of `CURRENT_ROLE()`.
    pub fn current_role(&self) -> String {
        let mut roles: Vec<&AccountName> = self.roles.iter().collect();
        roles.sort_by_key(|role| (&role.user, &role.host));
        let roles: Vec<String> = roles.into_iter().map(AccountName::quoted).collect();
        if roles.is_empty() { "NONE".to_owned() } else { roles.join(",") }
    }
}

impl Environment for Identity {
    fn permit_effects(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.session.permit_effects())
    }

    fn variable(&self, scope: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)> {
        Ok(self.session.value(scope, name)?.datum())
    }

    fn variables(&self, scope: VariableScope) -> Vec<(String, String)> {
        match scope {
            VariableScope::Global => variables::list(scope, |variable| self.session.global_value(variable)),
            VariableScope::Session => variables::list(scope, |variable| self.session.session_value(variable)),
        }
    }

    fn load_status(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // The other status variables must be available without the cluster.
            if self.session.instance.catalog.membership().has_lease() {
                let _ = tokio::time::timeout(RSA_KEY_TIMEOUT, self.session.instance.rsa_key.get()).await;
            }
        })
    }

    fn status(&self, scope: VariableScope) -> Vec<(String, String)> {
        let mut status: Vec<_> =
            status::not_applicable().map(|name| (name.to_owned(), "0".to_owned())).collect();
        status.extend(self.session.instance.status());
        let public_key = self.session.instance.rsa_key.cached_public_pem();
        status.extend(rsa_key::STATUS_VARIABLES.map(|name| (name.to_owned(), public_key.clone())));
        if let Ok(page_size) = self.session.value(None, "innodb_page_size") {
            status.push(("Innodb_page_size".to_owned(), page_size.as_u64().to_string()));
        }
        let (version, cipher) = self.session.tls.clone().unwrap_or_default();
        status.push(("Ssl_cipher".to_owned(), cipher));
        status.push(("Ssl_version".to_owned(), version));
        if !matches!(scope, VariableScope::Global) {
            let counters = &mut self.session.connection.status.lock().counters;
            counters.collect(&self.session.connection.stage);
            let own = counters.list().filter(|(name, _)| !matches!(*name, "Queries" | "Innodb_rows_read"));
            status.extend(own.map(|(name, value)| (name.to_owned(), value.to_string())));
            let compression = self.session.connection.compression.get().copied();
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
        self.session.optimizer_trace.lock().clone()
    }

    fn previous_warnings(&self) -> Vec<Warning> {
        self.session.previous_warnings.lock().clone()
    }

    fn security_context(&self) -> Arc<SecurityContext> {
        Identity::security_context(self)
    }

    fn connection_plan(&self, connection: u64) -> Result<(String, Arc<Plan>)> {
        if connection == self.session.connection.id {
            return Err(Error::ExplainNotSupported);
        }
        self.session.instance.running_plan(connection, &Identity::security_context(self))
    }

    fn take_insert_id(&self) -> Option<u64> {
        let id = self.session.variables.read().derived.insert_id;
        (id != 0).then(|| {
            self.session.variables.write().set([("insert_id", VariableValue::UInt(0))]);
            id
        })
    }

    fn bindings(&self) -> Arc<Bindings> {
        Arc::clone(&self.session.bindings.read())
    }

    fn mandatory_roles(&self) -> Vec<AccountName> {
        self.session.mandatory_roles()
    }

    fn is_client_disconnected(&self) -> bool {
        self.session.connection.is_disconnected()
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "session of connection {}", self.session.connection.id)
    }
}

const GRAPHML_HEADER: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:schemaLocation="http://graphml.graphdrawing.org/xmlns http://graphml.graphdrawing.org/xmlns/1.0/graphml.xsd">
  <key id="key0" for="edge" attr.name="color" attr.type="int" />
  <key id="key1" for="node" attr.name="name" attr.type="string" />
  <graph id="G" edgedefault="directed" parse.nodeids="canonical" parse.edgeids="canonical" parse.order="nodesfirst">
"#;

impl ServerContext for Identity {
    fn read_file(&self, path: &str, max_bytes: u64) -> Option<Vec<u8>> {
        let path = into_file::secure_path(path, self.session.instance.config.secure_file_priv.as_deref())?;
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
        self.session.instance.connection(connection).is_some() || self.session.instance.is_remote(connection)
    }

    fn digest(&self, statement: &str) -> rutile_error::Result<([u8; 32], String)> {
        let options = self.session.variables.read().derived.parse;
        rutile_parser::digest(statement.as_bytes(), options).map_err(|error| rutile_error::Error::Relayed {
            code: error.code(),
            state: "HY000".to_owned(),
            message: error.to_string(),
        })
    }

    fn executed_gtids(&self) -> String {
        binlog_variable(&self.session.instance, GTID_EXECUTED).map(|value| value.show()).unwrap_or_default()
    }

    fn roles_graph(&self) -> String {
        if !self.security_context().has_any_global(&[Global::ROLE_ADMIN, Global::SUPER]) {
            return "<?xml version=\"1.0\" encoding=\"UTF-8\"?><graphml />".to_owned();
        }
        let snapshot = self.session.instance.catalog.snapshot();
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
