//! Statement dispatch: routes a parsed statement to the runner, to DDL or to the session's own handlers.
//! Also implements transaction control.

use std::sync::Arc;

use rutile_expr::context::WarningLevel;
use rutile_expr::types::{Datum, FieldType};
use tokio_util::sync::CancellationToken;

use super::monitoring::is_audited;
use super::tracking;
use super::{OkInfo, QueryResult, Session, StatementRequest};
use crate::runner::{Outcome, authorize, planning};
use crate::transaction::{OpenTransaction, no_savepoint};
use crate::variables::TrackTransaction;
use rutile_auth::{AccountName, GlobalPrivilege as Global, Privileges};
use rutile_catalog::service::liveness;
use rutile_ddl::mysql_tables;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::{Begin, EndTransaction, Statement};
use rutile_planner::context::{IsolationLevel, StatementContext};

impl Session {
    /// Runs one statement of a client or a program up to the point where its result is available, and audits it.
    pub(super) async fn dispatch(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
        cancel: CancellationToken,
    ) -> Result<QueryResult> {
        let audited = is_audited(&statement).then(|| request.text.clone());
        let result = self.route(statement, request, cancel).await;
        if let Some(text) = audited {
            self.audit(&text, result.as_ref().map_or_else(Error::code, |_| 0));
        }
        result
    }

    /// Rare paths are boxed to keep the future of a point get small, since futures are moved several times.
    pub(super) async fn route(
        &mut self,
        statement: Arc<Statement>,
        mut request: StatementRequest,
        cancel: CancellationToken,
    ) -> Result<QueryResult> {
        if self.password_expired
            && !matches!(&*statement, Statement::SetPassword(_) | Statement::AlterUser(_))
        {
            return Err(Error::MustChangePassword);
        }
        if let Some(prepared) = self.prepared_in_other_database(request.prepared)
            && !matches!(*statement, Statement::Use(_))
        {
            let database = prepared.database.clone();
            return Box::pin(self.dispatch_in_database(database, statement, request, cancel)).await;
        }
        self.count_statement(&statement);
        self.handlers.yield_locks(&statement);
        // Only a statement that is one plan may keep it. The others plan several.
        let is_one_plan = matches!(
            *statement,
            Statement::Query(_)
                | Statement::Insert(_)
                | Statement::Update(_)
                | Statement::Delete(_)
                | Statement::Do(_)
        );
        if !is_one_plan {
            request.program_plan = None;
        }
        if !request.set_vars.is_empty() {
            self.apply_set_var_hints(&request.set_vars);
        }
        // Dump tools start their transaction under FLUSH TABLES WITH READ LOCK, or without locks, and
        // continue it after UNLOCK TABLES.
        let keeps_transaction =
            matches!(*statement, Statement::UnlockTables) && !self.has_named_tables_locked();
        if statement.commits_implicitly() && !keeps_transaction {
            Box::pin(self.commit_open_txn()).await?;
        }
        if let Some(branch) = &self.txn.xa {
            match &*statement {
                Statement::CreateTable(_) | Statement::DropTable(_) => branch.check_table_access(true)?,
                Statement::Savepoint(_) => branch.check_table_access(false)?,
                Statement::RollbackTo(name) | Statement::ReleaseSavepoint(name)
                    if self.txn.open.as_ref().is_some_and(|open| open.has_savepoint(name)) =>
                {
                    branch.check_table_access(false)?;
                }
                _ => {}
            }
        }
        if mysql_tables::writes_mysql_tables(&statement, self.frame.database.as_deref()) {
            self.frame.state.check_writable()?;
            mysql_tables::shadow(&statement, &self.statement_context(&request, false, cancel.clone()));
        }
        match &*statement {
            Statement::Explain(explain) if let Some(id) = self.remote_connection(explain) => {
                let ctx = self.statement_context(&request, false, cancel);
                Box::pin(self.explain_remote(id, explain, ctx)).await
            }
            Statement::Query(_)
            | Statement::Insert(_)
            | Statement::Update(_)
            | Statement::Delete(_)
            | Statement::LoadData(_)
            | Statement::Explain(_)
            | Statement::Do(_) => self.run(&statement, &request, cancel).await,
            Statement::Execute { name, using } => {
                let id = self.prepared.id_of(name, "EXECUTE")?;
                let values = using.iter().map(|name| self.frame.user_vars.get(name).map(|(datum, _)| datum));
                let params: Vec<_> = values.map(Option::unwrap_or_default).collect();
                let prepared = self.prepared.get(id, "EXECUTE")?;
                if params.len() != prepared.params {
                    return Err(Error::WrongArguments { to: "EXECUTE".to_owned() });
                }
                let inner = Arc::clone(&prepared.statement);
                let set_vars = Arc::clone(&prepared.set_vars);
                let text = prepared.text.clone();
                let cached = self.cached_prepared(id);
                let request = StatementRequest {
                    text,
                    params,
                    prepared: Some(id),
                    cached,
                    set_vars,
                    marker_variables: using.clone(),
                    variable_types: None,
                    program_plan: None,
                    ..request
                };
                if self.prepared.executing.contains(&id) {
                    return Err(Error::RecursivePreparedStatement);
                }
                self.prepared.executing.push(id);
                let result = Box::pin(self.dispatch(inner, request, cancel)).await;
                self.prepared.executing.pop();
                result
            }
            Statement::Handler(handler) => Box::pin(self.table_handler(handler, &request, cancel)).await,
            Statement::Call(call) => Box::pin(self.call(call, &request, cancel)).await,
            Statement::Show(_) | Statement::Describe { .. } | Statement::Help(_) => {
                Box::pin(self.show(&statement, &request, cancel)).await
            }
            Statement::CreateTable(create) if create.select.is_some() => {
                self.handlers.release_for(&statement, self.frame.database.as_deref());
                Box::pin(self.create_table_select(create, request, cancel)).await
            }
            _ => {
                self.check_statement(&statement)?;
                self.handlers.release_for(&statement, self.frame.database.as_deref());
                let (ctx, _fence) = Box::pin(self.lock_for(&statement, &request, cancel)).await?;
                self.handlers.flush_exclusively_locked(&self.frame.locks);
                Box::pin(self.execute_unplanned(&statement, &ctx)).await
            }
        }
    }

    /// Runs a statement that has a plan.
    pub(super) async fn run(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        cancel: CancellationToken,
    ) -> Result<QueryResult> {
        Ok(match self.runner().run(statement, request, cancel).await? {
            Outcome::Done(ctx) => QueryResult::Ok(self.effects_ok(&ctx)),
            Outcome::Rows(rows) => QueryResult::Rows(rows),
        })
    }

    /// Evaluates the expressions of a statement that has no plan of its own, such as the values of SET.
    pub(super) async fn evaluate(
        &mut self,
        exprs: Vec<ast::Expr>,
        ctx: &StatementContext,
    ) -> Result<Vec<(Datum, FieldType)>> {
        if exprs.is_empty() {
            return Ok(Vec::new());
        }
        let request = StatementRequest {
            text: ctx.text.clone(),
            params: ctx.eval.params.clone(),
            attributes: Arc::clone(&ctx.eval.query_attributes),
            variable_types: ctx.variable_types.clone(),
            ..StatementRequest::default()
        };
        Box::pin(self.runner().evaluate(exprs, &request, ctx.cancel.clone())).await
    }

    /// Evaluates one expression; see [`Session::evaluate`].
    pub(super) async fn evaluate_one(
        &mut self,
        expr: &ast::Expr,
        ctx: &StatementContext,
    ) -> Result<(Datum, FieldType)> {
        let value = self.evaluate(vec![expr.clone()], ctx).await?.pop();
        value.ok_or_else(|| Error::internal("expression has no value"))
    }

    /// Runs SHOW, DESCRIBE or HELP.
    async fn show(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        cancel: CancellationToken,
    ) -> Result<QueryResult> {
        self.check_statement(statement)?;
        let ctx = self.statement_context(request, false, cancel.clone());
        let mut result = crate::show::execute(statement, &ctx).await?;
        if let Statement::Show(show) = statement
            && let Some(rows) = self.binlog_rows(&show.target, &ctx).await?
        {
            result = result.with_rows(rows);
        }
        if let Some(condition) = result.condition(statement) {
            let matches =
                self.runner().filter(&result.columns, &result.rows, &condition, request, cancel).await?;
            result.rows = matches.into_iter().map(|index| std::mem::take(&mut result.rows[index])).collect();
        }
        if let Statement::Show(show @ ast::Show { target: ast::ShowTarget::Variables { .. }, .. }) = statement
        {
            self.set_gtid_executed(show, &mut result.rows, &ctx).await?;
        }
        Ok(self.output_to_result(result.output()?, ctx))
    }

    /// Runs a statement that has no plan: transaction control, settings, account management or DDL.
    async fn execute_unplanned(
        &mut self,
        statement: &Statement,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        match statement {
            Statement::Begin(begin) => self.begin(begin, ctx).await?,
            Statement::Commit(end) => self.end_transaction(*end, true).await?,
            Statement::Rollback(end) => self.end_transaction(*end, false).await?,
            Statement::Savepoint(name) => {
                self.txn.open_implicitly(&self.frame.settings());
                let client = self.frame.client.clone();
                if let Some(open) = &mut self.txn.open {
                    open.add_savepoint(&client, name).await?;
                }
            }
            Statement::RollbackTo(name) => match &mut self.txn.open {
                Some(open) => open.rollback_to(&self.frame.client, name).await?,
                None => return Err(no_savepoint(name)),
            },
            Statement::ReleaseSavepoint(name) => match &mut self.txn.open {
                Some(open) => open.release_savepoint(name)?,
                None => return Err(no_savepoint(name)),
            },
            Statement::Xa(xa) => return Box::pin(self.xa(xa, ctx)).await,
            Statement::Set(items) => self.set(items, ctx).await?,
            Statement::SetTransaction(set) => self.set_transaction(set, ctx).await?,
            Statement::ResetPersist { if_exists, name } => {
                Box::pin(self.reset_persist(name.as_deref(), *if_exists, ctx)).await?
            }
            Statement::Use(name) => self.use_database(name).await?,
            Statement::Prepare { name, source } => self.prepare_named(name, source)?,
            Statement::Deallocate { name } => {
                self.prepared.remove_named(name)?;
                self.instance.counters.prepared.fetch_sub(1, std::sync::atomic::Ordering::Relaxed);
            }
            Statement::Kill(kill) => self.kill(kill, ctx).await?,
            Statement::Empty => {}
            Statement::Signal(signal) => self.signal(signal, ctx).await?,
            Statement::GetDiagnostics(get) => self.get_diagnostics(get, ctx).await?,
            Statement::UnlockTables => self.unlock_tables().await,
            Statement::LockInstance { lock: true } => self.lock_instance(ctx).await?,
            Statement::LockInstance { lock: false } => self.unlock_instance().await,
            Statement::Flush { .. } => self.flush(statement, ctx).await?,
            Statement::LockTables(tables) => self.lock_tables(tables, false, ctx).await?,
            Statement::SetPassword(_)
            | Statement::CreateUser(_)
            | Statement::AlterUser(_)
            | Statement::DropUser { .. }
            | Statement::RenameUser(_)
            | Statement::Grant(_)
            | Statement::Revoke(_)
            | Statement::CreateRole { .. }
            | Statement::DropRole { .. }
            | Statement::GrantRoles { .. }
            | Statement::RevokeRoles { .. }
            | Statement::SetRole(_)
            | Statement::SetDefaultRole { .. } => return self.change_accounts(statement, ctx).await,
            Statement::Analyze(analyze) => return self.analyze(analyze, ctx).await,
            Statement::Bind(bind) => self.bind(bind).await?,
            Statement::Binlog(binlog) => Box::pin(self.delete_binlogs(binlog, ctx)).await?,
            Statement::Backup(backup) => return Box::pin(self.backup(backup, ctx)).await,
            Statement::Admin(admin) => return self.execute_admin(admin, ctx).await,
            Statement::TableMaintenance { verb, tables } => {
                return self.maintain(*verb, tables, ctx).await;
            }
            Statement::AlterTable(alter) if alter.partition_maintenance().is_some() => {
                return self.maintain_partitions(alter, ctx).await;
            }
            Statement::CreateDatabase(_)
            | Statement::AlterDatabase(_)
            | Statement::DropDatabase(_)
            | Statement::CreateTable(_)
            | Statement::AlterTable(_)
            | Statement::DropTable(_)
            | Statement::RenameTable(_)
            | Statement::TruncateTable(_)
            | Statement::RecoverTable(_)
            | Statement::CreateIndex(_)
            | Statement::DropIndex(_)
            | Statement::CreateView(_)
            | Statement::CreateRoutine(_)
            | Statement::AlterRoutine { .. }
            | Statement::CreateTrigger(_)
            | Statement::CreateEvent(_)
            | Statement::AlterEvent(_)
            | Statement::DropProgram { .. }
            | Statement::SpatialSystem(_)
            | Statement::DropView(_) => return Box::pin(self.execute_ddl(statement, ctx)).await,
            other => return Err(Error::not_supported(statement_name(other))),
        }
        self.track_statement(statement);
        Ok(QueryResult::Ok(self.ok()))
    }

    /// Fails if the session is read-only and therefore cannot run DDL.
    pub(super) fn check_schema_change(&self) -> Result<()> {
        let txn_read_only = self.txn.open.as_ref().map(OpenTransaction::is_read_only);
        match txn_read_only.unwrap_or(self.settings().read_only) {
            true => Err(Error::ReadOnlyTransaction),
            false => Ok(()),
        }
    }

    /// Records that a temporary table was created or dropped.
    pub(super) fn record_temporary_table_change(&mut self, statement: &Statement) {
        let created = matches!(statement, Statement::CreateTable(create) if create.temporary);
        let dropped = matches!(statement, Statement::DropTable(drop) if drop.temporary);
        self.frame.state.changes.lock().has_changed |= created || dropped;
        if let Some(open) = &mut self.txn.open {
            open.changed_temporary.0 |= created;
            open.changed_temporary.1 |= dropped;
        }
    }

    async fn execute_ddl(
        &mut self,
        statement: &Statement,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        self.check_schema_change()?;
        if let Statement::CreateView(create) = statement {
            self.check_view(create, ctx)?;
        }
        self.created_names.check(
            statement,
            self.frame.database.as_deref(),
            &self.instance.catalog.snapshot(),
        )?;
        self.lock_new_names(statement, ctx).await?;
        let executed = rutile_ddl::execute(statement, ctx, &self.instance.catalog).await;
        self.unlock_unused_names();
        executed?;
        self.record_temporary_table_change(statement);
        // The statement has taken effect, even if it has lost its locks since.
        liveness::unfenced(self.refresh_views(statement, ctx)).await?;
        if let Statement::DropDatabase(drop) = statement
            && self.frame.database.as_ref().is_some_and(|current| current.eq_ignore_ascii_case(&drop.name))
        {
            self.frame.database = None;
            self.connection.set_database(None);
            self.refresh_connection_info();
            self.frame.state.changes.lock().database = Some(String::new());
        }
        let affected_rows = ctx.effects.affected_rows();
        Ok(QueryResult::Ok(OkInfo { affected_rows, info: ctx.effects.info(), ..self.ok() }))
    }

    /// Checks that the creator of a view may run its query and may specify its definer.
    fn check_view(&self, create: &ast::CreateView, ctx: &StatementContext) -> Result<()> {
        let access = self.frame.state.security_context();
        let (user, host) = rutile_ddl::view_definer(create, ctx);
        let definer = AccountName::new(&user, &host);
        if definer != access.account {
            access.check_global(&[Global::SUPER, Global::SET_ANY_DEFINER])?;
            self.check_system_users(
                ctx.schema.accounts().resolve_definer(&definer).map(|account| &account.name),
            )?;
        }
        if access.has_global(Privileges::SELECT) {
            return Ok(());
        }
        let query = Statement::Query(Box::new(create.query.clone()));
        authorize::check_privileges(&planning::plan(&query, 0, ctx)?, &self.frame)
    }

    /// Refreshes the columns of views after a change to their underlying tables. Repeats until views on views
    /// are refreshed too.
    async fn refresh_views(&self, statement: &Statement, ctx: &StatementContext) -> Result<()> {
        let affects_views = matches!(
            statement,
            Statement::AlterTable(_)
                | Statement::CreateTable(_)
                | Statement::CreateView(_)
                | Statement::RenameTable(_)
        );
        if !affects_views {
            return Ok(());
        }
        let catalog = &self.instance.catalog;
        loop {
            let version = catalog.snapshot().version();
            if !catalog.snapshot().all_tables().any(|(_, table)| table.view.is_some() && table.id.0 > 0) {
                return Ok(());
            }
            let request = StatementRequest::default();
            let current_ctx = self.statement_context(&request, false, ctx.cancel.clone());
            rutile_ddl::refresh_views(&current_ctx, catalog).await?;
            if catalog.snapshot().version() == version {
                return Ok(());
            }
        }
    }

    // Transactions.

    async fn begin(&mut self, begin: &Begin, ctx: &StatementContext) -> Result<()> {
        self.unlock_named_tables().await;
        if let Some(expr) = &begin.as_of {
            self.txn.next = (None, None);
            let ts = self.stale_read_timestamp(expr, ctx).await?;
            let schema = self.instance.catalog.snapshot_at(ts).await?;
            let accounts = self.instance.catalog.accounts_at(ts).await?;
            self.txn.open = Some(OpenTransaction::as_of(ts, schema, accounts));
            return Ok(());
        }
        let settings = self.settings();
        let (isolation, read_only) = std::mem::take(&mut self.txn.next);
        let requested_isolation = isolation;
        let isolation = isolation.unwrap_or(settings.isolation);
        let read_only = begin.read_only.or(read_only).unwrap_or(settings.read_only);
        let open = OpenTransaction::new(settings.optimistic, isolation, read_only, true);
        let mut open = open.read_from(settings.read_from);
        if begin.consistent_snapshot {
            // As in InnoDB, no other isolation level keeps a snapshot.
            if isolation == IsolationLevel::RepeatableRead {
                open.pin(&self.instance.catalog, &self.instance.catalog.snapshot(), &self.frame.locks);
                open.take_snapshot(&self.frame.client).await?;
            }
            (open.activity.read, open.activity.uses_storage) = (true, true);
        }
        if settings.track_transaction == TrackTransaction::Characteristics {
            let text = tracking::characteristics(begin, requested_isolation, &open);
            open.set_characteristics(text);
        }
        let txn = open.statement(&self.frame.client, false);
        self.connection.activity.lock().set_transaction(&txn, ctx.settings.foreign_key_checks);
        self.txn.open = Some(open);
        Ok(())
    }

    async fn end_transaction(&mut self, end: EndTransaction, commit: bool) -> Result<()> {
        self.txn.check_no_xa()?;
        let (chain_default, release_default) = self.settings().completion;
        let next = self.txn.open.as_ref().map(OpenTransaction::chained);
        match commit {
            true => self.commit_open_txn().await?,
            false => {
                self.warn_temporary_tables_not_rolled_back();
                self.txn.rollback().await?;
            }
        }
        if end.chain.unwrap_or(chain_default) {
            self.txn.open = next;
        }
        if end.release.unwrap_or(release_default) {
            self.released = true;
        }
        Ok(())
    }

    /// Warns that ROLLBACK restores the rows of temporary tables but does not undo their creation or removal.
    pub(super) fn warn_temporary_tables_not_rolled_back(&self) {
        let Some(open) = &self.txn.open else { return };
        let (created, dropped) = open.changed_temporary;
        for (changed, warning) in [
            (created, Error::NotCompleteRollbackWithCreatedTempTable),
            (dropped, Error::NotCompleteRollbackWithDroppedTempTable),
        ] {
            if changed {
                self.frame.warnings.push(WarningLevel::Warning, warning.code(), warning.to_string());
            }
        }
    }

    /// Commits the open transaction, if any.
    pub(super) async fn commit_open_txn(&mut self) -> Result<()> {
        self.txn.check_no_xa()?;
        self.runner().commit_open().await
    }

    /// Creates the context for a statement that is not retried.
    pub(super) fn statement_context(
        &self,
        request: &StatementRequest,
        strict: bool,
        cancel: CancellationToken,
    ) -> Arc<StatementContext> {
        let txn = self.txn.for_metadata(&self.frame.client);
        Arc::new(self.frame.context(&self.txn, txn, request, strict, cancel))
    }
}

/// Returns the statement's name for a "not supported" error.
fn statement_name(statement: &Statement) -> &'static str {
    match statement {
        Statement::Shutdown => "SHUTDOWN",
        _ => "this statement",
    }
}
