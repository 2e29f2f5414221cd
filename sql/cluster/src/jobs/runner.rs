//! The loop that runs the jobs of one kind on one server.
//!
//! At each poll it lists the unfinished jobs, stops the attempts that no longer belong on this server, and
//! starts the attempts that do. It reads the registry only if a decision depends on it, so an idle kind costs
//! no request.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashSet;
use futures::FutureExt;
use futures::future::BoxFuture;
use rutile_base::redact::UserData;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_schema::model::TableId;
use rutile_schema::model::job::JobId;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::fence::Claimant;
use super::placement::Placement;
use crate::membership::Membership;
use crate::tasks::ServerView;

/// The pause after a failure, before an attempt or one of its steps is repeated.
pub const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest pause between attempts that discard their work.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The pause between the end of an attempt and the next poll. It keeps attempts that end at once from taking
/// a CPU.
const PAUSE_AFTER_ATTEMPT: Duration = Duration::from_millis(10);
/// A job that names this server but has not run for this long was abandoned, rather than just submitted.
const START_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Returns the pause after this many `doublings`: 0.5 s, 1 s, 2 s and so on, up to `delay_max`.
pub fn retry_delay(doublings: u32, delay_max: Duration) -> Duration {
    RETRY_DELAY.saturating_mul(2_u32.saturating_pow(doublings)).min(delay_max)
}

/// The identity of a job.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum JobKey {
    /// A schema change or a clone.
    Ddl(JobId),
    /// This server's part of the backfill of another server's schema change.
    Backfill(JobId),
    DdlHistory,
    /// The continuous or scheduled backup to a location.
    Backup(String),
    RowExpiry,
    Analysis(TableId),
    BinlogSequencer,
    BinlogRetention,
    Replication,
}

/// A kind of job, such as schema changes or backups.
pub trait JobKind: Send + Sync {
    /// Returns the name of the kind, for the log.
    fn name(&self) -> &'static str;

    /// Waits until the jobs should be listed again. It must be cancel safe.
    fn next_poll(&self) -> BoxFuture<'_, ()>;

    /// Lists the jobs that should be running. The attempts of all other jobs of this kind are asked to stop.
    ///
    /// # Errors
    ///
    /// Fails if the records cannot be read. The running attempts then continue.
    fn pending<'a>(self: Arc<Self>, servers: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>>;
}

/// A job that should be running, on this server or on another server.
pub struct PendingJob {
    key: JobKey,
    revision: u64,
    placement: Placement,
    resume: Box<dyn FnOnce(Attempt) -> BoxFuture<'static, Result<()>> + Send>,
}

impl PendingJob {
    /// Describes a job. `resume` is called if this server is to run it. It claims the job, and continues from
    /// the stored state. If it fails or panics, the job is resumed again after a pause.
    pub fn new<F>(
        key: JobKey,
        placement: Placement,
        resume: impl FnOnce(Attempt) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        PendingJob { key, revision: 0, placement, resume: Box::new(move |attempt| resume(attempt).boxed()) }
    }

    /// Identifies the definition of the job. An attempt that began with another revision is stopped.
    #[must_use]
    pub fn with_revision(self, revision: u64) -> Self {
        PendingJob { revision, ..self }
    }
}

/// The registry during one poll. It is read at most once, on demand.
pub struct Servers<'a> {
    membership: &'a Membership,
    view: OnceCell<ServerView>,
}

impl Servers<'_> {
    /// Returns the view on which all decisions of this poll are based.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read.
    pub async fn view(&self) -> Result<&ServerView> {
        self.view.get_or_try_init(|| self.membership.view()).await
    }
}

/// One run of a job on this server.
#[derive(Clone)]
pub struct Attempt {
    claimant: Claimant,
    stop: CancellationToken,
    has_discarded_work: Arc<AtomicBool>,
}

impl Attempt {
    /// Returns the argument of [`Fence::claim`](super::Fence::claim).
    pub fn claimant(&self) -> Claimant {
        self.claimant
    }

    /// Returns whether the runner has asked the attempt to stop. The attempt should then return at its next
    /// safe point, because the job cannot start again on this server until it has returned.
    pub fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until the runner asks the attempt to stop. Cancel safe.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Sleeps between two rounds of work. Returns `false` as soon as the attempt should stop.
    pub async fn pause(&self, duration: Duration) -> bool {
        tokio::time::timeout(duration, self.stopped()).await.is_err()
    }

    /// Records that the failure of this attempt discards much work. The pause doubles with each such failure
    /// in a row.
    pub fn note_discarded_work(&self) {
        self.has_discarded_work.store(true, Ordering::Relaxed);
    }
}

/// The jobs of which this server is running an attempt.
#[derive(Default)]
pub struct LocalJobs(Arc<DashSet<JobKey>>);

impl LocalJobs {
    /// Registers an attempt. Returns `None` if this server is already running the job.
    ///
    /// A statement that starts a job by itself registers the job too. An earlier attempt must end first even
    /// if another server has owned the job in between, because both attempts would have the same fence.
    pub fn register(&self, key: JobKey) -> Option<JobGuard> {
        self.0.insert(key.clone()).then(|| JobGuard { key, jobs: Arc::clone(&self.0) })
    }

    /// Returns the number of running schema changes and clones.
    pub fn ddl_count(&self) -> usize {
        self.0.iter().filter(|key| matches!(**key, JobKey::Ddl(_))).count()
    }
}

/// Holds the registration of an attempt until it is dropped.
pub struct JobGuard {
    key: JobKey,
    jobs: Arc<DashSet<JobKey>>,
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        self.jobs.remove(&self.key);
    }
}

/// Runs the jobs of a kind until the future is dropped, which aborts their attempts. Only the attempts of
/// [owned](Placement::Owned) jobs continue, like the jobs that statements have started, until the catalog
/// stops.
pub async fn run(kind: Arc<dyn JobKind>, membership: &Membership, local_jobs: &LocalJobs) {
    let mut runner = Runner {
        kind: Arc::clone(&kind),
        membership,
        local_jobs,
        tasks: JoinSet::new(),
        running: HashMap::new(),
        waiting: HashMap::new(),
    };
    loop {
        tokio::select! {
            () = kind.next_poll() => {}
            Some(Ok((key, result))) = runner.tasks.join_next() => {
                runner.record_end(key, result);
                tokio::time::sleep(PAUSE_AFTER_ATTEMPT).await;
            }
        }
        if let Err(error) = catch_panic(kind.name(), runner.poll()).await {
            tracing::debug!(kind = kind.name(), %error, "cannot check the jobs; will retry");
        }
    }
}

struct Runner<'a> {
    kind: Arc<dyn JobKind>,
    membership: &'a Membership,
    local_jobs: &'a LocalJobs,
    tasks: JoinSet<(JobKey, Result<()>)>,
    running: HashMap<JobKey, Running>,
    waiting: HashMap<JobKey, Waiting>,
}

/// An attempt that this runner has started.
struct Running {
    attempt: Attempt,
    revision: u64,
    /// The failures before this attempt.
    failures: Failures,
}

/// A job that this server may not start before a certain time.
struct Waiting {
    until: Instant,
    revision: u64,
    failures: Failures,
}

/// The latest failures of a job in a row.
#[derive(Default)]
struct Failures {
    /// The number of failures in a row that have discarded much work.
    costly: u32,
    last_error: Option<Error>,
}

impl Runner<'_> {
    async fn poll(&mut self) -> Result<()> {
        let servers = Servers { membership: self.membership, view: OnceCell::new() };
        let jobs = Arc::clone(&self.kind).pending(&servers).await?;
        self.forget_unlisted(&jobs);
        for job in jobs {
            match self.running.get(&job.key) {
                Some(running) => {
                    if job.placement.followed_task().is_some()
                        && job.placement.should_stop(servers.view().await?)
                    {
                        running.attempt.stop.cancel();
                    }
                }
                None => self.start_if_due(job, &servers).await?,
            }
        }
        Ok(())
    }

    /// Stops the attempts, and forgets the failures, of the jobs that have ended or have been redefined.
    fn forget_unlisted(&mut self, jobs: &[PendingJob]) {
        let is_listed =
            |key: &JobKey, revision| jobs.iter().any(|job| job.key == *key && job.revision == revision);
        self.waiting.retain(|key, waiting| is_listed(key, waiting.revision));
        for (key, running) in &self.running {
            if !is_listed(key, running.revision) {
                running.attempt.stop.cancel();
            }
        }
    }

    /// Starts an attempt if the job belongs on this server.
    async fn start_if_due(&mut self, job: PendingJob, servers: &Servers<'_>) -> Result<()> {
        let local = self.membership.server_id();
        if self.local_jobs.0.contains(&job.key) {
            // A statement has started the job.
            self.waiting.remove(&job.key);
            return Ok(());
        }
        if job.placement == (Placement::Owned { owner: local }) {
            // The statement that has submitted the job may be about to start it.
            self.waiting.entry(job.key.clone()).or_insert_with(|| Waiting {
                until: Instant::now() + START_GRACE_PERIOD,
                revision: job.revision,
                failures: Failures::default(),
            });
        }
        if self.waiting.get(&job.key).is_some_and(|waiting| Instant::now() < waiting.until) {
            return Ok(());
        }
        if job.placement.should_start(local, servers.view().await?)
            && let Some(guard) = self.local_jobs.register(job.key.clone())
        {
            self.start(job, guard);
        }
        Ok(())
    }

    fn start(&mut self, job: PendingJob, guard: JobGuard) {
        let PendingJob { key, revision, placement, resume } = job;
        let claimant = Claimant { server: self.membership.server_id(), previous_owner: placement.owner() };
        let attempt =
            Attempt { claimant, stop: CancellationToken::new(), has_discarded_work: Arc::default() };
        let failures = self.waiting.remove(&key).map(|waiting| waiting.failures).unwrap_or_default();
        let earlier =
            self.running.insert(key.clone(), Running { attempt: attempt.clone(), revision, failures });
        assert!(earlier.is_none(), "a server runs one attempt of a job at a time");
        let name = self.kind.name();
        let mut work = async move {
            let _guard = guard;
            catch_panic(name, async move { resume(attempt).await }).await
        }
        .boxed();
        if matches!(placement, Placement::Owned { .. }) {
            // A task of its own outlives the runner.
            work = tokio::spawn(work).map(|ended| ended.unwrap_or(Err(Error::QueryInterrupted))).boxed();
        }
        self.tasks.spawn(work.map(move |result| (key, result)));
    }

    /// Records the end of an attempt, and delays the next attempt after a failure.
    fn record_end(&mut self, key: JobKey, result: Result<()>) {
        let running = self.running.remove(&key).expect("every task is a running attempt");
        let Err(error) = result else { return };
        let kind = self.kind.name();
        if running.failures.last_error.as_ref() == Some(&error) {
            tracing::debug!(kind, job = ?key, error = %UserData(&error), "a job has failed again");
        } else {
            tracing::warn!(kind, job = ?key, error = %UserData(&error), "a job was interrupted; it resumes at its checkpoint");
        }
        let is_costly = running.attempt.has_discarded_work.load(Ordering::Relaxed);
        let costly = if is_costly { running.failures.costly.saturating_add(1) } else { 0 };
        let waiting = Waiting {
            until: Instant::now() + retry_delay(costly, RETRY_DELAY_MAX),
            revision: running.revision,
            failures: Failures { costly, last_error: Some(error) },
        };
        self.waiting.insert(key, waiting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_limit() {
        let delays_ms =
            [0, 1, 2, 6, u32::MAX].map(|doublings| retry_delay(doublings, RETRY_DELAY_MAX).as_millis());
        assert_eq!(delays_ms, [500, 1000, 2000, 30_000, 30_000]);
    }

    #[test]
    fn job_is_registered_once_until_its_attempt_ends() {
        let jobs = LocalJobs::default();
        let guard = jobs.register(JobKey::Ddl(JobId(7)));
        let _backfill = jobs.register(JobKey::Backfill(JobId(7))).unwrap();
        assert!(guard.is_some() && jobs.register(JobKey::Ddl(JobId(7))).is_none());
        assert_eq!(jobs.ddl_count(), 1);
        drop(guard);
        assert!(jobs.register(JobKey::Ddl(JobId(7))).is_some());
    }
}
