//! A store's findings for the [health model](rutile_health).

use rutile_health::{Finding, Severity, checks};
use rutile_kv_engine::Error;

use super::RaftStore;
use crate::metrics;

impl RaftStore {
    /// Adds the findings of this store. It does no I/O and waits for no thread.
    pub fn report_health(&self, findings: &mut Vec<Finding>) {
        let store_id = self.ctx.store_id;
        if self.ctx.is_stalled() {
            let seconds = self.ctx.stalled_for().as_secs();
            let message = format!("the disk of store {store_id} has not completed a write for {seconds} s");
            findings.push(checks::DISK_STALLED.finding(Severity::Problem, message));
        }
        if !self.has_disk_space() {
            let message = format!("the disk of store {store_id} is full, and it rejects writes");
            findings.push(checks::DISK_FULL.finding(Severity::Problem, message));
        }
        if self.ctx.disk.is_slow() {
            let message = format!("the disk of store {store_id} syncs slowly");
            findings.push(checks::DISK_SLOW.finding(Severity::Warning, message));
        }
        let reason = self.ctx.repair.reason.lock().clone().unwrap_or_default();
        let count = self.ctx.repair.broken().len();
        let engine = &self.ctx.engine;
        let is_outdated = reason.starts_with(&Error::Outdated(String::new()).to_string());
        if is_outdated {
            let message = format!(
                "store {store_id} was started from an old copy of its directory, and {count} replicas wait to be replaced"
            );
            findings.push(checks::OUTDATED_DIRECTORY.finding(Severity::Problem, message));
        }
        let is_salvaged = !is_outdated && !reason.is_empty();
        if is_salvaged || engine.has_gaps() {
            let cause = if is_salvaged { format!(" ({reason})") } else { String::new() };
            let outlook = if engine.are_gaps_final() {
                "has no other replica of it".to_owned()
            } else {
                format!("{count} replicas wait to be replaced")
            };
            let message = format!("store {store_id} has damaged data{cause}, and {outlook}");
            findings.push(checks::DATA_DAMAGED.finding(Severity::Problem, message));
        }
        if metrics::CONSISTENCY_ERRORS.get() > 0 {
            let message = "a replica differs from its leader";
            findings.push(checks::REPLICAS_DIFFER.finding(Severity::Problem, message));
        }
    }
}
