//! The GC safe point and its holders, for `rutile ctl gc`, the metrics and the health model.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_backup::task::last_backup;
use rutile_catalog::meta::prepared;
use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::Result;
use rutile_error::panic::catch_panic;
use rutile_health::{Finding, Severity, checks};
use rutile_proto::ids::Timestamp;
use tokio::time::timeout;

use super::Instance;
use super::gc_holds::{GcHold, HoldKind, ListGcHolds, ServerHolds, service_of};

/// Time that the stores and the SQL servers have to answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the findings are updated.
const FINDINGS_INTERVAL: Duration = Duration::from_secs(15);
/// Time by which garbage collection may be late before that is a warning.
const DELAY_S_MAX: u64 = 3600;

/// The state of garbage collection.
#[derive(Clone, Debug, Default)]
pub struct GcReport {
    /// A timestamp from the time of the report.
    pub now: Timestamp,
    /// Zero before the first round.
    pub safe_point: Timestamp,
    /// The longest history retention of the SQL servers that have answered, or 0 if none has.
    pub life_time_s: u64,
    /// Oldest first.
    pub holds: Vec<GcHold>,
    /// Why the last round has failed.
    pub error: Option<String>,
    /// Whether the stores have answered. If not, prepared XA transactions and SQL servers may be missing.
    pub is_complete: bool,
}

impl GcReport {
    /// Asks PD, the stores and all SQL servers. A server that does not answer appears as its service safe
    /// point.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub fn read<'a>(client: &'a Client, peers: &'a Peers) -> BoxFuture<'a, Result<GcReport>> {
        Box::pin(async move {
            let now = client.timestamp().await?;
            let status = client.pd().gc_status().await?;
            let mut report = GcReport { now, safe_point: status.safe_point, ..GcReport::default() };
            let (registry, branches) =
                tokio::join!(timeout(TIMEOUT, peers.refresh()), timeout(TIMEOUT, prepared::branches(client)));
            report.is_complete = matches!(registry, Ok(Ok(()))) && matches!(branches, Ok(Ok(_)));

            let mut answers = peers.call_others(ListGcHolds { now }, TIMEOUT).await;
            answers.push((peers.id(), peers.call(peers.id(), ListGcHolds { now }, TIMEOUT).await));
            let mut services = status.holds;
            for (server, answer) in answers {
                if let Ok(answer) = answer {
                    services.retain(|hold| hold.service != service_of(server));
                    report.add_server(answer);
                }
            }
            report.holds.extend(services.iter().map(GcHold::of_service));

            if let Ok(Ok(branches)) = branches {
                // A read-only branch has no locks.
                for branch in branches.iter().filter(|branch| branch.parts > 0) {
                    let subject = format!("XID '{}'", branch.gtrid.escape_ascii());
                    report.holds.push(GcHold::new(HoldKind::PreparedXa, Timestamp(branch.id), subject));
                }
            }
            report.holds.sort_by_key(|hold| hold.ts);
            Ok(report)
        })
    }

    /// Asks only PD, and so lacks the holds of the other SQL servers.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub fn read_local(instance: &Instance) -> BoxFuture<'_, Result<GcReport>> {
        Box::pin(async move {
            let now = instance.client.timestamp().await?;
            let status = instance.client.pd().gc_status().await?;
            let mut report = GcReport { now, safe_point: status.safe_point, ..GcReport::default() };
            report.holds.extend(status.holds.iter().map(GcHold::of_service));
            report.holds.retain(|hold| hold.kind != HoldKind::SqlServer);
            report.add_server(instance.gc_holds(now));
            if let Some(ts) = instance.xa.backlog().oldest_writer {
                report.holds.push(GcHold::new(HoldKind::PreparedXa, ts, String::new()));
            }
            report.holds.sort_by_key(|hold| hold.ts);
            Ok(report)
        })
    }

    fn add_server(&mut self, server: ServerHolds) {
        self.holds.extend(server.holds);
        self.life_time_s = self.life_time_s.max(server.life_time_s);
        self.error = self.error.take().or(server.error);
    }

    /// Returns the seconds from `ts` to the time of the report.
    pub fn age_s(&self, ts: Timestamp) -> u64 {
        self.now.physical_ms().saturating_sub(ts.physical_ms()) / 1000
    }

    fn findings(&self) -> Vec<Finding> {
        let describe = |hold: &GcHold| {
            let subject =
                if hold.subject.is_empty() { String::new() } else { format!(" ({})", hold.subject) };
            format!("held by {}{subject}, which is {} s old", hold.kind.name(), self.age_s(hold.ts))
        };
        let mut state = if self.safe_point.is_zero() {
            "there is no safe point yet".to_owned()
        } else {
            format!("the safe point is {} s old", self.age_s(self.safe_point))
        };
        let oldest = self.holds.first().filter(|hold| self.age_s(hold.ts) > self.life_time_s);
        if let Some(hold) = oldest {
            state = format!("{state}, and {}", describe(hold));
        }
        let mut findings = vec![checks::GC_HELD.finding(Severity::Info, state)];
        // Waiting for the next incremental backup is normal.
        if let Some(hold) = self.holds.iter().find(|hold| hold.kind != HoldKind::NextIncrementalBackup)
            && self.age_s(hold.ts) > self.life_time_s + DELAY_S_MAX
        {
            let message = format!("garbage collection is {}", describe(hold));
            findings.push(checks::GC_HELD.finding(Severity::Warning, message));
        }
        let allowed_s = oldest.map_or(self.life_time_s, |hold| self.age_s(hold.ts));
        if let Some(error) = &self.error
            && !self.safe_point.is_zero()
            && self.age_s(self.safe_point) > allowed_s + DELAY_S_MAX
        {
            let message = format!("garbage collection fails: {error}");
            findings.push(checks::GC_STALLED.finding(Severity::Warning, message));
        }
        findings
    }
}

/// Reports the state of garbage collection and the age of the last backup while the former is assigned to
/// this server, until the future is dropped.
pub fn report_health(instance: Arc<Instance>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let latest: Arc<Mutex<Vec<Finding>>> = Arc::default();
        let source = Arc::clone(&latest);
        let _registration =
            rutile_health::register(move |findings| findings.extend_from_slice(&source.lock()));
        loop {
            tokio::time::sleep(FINDINGS_INTERVAL).await;
            // Other checks report an unavailable cluster.
            let findings =
                catch_panic("the GC report", assigned_findings(&instance)).await.unwrap_or_default();
            *latest.lock() = findings;
        }
    })
}

async fn assigned_findings(instance: &Instance) -> Result<Vec<Finding>> {
    if !instance.catalog.membership().is_assigned(ClusterTask::GarbageCollection).await? {
        return Ok(Vec::new());
    }
    let report = GcReport::read(&instance.client, instance.catalog.peers()).await?;
    let backup = match last_backup(&instance.client).await? {
        Some(last) => format!("the last backup is {} s old ({})", report.age_s(last.ts), last.subject),
        None => "no backup is recorded".to_owned(),
    };
    let mut findings = report.findings();
    findings.push(checks::BACKUP_AGE.finding(Severity::Info, backup));
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instance::gc_holds::before;

    #[test]
    fn only_old_holds_and_lasting_failures_are_warnings() {
        let now = Timestamp::compose(1 << 40, 0);
        let warnings = |safe_point_age_s: u64, hold: Option<(HoldKind, u64)>, fails: bool| -> Vec<String> {
            let hold = hold.map(|(kind, age_s)| GcHold::new(kind, before(now, age_s * 1000), String::new()));
            let report = GcReport {
                now,
                safe_point: before(now, safe_point_age_s * 1000),
                life_time_s: 600,
                holds: hold.into_iter().collect(),
                error: fails.then(|| "a store is down".to_owned()),
                is_complete: true,
            };
            let findings = report.findings().into_iter();
            findings
                .filter(|finding| finding.severity > Severity::Info)
                .map(|finding| finding.check)
                .collect()
        };
        assert!(warnings(1200, None, true).is_empty());
        assert!(warnings(4000, Some((HoldKind::Dump, 4000)), false).is_empty());
        assert!(warnings(90_000, Some((HoldKind::NextIncrementalBackup, 90_000)), true).is_empty());
        assert_eq!(warnings(5000, Some((HoldKind::Dump, 5000)), true), ["gc-held"]);
        assert_eq!(warnings(5000, None, true), ["gc-stalled"]);
    }
}
