//! The health findings that a bug report may show.

use rutile_health::{Check, Finding, checks};
use serde_json::{Value, json};

use crate::diagnostics::WITHHELD;

/// The checks whose messages consist of numbers, addresses, releases and errors of connections. Those of other
/// checks can quote a row, a statement, a path or a URL, as the error of a job does.
const SHOWN_CHECKS: &[Check] = &[
    checks::BINLOG_BEHIND,
    checks::CATCHING_UP,
    checks::CERTIFICATE,
    checks::CLOCK_OFFSET,
    checks::CLOCK_STEPPED,
    checks::DISK_FILLING,
    checks::DISK_FULL,
    checks::DISK_SLOW,
    checks::DISK_STALLED,
    checks::DRAINING,
    checks::LINK_BROKEN,
    checks::MIXED_VERSIONS,
    checks::NO_REDUNDANCY,
    checks::OPEN_FILES,
    checks::OUTDATED_DIRECTORY,
    checks::REPLICAS_BEHIND,
    checks::REPLICAS_DIFFER,
    checks::REPLICAS_MISSING,
    checks::TIME_ZONE,
    checks::UNAUTHENTICATED,
    checks::UNAVAILABLE,
    checks::UNREACHABLE,
    checks::UPGRADE_NOT_FINALIZED,
    checks::XA_PREPARED,
    checks::ZONES,
];

/// Returns the check and the severity of a finding, and its message if that is known to be harmless.
pub(super) fn describe(finding: &Finding) -> Value {
    let is_shown = SHOWN_CHECKS.iter().any(|check| check.name == finding.check);
    let message = if is_shown { finding.message.as_str() } else { WITHHELD };
    json!({ "check": finding.check, "severity": finding.severity, "message": message })
}

#[cfg(test)]
mod tests {
    use rutile_health::Severity;

    use super::*;

    #[test]
    fn errors_of_jobs_are_withheld() {
        let message = |check: Check| describe(&check.finding(Severity::Problem, "text"))["message"].clone();
        assert_eq!(message(checks::UNREACHABLE), "text");
        for check in [checks::JOB_FAILING, checks::REPLICATION_STOPPED, checks::BACKUP_BEHIND] {
            assert_eq!(message(check), WITHHELD);
        }
    }
}
