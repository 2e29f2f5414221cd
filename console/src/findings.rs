//! Cluster health checks: derives problems and advice from a survey. Performs no I/O.

use std::collections::BTreeSet;

use rutile_proto::release::Release;

use crate::survey::{ProcessStatus, Store, Survey};
use crate::units;

const CLOCK_SKEW_MS_MAX: i64 = 500;
const OPEN_FILES_MIN: u64 = 8192;
const DAY_S: u64 = 86_400;
const LOG_LAG_MS_MAX: u64 = 60_000;

/// Topics that the checks cover.
pub const TOPICS: [&str; 9] =
    ["processes", "replicas", "clocks", "disks", "limits", "versions", "certificates", "backups", "binlog"];

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Needs attention soon.
    Warning,
    /// Needs immediate attention.
    Problem,
}

/// A detected problem with advice on how to fix it.
#[derive(Debug)]
pub struct Finding {
    pub level: Severity,
    pub topic: &'static str,
    pub message: String,
    pub advice: &'static str,
}

#[derive(Default)]
struct Findings(Vec<Finding>);

/// Runs all checks and returns the findings, most severe first.
#[must_use]
pub fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = Findings::default();
    findings.check_cluster(survey);
    survey.topology.stores.iter().for_each(|store| findings.check_store(store));
    survey.processes.iter().for_each(|process| findings.check_process(process, survey.now_ms / 1000));
    findings.0.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    findings.0
}

impl Findings {
    fn add(&mut self, level: Severity, topic: &'static str, message: String, advice: &'static str) {
        self.0.push(Finding { level, topic, message, advice });
    }

    fn check_cluster(&mut self, survey: &Survey) {
        let recovery_advice =
            "Restart the processes that are down. If a majority is permanently lost, run rutile recover.";
        if let Some(reason) = &survey.pd_error {
            self.add(Severity::Problem, "processes", format!("PD has no leader: {reason}"), recovery_advice);
        }
        if let Some(reason) = &survey.catalog_error {
            self.add(
                Severity::Problem,
                "replicas",
                format!("cannot read the catalog from the stores: {reason}"),
                recovery_advice,
            );
        }
        if let Some(count @ 1..) = survey.topology.cluster.regions_lacking_replicas {
            self.add(
                Severity::Warning,
                "replicas",
                format!("{count} regions are under-replicated"),
                "Do not stop any store. Missing replicas are rebuilt on stores with free space.",
            );
        }
        let reported = survey
            .processes
            .iter()
            .filter_map(|process| Release::parse(&process.vitals.as_ref().ok()?.release));
        let stores =
            survey.topology.stores.iter().map(|store| Release::from_store_version(&store.store.version));
        let releases: BTreeSet<String> = reported
            .chain(stores)
            .filter(|release| *release != Release::FOREIGN)
            .map(|release| release.to_string())
            .collect();
        if releases.len() > 1 {
            let message = format!("mixed versions are running: {}", Vec::from_iter(releases).join(" and "));
            self.add(
                Severity::Warning,
                "versions",
                message,
                "Finish the upgrade. New features are enabled once all processes are upgraded.",
            );
        }
        if let Some(incident) = &survey.binlog_incident {
            self.add(
                Severity::Problem,
                "binlog",
                format!("the binary log has stopped. {incident}"),
                "Set rutile_binlog to OFF and then to ON, and provision its replicas and other consumers again.",
            );
        }
        for log in &survey.logs {
            let lag_ms = survey.now_ms.saturating_sub(log.until().physical_ms());
            if log.error.is_some() || lag_ms > LOG_LAG_MS_MAX {
                let message = format!(
                    "the backup of {} is {} behind. {}",
                    log.subject(),
                    units::seconds(lag_ms as f64 / 1e3),
                    log.error.as_deref().unwrap_or_default()
                );
                let advice = if log.is_stopped() {
                    "It has stopped. Rerun BACKUP … CONTINUOUS, which takes a full backup and continues from there."
                } else {
                    "It resumes when the destination is reachable. Rerun BACKUP … CONTINUOUS to update its credentials."
                };
                self.add(Severity::Problem, "backups", message, advice);
            }
        }
    }

    fn check_store(&mut self, Store { store, status }: &Store) {
        let name = format!("store {} at {}", store.id, store.address);
        if matches!(store.state_name.as_str(), "Disconnected" | "Down") {
            self.add(
                Severity::Problem,
                "processes",
                format!("{name} is {}", store.state_name.to_lowercase()),
                "Restart it. If its disk is lost, add a store and run rutile ctl store decommission.",
            );
        }
        if let Some(percent @ ..15) = (status.available_bytes * 100).checked_div(status.capacity_bytes) {
            let message = format!(
                "{name} has {} left, {percent} % of its disk",
                units::bytes(status.available_bytes as f64)
            );
            self.add(
                if percent < 5 { Severity::Problem } else { Severity::Warning },
                "disks",
                message,
                "Add a store or free disk space. A full store rejects writes.",
            );
        }
    }

    fn check_process(&mut self, ProcessStatus { name, vitals, clock_offset_ms }: &ProcessStatus, now_s: u64) {
        let vitals = match vitals {
            Ok(vitals) => vitals,
            Err(reason) if reason.contains("ertificate") => {
                return self.add(
                    Severity::Problem,
                    "certificates",
                    format!("{name}: {reason}"),
                    "Issue it a certificate for that name from the cluster's CA with rutile cert node.",
                );
            }
            Err(reason) => {
                return self.add(
                    Severity::Problem,
                    "processes",
                    format!("{name} is unreachable: {reason}"),
                    "Restart it or check the network.",
                );
            }
        };
        if clock_offset_ms.abs() > CLOCK_SKEW_MS_MAX {
            let message = format!("the clock of {name} differs by {clock_offset_ms} ms from PD's");
            self.add(
                Severity::Warning,
                "clocks",
                message,
                "Run chrony or another NTP client on all machines.",
            );
        }
        if let Some(files @ ..OPEN_FILES_MIN) = vitals.open_files_max {
            self.add(
                Severity::Warning,
                "limits",
                format!("{name} has an open file limit of {files}"),
                "Raise it to 65536 with ulimit -n or systemd's LimitNOFILE.",
            );
        }
        let is_local =
            ["127.", "localhost:", "[::1]"].iter().any(|host| name.contains(&format!(" at {host}")));
        match vitals.certificate_expires_s.map(|expires_s| expires_s.saturating_sub(now_s) / DAY_S) {
            Some(days @ ..30) => {
                let message = format!("the certificate of {name} or its CA expires in {days} days");
                self.add(
                    if days < 7 { Severity::Problem } else { Severity::Warning },
                    "certificates",
                    message,
                    "Put a new certificate in its directory (rutile cert node). No restart is needed.",
                );
            }
            None if !is_local && vitals.now_ms > 0 => self.add(
                Severity::Warning,
                "certificates",
                format!("{name} accepts unauthenticated connections"),
                "Create certificates (rutile cert) and start all processes with --certs.",
            ),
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
        };
        let process = |vitals, clock_offset_ms| ProcessStatus {
            name: "store 1 at a:1".into(),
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
        (store.status.available_bytes, store.status.capacity_bytes) = (10, 100);
        survey.topology.stores.push(store);
        let topics: Vec<_> = check(&survey).iter().map(|finding| finding.topic).collect();
        assert_eq!(topics, ["certificates", "versions", "disks", "clocks", "limits"]);
    }
}
