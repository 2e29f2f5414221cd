//! Prometheus metrics of transactions and of the version cache.

use std::sync::LazyLock;

use prometheus::IntCounter;
use rutile_kv_raftstore::metrics::counter;

/// Short reads served from the version cache.
pub static VERSION_CACHE_HITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_version_cache_hits_total", "Short reads served from the version cache")
});

/// Short reads that went to the engine although their region had cached versions.
pub static VERSION_CACHE_MISSES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_version_cache_misses_total", "Short reads that missed the version cache")
});

/// One-phase commits proposed before the commit that they follow was durable.
pub static PIPELINED_COMMITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rutile_kv_pipelined_commits_total",
        "Commits proposed before the previous commit of a key was durable",
    )
});

/// Commit requests whose records were written by another request.
pub static DEFERRED_COMMITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rutile_kv_deferred_commits_total",
        "Commit requests whose records were written by another request",
    )
});

/// Lock requests that had to queue.
pub static LOCK_WAITS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_lock_waits_total", "Lock requests that had to queue"));

/// Times that a transaction's range locks in a region expired.
pub static RANGE_LOCK_EXPIRIES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rutile_kv_range_lock_expiries_total",
        "Times that a transaction's range locks in a region expired",
    )
});

/// Registers all metrics, so that they are reported even before their first use.
pub fn register() {
    let counters = [
        &VERSION_CACHE_HITS,
        &VERSION_CACHE_MISSES,
        &PIPELINED_COMMITS,
        &DEFERRED_COMMITS,
        &LOCK_WAITS,
        &RANGE_LOCK_EXPIRIES,
    ];
    for metric in counters {
        LazyLock::force(metric);
    }
}
