//! Schema diffs: the records changed by each recent schema version, so that servers can reload incrementally.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_client::Snapshot;
use serde::{Deserialize, Serialize};

use crate::meta;
use crate::model::{Change, DatabaseId, InfoSchema, TableId};
use rutile_error::Result;

/// Number of schema diffs retained. A server that is further behind does a full reload.
pub const VERSIONS_MAX: i64 = 256;

/// The records written or deleted by one schema version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Touched {
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    databases: BTreeSet<i64>,
    /// Pairs of database ID and table ID.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    tables: BTreeSet<(i64, i64)>,
}

impl Touched {
    /// Collects the records that `changes` write or delete. Tables of a dropped database are implied.
    pub fn by(changes: &[Change]) -> Touched {
        let mut touched = Touched::default();
        for change in changes {
            match change {
                Change::PutDatabase(info) => drop(touched.databases.insert(info.id.0)),
                Change::DropDatabase(id) => drop(touched.databases.insert(id.0)),
                Change::PutTable(database, table) => drop(touched.tables.insert((database.0, table.id.0))),
                Change::DropTable(database, table) | Change::ForgetTable(database, table) => {
                    touched.tables.insert((database.0, table.0));
                }
                Change::PutAccount(_)
                | Change::DropAccount(_)
                | Change::PutBindings(_)
                | Change::DropData(_)
                | Change::KeepData(_)
                | Change::DropIndexData(..)
                | Change::PutJob(_) => {}
            }
        }
        touched
    }
}

/// Returns the latest version in `snapshot` and the changes that lead to it from `cached`, or `None` if
/// `cached` is too old.
///
/// # Errors
///
/// Fails if the catalog records cannot be read or decoded.
pub async fn since(known: &InfoSchema, snapshot: &Snapshot) -> Result<Option<(i64, Vec<Change>)>> {
    let newest = meta::newest_version(snapshot).await?;
    let behind = newest - known.version();
    if known.version() <= 0 || !(0..=VERSIONS_MAX).contains(&behind) {
        return Ok(None);
    }
    let Some(versions) = meta::touched(snapshot, known.version() + 1..=newest).await? else {
        return Ok(None);
    };
    let databases: BTreeSet<i64> = versions.iter().flat_map(|touched| &touched.databases).copied().collect();
    let tables: BTreeSet<(i64, i64)> = versions.iter().flat_map(|touched| &touched.tables).copied().collect();
    let (mut gone, mut there) = (Vec::new(), Vec::new());
    for (id, info) in meta::databases_of(snapshot, databases.into_iter().map(DatabaseId)).await? {
        match info {
            Some(info) => there.push(Change::PutDatabase(info)),
            None => gone.push(Change::DropDatabase(id)),
        }
    }
    let tables = tables.into_iter().map(|(database, table)| (DatabaseId(database), TableId(table)));
    for ((database, id), table) in meta::tables_of(snapshot, tables).await? {
        match table {
            Some(table) => there.push(Change::PutTable(database, Arc::new(table))),
            None => gone.push(Change::ForgetTable(database, id)),
        }
    }
    // Apply removals first, because a name may have moved from one object to another.
    gone.extend(there);
    Ok(Some((newest, gone)))
}
