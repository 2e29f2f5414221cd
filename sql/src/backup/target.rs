//! Computes the catalog objects that a restore creates from the catalog in a backup, without any I/O.

use std::sync::Arc;

use super::definitions::BackupScope;
use crate::ddl::public_definition;
use rutile_catalog::model::{CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, TableId, TableInfo};
use rutile_catalog::privilege::AccountSet;
use rutile_catalog::service::IdAllocator;
use rutile_error::{Error, Result};

/// The new name of the single restored database and, optionally, of its single table.
pub struct Renaming {
    pub database: String,
    pub table: Option<String>,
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
    pub tables: Vec<RestoredTable>,
    /// Accounts and plan bindings.
    global_objects: Vec<CatalogChange>,
    /// Foreign keys that are dropped because their parents are not restored and may have lost rows since.
    pub dropped_foreign_keys: Vec<String>,
}

impl RestoreTarget {
    /// Selects and renames the objects in `scope`. `records` is the catalog of the backup.
    ///
    /// # Errors
    ///
    /// Fails if the backup does not contain everything in the scope.
    pub fn new(
        records: Vec<CatalogChange>,
        scope: &BackupScope,
        renaming: Option<&Renaming>,
    ) -> Result<RestoreTarget> {
        let backup_schema = InfoSchema::default().with_changes(0, &records);
        scope.check(&backup_schema).map_err(|error| {
            super::backup_error(format!(
                "the backup does not contain the requested objects at that time ({error})"
            ))
        })?;
        let is_restored = |database: &str, table: &str| {
            backup_schema.permanent(database, table).is_some_and(|table| scope.has_table(database, table))
        };
        let renamed = |database: &str, table: &str| match renaming.filter(|_| is_restored(database, table)) {
            Some(to) => (to.database.clone(), to.table.clone().unwrap_or_else(|| table.to_owned())),
            None => (database.to_owned(), table.to_owned()),
        };
        let mut target = RestoreTarget::default();
        for entry in backup_schema.databases().filter(|entry| scope.has_database(&entry.info.name)) {
            let name = renaming.map_or(&entry.info.name, |to| &to.database).clone();
            target.databases.push(DatabaseInfo { name, ..DatabaseInfo::clone(&entry.info) });
            for old in entry.tables.values().filter(|table| scope.has_table(&entry.info.name, table)) {
                let (database, name) = renamed(&entry.info.name, &old.name);
                let mut new = TableInfo { name, locks: Vec::new(), ..public_definition(old) };
                let dropped =
                    new.foreign_keys.extract_if(.., |key| !is_restored(&key.parent_database, &key.parent));
                target
                    .dropped_foreign_keys
                    .extend(dropped.map(|key| format!("'{}' of table '{}'", key.name, old.name)));
                apply_renaming(&mut new, renamed);
                target.tables.push(RestoredTable { database, old: Arc::clone(old), new });
            }
        }
        let is_global_object = |record: &CatalogChange| {
            matches!(record, CatalogChange::PutAccount(_) | CatalogChange::PutBindings(_))
        };
        target
            .global_objects
            .extend(records.into_iter().filter(|record| scope.is_everything() && is_global_object(record)));
        Ok(target)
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

    /// Checks that no restored table exists already. A restore never replaces a table.
    ///
    /// # Errors
    ///
    /// Returns error 1050 if a table exists.
    pub fn check_names_available(&self, schema: &InfoSchema) -> Result<()> {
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

    /// Returns the catalog changes that atomically publish all restored objects.
    ///
    /// # Errors
    ///
    /// Returns error 1050 if a table exists.
    pub fn changes(&self, schema: &InfoSchema, ids: &mut IdAllocator) -> Result<Vec<CatalogChange>> {
        self.check_names_available(schema)?;
        let mut changes: Vec<CatalogChange> = self.physical_ids().map(CatalogChange::KeepData).collect();
        for info in &self.databases {
            let stored = schema.database(&info.name).map(|entry| entry.info.id).filter(|id| id.0 > 0);
            let id = stored.unwrap_or_else(|| DatabaseId(ids.next_id()));
            changes.extend(
                stored.is_none().then(|| CatalogChange::PutDatabase(DatabaseInfo { id, ..info.clone() })),
            );
            let tables = self.tables.iter().filter(|table| table.database == info.name);
            changes.extend(tables.map(|table| CatalogChange::PutTable(id, Arc::new(table.new.clone()))));
        }
        let mut accounts = AccountSet::clone(schema.accounts());
        for object in &self.global_objects {
            match object {
                CatalogChange::PutAccount(account) if accounts.get(&account.name).is_none() => {
                    accounts.put((**account).clone())
                }
                CatalogChange::PutBindings(_) if *schema.bindings() == Arc::default() => {
                    changes.push(object.clone())
                }
                _ => {}
            }
        }
        if accounts.iter().count() > schema.accounts().iter().count() {
            changes.extend(schema.accounts().changes(&accounts).0.into_iter().map(CatalogChange::PutAccount));
        }
        Ok(changes)
    }
}

/// Updates foreign keys and views to the new names of the restored tables.
fn apply_renaming(table: &mut TableInfo, renamed: impl Fn(&str, &str) -> (String, String)) {
    for key in &mut table.foreign_keys {
        (key.parent_database, key.parent) = renamed(&key.parent_database, &key.parent);
    }
    let Some(view) = table.view.as_mut().map(Arc::make_mut) else { return };
    let quoted = |(database, table): &(String, String)| {
        format!("`{}`.`{}`", database.replace('`', "``"), table.replace('`', "``"))
    };
    for name in &mut view.tables {
        let new = renamed(&name.0, &name.1);
        view.query = view.query.replace(&quoted(name), &quoted(&new));
        *name = new;
    }
    view.tables.sort();
}
