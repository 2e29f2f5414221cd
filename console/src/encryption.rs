//! The health check of encryption at rest.

use std::collections::BTreeMap;

use rutile_health::{Finding, Severity, checks};

use crate::survey::{ProcessStatus, SQL_SERVER};

const ROTATION_ADVICE: &str = "Give every node the new key, run ALTER INSTANCE ROTATE INNODB MASTER KEY, and keep the previous key until then.";

/// Compares the master keys of the processes that have answered.
pub(crate) fn findings(processes: &[ProcessStatus]) -> Vec<Finding> {
    let mut names_by_key: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut unencrypted = Vec::new();
    for process in processes {
        // TiKV's processes report no release.
        let Some(vitals) = process.vitals.as_ref().ok().filter(|vitals| !vitals.release.is_empty()) else {
            continue;
        };
        match &vitals.master_key_id {
            None => unencrypted.push(process.name.as_str()),
            // A SQL server wraps nothing with its key.
            Some(_) if process.name.starts_with(SQL_SERVER) => {}
            Some(id) => names_by_key.entry(id.as_str()).or_default().push(process.name.as_str()),
        }
    }
    let mut findings = Vec::new();
    let Some(first_id) = names_by_key.keys().next() else { return findings };
    if !unencrypted.is_empty() {
        let message = format!("the cluster is only partly encrypted; no key on {}", unencrypted.join(", "));
        findings.push(checks::ENCRYPTION.finding(Severity::Warning, message));
    }
    if names_by_key.len() > 1 {
        let keys: Vec<_> =
            names_by_key.iter().map(|(id, names)| format!("{id} on {}", names.join(", "))).collect();
        let message = format!("the master key is only partly rotated: {}", keys.join("; "));
        findings.push(checks::ENCRYPTION.finding(Severity::Warning, message).with_advice(ROTATION_ADVICE));
    }
    if findings.is_empty() && processes.iter().all(|process| process.vitals.is_ok()) {
        findings.push(
            checks::ENCRYPTION.finding(Severity::Info, format!("encrypted with master key {first_id}")),
        );
    }
    findings
}

#[cfg(test)]
mod tests {
    use rutile_net::Vitals;

    use super::*;

    #[test]
    fn partial_encryption_and_rotation_are_reported() {
        // The master keys of two stores and a SQL server.
        let messages = |ids: [Option<&str>; 3]| {
            let processes = ["a", "b", SQL_SERVER].into_iter().zip(ids).map(|(name, id)| ProcessStatus {
                name: name.into(),
                address: String::new(),
                vitals: Ok(Vitals {
                    release: "0.5.0".into(),
                    master_key_id: id.map(str::to_owned),
                    ..Vitals::default()
                }),
                clock_offset_ms: 0,
            });
            let found = findings(&processes.collect::<Vec<_>>());
            found.into_iter().map(|finding| finding.message).collect::<Vec<_>>()
        };
        let old = Some("1");
        let new = Some("2");
        assert!(messages([None; 3]).is_empty());
        assert_eq!(messages([new, new, old]), ["encrypted with master key 2"]);
        assert_eq!(
            messages([old, None, None]),
            ["the cluster is only partly encrypted; no key on b, SQL server"]
        );
        assert_eq!(messages([old, new, new]), ["the master key is only partly rotated: 1 on a; 2 on b"]);
    }
}
