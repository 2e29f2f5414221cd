//! The schema snapshot of one version, and the changes between versions.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use ahash::AHashMap;
use rutile_expr::types::geometry::SpatialSystems;

use super::{
    DatabaseId, DatabaseInfo, IndexId, LoggedStatement, ProgramKey, ProgramKind, Referrer, SchemaState,
    StoredProgram, TableId, TableInfo, lower_eq,
};
use crate::model::binding::Bindings;
use crate::model::implied_locks::ImpliedLocks;
use crate::model::job::DdlJob;
use crate::model::variables::StoredVariables;
use rutile_auth::{Account, AccountName, AccountSet};

/// One difference between two schema versions.
#[derive(Debug, Clone)]
pub enum CatalogChange {
    /// Creates a database, or updates the one with the same ID.
    PutDatabase(DatabaseInfo),
    /// Drops a database with its tables and programs, and schedules their data for deletion.
    DropDatabase(DatabaseId),
    /// Creates a table, or updates the one with the same ID.
    PutTable(DatabaseId, Arc<TableInfo>),
    /// Drops a table and schedules its data for deletion.
    DropTable(DatabaseId, TableId),
    /// Removes a table from a database but retains its data, as for a RENAME to another database.
    DetachTable(DatabaseId, TableId),
    /// Schedules the entries of an index for deletion.
    DropIndexData(TableId, IndexId),
    /// Schedules the rows and index entries under a physical table ID for deletion.
    DropData(TableId),
    /// Cancels a scheduled deletion, because the data is being recovered or published.
    KeepData(TableId),
    /// Creates or replaces a procedure, function or event.
    PutProgram(DatabaseId, Arc<StoredProgram>),
    /// Drops a procedure, function or event.
    DropProgram(ProgramKey),
    /// Creates or updates an account.
    PutAccount(Arc<Account>),
    /// Drops an account.
    DropAccount(AccountName),
    /// Replaces all global plan bindings.
    PutBindings(Arc<Bindings>),
    /// Replaces the spatial reference systems.
    PutSpatialSystems(SpatialSystems),
    /// Replaces the stored values of global variables.
    PutVariables(Arc<StoredVariables>),
    /// Creates or updates a DDL job record.
    PutJob(Arc<DdlJob>),
    /// Enables or disables the binary log.
    SetBinlog(bool),
    /// Adds a statement to the binary log, if the log is enabled.
    Log(Box<LoggedStatement>),
}

impl CatalogChange {
    /// Returns whether the change affects an account.
    pub fn is_account_change(&self) -> bool {
        matches!(self, CatalogChange::PutAccount(_) | CatalogChange::DropAccount(_))
    }
}

/// A database with its tables.
#[derive(Debug, Clone)]
pub struct DatabaseEntry {
    pub info: Arc<DatabaseInfo>,
    /// Tables by lowercase name, which is the order of SHOW TABLES.
    pub tables: BTreeMap<String, Arc<TableInfo>>,
}

/// The whole catalog at one schema version.
#[derive(Debug, Clone, Default)]
pub struct InfoSchema {
    version: i64,
    databases: Arc<BTreeMap<String, DatabaseEntry>>,
    by_id: Arc<AHashMap<TableId, (Arc<DatabaseInfo>, Arc<TableInfo>)>>,
    /// The session's temporary tables. They shadow permanent tables of the same name and are never listed.
    temporary: Arc<Vec<(Arc<DatabaseInfo>, Arc<TableInfo>)>>,
    /// Procedures, functions and events.
    programs: Arc<BTreeMap<ProgramKey, Arc<StoredProgram>>>,
    /// Accounts and their privileges.
    accounts: Arc<AccountSet>,
    /// Global plan bindings.
    bindings: Arc<Bindings>,
    spatial_systems: SpatialSystems,
    variables: Arc<StoredVariables>,
    binlog_enabled: bool,
    /// Foreign keys by parent table, computed on first use.
    pub(crate) referrers: OnceLock<Arc<AHashMap<TableId, Vec<Referrer>>>>,
    /// The metadata locks that tables and functions imply, computed on first use.
    pub(crate) implied_locks: Arc<ImpliedLocks>,
}

impl InfoSchema {
    /// A snapshot of these databases.
    pub fn new(version: i64, entries: impl IntoIterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)>) -> Self {
        let (mut databases, mut by_id) = (BTreeMap::new(), AHashMap::new());
        for (info, tables) in entries {
            let info = Arc::new(info);
            let mut entry = DatabaseEntry { info: Arc::clone(&info), tables: BTreeMap::new() };
            // The `mysql` database has both system tables and stored tables, so merge the entries.
            let existing: Option<DatabaseEntry> = databases.remove(&info.name.to_lowercase());
            let existing_tables = existing.into_iter().flat_map(|entry| entry.tables.into_values());
            for table in existing_tables.chain(tables) {
                by_id.insert(table.id, (Arc::clone(&info), Arc::clone(&table)));
                entry.tables.insert(table.name.to_lowercase(), table);
            }
            databases.insert(info.name.to_lowercase(), entry);
        }
        Self { version, databases: Arc::new(databases), by_id: Arc::new(by_id), ..Self::default() }
    }

    /// Returns this snapshot overlaid with a session's temporary tables.
    pub fn with_temporary(
        &self,
        version: i64,
        tables: Arc<Vec<(Arc<DatabaseInfo>, Arc<TableInfo>)>>,
    ) -> Self {
        Self { version, temporary: tables, ..self.clone() }
    }

    /// Returns this snapshot with its procedures, functions and events replaced.
    #[must_use]
    pub fn with_programs(self, programs: Vec<(DatabaseId, Arc<StoredProgram>)>) -> Self {
        let entry = |(database, program): (DatabaseId, Arc<StoredProgram>)| {
            (ProgramKey::new(database, program.kind(), &program.name), program)
        };
        Self { programs: Arc::new(programs.into_iter().map(entry).collect()), ..self }
    }

    /// Returns the procedure, function or event with this name, and its database.
    pub fn program(
        &self,
        database: &str,
        kind: ProgramKind,
        name: &str,
    ) -> Option<(&Arc<DatabaseInfo>, &Arc<StoredProgram>)> {
        let database = &self.database(database)?.info;
        Some((database, self.programs.get(&ProgramKey::new(database.id, kind, name))?))
    }

    /// Returns the functions, procedures and events of a database, in this order and then by name.
    pub fn programs(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<StoredProgram>> {
        let programs = self.programs.range(ProgramKey::new(database, ProgramKind::Function, "")..);
        programs.take_while(move |(key, _)| key.database == database).map(|(_, program)| program)
    }

    /// Returns the events of all databases.
    pub fn events(&self) -> impl Iterator<Item = (&Arc<DatabaseInfo>, &Arc<StoredProgram>)> {
        let programs = self
            .databases()
            .flat_map(move |entry| self.programs(entry.info.id).map(move |program| (&entry.info, program)));
        programs.filter(|(_, program)| program.kind() == ProgramKind::Event)
    }

    /// Returns this snapshot with its accounts replaced.
    #[must_use]
    pub fn with_accounts(self, accounts: Arc<AccountSet>) -> Self {
        Self { accounts, ..self }
    }

    /// Returns this snapshot with its plan bindings replaced.
    #[must_use]
    pub fn with_bindings(self, bindings: Arc<Bindings>) -> Self {
        Self { bindings, ..self }
    }

    /// Returns the global plan bindings.
    pub fn bindings(&self) -> &Arc<Bindings> {
        &self.bindings
    }

    /// Returns this snapshot with its spatial reference systems replaced.
    #[must_use]
    pub fn with_spatial_systems(self, spatial_systems: SpatialSystems) -> Self {
        Self { spatial_systems, ..self }
    }

    /// Returns the spatial reference systems.
    pub fn spatial_systems(&self) -> &SpatialSystems {
        &self.spatial_systems
    }

    /// Returns this snapshot with its stored variables replaced.
    #[must_use]
    pub fn with_variables(self, variables: Arc<StoredVariables>) -> Self {
        Self { variables, ..self }
    }

    /// Returns the stored values of global variables.
    pub fn variables(&self) -> &Arc<StoredVariables> {
        &self.variables
    }

    /// Returns this snapshot with the binary log enabled or disabled.
    #[must_use]
    pub fn with_binlog(self, binlog_enabled: bool) -> Self {
        Self { binlog_enabled, ..self }
    }

    /// Returns whether the binary log is enabled.
    pub fn binlog_enabled(&self) -> bool {
        self.binlog_enabled
    }

    /// This snapshot with changes applied.
    pub fn with_changes(&self, version: i64, changes: &[CatalogChange]) -> Self {
        let mut schema =
            Self { version, referrers: OnceLock::new(), implied_locks: Arc::default(), ..self.clone() };
        for change in changes {
            schema.apply(change);
        }
        if changes.iter().any(CatalogChange::is_account_change) {
            Arc::make_mut(&mut schema.accounts).mark_stored(version);
        }
        schema
    }

    fn apply(&mut self, change: &CatalogChange) {
        let (databases, by_id) = (Arc::make_mut(&mut self.databases), Arc::make_mut(&mut self.by_id));
        match change {
            CatalogChange::PutDatabase(info) => {
                let info = Arc::new(info.clone());
                let old = remove_database(databases, info.id);
                let old = old.or_else(|| databases.remove(&info.name.to_lowercase()));
                let tables = old.map(|old| old.tables).unwrap_or_default();
                for table in tables.values() {
                    by_id.insert(table.id, (Arc::clone(&info), Arc::clone(table)));
                }
                databases.insert(info.name.to_lowercase(), DatabaseEntry { info, tables });
            }
            CatalogChange::DropDatabase(id) => {
                for table in remove_database(databases, *id).iter().flat_map(|entry| entry.tables.values()) {
                    by_id.remove(&table.id);
                }
                Arc::make_mut(&mut self.programs).retain(|key, _| key.database != *id);
            }
            CatalogChange::PutProgram(database, program) => {
                let key = ProgramKey::new(*database, program.kind(), &program.name);
                Arc::make_mut(&mut self.programs).insert(key, Arc::clone(program));
            }
            CatalogChange::DropProgram(key) => drop(Arc::make_mut(&mut self.programs).remove(key)),
            CatalogChange::PutTable(database, table) => {
                let Some(entry) = databases.values_mut().find(|entry| entry.info.id == *database) else {
                    return;
                };
                entry.tables.retain(|_, old| old.id != table.id);
                entry.tables.insert(table.name.to_lowercase(), Arc::clone(table));
                by_id.insert(table.id, (Arc::clone(&entry.info), Arc::clone(table)));
            }
            CatalogChange::DropTable(database, table) | CatalogChange::DetachTable(database, table) => {
                if let Some(entry) = databases.values_mut().find(|entry| entry.info.id == *database) {
                    entry.tables.retain(|_, old| old.id != *table);
                }
                by_id.retain(|id, (info, _)| id != table || info.id != *database);
            }
            CatalogChange::PutAccount(account) => {
                Arc::make_mut(&mut self.accounts).put(Account::clone(account));
            }
            CatalogChange::DropAccount(name) => {
                Arc::make_mut(&mut self.accounts).remove(name);
            }
            CatalogChange::PutBindings(bindings) => self.bindings = Arc::clone(bindings),
            CatalogChange::PutSpatialSystems(systems) => self.spatial_systems = systems.clone(),
            CatalogChange::PutVariables(variables) => self.variables = Arc::clone(variables),
            CatalogChange::SetBinlog(enabled) => self.binlog_enabled = *enabled,
            CatalogChange::DropIndexData(..)
            | CatalogChange::DropData(_)
            | CatalogChange::KeepData(_)
            | CatalogChange::Log(_)
            | CatalogChange::PutJob(_) => {}
        }
    }

    /// Returns the schema version.
    pub fn version(&self) -> i64 {
        self.version
    }

    /// Returns the accounts and their privileges.
    pub fn accounts(&self) -> &Arc<AccountSet> {
        &self.accounts
    }

    /// The database with this name.
    pub fn database(&self, name: &str) -> Option<&DatabaseEntry> {
        self.databases.get(name).or_else(|| self.databases.get(&name.to_lowercase()))
    }

    /// The table with this name.
    pub fn table(&self, database: &str, table: &str) -> Option<&Arc<TableInfo>> {
        self.temporary(database, table).map(|(_, table)| table).or_else(|| self.permanent(database, table))
    }

    /// Returns the session's temporary table with this name.
    pub fn temporary(&self, database: &str, table: &str) -> Option<&(Arc<DatabaseInfo>, Arc<TableInfo>)> {
        let same = |a: &str, b: &str| a.eq_ignore_ascii_case(b) || lower_eq(a, b);
        self.temporary
            .iter()
            .find(|(info, candidate)| same(&candidate.name, table) && same(&info.name, database))
    }

    /// Returns the permanent table with this name, ignoring temporary tables.
    pub fn permanent(&self, database: &str, table: &str) -> Option<&Arc<TableInfo>> {
        let tables = &self.database(database)?.tables;
        tables.get(table).or_else(|| tables.get(&table.to_lowercase()))
    }

    /// The table with this id and its database.
    pub fn table_by_id(&self, id: TableId) -> Option<&(Arc<DatabaseInfo>, Arc<TableInfo>)> {
        let find_temporary = || self.temporary.iter().find(|(_, table)| table.id == id);
        self.by_id.get(&id).or_else(find_temporary)
    }

    /// Returns all tables with their databases, in unspecified order.
    pub fn all_tables(&self) -> impl Iterator<Item = (&Arc<DatabaseInfo>, &Arc<TableInfo>)> {
        self.by_id.values().map(|(database, table)| (database, table))
    }

    /// All databases in the order of their lower-case names.
    pub fn databases(&self) -> impl Iterator<Item = &DatabaseEntry> {
        self.databases.values()
    }
}

/// Returns the first public item, or the first item if none is public.
pub(super) fn prefer_public<T>(
    items: impl Iterator<Item = T>,
    state: impl Fn(&T) -> SchemaState,
) -> Option<T> {
    let mut first = None;
    for item in items {
        if state(&item).is_public() {
            return Some(item);
        }
        first.get_or_insert(item);
    }
    first
}

fn remove_database(databases: &mut BTreeMap<String, DatabaseEntry>, id: DatabaseId) -> Option<DatabaseEntry> {
    let name = databases.iter().find(|(_, entry)| entry.info.id == id)?.0.clone();
    databases.remove(&name)
}
