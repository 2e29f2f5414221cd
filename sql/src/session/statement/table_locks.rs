//! LOCK TABLES, FLUSH TABLES WITH READ LOCK and LOCK INSTANCE FOR BACKUP, and the restrictions on a session that
//! holds these locks.

use std::collections::HashSet;
use std::sync::Arc;

use crate::ddl::table_locks::{self, LockRequest};
use crate::runner::{authorize, planning};
use crate::session::Session;
use crate::transaction::locked_tables::{LockScope, LockedTable, LockedTables};
use rutile_catalog::model::{InfoSchema, LockHolder, TableAccess, TableKind};
use rutile_catalog::privilege::Privileges;
use rutile_catalog::service::liveness::LeasedLock;
use rutile_error::{Error, Result};
use rutile_parser::ast::{
    AlterAction, FlushTarget, Ident, ObjectName, ObjectReference, Query, SetExpr, Statement, TableLockType,
};
use rutile_planner::context::StatementContext;

impl Session {
    /// Runs `LOCK TABLES …`, releasing any tables that were locked before.
    pub(crate) async fn lock_tables(
        &mut self,
        tables: &[(ObjectName, Option<Ident>, TableLockType)],
        ctx: &Arc<StatementContext>,
    ) -> Result<()> {
        self.unlock_tables().await?;
        let mut named = Vec::with_capacity(tables.len());
        for (name, _, lock) in tables {
            let database = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?;
            if ctx.schema.temporary(database, &name.name).is_none() {
                if ctx.schema.permanent(database, &name.name).is_some_and(|table| table.view.is_some()) {
                    self.check_view_lock(name, ctx)?;
                }
                let (database, table) = (database.to_lowercase(), name.name.to_lowercase());
                named.push(LockedTable { database, table, writable: *lock == TableLockType::Write });
            }
        }
        if self.txn.backup_lock.is_some() && named.iter().any(|table| table.writable) {
            return Err(Error::CantUpdateWithReadlock);
        }
        add_dependencies(&mut named, &ctx.schema)?;
        let find = |schema: &InfoSchema| lock_requests_for_named(&named, schema, ctx);
        let (holder, lease) = self.new_lock_holder();
        table_locks::lock(holder, ctx, &self.instance.catalog, find).await?;
        self.txn.locked_tables = Some(LockedTables { holder, scope: LockScope::Named(named), _lease: lease });
        Ok(())
    }

    /// Returns the identity for a lock request, and the guard that makes the session depend on the server's lease.
    fn new_lock_holder(&self) -> (LockHolder, LeasedLock) {
        let catalog = &self.instance.catalog;
        (catalog.new_lock_holder(), self.connection.leased_locks.add(catalog))
    }

    /// Locking a view locks its tables, so the account that the view runs as needs SELECT and LOCK TABLES on
    /// them.
    fn check_view_lock(&self, view: &ObjectName, ctx: &StatementContext) -> Result<()> {
        let body = SetExpr::Table(view.clone());
        let query =
            Query { with: None, body, order_by: Vec::new(), limit: None, locking: Vec::new(), into: None };
        let mut plan = planning::plan(&Statement::Query(Box::new(query)), 0, ctx)?;
        for used in plan.uses.iter_mut().filter(|used| used.view.is_some() && used.table.id.0 > 0) {
            used.privileges = used.privileges.or(Privileges::LOCK_TABLES);
        }
        authorize::check_privileges(&plan, &self.frame)
    }

    /// Runs FLUSH. Only PRIVILEGES, `[BINARY | SLOW] LOGS` and `TABLES [names] WITH READ LOCK` have an effect.
    pub(crate) async fn flush(&mut self, statement: &Statement, ctx: &Arc<StatementContext>) -> Result<()> {
        let Statement::Flush { targets, .. } = statement else { return Ok(()) };
        if targets.contains(&FlushTarget::Status) {
            self.instance.flush_status(&self.connection);
        }
        if targets.contains(&FlushTarget::Privileges) {
            self.import_accounts().await?;
            self.instance.failed_logins.reset_all().await?;
        }
        let flushes = |logs: &str| {
            targets
                .iter()
                .any(|target| matches!(target, FlushTarget::Other(text) if text == "LOGS" || text == logs))
        };
        if flushes("SLOW LOGS") {
            self.reopen_slow_log().await?;
        }
        if flushes("BINARY LOGS") {
            Box::pin(self.instance.binlog.flush()).await?;
        }
        for target in targets {
            let FlushTarget::Tables { names, read_lock: true } = target else { continue };
            if !names.is_empty() {
                let tables: Vec<_> =
                    names.iter().map(|name| (name.clone(), None, TableLockType::Read)).collect();
                return self.lock_tables(&tables, ctx).await;
            }
            self.unlock_tables().await?;
            let (holder, lease) = self.new_lock_holder();
            table_locks::lock_globally(holder, TableAccess::Read, ctx, &self.instance.catalog).await?;
            self.txn.locked_tables = Some(LockedTables { holder, scope: LockScope::All, _lease: lease });
        }
        Ok(())
    }

    /// Runs `LOCK INSTANCE FOR BACKUP`, which blocks schema changes but not reads and writes.
    pub(crate) async fn lock_instance(&mut self, ctx: &StatementContext) -> Result<()> {
        if self.frame.invocation.is_some() {
            return Err(Error::not_supported("LOCK INSTANCE in a stored function or trigger"));
        }
        // The statement would wait for the session's own write lock.
        if let Some(LockedTables { scope: LockScope::Named(tables), .. }) = &self.txn.locked_tables
            && tables.iter().any(|table| table.writable)
        {
            return Err(Error::LockOrActiveTransaction);
        }
        if self.txn.backup_lock.is_none() {
            let (holder, lease) = self.new_lock_holder();
            table_locks::lock_globally(holder, TableAccess::All, ctx, &self.instance.catalog).await?;
            self.txn.backup_lock = Some((holder, lease));
        }
        Ok(())
    }

    /// Runs `UNLOCK INSTANCE`.
    pub(crate) async fn unlock_instance(&mut self) -> Result<()> {
        match self.txn.backup_lock.take() {
            Some((holder, _lease)) => table_locks::unlock(holder, &self.instance.catalog).await,
            None => Ok(()),
        }
    }

    /// Releases all table locks, for `UNLOCK TABLES` and statements that unlock implicitly.
    pub(crate) async fn unlock_tables(&mut self) -> Result<()> {
        match self.txn.locked_tables.take() {
            Some(locked) => table_locks::unlock(locked.holder, &self.instance.catalog).await,
            None => Ok(()),
        }
    }

    /// Removes dropped tables from the locked set. Dropping the last one ends LOCK TABLES mode.
    pub(crate) async fn unlock_dropped_tables(&mut self, dropped: &[ObjectName]) -> Result<()> {
        let Some(LockedTables { scope: LockScope::Named(tables), .. }) = &mut self.txn.locked_tables else {
            return Ok(());
        };
        let current = self.frame.database.as_deref().unwrap_or_default().to_lowercase();
        for name in dropped {
            let database = name.schema.as_deref().map_or_else(|| current.clone(), str::to_lowercase);
            let table = name.name.to_lowercase();
            tables.retain(|locked| locked.database != database || locked.table != table);
        }
        if tables.is_empty() { self.unlock_tables().await } else { Ok(()) }
    }

    /// Updates the names of locked tables after a rename.
    pub(crate) fn rename_locked_tables(&mut self, statement: &Statement) {
        let Some(LockedTables { scope: LockScope::Named(tables), .. }) = &mut self.txn.locked_tables else {
            return;
        };
        let pairs: Vec<(&ObjectName, &ObjectName)> = match statement {
            Statement::RenameTable(pairs) => pairs.iter().map(|(from, to)| (from, to)).collect(),
            Statement::AlterTable(alter) => {
                let new = alter.actions.iter().filter_map(|action| match action {
                    AlterAction::RenameTable(to) => Some((&alter.table, to)),
                    _ => None,
                });
                new.collect()
            }
            _ => return,
        };
        let current = self.frame.database.as_deref().unwrap_or_default();
        let qualified = |name: &ObjectName| {
            (name.schema.as_deref().unwrap_or(current).to_lowercase(), name.name.to_lowercase())
        };
        for (from, to) in pairs {
            let (from, to) = (qualified(from), qualified(to));
            for locked in tables.iter_mut().filter(|own| own.database == from.0 && own.table == from.1) {
                (locked.database, locked.table) = to.clone();
            }
        }
    }

    /// Returns whether the session is in LOCK TABLES mode.
    pub(crate) fn has_named_tables_locked(&self) -> bool {
        matches!(self.txn.locked_tables, Some(LockedTables { scope: LockScope::Named(_), .. }))
    }

    /// Ends LOCK TABLES mode, as starting a transaction does.
    pub(crate) async fn unlock_named_tables(&mut self) -> Result<()> {
        if self.has_named_tables_locked() { self.unlock_tables().await } else { Ok(()) }
    }

    /// Checks that the session's own locks allow a DDL statement, and waits for the global locks of others.
    pub(crate) async fn check_locks_for_ddl(
        &mut self,
        statement: &Statement,
        ctx: &StatementContext,
    ) -> Result<()> {
        if let Some(locked) = &self.txn.locked_tables {
            check_ddl(&locked.scope, statement, ctx)?;
        }
        // A global lock allows only changes to temporary tables.
        match check_ddl(&LockScope::All, statement, ctx) {
            Ok(()) => Ok(()),
            Err(conflict) if self.txn.backup_lock.is_some() => Err(conflict),
            Err(_) => table_locks::wait_for_global_locks(ctx, &self.instance.catalog).await,
        }
    }
}

/// Checks that a session that holds the `locked` tables may run a DDL statement.
fn check_ddl(locked: &LockScope, statement: &Statement, ctx: &StatementContext) -> Result<()> {
    let names: Vec<&ObjectName> = match statement {
        Statement::CreateTable(create) if create.temporary => return Ok(()),
        Statement::DropTable(drop) if drop.temporary => return Ok(()),
        Statement::CreateTable(create) => vec![&create.name],
        Statement::DropTable(drop) => drop.names.iter().collect(),
        Statement::AlterTable(alter) => vec![&alter.table],
        Statement::TruncateTable(name) => vec![name],
        // A name introduced by an earlier pair is locked under its old name.
        Statement::RenameTable(pairs) => {
            let is_new = |index: usize, name: &ObjectName| pairs[..index].iter().any(|(_, to)| to == name);
            let old = pairs.iter().enumerate().filter(|(index, (from, _))| !is_new(*index, from));
            old.map(|(_, (from, _))| from).collect()
        }
        Statement::CreateIndex(create) => vec![&create.table],
        Statement::DropIndex(drop) => vec![&drop.table],
        Statement::CreateTrigger(create) => {
            let database = create.table.schema.as_deref().or(create.name.schema.as_deref());
            locked.check(database.map_or_else(|| ctx.current_database(), Ok)?, &create.table.name, true)?;
            return Ok(());
        }
        Statement::DropProgram { kind: rutile_catalog::model::ProgramKind::Trigger, name, .. } => {
            let database = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?;
            if let Some(table) = crate::ddl::trigger::table_of(&ctx.schema, database, &name.name) {
                locked.check(database, &table.name, true)?;
            }
            return Ok(());
        }
        _ if matches!(locked, LockScope::All) => return Err(Error::CantUpdateWithReadlock),
        _ => {
            return Err(Error::LockOrActiveTransaction);
        }
    };
    for name in names {
        let database = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?;
        if ctx.schema.temporary(database, &name.name).is_none() {
            locked.check(database, &name.name, true)?;
        }
    }
    Ok(())
}

/// Adds the tables that are locked implicitly: those of locked views, and those that the triggers of write-locked
/// tables use, also through routines.
fn add_dependencies(named: &mut Vec<LockedTable>, schema: &InfoSchema) -> Result<()> {
    let mut seen_routines = HashSet::new();
    let mut next = 0;
    while let Some(locked) = named.get(next) {
        next += 1;
        let Some(table) = schema.permanent(&locked.database, &locked.table) else { continue };
        let of_view = table.view.iter().flat_map(|view| &view.tables);
        let mut used: Vec<_> =
            of_view.map(|(db, name)| (db.clone(), name.clone(), locked.writable)).collect();
        let triggers = table.triggers.iter().filter(|_| locked.writable);
        let mut programs: Vec<_> = triggers.map(|trigger| (locked.database.clone(), trigger)).collect();
        while let Some((database, program)) = programs.pop() {
            let database_of = |name: &ObjectName| name.schema.as_ref().unwrap_or(&database).to_lowercase();
            for reference in program.parse()?.fragments.iter().flat_map(|part| part.statement.references()) {
                match reference {
                    ObjectReference::Table { name, may_write } => {
                        let database = database_of(&name);
                        if schema
                            .permanent(&database, &name.name)
                            .is_some_and(|t| t.kind != TableKind::System)
                        {
                            used.push((database, name.name, may_write));
                        }
                    }
                    ObjectReference::Routine(kind, name) => {
                        let routine = schema.program(&database_of(&name), kind, &name.name);
                        let unseen =
                            routine.filter(|(_, routine)| seen_routines.insert(Arc::as_ptr(*routine)));
                        programs.extend(unseen.map(|(database, routine)| (database.name.clone(), routine)));
                    }
                }
            }
        }
        for (database, table, writable) in used {
            let (database, table) = (database.to_lowercase(), table.to_lowercase());
            let covers = |other: &LockedTable| {
                other.database == database && other.table == table && (other.writable || !writable)
            };
            if !named.iter().any(covers) {
                named.push(LockedTable { database, table, writable });
            }
        }
    }
    Ok(())
}

fn lock_requests_for_named(
    named: &[LockedTable],
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Result<Vec<LockRequest>> {
    let mut requests: Vec<LockRequest> = Vec::with_capacity(named.len());
    for LockedTable { database, table, writable } in named {
        let entry = schema.database(database).ok_or_else(|| Error::BadDb { db: database.clone() })?;
        let info = schema.table(database, table);
        let info = info.ok_or_else(|| Error::NoSuchTable { db: database.clone(), table: table.clone() })?;
        if info.kind == TableKind::System && !writable {
            // System tables are never written, so a read lock is unnecessary.
            continue;
        }
        if info.kind == TableKind::System {
            return Err(ctx.environment.security_context().denied_database(database));
        }
        let access_for_others = if *writable { TableAccess::None } else { TableAccess::Read };
        match requests.iter_mut().find(|(_, other, _)| other.id == info.id) {
            Some((_, _, existing)) => *existing = access_for_others.max(*existing),
            None => requests.push((entry.info.id, Arc::clone(info), access_for_others)),
        }
    }
    Ok(requests)
}
