//! An assessment of the cluster's health: a survey, the progress of the voters, and the findings that follow
//! from both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::panic::catch_panic;
use rutile_health::{Finding, Severity, checks};
use rutile_proto::release::Release;

use crate::progress::Progress;
use crate::redundancy::Redundancy;
use crate::survey::Survey;
use crate::timeout::with_timeout;
use crate::{Console, damage, findings};

/// Pause between the assessments of a SQL server.
const INTERVAL: Duration = Duration::from_secs(10);
/// Age up to which the latest assessment is used again.
const AGE_MAX: Duration = Duration::from_secs(12);
/// Pause before a lag or an outage is checked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The depth of an assessment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Depth {
    /// Only the survey.
    Light,
    /// Also the progress and the links, whose number grows with the square of the number of processes.
    Full,
}

/// The health of the cluster at one moment.
pub struct Assessment {
    pub survey: Survey,
    /// Most severe first.
    pub findings: Vec<Finding>,
    /// The progress, or why it is not known.
    progress: Result<Progress, String>,
    depth: Depth,
    finished_at: Instant,
}

impl Assessment {
    async fn take(client: &Client, peers: &Peers, depth: Depth) -> Assessment {
        let survey = Survey::take(client, peers).await;
        let mut findings = findings::check(&survey);
        damage::add_findings(client, &survey, &mut findings).await;
        let progress = if let Some(reason) = &survey.pd_error {
            Err(format!("PD has no leader: {reason}"))
        } else if depth == Depth::Light || is_on_tikv(&survey) {
            Err("the replicas are not checked".to_owned())
        } else {
            let progress = Progress::after(&survey).await;
            let progress = progress.map_err(|reason| format!("PD cannot report its progress: {reason}"));
            match &progress {
                Ok(progress) => findings.extend(Redundancy::new(&survey, progress).findings()),
                Err(reason) => {
                    findings.push(checks::REPLICAS_BEHIND.finding(Severity::Warning, reason.as_str()))
                }
            }
            progress
        };
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Assessment { survey, findings, progress, depth, finished_at: Instant::now() }
    }

    /// Assesses the cluster fully. A lag without a known cause may be due to a leader transfer or a busy
    /// moment, and an outage to an election, so the assessment is then repeated once. Takes up to about 20
    /// seconds.
    pub async fn settled(client: &Client, peers: &Peers) -> Assessment {
        let first = Assessment::take(client, peers, Depth::Full).await;
        if !first.may_pass_soon() {
            return first;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Assessment::take(client, peers, Depth::Full).await
    }

    fn may_pass_soon(&self) -> bool {
        let transient = [checks::REPLICAS_BEHIND.name, checks::LINK_BROKEN.name, checks::NO_REDUNDANCY.name];
        let has_cause = |finding: &Finding| finding.disqualifies || finding.check == checks::UNREACHABLE.name;
        let is_lagging = self.findings.iter().any(|finding| transient.contains(&finding.check.as_str()));
        let is_unavailable = self.findings.iter().any(|finding| finding.check == checks::NO_QUORUM.name);
        is_unavailable || (is_lagging && !self.findings.iter().any(has_cause))
    }

    /// Returns the findings as they are shown to people: a process that is down is one finding, which includes
    /// its consequences.
    #[must_use]
    pub fn summarized_findings(&self) -> Vec<Finding> {
        let mut findings = self.findings.clone();
        if let Ok(redundancy) = self.redundancy() {
            redundancy.merge_outages(&mut findings);
        }
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        findings
    }

    /// Returns whether the stores are TiKV's, whose progress cannot be observed.
    #[must_use]
    pub fn is_on_tikv(&self) -> bool {
        is_on_tikv(&self.survey)
    }

    /// Returns the state of all voters.
    ///
    /// # Errors
    ///
    /// Fails with the reason if their progress is not known.
    pub fn redundancy(&self) -> Result<Redundancy<'_>, String> {
        self.progress.as_ref().map(|progress| Redundancy::new(&self.survey, progress)).map_err(String::clone)
    }
}

fn is_on_tikv(survey: &Survey) -> bool {
    survey
        .topology
        .stores
        .iter()
        .any(|store| Release::from_store_version(&store.store.version) == Release::FOREIGN)
}

impl Console {
    async fn assess(&self, depth: Depth) -> Arc<Assessment> {
        Arc::new(Assessment::take(&self.instance.client, self.instance.catalog.peers(), depth).await)
    }

    /// Assesses the cluster periodically, for the metrics. While the registry can be read, only the server
    /// that is assigned the monitoring goes to full depth. Runs until dropped.
    pub(crate) async fn run_assessments(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // A panic is logged, and shows in the age of the latest assessment.
            let _ = catch_panic("health checks", self.refresh_assessment()).await;
        }
    }

    async fn refresh_assessment(&self) -> rutile_error::Result<()> {
        let is_assigned =
            with_timeout(self.instance.catalog.membership().is_assigned(ClusterTask::Monitoring)).await;
        let assessment = self.assess(if is_assigned == Ok(false) { Depth::Light } else { Depth::Full }).await;
        *self.assessment.lock() = Some(assessment);
        Ok(())
    }

    /// Returns the latest periodic assessment if it is recent and deep enough, and otherwise a new one.
    pub(crate) async fn recent_assessment(&self, depth: Depth) -> Arc<Assessment> {
        let latest = self.assessment.lock().clone();
        match latest.filter(|latest| latest.depth >= depth && latest.finished_at.elapsed() < AGE_MAX) {
            Some(latest) => latest,
            None => self.assess(depth).await,
        }
    }

    /// Returns the health metrics: the findings of the latest periodic assessment, and any newer ones of this
    /// process.
    pub(crate) fn health_metrics(&self) -> String {
        let latest = self.assessment.lock().clone();
        let age_s = latest.as_ref().map_or(self.started_at, |latest| latest.finished_at).elapsed().as_secs();
        let way_back_lag_s =
            latest.as_ref().and_then(|latest| latest.survey.replication.way_back.as_ref()?.lag_s);
        let mut findings = latest.map(|latest| latest.findings.clone()).unwrap_or_default();
        let mut local = rutile_health::local_findings();
        local.retain(|own| {
            !findings.iter().any(|known| known.check == own.check && known.severity == own.severity)
        });
        findings.append(&mut local);
        let mut text = checks::metrics(&findings);
        for (name, help, value) in [
            (
                "rutile_health_survey_age_seconds",
                "Time since this SQL server last completed the health checks",
                age_s as f64,
            ),
            (
                "rutile_health_way_back_lag_seconds",
                "Lag of the former source after a cutover, or NaN if it does not follow the cluster",
                way_back_lag_s.map_or(f64::NAN, |lag_s| lag_s as f64),
            ),
        ] {
            text += &format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n");
        }
        text
    }
}
