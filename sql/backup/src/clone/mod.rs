//! CREATE DATABASE … CLONE and CREATE TABLE … CLONE: a restore from a snapshot of the cluster instead of a
//! backup.
//!
//! A clone is a DDL job. Its first catalog change allocates the new table IDs and registers them as garbage,
//! and its last change publishes all objects. In between, `copy` moves the data under the new IDs. The job
//! record holds only the source, the timestamps and the IDs, from which any server derives the same
//! [`ClonePlan`] and resumes the `job`.

mod copy;
mod job;

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_catalog::history::History;
use rutile_catalog::{Catalog, gc};
use rutile_ddl::definition::create_table::check_table_name;
use rutile_ddl::job_context::{JobHost, job_settings};
use rutile_ddl::locks;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_schema::model::job::{CloneWork, DdlJob, Interruptions, JobState};
use rutile_schema::model::{CatalogChange, InfoSchema, SchemaState, StoredProgram, TableInfo, TableKind};

use self::job::CloneRunner;
pub use self::job::Clones;
use crate::scope::BackupScope;
use crate::target::{CopyKind, Renaming, RestoreTarget};

/// A database, or one of its tables.
#[derive(Clone, Copy)]
pub struct CloneName<'a> {
    pub database: &'a str,
    pub table: Option<&'a str>,
}

impl CloneName<'_> {
    /// Returns the estimated memory of the definitions that this names, or 0 if there are none.
    pub fn definition_bytes(self, schema: &InfoSchema) -> usize {
        match self.table {
            Some(name) => schema.permanent(self.database, name).map_or(0, |table| table.definition_bytes()),
            None => schema.database(self.database).map_or(0, |entry| schema.database_bytes(entry.info.id)),
        }
    }

    /// Checks that a clone can be created under this name.
    ///
    /// # Errors
    ///
    /// Returns `DbCreateExists` or `TableExists` if the name is taken, or fails if it is invalid.
    pub fn check_available(self, schema: &InfoSchema) -> Result<()> {
        let db = self.database.to_owned();
        match (schema.database(self.database), self.table) {
            (Some(_), None) => Err(Error::DbCreateExists { db }),
            // MySQL reserves this name in every letter case.
            (None, None) if db.eq_ignore_ascii_case("performance_schema") => Err(Error::WrongDbName { db }),
            (None, None) => check_table_name(self.database).map_err(|_| Error::WrongDbName { db }),
            (None, Some(_)) => Err(Error::BadDb { db }),
            (Some(entry), Some(_)) if entry.info.id.0 < 0 => {
                Err(Error::not_supported("CLONE into a system database"))
            }
            (Some(_), Some(table)) if schema.permanent(self.database, table).is_some() => {
                Err(Error::TableExists { table: table.to_owned() })
            }
            (Some(_), Some(table)) => check_table_name(table),
        }
    }
}

/// The objects that a clone creates.
pub struct ClonePlan(RestoreTarget);

impl ClonePlan {
    /// Selects the objects of `source` in `schema`, and renames them.
    ///
    /// # Errors
    ///
    /// Fails if the source is missing, is a view, or belongs to the system.
    pub fn new(schema: &InfoSchema, source: CloneName<'_>, target: CloneName<'_>) -> Result<ClonePlan> {
        let case = schema.name_case();
        let scope = BackupScope::single(case, source.database, source.table);
        scope.check(schema)?;
        if let Some(table) = source.table.and_then(|name| schema.permanent(source.database, name))
            && table.kind != TableKind::Base
        {
            let name = format!("{}.{}", source.database, table.name);
            return Err(Error::WrongObject { name, expected: "BASE TABLE" });
        }
        if scope.names_system_object(schema) {
            return Err(Error::not_supported("CLONE of a system database"));
        }
        let renaming =
            Renaming { database: target.database.to_owned(), table: target.table.map(str::to_owned) };
        RestoreTarget::select(schema, &scope, Some(&renaming), case, CopyKind::Clone).map(ClonePlan)
    }

    /// Returns each table and view, and its copy.
    pub fn tables(&self) -> impl Iterator<Item = (&TableInfo, &TableInfo)> {
        self.0.tables.iter().map(|table| (&*table.old, &table.new))
    }

    /// Returns the routines and events of the copy.
    pub fn programs(&self) -> impl Iterator<Item = &StoredProgram> {
        self.0.programs.iter().map(|(_, program)| &**program)
    }

    /// Checks that neither the source's data nor that of the copy has been purged.
    async fn check_intact(&self, catalog: &Catalog) -> Result<()> {
        let mut ids = Vec::new();
        for table in &self.0.tables {
            ids.extend(table.old.physical_ids());
            ids.extend(table.new.physical_ids());
        }
        if gc::is_intact(catalog, &ids).await? {
            Ok(())
        } else {
            Err(clone_error("data that it needs has been purged"))
        }
    }
}

/// An authorized CLONE statement.
pub struct CloneRequest<'a> {
    pub source: CloneName<'a>,
    pub target: CloneName<'a>,
    pub plan: ClonePlan,
    /// The state that is copied.
    pub history: &'a History,
    /// Whether the statement has `AS OF TIMESTAMP`.
    pub is_past: bool,
}

/// Submits the job of a clone and waits for it to end. The job continues if the client disconnects, and is
/// rolled back by KILL.
///
/// # Errors
///
/// Fails if the name of the copy is taken, or returns the error that made the job roll back.
pub fn create<'a>(
    request: CloneRequest<'a>,
    ctx: &'a StatementContext,
    catalog: &'a Arc<Catalog>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let CloneRequest { source, target, mut plan, history, is_past } = request;
        let lock_owner = Arc::clone(locks::new_set(ctx)?.owner());
        let commit_ts = ctx.client.ingest_timestamp().await?;
        let kind = if target.table.is_some() { "clone table" } else { "clone database" };
        let mut submitted = None;
        catalog
            .change(|schema, ids| {
                submitted = None;
                target.check_available(schema)?;
                catalog.check_room(schema, target.database, source.definition_bytes(&history.schema))?;
                let first_id = ids.next_id();
                let end_id = plan.0.renumber(first_id);
                ids.skip_to(end_id);
                let work = CloneWork {
                    database: source.database.to_owned(),
                    table: source.table.map(str::to_owned),
                    read_ts: history.ts().0,
                    is_past,
                    commit_ts: commit_ts.0,
                    ids: first_id..end_id,
                    log_bin: ctx.settings.log_bin,
                    settings: job_settings(ctx),
                    interruptions: Interruptions::default(),
                };
                let job = DdlJob {
                    database: target.database.to_owned(),
                    table: target.table.unwrap_or_default().to_owned(),
                    state: JobState::Running,
                    schema_state: SchemaState::WriteReorganization,
                    ended_ms: None,
                    cloning: Some(Arc::new(work)),
                    ..rutile_ddl::job::record(kind, schema, ctx, catalog)
                };
                let mut changes: Vec<CatalogChange> =
                    plan.0.physical_ids().map(CatalogChange::DropData).collect();
                changes.push(CatalogChange::PutJob(Arc::new(job.clone())));
                // The job is registered before it exists, so that this server does not take it for abandoned.
                submitted = Some((catalog.register_job(job.id), job));
                Ok(changes)
            })
            .await?;
        drop(plan);
        let (guard, job) = submitted.ok_or(Error::SchemaChanged)?;
        let id = job.id;
        let Some(guard) = guard else { return rutile_ddl::job::wait_for_remote(id, ctx, catalog).await };
        let host = JobHost {
            catalog: Arc::clone(catalog),
            statistics: Arc::clone(&ctx.statistics),
            vector_indexes: Arc::clone(&ctx.vector_indexes),
            memory: Arc::clone(&ctx.memory),
        };
        let (progress, running) = CloneRunner::new(job, None, host, lock_owner)?.start(guard);
        rutile_ddl::job::wait(id, kind, &progress, running, ctx, catalog).await
    })
}

fn clone_error(reason: impl Into<String>) -> Error {
    Error::CloneFailed { reason: reason.into() }
}
