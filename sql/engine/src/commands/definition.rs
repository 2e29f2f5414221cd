//! The session's part in a change of definitions, which `rutile_ddl` carries out.

use std::sync::Arc;

use rutile_auth::{AccountName, GlobalPrivilege as Global, Privileges};
use rutile_catalog::service::leased_locks as liveness;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{self, Statement};
use rutile_schema::model::TableKey;

use super::{Caller, OkInfo, QueryResult, table_locks};
use crate::runner::{StatementRequest, authorize, planning};
use crate::transaction::OpenTransaction;

/// Maximum number of catalog changes with which one statement refreshes views. The next statement does the
/// rest.
const REFRESH_ROUNDS_MAX: usize = 64;

/// Fails if the session is read-only and therefore cannot run DDL.
pub(super) fn check_schema_change(caller: &Caller<'_>) -> Result<()> {
    let txn_read_only = caller.txn.open.as_ref().map(OpenTransaction::is_read_only);
    if txn_read_only.unwrap_or(caller.frame.settings().read_only) {
        Err(Error::ReadOnlyTransaction)
    } else {
        Ok(())
    }
}

/// Records that a temporary table was created or dropped.
pub(super) fn record_temporary_table_change(caller: &mut Caller<'_>, statement: &Statement) {
    let created = matches!(statement, Statement::CreateTable(create) if create.temporary);
    let dropped = matches!(statement, Statement::DropTable(drop) if drop.temporary);
    caller.frame.state.changes.lock().has_changed |= created || dropped;
    if let Some(open) = &mut caller.txn.open {
        open.changed_temporary.0 |= created;
        open.changed_temporary.1 |= dropped;
    }
}

/// Runs a statement that changes definitions.
pub(super) async fn execute_ddl(
    caller: &mut Caller<'_>,
    statement: &Statement,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    check_schema_change(caller)?;
    if let Statement::CreateView(create) = statement {
        check_view(caller, create, ctx)?;
    }
    if let Some(objects) = &mut caller.objects {
        let schema = caller.frame.instance().catalog.snapshot();
        objects.created_names.check(statement, caller.frame.database.as_deref(), &schema)?;
    }
    table_locks::lock_new_names(caller, statement, ctx).await?;
    let executed = rutile_ddl::execute(statement, ctx, &caller.frame.instance().catalog).await;
    table_locks::unlock_unused_names(caller);
    executed?;
    record_temporary_table_change(caller, statement);
    // The statement has taken effect, even if it has lost its locks since.
    liveness::unfenced(refresh_views(caller, statement)).await?;
    if let Statement::DropDatabase(drop) = statement
        && caller
            .frame
            .database
            .as_ref()
            .is_some_and(|current| ctx.schema.name_case().same_database(current, &drop.name))
    {
        caller.frame.set_database(None);
        caller.frame.state.changes.lock().database = Some(String::new());
    }
    let affected_rows = ctx.effects.affected_rows();
    Ok(QueryResult::Ok(OkInfo { affected_rows, info: ctx.effects.info(), ..caller.ok() }))
}

/// Checks that the creator of a view may run its query and may specify its definer.
fn check_view(caller: &Caller<'_>, create: &ast::CreateView, ctx: &StatementContext) -> Result<()> {
    let access = caller.frame.identity.security_context();
    let (user, host) = rutile_ddl::view_definer(create, ctx);
    let definer = AccountName::new(&user, &host);
    if definer != access.account {
        access.check_global(&[Global::SUPER, Global::SET_ANY_DEFINER])?;
        caller.frame.identity.check_system_users(
            ctx.schema.accounts().resolve_definer(&definer).map(|account| &account.name),
        )?;
    }
    if access.has_global(Privileges::SELECT) {
        return Ok(());
    }
    let query = Statement::Query(Box::new(create.query.clone()));
    authorize::check_privileges(&planning::plan(&query, 0, ctx)?, caller.frame)
}

/// Refreshes the columns of views after a change to their underlying tables. Repeats until views on views
/// are refreshed too.
async fn refresh_views(caller: &Caller<'_>, statement: &Statement) -> Result<()> {
    let affects_views = match statement {
        Statement::CreateTable(create) => !create.temporary,
        Statement::AlterTable(_) | Statement::CreateView(_) | Statement::RenameTable(_) => true,
        Statement::RecycleBin(statement) => matches!(**statement, ast::RecycleBin::Flashback { .. }),
        _ => false,
    };
    if !affects_views {
        return Ok(());
    }
    let catalog = &caller.frame.instance().catalog;
    for _ in 0..REFRESH_ROUNDS_MAX {
        let schema = catalog.snapshot();
        if schema.tables_with(TableKey::View).next().is_none() {
            break;
        }
        let request = StatementRequest::default();
        let txn = caller.txn.for_metadata(&caller.frame.client);
        let mut ctx = Box::new(caller.frame.context(caller.txn, txn, &request, false));
        ctx.schema = schema;
        if rutile_ddl::refresh_views(&ctx, catalog).await? {
            break;
        }
    }
    Ok(())
}
