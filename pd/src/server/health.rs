//! A PD member's findings for the [health model](rutile_health).

use std::sync::Arc;

use rutile_health::{Finding, Registration, Severity, checks};
use rutile_proto::liveness::STALL;

use crate::replicated::ReplicatedStore;

/// Registers the member as a source of findings.
pub(super) fn register(store: &Arc<ReplicatedStore>) -> Registration {
    let weak = Arc::downgrade(store);
    rutile_health::register(move |findings| {
        if let Some(store) = weak.upgrade() {
            report_health(&store, findings);
        }
    })
}

/// Adds the findings of this member. It does no I/O and does not wait for the Raft thread.
fn report_health(store: &ReplicatedStore, findings: &mut Vec<Finding>) {
    let stalled_for = store.stalled_for();
    if store.is_waiting_for_space() {
        let finding =
            checks::DISK_FULL.finding(Severity::Problem, "the PD member waits, because its disk is full");
        // Statements cannot free space while PD waits.
        findings
            .push(finding.with_advice(
                "Enlarge the disk, or remove other programs' files. It then resumes by itself.",
            ));
    } else if stalled_for >= STALL {
        let seconds = stalled_for.as_secs();
        let message = format!("the disk of the PD member has not completed a write for {seconds} s");
        findings.push(checks::DISK_STALLED.finding(Severity::Problem, message));
    }
    if store.leadership().leader == 0 {
        findings.push(checks::NO_QUORUM.finding(Severity::Problem, "the PD member knows no leader"));
    }
}

/// Returns whether this member has no problem of its own.
pub(super) fn is_healthy(store: &ReplicatedStore) -> bool {
    let mut findings = Vec::new();
    report_health(store, &mut findings);
    findings.iter().all(|finding| finding.severity < Severity::Problem)
}
