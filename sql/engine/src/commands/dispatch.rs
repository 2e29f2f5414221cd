//! The path of every statement: classify, commit implicitly, authorize, lock, run and audit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_base::future::boxed;
use rutile_ddl::mysql_tables;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_monitor::status::command_counter;
use rutile_parser::ast::{self, Statement};

use super::accounts::grant_tables::{self, GrantDeletion};
use super::audit::{Audit, without_row_values};
use super::program::{call, diagnostics};
use super::time_zone_tables::TimeZoneLoad;
use super::{
    Caller, OkInfo, QueryResult, accounts, admin, analyze, bindings, binlog, clone, create_select,
    definition, encryption, explain_connection, globals, handler, maintenance, prepared, privileges, replica,
    resource_groups, set, split, table_locks, tracking, transaction, undo, xa,
};
use crate::runner::{StatementRequest, past_access};
use crate::transaction::no_savepoint;

/// The kind of a statement, which decides how it is authorized and run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    /// The statement has a plan, which lists the privileges that it needs. Those of all others are in
    /// [`privileges`].
    Plan,
    /// It changes definitions.
    Definition,
    /// It changes accounts.
    Account,
    Other,
}

impl Class {
    /// Has no default arm, so that a new statement does not compile until it is classified.
    fn of(statement: &Statement) -> Class {
        use Statement as S;
        match statement {
            S::Query(_)
            | S::Insert(_)
            | S::Update(_)
            | S::Delete(_)
            | S::LoadData(_)
            | S::Explain(_)
            | S::Do(_) => Class::Plan,
            S::CreateDatabase(_) | S::AlterDatabase(_) | S::DropDatabase(_) | S::SpatialSystem(_) => {
                Class::Definition
            }
            S::CreateClone(_) => Class::Definition,
            S::CreateTable(_) | S::AlterTable(_) | S::DropTable(_) | S::RenameTable(_) => Class::Definition,
            S::TruncateTable(_) | S::RecycleBin(_) | S::CreateIndex(_) | S::DropIndex(_) => Class::Definition,
            S::CreateView(_) | S::DropView(_) | S::CreateRoutine(_) | S::AlterRoutine { .. } => {
                Class::Definition
            }
            S::CreateTrigger(_) | S::CreateEvent(_) | S::AlterEvent(_) | S::DropProgram { .. } => {
                Class::Definition
            }
            S::CreateUser(_) | S::AlterUser(_) | S::DropUser { .. } | S::RenameUser(_) => Class::Account,
            S::CreateRole { .. } | S::DropRole { .. } | S::SetDefaultRole { .. } => Class::Account,
            S::Grant(_) | S::Revoke(_) | S::GrantRoles { .. } | S::RevokeRoles { .. } => Class::Account,
            S::SetPassword(_) | S::ResourceGroup(_) => Class::Account,
            S::SetResourceGroup { .. } => Class::Other,
            S::Flush { .. } | S::Binlog(_) | S::Backup(_) | S::Shutdown => Class::Other,
            S::Replica(_) | S::RotateMasterKey | S::Undo(_) => Class::Other,
            S::Begin(_) | S::Commit(_) | S::Rollback(_) | S::Xa(_) => Class::Other,
            S::Savepoint(_) | S::RollbackTo(_) | S::ReleaseSavepoint(_) => Class::Other,
            S::LockTables(_) | S::UnlockTables | S::LockInstance { .. } | S::Handler(_) => Class::Other,
            S::Set(_) | S::SetTransaction(_) | S::SetRole(_) | S::ResetPersist { .. } => Class::Other,
            S::Prepare { .. } | S::Execute { .. } | S::Deallocate { .. } | S::Use(_) | S::Bind(_) => {
                Class::Other
            }
            S::Call(_) | S::Signal(_) | S::GetDiagnostics(_) | S::Empty => Class::Other,
            S::Show(_) | S::Describe { .. } | S::Help(_) | S::Kill(_) => Class::Other,
            S::Analyze(_) | S::TableMaintenance { .. } | S::SplitTable(_) | S::Admin(_) => Class::Other,
        }
    }
}

/// The effects of a statement that outlast its session. A proxied session needs a
/// [permit](crate::runner::permits) for them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastingEffects {
    /// It has none, except through commits and the statements that it runs. These get their own permits.
    Indirect,
    /// Like `Indirect`, but if it commits, that is the last thing that it does, and it returns no rows.
    FinalCommit,
    Direct,
}

impl LastingEffects {
    /// Has no default arm, so that a new statement does not compile until it is classified.
    fn of(statement: &Statement) -> LastingEffects {
        use LastingEffects::{Direct, FinalCommit, Indirect};
        use Statement as S;
        let is_global = |scope: &Option<ast::VarScope>| !matches!(scope, None | Some(ast::VarScope::Session));
        let sets_global =
            |item: &ast::SetItem| matches!(item, ast::SetItem::System { scope, .. } if is_global(scope));
        match statement {
            S::Insert(_) | S::Update(_) | S::Delete(_) | S::LoadData(_) | S::Commit(_) => FinalCommit,
            // The prepared statement is classified when it runs.
            S::Execute { .. } => FinalCommit,
            S::Set(items) if items.iter().any(sets_global) => Direct,
            S::SetTransaction(set) if is_global(&set.scope) => Direct,
            S::Bind(bind) if bind.global => Direct,
            S::Set(_) | S::SetTransaction(_) | S::Bind(_) | S::SetRole(_) | S::Use(_) => Indirect,
            S::Query(_) | S::Explain(_) | S::Do(_) | S::Call(_) | S::Handler(_) | S::Empty => Indirect,
            S::Begin(_) | S::Rollback(_) | S::Savepoint(_) | S::RollbackTo(_) | S::ReleaseSavepoint(_) => {
                Indirect
            }
            S::LockTables(_) | S::UnlockTables | S::LockInstance { .. } => Indirect,
            S::Prepare { .. } | S::Deallocate { .. } | S::Signal(_) | S::GetDiagnostics(_) => Indirect,
            S::Show(_) | S::Describe { .. } | S::Help(_) => Indirect,
            S::TableMaintenance { verb: ast::MaintenanceOp::Checksum, .. } => Indirect,
            S::CreateDatabase(_) | S::AlterDatabase(_) | S::DropDatabase(_) | S::CreateClone(_) => Direct,
            S::CreateTable(_) | S::AlterTable(_) | S::DropTable(_) | S::RenameTable(_) => Direct,
            S::TruncateTable(_) | S::RecycleBin(_) | S::CreateIndex(_) | S::DropIndex(_) => Direct,
            S::CreateView(_) | S::DropView(_) | S::CreateRoutine(_) | S::AlterRoutine { .. } => Direct,
            S::CreateTrigger(_) | S::CreateEvent(_) | S::AlterEvent(_) | S::DropProgram { .. } => Direct,
            S::CreateUser(_) | S::AlterUser(_) | S::DropUser { .. } | S::RenameUser(_) => Direct,
            S::CreateRole { .. } | S::DropRole { .. } | S::SetDefaultRole { .. } | S::SetPassword(_) => {
                Direct
            }
            S::Grant(_) | S::Revoke(_) | S::GrantRoles { .. } | S::RevokeRoles { .. } => Direct,
            S::SpatialSystem(_)
            | S::ResourceGroup(_)
            | S::SetResourceGroup { .. }
            | S::ResetPersist { .. } => Direct,
            S::Flush { .. } | S::Binlog(_) | S::Backup(_) | S::Shutdown | S::Kill(_) => Direct,
            S::Replica(_) | S::RotateMasterKey | S::Undo(_) | S::Xa(_) => Direct,
            S::Analyze(_) | S::TableMaintenance { .. } | S::SplitTable(_) | S::Admin(_) => Direct,
        }
    }
}

/// Gets the permit that a statement of a proxied session needs before it starts.
async fn permit_statement(caller: &mut Caller<'_>, statement: &Statement) -> Result<()> {
    let frame = &mut *caller.frame;
    // Such a DML statement may change accounts or definitions.
    let effects =
        if mysql_tables::writes_mysql_tables(frame.name_case(), statement, frame.database.as_deref())
            || GrantDeletion::of(statement, frame).is_some()
        {
            LastingEffects::Direct
        } else {
            LastingEffects::of(statement)
        };
    frame.statement.is_whole_command &= effects == LastingEffects::FinalCommit;
    if effects == LastingEffects::Direct {
        frame.state.permit_effects().await?;
    }
    Ok(())
}

/// Runs a statement of a client, a stored program or an event up to the point where its result is available.
pub(crate) async fn execute(
    caller: &mut Caller<'_>,
    statement: Arc<Statement>,
    request: StatementRequest,
) -> Result<QueryResult> {
    let class = Class::of(&statement);
    // A prepared statement keeps the default database with which it was prepared.
    let prepared = caller
        .objects
        .as_ref()
        .and_then(|objects| objects.prepared.in_other_database(request.prepared, caller.frame));
    let database = prepared
        .filter(|_| !matches!(*statement, Statement::Use(_)))
        .map(|prepared| prepared.database.clone());
    let selected = database.map(|database| std::mem::replace(&mut caller.frame.database, database));
    if selected.is_some() {
        caller.frame.refresh_info();
    }
    let audited = Audit::of(&statement, caller.frame).map(|audit| {
        let options = request.parse_options.unwrap_or_else(|| caller.frame.settings().parse);
        (audit, without_row_values(&statement, &request.text, options), options)
    });
    let result = authorize_and_run(caller, &statement, class, request).await;
    if let Some(selected) = selected {
        caller.frame.database = selected;
        caller.frame.refresh_info();
    }
    if let Some((audit, text, options)) = audited {
        let error = result.as_ref().err();
        Box::pin(audit.record(caller.frame, &text, options, error)).await;
    }
    result
}

/// Rare paths are boxed to keep the future of a point get small, since futures are moved several times.
async fn authorize_and_run(
    caller: &mut Caller<'_>,
    statement: &Statement,
    class: Class,
    mut request: StatementRequest,
) -> Result<QueryResult> {
    use Statement as S;
    if caller.frame.state.password_expired.load(Ordering::Relaxed)
        && !matches!(statement, S::SetPassword(_) | S::AlterUser(_))
    {
        return Err(Error::MustChangePassword);
    }
    if caller.frame.state.awaiting_permit().is_some() {
        Box::pin(permit_statement(caller, statement)).await?;
    }
    caller.frame.state.connection.status.lock().counters.count_command(command_counter(statement));
    if let Some(objects) = &mut caller.objects {
        objects.handlers.yield_locks(statement);
    }
    // Only a statement that is one plan may keep it. The others plan several.
    if !matches!(statement, S::Query(_) | S::Insert(_) | S::Update(_) | S::Delete(_) | S::Do(_)) {
        request.program_plan = None;
    }
    if !request.set_vars.is_empty() {
        set::apply_set_var_hints(caller, &request.set_vars);
    }
    // Dump tools start their transaction under FLUSH TABLES WITH READ LOCK, or without locks, and
    // continue it after UNLOCK TABLES.
    let keeps_transaction = matches!(statement, S::UnlockTables) && caller.txn.locked_tables.is_none();
    if statement.commits_implicitly() && !keeps_transaction {
        Box::pin(transaction::commit_open_txn(caller)).await?;
    }
    if !matches!(statement, S::Commit(_) | S::Rollback(_)) {
        past_access::check_transaction(caller.frame, caller.txn)?;
    }
    if let Some(branch) = &caller.txn.xa {
        match statement {
            S::CreateTable(_) | S::DropTable(_) => branch.check_table_access(true)?,
            S::Savepoint(_) => branch.check_table_access(false)?,
            S::RollbackTo(name) | S::ReleaseSavepoint(name)
                if caller.txn.open.as_ref().is_some_and(|open| open.has_savepoint(name)) =>
            {
                branch.check_table_access(false)?;
            }
            _ => {}
        }
    }
    if let Some(load) = TimeZoneLoad::of(statement, caller.frame) {
        load.skip(caller.frame)?;
        return Ok(QueryResult::Ok(caller.ok()));
    }
    if mysql_tables::writes_mysql_tables(
        caller.frame.name_case(),
        statement,
        caller.frame.database.as_deref(),
    ) {
        caller.frame.identity.check_writable()?;
        mysql_tables::shadow(statement, &caller.statement_context(&request, false))?;
    }
    if class != Class::Plan {
        privileges::check(caller.frame, statement)?;
        if encryption::is_requested(statement) {
            Box::pin(encryption::check_stores(&caller.frame.client)).await?;
        }
        if let Some(objects) = &mut caller.objects
            && !objects.handlers.is_empty()
        {
            let schema = caller.frame.instance().catalog.snapshot();
            objects.handlers.release_for(&schema, statement, caller.frame.database.as_deref());
        }
    }
    match statement {
        S::Explain(explain) if let Some(id) = explain_connection::remote_connection(caller, explain) => {
            let ctx = caller.statement_context(&request, false);
            Box::pin(explain_connection::explain_remote(caller, id, explain, ctx)).await
        }
        S::Delete(_) if GrantDeletion::of(statement, caller.frame).is_some() => {
            Box::pin(grant_tables::delete(caller, statement, &request)).await
        }
        _ if class == Class::Plan => caller.run(statement, &request).await,
        // These run other statements, which take their own locks.
        S::Execute { name, using } => Box::pin(prepared::execute(caller, name, using, request)).await,
        S::Handler(handler) => Box::pin(handler::table_handler(caller, handler, &request)).await,
        S::TableMaintenance { verb: ast::MaintenanceOp::Checksum, tables } => {
            let ctx = caller.statement_context(&request, false);
            Box::pin(maintenance::checksums(caller, tables, &ctx)).await
        }
        S::Undo(statement) => Box::pin(undo::execute(caller, statement, &request)).await,
        S::Call(call) => boxed(|| call::call(caller, call, &request)).await,
        S::Show(_) | S::Describe { .. } | S::Help(_) => Box::pin(show(caller, statement, &request)).await,
        S::CreateTable(create) if create.select.is_some() => {
            Box::pin(create_select::create_table_select(caller, create, request)).await
        }
        _ => {
            let (mut ctx, _fence) = boxed(|| table_locks::lock_for(caller, statement, &request)).await?;
            maintenance::prepare_check(statement, &mut ctx);
            if let Some(objects) = &mut caller.objects {
                objects.handlers.flush_exclusively_locked(caller.frame.name_case(), &caller.frame.locks);
            }
            boxed(|| run_command(caller, statement, class, &ctx)).await
        }
    }
}

/// Runs an authorized command under its metadata locks.
async fn run_command(
    caller: &mut Caller<'_>,
    statement: &Statement,
    class: Class,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    use Statement as S;
    match statement {
        S::Begin(begin) => transaction::begin(caller, begin, ctx).await?,
        S::Commit(end) => transaction::end_transaction(caller, *end, true).await?,
        S::Rollback(end) => transaction::end_transaction(caller, *end, false).await?,
        S::Savepoint(name) => {
            caller.txn.open_implicitly(&caller.frame.settings());
            if let Some(open) = &mut caller.txn.open {
                open.add_savepoint(&caller.frame.client, name, &caller.frame.state.memory).await?;
            }
        }
        S::RollbackTo(name) => {
            let open = caller.txn.open.as_mut().ok_or_else(|| no_savepoint(name))?;
            open.rollback_to(&caller.frame.client, name).await?;
        }
        S::ReleaseSavepoint(name) => {
            caller.txn.open.as_mut().ok_or_else(|| no_savepoint(name))?.release_savepoint(name)?
        }
        S::Xa(xa) => return Box::pin(xa::xa(caller, xa, ctx)).await,
        S::Set(items) => set::set(caller, items, ctx).await?,
        S::SetTransaction(set) => set::set_transaction(caller, set, ctx).await?,
        S::ResetPersist { if_exists, name } => {
            Box::pin(globals::reset_persist(caller, name.as_deref(), *if_exists, ctx)).await?
        }
        S::Use(name) => set::use_database(caller.frame, name)?,
        S::Prepare { name, source } => prepared::prepare_named(caller, name, source)?,
        S::Deallocate { name } => prepared::deallocate(caller, name)?,
        S::Kill(kill) => admin::kill(caller, kill, ctx).await?,
        S::Empty => {}
        S::Signal(signal) => diagnostics::signal(caller, signal, ctx).await?,
        S::GetDiagnostics(get) => diagnostics::get_diagnostics(caller, get, ctx).await?,
        S::UnlockTables => table_locks::unlock_tables(caller).await,
        S::LockInstance { lock: true } => table_locks::lock_instance(caller, ctx).await?,
        S::LockInstance { lock: false } => table_locks::unlock_instance(caller).await,
        S::Flush { .. } => table_locks::flush(caller, statement, ctx).await?,
        S::LockTables(tables) => table_locks::lock_tables(caller, tables, false, ctx).await?,
        S::Analyze(analyze) => return analyze::analyze(caller, analyze, ctx).await,
        S::ResourceGroup(group) => Box::pin(resource_groups::define(caller, group)).await?,
        S::SetResourceGroup { name, connections } => resource_groups::set(caller.frame, name, connections)?,
        S::Bind(bind) => bindings::bind(caller, bind).await?,
        S::Binlog(binlog) => Box::pin(binlog::delete_binlogs(caller, binlog, ctx)).await?,
        S::Replica(control) => {
            Box::pin(replica::execute(caller, control, ctx)).await?;
            tracking::track_statement(caller.frame, statement);
            return Ok(QueryResult::Ok(OkInfo { affected_rows: ctx.effects.affected_rows(), ..caller.ok() }));
        }
        S::Backup(backup) => return Box::pin(admin::backup(caller, backup, ctx)).await,
        S::CreateClone(create) => return Box::pin(clone::create_clone(caller, create, ctx)).await,
        S::SplitTable(statement) => return Box::pin(split::split_table(caller, statement, ctx)).await,
        S::Admin(admin) => return admin::execute_admin(caller, admin, ctx).await,
        S::TableMaintenance { verb, tables } => {
            return maintenance::maintain(caller, *verb, tables, ctx).await;
        }
        S::AlterTable(alter) if alter.partition_maintenance().is_some() => {
            return maintenance::maintain_partitions(caller, alter, ctx).await;
        }
        S::RotateMasterKey => Box::pin(encryption::rotate_master_key(ctx)).await?,
        S::Shutdown => return Err(Error::not_supported("SHUTDOWN")),
        _ if class == Class::Definition => {
            return Box::pin(definition::execute_ddl(caller, statement, ctx)).await;
        }
        _ if class == Class::Account || matches!(statement, S::SetRole(_)) => {
            let output = Box::pin(accounts::execute(caller.frame, statement, ctx)).await?;
            return Ok(caller.output_to_result(output, Arc::clone(ctx)));
        }
        _ => return Err(Error::not_supported("this statement")),
    }
    tracking::track_statement(caller.frame, statement);
    Ok(QueryResult::Ok(caller.ok()))
}

/// Runs SHOW, DESCRIBE or HELP.
async fn show(
    caller: &mut Caller<'_>,
    statement: &Statement,
    request: &StatementRequest,
) -> Result<QueryResult> {
    if !crate::show::describes_server(statement) {
        past_access::check_definitions(caller.frame, caller.txn)?;
    }
    let ctx = caller.statement_context(request, false);
    let mut result = crate::show::execute(statement, &ctx).await?;
    if let Statement::Show(show) = statement
        && let Some(rows) = binlog::binlog_rows(caller, &show.target, &ctx).await?
    {
        result = result.with_rows(rows);
    }
    if let Statement::Show(show) = statement {
        result = replica::with_status(caller, &show.target, result).await?;
    }
    if let Statement::Show(ast::Show { target: ast::ShowTarget::Jobs, .. }) = statement {
        let jobs =
            crate::job_list::list(caller.frame.instance(), &ctx.environment.security_context()).await?;
        result = result.with_rows(jobs.into_iter().map(crate::show::tasks::job_row).collect());
    }
    if let Statement::Show(show) = statement
        && matches!(show.target, ast::ShowTarget::Jobs | ast::ShowTarget::DdlJobs { .. })
    {
        // The job records can be newer than this server's catalog. A client that has seen a job end expects
        // its next statement to find the job's index or table.
        caller.frame.instance().catalog.refresh().await?;
    }
    if let Some(condition) = result.condition(statement) {
        let matches = caller.runner().filter(&result.columns, &result.rows, &condition, request).await?;
        result.rows = matches.into_iter().map(|index| std::mem::take(&mut result.rows[index])).collect();
    }
    if let Statement::Show(show @ ast::Show { target: ast::ShowTarget::Variables { .. }, .. }) = statement {
        binlog::set_gtid_executed(caller, show, &mut result.rows).await?;
    }
    Ok(caller.output_to_result(result.output()?, ctx))
}
