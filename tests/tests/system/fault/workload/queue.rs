//! Job queue workload: each job must be processed exactly once despite faults and concurrent schema changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::{OpCounters, WorkloadContext, query_with_retry};

/// Number of jobs that a worker enqueues when the queue is empty.
const JOBS_ADDED: i64 = 10;

pub const TABLES: [&str; 2] = [
    "CREATE TABLE test.jobs (id BIGINT PRIMARY KEY AUTO_INCREMENT, status INT NOT NULL, KEY (status))",
    "CREATE TABLE test.results (id BIGINT PRIMARY KEY AUTO_INCREMENT, job BIGINT NOT NULL, KEY (job))",
];

/// Outcomes observed by the workers.
#[derive(Default)]
pub struct Queue {
    pub count: OpCounters,
    pub schema_changes: OpCounters,
    acknowledged: Mutex<BTreeSet<i64>>,
}

impl Queue {
    /// Processes jobs until the workload stops, with `SKIP LOCKED` if `skip_locked` is set.
    pub async fn work(
        self: Arc<Self>,
        clients: Arc<WorkloadContext>,
        server_index: usize,
        skip_locked: bool,
    ) {
        let mut session = clients.session(server_index);
        while clients.is_running() {
            match process_one(&mut session, skip_locked).await {
                Ok(Some(job)) => {
                    self.acknowledged.lock().insert(job);
                    self.count.record_success();
                }
                Ok(None) => {}
                Err(failure) => {
                    // Dropping the connection rolls back its transaction.
                    session.fail_over();
                    self.count.record_failure(matches!(failure, StatementFailure::Unknown(_))).await;
                }
            }
        }
    }

    /// Adds and drops an index and a column of `results` until the workload stops.
    pub async fn alter(self: Arc<Self>, clients: Arc<WorkloadContext>, server_index: usize) {
        let mut session = clients.session(server_index);
        let steps = [
            "ADD INDEX by_job (job, id)",
            "ADD COLUMN note INT NOT NULL DEFAULT 3",
            "DROP INDEX by_job",
            "DROP COLUMN note",
        ];
        for step in steps.iter().cycle() {
            if !clients.is_running() {
                return;
            }
            match session.change(&format!("ALTER TABLE results {step}"), ()).await {
                Ok(_) => self.schema_changes.record_success(),
                Err(failure) => {
                    self.schema_changes.record_failure(matches!(failure, StatementFailure::Unknown(_))).await
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let mut violations = vec![];
        let mut run_counts: BTreeMap<i64, u32> = BTreeMap::new();
        for job in query_with_retry::<i64>(clients, "SELECT job FROM results IGNORE INDEX (job)").await {
            *run_counts.entry(job).or_default() += 1;
        }
        let twice: Vec<i64> =
            run_counts.iter().filter(|(_, times)| **times > 1).map(|(job, _)| *job).collect();
        if !twice.is_empty() {
            violations.push(format!("jobs were done more than once: {twice:?}"));
        }
        let done: BTreeSet<i64> = run_counts.into_keys().collect();
        let lost: Vec<i64> = self.acknowledged.lock().difference(&done).copied().collect();
        if !lost.is_empty() {
            violations.push(format!("acknowledged jobs are lost: {lost:?}"));
        }
        let marked: BTreeSet<i64> =
            query_with_retry::<i64>(clients, "SELECT id FROM jobs FORCE INDEX (status) WHERE status = 1")
                .await
                .into_iter()
                .collect();
        if marked != done {
            let differ: Vec<i64> = marked.symmetric_difference(&done).copied().collect();
            violations.push(format!("jobs and results do not agree: {differ:?}"));
        }
        violations
    }
}

/// Processes one job and returns its id, or `None` if the queue was empty.
async fn process_one(
    session: &mut FailoverClient,
    skip_locked: bool,
) -> Result<Option<i64>, StatementFailure> {
    let select = match skip_locked {
        true => "SELECT id FROM jobs WHERE status = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
        false => "SELECT id FROM jobs WHERE status = 0 LIMIT 1 FOR UPDATE",
    };
    session.change("BEGIN", ()).await?;
    let (jobs, _) = session.run::<i64>(select, ()).await?;
    let Some(job) = jobs.first().copied() else {
        let rows = vec!["(0)"; JOBS_ADDED as usize].join(",");
        session.change(&format!("INSERT INTO jobs (status) VALUES {rows}"), ()).await?;
        session.change("COMMIT", ()).await?;
        return Ok(None);
    };
    session.change("UPDATE jobs SET status = 1 WHERE id = ?", (job,)).await?;
    session.change("INSERT INTO results (job) VALUES (?)", (job,)).await?;
    session.change("COMMIT", ()).await?;
    Ok(Some(job))
}
