//! Account management statements. Each account statement changes the `AccountSet` in one
//! transaction.

mod administrators;
mod grant;
pub(super) mod grant_tables;
pub(super) mod import;
mod roles;
mod root;
mod users;

use std::sync::atomic::Ordering;

use rutile_auth::{AccountName, AccountSet};
use rutile_base::checkpoint::checkpoint;
use rutile_catalog::service::account_changes;
use rutile_ddl::{account_name, logging};
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::{Output, StatementContext};
use rutile_parser::ast;
use rutile_parser::ast::Statement;

use crate::runner::Frame;

/// The work of changing one account, which may hash a password, in the units of [`checkpoint`].
const ACCOUNT_STEPS: usize = 10_000;

/// The change of an authorized statement. It returns its warnings, and is applied again if the commit is
/// retried.
type AccountChange<'a> = Box<dyn Fn(&mut AccountSet) -> Result<Vec<Error>> + Send + Sync + 'a>;

/// An account management statement that is running.
struct AccountCommand<'a> {
    frame: &'a mut Frame,
    ctx: &'a StatementContext,
}

/// Runs an account management statement.
pub(super) async fn execute(
    frame: &mut Frame,
    statement: &Statement,
    ctx: &StatementContext,
) -> Result<Output> {
    AccountCommand { frame, ctx }.run(statement).await
}

impl AccountCommand<'_> {
    /// Resolves an account reference, including `CURRENT_USER`.
    fn resolve_account(&self, account: &ast::AccountRef) -> AccountName {
        account_name::resolve(account, &self.frame.identity.account, self.ctx.schema.accounts())
    }

    fn resolve_accounts(&self, accounts: &[ast::AccountRef]) -> Vec<AccountName> {
        accounts.iter().map(|account| self.resolve_account(account)).collect()
    }

    /// Lets KILL stop a statement between the accounts that it lists.
    fn check_killed(&self) -> Result<()> {
        checkpoint(ACCOUNT_STEPS);
        if self.frame.state.connection.killed.load(Ordering::Relaxed) {
            Err(Error::QueryInterrupted)
        } else {
            Ok(())
        }
    }

    /// Commits the change of the running account statement together with its binary log entry.
    async fn commit_accounts(
        &self,
        mut change: impl FnMut(&mut AccountSet) -> Result<()> + Send,
    ) -> Result<()> {
        let committed = self.frame.instance().catalog.change_and_sync(|schema| {
            self.frame.identity.check_writable()?;
            logging::with_account_statement(account_changes(schema, &mut change)?, schema, self.ctx)
        });
        committed.await
    }

    /// Commits the change of the running account statement, and reports its warnings at `level`.
    async fn commit_change(&self, change: AccountChange<'_>, level: WarningLevel) -> Result<()> {
        let mut warnings = Vec::new();
        let apply = |accounts: &mut AccountSet| {
            warnings = change(accounts)?;
            Ok(())
        };
        self.commit_accounts(apply).await?;
        for warning in &warnings {
            self.frame.warnings.add(level, warning);
        }
        Ok(())
    }

    async fn run(&mut self, statement: &Statement) -> Result<Output> {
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
                let change = self.prepare_revoke_roles(roles, from, *if_exists, *ignore_unknown)?;
                self.commit_change(change, WarningLevel::Warning).await?;
            }
            Statement::SetRole(roles) => self.set_role(roles)?,
            Statement::SetDefaultRole { roles, users } => self.set_default_roles(roles, users).await?,
            _ => return Err(Error::internal("not an account management statement")),
        }
        Ok(Output::Done)
    }
}
