//! Cluster health checks: derives findings from a survey, and adds the findings that the processes have
//! reported. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use rutile_backup::format_utc;
use rutile_health::{Check, Finding, Severity, checks};
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;

use crate::survey::{ProcessStatus, Store, Survey};
use crate::{encryption, units};

const CLOCK_SKEW_MS_MAX: i64 = 500;
const OPEN_FILES_MIN: u64 = 8192;
const DAY_S: u64 = 86_400;
const LOG_LAG_MS_MAX: u64 = 60_000;
/// Time for which a gap in a continuous backup is a warning.
const GAP_REPORT_MS: u64 = 86_400_000;
const STALLED_ADVICE: &str =
    "A stalled disk can cause this. Fix that first, and restart any process that is down.";

#[derive(Default)]
struct Findings(Vec<Finding>);

/// Runs all checks and returns the findings, most severe first.
#[must_use]
pub fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = Findings::default();
    // What a process reports about itself is often the cause of the rest.
    findings.add_reported(&survey.processes);
    findings.check_cluster(survey);
    findings.check_backups(survey);
    findings.0.extend(survey.replication.findings());
    survey.topology.stores.iter().for_each(|store| findings.check_store(store));
    findings.check_clocks(survey);
    survey.processes.iter().for_each(|process| findings.check_process(process, survey.now_ms / 1000));
    findings.0.extend(encryption::findings(&survey.processes));
    findings.defer_to_stalled_disks();
    findings.0.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings.0
}

impl Findings {
    fn add(&mut self, check: Check, severity: Severity, message: String) {
        self.0.push(check.finding(severity, message));
    }

    /// Adds the processes' own findings. A node has been asked at several addresses, and is named by the
    /// first.
    fn add_reported(&mut self, processes: &[ProcessStatus]) {
        let answers =
            || processes.iter().filter_map(|process| Some((process, process.vitals.as_ref().ok()?)));
        let mut seen = BTreeSet::new();
        let mut first_reporters = BTreeMap::new();
        for (process, vitals) in answers() {
            let id = vitals.process_id;
            if !seen.insert(id) {
                continue;
            }
            let is_node = answers().filter(|(_, other)| other.process_id == id).count() > 1;
            let name = if is_node { format!("node at {}", process.address) } else { process.name.clone() };
            for finding in &vitals.findings {
                if !finding.is_cluster_wide {
                    self.0
                        .push(Finding { message: format!("{name}: {}", finding.message), ..finding.clone() });
                } else if *first_reporters.entry(finding.check.as_str()).or_insert(id) == id {
                    self.0.push(finding.clone());
                }
            }
        }
    }

    /// Replaces the advice for outages that a stalled disk may explain, because its data is not lost.
    fn defer_to_stalled_disks(&mut self) {
        if !self.0.iter().any(|finding| finding.check == checks::DISK_STALLED.name) {
            return;
        }
        for finding in &mut self.0 {
            if finding.check == checks::NO_QUORUM.name || finding.check == checks::UNREACHABLE.name {
                STALLED_ADVICE.clone_into(&mut finding.advice);
            }
        }
    }

    fn check_cluster(&mut self, survey: &Survey) {
        if let Some(reason) = &survey.pd_error {
            self.add(checks::NO_QUORUM, Severity::Problem, format!("PD has no leader: {reason}"));
        }
        if let Some(reason) = &survey.catalog_error {
            let message = format!("cannot read the catalog from the stores: {reason}");
            self.add(checks::NO_QUORUM, Severity::Problem, message);
        }
        if let Some(count @ 1..) = survey.topology.cluster.regions_lacking_replicas {
            self.add(
                checks::REPLICAS_MISSING,
                Severity::Warning,
                format!("{count} regions are under-replicated"),
            );
        }
        let reported = survey
            .processes
            .iter()
            .filter_map(|process| Release::parse(&process.vitals.as_ref().ok()?.release));
        let stores =
            survey.topology.stores.iter().map(|store| Release::from_store_version(&store.store.version));
        let releases: BTreeSet<Release> =
            reported.chain(stores).filter(|release| *release != Release::FOREIGN).collect();
        if releases.len() > 1 {
            let names: Vec<String> = releases.iter().map(Release::to_string).collect();
            let message = format!("mixed versions are running: {}", names.join(" and "));
            self.add(checks::MIXED_VERSIONS, Severity::Warning, message);
        }
        if let Some((oldest, enabled)) = releases.first().zip(survey.enabled_release)
            && oldest.series() > enabled
        {
            let message = format!("the upgrade from {enabled} to {} is not finalized", oldest.series());
            self.add(checks::UPGRADE_NOT_FINALIZED, Severity::Warning, message);
        }
        if let Some(disagreement) = &survey.time_zone_disagreement {
            self.add(checks::TIME_ZONE, Severity::Warning, disagreement.clone());
        }
        if let Some(incident) = &survey.binlog_incident {
            self.add(
                checks::BINLOG_STOPPED,
                Severity::Problem,
                format!("the binary log has stopped. {incident}"),
            );
        }
    }

    fn check_backups(&mut self, survey: &Survey) {
        let age_ms = |ts: Timestamp| survey.timestamp_ms().saturating_sub(ts.physical_ms());
        for task in &survey.backups {
            let subject = task.subject();
            let schedule = task.schedule;
            let lag_ms = age_ms(task.until());
            // A run may take as long as the interval.
            let overdue_ms_max = (schedule.interval_s().unwrap_or_default() * 1000).max(LOG_LAG_MS_MAX);
            let is_overdue = schedule.next_run().is_some_and(|due| age_ms(due) > overdue_ms_max);
            if task.last_error().is_some() || is_overdue || !schedule.is_periodic && lag_ms > LOG_LAG_MS_MAX {
                let reason =
                    task.last_error().unwrap_or(if is_overdue { "A scheduled run is overdue." } else { "" });
                let message = format!(
                    "the backup of {subject} is {} behind. {reason}",
                    units::seconds(lag_ms as f64 / 1e3)
                );
                let mut finding = checks::BACKUP_BEHIND.finding(Severity::Problem, message);
                if task.is_stopped() {
                    finding = finding.with_advice(
                        "It has stopped. Rerun its BACKUP statement, which takes a full backup and continues from there.",
                    );
                }
                self.0.push(finding);
            } else if let Some(due) = schedule.next_run() {
                let message =
                    format!("the next backup of {subject} is due at {} ({schedule})", format_utc(due));
                self.add(checks::BACKUP_AGE, Severity::Info, message);
            }
            if let Some((start, end)) = task.gap().filter(|(_, end)| age_ms(*end) < GAP_REPORT_MS) {
                let start = format_utc(start);
                let end = format_utc(end);
                let message =
                    format!("the backup of {subject} cannot restore the times between {start} and {end}");
                let finding = checks::BACKUP_BEHIND.finding(Severity::Warning, message);
                self.0.push(finding.with_advice(
                    "It has continued from a new full backup. A higher KEEP_VERSIONS bridges longer outages.",
                ));
            }
        }
    }

    fn check_clocks(&mut self, survey: &Survey) {
        let mut reported = BTreeSet::new();
        let mut largest_ms = 0;
        for ProcessStatus { name, vitals, clock_offset_ms, .. } in &survey.processes {
            let Ok(vitals) = vitals else { continue };
            let offset_ms = clock_offset_ms.abs();
            largest_ms = offset_ms.max(largest_ms);
            // A node has been asked at several addresses.
            if offset_ms > CLOCK_SKEW_MS_MAX && reported.insert(vitals.process_id) {
                let offset = units::seconds(offset_ms as f64 / 1e3);
                let direction = if *clock_offset_ms > 0 { "ahead of" } else { "behind" };
                let message = format!("the clock of {name} is {offset} {direction} the cluster's time");
                self.add(checks::CLOCK_OFFSET, Severity::Warning, message);
            }
        }
        let Some(history) = &survey.clock_history else { return };
        if reported.is_empty() {
            let message = format!("the largest offset from the cluster's time is {largest_ms} ms");
            self.add(checks::CLOCK_OFFSET, Severity::Info, message);
        }
        let lead_ms = history.current().lead_ms;
        if let Some([_, period]) = history.periods.windows(2).rfind(|pair| pair[1].lead_ms > pair[0].lead_ms)
        {
            let is_recent = survey.timestamp_ms() < period.start_ms + DAY_S * 1000;
            if is_recent || lead_ms > 0 {
                let message = format!(
                    "the cluster's time was set back to {} UTC; timestamps are {} ahead of it",
                    units::time((period.start_ms - period.lead_ms) / 1000, "%Y-%m-%d %H:%M:%S"),
                    units::seconds(lead_ms as f64 / 1e3)
                );
                self.add(
                    checks::CLOCK_STEPPED,
                    if is_recent { Severity::Warning } else { Severity::Info },
                    message,
                );
            }
        }
    }

    fn check_store(&mut self, Store { store, status }: &Store) {
        let name = format!("store {} at {}", store.id, store.address);
        if matches!(store.state_name.as_str(), "Disconnected" | "Down") {
            let message = format!("{name} is {}", store.state_name.to_lowercase());
            let advice =
                "Restart it. If its disk is lost, add a store and run rutile ctl store decommission.";
            self.0.push(checks::UNREACHABLE.finding(Severity::Problem, message).with_advice(advice));
        }
        if let Some(percent @ ..15) = (status.available_bytes * 100).checked_div(status.capacity_bytes) {
            // TiKV does not report `disk-full`, which is otherwise the problem.
            let is_tikv = Release::from_store_version(&store.version) == Release::FOREIGN;
            let reserve = if is_tikv { "" } else { " beyond its reserve" };
            let message = format!(
                "{name} has {} left{reserve}, {percent} % of its disk",
                units::bytes(status.available_bytes as f64)
            );
            self.add(
                checks::DISK_FILLING,
                if is_tikv && percent < 5 { Severity::Problem } else { Severity::Warning },
                message,
            );
        }
    }

    fn check_process(&mut self, process: &ProcessStatus, now_s: u64) {
        let ProcessStatus { name, vitals, .. } = process;
        let vitals = match vitals {
            Ok(vitals) => vitals,
            Err(reason) if reason.contains("ertificate") => {
                let finding = checks::CERTIFICATE.finding(Severity::Problem, format!("{name}: {reason}"));
                let advice =
                    "Issue it a certificate for that name from the cluster's CA with rutile cert node.";
                return self.0.push(finding.with_advice(advice));
            }
            Err(reason) => {
                return self.add(
                    checks::UNREACHABLE,
                    Severity::Problem,
                    format!("{name} is unreachable: {reason}"),
                );
            }
        };
        if let Some(files @ ..OPEN_FILES_MIN) = vitals.open_files_max {
            self.add(
                checks::OPEN_FILES,
                Severity::Warning,
                format!("{name} has an open file limit of {files}"),
            );
        }
        let is_local =
            ["127.", "localhost:", "[::1]"].iter().any(|host| name.contains(&format!(" at {host}")));
        match vitals.certificate_expires_s.map(|expires_s| expires_s.saturating_sub(now_s) / DAY_S) {
            Some(days @ ..30) => {
                let message = format!("the certificate of {name} or its CA expires in {days} days");
                self.add(
                    checks::CERTIFICATE,
                    if days < 7 { Severity::Problem } else { Severity::Warning },
                    message,
                );
            }
            None if !is_local && vitals.now_ms > 0 => {
                let message = format!("{name} accepts unauthenticated connections");
                self.add(checks::UNAUTHENTICATED, Severity::Warning, message);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_net::Vitals;

    use super::*;

    #[test]
    fn each_problem_is_reported() {
        let healthy = Vitals {
            now_ms: 1,
            release: "0.2.0".into(),
            open_files_max: Some(65_536),
            certificate_expires_s: Some(99 * DAY_S),
            ..Vitals::default()
        };
        let process = |vitals, clock_offset_ms| ProcessStatus {
            name: "store 1 at a:1".into(),
            address: "a:1".into(),
            vitals: Ok(vitals),
            clock_offset_ms,
        };
        let mut survey = Survey { processes: vec![process(healthy.clone(), 20)], ..Survey::default() };
        assert!(check(&survey).is_empty());
        survey.processes.push(process(
            Vitals {
                release: "0.3.0".into(),
                open_files_max: Some(1024),
                certificate_expires_s: Some(DAY_S),
                ..healthy
            },
            -900,
        ));
        let mut store = Store::default();
        store.status.available_bytes = 10;
        store.status.capacity_bytes = 100;
        survey.topology.stores.push(store);
        let topics: Vec<_> = check(&survey).into_iter().map(|finding| finding.topic).collect();
        assert_eq!(topics, ["certificates", "versions", "disks", "clocks", "limits"]);
    }

    #[test]
    fn a_stalled_disk_precedes_and_explains_an_outage() {
        let findings = vec![checks::DISK_STALLED.finding(Severity::Problem, "stalled")];
        let process = ProcessStatus {
            name: "store 1 at a:1".into(),
            address: "a:1".into(),
            vitals: Ok(Vitals { findings, ..Vitals::default() }),
            clock_offset_ms: 0,
        };
        let survey =
            Survey { processes: vec![process], pd_error: Some("timeout".into()), ..Survey::default() };
        let found = check(&survey);
        assert_eq!(found[0].check, checks::DISK_STALLED.name);
        assert_eq!(found[1].advice, STALLED_ADVICE);
    }

    #[test]
    fn reported_findings_are_shown_once() {
        let findings = vec![
            checks::DISK_SLOW.finding(Severity::Warning, "slow"),
            checks::XA_PREPARED.finding(Severity::Warning, "old"),
        ];
        let process = |address: &str, process_id| ProcessStatus {
            name: format!("store at {address}"),
            address: address.to_owned(),
            vitals: Ok(Vitals { process_id, findings: findings.clone(), ..Vitals::default() }),
            clock_offset_ms: 0,
        };
        let mut reported = Findings::default();
        reported.add_reported(&[process("a:1", 1), process("b:1", 2), process("a:2", 1)]);
        let messages: Vec<_> = reported.0.into_iter().map(|finding| finding.message).collect();
        assert_eq!(messages, ["node at a:1: slow", "old", "store at b:1: slow"]);
    }
}
