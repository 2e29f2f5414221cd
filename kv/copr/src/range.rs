//! The key ranges of a request.

use bytes::Bytes;

/// A key range `[start, end)`, in request form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Range {
    pub start: Bytes,
    pub end: Bytes,
}
