//! RawKV: key-value access without versions or locks, with TTL and compare-and-swap.
//!
//! | API | Stored key | Stored value |
//! |---|---|---|
//! | V1 | the key itself | the value |
//! | V1TTL | the key itself | value, expiry (big-endian `u64` Unix seconds; 0 means never) |
//! | V2 | `mce(key)`; keys start with `r` | value, optional expiry, flags (bit 0: an expiry is present) |
//!
//! Each request specifies its API version. Scans and range deletes skip the SQL layer's values.

mod encoding;
mod store;
#[cfg(test)]
mod tests;

use rutile_kv_raftstore::region_error;
use rutile_proto::errorpb;

pub use encoding::{RawApi, RawValue};
pub use store::RawStore;
pub use store::batch_scan_ranges;

/// Result of a raw command.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from a raw command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The region cannot serve the request. The client should refresh its routing and retry.
    #[error("region: {}", .0.message)]
    Region(Box<errorpb::Error>),
    /// The request is not valid for this API version.
    #[error("{0}")]
    InvalidRequest(String),
}

impl From<errorpb::Error> for Error {
    fn from(e: errorpb::Error) -> Self {
        Error::Region(Box::new(e))
    }
}

impl From<rutile_kv_engine::Error> for Error {
    fn from(e: rutile_kv_engine::Error) -> Self {
        Error::Region(Box::new(region_error::from_engine(&e)))
    }
}
