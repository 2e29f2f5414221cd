//! The schema snapshot of one version, and the changes between versions.

use std::sync::Arc;

use rutile_auth::{Account, AccountName, AccountSet};
use rutile_base::Reservation;
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;
use rutile_types::geometry::SpatialSystems;

use super::objects::Objects;
use super::{
    DatabaseEntry, DatabaseId, DatabaseInfo, IndexId, LoggedStatement, NameHash, ProgramKey, SchemaState,
    StoredProgram, TableEntry, TableId, TableInfo, TableKey,
};
use crate::model::binding::Bindings;
use crate::model::implied_locks::ImpliedLocks;
use crate::model::job::DdlJob;
use crate::model::resource_group::ResourceGroups;
use crate::model::variables::StoredVariables;

/// One difference between two schema versions.
#[derive(Debug, Clone)]
pub enum CatalogChange {
    /// Creates a database, or updates the database with the same ID.
    PutDatabase(DatabaseInfo),
    /// Moves a database with its tables and programs into the recycle bin.
    DropDatabase(DatabaseId),
    /// Creates a table, or updates the table with the same ID.
    PutTable(DatabaseId, Arc<TableInfo>),
    /// Moves a table into the recycle bin. It counts as truncated if the next change puts a table of the same
    /// name.
    DropTable(DatabaseId, TableId),
    /// Removes a table from a database but retains its data, as for a RENAME to another database.
    DetachTable(DatabaseId, TableId),
    /// Declares that a table is being put under IDs that it did not have. Its hidden row IDs continue above
    /// the row IDs that the tables `row_ids_of` have allocated.
    AssignIds { table: TableId, row_ids_of: Vec<TableId> },
    /// Schedules the entries of an index for deletion.
    DropIndexData(TableId, IndexId),
    /// Schedules the rows and index entries under a physical table ID for deletion.
    DropData(TableId),
    /// Cancels a scheduled deletion, because the data is being published.
    KeepData(TableId),
    /// Puts physical partitions that a table is losing into the recycle bin.
    DropPartitions { table: TableId, ids: Vec<TableId>, is_truncated: bool },
    /// Removes the entry of an object that is being published again from the recycle bin. The whole change
    /// fails if the entry is gone.
    TakeFromBin { id: i64, version: i64 },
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
    /// Replaces all resource groups.
    PutResourceGroups(Arc<ResourceGroups>),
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

/// The whole catalog at one schema version.
#[derive(Debug, Clone, Default)]
pub struct InfoSchema {
    version: i64,
    pub(super) objects: Arc<Objects>,
    /// The session's temporary tables. They shadow permanent tables of the same name and are never listed.
    temporary: Arc<Vec<(Arc<DatabaseInfo>, Arc<TableInfo>)>>,
    /// Accounts and their privileges.
    accounts: Arc<AccountSet>,
    /// Global plan bindings.
    bindings: Arc<Bindings>,
    resource_groups: Arc<ResourceGroups>,
    spatial_systems: SpatialSystems,
    variables: Arc<StoredVariables>,
    binlog_enabled: bool,
    /// For a past schema, the memory of the definitions that it does not share with the current schema.
    _reservation: Option<Arc<Reservation>>,
    /// The metadata locks that tables and functions imply, computed on first use.
    pub(crate) implied_locks: Arc<ImpliedLocks>,
}

impl InfoSchema {
    /// A snapshot of these databases, with the default rules for names.
    pub fn new(version: i64, entries: impl IntoIterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)>) -> Self {
        Self::with_name_case(NameCase::default(), version, entries)
    }

    /// A snapshot of version 0, without databases.
    pub fn empty(name_case: NameCase) -> Self {
        Self::with_name_case(name_case, 0, [])
    }

    /// A snapshot of these databases, in a cluster with this `lower_case_table_names`.
    pub fn with_name_case(
        name_case: NameCase,
        version: i64,
        entries: impl IntoIterator<Item = (DatabaseInfo, Vec<Arc<TableInfo>>)>,
    ) -> Self {
        let mut objects = Objects::new(name_case);
        for (info, tables) in entries {
            let database = info.id;
            objects.put_database(info);
            for table in tables {
                objects.put_table(database, table);
            }
        }
        let accounts = Arc::new(AccountSet::default().with_name_case(name_case));
        Self { version, objects: Arc::new(objects), accounts, ..Self::default() }
    }

    /// Returns the rules for the names of databases, tables and aliases.
    pub fn name_case(&self) -> NameCase {
        self.objects.name_case
    }

    /// Returns this snapshot overlaid with a session's temporary tables.
    pub fn with_temporary(
        &self,
        version: i64,
        tables: Arc<Vec<(Arc<DatabaseInfo>, Arc<TableInfo>)>>,
    ) -> Self {
        Self { version, temporary: tables, ..self.clone() }
    }

    /// Returns this snapshot with these procedures, functions and events added.
    #[must_use]
    pub fn with_programs(mut self, programs: Vec<(DatabaseId, Arc<StoredProgram>)>) -> Self {
        for (database, program) in programs {
            self.objects_mut().put_program(database, program);
        }
        self
    }

    /// Returns the procedure, function or event with this name, and its database.
    pub fn program(
        &self,
        database: &str,
        kind: ProgramKind,
        name: &str,
    ) -> Option<(&Arc<DatabaseInfo>, &Arc<StoredProgram>)> {
        let database = &self.database(database)?.info;
        Some((database, self.objects.programs.get(&ProgramKey::new(database.id, kind, name))?))
    }

    /// Returns whether a procedure, function or event has a name that MySQL [cannot
    /// tell](super::collated_name) from `name`.
    pub fn is_program_name_taken(&self, database: &str, kind: ProgramKind, name: &str) -> bool {
        let collated = super::collated_name(name);
        let is_same = |other: &str| {
            if name.is_ascii() && other.is_ascii() {
                other.eq_ignore_ascii_case(name)
            } else {
                super::collated_name(other) == collated
            }
        };
        self.database(database).is_some_and(|entry| {
            self.programs(entry.info.id).any(|program| program.kind() == kind && is_same(&program.name))
        })
    }

    /// Returns the functions, procedures and events of a database, in this order and then by name.
    pub fn programs(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<StoredProgram>> {
        self.objects.programs_of(database)
    }

    /// Returns the functions, procedures and events with this definer, and possibly others.
    pub fn programs_defined_by(&self, user: &str, host: &str) -> impl Iterator<Item = &Arc<StoredProgram>> {
        self.objects.programs_defined_by(NameHash::of(&[user, host]))
    }

    /// Returns the events of all databases.
    pub fn events(&self) -> impl Iterator<Item = (&Arc<DatabaseInfo>, &Arc<StoredProgram>)> {
        let events = self.objects.events.iter();
        events.filter_map(move |(key, event)| Some((&self.database_by_id(key.database)?.info, event)))
    }

    /// Returns whether the events are known to be the same as in `other`, without comparing them.
    pub fn has_same_events(&self, other: &InfoSchema) -> bool {
        self.objects.events.ptr_eq(&other.objects.events)
    }

    /// Returns this snapshot with its accounts replaced.
    #[must_use]
    pub fn with_accounts(self, mut accounts: Arc<AccountSet>) -> Self {
        AccountSet::set_variables(
            &mut accounts,
            self.variables.partial_revokes(),
            self.variables.common_horizon,
        );
        Self { accounts, ..self }
    }

    /// Returns this snapshot with its plan bindings replaced.
    #[must_use]
    pub fn with_bindings(self, bindings: Arc<Bindings>) -> Self {
        Self { bindings, ..self }
    }

    /// Returns this snapshot with its resource groups replaced.
    #[must_use]
    pub fn with_resource_groups(self, resource_groups: Arc<ResourceGroups>) -> Self {
        Self { resource_groups, ..self }
    }

    /// Returns the resource groups.
    pub fn resource_groups(&self) -> &Arc<ResourceGroups> {
        &self.resource_groups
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
    pub fn with_variables(mut self, variables: Arc<StoredVariables>) -> Self {
        self.set_variables(variables);
        self
    }

    fn set_variables(&mut self, variables: Arc<StoredVariables>) {
        AccountSet::set_variables(&mut self.accounts, variables.partial_revokes(), variables.common_horizon);
        self.variables = variables;
    }

    /// Returns the change that turns on `partial_revokes`, unless it is on.
    pub fn enabling_partial_revokes(&self) -> Option<CatalogChange> {
        (!self.variables.partial_revokes()).then(|| {
            let mut variables = StoredVariables::clone(&self.variables);
            variables.revision += 1;
            variables.enable_partial_revokes();
            CatalogChange::PutVariables(Arc::new(variables))
        })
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

    /// Returns this snapshot with a charge that lasts until it and the snapshots derived from it are dropped.
    #[must_use]
    pub fn with_reservation(self, reservation: Reservation) -> Self {
        Self { _reservation: Some(Arc::new(reservation)), ..self }
    }

    /// Returns whether the binary log is enabled.
    pub fn binlog_enabled(&self) -> bool {
        self.binlog_enabled
    }

    /// This snapshot with changes applied.
    pub fn with_changes(&self, version: i64, changes: &[CatalogChange]) -> Self {
        let mut schema = Self { version, implied_locks: Arc::default(), ..self.clone() };
        for change in changes {
            schema.apply(change);
        }
        if changes.iter().any(CatalogChange::is_account_change) {
            Arc::make_mut(&mut schema.accounts).mark_stored(version);
        }
        schema
    }

    fn objects_mut(&mut self) -> &mut Objects {
        Arc::make_mut(&mut self.objects)
    }

    fn apply(&mut self, change: &CatalogChange) {
        match change {
            CatalogChange::PutDatabase(info) => self.objects_mut().put_database(info.clone()),
            CatalogChange::DropDatabase(id) => self.objects_mut().remove_database(*id),
            CatalogChange::PutProgram(database, program) => {
                self.objects_mut().put_program(*database, Arc::clone(program));
            }
            CatalogChange::DropProgram(key) => self.objects_mut().remove_program(key),
            CatalogChange::PutTable(database, table) => {
                self.objects_mut().put_table(*database, Arc::clone(table));
            }
            CatalogChange::DropTable(database, table) | CatalogChange::DetachTable(database, table) => {
                self.objects_mut().detach_table(*database, *table);
            }
            CatalogChange::PutAccount(account) => {
                Arc::make_mut(&mut self.accounts).put(Account::clone(account));
            }
            CatalogChange::DropAccount(name) => {
                Arc::make_mut(&mut self.accounts).remove(name);
            }
            CatalogChange::PutBindings(bindings) => self.bindings = Arc::clone(bindings),
            CatalogChange::PutResourceGroups(groups) => self.resource_groups = Arc::clone(groups),
            CatalogChange::PutSpatialSystems(systems) => self.spatial_systems = systems.clone(),
            CatalogChange::PutVariables(variables) => self.set_variables(Arc::clone(variables)),
            CatalogChange::SetBinlog(enabled) => self.binlog_enabled = *enabled,
            CatalogChange::AssignIds { .. }
            | CatalogChange::DropIndexData(..)
            | CatalogChange::DropData(_)
            | CatalogChange::KeepData(_)
            | CatalogChange::DropPartitions { .. }
            | CatalogChange::TakeFromBin { .. }
            | CatalogChange::Log(_)
            | CatalogChange::PutJob(_) => {}
        }
    }

    /// Returns the schema version.
    pub fn version(&self) -> i64 {
        self.version
    }

    /// Returns the estimated memory of all databases, tables, views, programs and global bindings.
    pub fn definition_bytes(&self) -> usize {
        self.objects.sizes.total_bytes + self.bindings.definition_bytes()
    }

    /// Returns the estimated memory of a database with its tables, views and programs.
    pub fn database_bytes(&self, database: DatabaseId) -> usize {
        self.objects.sizes.database_bytes(database)
    }

    /// Returns a counter of the memory of dropped and replaced definitions. Its difference between two
    /// snapshots of one server bounds what the older snapshot keeps alive. It starts again when the whole
    /// catalog is loaded.
    pub fn retired_bytes(&self) -> usize {
        self.objects.sizes.retired_bytes
    }

    /// Returns the accounts and their privileges.
    pub fn accounts(&self) -> &Arc<AccountSet> {
        &self.accounts
    }

    /// The database with this name.
    pub fn database(&self, name: &str) -> Option<&DatabaseEntry> {
        self.objects.database(name)
    }

    /// The database with this id.
    pub fn database_by_id(&self, id: DatabaseId) -> Option<&DatabaseEntry> {
        self.objects.database_by_id(id)
    }

    /// The table with this name.
    pub fn table(&self, database: &str, table: &str) -> Option<&Arc<TableInfo>> {
        self.temporary(database, table).map(|(_, table)| table).or_else(|| self.permanent(database, table))
    }

    /// Returns the session's temporary table with this name.
    pub fn temporary(&self, database: &str, table: &str) -> Option<&(Arc<DatabaseInfo>, Arc<TableInfo>)> {
        let case = self.name_case();
        self.temporary
            .iter()
            .find(|(info, candidate)| case.same_table((&info.name, &candidate.name), (database, table)))
    }

    /// Returns whether the session sees this table as private: a temporary table, or a table that the session
    /// is filling.
    pub fn is_private(&self, id: TableId) -> bool {
        self.temporary.iter().any(|(_, table)| table.id == id)
    }

    /// Returns the permanent table with this name, ignoring temporary tables.
    pub fn permanent(&self, database: &str, table: &str) -> Option<&Arc<TableInfo>> {
        self.objects.table(database, table)
    }

    /// The table with this id and its database.
    pub fn table_by_id(&self, id: TableId) -> Option<&(Arc<DatabaseInfo>, Arc<TableInfo>)> {
        let find_temporary = || self.temporary.iter().find(|(_, table)| table.id == id);
        self.objects.by_id.get(&id).or_else(find_temporary)
    }

    /// Returns the table that has this ID, or a partition with it.
    pub fn owner_of(&self, physical: TableId) -> Option<&TableEntry> {
        self.table_by_id(physical).or_else(|| self.tables_with(TableKey::Partition(physical)).next())
    }

    /// Returns the permanent tables with this key, ordered by ID. Hashes can collide, so the caller must
    /// compare names.
    pub fn tables_with(&self, key: TableKey) -> impl Iterator<Item = &TableEntry> {
        self.objects.tables_between(key, key)
    }

    /// Returns the permanent tables that a schema version after `version` has created or changed.
    pub fn tables_changed_since(&self, version: i64) -> impl Iterator<Item = &TableEntry> {
        self.objects.tables_between(TableKey::Version(version.saturating_add(1)), TableKey::Version(i64::MAX))
    }

    /// Returns all tables with their databases, in unspecified order. There may be hundreds of thousands, so
    /// statements and periodic tasks use [`InfoSchema::tables_with`] instead.
    pub fn all_tables(&self) -> impl Iterator<Item = (&Arc<DatabaseInfo>, &Arc<TableInfo>)> {
        self.objects.by_id.values().map(|(database, table)| (database, table))
    }

    /// All databases in the order of the [keys](NameCase::database_key) of their names.
    pub fn databases(&self) -> impl Iterator<Item = &DatabaseEntry> {
        self.objects.databases.values()
    }

    /// Returns the databases whose names are not [plain](super::is_plain_name).
    pub fn unusual_databases(&self) -> impl Iterator<Item = &DatabaseEntry> {
        self.objects.unusual_databases.iter().filter_map(move |name| self.objects.databases.get(name))
    }
}

/// Returns the first of the items whose state is [closest to public](SchemaState::distance_from_public).
pub(super) fn prefer_public<T>(
    items: impl Iterator<Item = T>,
    state: impl Fn(&T) -> SchemaState,
) -> Option<T> {
    items.min_by_key(|item| state(item).distance_from_public())
}
