//! Builds schema snapshots from the stored catalog.
//!
//! A [schema diff](crate::meta::schema_diff) only names records, so it leads from either of two versions to
//! the other. A snapshot is therefore derived from the cached snapshot, whose memory it shares. All
//! definitions are read only at startup, and when a diff is no longer retained.

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::{Client, Snapshot};
use rutile_cluster::schema_use::private_version;
use rutile_error::Result;
use rutile_schema::model::{CatalogChange, InfoSchema, TableAccess, TableInfo, TableKey};
use rutile_schema::system_schema;

use super::Catalog;
use crate::meta::{self, compute, schema_diff};

/// Number of changes that are applied without leaving the current thread, which may have a lease to renew.
const INLINE_CHANGES_MAX: usize = 1024;

/// The party that needs the schema of another time.
#[derive(Clone, Copy)]
enum Reader {
    /// A statement. Statements load one at a time.
    Client,
    /// A task such as the binary log or a backup, which must not wait behind the clients.
    Server,
}

impl Catalog {
    /// Applies the schema diffs since the cached version, or does a full reload.
    pub(super) fn reload<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // In the other order, a concurrent change could make `cached` newer than the snapshot, which
            // means a full load.
            let cached = self.snapshot();
            let snapshot = client.snapshot(client.timestamp().await?);
            let version = meta::latest_version(&snapshot).await?;
            self.load(&cached, &snapshot, version).await
        })
    }

    /// Installs the catalog of `snapshot`, which has `version`. It is derived from `cached` if possible.
    pub(super) fn load<'a>(
        &'a self,
        cached: &'a InfoSchema,
        snapshot: &'a Snapshot,
        version: i64,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let diff = if version >= cached.version() {
                schema_diff::between(snapshot, cached.version(), version).await?
            } else {
                None
            };
            let reservation = &mut Reservation::unlimited();
            let mut schema = match &diff {
                Some(diff) => {
                    let changes = diff.read_changes(snapshot, reservation).await?;
                    self.retained.record(cached, &changes);
                    apply(cached, version, changes).await?
                }
                None => {
                    let schema = load_objects(snapshot, reservation).await?;
                    let schema = schema.with_binlog(meta::binlog::is_enabled(snapshot).await?);
                    let schema = schema.with_spatial_systems(meta::spatial_systems(snapshot).await?);
                    schema.with_variables(meta::variables(snapshot).await?)
                }
            };
            schema.check_table_forms()?;
            if diff.as_ref().is_none_or(|diff| diff.bindings) {
                schema = schema.with_bindings(meta::bindings(snapshot).await?);
            }
            if diff.as_ref().is_none_or(|diff| diff.resource_groups) {
                schema = schema.with_resource_groups(meta::resource_groups(snapshot).await?);
            }
            let changed_accounts = diff.map(|diff| diff.accounts).unwrap_or_default();
            let accounts = meta::accounts(snapshot, cached.accounts(), changed_accounts).await?;
            self.install(schema.with_accounts(accounts));
            if version > cached.version() {
                self.metadata_locks.outdated().notify_one();
            }
            Ok(())
        })
    }

    /// Returns a schema with exactly the databases, tables and programs of `snapshot`. Its other contents,
    /// such as the accounts, are unspecified.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub async fn schema_at(&self, snapshot: &Snapshot) -> Result<InfoSchema> {
        let cached = self.snapshot();
        self.derive(&cached, snapshot, Reader::Server, &mut Reservation::unlimited()).await
    }

    /// Like [`Catalog::schema_at`], for a client's statement. The definitions that differ from the current
    /// definitions are charged to `memory` while the schema exists.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded, or exceeds the memory quota.
    pub async fn charged_schema_at(
        &self,
        snapshot: &Snapshot,
        memory: &Arc<MemoryTracker>,
    ) -> Result<InfoSchema> {
        let cached = self.snapshot();
        let mut reservation = memory.reserve();
        let schema = self.derive(&cached, snapshot, Reader::Client, &mut reservation).await?;
        schema.check_table_forms()?;
        Ok(schema.with_reservation(reservation))
    }

    /// Returns the schema of `snapshot`, with the current accounts and variables. No table in the result is
    /// marked as being changed, because the change would never end in this schema. The definitions that
    /// differ from the current definitions are charged to `memory` while the schema exists.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub(crate) async fn settled_schema_at(
        &self,
        snapshot: &Snapshot,
        memory: &Arc<MemoryTracker>,
    ) -> Result<Arc<InfoSchema>> {
        let current = self.snapshot();
        let mut reservation = memory.reserve();
        let schema = self.derive(&current, snapshot, Reader::Client, &mut reservation).await?;
        schema.check_table_forms()?;
        if schema.version() == current.version()
            && current.tables_with(TableKey::Changing).all(|(_, table)| table.access() == TableAccess::All)
            && current.tables_with(TableKey::Unpublished).next().is_none()
        {
            return Ok(current);
        }
        let mut changes = Vec::new();
        for (database, table) in schema.tables_with(TableKey::Changing) {
            changes.push(table.undo_change(database.id));
        }
        for (database, table) in schema.tables_with(TableKey::Unpublished) {
            changes.push(CatalogChange::DropTable(database.id, table.id));
        }
        let schema = schema.with_changes(private_version(), &changes).with_reservation(reservation);
        let schema = schema.with_variables(Arc::clone(current.variables()));
        Ok(Arc::new(schema.with_accounts(Arc::clone(current.accounts()))))
    }

    /// Returns the objects of `snapshot`, derived from `cached` if possible.
    fn derive<'a>(
        &'a self,
        cached: &'a InfoSchema,
        snapshot: &'a Snapshot,
        reader: Reader,
        reservation: &'a mut Reservation,
    ) -> BoxFuture<'a, Result<InfoSchema>> {
        Box::pin(async move {
            let version = meta::latest_version(snapshot).await?;
            if version == cached.version() {
                return Ok(cached.clone());
            }
            let _loading = match reader {
                Reader::Client => Some(self.past_load_lock.lock().await),
                Reader::Server => None,
            };
            let latest = self.client.snapshot(self.client.timestamp().await?);
            let older = version.min(cached.version());
            let newer = version.max(cached.version());
            let Some(mut diff) = schema_diff::between(&latest, older, newer).await? else {
                return load_objects(snapshot, reservation).await;
            };
            if version == older {
                diff.add_dropped_contents(snapshot, cached).await?;
            }
            let changes = diff.read_changes(snapshot, reservation).await?;
            if changes.iter().any(|change| drops_system_tables(cached, change)) {
                return load_objects(snapshot, reservation).await;
            }
            apply(cached, version, changes).await
        })
    }
}

/// Returns whether `change` removes a stored database that also holds system tables, which no diff restores.
fn drops_system_tables(schema: &InfoSchema, change: &CatalogChange) -> bool {
    let CatalogChange::DropDatabase(id) = change else { return false };
    schema.database_by_id(*id).is_some_and(|dropped| {
        system_schema::databases().any(|(system, _)| system.name.eq_ignore_ascii_case(&dropped.info.name))
    })
}

async fn apply(schema: &InfoSchema, version: i64, changes: Vec<CatalogChange>) -> Result<InfoSchema> {
    if changes.len() <= INLINE_CHANGES_MAX {
        return Ok(schema.with_changes(version, &changes));
    }
    let schema = schema.clone();
    compute(move || Ok(schema.with_changes(version, &changes))).await
}

/// Reads all databases, tables and programs.
async fn load_objects(snapshot: &Snapshot, reservation: &mut Reservation) -> Result<InfoSchema> {
    let loaded = meta::load_charged(snapshot, reservation).await?;
    let programs = meta::programs(snapshot, reservation).await?;
    let build = move || {
        let freeze =
            |tables: Vec<TableInfo>| -> Vec<Arc<TableInfo>> { tables.into_iter().map(Arc::new).collect() };
        let stored = loaded.databases.into_iter().map(|(info, tables)| (info, freeze(tables)));
        let databases = system_schema::databases_with(loaded.name_case).chain(stored);
        Ok(InfoSchema::with_name_case(loaded.name_case, loaded.version, databases).with_programs(programs))
    };
    compute(build).await
}
