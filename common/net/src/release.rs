//! Keeps the processes of [incompatible releases](Release::is_compatible) apart, and describes the [state of
//! an upgrade](UpgradeState) between compatible ones.
//!
//! A starting process asks the others for their release ([`check_processes`]).

use std::time::Duration;

use rutile_proto::release::{IncompatibleRelease, Release};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::{Vitals, http, strip_scheme};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The release that a cluster has enabled, and those that its processes run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpgradeState {
    pub enabled: Release,
    /// The name of each process, and the release with which it last ran.
    pub processes: Vec<(String, Release)>,
}

impl UpgradeState {
    /// PD's HTTP path for the state of its members and the stores. Posting a [`Release`] enables it unless
    /// one of them is older, and returns the resulting state.
    pub const PATH: &str = "/pd/api/v1/upgrade";

    /// Returns the release that finalizing would enable. It is the enabled one if no upgrade has begun.
    #[must_use]
    pub fn target(&self) -> Release {
        self.processes.iter().map(|(_, release)| release.series()).fold(self.enabled, Release::max)
    }

    /// Names the processes that run a release before `target`, if there are any.
    #[must_use]
    pub fn older_than(&self, target: Release) -> Option<String> {
        let older = self.processes.iter().filter(|(_, release)| *release < target);
        let names: Vec<String> = older.map(|(name, release)| format!("{name} ({release})")).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}

/// Checks the release of the PD members or stores at `addresses`. Those that do not answer are ignored.
///
/// # Errors
///
/// Fails if one of them runs an incompatible release.
pub async fn check_processes(addresses: &[String]) -> Result<(), IncompatibleRelease> {
    let probe = |address: String| async move {
        let response = tokio::time::timeout(PROBE_TIMEOUT, http::call(&address, "GET", Vitals::PATH, None));
        let vitals: Vitals = serde_json::from_value(response.await.ok()?.ok()?).ok()?;
        Release::parse(&vitals.release)?.check_compatible(strip_scheme(&address)).err()
    };
    let probes: JoinSet<_> = addresses.iter().cloned().map(probe).collect();
    probes.join_all().await.into_iter().flatten().next().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_series_needs_finalizing() {
        let state = |a: Release, b: Release| UpgradeState {
            enabled: Release(0, 5, 0),
            processes: vec![("a".into(), a), ("b".into(), b)],
        };
        assert_eq!(state(Release(0, 5, 0), Release(0, 5, 3)).target(), Release(0, 5, 0));
        let mixed = state(Release(0, 5, 3), Release(0, 6, 1));
        assert_eq!(mixed.target(), Release(0, 6, 0));
        assert_eq!(mixed.older_than(mixed.target()).as_deref(), Some("a (0.5.3)"));
        let upgraded = state(Release(0, 6, 0), Release(0, 6, 1));
        assert_eq!(upgraded.older_than(upgraded.target()), None);
    }
}
