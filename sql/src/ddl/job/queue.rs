//! A change that waits for another one of its table: others see it, and may ask that it be given up.
//!
//! Nothing has begun yet. So it belongs to its client, and is given up when that goes, or its server.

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
use rutile_catalog::model::job::{Job, JobError, JobState, Wish};
use rutile_catalog::model::{Change, SchemaState, TableInfo};
use rutile_catalog::service::now_ms;
use rutile_error::{Error, Result};
use rutile_parser::ast::AlterAction;
use rutile_planner::context::StatementContext;

/// How often somebody's wish is looked for.
const TICK: Duration = Duration::from_millis(250);

/// An ALTER's place in the queue, once it has to wait.
pub struct Place<'a> {
    ctx: &'a StatementContext,
    catalog: &'a Arc<Catalog>,
    job: Mutex<Option<Job>>,
    is_unwanted: Arc<AtomicBool>,
    watching: Mutex<JoinSet<()>>,
}

impl<'a> Place<'a> {
    /// Nobody knows of it yet.
    pub fn new(ctx: &'a StatementContext, catalog: &'a Arc<Catalog>) -> Self {
        Place { ctx, catalog, job: Mutex::default(), is_unwanted: Arc::default(), watching: Mutex::default() }
    }

    /// The job that is to begin from here.
    pub fn job(&self) -> Option<Job> {
        self.job.lock().clone()
    }

    /// The table is another one's: from now on this is a job that waits.
    pub async fn wait(&self, database: &str, table: &TableInfo, actions: &[AlterAction]) -> Result<()> {
        if self.is_unwanted.load(Ordering::Relaxed) {
            return Err(cancelled());
        }
        if self.job.lock().is_some() {
            return Ok(());
        }
        let mut queued = None;
        self.catalog
            .change(|schema, _| {
                let mut job = record(kind::of_alter(actions), schema, self.ctx, self.catalog);
                (job.state, job.schema_state, job.ended_ms) = (JobState::Queueing, SchemaState::Absent, None);
                job.database_id = schema.database(database).map_or(0, |entry| entry.info.id.0);
                (job.database, job.table, job.table_id) = (database.to_owned(), table.name.clone(), table.id);
                queued = Some(job.clone());
                Ok(vec![Change::PutJob(Arc::new(job))])
            })
            .await?;
        if let Some(job) = &queued {
            let (client, id) = (self.catalog.client().clone(), job.id);
            let is_unwanted = Arc::clone(&self.is_unwanted);
            self.watching.lock().spawn(async move {
                while !matches!(
                    meta::wish(&client.snapshot(Timestamp::MAX), id).await,
                    Ok(Some(Wish::Cancel))
                ) {
                    tokio::time::sleep(TICK).await;
                }
                is_unwanted.store(true, Ordering::Relaxed);
            });
        }
        *self.job.lock() = queued;
        Ok(())
    }

    /// Whether somebody has asked that it be given up.
    pub fn is_unwanted(&self) -> bool {
        self.is_unwanted.load(Ordering::Relaxed)
    }

    /// It will not begin.
    pub async fn leave(&self, error: &Error) -> Result<()> {
        let Some(job) = self.job() else { return Ok(()) };
        give_up(job, error, self.catalog).await
    }
}

/// Ends the record of a change that has not begun.
pub async fn give_up(mut job: Job, error: &Error, catalog: &Catalog) -> Result<()> {
    job.state = JobState::Cancelled;
    job.ended_ms = Some(now_ms());
    job.error = Some(JobError::of(error));
    catalog.change(|_, _| Ok(vec![Change::PutJob(Arc::new(job.clone()))])).await?;
    Ok(())
}
