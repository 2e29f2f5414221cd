//! Logins and statements while the server's catalog is not [current](Catalog::is_current).
//!
//! Accounts, privileges, settings and tables may then have changed without this server, so clients wait, and
//! fail if the server does not recover in time. There are two exceptions:
//!
//! - A transaction can always be ended. Its commit checks the lease itself, and rolls back if that fails.
//! - An administrator on the loopback interface can log in, and list and kill sessions. Such a login is
//!   checked again before the session does anything else.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rutile_auth::{Account, SecurityContext};
use rutile_catalog::Catalog;
use rutile_error::{Error, Result};
use rutile_parser::ast::{Expr, Query, SetExpr, SetItem, ShowTarget, Statement, TableRef, VarScope};

use super::{Session, is_diagnostic};

/// Time for which an administrator waits too, because a server that was merely stalled recovers at once.
const ADMINISTRATOR_WAIT: Duration = Duration::from_secs(2);
/// The tables that list sessions, with their databases.
const SESSION_TABLES: [(&str, &str); 3] = [
    ("information_schema", "processlist"),
    ("performance_schema", "processlist"),
    ("performance_schema", "threads"),
];

/// The exceptions that have been made for an administrator's session.
#[derive(Default)]
pub struct Exemption {
    /// The account as it was cached at a login that has yet to be checked against a current catalog.
    unconfirmed: Option<Arc<Account>>,
    /// The start of the outage in which the session has already waited in vain.
    waited_in_ms: Option<u64>,
}

impl Exemption {
    /// Returns whether the login has yet to be checked against a current catalog.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// Waits until `user` may be authenticated with the cached accounts.
    ///
    /// # Errors
    ///
    /// Fails with `SchemaOutOfDate` if the server does not recover in time.
    pub async fn of_login(catalog: &Catalog, user: &str, host: &str) -> Result<Exemption> {
        if catalog.is_current() {
            return Ok(Exemption::default());
        }
        let schema = catalog.snapshot();
        let administrator = schema.accounts().find(user, host).filter(|account| {
            let roles = account.roles.keys().cloned().collect();
            is_local_administrator(
                &SecurityContext::new(schema.accounts(), &account.name, &roles, host),
                host,
            )
        });
        let mut exemption = Exemption::default();
        match administrator {
            Some(account) => {
                if !exemption.wait_briefly(catalog).await {
                    exemption.unconfirmed = Some(Arc::clone(account));
                }
            }
            None => catalog.await_current().await?,
        }
        Ok(exemption)
    }

    /// Waits for a current catalog, at most once per outage. Returns whether the catalog is current.
    async fn wait_briefly(&mut self, catalog: &Catalog) -> bool {
        let outage = Some(catalog.membership().lease().current_until_ms());
        if self.waited_in_ms != outage {
            self.waited_in_ms = outage;
            let _ = tokio::time::timeout(ADMINISTRATOR_WAIT, catalog.await_current()).await;
        }
        catalog.is_current()
    }
}

impl Session {
    /// Records how the session's login was admitted.
    pub fn set_exemption(&mut self, exemption: Exemption) {
        self.exemption = exemption;
    }

    /// Returns whether every command can run at once, without [`Session::admit_statement`].
    pub(super) fn is_admitted(&self) -> bool {
        self.exemption.unconfirmed.is_none() && self.instance.catalog.is_current()
    }

    /// Waits until a statement may run.
    pub(super) async fn admit_statement(&mut self, statement: &Statement) -> Result<()> {
        let ends_transaction = match statement {
            Statement::Commit(_) | Statement::Rollback(_) => true,
            Statement::Xa(_) => self.txn.xa.is_some(),
            _ => false,
        };
        if ends_transaction || is_diagnostic(statement) {
            return Ok(());
        }
        let is_exempt = self.is_local_administrator() && administers_sessions(statement, self.database());
        if is_exempt && !self.exemption.wait_briefly(&self.instance.catalog).await {
            self.frame.statement.accepts_outdated_catalog = true;
            return Ok(());
        }
        let cancel = self.frame.cancel.clone();
        // The statement's own timer starts only once it runs.
        let limit_ms = match statement {
            Statement::Query(query) => rutile_planner::binder::hints::execution_time_ms(query)
                .unwrap_or_else(|| self.frame.settings().max_execution_ms),
            _ => 0,
        };
        let wait = cancel.run_until_cancelled(self.await_catalog());
        let outcome = if limit_ms == 0 {
            wait.await
        } else {
            tokio::time::timeout(Duration::from_millis(limit_ms), wait)
                .await
                .map_err(|_| Error::QueryTimeout)?
        };
        outcome.ok_or(Error::QueryInterrupted)?
    }

    /// Waits until a protocol command that reads the catalog may run.
    ///
    /// # Errors
    ///
    /// Fails with `SchemaOutOfDate` if the server does not recover in time, or with `AccessDenied` if the
    /// session's login turns out to have been invalid.
    pub async fn admit_command(&mut self) -> Result<()> {
        if self.is_admitted() {
            return Ok(());
        }
        let ended = self.connection.ended.clone();
        Box::pin(ended.run_until_cancelled(self.await_catalog())).await.ok_or(Error::QueryInterrupted)?
    }

    fn is_local_administrator(&self) -> bool {
        is_local_administrator(&self.frame.identity.security_context(), &self.frame.state.host)
    }

    /// Waits for a current catalog, and ends the session if that would have refused its login.
    async fn await_catalog(&mut self) -> Result<()> {
        self.instance.catalog.await_current().await?;
        let Some(cached) = &self.exemption.unconfirmed else { return Ok(()) };
        let schema = self.instance.catalog.snapshot();
        let is_valid = |account: &Arc<Account>| {
            !account.locked
                && account.options.tls == cached.options.tls
                && account.password_hashes().eq(cached.password_hashes())
        };
        if !schema.accounts().get(&cached.name).is_some_and(is_valid) {
            self.frame.state.is_released.store(true, Ordering::Relaxed);
            return Err(self.frame.identity.access_denied_error());
        }
        self.exemption.unconfirmed = None;
        Ok(())
    }
}

fn is_local_administrator(access: &SecurityContext, host: &str) -> bool {
    host == "localhost" && access.is_connection_admin()
}

/// Returns whether a statement lists or kills sessions, or is one that clients send when they connect.
fn administers_sessions(statement: &Statement, database: Option<&str>) -> bool {
    let is_plain = |expr: &Expr| !expr.any(&mut Expr::is_subquery);
    match statement {
        Statement::Kill(kill) => is_plain(&kill.id),
        Statement::Show(show) => matches!(
            show.target,
            ShowTarget::ProcessList { .. } | ShowTarget::Status { .. } | ShowTarget::Variables { .. }
        ),
        Statement::Set(items) => items.iter().all(|item| match item {
            SetItem::System { scope: None | Some(VarScope::Session), value, .. } => {
                value.iter().all(is_plain)
            }
            SetItem::System { .. } => false,
            SetItem::User { value, .. } => is_plain(value),
            SetItem::Names { .. } | SetItem::CharacterSet(_) => true,
        }),
        Statement::Query(query) => reads_only_sessions(query, database),
        _ => false,
    }
}

fn reads_only_sessions(query: &Query, database: Option<&str>) -> bool {
    let lists_sessions = |table: &TableRef| {
        let TableRef::Table(table) = table else { return false };
        let database = table.name.schema.as_deref().or(database).unwrap_or_default();
        let is_named = |(db, name): &(&str, &str)| {
            database.eq_ignore_ascii_case(db) && table.name.name.eq_ignore_ascii_case(name)
        };
        SESSION_TABLES.iter().any(is_named)
    };
    matches!(&query.body, SetExpr::Select(select) if select.from.iter().all(lists_sessions))
        && query.with.is_none()
        && query.into.is_none()
        && !query.any_expr(&mut Expr::is_subquery)
}
