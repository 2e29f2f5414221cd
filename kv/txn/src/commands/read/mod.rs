//! Read-only RPCs. They take no latches and propose nothing.

pub(super) mod batch_get;
pub(super) mod export;
pub(super) mod get;
pub(super) mod mvcc_get_by_key;
pub(super) mod row_lookup;
pub(super) mod sample_rows;
pub(super) mod scan;
pub(super) mod scan_lock;

/// Scans of more pairs than this read the engine on a blocking thread.
const INLINE_SCAN_LIMIT: u32 = 512;

/// Converts a request's `max_bytes` to a limit. Zero means unlimited.
pub(super) fn bytes_max(max_bytes: u64) -> usize {
    if max_bytes == 0 { usize::MAX } else { usize::try_from(max_bytes).unwrap_or(usize::MAX) }
}
