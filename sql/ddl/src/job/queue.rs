//! Queued DDL jobs. An ALTER TABLE that waits for another change to its table is visible to other sessions
//! and can be cancelled.
//!
//! A queued job has not changed anything yet, so it is tied to its client and is cancelled if the client or
//! its server goes away.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::run::cancelled;
use super::{kind, record};
use rutile_catalog::service::now_ms;
use rutile_catalog::{Catalog, meta};
use rutile_cluster::metadata_lock::{LockSet, LockWait};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::AlterAction;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobError, JobState};
use rutile_schema::model::{CatalogChange, SchemaState, TableInfo};

/// Polling interval for cancel requests.
const TICK: Duration = Duration::from_millis(250);

/// The queue entry of an ALTER TABLE, recorded once the statement has to wait.
pub struct QueueEntry<'a> {
    ctx: &'a StatementContext,
    catalog: &'a Arc<Catalog>,
    job: Mutex<Option<DdlJob>>,
    cancel: CancellationToken,
    watcher: Mutex<JoinSet<()>>,
}

impl<'a> QueueEntry<'a> {
    /// Creates an entry that has no job record yet.
    pub fn new(ctx: &'a StatementContext, catalog: &'a Arc<Catalog>) -> Self {
        QueueEntry {
            ctx,
            catalog,
            job: Mutex::default(),
            cancel: CancellationToken::new(),
            watcher: Mutex::default(),
        }
    }

    /// Returns the queued job record, if there is one.
    pub fn job(&self) -> Option<DdlJob> {
        self.job.lock().clone()
    }

    /// Waits until no change to the table is in progress. Unlike a request for a lock, this blocks no other
    /// statement.
    ///
    /// # Errors
    ///
    /// Returns error 8214 if the job is cancelled, or fails as a wait for a metadata lock does.
    pub async fn await_turn(
        &self,
        database: &str,
        name: &str,
        actions: &[AlterAction],
        locks: &LockSet,
    ) -> Result<()> {
        let deadline = Instant::now() + self.ctx.lock_wait().timeout;
        loop {
            let schema = self.catalog.snapshot();
            let Some(table) = schema.permanent(database, name) else { return Ok(()) };
            let Some(change) = table.change else { return Ok(()) };
            self.enqueue(database, table, actions).await?;
            let wait = LockWait {
                timeout: deadline.saturating_duration_since(Instant::now()),
                ..self.ctx.lock_wait()
            };
            self.unless_cancelled(locks.await_step(change, schema.version(), wait)).await?;
        }
    }

    /// Runs a wait that ends if the user cancels the queued job.
    ///
    /// # Errors
    ///
    /// Returns error 8214 in that case, and otherwise the error of `wait`.
    pub async fn unless_cancelled(&self, wait: impl Future<Output = Result<()>>) -> Result<()> {
        self.cancel.run_until_cancelled(wait).await.unwrap_or_else(|| Err(cancelled()))
    }

    /// Records the statement as a queued job. Does nothing if it is already queued.
    async fn enqueue(&self, database: &str, table: &TableInfo, actions: &[AlterAction]) -> Result<()> {
        if self.job.lock().is_some() {
            return Ok(());
        }
        let mut queued = None;
        self.catalog
            .change(|schema, _| {
                let mut job = record(kind::for_alter(actions), schema, self.ctx, self.catalog);
                job.state = JobState::Queueing;
                job.schema_state = SchemaState::Absent;
                job.ended_ms = None;
                job.database_id = schema.database(database).map_or(0, |entry| entry.info.id.0);
                job.database = database.to_owned();
                job.table = table.name.clone();
                job.table_id = table.id;
                queued = Some(job.clone());
                Ok(vec![CatalogChange::PutJob(Arc::new(job))])
            })
            .await?;
        if let Some(job) = &queued {
            let client = self.catalog.client().clone();
            let id = job.id;
            let cancel = self.cancel.clone();
            self.watcher.lock().spawn(async move {
                while !matches!(
                    meta::control_request(&client.snapshot(Timestamp::MAX), id).await,
                    Ok(Some(ControlRequest::Cancel))
                ) {
                    tokio::time::sleep(TICK).await;
                }
                cancel.cancel();
            });
        }
        *self.job.lock() = queued;
        Ok(())
    }

    /// Marks the queued job, if any, as cancelled with `error`.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be written.
    pub async fn leave(&self, error: &Error) -> Result<()> {
        let Some(job) = self.job() else { return Ok(()) };
        cancel_queued(job, error, self.catalog).await
    }
}

/// Marks a job that never started as cancelled.
///
/// # Errors
///
/// Fails if the record cannot be written.
pub async fn cancel_queued(mut job: DdlJob, error: &Error, catalog: &Catalog) -> Result<()> {
    job.state = JobState::Cancelled;
    job.ended_ms = Some(now_ms());
    job.error = Some(JobError::from_error(error));
    catalog.change(|_, _| Ok(vec![CatalogChange::PutJob(Arc::new(job.clone()))])).await?;
    Ok(())
}
