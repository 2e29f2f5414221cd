//! The health model: findings, and the registry through which the components of a process report them.
//!
//! A component [registers](register) a source, which is called on each request. So it also works while the
//! component's own thread hangs, and a finding ends together with its cause. The findings of a process decide
//! its `/ready`, and are part of its `/vitals`, from which `rutile doctor`, the console and the alerts get
//! them.
//!
//! The model only reports: nothing is repaired, stopped or scheduled because of a finding.

pub mod checks;
pub mod damage;
pub mod progress;

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

type Source = Arc<dyn Fn(&mut Vec<Finding>) + Send + Sync>;

static SOURCES: Mutex<Vec<Source>> = Mutex::new(Vec::new());

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A fact that is only shown.
    Info,
    /// Needs attention soon.
    Warning,
    /// Needs immediate attention.
    Problem,
}

/// A kind of finding. All are listed in [`checks`].
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// The heading of the runbook, the label of the metric, and the `state` of `/ready`.
    pub name: &'static str,
    /// The heading under which `rutile doctor` lists the findings.
    pub topic: &'static str,
    advice: &'static str,
    fails_ready: bool,
    disqualifies: bool,
    is_cluster_wide: bool,
}

impl Check {
    pub(crate) const fn new(name: &'static str, topic: &'static str, advice: &'static str) -> Check {
        Check { name, topic, advice, fails_ready: false, disqualifies: false, is_cluster_wide: false }
    }

    /// Sets [`Finding::fails_ready`].
    pub(crate) const fn failing_ready(self) -> Check {
        Check { fails_ready: true, ..self }
    }

    /// Sets [`Finding::disqualifies`].
    pub(crate) const fn disqualifying(self) -> Check {
        Check { disqualifies: true, ..self }
    }

    /// Sets [`Finding::is_cluster_wide`].
    pub(crate) const fn cluster_wide(self) -> Check {
        Check { is_cluster_wide: true, ..self }
    }

    /// Creates a finding of this check. The message of a source need not name its process, which is shown
    /// before it.
    #[must_use]
    pub fn finding(&self, severity: Severity, message: impl Into<String>) -> Finding {
        Finding {
            check: self.name.to_owned(),
            topic: self.topic.to_owned(),
            severity,
            message: message.into(),
            advice: self.advice.to_owned(),
            fails_ready: self.fails_ready && severity != Severity::Info,
            disqualifies: self.disqualifies && severity != Severity::Info,
            is_cluster_wide: self.is_cluster_wide,
        }
    }
}

/// An observation, with advice on what to do. It carries all its texts, so that another release can show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The [name](Check::name) of its check.
    pub check: String,
    pub topic: String,
    pub severity: Severity,
    pub message: String,
    pub advice: String,
    /// Whether the reporting process should get no new clients.
    pub fails_ready: bool,
    /// Whether the reporting process does not count towards a majority.
    pub disqualifies: bool,
    /// Whether the problem concerns the whole cluster. It is then shown once, even if several processes
    /// report the same check.
    pub is_cluster_wide: bool,
}

impl Finding {
    /// Replaces the check's general advice.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Finding {
        Finding { advice: advice.into(), ..self }
    }
}

/// Keeps a source registered until it is dropped.
#[must_use]
pub struct Registration(Source);

impl Drop for Registration {
    fn drop(&mut self) {
        SOURCES.lock().retain(|source| !Arc::ptr_eq(source, &self.0));
    }
}

/// Registers a source of findings about this process.
///
/// The source runs for every request for `/ready`, so it may only read atomics and briefly held locks. It
/// should capture a `Weak` if its state owns the registration.
pub fn register(source: impl Fn(&mut Vec<Finding>) + Send + Sync + 'static) -> Registration {
    let source: Source = Arc::new(source);
    SOURCES.lock().push(Arc::clone(&source));
    Registration(source)
}

/// Returns the current findings of all sources in this process.
#[must_use]
pub fn local_findings() -> Vec<Finding> {
    let sources = SOURCES.lock().clone();
    let mut findings = Vec::new();
    for source in sources {
        source(&mut findings);
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECK: Check = Check::new("example", "disks", "Wait.").failing_ready().disqualifying();

    #[test]
    fn source_reports_until_its_registration_is_dropped() {
        let is_reported = || local_findings().iter().any(|finding| finding.check == CHECK.name);
        let registration = register(|findings| findings.push(CHECK.finding(Severity::Problem, "broken")));
        assert!(is_reported());
        drop(registration);
        assert!(!is_reported());
    }

    #[test]
    fn information_has_no_effect() {
        let [info, warning] = [Severity::Info, Severity::Warning].map(|severity| CHECK.finding(severity, ""));
        assert!(!info.fails_ready && !info.disqualifies);
        assert!(warning.fails_ready && warning.disqualifies);
    }
}
