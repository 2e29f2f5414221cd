//! Schema diffs: the records changed by each recent schema version, so that servers can reload incrementally.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_auth::AccountName;
use rutile_base::Reservation;
use rutile_client::{ScanOptions, Snapshot};
use rutile_cluster::records;
use rutile_error::Result;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, LoggedStatement, ProgramKey, TableId};
use serde::{Deserialize, Serialize};

use super::definitions::contents;
use crate::meta;

/// Number of schema diffs retained. A server that is further behind does a full reload.
pub const VERSIONS_MAX: i64 = 65_536;
/// Numbers of tables and of programs that are read together. One record can take many megabytes, and is
/// charged only after it has been read.
const BATCH_TABLES: usize = 32;
const BATCH_PROGRAMS: usize = 8;

/// The records written or deleted by one schema version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaDiff {
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    databases: BTreeSet<i64>,
    /// Pairs of database ID and table ID.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    tables: BTreeSet<(i64, i64)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    programs: BTreeSet<ProgramKey>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) accounts: BTreeSet<AccountName>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    spatial_systems: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    variables: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) bindings: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) resource_groups: bool,
    /// Set if this version enables or disables the binary log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binlog: Option<bool>,
    /// The statements that take effect in this version. Empty while the binary log is disabled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logged: Vec<LoggedStatement>,
}

impl SchemaDiff {
    /// Collects the records that `changes` write or delete. Tables of a dropped database are implied.
    pub fn from_changes(changes: &[CatalogChange]) -> SchemaDiff {
        let mut diff = SchemaDiff::default();
        for change in changes {
            match change {
                CatalogChange::PutDatabase(info) => drop(diff.databases.insert(info.id.0)),
                CatalogChange::DropDatabase(id) => drop(diff.databases.insert(id.0)),
                CatalogChange::PutTable(database, table) => {
                    diff.tables.insert((database.0, table.id.0));
                }
                CatalogChange::DropTable(database, table) | CatalogChange::DetachTable(database, table) => {
                    diff.tables.insert((database.0, table.0));
                }
                CatalogChange::PutProgram(database, program) => {
                    diff.programs.insert(ProgramKey::new(*database, program.kind(), &program.name));
                }
                CatalogChange::DropProgram(key) => drop(diff.programs.insert(key.clone())),
                CatalogChange::PutSpatialSystems(_) => diff.spatial_systems = true,
                CatalogChange::PutVariables(_) => diff.variables = true,
                CatalogChange::Log(statement) => diff.logged.push(LoggedStatement::clone(statement)),
                CatalogChange::SetBinlog(enabled) => diff.binlog = Some(*enabled),
                CatalogChange::PutAccount(account) => drop(diff.accounts.insert(account.name.clone())),
                CatalogChange::DropAccount(name) => drop(diff.accounts.insert(name.clone())),
                CatalogChange::PutBindings(_) => diff.bindings = true,
                CatalogChange::PutResourceGroups(_) => diff.resource_groups = true,
                CatalogChange::AssignIds { .. }
                | CatalogChange::DropData(_)
                | CatalogChange::KeepData(_)
                | CatalogChange::DropPartitions { .. }
                | CatalogChange::TakeFromBin { .. }
                | CatalogChange::DropIndexData(..)
                | CatalogChange::PutJob(_) => {}
            }
        }
        diff
    }

    /// Adds the records of a later diff, without its statements.
    fn merge(&mut self, later: SchemaDiff) {
        self.databases.extend(later.databases);
        self.tables.extend(later.tables);
        self.programs.extend(later.programs);
        self.accounts.extend(later.accounts);
        self.spatial_systems |= later.spatial_systems;
        self.variables |= later.variables;
        self.bindings |= later.bindings;
        self.resource_groups |= later.resource_groups;
        self.binlog = later.binlog.or(self.binlog);
    }

    /// Adds the tables and programs that the diff only implies: the contents, in `snapshot`, of the databases
    /// that were dropped between `snapshot` and `later`.
    pub(crate) async fn add_dropped_contents(
        &mut self,
        snapshot: &Snapshot,
        later: &InfoSchema,
    ) -> Result<()> {
        for database in self.databases.clone() {
            if later.database_by_id(DatabaseId(database)).is_none() {
                let (tables, programs) = contents(snapshot, DatabaseId(database)).await?;
                self.tables.extend(tables.into_iter().map(|table| (database, table.0)));
                self.programs.extend(programs);
            }
        }
        Ok(())
    }

    /// Returns the changes that give the diff's records the values that they have in `snapshot`, except for
    /// accounts, bindings and resource groups. Adds the memory of the definitions to `reservation`.
    pub(crate) async fn read_changes(
        &self,
        snapshot: &Snapshot,
        reservation: &mut Reservation,
    ) -> Result<Vec<CatalogChange>> {
        let mut changes = Vec::new();
        let mut puts = Vec::new();
        let databases: Vec<DatabaseId> = self.databases.iter().copied().map(DatabaseId).collect();
        for (id, info) in meta::get_databases(snapshot, databases.into_iter()).await? {
            match info {
                Some(info) => puts.push(CatalogChange::PutDatabase(info)),
                None => changes.push(CatalogChange::DropDatabase(id)),
            }
        }
        let tables: Vec<(DatabaseId, TableId)> =
            self.tables.iter().map(|(database, table)| (DatabaseId(*database), TableId(*table))).collect();
        for batch in tables.chunks(BATCH_TABLES) {
            for ((database, id), table) in meta::get_tables(snapshot, batch.to_vec()).await? {
                match table {
                    Some(table) => {
                        reservation.grow(table.definition_bytes())?;
                        puts.push(CatalogChange::PutTable(database, Arc::new(table.shared())));
                    }
                    None => changes.push(CatalogChange::DetachTable(database, id)),
                }
            }
        }
        let programs: Vec<ProgramKey> = self.programs.iter().cloned().collect();
        for batch in programs.chunks(BATCH_PROGRAMS) {
            for (key, program) in meta::get_programs(snapshot, batch.to_vec()).await? {
                match program {
                    Some(program) => {
                        reservation.grow(program.definition_bytes())?;
                        puts.push(CatalogChange::PutProgram(key.database, program));
                    }
                    None => changes.push(CatalogChange::DropProgram(key)),
                }
            }
        }
        if self.spatial_systems {
            puts.push(CatalogChange::PutSpatialSystems(meta::spatial_systems(snapshot).await?));
        }
        if self.variables {
            puts.push(CatalogChange::PutVariables(meta::variables(snapshot).await?));
        }
        // Apply removals first, because a name may have moved from one object to another.
        changes.extend(puts);
        changes.extend(self.binlog.map(CatalogChange::SetBinlog));
        Ok(changes)
    }
}

/// Returns the merged diffs of the versions after `older` up to `newer`, or `None` if `snapshot` does not
/// have all of them or `older` is the empty catalog.
///
/// # Errors
///
/// Fails if the diffs cannot be read or decoded.
pub async fn between(snapshot: &Snapshot, older: i64, newer: i64) -> Result<Option<SchemaDiff>> {
    if older <= 0 || newer - older > VERSIONS_MAX {
        return Ok(None);
    }
    let mut merged = SchemaDiff::default();
    if older >= newer {
        return Ok(Some(merged));
    }
    // The logged statements can be long, so the diffs are read page by page.
    let key_after = |version: i64| records::id_key(meta::SCHEMA_DIFF_PREFIX, &[version + 1]);
    let mut scanner =
        snapshot.scan(KeyRange::new(key_after(older), key_after(newer)), ScanOptions::default());
    let mut reached = older;
    while let Some(page) = scanner.next_page().await? {
        for pair in page {
            merged.merge(records::decode(&pair.key, &pair.value)?);
            reached += 1;
        }
    }
    Ok((reached == newer).then_some(merged))
}
