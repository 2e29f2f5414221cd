//! The health of replication: the job of a migration or a standby cluster, and the way back after a cutover.
//!
//! The findings quote no error of a job, because that can hold rows, and PROCESS suffices to see them.

use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::meta;
use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_engine::instance::cutover::{self, CheckWayBack, LAG_S_MAX, WayBackHealth};
use rutile_engine::replica;
use rutile_error::Result;
use rutile_health::{Finding, Severity, checks};
use rutile_schema::model::replica::{ReplicaState, ReplicaStatus};
use rutile_schema::model::variables::StoredVariables;

use crate::timeout::with_timeout;
use crate::units;

const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// The number of SQL servers that are asked to probe the former source, until one answers.
const PROBING_SERVERS_MAX: usize = 3;

/// The state of replication into the cluster, and back to a former source.
#[derive(Default)]
pub struct Replication {
    pub job: Option<ReplicaStatus>,
    /// `None` unless a former source should follow the cluster.
    pub way_back: Option<WayBackHealth>,
}

impl Replication {
    /// Reads the state. The registry of `peers` must have been loaded.
    pub(crate) async fn read(client: &Client, peers: &Peers) -> std::result::Result<Replication, String> {
        let (variables, job) = with_timeout(read_stored(client)).await?;
        let way_back = if !cutover::expects_way_back(&variables) {
            None
        } else if variables.former_replica.is_some() {
            Some(probe(peers).await)
        } else {
            Some(unchecked(Severity::Info, "its cutover was made before release 0.6 was enabled"))
        };
        Ok(Replication { job, way_back })
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let way_back = self.way_back.iter().map(|way_back| way_back.finding.clone());
        self.job.iter().map(job_finding).chain(way_back).collect()
    }
}

async fn read_stored(client: &Client) -> Result<(Arc<StoredVariables>, Option<ReplicaStatus>)> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let variables = meta::variables(&snapshot).await?;
    let job = match variables.replica.clone() {
        Some(job) => Some(replica::read_status(&snapshot, job).await?),
        None => None,
    };
    Ok((variables, job))
}

/// Has a SQL server ask the former source, because `rutile doctor` may run where that is out of reach.
async fn probe(peers: &Peers) -> WayBackHealth {
    for server in std::iter::once(peers.id()).chain(peers.others().into_iter().take(PROBING_SERVERS_MAX)) {
        if let Ok(Some(health)) = peers.call(server, CheckWayBack, PROBE_TIMEOUT).await {
            return health;
        }
    }
    unchecked(Severity::Warning, "no SQL server has answered")
}

fn unchecked(severity: Severity, reason: &str) -> WayBackHealth {
    let message = format!("the way back is not checked, because {reason}; run rutile migrate status");
    WayBackHealth { finding: checks::WAY_BACK.finding(severity, message), lag_s: None }
}

fn job_finding(job: &ReplicaStatus) -> Finding {
    let stopped = |severity, state: &str| {
        checks::REPLICATION_STOPPED.finding(severity, format!("the replication job {state}"))
    };
    let running = |severity, state: &str| {
        checks::REPLICATION_BEHIND.finding(severity, format!("the replication job {state}"))
    };
    let is_connected = job.report.source.is_some();
    let has_error = job.error().is_some();
    match (&job.state, job.report.lag_s) {
        (ReplicaState::New, _) => stopped(Severity::Warning, "is configured, but has never been started"),
        (ReplicaState::Stopped, _) => stopped(Severity::Problem, "is stopped, so the copy falls behind"),
        (ReplicaState::Failed { .. }, _) => {
            stopped(Severity::Problem, "has failed and stopped; rutile migrate status has the error")
        }
        (_, Some(lag_s)) if lag_s > LAG_S_MAX => {
            running(Severity::Problem, &format!("is {} behind its source", units::seconds(lag_s as f64)))
        }
        _ if has_error => running(
            if is_connected { Severity::Warning } else { Severity::Problem },
            "is retrying after an error, which rutile migrate status shows",
        ),
        _ if !is_connected => running(Severity::Warning, "has no answer from its source"),
        (_, None) if job.is_copied => running(Severity::Warning, "has not caught up, and its lag is unknown"),
        _ => running(Severity::Info, &format!("is {}", job.summary())),
    }
}

#[cfg(test)]
mod tests {
    use rutile_schema::model::replica::{ReplicaReport, SourceReport};

    use super::*;

    #[test]
    fn only_a_job_that_copies_or_keeps_up_is_healthy() {
        let running = || ReplicaState::Running { run: 1 };
        let error = || Some("row 'secret'".to_owned());
        let source = || Some(SourceReport::default());
        for (state, is_copied, source, lag_s, error, expected) in [
            (running(), true, source(), Some(60), None, Severity::Info),
            (running(), false, source(), None, None, Severity::Info),
            (running(), true, source(), Some(61), None, Severity::Problem),
            (running(), false, source(), Some(61), None, Severity::Problem),
            (running(), true, source(), None, None, Severity::Warning),
            (running(), true, None, None, None, Severity::Warning),
            (running(), false, source(), None, error(), Severity::Warning),
            (running(), false, None, None, error(), Severity::Problem),
            (ReplicaState::New, false, None, None, None, Severity::Warning),
            (ReplicaState::Stopped, true, None, None, None, Severity::Problem),
            (
                ReplicaState::Failed { error: "row 'secret'".to_owned() },
                true,
                None,
                None,
                None,
                Severity::Problem,
            ),
        ] {
            let report = ReplicaReport { source, lag_s, error, ..ReplicaReport::default() };
            let job = ReplicaStatus { state, is_copied, report, ..ReplicaStatus::default() };
            let finding = job_finding(&job);
            assert!(
                finding.severity == expected && !finding.message.contains("secret"),
                "{job:?}: {finding:?}"
            );
        }
    }
}
