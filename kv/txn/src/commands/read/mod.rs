//! Read-only RPCs. They take no latches and propose nothing.

mod batch_get;
mod export;
mod get;
mod mvcc_get_by_key;
pub(super) mod row_lookup;
mod sample_rows;
mod scan;
mod scan_lock;

/// Scans of more pairs than this read the engine on a blocking thread.
const INLINE_SCAN_LIMIT: u32 = 512;

/// Converts a request's `max_bytes` to a limit. Zero means unlimited.
pub(super) fn bytes_max(max_bytes: u64) -> usize {
    if max_bytes == 0 { usize::MAX } else { usize::try_from(max_bytes).unwrap_or(usize::MAX) }
}
