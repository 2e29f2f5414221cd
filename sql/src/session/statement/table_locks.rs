//! LOCK TABLES and FLUSH TABLES WITH READ LOCK, and the restrictions on a session that holds these locks.

use std::sync::Arc;

use crate::ddl::table_locks::{self, LockRequest};
use crate::session::Session;
use rutile_catalog::model::{InfoSchema, LockHolder, TableAccess, TableInfo, TableKind};
use rutile_error::{Error, Result};
use rutile_parser::ast::{AlterAction, FlushTarget, Ident, ObjectName, Statement, TableLockType};
use rutile_planner::context::StatementContext;
use rutile_planner::plan::{Plan, TableAction};

/// The tables that a session has locked.
pub struct LockedTables {
    holder: LockHolder,
    scope: LockScope,
}

enum LockScope {
    /// FLUSH TABLES WITH READ LOCK.
    All,
    /// LOCK TABLES. Database and table names are lowercase.
    Named(Vec<LockedTable>),
}

struct LockedTable {
    database: String,
    table: String,
    writable: bool,
}

impl LockedTables {
    /// Checks that the locks allow reading the table, or writing it if `is_write` is set.
    fn check(&self, database: &str, table: &str, is_write: bool) -> Result<()> {
        let LockScope::Named(tables) = &self.scope else {
            return if is_write { Err(conflicting_lock()) } else { Ok(()) };
        };
        let (lower_database, lower_table) = (database.to_lowercase(), table.to_lowercase());
        let matching = || {
            tables.iter().filter(|locked| locked.database == lower_database && locked.table == lower_table)
        };
        if matching().next().is_none() {
            return Err(Error::TableNotLocked { table: table.to_string() });
        }
        if is_write && !matching().any(|locked| locked.writable) {
            return Err(Error::TableNotLockedForWrite { table: table.to_string() });
        }
        Ok(())
    }
}

fn conflicting_lock() -> Error {
    Error::CantUpdateWithReadlock
}

impl Session {
    /// Returns the id under which the session holds its table locks.
    pub(crate) fn lock_holder(&self) -> Option<LockHolder> {
        self.locked_tables.as_ref().map(|locked| locked.holder)
    }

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
                let (database, table) = (database.to_lowercase(), name.name.to_lowercase());
                named.push(LockedTable { database, table, writable: *lock == TableLockType::Write });
            }
        }
        add_tables_of_views(&mut named, &ctx.schema);
        let find = |schema: &InfoSchema| lock_requests_for_named(&named, schema);
        let holder = self.instance.catalog.new_lock_holder();
        table_locks::lock(holder, ctx, &self.instance.catalog, find).await?;
        self.locked_tables = Some(LockedTables { holder, scope: LockScope::Named(named) });
        Ok(())
    }

    /// Runs FLUSH. Only PRIVILEGES, LOGS, SLOW LOGS and `TABLES [names] WITH READ LOCK` have an effect.
    pub(crate) async fn flush(&mut self, statement: &Statement, ctx: &Arc<StatementContext>) -> Result<()> {
        let Statement::Flush { targets, .. } = statement else { return Ok(()) };
        if targets.contains(&FlushTarget::Privileges) {
            self.import_accounts().await?;
        }
        let is_log = |target: &FlushTarget| matches!(target, FlushTarget::Other(text) if text == "LOGS" || text == "SLOW LOGS");
        if targets.iter().any(is_log) {
            self.reopen_slow_log().await?;
        }
        for target in targets {
            let FlushTarget::Tables { names, read_lock: true } = target else { continue };
            if !names.is_empty() {
                let tables: Vec<_> =
                    names.iter().map(|name| (name.clone(), None, TableLockType::Read)).collect();
                return self.lock_tables(&tables, ctx).await;
            }
            self.unlock_tables().await?;
            let holder = self.instance.catalog.new_lock_holder();
            table_locks::lock(holder, ctx, &self.instance.catalog, |schema| {
                Ok(lock_requests_for_all(schema))
            })
            .await?;
            self.locked_tables = Some(LockedTables { holder, scope: LockScope::All });
        }
        Ok(())
    }

    /// Releases all table locks, for `UNLOCK TABLES` and statements that unlock implicitly.
    pub(crate) async fn unlock_tables(&mut self) -> Result<()> {
        match self.locked_tables.take() {
            Some(locked) => table_locks::unlock(locked.holder, &self.instance.catalog).await,
            None => Ok(()),
        }
    }

    /// Removes dropped tables from the locked set. Dropping the last one ends LOCK TABLES mode.
    pub(crate) async fn unlock_dropped_tables(&mut self, dropped: &[ObjectName]) -> Result<()> {
        let Some(LockedTables { scope: LockScope::Named(tables), .. }) = &mut self.locked_tables else {
            return Ok(());
        };
        let current = self.database.as_deref().unwrap_or_default().to_lowercase();
        for name in dropped {
            let database = name.schema.as_deref().map_or_else(|| current.clone(), str::to_lowercase);
            let table = name.name.to_lowercase();
            tables.retain(|locked| locked.database != database || locked.table != table);
        }
        if tables.is_empty() { self.unlock_tables().await } else { Ok(()) }
    }

    /// Updates the names of locked tables after a rename.
    pub(crate) fn rename_locked_tables(&mut self, statement: &Statement) {
        let Some(LockedTables { scope: LockScope::Named(tables), .. }) = &mut self.locked_tables else {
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
        let current = self.database.as_deref().unwrap_or_default();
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
        matches!(self.locked_tables, Some(LockedTables { scope: LockScope::Named(_), .. }))
    }

    /// Ends LOCK TABLES mode, as starting a transaction does.
    pub(crate) async fn unlock_named_tables(&mut self) -> Result<()> {
        if self.has_named_tables_locked() { self.unlock_tables().await } else { Ok(()) }
    }

    /// Checks that the table locks allow the plan's reads and writes.
    pub(crate) fn check_locks(&self, plan: &Plan) -> Result<()> {
        let Some(locked) = &self.locked_tables else { return Ok(()) };
        let is_lockable = |table: &TableInfo| table.kind == TableKind::Base && !table.id.is_temporary();
        for used in plan.uses.iter().filter(|used| is_lockable(&used.table)) {
            locked.check(&used.db, &used.table.name, used.action != TableAction::Select)?;
        }
        Ok(())
    }

    /// Checks that the table locks allow loading rows into a table.
    pub(crate) fn check_lock(&self, database: &str, table: &TableInfo) -> Result<()> {
        match &self.locked_tables {
            Some(locked) if !table.id.is_temporary() => locked.check(database, &table.name, true),
            _ => Ok(()),
        }
    }

    /// Checks that the table locks allow a DDL statement.
    pub(crate) fn check_locks_for_ddl(&self, statement: &Statement, ctx: &StatementContext) -> Result<()> {
        let Some(locked) = &self.locked_tables else { return Ok(()) };
        let names: Vec<&ObjectName> = match statement {
            Statement::CreateTable(create) if create.temporary => return Ok(()),
            Statement::DropTable(drop) if drop.temporary => return Ok(()),
            Statement::CreateTable(create) => vec![&create.name],
            Statement::DropTable(drop) => drop.names.iter().collect(),
            Statement::AlterTable(alter) => vec![&alter.table],
            Statement::TruncateTable(name) => vec![name],
            // A name introduced by an earlier pair is locked under its old name.
            Statement::RenameTable(pairs) => {
                let is_new =
                    |index: usize, name: &ObjectName| pairs[..index].iter().any(|(_, to)| to == name);
                let old = pairs.iter().enumerate().filter(|(index, (from, _))| !is_new(*index, from));
                old.map(|(_, (from, _))| from).collect()
            }
            Statement::CreateIndex(create) => vec![&create.table],
            Statement::DropIndex(drop) => vec![&drop.table],
            _ if matches!(locked.scope, LockScope::All) => return Err(conflicting_lock()),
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
}

/// Adds the underlying tables of each locked view.
fn add_tables_of_views(named: &mut Vec<LockedTable>, schema: &InfoSchema) {
    let mut next = 0;
    while let Some(LockedTable { database, table, writable }) = named.get(next) {
        next += 1;
        let view = schema.permanent(database, table).and_then(|table| table.view.clone());
        let Some(view) = view else { continue };
        let writable = *writable;
        for (database, table) in &view.tables {
            let underlying =
                LockedTable { database: database.to_lowercase(), table: table.to_lowercase(), writable };
            let is_same = |other: &LockedTable| {
                other.database == underlying.database && other.table == underlying.table
            };
            if !named.iter().any(is_same) {
                named.push(underlying);
            }
        }
    }
}

fn lock_requests_for_named(named: &[LockedTable], schema: &InfoSchema) -> Result<Vec<LockRequest>> {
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
            return Err(Error::DbAccessDenied {
                user: "root".into(),
                host: "%".into(),
                db: database.clone(),
            });
        }
        let access_for_others = if *writable { TableAccess::None } else { TableAccess::Read };
        match requests.iter_mut().find(|(_, other, _)| other.id == info.id) {
            Some((_, _, existing)) => *existing = access_for_others.max(*existing),
            None => requests.push((entry.info.id, Arc::clone(info), access_for_others)),
        }
    }
    Ok(requests)
}

fn lock_requests_for_all(schema: &InfoSchema) -> Vec<LockRequest> {
    let base_tables = schema.all_tables().filter(|(_, table)| table.kind == TableKind::Base);
    base_tables.map(|(database, table)| (database.id, Arc::clone(table), TableAccess::Read)).collect()
}
