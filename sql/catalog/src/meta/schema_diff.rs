//! Schema diffs: the records changed by each recent schema version, so that servers can reload incrementally.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_client::Snapshot;
use serde::{Deserialize, Serialize};

use crate::meta;
use crate::model::{CatalogChange, DatabaseId, InfoSchema, LoggedStatement, ProgramKey, TableId};
use rutile_error::Result;

/// Number of schema diffs retained. A server that is further behind does a full reload.
pub const VERSIONS_MAX: i64 = 256;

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
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    spatial_systems: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    variables: bool,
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
                CatalogChange::PutAccount(_)
                | CatalogChange::DropAccount(_)
                | CatalogChange::PutBindings(_)
                | CatalogChange::DropData(_)
                | CatalogChange::KeepData(_)
                | CatalogChange::DropIndexData(..)
                | CatalogChange::PutJob(_) => {}
            }
        }
        diff
    }
}

/// Returns the latest version in `snapshot` and the changes that lead to it from `cached`, or `None` if
/// `cached` is too old.
///
/// # Errors
///
/// Fails if the catalog records cannot be read or decoded.
pub async fn changes_since(
    cached: &InfoSchema,
    snapshot: &Snapshot,
) -> Result<Option<(i64, Vec<CatalogChange>)>> {
    let latest = meta::latest_version(snapshot).await?;
    let versions_behind = latest - cached.version();
    if cached.version() <= 0 || !(0..=VERSIONS_MAX).contains(&versions_behind) {
        return Ok(None);
    }
    let Some(versions) = meta::schema_diffs(snapshot, cached.version() + 1..=latest).await? else {
        return Ok(None);
    };
    let databases: BTreeSet<i64> = versions.iter().flat_map(|diff| &diff.databases).copied().collect();
    let tables: BTreeSet<(i64, i64)> = versions.iter().flat_map(|diff| &diff.tables).copied().collect();
    let (mut changes, mut puts) = (Vec::new(), Vec::new());
    for (id, info) in meta::get_databases(snapshot, databases.into_iter().map(DatabaseId)).await? {
        match info {
            Some(info) => puts.push(CatalogChange::PutDatabase(info)),
            None => changes.push(CatalogChange::DropDatabase(id)),
        }
    }
    let tables = tables.into_iter().map(|(database, table)| (DatabaseId(database), TableId(table)));
    for ((database, id), table) in meta::get_tables(snapshot, tables).await? {
        match table {
            Some(table) => puts.push(CatalogChange::PutTable(database, Arc::new(table))),
            None => changes.push(CatalogChange::DetachTable(database, id)),
        }
    }
    let programs: BTreeSet<&ProgramKey> = versions.iter().flat_map(|diff| &diff.programs).collect();
    for (key, program) in meta::get_programs(snapshot, programs.into_iter().cloned().collect()).await? {
        match program {
            Some(program) => puts.push(CatalogChange::PutProgram(key.database, program)),
            None => changes.push(CatalogChange::DropProgram(key)),
        }
    }
    if versions.iter().any(|diff| diff.spatial_systems) {
        puts.push(CatalogChange::PutSpatialSystems(meta::spatial_systems(snapshot).await?));
    }
    if versions.iter().any(|diff| diff.variables) {
        puts.push(CatalogChange::PutVariables(meta::variables(snapshot).await?));
    }
    // Apply removals first, because a name may have moved from one object to another.
    changes.extend(puts);
    changes.extend(versions.iter().filter_map(|diff| diff.binlog).map(CatalogChange::SetBinlog));
    Ok(Some((latest, changes)))
}
