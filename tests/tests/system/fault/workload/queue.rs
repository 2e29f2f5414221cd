//! Job queue workload: each job must be processed exactly once despite faults and concurrent schema changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

/// Number of jobs that a worker enqueues when the queue is empty.
const JOBS_ADDED: i64 = 10;

pub const TABLES: [Table; 2] = [
    Table::empty("jobs", "(id BIGINT PRIMARY KEY AUTO_INCREMENT, status INT NOT NULL, KEY (status))"),
    Table::empty("results", "(id BIGINT PRIMARY KEY AUTO_INCREMENT, job BIGINT NOT NULL, KEY (job))"),
];

/// Outcomes observed by the workers.
#[derive(Default)]
pub struct Queue {
    acknowledged: Mutex<BTreeSet<i64>>,
}

impl Queue {
    /// Processes jobs until the workload stops. Weakened, it does not lock them.
    pub async fn work(self: Arc<Self>, mut client: WorkloadClient) {
        let select = match client.server % 2 {
            _ if client.context.is_weakened => "SELECT id FROM jobs WHERE status = 0 LIMIT 1",
            0 => "SELECT id FROM jobs WHERE status = 0 LIMIT 1 FOR UPDATE",
            _ => "SELECT id FROM jobs WHERE status = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
        };
        while client.proceed().await {
            let work = process_one(&mut client.session, select).await;
            let result = client.session.finish(work).await;
            if let Ok(Some(job)) = result {
                self.acknowledged.lock().insert(job);
            }
            client.record(&result);
        }
    }

    /// Adds and drops an index and a column of `results` until the workload stops.
    pub async fn alter(mut client: WorkloadClient) {
        let steps = [
            "ADD INDEX by_job (job, id)",
            "ADD COLUMN note INT NOT NULL DEFAULT 3",
            "DROP INDEX by_job",
            "DROP COLUMN note",
        ];
        for step in steps.iter().cycle() {
            if !client.proceed().await {
                return;
            }
            let result = client.session.change(&format!("ALTER TABLE results {step}"), ()).await;
            client.record(&result);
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

/// Processes one job up to the commit, and returns its id, or `None` if the queue was empty.
async fn process_one(session: &mut FailoverClient, select: &str) -> Result<Option<i64>, StatementFailure> {
    session.change("BEGIN", ()).await?;
    let (jobs, _) = session.run::<i64>(select, ()).await?;
    let Some(job) = jobs.first().copied() else {
        let rows = vec!["(0)"; JOBS_ADDED as usize].join(",");
        session.change(&format!("INSERT INTO jobs (status) VALUES {rows}"), ()).await?;
        return Ok(None);
    };
    session.change("UPDATE jobs SET status = 1 WHERE id = ?", (job,)).await?;
    session.change("INSERT INTO results (job) VALUES (?)", (job,)).await?;
    Ok(Some(job))
}
