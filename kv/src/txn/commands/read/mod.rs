//! Read-only RPCs. They take no latches and propose nothing.

mod batch_get;
mod export;
mod get;
mod mvcc_get_by_key;
mod scan;
mod scan_lock;

/// Scans of more pairs than this leave the async threads.
const INLINE_SCAN_LIMIT: u32 = 512;

/// What `max_bytes` of a request allows.
fn bytes_max(wanted: u64) -> usize {
    if wanted == 0 { usize::MAX } else { usize::try_from(wanted).unwrap_or(usize::MAX) }
}
