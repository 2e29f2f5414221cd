//! LOCK TABLES, FLUSH TABLES WITH READ LOCK and LOCK INSTANCE FOR BACKUP, the restrictions on a session that
//! holds these locks, and the metadata locks of statements that have no plan.

use std::collections::HashSet;
use std::sync::Arc;

use super::accounts::import;
use super::{Caller, privileges};
use crate::runner::{StatementRequest, authorize};
use crate::transaction::OpenTransaction;
use crate::transaction::explicit_locks::{ExplicitLocks, check_locked};
use rutile_auth::Privileges;
use rutile_catalog::service::leased_locks::StatementFence;
use rutile_cluster::metadata_lock::{LockOwner, LockWait};
use rutile_ddl::locks::{self, Batch, OnDeadlock};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::{
    AlterAction, FlushTarget, Ident, ObjectName, PartitionAction, Statement, TableConstraint, TableLockType,
};
use rutile_planner::binder;
use rutile_schema::model::implied_locks::RowChanges;
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest};
use rutile_schema::model::{InfoSchema, TableInfo, TableKind};

/// Takes the metadata locks of a statement that has no plan. Returns its context, which holds them and has
/// the schema from after the wait, and the fence that keeps the statement from changing the catalog once they
/// are lost.
pub(crate) async fn lock_for(
    caller: &Caller<'_>,
    statement: &Statement,
    request: &StatementRequest,
) -> Result<(Arc<StatementContext>, Option<StatementFence>)> {
    let ctx = caller.statement_context(request, false);
    let catalog = &caller.frame.instance().catalog;
    if caller.txn.locked_tables.is_some() {
        check_ddl(&caller.frame.locks, statement, &ctx)?;
        // The table is locked, so it exists, and the statement changes nothing.
        if matches!(statement, Statement::CreateTable(_)) {
            return Ok((ctx, None));
        }
    }
    let requests = |schema: &InfoSchema| locks::for_statement(statement, schema, &ctx);
    let needed = requests(&catalog.snapshot());
    if needed.iter().all(|batch| batch.requests.is_empty()) {
        return Ok((ctx, None));
    }
    check_no_global_read_lock(caller, &needed)?;
    let (fence, set) = loop {
        let fence = caller.frame.state.connection.leased_locks.fence_statement(catalog);
        let set = caller.frame.locks.new_set();
        match locks::acquire(&set, catalog, || ctx.lock_wait(), requests).await {
            // The server has stalled, but the statement has done nothing yet.
            Err(Error::LockLost) => {}
            locked => break locked.map(|()| (fence, set))?,
        }
    };
    // The cluster may have become read-only meanwhile.
    privileges::check(caller.frame, statement)?;
    let txn = caller.txn.for_metadata(&caller.frame.client);
    let ctx = StatementContext {
        locks: Some(Arc::new(set)),
        ..caller.frame.context(caller.txn, txn, request, false)
    };
    Ok((Arc::new(ctx), Some(fence)))
}

fn check_no_global_read_lock(caller: &Caller<'_>, batches: &[Batch]) -> Result<()> {
    let writes = batches.iter().any(|batch| batch.requests.contains(&LockRequest::WRITE));
    if caller.txn.global_read_lock.is_some() && writes { Err(Error::CantUpdateWithReadlock) } else { Ok(()) }
}

/// Takes locks that the caller may keep beyond the statement.
async fn lock_explicitly(
    caller: &Caller<'_>,
    ctx: &StatementContext,
    requests: impl Fn(&InfoSchema) -> Vec<Batch>,
) -> Result<ExplicitLocks> {
    let catalog = &caller.frame.instance().catalog;
    let locked = ExplicitLocks {
        _lease: caller.frame.state.connection.leased_locks.add(catalog),
        set: caller.frame.locks.new_set(),
        unnamed: Vec::new(),
    };
    // LOCK INSTANCE does not commit, so a schema change may be waiting for the session's transaction.
    let uses = || caller.txn.open.as_ref().and_then(OpenTransaction::definitions);
    locks::acquire(&locked.set, catalog, || LockWait { uses: uses(), ..ctx.lock_wait() }, requests).await?;
    Ok(locked)
}

/// Like [`lock_explicitly`], for locks that do not depend on the schema.
pub(super) async fn lock_scopes(
    caller: &Caller<'_>,
    ctx: &StatementContext,
    requests: &[LockRequest],
) -> Result<ExplicitLocks> {
    lock_explicitly(caller, ctx, |_| vec![Batch::new(requests.to_vec())]).await
}

/// Runs `LOCK TABLES …` or `FLUSH TABLES … WITH READ LOCK`, releasing any tables that were locked before.
pub(crate) async fn lock_tables(
    caller: &mut Caller<'_>,
    tables: &[(ObjectName, Option<Ident>, TableLockType)],
    is_flush: bool,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    unlock_named_tables(caller).await;
    let mut named = Vec::with_capacity(tables.len());
    let case = ctx.schema.name_case();
    for (name, _, lock) in tables {
        let database = ctx.database_of(name)?;
        let is_write = *lock == TableLockType::Write;
        match ctx.schema.table(database, &name.name) {
            Some(table) if table.kind == TableKind::System && is_write => {
                return Err(ctx.environment.security_context().denied_database(database));
            }
            // No other session writes these.
            Some(table) if table.kind == TableKind::System || table.id.is_temporary() => continue,
            Some(table) if table.view.is_some() => check_view_lock(caller, name, ctx)?,
            _ => {}
        }
        named.push((database, name.name.as_str(), *lock));
    }
    let requests = |schema: &InfoSchema| {
        if is_flush {
            flush_locks(case, &named)
        } else {
            table_locks(&named, schema, ctx.settings.foreign_key_checks)
        }
    };
    ctx.eval.interruptible(|| check_no_global_read_lock(caller, &requests(&ctx.schema)))?;
    let locked = lock_explicitly(caller, ctx, requests).await?;
    if named.iter().any(|(_, _, lock)| *lock == TableLockType::Write) {
        caller.frame.identity.check_writable()?;
    }
    let schema = caller.frame.instance().catalog.snapshot();
    for (database, table, _) in &named {
        schema.database(database).ok_or_else(|| Error::BadDb { db: (*database).to_owned() })?;
        let missing = || Error::NoSuchTable { db: (*database).to_owned(), table: (*table).to_owned() };
        schema.permanent(database, table).ok_or_else(missing)?;
    }
    let explicit: HashSet<_> =
        named.iter().map(|(database, table, _)| LockKey::table(case, database, table)).collect();
    let keys = requests(&schema).into_iter().flat_map(|batch| batch.requests).map(|request| request.key);
    let unnamed = keys.filter(|key| key.table_name().is_some() && !explicit.contains(key)).collect();
    caller.txn.locked_tables = Some(ExplicitLocks { unnamed, ..locked });
    Ok(())
}

/// Locking a view locks its tables, so the account that the view runs as needs SELECT and LOCK TABLES on
/// them.
fn check_view_lock(caller: &Caller<'_>, view: &ObjectName, ctx: &StatementContext) -> Result<()> {
    let mut plan = binder::plan_locked_view(view, ctx.bind_context(&[]))?;
    for used in plan.uses.iter_mut().filter(|used| used.view.is_some() && used.table.id.0 > 0) {
        used.privileges = used.privileges.or(Privileges::LOCK_TABLES);
    }
    authorize::check_privileges(&plan, caller.frame)
}

/// Runs FLUSH. Only PRIVILEGES, `[BINARY | SLOW] LOGS` and `TABLES [names] WITH READ LOCK` have an effect.
pub(crate) async fn flush(
    caller: &mut Caller<'_>,
    statement: &Statement,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let Statement::Flush { targets, .. } = statement else { return Ok(()) };
    if targets.contains(&FlushTarget::Status) {
        caller.frame.instance().flush_status(&caller.frame.state.connection);
    }
    if targets.contains(&FlushTarget::Privileges) {
        import::import_accounts(caller).await?;
        caller.frame.instance().failed_logins.reset_all().await?;
    }
    let flushes = |logs: &str| {
        targets
            .iter()
            .any(|target| matches!(target, FlushTarget::Other(text) if text == "LOGS" || text == logs))
    };
    if flushes("SLOW LOGS") {
        let reopened = caller.frame.instance().slow_log.reopen().await;
        reopened.map_err(|error| Error::CantReopenSlowLog { reason: error.to_string() })?;
    }
    if flushes("BINARY LOGS") {
        let flushed = Box::pin(caller.frame.instance().binlog.flush());
        ctx.cancel.run_until_cancelled(flushed).await.ok_or(Error::QueryInterrupted)??;
    }
    for target in targets {
        let FlushTarget::Tables { names, read_lock: true } = target else { continue };
        if caller.txn.locked_tables.is_some() {
            return Err(Error::LockOrActiveTransaction);
        }
        if !names.is_empty() {
            let tables: Vec<_> = names.iter().map(|name| (name.clone(), None, TableLockType::Read)).collect();
            return lock_tables(caller, &tables, true, ctx).await;
        }
        if caller.txn.global_read_lock.is_none() {
            caller.txn.global_read_lock = Some(lock_scopes(caller, ctx, &LockRequest::GLOBAL_READ).await?);
        }
    }
    Ok(())
}

/// Runs `LOCK INSTANCE FOR BACKUP`, which blocks schema changes but not reads and writes.
pub(crate) async fn lock_instance(caller: &mut Caller<'_>, ctx: &StatementContext) -> Result<()> {
    if caller.frame.invocation.is_some() {
        return Err(Error::not_supported("LOCK INSTANCE in a stored function or trigger"));
    }
    if caller.txn.backup_lock.is_none() {
        caller.txn.backup_lock = Some(lock_scopes(caller, ctx, &[LockRequest::BACKUP]).await?);
    }
    Ok(())
}

/// Runs `UNLOCK INSTANCE`.
pub(crate) async fn unlock_instance(caller: &mut Caller<'_>) {
    if caller.txn.backup_lock.take().is_some() {
        caller.frame.instance().catalog.sync().await;
    }
}

/// Runs `UNLOCK TABLES`. It returns when the statements that waited on any server have had their turn.
pub(crate) async fn unlock_tables(caller: &mut Caller<'_>) {
    if caller.txn.has_locked_tables() {
        caller.txn.locked_tables = None;
        caller.txn.global_read_lock = None;
        caller.frame.instance().catalog.sync().await;
    }
}

/// Ends LOCK TABLES mode, as starting a transaction does.
pub(crate) async fn unlock_named_tables(caller: &mut Caller<'_>) {
    if caller.txn.locked_tables.take().is_some() {
        caller.frame.instance().catalog.sync().await;
    }
}

/// Extends LOCK TABLES to the names that a statement is about to give to locked tables.
pub(crate) async fn lock_new_names(
    caller: &Caller<'_>,
    statement: &Statement,
    ctx: &StatementContext,
) -> Result<()> {
    let Some(locked) = &caller.txn.locked_tables else { return Ok(()) };
    let names = new_names(statement);
    // ALTER TABLE has no locks if its table is temporary.
    if names.is_empty() || matches!(statement, Statement::AlterTable(_)) && ctx.locks.is_none() {
        return Ok(());
    }
    let mut requests = Vec::new();
    let case = ctx.schema.name_case();
    for name in names {
        let database = ctx.database_of(name)?;
        if ctx.schema.permanent(database, &name.name).is_none() {
            requests.push(LockRequest::table(case, database, &name.name, LockMode::SharedNoReadWrite));
        }
    }
    locked.set.acquire(&requests, ctx.lock_wait()).await
}

/// Returns the names to which a statement renames tables.
fn new_names(statement: &Statement) -> Vec<&ObjectName> {
    match statement {
        Statement::RenameTable(pairs) => pairs.iter().map(|(_, to)| to).collect(),
        Statement::AlterTable(alter) => {
            let new = alter.actions.iter().filter_map(|action| match action {
                AlterAction::RenameTable(to) => Some(to),
                _ => None,
            });
            new.collect()
        }
        _ => Vec::new(),
    }
}

/// Checks that the tables whose missing parent a rename supplies are locked for writing. Writes to the parent
/// will reach them.
fn check_orphans_locked(locks: &LockOwner, statement: &Statement, ctx: &StatementContext) -> Result<()> {
    let case = ctx.schema.name_case();
    for name in new_names(statement) {
        let database = ctx.database_of(name)?;
        if ctx.schema.permanent(database, &name.name).is_some() {
            continue;
        }
        for child in ctx.schema.referrers_by_name(database, &name.name) {
            let database = &child.database.name;
            let table = &child.table.name;
            // Only RENAME TABLE has another error for a child that is not locked at all.
            if matches!(statement, Statement::RenameTable(_)) {
                check_locked(locks, case, database, table, false)?;
            }
            if !locks.holds(&LockRequest::table(case, database, table, LockMode::SharedNoReadWrite)) {
                return Err(Error::TableNotLockedForWrite { table: table.clone() });
            }
        }
    }
    Ok(())
}

/// Releases the locks of LOCK TABLES on names that no table has any longer. The last base table ends LOCK
/// TABLES mode.
pub(crate) fn unlock_unused_names(caller: &mut Caller<'_>) {
    let schema = caller.frame.instance().catalog.snapshot();
    caller.txn.locked_tables.take_if(|locked| {
        let is_view =
            |db: &str, name: &str| schema.permanent(db, name).is_some_and(|table| table.view.is_some());
        let tables =
            || locked.set.count(|lock| lock.key.table_name().is_some_and(|(db, name)| !is_view(db, name)));
        let had_tables = tables() > 0;
        locked.set.release(|lock| {
            lock.key.table_name().is_some_and(|(db, name)| schema.permanent(db, name).is_none())
        });
        had_tables && tables() == 0
    });
}

/// Checks that a session in LOCK TABLES mode may run a statement that has no plan.
fn check_ddl(locks: &LockOwner, statement: &Statement, ctx: &StatementContext) -> Result<()> {
    let case = ctx.schema.name_case();
    let names: Vec<&ObjectName> = match statement {
        Statement::CreateTable(create) if create.temporary => return Ok(()),
        Statement::DropTable(drop) if drop.temporary => return Ok(()),
        Statement::CreateTable(create) => {
            for (position, name) in [&create.name].into_iter().chain(&create.sources()).enumerate() {
                let database = ctx.database_of(name)?;
                let is_own =
                    |table: &Arc<TableInfo>| table.id.is_temporary() || table.kind == TableKind::System;
                if position == 0 || !ctx.schema.table(database, &name.name).is_some_and(is_own) {
                    check_locked(locks, case, database, &name.name, false)?;
                }
            }
            return Ok(());
        }
        Statement::DropTable(drop) => drop.names.iter().collect(),
        Statement::AlterTable(alter) if alter.partition_maintenance().is_none() => {
            match alter.partition_action() {
                Some(PartitionAction::Exchange { table, .. }) => vec![&alter.table, table],
                _ => vec![&alter.table],
            }
        }
        Statement::TruncateTable(name) => vec![name],
        // A name that an earlier pair has given to a table is locked under the old name.
        Statement::RenameTable(pairs) => {
            let mut old = Vec::new();
            let mut new = Vec::new();
            for (from, to) in pairs {
                match new.iter().position(|name| *name == from) {
                    Some(position) => _ = new.swap_remove(position),
                    None => old.push(from),
                }
                new.push(to);
            }
            old
        }
        Statement::CreateIndex(create) => vec![&create.table],
        Statement::DropIndex(drop) => vec![&drop.table],
        Statement::CreateTrigger(create) => {
            let database = create.table.schema.as_deref().or(create.name.schema.as_deref());
            check_locked(
                locks,
                case,
                database.map_or_else(|| ctx.current_database(), Ok)?,
                &create.table.name,
                true,
            )?;
            return Ok(());
        }
        Statement::DropProgram { kind: rutile_parser::ast::ProgramKind::Trigger, name, .. } => {
            let database = ctx.database_of(name)?;
            if let Some(table) = rutile_ddl::lookup::table_of_trigger(&ctx.schema, database, &name.name) {
                check_locked(locks, case, database, &table.name, true)?;
            }
            return Ok(());
        }
        Statement::CreateDatabase(_)
        | Statement::CreateClone(_)
        | Statement::AlterDatabase(_)
        | Statement::DropDatabase(_)
        | Statement::RecycleBin(_)
        | Statement::CreateView(_)
        | Statement::DropView(_)
        | Statement::CreateRoutine(_)
        | Statement::AlterRoutine { .. }
        | Statement::CreateEvent(_)
        | Statement::AlterEvent(_)
        | Statement::DropProgram { .. }
        | Statement::SpatialSystem(_) => return Err(Error::LockOrActiveTransaction),
        _ => return Ok(()),
    };
    let mut is_shared = false;
    for name in names {
        let database = ctx.database_of(name)?;
        if ctx.schema.temporary(database, &name.name).is_none() {
            check_locked(locks, case, database, &name.name, true)?;
            is_shared = true;
        }
    }
    if is_shared {
        check_orphans_locked(locks, statement, ctx)?;
    }
    // Writes to the table will read its new parents.
    if let Statement::AlterTable(alter) = statement {
        for action in &alter.actions {
            if let AlterAction::AddConstraint(TableConstraint::ForeignKey { reference, .. }) = action {
                let database = reference.table.schema.as_deref().or(alter.final_name().schema.as_deref());
                let database = database.map_or_else(|| ctx.current_database(), Ok)?;
                check_locked(locks, case, database, &reference.table.name, false)?;
            }
        }
    }
    Ok(())
}

/// Returns the locks of `FLUSH TABLES … WITH READ LOCK`, which also excludes the backup lock and a second
/// such statement.
fn flush_locks(case: NameCase, named: &[(&str, &str, TableLockType)]) -> Vec<Batch> {
    let tables = named
        .iter()
        .map(|(database, name, _)| LockRequest::table(case, database, name, LockMode::SharedNoWrite));
    let mut requests: Vec<LockRequest> = tables.chain([LockRequest::DEFINE]).collect();
    requests.sort_unstable();
    vec![Batch::new(requests)]
}

/// Returns the locks of LOCK TABLES in MySQL's order: the named tables by name, then those that statements on
/// them may reach. A table with `READ LOCAL` is opened like that of a query, and locked last. `named` has
/// each table with its database.
fn table_locks(
    named: &[(&str, &str, TableLockType)],
    schema: &InfoSchema,
    foreign_key_checks: bool,
) -> Vec<Batch> {
    let mode = |is_write| if is_write { LockMode::SharedNoReadWrite } else { LockMode::SharedReadOnly };
    let mut sorted = Vec::new();
    let mut opened = Vec::new();
    let mut implied = Vec::new();
    let mut local = Vec::new();
    let mut has_failed = false;
    let case = schema.name_case();
    for &(database, name, lock) in named {
        let is_write = lock == TableLockType::Write;
        if lock == TableLockType::ReadLocal {
            opened.extend(
                (!has_failed).then(|| LockRequest::table(case, database, name, LockMode::SharedRead)),
            );
            local.push(LockRequest::table(case, database, name, LockMode::SharedReadOnly));
        } else {
            sorted.push(LockRequest::table(case, database, name, mode(is_write)));
        }
        if is_write {
            let database =
                LockRequest { key: LockKey::schema(case, database), mode: LockMode::IntentionExclusive };
            sorted.extend([LockRequest::WRITE, database]);
        }
        let changes = if is_write { RowChanges::ALL } else { RowChanges::NONE };
        let table = schema.permanent(database, name);
        has_failed |= table.is_none();
        let reached = |changes| {
            table
                .and_then(|table| schema.locks_implied_by_table(database, table, changes, foreign_key_checks))
        };
        let events = [
            RowChanges { updates: true, ..RowChanges::NONE },
            RowChanges { deletes: true, ..RowChanges::NONE },
        ];
        let by_event: Vec<_> = events.into_iter().filter(|_| is_write).filter_map(reached).collect();
        for lock in reached(changes).as_deref().unwrap_or_default() {
            // A child table that only one of the events writes gets a read lock first.
            let read = LockRequest { key: lock.key.clone(), mode: LockMode::SharedRead };
            if lock.mode == LockMode::SharedWrite && by_event.iter().any(|locks| locks.contains(&read)) {
                implied.push(LockRequest { mode: mode(false), ..read });
            }
            implied
                .push(LockRequest { key: lock.key.clone(), mode: mode(lock.mode == LockMode::SharedWrite) });
        }
    }
    sorted.sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.mode.cmp(&a.mode)));
    sorted.dedup_by(|later, earlier| later.key == earlier.key);
    let opening = |requests| Batch { requests, on_deadlock: OnDeadlock::GiveWay };
    let mut batches = vec![Batch::new(sorted), opening(opened)];
    // A statement that is going to fail does not wait for the tables that come later.
    if !has_failed {
        batches.extend([opening(implied), Batch { requests: local, on_deadlock: OnDeadlock::BackOff }]);
    }
    batches
}
