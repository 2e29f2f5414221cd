//! Release numbers, by which processes tell Rutile from TiKV and know whether they can run in one cluster. Releases
//! before [`Release::OLDEST_COMPATIBLE`] cannot run in the same cluster as this one.

/// Prefix of a store's version string: the compatible TiKV version, followed by the Rutile release. TiKV's PD
/// uses the TiKV version to decide which requests it sends.
const STORE_PREFIX: &str = "8.5.0+rutile.";

/// A release number: major, minor and patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32, pub u32);

/// A running process whose release is before [`Release::OLDEST_COMPATIBLE`].
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{process} runs a release before {oldest}, which cannot run beside Rutile {current}; stop all processes of \
     the cluster, then start all of them with the new release",
    oldest = Release::OLDEST_COMPATIBLE,
    current = Release::current()
)]
pub struct IncompatibleRelease {
    /// The name or address of the process.
    pub process: String,
}

impl Release {
    /// Placeholder for a non-Rutile process, such as TiKV, which has none of Rutile's extensions.
    pub const FOREIGN: Release = Release(0, 0, 0);
    /// The first release, whose stores registered without a prefix.
    const FIRST: Release = Release(0, 1, 0);
    /// The oldest release that can run beside this one. Earlier ones have an unsafe commit protocol.
    pub const OLDEST_COMPATIBLE: Release = Release(0, 5, 0);

    /// Returns the release of this binary.
    #[must_use]
    pub fn current() -> Release {
        Release::parse(env!("CARGO_PKG_VERSION")).expect("the package version is major.minor.patch")
    }

    /// Parses a version such as `0.2.0` or `v0.2.0`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Release> {
        let mut numbers = text.trim_start_matches('v').split(['.', '-']).map(|number| number.parse().ok());
        Some(Release(numbers.next()??, numbers.next()??, numbers.next()??))
    }

    /// Returns the release of a store from its version string.
    #[must_use]
    pub fn from_store_version(version: &str) -> Release {
        match version.strip_prefix(STORE_PREFIX) {
            Some(release) => Release::parse(release),
            None => Release::parse(version).filter(|release| *release == Release::FIRST),
        }
        .unwrap_or(Release::FOREIGN)
    }

    /// Returns the release of a PD member from its version string.
    #[must_use]
    pub fn from_member_version(version: &str) -> Release {
        Release::parse(version).unwrap_or(Release::FOREIGN)
    }

    /// Returns the version string that a store of this release reports.
    #[must_use]
    pub fn store_version(self) -> String {
        format!("{STORE_PREFIX}{self}")
    }

    /// Returns the first release with the same features. Patch releases add none.
    #[must_use]
    pub fn series(self) -> Release {
        Release(self.0, self.1, 0)
    }

    /// Returns whether a process of this release can run beside this binary. TiKV can.
    #[must_use]
    pub fn is_compatible(self) -> bool {
        self == Release::FOREIGN || self >= Release::OLDEST_COMPATIBLE
    }

    /// Checks that `process`, which runs this release, can run beside this binary.
    ///
    /// # Errors
    ///
    /// Fails unless the release [is compatible](Release::is_compatible).
    pub fn check_compatible(self, process: impl std::fmt::Display) -> Result<(), IncompatibleRelease> {
        if self.is_compatible() { Ok(()) } else { Err(IncompatibleRelease { process: process.to_string() }) }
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
    fn release_is_parsed_from_store_version() {
        assert_eq!(Release::from_store_version(&Release(1, 12, 3).store_version()), Release(1, 12, 3));
        assert_eq!(Release::from_store_version("0.1.0"), Release::FIRST);
        for version in ["8.5.3", "9.0.0-beta.2", ""] {
            assert_eq!(Release::from_store_version(version), Release::FOREIGN, "{version}");
        }
    }
}
