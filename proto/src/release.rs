//! Releases side by side: what is new in one is used only when the oldest member of a cluster has it.

/// Stores tell the version of TiKV whose interface they have, and their own release behind it: PD decides by the first what it asks of them.
const STORE_PREFIX: &str = "8.5.0+rutile.";

/// Major, minor, patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32, pub u32);

/// Requests, plans, log entries and formats that not every member may know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The plans of `copr.proto`.
    Plans,
    /// Table files beneath later writes, and scans for what has changed since a timestamp.
    Files,
    /// Shared locks, also on a transaction's primary key.
    SharedLocks,
    /// Files for backups.
    Export,
    /// Samples of the keys in use.
    KeySamples,
    /// Changes of members in the placement driver's log.
    MemberChanges,
}

impl Release {
    /// What is of another make has nothing of ours.
    pub const FOREIGN: Release = Release(0, 0, 0);
    /// It does not tell the cluster's release.
    pub const FIRST: Release = Release(0, 1, 0);

    /// Of this program.
    #[must_use]
    pub fn own() -> Release {
        Release::parse(env!("CARGO_PKG_VERSION")).expect("three numbers")
    }

    /// `0.2.0` or `v0.2.0`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Release> {
        let mut numbers = text.trim_start_matches('v').split(['.', '-']).map(|number| number.parse().ok());
        Some(Release(numbers.next()??, numbers.next()??, numbers.next()??))
    }

    /// Of a store that says this version.
    #[must_use]
    pub fn of_store(version: &str) -> Release {
        match version.strip_prefix(STORE_PREFIX) {
            Some(own) => Release::parse(own),
            None => Release::parse(version).filter(|release| *release == Release::FIRST),
        }
        .unwrap_or(Release::FOREIGN)
    }

    /// What a store of this release says.
    #[must_use]
    pub fn store_version(self) -> String {
        format!("{STORE_PREFIX}{self}")
    }

    /// The first release with the same features: patches have no new ones.
    #[must_use]
    pub fn series(self) -> Release {
        Release(self.0, self.1, 0)
    }

    /// Whether it knows something.
    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self >= match feature {
            Feature::Plans | Feature::Files | Feature::SharedLocks => Release::FIRST,
            Feature::Export | Feature::KeySamples | Feature::MemberChanges => Release(0, 2, 0),
        }
    }
}

impl std::fmt::Display for Release {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_are_known_by_their_versions() {
        assert_eq!(Release::of_store(&Release(1, 12, 3).store_version()), Release(1, 12, 3));
        assert_eq!(Release::of_store("0.1.0"), Release::FIRST);
        for version in ["8.5.3", "9.0.0-beta.2", ""] {
            assert!(!Release::of_store(version).has(Feature::Plans), "{version}");
        }
    }
}
