//! Limits on the memory of definitions, which every SQL server holds in full.
//!
//! Only a change that makes the catalog or a database larger is refused. Dropping therefore always works, and
//! so does loading a catalog that is over a limit. A schema job
//! [reserves](rutile_schema::model::TableChange::reserved_bytes) its room in its first step.

use rutile_error::{Error, Result};
use rutile_proto::release::Release;
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema};

use super::Catalog;
use crate::meta::replica::ReplicaAccess;
use crate::service::leased_locks as liveness;

/// The variable that limits the definitions of all databases together.
pub const TOTAL_VARIABLE: &str = "rutile_definitions_max_bytes";
/// The variable that limits the definitions of each database.
pub const DATABASE_VARIABLE: &str = "rutile_database_definitions_max_bytes";

/// The release from which the limits apply.
const FIRST_RELEASE: Release = Release(0, 6, 0);

/// Returns whether the limits apply, which they do once the upgrade is finalized.
pub fn are_enabled() -> bool {
    Release::enabled() >= FIRST_RELEASE
}

/// The values of [`TOTAL_VARIABLE`] and [`DATABASE_VARIABLE`].
#[derive(Debug, Clone, Copy, Default)]
pub struct DefinitionLimits {
    pub total_bytes: usize,
    pub database_bytes: usize,
}

/// Checks a size that changes from `old_bytes` to `bytes`. `database` is `None` for the total.
fn check_growth(
    limits: DefinitionLimits,
    database: Option<&str>,
    old_bytes: usize,
    bytes: usize,
) -> Result<()> {
    let (variable, bytes_max) = match database {
        Some(_) => (DATABASE_VARIABLE, limits.database_bytes),
        None => (TOTAL_VARIABLE, limits.total_bytes),
    };
    if bytes <= old_bytes.max(bytes_max) {
        return Ok(());
    }
    let scope = database.map_or_else(|| "all databases".to_owned(), |name| format!("database '{name}'"));
    Err(Error::DefinitionLimitReached { scope, bytes, variable, bytes_max })
}

/// Returns whether a change starts a job that makes its table smaller, such as DROP INDEX.
fn starts_shrinking_job(change: &CatalogChange) -> bool {
    let CatalogChange::PutJob(job) = change else { return false };
    job.work.as_ref().is_some_and(|work| work.target.definition_bytes() < work.old.definition_bytes())
}

impl Catalog {
    /// Sets the limits on definitions. A limit of 0 stands for its default.
    pub fn configure_definition_limits(&self, limits: DefinitionLimits) {
        *self.definition_limits.lock() = limits;
    }

    /// Returns the limits in effect. By default, all definitions may take a quarter of the smallest
    /// `memory-limit` among the SQL servers, and one database a quarter of the total: cloning or dropping it
    /// takes several times its size.
    pub fn definition_limits(&self) -> DefinitionLimits {
        let mut limits = *self.definition_limits.lock();
        if limits.total_bytes == 0 {
            limits.total_bytes = self.default_total_bytes();
        }
        if limits.database_bytes == 0 {
            limits.database_bytes = limits.total_bytes / 4;
        }
        limits
    }

    fn default_total_bytes(&self) -> usize {
        self.peers().memory_limit_bytes_min() / 4
    }

    /// Returns the limits for the current task. The replication job has none, because its source has already
    /// made the change.
    fn enforced_limits(&self) -> Option<DefinitionLimits> {
        let is_applier = matches!(liveness::session_replica_access(), Some(ReplicaAccess::Apply(_)));
        (are_enabled() && !is_applier).then(|| self.definition_limits())
    }

    /// Checks that `bytes` of definitions could be added to a database, which need not exist yet. This lets
    /// expensive work fail early; the commit checks again.
    ///
    /// # Errors
    ///
    /// Returns `DefinitionLimitReached` if there is no room.
    pub fn check_room(&self, schema: &InfoSchema, database: &str, bytes: usize) -> Result<()> {
        let Some(limits) = self.enforced_limits() else { return Ok(()) };
        let total_bytes = schema.definition_bytes();
        check_growth(limits, None, total_bytes, total_bytes + bytes)?;
        let database_bytes =
            schema.database(database).map_or(0, |entry| schema.database_bytes(entry.info.id));
        check_growth(limits, Some(database), database_bytes, database_bytes + bytes)
    }

    /// Checks the `changes` that lead from `old` to `new` against the limits.
    pub(super) fn check_definition_limits(
        &self,
        old: &InfoSchema,
        new: &InfoSchema,
        changes: &[CatalogChange],
    ) -> Result<()> {
        let Some(limits) = self.enforced_limits() else { return Ok(()) };
        check_growth(limits, None, old.definition_bytes(), new.definition_bytes())?;
        let check_database = |id: DatabaseId, bytes: usize| {
            let name = new.database_by_id(id).map_or("", |entry| entry.info.name.as_str());
            check_growth(limits, Some(name), old.database_bytes(id), bytes)
        };
        for change in changes {
            match change {
                CatalogChange::PutTable(id, _) | CatalogChange::PutProgram(id, _) => {
                    check_database(*id, new.database_bytes(*id))?
                }
                // A later step of this job may move its table to another database.
                CatalogChange::PutJob(job) => {
                    if let Some(work) = &job.work
                        && let Some(target) = old.database(&work.database).map(|entry| entry.info.id)
                        && old.table_by_id(work.old.id).is_some_and(|(source, _)| source.id != target)
                    {
                        check_database(target, old.database_bytes(target) + work.target.definition_bytes())?;
                    }
                }
                _ => {}
            }
        }
        let is_drop =
            new.definition_bytes() < old.definition_bytes() || changes.iter().any(starts_shrinking_job);
        // The later steps and the rollback of a change must not fail.
        let continues_change = changes.iter().any(|change| match change {
            CatalogChange::PutTable(_, table) => {
                old.table_by_id(table.id).is_some_and(|(_, old)| old.change.is_some())
            }
            _ => false,
        });
        if is_drop || continues_change { Ok(()) } else { self.check_retained(limits, new, changes) }
    }

    /// Refuses new definitions while a server [retains](super::retained) too many old definitions.
    fn check_retained(
        &self,
        limits: DefinitionLimits,
        new: &InfoSchema,
        changes: &[CatalogChange],
    ) -> Result<()> {
        // Caches retain some definitions too, so a limit below the default does not apply.
        let total_bytes_max = limits.total_bytes.max(self.default_total_bytes());
        let database_bytes_max = limits.database_bytes.max(total_bytes_max / 2);
        let mut servers = self.peers().retained_sizes();
        servers.push(self.retained.sizes());
        for change in changes {
            let (CatalogChange::PutTable(id, _) | CatalogChange::PutProgram(id, _)) = change else {
                continue;
            };
            let Some(database) = new.database_by_id(*id) else { continue };
            for sizes in &servers {
                let bytes = sizes.database_bytes.get(&database.info.name).copied().unwrap_or(0);
                if bytes > database_bytes_max {
                    return Err(Error::OldDefinitionsInUse { bytes, variable: DATABASE_VARIABLE });
                }
                if sizes.total_bytes > total_bytes_max {
                    return Err(Error::OldDefinitionsInUse {
                        bytes: sizes.total_bytes,
                        variable: TOTAL_VARIABLE,
                    });
                }
            }
        }
        Ok(())
    }
}
