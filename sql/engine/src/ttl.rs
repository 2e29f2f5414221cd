//! Row expiry (`TTL`). Its scheduler is a [job](rutile_cluster::jobs) that one SQL server runs for all
//! tables.
//!
//! A [`TtlJob`] is one pass over a table. It proceeds in steps, each of which scans a part of the table,
//! deletes the expired rows in small transactions, and stores the job's record. Tables take turns after each
//! step. Nothing here decides whether a row may be deleted: [`expire`] checks that under its lock, so servers
//! may overlap and steps may repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_base::redact::UserData;
use rutile_base::{background, clock};
use rutile_catalog::meta::ttl_jobs::{self, TtlJob};
use rutile_catalog::service::now_ms;
use rutile_cluster::jobs::{
    Attempt, JobKey, JobKind, PendingJob, Placement, RateLimiter, Servers, retry_delay,
};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_executor::dml::expire::{self, ExpiredKeys};
use rutile_parser::ast::quote_name;
use rutile_planner::plan::dml::ExpiredRows;
use rutile_schema::model::{InfoSchema, TableId, TableInfo, TableKey, TtlInfo};
use rutile_types::TimeZone;
use tokio_util::task::TaskTracker;

use crate::instance::Instance;
use crate::session::ttl::{delete_expired, scan_expired};
use crate::variables::{system_zone_in, value_by_name};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of rows that one transaction deletes at most.
const BATCH_ROWS_MAX: usize = 256;
/// The time after which a step leaves its remaining rows to the next.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// The longest rest after a scan or a transaction.
const REST_MAX: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// A record that is further ahead of the cluster time than this is from before the clocks were set back. The
/// queue is rebuilt at the same interval.
const AHEAD_MS_MAX: i64 = 60_000;
/// The errors of a step that need no attention: a full server, lock conflicts, `read_only`, KILL and schema
/// changes.
const EXPECTED_ERRORS: [u16; 7] = [1040, 1205, 1213, 1290, 1317, 8027, 8028];

/// Returns the job that a table with this definition goes on with, unless it must start over.
fn current_job<'j>(job: Option<&'j TtlJob>, ttl: &TtlInfo, now_ms: i64) -> Option<&'j TtlJob> {
    job.filter(|job| job.ttl == *ttl && job.updated_ms <= now_ms + AHEAD_MS_MAX)
}

/// Returns the time of the next step after `job`.
fn due_ms(job: &TtlJob) -> i64 {
    match (&job.cursor, job.failures) {
        (None, _) => job.started_ms.saturating_add(job.ttl.job_interval_ms().unwrap_or(i64::MAX)),
        (Some(_), 0) => job.updated_ms,
        (Some(_), failures) => job.updated_ms + retry_delay(failures, RETRY_DELAY_MAX).as_millis() as i64,
    }
}

/// The assigned server's copy of the records, and the order in which the tables are due.
#[derive(Default)]
struct Schedule {
    jobs: BTreeMap<TableId, TtlJob>,
    /// The tables whose expiry is enabled, each after the time of its next step.
    queue: BTreeSet<(i64, TableId)>,
    /// The tables that have a record but no TTL any more.
    obsolete: Vec<TableId>,
    /// The schema version and the period of time for which the queue was built.
    basis: Option<(i64, i64)>,
}

impl Schedule {
    /// Rebuilds the queue if the schema has changed or the clock may have.
    fn refresh(&mut self, schema: &InfoSchema, now_ms: i64) {
        let basis = (schema.version(), now_ms / AHEAD_MS_MAX);
        if self.basis.replace(basis) == Some(basis) {
            return;
        }
        self.queue.clear();
        for (database, table) in schema.tables_with(TableKey::Expiring) {
            if let Some(ttl) =
                table.ttl.as_ref().filter(|ttl| ttl.enabled && !schema.is_replicated(&database.name))
            {
                let job = current_job(self.jobs.get(&table.id), ttl, now_ms);
                self.queue.insert((job.map_or(0, due_ms), table.id));
            }
        }
        let has_ttl = |id: &TableId| schema.table_by_id(*id).is_some_and(|(_, table)| table.ttl.is_some());
        self.obsolete = self.jobs.keys().copied().filter(|id| !has_ttl(id)).collect();
    }
}

/// The job that deletes the expired rows of all tables.
pub struct RowExpiry {
    instance: Arc<Instance>,
    connections: TaskTracker,
    /// Whether the running attempt knows of stored records. It has to delete them even if no table has a TTL
    /// any more.
    has_records: AtomicBool,
}

impl JobKind for RowExpiry {
    fn name(&self) -> &'static str {
        "row-expiry"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(POLL_INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let has_tables = self.instance.catalog.snapshot().tables_with(TableKey::Expiring).next().is_some();
        let mut jobs = Vec::new();
        if (has_tables || self.has_records.load(Ordering::Relaxed)) && !self.is_paused() {
            let placement = Placement::WhileAssigned {
                task: ClusterTask::RowExpiry,
                delay: FailoverDelay::UntilUnresponsive,
            };
            jobs.push(PendingJob::new(JobKey::RowExpiry, placement, |attempt| self.run(attempt)));
        }
        Box::pin(std::future::ready(Ok(jobs)))
    }
}

impl RowExpiry {
    /// Each transaction is registered in `connections`, so that a shutdown waits for it.
    pub fn new(instance: Arc<Instance>, connections: TaskTracker) -> RowExpiry {
        RowExpiry { instance, connections, has_records: AtomicBool::new(false) }
    }

    /// Takes steps until the attempt is stopped.
    async fn run(self: Arc<Self>, attempt: Attempt) -> Result<()> {
        let mut schedule =
            Schedule { jobs: ttl_jobs::load(&self.instance.client).await?, ..Schedule::default() };
        while !attempt.is_stopped() {
            self.has_records.store(!schedule.jobs.is_empty(), Ordering::Relaxed);
            // The schedule outlives a failure to store a record, so that the next step does not start over.
            let worked = if self.is_paused() { Ok(false) } else { self.tick(&mut schedule).await };
            if let Err(error) = &worked {
                tracing::debug!(%error, "cannot store the progress of row expiry; retrying");
            }
            if !worked.unwrap_or(false) {
                attempt.pause(POLL_INTERVAL).await;
            }
        }
        if !self.is_paused() {
            // Another server has taken over, or no records are left.
            self.has_records.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    fn is_paused(&self) -> bool {
        let instance = &self.instance;
        let modes = self.instance.modes();
        modes.read_only
            || modes.offline
            || !value_by_name(&instance.globals(), "rutile_ttl_job_enable").is_on()
            || instance.config.skip_grant_tables
            || instance.drain.closing.is_cancelled()
            || !instance.catalog.is_current()
    }

    /// Does the next piece of work, and returns whether there was any.
    async fn tick(&self, schedule: &mut Schedule) -> Result<bool> {
        let catalog = &self.instance.catalog;
        let client = &self.instance.client;
        let schema = catalog.snapshot();
        let start_ms = now_ms();
        schedule.refresh(&schema, start_ms);
        if let Some(id) = schedule.obsolete.pop() {
            ttl_jobs::store(client, id, None).await?;
            schedule.jobs.remove(&id);
            return Ok(true);
        }
        let Some((due, id)) = schedule.queue.first().copied().filter(|(due, _)| *due <= start_ms) else {
            return Ok(false);
        };
        schedule.queue.remove(&(due, id));
        let Some((database, table)) = schema.table_by_id(id) else { return Ok(true) };
        let Some(ttl) = &table.ttl else { return Ok(true) };
        let mut job = match current_job(schedule.jobs.get(&id), ttl, start_ms) {
            Some(job) if job.cursor.is_some() => job.clone(),
            _ => TtlJob::new(id, ttl.clone(), start_ms),
        };
        let name = format!("{}.{}", quote_name(&database.name), quote_name(&table.name));
        let result = catch_panic("row expiry", self.step(&name, table, &mut job)).await;
        if let Err(error) = &result
            && !EXPECTED_ERRORS.contains(&error.code())
        {
            tracing::warn!(table = %name, code = error.code(), error = %UserData(error), "row expiry failed; retrying");
        }
        job.failures = if result.is_ok() { 0 } else { job.failures.saturating_add(1) };
        job.error = result.err().map(|error| error.to_string());
        job.updated_ms = now_ms();
        schedule.queue.insert((due_ms(&job), id));
        schedule.jobs.insert(id, job.clone());
        ttl_jobs::store(client, id, Some(job)).await?;
        Ok(true)
    }

    /// Scans the next part of a table and deletes its expired rows. `name` is qualified and quoted.
    async fn step(&self, name: &str, table: &TableInfo, job: &mut TtlJob) -> Result<()> {
        let globals = self.instance.globals();
        let zone =
            TimeZone::resolve(value_by_name(&globals, "time_zone").as_str(), &system_zone_in(&globals))?;
        // Deleted rows do not come back, so both clocks must agree that their time has passed.
        let now_us = clock::now_us().min(clock::system_us());
        let cutoff = table.ttl_column().and_then(|(_, column)| job.ttl.cutoff(column, now_us, &zone));
        let (Some(cutoff), Some(from)) = (cutoff, job.cursor.clone()) else {
            job.cursor = None;
            return Ok(());
        };
        let step_start = Instant::now();
        let ExpiredKeys { keys, cursor } = scan_expired(&self.instance, table, cutoff, &from).await?;
        rest(step_start.elapsed()).await;
        let limiter = RateLimiter::default();
        let mut done = 0;
        let mut batch_rows = BATCH_ROWS_MAX;
        while done < keys.len() {
            if self.is_paused() || (done > 0 && step_start.elapsed() > STEP_TIME_MAX) {
                return Ok(());
            }
            limiter
                .set_limit(value_by_name(&self.instance.globals(), "rutile_ttl_delete_rate_limit").as_u64());
            let rows_per_s = limiter.limit().map_or(usize::MAX, |limit| limit as usize);
            let len = (keys.len() - done).min(batch_rows).min(rows_per_s);
            let batch = keys[done..done + len].to_vec();
            let rows = ExpiredRows {
                table: table.id,
                version: table.version,
                cutoff,
                time_zone: zone.clone(),
                keys: batch,
            };
            let start = Instant::now();
            let token = self.connections.token();
            let result = delete_expired(&self.instance, name, rows).await;
            drop(token);
            let deleted = match result {
                // A locked index entry fails the whole transaction. Halving the batch finds its row.
                Err(Error::LockNowait) if len > 1 => {
                    batch_rows = len / 2;
                    rest(start.elapsed()).await;
                    continue;
                }
                Err(Error::LockNowait) => 0,
                result => result?,
            };
            if deleted > 0 {
                batch_rows = (batch_rows * 2).min(BATCH_ROWS_MAX);
            }
            done += len;
            job.cursor = Some(expire::key_after(&keys[done - 1]));
            job.deleted += deleted;
            job.skipped += len as u64 - deleted;
            tokio::join!(rest(start.elapsed()), limiter.admit(len as u64));
        }
        job.cursor = cursor;
        Ok(())
    }
}

/// Leaves the machine to others after working for some time, and for longer if it is busy. No locks are held
/// meanwhile.
async fn rest(worked: Duration) {
    let factor: u32 = if background::has_idle_cpu() { 1 } else { 4 };
    tokio::time::sleep((worked * factor).min(REST_MAX)).await;
}

#[cfg(test)]
mod tests {
    use rutile_schema::model::ColumnId;

    use super::*;

    fn ttl(job_interval: &str) -> TtlInfo {
        let unit = "DAY".to_owned();
        let job_interval = job_interval.to_owned();
        TtlInfo { column: ColumnId(1), value: 1, unit, enabled: true, job_interval }
    }

    #[test]
    fn job_is_due_after_its_last_step_or_its_interval() {
        let job = TtlJob { updated_ms: 5000, ..TtlJob::new(TableId(1), ttl("1m"), 1000) };
        let after = |failures: u32| due_ms(&TtlJob { failures, ..job.clone() });
        assert_eq!([0, 1, 2, u32::MAX].map(after), [5000, 6000, 7000, 605_000]);
        assert_eq!(due_ms(&TtlJob { cursor: None, ..job.clone() }), 61_000);
    }

    #[test]
    fn job_starts_over_after_a_change_of_definition_or_clock() {
        let job = TtlJob::new(TableId(1), ttl("1m"), 100_000);
        assert_eq!(current_job(Some(&job), &ttl("1m"), 90_000), Some(&job));
        assert_eq!(current_job(Some(&job), &ttl("2m"), 100_000), None);
        assert_eq!(current_job(Some(&job), &ttl("1m"), 10_000), None);
    }
}
