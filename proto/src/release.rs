//! Release numbers, by which processes tell Rutile from TiKV and know whether they can run in one cluster.
//! Releases before [`Release::OLDEST_COMPATIBLE`] cannot run in the same cluster as this one.
//!
//! Later releases can, because each keeps to the formats of the cluster's *enabled* release. That rises only
//! when the operator finalizes an upgrade, and older releases are refused from then on.

use std::sync::{LazyLock, PoisonError, RwLock};

use serde::{Deserialize, Serialize};

/// Prefix of a store's version string: the compatible TiKV version, followed by the Rutile release. TiKV's PD
/// uses the TiKV version to decide which requests it sends.
const STORE_PREFIX: &str = "8.5.0+rutile.";

static PACKAGE: LazyLock<Release> = LazyLock::new(|| {
    Release::parse(env!("CARGO_PKG_VERSION")).expect("the package version is major.minor.patch")
});
static CURRENT: LazyLock<Release> = LazyLock::new(|| {
    let imitated = if cfg!(test_build) { std::env::var("RUTILE_TEST_RELEASE").ok() } else { None };
    imitated.as_deref().and_then(Release::parse).unwrap_or(*PACKAGE)
});
static ENABLED: RwLock<Release> = RwLock::new(Release::OLDEST_COMPATIBLE);

/// A release number: major, minor and patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Release(pub u32, pub u32, pub u32);

/// A running process whose release is before [`Release::OLDEST_COMPATIBLE`].
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{process} runs a release before {oldest}, which cannot run beside Rutile {current}; dump its cluster with \
     Rutile {oldest}, and load the dump into a new cluster",
    oldest = Release::OLDEST_COMPATIBLE,
    current = Release::current()
)]
pub struct IncompatibleRelease {
    /// The name or address of the process.
    pub process: String,
}

/// A process whose release is before the one that its cluster has enabled.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the cluster has enabled the formats of Rutile {enabled}, which {release} cannot read; start this process with \
     {enabled} or later"
)]
pub struct OutdatedRelease {
    pub release: Release,
    pub enabled: Release,
}

/// Returns whether this process knows the row format that stands for a later release's formats in tests. Only
/// the test build can, if `RUTILE_TEST_RELEASE` makes it report a later release.
#[inline]
#[must_use]
pub fn reads_test_format() -> bool {
    cfg!(test_build) && Release::current().series() > *PACKAGE
}

/// Returns whether this process also writes [that format](reads_test_format).
#[inline]
#[must_use]
pub fn writes_test_format() -> bool {
    reads_test_format() && Release::enabled() > *PACKAGE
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
        *CURRENT
    }

    /// Returns the latest release whose formats the SQL server of this process may write. It can lag behind
    /// the cluster.
    #[must_use]
    pub fn enabled() -> Release {
        *ENABLED.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Raises [`Release::enabled`] to a release that has been read from the catalog.
    pub fn enable(self) {
        let mut enabled = ENABLED.write().unwrap_or_else(PoisonError::into_inner);
        *enabled = self.max(*enabled);
    }

    /// Checks that a process of this release can run in a cluster that has enabled the release `enabled`.
    ///
    /// # Errors
    ///
    /// Fails if this release is older.
    pub fn check_reads(self, enabled: Release) -> Result<(), OutdatedRelease> {
        if self >= enabled { Ok(()) } else { Err(OutdatedRelease { release: self, enabled }) }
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
