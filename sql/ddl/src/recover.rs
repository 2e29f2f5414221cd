//! FLASHBACK, RECOVER TABLE and PURGE: the statements of the [recycle bin](rutile_catalog::recycle_bin).
//!
//! A flashback copies nothing. It publishes the old definitions under their old table IDs, in one schema
//! version. The binary log gets generated definitions and the rows, and a backup copies in full whatever
//! comes into use.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_catalog::meta::recycle_bin::{self as stored, BinEntry, BinObject, Operation};
use rutile_catalog::recycle_bin::{self, Limits};
use rutile_catalog::{Catalog, auto_id};
use rutile_cluster::metadata_lock::LockSet;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{DroppedName, DroppedObject, EventStatus, ObjectName, ProgramKind, RecycleBin};
use rutile_planner::context::VariableScope;
use rutile_planner::plan::privileges::check_present_names;
use rutile_schema::model::program::ProgramDetail;
use rutile_schema::model::{
    CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, StoredProgram, TableId, TableInfo,
};

use super::alter::columns;
use super::definition::create_table;
use super::redirect::{self, Redirection};
use super::{copy, database, job, locks, logging, trigger};
use crate::lookup::{database_name, writable_database};

/// Returns the entries that the account can see, newest first, and the bounds of the bin. Entries beyond the
/// bounds are left out, although only the next round of garbage collection removes them.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn list(ctx: &StatementContext) -> Result<(Vec<BinEntry>, Limits)> {
    let limits = Limits::from_variables(|name| {
        let value = ctx.environment.variable(Some(VariableScope::Global), name);
        value.ok().and_then(|(value, _)| value.as_u64()).unwrap_or(0)
    });
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let mut entries = stored::entries(&snapshot).await?;
    entries.truncate(limits.kept(&entries, snapshot.ts()));
    retain_visible(&mut entries, ctx);
    Ok((entries, limits))
}

/// Removes the entries on which the account has no privilege, and the entries from a time before the past
/// that the account may read.
fn retain_visible(entries: &mut Vec<BinEntry>, ctx: &StatementContext) {
    let access = ctx.environment.security_context();
    entries.retain(|entry| {
        let has_privilege = match &entry.table {
            Some(table) => access.can_see_table(&entry.database, table),
            None => access.can_access_database(&entry.database),
        };
        // The object last existed in the version before the one that dropped it.
        has_privilege && access.reaches_past(entry.version - 1)
    });
}

/// Executes FLASHBACK, RECOVER TABLE or PURGE.
///
/// # Errors
///
/// Returns `NotInRecycleBin` if there is no such entry, and `TableExists` or `DbCreateExists` if the name is
/// taken.
pub(super) async fn execute(statement: &RecycleBin, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    match statement {
        RecycleBin::Flashback { object, to } => {
            if let (DroppedName::Table { table, .. }, Some(ObjectName { schema: Some(to), .. })) =
                (&object.name, to)
                && !ctx.schema.name_case().same_database(ctx.database_of(table)?, to)
            {
                return Err(Error::not_supported(
                    "FLASHBACK TABLE into another database; bring it back in its own, then use RENAME TABLE",
                ));
            }
            Box::pin(flash_back(object, to.as_ref().map(|to| to.name.as_str()), ctx, catalog)).await
        }
        RecycleBin::Purge(object) => Box::pin(purge(object.as_ref(), ctx)).await,
    }
}

/// Returns the newest entry of an object, followed by the entries of its tables if it is a database.
fn newest(
    mut entries: Vec<BinEntry>,
    object: &DroppedObject,
    ctx: &StatementContext,
) -> Result<Vec<BinEntry>> {
    let wants_partition = matches!(object.name, DroppedName::Table { partition: Some(_), .. });
    let wants_table = matches!(object.name, DroppedName::Table { .. });
    let is_match = |entry: &&BinEntry| {
        (entry.table.is_some(), entry.partition.is_some()) == (wants_table, wants_partition)
            && object.id.is_none_or(|id| id == entry.id as u64)
            && is_within(entry, &object.name, ctx)
    };
    let Some(found) = entries.iter().find(is_match).cloned() else { return Err(not_found(object)) };
    entries.retain(|entry| entry.id == found.id || (!wants_table && entry.version == found.version));
    Ok(entries)
}

/// Returns whether an entry is, or is a part of, an object with this name.
fn is_within(entry: &BinEntry, name: &DroppedName, ctx: &StatementContext) -> bool {
    let case = ctx.schema.name_case();
    match name {
        DroppedName::Database(name) => case.same_database(&entry.database, name),
        DroppedName::Table { table, partition } => {
            let Ok(database) = ctx.database_of(table) else { return false };
            let Some(name) = &entry.table else { return false };
            let lower = |name: &Option<String>| name.as_deref().map(str::to_lowercase);
            case.same_table((&entry.database, name), (database, &table.name))
                && (partition.is_none() || lower(partition) == lower(&entry.partition))
        }
    }
}

fn not_found(object: &DroppedObject) -> Error {
    let name = match &object.name {
        DroppedName::Database(name) => format!("database '{name}'"),
        DroppedName::Table { table, partition: None } => format!("table '{}'", table.name),
        DroppedName::Table { table, partition: Some(name) } => {
            format!("partition '{name}' of table '{}'", table.name)
        }
    };
    let id = object.id.map(|id| format!(" with ID {id}")).unwrap_or_default();
    Error::NotInRecycleBin { object: format!("{name}{id}") }
}

/// Purges the entry with the ID, or else everything under the name, or else the whole bin.
async fn purge(object: Option<&DroppedObject>, ctx: &StatementContext) -> Result<()> {
    let mut entries = stored::entries(&ctx.client.snapshot(ctx.client.timestamp().await?)).await?;
    if object.is_some() {
        retain_visible(&mut entries, ctx);
    }
    match object {
        Some(object) if object.id.is_some() => entries = newest(entries, object, ctx)?,
        Some(object) => {
            entries.retain(|entry| is_within(entry, &object.name, ctx));
            if entries.is_empty() {
                return Err(not_found(object));
            }
        }
        None => {}
    }
    recycle_bin::purge(&ctx.client, &entries).await?;
    if object.is_none() {
        recycle_bin::purge_evicted(&ctx.client).await?;
    }
    ctx.effects.add_affected(entries.len() as u64);
    Ok(())
}

/// The objects of a flashback. They are all in one database.
struct Flashback {
    /// The database from which they were dropped, and that to which they return.
    from: String,
    to: String,
    /// The database's definition, if it returns too.
    database: Option<DatabaseInfo>,
    /// Base tables and views.
    tables: Vec<TableInfo>,
    /// If the only table is made of a partition: the table whose counter has allocated its hidden row IDs.
    partition_of: Option<TableId>,
    programs: Vec<StoredProgram>,
    warnings: Vec<Error>,
}

async fn flash_back(
    object: &DroppedObject,
    to: Option<&str>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let (database, table) = match &object.name {
        DroppedName::Database(name) => (to.unwrap_or(name).to_owned(), None),
        DroppedName::Table { partition: Some(_), .. } if to.is_none() => {
            return Err(Error::not_supported(
                "FLASHBACK of a partition without TO and a name for a new table",
            ));
        }
        DroppedName::Table { table, .. } => (database_name(table, ctx)?, Some(to.unwrap_or(&table.name))),
    };
    table.map_or_else(|| database::check_name(&database, ctx), create_table::check_table_name)?;
    let entries = newest(list(ctx).await?.0, object, ctx)?;
    existing_database(&catalog.snapshot(), &database, table, ctx)?;

    let mut flashback = Flashback::load(&entries, ctx, catalog).await?;
    if to.is_some() && table.is_none() {
        flashback.to.clone_from(&database);
    }
    flashback.check_privileges(table, ctx)?;
    // The old rows of a table that still exists must not restrict the changes of its parents.
    let is_side_copy = to.is_some() && entries[0].operation == Operation::TruncateTable;
    let _parent_locks = flashback.check_parents(is_side_copy, ctx, catalog).await?;
    flashback.rename(to.filter(|_| table.is_some()), &catalog.snapshot());

    let mut invalid_views = Vec::new();
    let change = catalog.change(|schema, ids| {
        let existing = existing_database(schema, &database, table, ctx)?;
        let id = existing.unwrap_or_else(|| DatabaseId(ids.next_id()));
        let taken = |entry: &BinEntry| CatalogChange::TakeFromBin { id: entry.id, version: entry.version };
        let mut changes: Vec<CatalogChange> = entries.iter().map(taken).collect();
        changes.extend(flashback.changes(id, schema)?);
        if logging::is_enabled(schema, ctx) {
            invalid_views = copy::remove_invalid_views(&mut changes, schema, ctx);
        } else {
            invalid_views.clear();
        }
        let kind = if table.is_some() { "recover table" } else { "recover schema" };
        Ok(job::with_history(changes, kind, (&database, table.unwrap_or("")), schema, ctx, catalog))
    });
    change.await?;
    for warning in flashback.warnings.iter().chain(&invalid_views) {
        ctx.eval.warn(warning);
    }
    Ok(())
}

/// Checks that the name of a returning table or database is free. Returns the table's database.
fn existing_database(
    schema: &InfoSchema,
    database: &str,
    table: Option<&str>,
    ctx: &StatementContext,
) -> Result<Option<DatabaseId>> {
    match table {
        None if schema.database(database).is_some() => Err(Error::DbCreateExists { db: database.to_owned() }),
        None => Ok(None),
        Some(name) if schema.table(database, name).is_some() => {
            Err(Error::TableExists { table: name.to_owned() })
        }
        Some(_) => Ok(Some(writable_database(schema, database, ctx)?.info.id)),
    }
}

impl Flashback {
    /// Reads the definitions of `entries`, of which there is at least one, and the tables' counters. Fails
    /// for a partition whose table has been renamed out of the account's reach.
    async fn load(entries: &[BinEntry], ctx: &StatementContext, catalog: &Catalog) -> Result<Flashback> {
        let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
        let mut database = None;
        let mut tables = Vec::new();
        let mut programs = Vec::new();
        let mut partition_of = None;
        for entry in entries {
            ctx.check_cancelled()?;
            for object in stored::objects(&snapshot, entry).await? {
                match object {
                    BinObject::Database(info) => database = Some(info),
                    BinObject::Program(program) => programs.push(Arc::unwrap_or_clone(program)),
                    BinObject::Table(old) => {
                        old.check_form(&entry.database)?;
                        let mut table = columns::public_definition(&old).shared();
                        // A replica learns the counter only from the definition.
                        let next = auto_id::next_unused(catalog, &table).await?;
                        table.auto_increment = auto_id::raised_minimum(&table, next);
                        if entry.partition.is_some() {
                            let columns = old.public_columns().map(|(_, column)| column);
                            let access = ctx.environment.security_context();
                            check_present_names(&access, &old, columns, &catalog.snapshot())?;
                            partition_of = Some(table.id);
                            table.id = TableId(entry.id);
                        }
                        tables.push(table);
                    }
                }
            }
        }
        let from = entries[0].database.clone();
        Ok(Flashback {
            to: from.clone(),
            from,
            database,
            tables,
            partition_of,
            programs,
            warnings: Vec::new(),
        })
    }

    fn moves(&self, schema: &InfoSchema) -> bool {
        !schema.name_case().same_database(&self.from, &self.to)
    }

    /// Checks that the account may create such views and programs, with their definers. Otherwise it could
    /// bring back privileges that were withdrawn by dropping them. `name` is that of a single table.
    fn check_privileges(&self, name: Option<&str>, ctx: &StatementContext) -> Result<()> {
        let has_views = self.tables.iter().any(|table| table.view.is_some());
        let mut required = if has_views { Privileges::CREATE_VIEW } else { Privileges::NONE };
        let triggers = self.tables.iter().flat_map(|table| &table.triggers).map(|trigger| &**trigger);
        for program in self.programs.iter().chain(triggers) {
            required = required.or(match program.kind() {
                ProgramKind::Function | ProgramKind::Procedure => Privileges::CREATE_ROUTINE,
                ProgramKind::Trigger => Privileges::TRIGGER,
                ProgramKind::Event => Privileges::EVENT,
            });
        }
        let access = ctx.environment.security_context();
        match name {
            Some(name) => access.check_table(required, &self.to, name)?,
            None => access.check_database(required, &self.to)?,
        }
        copy::check_definers(self.tables.iter(), self.programs.iter(), ctx)
    }

    /// Removes the foreign keys to other tables that no longer hold. Keys among the returning tables still
    /// hold, because these tables were dropped together. Returns the locks that keep the parents from
    /// changing.
    async fn check_parents(
        &mut self,
        is_side_copy: bool,
        ctx: &StatementContext,
        catalog: &Catalog,
    ) -> Result<LockSet> {
        let case = ctx.schema.name_case();
        let access = ctx.environment.security_context();
        let moves = self.moves(&ctx.schema);
        let names: HashSet<String> =
            self.tables.iter().map(|table| case.table_key(&self.from, &table.name).into_owned()).collect();
        let mut tables = Vec::new();
        for table in &mut self.tables {
            let mut outer = Vec::new();
            for key in table.foreign_keys.clone() {
                let is_local = case.same_database(&key.parent_database, &self.from);
                if is_local && names.contains(&*case.table_key(&self.from, &key.parent)) {
                    continue;
                }
                if is_side_copy || (is_local && moves) {
                    self.warnings.push(copy::remove_key(
                        table,
                        &key,
                        "it belongs to the original".to_owned(),
                    ));
                } else if !access.on_table(&key.parent_database, &key.parent).has(Privileges::REFERENCES) {
                    let reason = format!("it needs the REFERENCES privilege on '{}'", key.parent);
                    self.warnings.push(copy::remove_key(table, &key, reason));
                } else {
                    outer.push(key);
                }
            }
            tables.push((table, outer));
        }
        let set = locks::new_set(ctx)?;
        let removed = copy::remove_broken_keys(tables, &set, ctx, catalog).await?;
        self.warnings.extend(removed);
        Ok(set)
    }

    /// Adapts the objects to their database, and a single table to its new `name`.
    fn rename(&mut self, name: Option<&str>, schema: &InfoSchema) {
        let case = schema.name_case();
        let moves = self.moves(schema);
        let redirection = Redirection { from: &self.from, to: &self.to, schema };
        for table in &mut self.tables {
            let old = table.name.clone();
            let original = (self.from.as_str(), old.as_str());
            if let Some(name) = name {
                name.clone_into(&mut table.name);
                for key in &mut table.foreign_keys {
                    if case.same_table((&key.parent_database, &key.parent), original) {
                        name.clone_into(&mut key.parent);
                    }
                }
            }
            self.warnings.extend(trigger::remove_duplicates(table, &self.to, schema));
            copy::make_names_unique(table, &old, &self.to, schema);
            if table.disable_ttl() {
                self.warnings.push(Error::TtlDisabled { table: table.name.clone() });
            }
            if moves {
                self.warnings.extend(redirection.table(table));
            } else if table.name != old {
                self.warnings.extend(redirect::check_single_table(&self.to, table, original, schema));
            }
        }
        for program in self.programs.iter_mut().filter(|_| moves) {
            if let ProgramDetail::Event(event) = &mut program.detail {
                event.status = EventStatus::Disabled;
            }
            self.warnings.extend(redirection.program(program));
        }
    }

    /// Returns the changes that publish the objects in the database `id`.
    fn changes(&self, id: DatabaseId, schema: &InfoSchema) -> Result<Vec<CatalogChange>> {
        let mut changes = Vec::new();
        if let Some(info) = &self.database {
            changes.push(CatalogChange::PutDatabase(DatabaseInfo {
                id,
                name: self.to.clone(),
                ..info.clone()
            }));
        }
        for table in &self.tables {
            if let Some(partitioned) = self.partition_of {
                changes.push(CatalogChange::AssignIds { table: table.id, row_ids_of: vec![partitioned] });
            }
            changes.extend(copy::add_table(table.clone(), (id, &self.to), schema)?);
        }
        changes.extend(
            self.programs.iter().map(|program| CatalogChange::PutProgram(id, Arc::new(program.clone()))),
        );
        Ok(changes)
    }
}
