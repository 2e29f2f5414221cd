//! Account management statements and KILL. Each account statement changes the `AccountSet` in one
//! transaction.

mod grant;
mod import;
mod roles;
mod root;
mod users;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_base::checkpoint::checkpoint;
use rutile_expr::context::WarningLevel;

use crate::instance::kill::KillRequest;
use crate::session::{QueryResult, Session};
use rutile_auth::{AccountName, AccountSet};
use rutile_catalog::service::account_changes;
use rutile_ddl::logging;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::{Kill, Statement};
use rutile_planner::context::StatementContext;

/// The work of changing one account, which may hash a password, in the units of [`checkpoint`].
const ACCOUNT_STEPS: usize = 10_000;

tokio::task_local! {
    /// The context of the running account statement, for the binary log.
    static STATEMENT: Arc<StatementContext>;
}

impl Session {
    /// Resolves an account reference, including `CURRENT_USER`.
    fn resolve_account(&self, account: &ast::AccountRef) -> AccountName {
        match account.current {
            true => self.frame.state.account.read().clone(),
            false => AccountName::new(&account.user, &account.host),
        }
    }

    fn resolve_accounts(&self, accounts: &[ast::AccountRef]) -> Vec<AccountName> {
        accounts.iter().map(|account| self.resolve_account(account)).collect()
    }

    /// Checks that none of the accounts and their roles is protected from the current account by SYSTEM_USER.
    pub(crate) fn check_system_users<'n>(
        &self,
        names: impl IntoIterator<Item = &'n AccountName>,
    ) -> Result<()> {
        let (access, schema) = (self.frame.state.security_context(), self.instance.catalog.snapshot());
        let others = names.into_iter().filter(|name| **name != access.account);
        schema.accounts().with_roles(others).into_iter().try_for_each(|other| access.check_system_user(other))
    }

    /// Lets KILL stop a statement between the accounts that it lists.
    fn check_killed(&self) -> Result<()> {
        checkpoint(ACCOUNT_STEPS);
        if self.connection.killed.load(Ordering::Relaxed) { Err(Error::QueryInterrupted) } else { Ok(()) }
    }

    fn push_warning(&self, level: WarningLevel, code: u16, message: String) {
        self.frame.warnings.push(level, code, message);
    }

    /// Runs an account management statement.
    pub(crate) async fn change_accounts(
        &mut self,
        statement: &Statement,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        STATEMENT.scope(Arc::clone(ctx), self.run_account_statement(statement)).await
    }

    /// Commits the change of the running account statement together with its binary log entry.
    async fn commit_accounts(&self, mut change: impl FnMut(&mut AccountSet) -> Result<()>) -> Result<()> {
        let ctx =
            STATEMENT.try_with(Arc::clone).map_err(|_| Error::internal("no account statement is running"))?;
        let committed = self.instance.catalog.change_and_sync(|schema| {
            self.frame.state.check_writable()?;
            logging::with_account_statement(account_changes(schema, &mut change)?, schema, &ctx)
        });
        committed.await
    }

    async fn run_account_statement(&mut self, statement: &Statement) -> Result<QueryResult> {
        match statement {
            Statement::CreateUser(create) => return self.create_users(create).await,
            Statement::AlterUser(alter) => return self.alter_users(alter).await,
            Statement::SetPassword(set) => return self.set_password(set).await,
            Statement::DropUser { if_exists, users } => self.drop_users(*if_exists, users).await?,
            Statement::RenameUser(pairs) => self.rename_users(pairs).await?,
            Statement::Grant(grant) => self.grant(grant).await?,
            Statement::Revoke(revoke) => self.revoke(revoke).await?,
            Statement::CreateRole { if_not_exists, roles } => {
                self.create_roles(*if_not_exists, roles).await?
            }
            Statement::DropRole { if_exists, roles } => self.drop_roles(*if_exists, roles).await?,
            Statement::GrantRoles { roles, to, with_admin } => {
                self.grant_roles(roles, to, *with_admin).await?;
            }
            Statement::RevokeRoles { roles, from, if_exists, ignore_unknown } => {
                self.revoke_roles(roles, from, *if_exists, *ignore_unknown).await?;
            }
            Statement::SetRole(roles) => self.set_role(roles)?,
            Statement::SetDefaultRole { roles, users } => self.set_default_roles(roles, users).await?,
            _ => return Err(Error::internal("not an account management statement")),
        }
        Ok(QueryResult::Ok(self.ok()))
    }

    /// Runs `KILL [QUERY | CONNECTION] id`.
    pub(crate) async fn kill(&mut self, kill: &Kill, ctx: &StatementContext) -> Result<()> {
        let (datum, ty) = self.evaluate_one(&kill.id, ctx).await?;
        let id = rutile_expr::convert::to_i64(&ctx.eval, &datum, &ty)? as u64;
        self.kill_connection(id, kill.query).await
    }

    /// Kills a connection, or only its running statement if `query_only` is set.
    ///
    /// # Errors
    ///
    /// Fails with `NoSuchThread` if the id is unknown, `KillDenied` if the account may not kill it,
    /// `ServerUnreachable` if its server does not answer, or `QueryInterrupted` if the session kills itself.
    pub async fn kill_connection(&mut self, id: u64, query_only: bool) -> Result<()> {
        let access = self.frame.state.security_context();
        self.instance.kill(KillRequest::new(id, query_only, &access, Some(self.connection.id))).await?;
        if id == self.connection.id {
            self.released |= !query_only;
            return Err(Error::QueryInterrupted);
        }
        Ok(())
    }
}
