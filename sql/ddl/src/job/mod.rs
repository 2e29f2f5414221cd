//! DDL jobs: durable table changes that another server resumes if their owner dies.
//!
//! A job moves a table from one definition to another through a sequence of `stages`. Each `step` is one
//! transaction that writes the table's next definition and the job record. The server that accepted the
//! statement runs the job in its own task (`run`) while the client waits. If that server dies, another
//! resumes the job from its record (`failover`).

pub mod control;
pub mod failover;
pub mod history;
mod kind;
pub mod queue;
pub mod report;
mod run;
mod stages;
pub(crate) mod step;
#[cfg(test)]
mod tests;
pub(crate) mod validate;
mod withdrawals;

use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::service::{IdAllocator, now_ms};
use rutile_catalog::{Catalog, meta};
use rutile_client::{Client, ScanOptions};
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterAction, JobAction};
use rutile_parser::text::secrets::redact_start;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::job::{DdlJob, Interruptions, JobId, JobStage, JobState, JobWork};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{CatalogChange, ColumnInfo, InfoSchema, SchemaState, TableId, TableInfo};
use rutile_schema::table::row;
use tokio::task::JoinHandle;

use super::alter::AlteredTable;
use super::{locks, logging};
use crate::job_context::progress::{ProgressTracker, StopReason};
use crate::job_context::{JobHost, job_settings};
use run::{Runner, is_outage};
use stages::Switch;

pub use run::{INTERRUPTIONS_MAX, JobOutcome, is_transient};

/// Interval between updates of the client's state in the process list.
const STATE_UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// Polling interval of a client that waits for a job owned by another server.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of the statement text stored in a job record.
const STATEMENT_BYTES_MAX: usize = 4096;

/// Tables below this row count are rebuilt under a write lock instead of online.
const ONLINE_REBUILD_ROWS_MIN: usize = 2000;

/// The size class of a table, which decides how it is altered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableSize {
    Empty,
    Small,
    Large,
}

impl TableSize {
    /// Determines the size class of a table.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp or scan request fails.
    pub async fn classify(client: &Client, table: &TableInfo) -> Result<TableSize> {
        let snapshot = client.snapshot(client.timestamp().await?);
        let mut rows = 0;
        for id in table.physical_ids() {
            let options = ScanOptions {
                limit: Some(ONLINE_REBUILD_ROWS_MIN - rows),
                key_only: true,
                ..ScanOptions::default()
            };
            rows += snapshot.scan(row::row_range(id), options).collect().await?.len();
            if rows >= ONLINE_REBUILD_ROWS_MIN {
                // TiKV cannot report concurrent changes, so the rebuild must be offline.
                return Ok(if client.is_on_tikv() { TableSize::Small } else { TableSize::Large });
            }
        }
        Ok(if rows == 0 { TableSize::Empty } else { TableSize::Small })
    }
}

/// Creates the job of an ALTER TABLE. `queued` is the job's record if it had to wait. `rebuild` is the
/// table's size class if it must be rebuilt.
///
/// # Errors
///
/// Returns `SchemaChanged` if the table no longer exists, or fails if a former source could not repeat the change.
pub fn create(
    altered: AlteredTable,
    queued: Option<DdlJob>,
    rebuild: Option<TableSize>,
    actions: &[AlterAction],
    schema: &InfoSchema,
    ids: &mut IdAllocator,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<DdlJob> {
    let (database, _) = schema.table_by_id(altered.old.id).ok_or(Error::SchemaChanged)?;
    if ctx.settings.log_bin {
        logging::way_back::check_members(actions, &altered.old, &altered.table, schema)?;
    }
    let mut target = altered.table;
    target.has_instant_columns |= target.next_column_id != altered.old.next_column_id
        || target.columns.len() != altered.old.columns.len();
    if rebuild.is_some() {
        if altered.only_new_partitions {
            // The other partitions keep their rows.
            target.assign_partition_ids(|| ids.next_id())
        } else {
            target.renumber(ids.allocate_for(&target))
        }
    }
    let mut to_database = database.name.clone();
    if let Some((database, name)) = altered.renamed {
        to_database = database;
        target.name = name;
    }
    let work = JobWork {
        target: Arc::new(target),
        database: to_database,
        rebuild: rebuild.is_some(),
        online: rebuild == Some(TableSize::Large),
        algorithm: altered.algorithm,
        stage: JobStage::Initial,
        since: 0,
        settings: job_settings(ctx),
        statement: logging::job_statement(&altered.old, altered.conditions.outcomes(), schema, ctx),
        is_logged: false,
        interruptions: Interruptions::default(),
        old: altered.old,
    };
    let mut job = queued.unwrap_or_else(|| record(kind::for_alter(actions), schema, ctx, catalog));
    job.database_id = database.id.0;
    job.database = database.name.clone();
    job.table_id = work.old.id;
    job.table = work.old.name.clone();
    job.state = JobState::Running;
    job.ended_ms = None;
    job.work = Some(Arc::new(work));
    Ok(job)
}

/// Returns the stage to which the first step of a new job leads. That step completes a metadata-only change,
/// unless the job lowers the AUTO_INCREMENT counter, which only its runner can do.
///
/// # Errors
///
/// Returns `SchemaChanged` if the job has ended.
pub fn first_stage(job: &DdlJob, lowers_counter: bool) -> Result<JobStage> {
    let work = job.work.as_ref().ok_or(Error::SchemaChanged)?;
    let stage = stages::next(work);
    Ok(if lowers_counter && stages::shows_target(work, stage) { JobStage::DeleteOnly } else { stage })
}

/// Returns the metadata locks under which a job takes its next step.
fn locks_for_next_step(job: &DdlJob, schema: &InfoSchema) -> Vec<LockRequest> {
    job.work.as_deref().map_or_else(Vec::new, |work| locks_for_step(job, stages::next(work), schema))
}

/// Returns the metadata locks under which a job moves to stage `to`. Only the step that shows the target has
/// any.
pub fn locks_for_step(job: &DdlJob, to: JobStage, schema: &InfoSchema) -> Vec<LockRequest> {
    let Some(work) = job.work.as_deref() else { return Vec::new() };
    if stages::shows_target(work, work.stage) == stages::shows_target(work, to) {
        return Vec::new();
    }
    // Related tables refer to this table, and to its columns, by name.
    let is_renamed =
        |old: &ColumnInfo| work.target.columns.iter().any(|new| new.id == old.id && new.name != old.name);
    let keeps_names = job.database == work.database
        && work.old.name == work.target.name
        && !work.old.columns.iter().any(is_renamed);
    let mode = match stages::switch(work) {
        Switch::Online if keeps_names => LockMode::OnlineChange,
        Switch::WhenIdle | Switch::NewIds if keeps_names => LockMode::Exclusive,
        _ => return locks::for_switch((&job.database, &work.old), (&work.database, &work.target), schema),
    };
    vec![LockRequest::table(schema.name_case(), &job.database, &work.old.name, mode)]
}

/// Appends a finished job record and the binary log entry to the changes of a single-step statement. A
/// statement without changes gets neither.
pub fn with_history(
    mut changes: Vec<CatalogChange>,
    kind: &str,
    (database, table): (&str, &str),
    schema: &InfoSchema,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Vec<CatalogChange> {
    if changes.is_empty() {
        return changes;
    }
    let mut job = record(kind, schema, ctx, catalog);
    job.database = database.to_owned();
    job.table = table.to_owned();
    for change in &changes {
        match change {
            CatalogChange::PutTable(database, table) => {
                job.database_id = database.0;
                job.table_id = table.id;
            }
            CatalogChange::DropTable(database, table) | CatalogChange::DetachTable(database, table) => {
                job.database_id = database.0;
                job.table_id = *table;
            }
            CatalogChange::PutDatabase(info) => job.database_id = info.id.0,
            CatalogChange::DropDatabase(database) => job.database_id = database.0,
            _ => {}
        }
    }
    if kind.starts_with("drop") {
        job.schema_state = SchemaState::Absent;
    }
    changes.push(CatalogChange::PutJob(Arc::new(job)));
    logging::with_statement(changes, schema, ctx)
}

/// Creates the record of a finished single-step job.
pub fn record(kind: &str, schema: &InfoSchema, ctx: &StatementContext, catalog: &Catalog) -> DdlJob {
    let text = redact_start(&ctx.text, ctx.parse_options, STATEMENT_BYTES_MAX);
    DdlJob {
        // Every catalog change has its own version and starts at most one job, so the version is a unique ID.
        id: JobId(schema.version() + 1),
        statement: String::from_utf8_lossy(&text).into_owned(),
        kind: kind.to_owned(),
        database_id: 0,
        database: String::new(),
        table: String::new(),
        table_id: TableId(0),
        server: catalog.membership().server_id(),
        state: JobState::Done,
        schema_state: SchemaState::Public,
        rows_done: 0,
        created_ms: now_ms(),
        ended_ms: Some(now_ms()),
        error: None,
        work: None,
        cloning: None,
    }
}

/// Runs the remaining steps of a job and waits for it to end. The job continues if the client disconnects and
/// is rolled back by KILL. `lowered_counter` is the value to which it lowers the AUTO_INCREMENT counter.
///
/// # Errors
///
/// Returns the error that made the job roll back, or `QueryInterrupted`.
pub async fn finish(
    job: DdlJob,
    lowered_counter: Option<u64>,
    ctx: &StatementContext,
    catalog: &Arc<Catalog>,
) -> Result<()> {
    if job.state.is_finished() {
        return Ok(());
    }
    let host = JobHost {
        catalog: Arc::clone(catalog),
        statistics: Arc::clone(&ctx.statistics),
        vector_indexes: Arc::clone(&ctx.vector_indexes),
        memory: Arc::clone(&ctx.memory),
    };
    let id = job.id;
    let kind = job.kind.clone();
    // If this server stalled after the first step, its job runner may already have resumed the job.
    let Some(guard) = catalog.register_job(id) else { return wait_for_remote(id, ctx, catalog).await };
    let (progress, running) =
        Runner::new(job, lowered_counter, host, Arc::clone(locks::new_set(ctx)?.owner())).start(guard);
    wait(id, &kind, &progress, running, ctx, catalog).await
}

/// Waits for a job that the statement has started on this server, as [`finish`] does.
///
/// # Errors
///
/// Returns the error that made the job roll back, or `QueryInterrupted`.
pub async fn wait(
    id: JobId,
    kind: &str,
    progress: &ProgressTracker,
    mut running: JoinHandle<Result<JobOutcome>>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let mut killed = false;
    let mut stage_guard = None;
    let done = loop {
        drop(stage_guard.take());
        stage_guard = Some(ctx.eval.stage.enter(progress.describe(kind)));
        tokio::select! {
            done = &mut running => break done,
            () = ctx.cancel.cancelled(), if !killed => {
                if ctx.environment.is_client_disconnected() {
                    return Err(Error::QueryInterrupted);
                }
                killed = true;
                progress.stop(StopReason::Killed);
            }
            () = tokio::time::sleep(STATE_UPDATE_INTERVAL) => {}
        }
    };
    match done.unwrap_or_else(|error| Err(Error::internal(format!("DDL job task failed: {error}")))) {
        Err(_) if progress.stop_reason() == Some(StopReason::OwnershipLost) => {
            wait_for_remote(id, ctx, catalog).await
        }
        Err(error) => Err(error),
        Ok(outcome) => {
            ctx.effects.add_affected(outcome.affected_rows);
            for warning in outcome.warnings {
                ctx.eval.warnings.push(warning.level, warning.code, warning.message);
            }
            Ok(())
        }
    }
}

/// Waits for a job that is run by another server or task.
///
/// # Errors
///
/// Returns the error that made the job roll back, or `QueryInterrupted`.
pub async fn wait_for_remote(id: JobId, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    loop {
        ctx.check_cancelled()?;
        match meta::job(&catalog.client().snapshot(Timestamp::MAX), id).await {
            Err(error) if is_outage(&error) => {}
            Err(error) => return Err(error),
            Ok(Some(job)) if !job.state.is_finished() => {
                // A resumed job does not share the locks of LOCK TABLES, so it and this session would wait
                // for each other.
                let is_held = |LockRequest { key, .. }| {
                    let request = LockRequest { key, mode: LockMode::Shared };
                    ctx.locks.as_ref().is_some_and(|locks| locks.owner().holds(&request))
                };
                if locks_for_next_step(&job, &catalog.snapshot()).into_iter().any(is_held)
                    && let Err(error) = control::submit(JobAction::Cancel, &[id.0 as u64], catalog).await
                {
                    tracing::debug!(job = id.0, %error, "failed to cancel a job that waits for its own session");
                }
            }
            Ok(Some(job)) if job.state == JobState::Done => {
                // Refresh so that the client's next statement sees the change. A failure is harmless: the
                // server reloads before it commits.
                drop(catalog.refresh().await);
                if let Some(warning) = job.error {
                    ctx.eval.warnings.push(WarningLevel::Warning, warning.code, warning.message);
                }
                return Ok(());
            }
            Ok(Some(DdlJob { error: Some(error), .. })) => {
                ctx.eval.warnings.push(WarningLevel::Note, error.code, error.message.clone());
                return Err(Error::Relayed { code: error.code, state: error.state, message: error.message });
            }
            _ => return Err(Error::QueryInterrupted),
        }
        tokio::time::sleep(REMOTE_POLL_INTERVAL).await;
    }
}
