//! The findings of `rutile doctor` about jobs, from the list of SHOW JOBS.

use std::time::Duration;

use rutile_cluster::peers::Peers;
use rutile_engine::job_list::{FIRST_RELEASE, JobStatus, JobType, ListActiveJobs, Phase};
use rutile_health::{Finding, Severity, checks};

use crate::survey::Survey;

/// Time for which one server may take to list the jobs.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of jobs that are reported.
const FINDINGS_MAX: usize = 20;

/// Returns a finding for each active job, as listed by the first SQL server that answers. Other checks report
/// the servers that do not answer.
pub async fn findings(peers: &Peers, survey: &Survey) -> Vec<Finding> {
    if survey.enabled_release.is_none_or(|enabled| enabled < FIRST_RELEASE) {
        return Vec::new();
    }
    for server in peers.others() {
        if let Ok(Ok(mut jobs)) = peers.call(server, ListActiveJobs, TIMEOUT).await {
            jobs.sort_by_key(|job| !is_failing(job));
            return jobs.iter().take(FINDINGS_MAX).map(describe).collect();
        }
    }
    Vec::new()
}

/// Returns whether a job needs attention. Backups and the binary log have checks of their own.
fn is_failing(job: &JobStatus) -> bool {
    let has_own_check = matches!(job.kind, JobType::Backup | JobType::Binlog);
    // Only a schema change pauses by itself. Other paused jobs may still have the error of their last
    // attempt.
    let has_paused_itself = job.kind == JobType::SchemaChange && job.phase == Phase::Paused;
    let is_stuck = has_paused_itself || matches!(job.phase, Phase::Retrying | Phase::Stopped);
    is_stuck && job.error.is_some() && !has_own_check
}

fn describe(job: &JobStatus) -> Finding {
    let percent = job.percent.map(|percent| format!(" at {percent} %")).unwrap_or_default();
    let message = format!("{} ({}) is {}{percent}", job.kind.name(), job.subject, job.phase.name());
    match job.error.as_ref().filter(|_| is_failing(job)) {
        Some(error) => checks::JOB_FAILING.finding(Severity::Warning, format!("{message}: {error}")),
        None => checks::JOB_FAILING.finding(Severity::Info, message),
    }
}
