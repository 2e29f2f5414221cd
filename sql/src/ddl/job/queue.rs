//! Queued DDL jobs. An ALTER TABLE that waits for another change to its table is visible to other sessions
//! and can be cancelled.
//!
//! A queued job has not changed anything yet, so it is tied to its client and is cancelled if the client or
//! its server goes away.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rutile_client::Timestamp;
use tokio::task::JoinSet;

use super::run::cancelled;
use super::{kind, record};
use rutile_catalog::Catalog;
use rutile_catalog::meta;
use rutile_catalog::model::job::{ControlRequest, DdlJob, JobError, JobState};
use rutile_catalog::model::{CatalogChange, SchemaState, TableInfo};
use rutile_catalog::service::now_ms;
use rutile_error::{Error, Result};
use rutile_parser::ast::AlterAction;
use rutile_planner::context::StatementContext;

/// Polling interval for cancel requests.
const TICK: Duration = Duration::from_millis(250);

/// The queue entry of an ALTER TABLE, recorded once the statement has to wait.
pub struct QueueEntry<'a> {
    ctx: &'a StatementContext,
    catalog: &'a Arc<Catalog>,
    job: Mutex<Option<DdlJob>>,
    is_cancelled: Arc<AtomicBool>,
    watcher: Mutex<JoinSet<()>>,
}

impl<'a> QueueEntry<'a> {
    /// Creates an entry that has no job record yet.
    pub fn new(ctx: &'a StatementContext, catalog: &'a Arc<Catalog>) -> Self {
        QueueEntry {
            ctx,
            catalog,
            job: Mutex::default(),
            is_cancelled: Arc::default(),
            watcher: Mutex::default(),
        }
    }

    /// Returns the queued job record, if there is one.
    pub fn job(&self) -> Option<DdlJob> {
        self.job.lock().clone()
    }

    /// Records the statement as a queued job because its table is busy. Does nothing if it is already queued.
    ///
    /// # Errors
    ///
    /// Returns error 8214 if the job has been cancelled, or fails if the record cannot be written.
    pub async fn enqueue(&self, database: &str, table: &TableInfo, actions: &[AlterAction]) -> Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(cancelled());
        }
        if self.job.lock().is_some() {
            return Ok(());
        }
        let mut queued = None;
        self.catalog
            .change(|schema, _| {
                let mut job = record(kind::for_alter(actions), schema, self.ctx, self.catalog);
                (job.state, job.schema_state, job.ended_ms) = (JobState::Queueing, SchemaState::Absent, None);
                job.database_id = schema.database(database).map_or(0, |entry| entry.info.id.0);
                (job.database, job.table, job.table_id) = (database.to_owned(), table.name.clone(), table.id);
                queued = Some(job.clone());
                Ok(vec![CatalogChange::PutJob(Arc::new(job))])
            })
            .await?;
        if let Some(job) = &queued {
            let (client, id) = (self.catalog.client().clone(), job.id);
            let is_cancelled = Arc::clone(&self.is_cancelled);
            self.watcher.lock().spawn(async move {
                while !matches!(
                    meta::control_request(&client.snapshot(Timestamp::MAX), id).await,
                    Ok(Some(ControlRequest::Cancel))
                ) {
                    tokio::time::sleep(TICK).await;
                }
                is_cancelled.store(true, Ordering::Relaxed);
            });
        }
        *self.job.lock() = queued;
        Ok(())
    }

    /// Returns whether the user has cancelled the queued job.
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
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
