//! The metadata locks of statements that have no plan, in MySQL's order: the global lock, the backup lock,
//! the databases, the named tables by name, the tables that the statement reads, and then the tables that
//! foreign keys relate to the named tables.

use std::collections::{BTreeMap, HashSet};

use rutile_catalog::service::Catalog;
use rutile_cluster::metadata_lock::{LockSet, LockWait, Precedence};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::{
    BackupAction, ColumnOption, CreateTable, DroppedName, MaintenanceOp, ObjectName, ProgramKind, RecycleBin,
    Statement, TableConstraint, ViewAction,
};
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest};
use rutile_schema::model::{ColumnInfo, InfoSchema, TableInfo, TableKind};
use tokio::time::{Instant, timeout_at};

use super::mysql_tables;
use crate::lookup;

/// Locks that are requested together, in this order.
pub struct Batch {
    pub requests: Vec<LockRequest>,
    pub on_deadlock: OnDeadlock,
}

/// The part of a statement in a deadlock, if its session held no locks before it. Otherwise it always fails
/// as a victim.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnDeadlock {
    Fail,
    /// It starts over if it is the victim.
    BackOff,
    /// It is also a preferred victim, as in MySQL while a statement opens tables.
    GiveWay,
}

impl Batch {
    /// Creates a batch in which the victim of a deadlock fails.
    pub fn new(requests: Vec<LockRequest>) -> Batch {
        Batch { requests, on_deadlock: OnDeadlock::Fail }
    }
}

/// Takes the locks that `batches` derives from the schema. They are derived again after every batch, because
/// the tables may have changed during a wait, until that adds none. The exclusive locks of the following
/// batch are taken along with a batch if nothing has to wait, which saves a round through all servers.
///
/// # Errors
///
/// Fails as [`LockSet::acquire`] does.
pub async fn acquire<'a>(
    locks: &LockSet,
    catalog: &Catalog,
    wait: impl Fn() -> LockWait<'a>,
    batches: impl Fn(&InfoSchema) -> Vec<Batch>,
) -> Result<()> {
    let mut held = HashSet::<LockRequest>::new();
    let mut backs_off_until = None;
    loop {
        let mut remaining = batches(&catalog.snapshot()).into_iter();
        let next = remaining.find_map(|mut batch| {
            batch.requests.retain(|request| held.insert(request.clone()));
            (!batch.requests.is_empty()).then_some(batch)
        });
        let Some(Batch { requests, on_deadlock }) = next else { return Ok(()) };
        let optional: Vec<LockRequest> = remaining
            .flat_map(|batch| batch.requests)
            .filter(|request| !held.contains(request))
            .take_while(|request| request.mode == LockMode::Exclusive)
            .collect();
        let on_deadlock = if !locks.is_alone() {
            OnDeadlock::Fail
        } else if backs_off_until.is_some() {
            // The statement that it has made way for may still be taking its locks.
            OnDeadlock::GiveWay
        } else {
            on_deadlock
        };
        let mut this_wait = wait();
        if on_deadlock == OnDeadlock::GiveWay {
            this_wait.precedence = Precedence::GivesWay;
        }
        match locks.acquire_with_optional(&requests, &optional, this_wait).await {
            Err(Error::Deadlock) if on_deadlock != OnDeadlock::Fail => {
                let LockWait { timeout, cancel, .. } = wait();
                let deadline = *backs_off_until.get_or_insert_with(|| Instant::now() + timeout);
                let backed_off = cancel.run_until_cancelled(timeout_at(deadline, locks.back_off()));
                backed_off.await.ok_or(Error::QueryInterrupted)?.map_err(|_| Error::LockWaitTimeout)?;
                if Instant::now() >= deadline {
                    return Err(Error::LockWaitTimeout);
                }
                held.clear();
            }
            Err(error) => return Err(error),
            Ok(()) if optional.is_empty() => {}
            Ok(()) => held.extend(locks.requests()),
        }
    }
}

/// Returns an empty set of locks of the statement's session.
///
/// # Errors
///
/// Fails if the statement does not run in a session.
pub fn new_set(ctx: &StatementContext) -> Result<LockSet> {
    let statement =
        ctx.locks.as_ref().ok_or_else(|| Error::internal("the statement has no metadata locks"))?;
    Ok(statement.owner().new_set())
}

/// Returns the locks under which a schema job replaces the definition `old` with `new`. Each comes with its
/// database.
pub fn for_switch(old: (&str, &TableInfo), new: (&str, &TableInfo), schema: &InfoSchema) -> Vec<LockRequest> {
    let case = schema.name_case();
    let mut locks = Locks { case, ..Locks::default() };
    let changes_parents =
        (old.0, &old.1.name) != (new.0, &new.1.name) || old.1.foreign_keys != new.1.foreign_keys;
    for (database, table) in [old, new] {
        if changes_parents {
            locks.redefine(database, &table.name, schema)
        } else {
            locks.change_with_children(database, &table.name, schema)
        }
    }
    // The job's marker stands for the locks on wider scopes.
    locks.named.retain(|request| request.key.table_name().is_some());
    let mut requests: Vec<_> = locks.into_batches().into_iter().flat_map(|batch| batch.requests).collect();
    // MySQL copies a table to change the type of a column, and admits readers while it waits for the writers.
    let has_other_type = |column: &ColumnInfo| {
        new.1.columns.iter().any(|changed| changed.id == column.id && changed.ty != column.ty)
    };
    if old.1.columns.iter().any(has_other_type) {
        requests.insert(0, LockRequest::table(case, old.0, &old.1.name, LockMode::SharedNoWrite));
    }
    requests
}

/// Returns the locks under which a clone creates a database or a table.
pub fn for_copy(database: &str, table: Option<&str>, schema: &InfoSchema) -> Vec<Batch> {
    let case = schema.name_case();
    let mut locks = Locks { case, ..Locks::default() };
    match table {
        Some(table) => locks.redefine(database, table, schema),
        None => locks.database(database, LockMode::Exclusive),
    }
    locks.into_batches()
}

/// Returns the locks that a statement holds from start to end. ALTER TABLE locks its table by itself.
pub fn for_statement(statement: &Statement, schema: &InfoSchema, ctx: &StatementContext) -> Vec<Batch> {
    use LockMode::{Exclusive, IntentionExclusive, Shared, SharedRead, SharedUpgradable};
    use Statement as S;
    let qualify =
        |name: &ObjectName| Some((name.schema.clone().or_else(|| ctx.database.clone())?, name.name.clone()));
    // Temporary tables and system tables need no locks.
    let shared = |name: &ObjectName| {
        qualify(name).filter(|(database, table)| {
            ctx.schema.temporary(database, table).is_none()
                && schema.permanent(database, table).is_none_or(|table| table.kind != TableKind::System)
        })
    };
    let case = schema.name_case();
    let mut locks = Locks { case, ..Locks::default() };
    match statement {
        S::CreateTable(create) if create.temporary || mysql_tables::is_mysql_table(&create.name, ctx) => {}
        S::DropTable(drop) if drop.temporary => {}
        S::CreateTable(create) => {
            let Some((database, table)) = qualify(&create.name) else { return Vec::new() };
            // The query has not been authorized yet.
            let access = ctx.environment.security_context();
            for (database, table) in create.sources().iter().filter_map(shared) {
                if access.can_see_table(&database, &table) {
                    locks.read.push(LockRequest::table(case, &database, &table, SharedRead));
                }
            }
            if schema.permanent(&database, &table).is_some() {
                // The statement changes nothing, so it does not wait for the users of the table.
                locks.change(&database, &table, Shared);
            } else {
                locks.redefine(&database, &table, schema);
                for parent in parents(create) {
                    let database = parent.schema.as_ref().unwrap_or(&database);
                    locks.related.push(LockRequest::table(case, database, &parent.name, Exclusive));
                    // Only this lock is kept while the table is filled.
                    if create.select.is_some() {
                        locks.read.push(LockRequest::table(case, database, &parent.name, SharedUpgradable));
                    }
                }
            }
        }
        S::DropTable(drop) => {
            drop.names
                .iter()
                .filter_map(shared)
                .for_each(|(database, table)| locks.redefine(&database, &table, schema));
        }
        S::RenameTable(pairs) => {
            // Whether the names that earlier pairs have used have a table by now.
            let mut taken = BTreeMap::<LockKey, bool>::new();
            let mut has_failed = false;
            for (from, to) in pairs.iter().filter_map(|(from, to)| qualify(from).zip(qualify(to))) {
                let key = |(database, table): &(String, String)| LockKey::table(case, database, table);
                let exists = |name: &(String, String)| {
                    taken
                        .get(&key(name))
                        .copied()
                        .unwrap_or_else(|| schema.permanent(&name.0, &name.1).is_some())
                };
                // The statement does not wait for the related tables of the pairs that it will not get to.
                has_failed |= !exists(&from) || (exists(&to) && key(&from) != key(&to));
                taken.extend([(key(&from), false), (key(&to), true)]);
                for (database, table) in [&from, &to] {
                    if has_failed {
                        locks.change(database, table, Exclusive)
                    } else {
                        locks.redefine(database, table, schema)
                    }
                }
            }
        }
        S::TruncateTable(name) => {
            shared(name).inspect(|(database, table)| locks.change(database, table, Exclusive));
        }
        S::AlterTable(alter) => locks.alter(shared(&alter.table)),
        S::CreateIndex(create) => locks.alter(shared(&create.table)),
        S::DropIndex(drop) => locks.alter(shared(&drop.table)),
        S::CreateView(create) => {
            if let Some((database, view)) = qualify(&create.name) {
                let is_kept = matches!(create.action, ViewAction::Create | ViewAction::CreateIfNotExists)
                    && schema.permanent(&database, &view).is_some();
                locks.change(&database, &view, if is_kept { Shared } else { Exclusive });
            }
        }
        S::DropView(drop) => {
            drop.names
                .iter()
                .filter_map(qualify)
                .for_each(|(database, view)| locks.change(&database, &view, Exclusive));
        }
        S::CreateTrigger(create) => {
            let schema = create.table.schema.clone().or_else(|| create.name.schema.clone());
            let table = shared(&ObjectName { schema, name: create.table.name.clone() });
            table.inspect(|(database, table)| locks.change_triggers(database, table));
        }
        S::DropProgram { kind: ProgramKind::Trigger, name, .. } => {
            if let Some((database, name)) = qualify(name) {
                locks.database(&database, IntentionExclusive);
                lookup::table_of_trigger(schema, &database, &name)
                    .inspect(|table| locks.change_triggers(&database, &table.name));
            }
        }
        S::CreateDatabase(create) => locks.database(&create.name, Exclusive),
        S::RecycleBin(statement) => match &**statement {
            RecycleBin::Flashback { object, to } => match &object.name {
                DroppedName::Database(name) => {
                    locks.database(to.as_ref().map_or(name, |to| &to.name), Exclusive)
                }
                DroppedName::Table { table, .. } => {
                    let Some((database, table)) = qualify(table) else { return Vec::new() };
                    let name = to.as_ref().map_or(&table, |to| &to.name);
                    match schema.permanent(&database, name) {
                        Some(_) => locks.change(&database, name, Shared),
                        None => locks.redefine(&database, name, schema),
                    }
                }
            },
            RecycleBin::Purge(_) => locks.define(),
        },
        S::DropDatabase(drop) => {
            locks.database(&drop.name, Exclusive);
            for table in schema.database(&drop.name).iter().flat_map(|entry| entry.tables.values()) {
                if table.id.0 > 0 {
                    locks.redefine(&drop.name, &table.name, schema);
                }
            }
        }
        S::Analyze(_) | S::TableMaintenance { .. } => {
            let (tables, verb) = match statement {
                S::Analyze(analyze) => (&analyze.tables[..], None),
                S::TableMaintenance { verb, tables } => (&tables[..], Some(*verb)),
                _ => (&[][..], None),
            };
            let tables = tables.iter().filter_map(shared);
            locks.read.extend(
                tables.map(|(database, table)| LockRequest::table(case, &database, &table, SharedRead)),
            );
            if verb == Some(MaintenanceOp::Optimize) && !locks.read.is_empty() {
                locks.define();
            }
        }
        S::Backup(backup) if matches!(backup.action, BackupAction::Restore { .. }) => locks.define(),
        S::AlterDatabase(_)
        | S::CreateClone(_)
        | S::SpatialSystem(_)
        | S::ResourceGroup(_)
        | S::CreateRoutine(_)
        | S::AlterRoutine { .. }
        | S::CreateEvent(_)
        | S::AlterEvent(_)
        | S::DropProgram { .. }
        | S::SetPassword(_)
        | S::CreateUser(_)
        | S::AlterUser(_)
        | S::DropUser { .. }
        | S::RenameUser(_)
        | S::Grant(_)
        | S::Revoke(_)
        | S::CreateRole { .. }
        | S::DropRole { .. }
        | S::GrantRoles { .. }
        | S::RevokeRoles { .. }
        | S::SetDefaultRole { .. } => locks.define(),
        _ => {}
    }
    locks.into_batches()
}

/// Returns the tables that the foreign keys of a new table refer to.
fn parents(create: &CreateTable) -> impl Iterator<Item = &ObjectName> {
    let of_columns =
        create.columns.iter().flat_map(|column| &column.options).filter_map(|option| match option {
            ColumnOption::References(reference) => Some(&reference.table),
            _ => None,
        });
    of_columns.chain(create.constraints.iter().filter_map(|constraint| match constraint {
        TableConstraint::ForeignKey { reference, .. } => Some(&reference.table),
        _ => None,
    }))
}

#[derive(Default)]
struct Locks {
    case: NameCase,
    named: Vec<LockRequest>,
    read: Vec<LockRequest>,
    related: Vec<LockRequest>,
}

impl Locks {
    fn define(&mut self) {
        self.named.extend([LockRequest::WRITE, LockRequest::DEFINE]);
    }

    fn database(&mut self, database: &str, mode: LockMode) {
        self.define();
        self.named.push(LockRequest { key: LockKey::schema(self.case, database), mode });
    }

    fn alter(&mut self, table: Option<(String, String)>) {
        table.inspect(|(database, _)| self.database(database, LockMode::IntentionExclusive));
    }

    fn change(&mut self, database: &str, table: &str, mode: LockMode) {
        self.database(database, LockMode::IntentionExclusive);
        self.named.push(LockRequest::table(self.case, database, table, mode));
    }

    fn change_triggers(&mut self, database: &str, table: &str) {
        self.change(database, table, LockMode::SharedNoWrite);
        self.related.push(LockRequest::table(self.case, database, table, LockMode::Exclusive));
    }

    /// Adds a name that gains or loses its table.
    fn redefine(&mut self, database: &str, name: &str, schema: &InfoSchema) {
        self.change_with_children(database, name, schema);
        for key in schema.permanent(database, name).iter().flat_map(|table| &table.foreign_keys) {
            self.related.push(LockRequest::table(
                self.case,
                &key.parent_database,
                &key.parent,
                LockMode::Exclusive,
            ));
        }
    }

    fn change_with_children(&mut self, database: &str, name: &str, schema: &InfoSchema) {
        self.change(database, name, LockMode::Exclusive);
        let children = match schema.permanent(database, name) {
            Some(table) => schema.referrers(table.id).to_vec(),
            None => schema.referrers_by_name(database, name),
        };
        for child in children {
            self.related.push(LockRequest::table(
                self.case,
                &child.database.name,
                &child.table.name,
                LockMode::Exclusive,
            ));
        }
    }

    fn into_batches(mut self) -> Vec<Batch> {
        // Of the requests for one key, the strongest stays.
        for requests in [&mut self.named, &mut self.related] {
            requests.sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.mode.cmp(&a.mode)));
            requests.dedup_by(|later, earlier| later.key == earlier.key);
        }
        vec![
            Batch::new(self.named),
            Batch { requests: self.read, on_deadlock: OnDeadlock::GiveWay },
            Batch::new(self.related),
        ]
    }
}
