//! Computes the catalog objects that a restore creates from the catalog in a backup, without any I/O.

use std::collections::HashMap;
use std::sync::Arc;

use crate::scope::BackupScope;
use rutile_auth::AccountSet;
use rutile_catalog::service::IdAllocator;
use rutile_ddl::redirect::{self, Redirection};
use rutile_ddl::{copy, public_definition, trigger};
use rutile_error::{Error, Result};
use rutile_parser::ast::{EventStatus, quote_name};
use rutile_parser::lexer::Tok;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{NameCase, ParseOptions};
use rutile_schema::model::program::{ProgramDetail, StoredProgram};
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, TableId, TableInfo};

/// The new name of the single restored database and, optionally, of its single table.
pub struct Renaming {
    pub database: String,
    pub table: Option<String>,
}

/// The statement that makes the copy.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum CopyKind {
    /// Drops the foreign keys whose parents are not restored, and the triggers whose names are taken.
    #[default]
    Restore,
    /// Keeps both. The caller checks those keys against their parents.
    Clone,
}

/// A table's definition in the backup and after the restore.
pub struct RestoredTable {
    pub database: String,
    pub old: Arc<TableInfo>,
    pub new: TableInfo,
}

/// All objects to restore.
#[derive(Default)]
pub struct RestoreTarget {
    databases: Vec<DatabaseInfo>,
    /// The names in the backup of the databases that are not renamed.
    original_names: Vec<String>,
    pub tables: Vec<RestoredTable>,
    /// Procedures, functions and events, with the new names of their databases.
    pub programs: Vec<(String, Arc<StoredProgram>)>,
    kind: CopyKind,
    /// The original database of a single table that gets a new name.
    renamed_from: Option<String>,
    /// Accounts and plan bindings.
    global_objects: Vec<CatalogChange>,
    /// Whether accounts are restored, and were backed up with `partial_revokes` on.
    partial_revokes: bool,
    /// Whether the events are restored disabled, because the backup is of another cluster, which may still
    /// run them.
    pub disables_events: bool,
    /// The foreign keys that are dropped because their parents are not restored and may have lost rows since,
    /// and the objects of a copy that may reach outside it.
    pub warnings: Vec<Error>,
}

impl RestoreTarget {
    /// Selects and renames the objects in `scope`. `records` is the catalog of the backup, whose names follow
    /// `backup_case`. The names in the cluster follow `case`.
    ///
    /// # Errors
    ///
    /// Fails if the backup does not contain everything in the scope, or if two of its names are the same in
    /// the cluster.
    pub fn new(
        records: Vec<CatalogChange>,
        backup_case: NameCase,
        scope: &BackupScope,
        renaming: Option<&Renaming>,
        case: NameCase,
    ) -> Result<RestoreTarget> {
        let backup_schema = InfoSchema::empty(backup_case).with_changes(0, &records);
        scope.check(&backup_schema).map_err(|error| {
            super::backup_error(format!(
                "the backup does not contain the requested objects at that time ({error})"
            ))
        })?;
        let mut target = RestoreTarget::select(&backup_schema, scope, renaming, case, CopyKind::Restore)?;
        let is_global_object = |record: &CatalogChange| {
            matches!(
                record,
                CatalogChange::PutAccount(_)
                    | CatalogChange::PutBindings(_)
                    | CatalogChange::PutResourceGroups(_)
            )
        };
        // Restored columns may need their spatial reference systems, whatever the scope is.
        let is_restored = |record: &CatalogChange| {
            matches!(record, CatalogChange::PutSpatialSystems(_))
                || (scope.is_everything() && is_global_object(record))
        };
        target.partial_revokes = scope.is_everything()
            && (backup_schema.variables().partial_revokes() || backup_schema.accounts().has_restrictions());
        target.global_objects.extend(records.into_iter().filter(is_restored));
        // A partial revoke that differs in case from its database would lapse in a case-sensitive cluster.
        for object in &mut target.global_objects {
            if let CatalogChange::PutAccount(account) = object {
                let restrictions = &mut Arc::make_mut(account).grants.restrictions;
                *restrictions = restrictions.renamed(case, |name| {
                    backup_schema.database(name).map_or(name, |entry| entry.info.name.as_str()).to_owned()
                });
            }
        }
        Ok(target)
    }

    /// Selects and renames the databases, tables and programs of `backup_schema` that are in `scope`.
    ///
    /// # Errors
    ///
    /// Fails if two of their names are the same in the cluster, or a table is in an old form.
    pub fn select(
        backup_schema: &InfoSchema,
        scope: &BackupScope,
        renaming: Option<&Renaming>,
        case: NameCase,
        kind: CopyKind,
    ) -> Result<RestoreTarget> {
        let backup_case = backup_schema.name_case();
        let is_restored = |database: &str, table: &str| {
            backup_schema
                .permanent(database, table)
                .is_some_and(|table| scope.has_table(backup_case, database, table))
        };
        let renamed = |database: &str, table: &str| {
            // A reference may differ in case from the definition.
            let name = backup_schema.permanent(database, table).map_or(table, |info| info.name.as_str());
            match renaming.filter(|_| is_restored(database, table)) {
                Some(to) => (to.database.clone(), to.table.clone().unwrap_or_else(|| case.stored(name))),
                None => {
                    let entry = backup_schema.database(database);
                    (case.stored(entry.map_or(database, |entry| entry.info.name.as_str())), case.stored(name))
                }
            }
        };
        let mut target = RestoreTarget { kind, ..RestoreTarget::default() };
        for entry in
            backup_schema.databases().filter(|entry| scope.has_database(backup_case, &entry.info.name))
        {
            let name = case.stored(renaming.map_or(&entry.info.name, |to| &to.database));
            target.original_names.extend(renaming.is_none().then(|| entry.info.name.clone()));
            target.renamed_from = renaming.and_then(|to| to.table.as_ref()).map(|_| entry.info.name.clone());
            let is_renamed = !case.same_database(&name, &entry.info.name);
            let is_whole = scope.has_programs(backup_case, &entry.info.name);
            let redirection = (is_renamed && is_whole).then_some(Redirection {
                from: &entry.info.name,
                to: &name,
                schema: backup_schema,
            });
            for program in backup_schema.programs(entry.info.id).filter(|_| is_whole) {
                let mut program = StoredProgram::clone(program);
                // The events of a copy must not run beside the events of the original.
                if let ProgramDetail::Event(event) = &mut program.detail
                    && is_renamed
                {
                    event.status = EventStatus::Disabled;
                }
                target.warnings.extend(redirection.and_then(|names| names.program(&mut program)));
                target.programs.push((name.clone(), Arc::new(program)));
            }
            target.databases.push(DatabaseInfo { name: name.clone(), ..DatabaseInfo::clone(&entry.info) });
            for old in
                entry.tables.values().filter(|table| scope.has_table(backup_case, &entry.info.name, table))
            {
                old.check_form(&entry.info.name)?;
                let (database, name) = renamed(&entry.info.name, &old.name);
                let mut new = TableInfo { name, ..public_definition(old) };
                let dropped = new.foreign_keys.extract_if(.., |key| {
                    kind == CopyKind::Restore && !is_restored(&key.parent_database, &key.parent)
                });
                let keys = dropped.map(|key| format!("'{}' of table '{}'", key.name, old.name));
                target.warnings.extend(keys.map(|key| Error::ForeignKeyNotRestored { key }));
                for key in &mut new.foreign_keys {
                    (key.parent_database, key.parent) = renamed(&key.parent_database, &key.parent);
                }
                if backup_case != case {
                    rename_sources(&mut new, renamed);
                }
                if let Some(redirection) = redirection {
                    target.warnings.extend(redirection.table(&mut new));
                }
                if let Some(view) = new.view.as_mut().map(Arc::make_mut)
                    && is_whole
                    && !is_renamed
                    && database != entry.info.name
                {
                    for function in backup_schema.programs(entry.info.id) {
                        rename_object(
                            &mut view.query,
                            (&entry.info.name, &function.name),
                            (&database, &function.name),
                        );
                    }
                }
                target.tables.push(RestoredTable { database, old: Arc::clone(old), new });
            }
        }
        target.check_names_distinct(case)?;
        Ok(target)
    }

    /// Checks that the cluster tells apart the databases and tables of the backup.
    fn check_names_distinct(&self, case: NameCase) -> Result<()> {
        let databases = self.original_names.iter().map(|name| (name, None));
        let tables = self.tables.iter().map(|table| (&table.database, Some(&table.old.name)));
        let mut seen = HashMap::new();
        for (database, table) in databases.chain(tables) {
            let key = (case.database_key(database), table.map(|table| case.table_key(database, table)));
            let name = table.map_or_else(|| database.clone(), |table| format!("{database}.{table}"));
            if let Some(earlier) = seen.insert(key, name.clone()) {
                return Err(Error::NamesDifferInCase { name, earlier });
            }
        }
        Ok(())
    }

    /// Assigns consecutive IDs, starting at `first`, to the tables. Returns the next free ID.
    pub fn renumber(&mut self, first: i64) -> i64 {
        self.tables.iter_mut().fold(first, |next, table| {
            table.new.renumber(TableId(next));
            next + table.new.id_count()
        })
    }

    /// Returns the new physical IDs of all tables.
    pub fn physical_ids(&self) -> impl Iterator<Item = TableId> {
        self.tables.iter().flat_map(|table| table.new.physical_ids())
    }

    /// Checks that no restored table exists already. A restore never replaces a table, and adds to a database
    /// of another letter case only if the statement names it.
    ///
    /// # Errors
    ///
    /// Returns error 1050 if a table or such a database exists.
    pub fn check_names_available(&self, schema: &InfoSchema) -> Result<()> {
        for name in &self.original_names {
            if let Some(existing) = schema.database(name).filter(|entry| entry.info.name != *name) {
                return Err(Error::NamesDifferInCase {
                    name: name.clone(),
                    earlier: existing.info.name.clone(),
                });
            }
        }
        if let Some(existing) =
            self.tables.iter().find(|table| schema.permanent(&table.database, &table.new.name).is_some())
        {
            return Err(Error::RestoredTableExists {
                db: existing.database.to_string(),
                table: existing.new.name.clone(),
            });
        }
        Ok(())
    }

    /// Returns the catalog changes that atomically publish all restored objects. A stored program whose name
    /// is in use is skipped, row expiry is disabled, and events may be. All that is reported in `warnings`.
    ///
    /// # Errors
    ///
    /// Returns error 1050 if a table exists.
    pub fn changes(
        &self,
        schema: &InfoSchema,
        ids: &mut IdAllocator,
        warnings: &mut Vec<Error>,
    ) -> Result<Vec<CatalogChange>> {
        warnings.clear();
        self.check_names_available(schema)?;
        let mut changes: Vec<CatalogChange> = self.physical_ids().map(CatalogChange::KeepData).collect();
        let mut tables: HashMap<&str, Vec<&RestoredTable>> = HashMap::new();
        for table in &self.tables {
            tables.entry(table.database.as_str()).or_default().push(table);
        }
        let mut programs: HashMap<&str, Vec<&Arc<StoredProgram>>> = HashMap::new();
        for (database, program) in &self.programs {
            programs.entry(database.as_str()).or_default().push(program);
        }
        for info in &self.databases {
            let database = info.name.as_str();
            let stored = schema.database(&info.name).map(|entry| entry.info.id).filter(|id| id.0 > 0);
            let id = stored.unwrap_or_else(|| DatabaseId(ids.next_id()));
            changes.extend(
                stored.is_none().then(|| CatalogChange::PutDatabase(DatabaseInfo { id, ..info.clone() })),
            );
            for table in tables.remove(database).unwrap_or_default() {
                let old = &table.old;
                let mut table = table.new.clone();
                if table.disable_ttl() {
                    warnings.push(Error::TtlDisabled { table: format!("{}.{}", info.name, table.name) });
                }
                if self.kind == CopyKind::Restore {
                    warnings.extend(trigger::remove_duplicates(&mut table, database, schema));
                }
                if stored.is_some() || self.renamed_from.is_some() {
                    copy::make_names_unique(&mut table, &old.name, database, schema);
                }
                if let Some(from) = &self.renamed_from {
                    let original = (from.as_str(), old.name.as_str());
                    warnings.extend(redirect::check_single_table(database, &table, original, schema));
                }
                match self.kind {
                    CopyKind::Restore => changes.push(CatalogChange::PutTable(id, Arc::new(table))),
                    CopyKind::Clone => changes.extend(copy::add_table(table, (id, database), schema)?),
                }
            }
            for program in programs.remove(database).unwrap_or_default() {
                let kind = program.kind();
                let name = &program.name;
                if schema.is_program_name_taken(database, kind, name) {
                    let name = format!("{database}.{name}");
                    warnings.push(Error::ProgramNotRestored { kind: kind.name(), name });
                    continue;
                }
                let mut program = Arc::clone(program);
                if self.disables_events
                    && let ProgramDetail::Event(event) = &mut Arc::make_mut(&mut program).detail
                    && event.status == EventStatus::Enabled
                {
                    event.status = EventStatus::Disabled;
                    let event = format!("{}.{}", quote_name(database), quote_name(name));
                    warnings.push(Error::EventDisabled { event });
                }
                changes.push(CatalogChange::PutProgram(id, program));
            }
        }
        let mut accounts = AccountSet::clone(schema.accounts());
        for object in &self.global_objects {
            match object {
                CatalogChange::PutAccount(account) if accounts.get(&account.name).is_none() => {
                    accounts.put((**account).clone())
                }
                CatalogChange::PutSpatialSystems(restored) => {
                    let current = schema.spatial_systems();
                    let missing = restored.changes().filter(|(srid, _)| current.get(*srid).is_none());
                    let merged =
                        missing.fold(current.clone(), |all, (srid, system)| all.with(srid, system.cloned()));
                    if merged != *current {
                        // First, so that a replica knows the systems before it creates the tables.
                        changes.insert(0, CatalogChange::PutSpatialSystems(merged));
                    }
                }
                CatalogChange::PutResourceGroups(_) if *schema.resource_groups() == Arc::default() => {
                    changes.push(object.clone())
                }
                CatalogChange::PutBindings(_) if *schema.bindings() == Arc::default() => {
                    changes.push(object.clone())
                }
                _ => {}
            }
        }
        if schema.accounts().differs_from(&accounts) {
            changes.extend(schema.accounts().changes(&accounts).0.into_iter().map(CatalogChange::PutAccount));
            // Otherwise the names in their database grants would become patterns.
            if let Some(change) = schema.enabling_partial_revokes().filter(|_| self.partial_revokes) {
                changes.push(change);
                warnings.push(Error::PartialRevokesEnabled);
            }
        }
        Ok(changes)
    }
}

/// Replaces a qualified name in the stored query of a view.
fn rename_object(query: &mut String, old: (&str, &str), new: (&str, &str)) {
    let mut editor = TokenEditor::new(query.as_str(), ParseOptions::default());
    for at in 0..editor.end() {
        let is_named = |at: usize, name: &str| editor.name(at).as_deref() == Some(name);
        if editor.has_kind(at + 1, Tok::Dot)
            && is_named(at, old.0)
            && is_named(at + 2, old.1)
            && !editor.is_replaced(at)
        {
            editor.replace(at..at + 1, &quote_name(new.0));
            editor.replace(at + 2..at + 3, &quote_name(new.1));
        }
    }
    *query = editor.statement_string();
}

/// Updates a view to the names of the restored tables in a cluster with other rules for letter case.
fn rename_sources(table: &mut TableInfo, renamed: impl Fn(&str, &str) -> (String, String)) {
    let Some(view) = table.view.as_mut().map(Arc::make_mut) else { return };
    for name in &mut view.tables {
        let new = renamed(&name.0, &name.1);
        rename_object(&mut view.query, (&name.0, &name.1), (&new.0, &new.1));
        *name = new;
    }
    view.tables.sort();
}
