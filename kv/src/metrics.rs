//! Prometheus metrics of a store. Names end in units; none is labelled by region, table or key.

use std::sync::LazyLock;

use prometheus::{Histogram, HistogramOpts, IntCounter, IntGaugeVec, Opts, Registry, TextEncoder};

static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::new);

fn histogram(name: &str, help: &str, buckets: Vec<f64>) -> Histogram {
    let opts = HistogramOpts::new(name, help).buckets(buckets);
    let histogram = Histogram::with_opts(opts).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(histogram.clone()));
    histogram
}

fn counter(name: &str, help: &str) -> IntCounter {
    let counter = IntCounter::with_opts(Opts::new(name, help)).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(counter.clone()));
    counter
}

/// Registers a gauge with one value for each store in the process.
fn per_store_gauge(name: &str, help: &str) -> IntGaugeVec {
    let gauge = IntGaugeVec::new(Opts::new(name, help), &["store"]).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(gauge.clone()));
    gauge
}

fn buckets(start: f64, factor: f64, count: usize) -> Vec<f64> {
    prometheus::exponential_buckets(start, factor, count).expect("bucket bounds are constants")
}

/// Time to append and sync one round of entries for all regions.
pub static RAFT_LOG_WRITE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time to append the entries of one round, with its sync";
    histogram("rutile_kv_raft_log_write_seconds", help, buckets(0.000_05, 2.0, 16))
});
/// Size of each RocksDB write batch of applied entries.
pub static APPLY_BATCH_BYTES: LazyLock<Histogram> = LazyLock::new(|| {
    histogram("rutile_kv_apply_batch_bytes", "Size of one batch of applied entries", buckets(256.0, 4.0, 10))
});
/// Short reads served from the version cache.
pub static VERSION_CACHE_HITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_version_cache_hits_total", "Short reads served from the version cache")
});
/// Short reads that went to the engine although their region had cached versions.
pub static VERSION_CACHE_MISSES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_version_cache_misses_total", "Short reads that missed the version cache")
});
/// Splits applied.
pub static SPLITS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_splits_total", "Region splits applied"));
/// Replicas compared with their leader.
pub static CONSISTENCY_CHECKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_consistency_checks_total", "Checksums of replicas compared with their leader's")
});
/// Replicas that differ from their leader.
pub static CONSISTENCY_ERRORS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_consistency_errors_total", "Replicas whose checksum differs from their leader's")
});
/// Transactions that committed at or below a timestamp that a change feed had reported as resolved.
pub static LATE_COMMITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_late_commits_total", "Commits at or below the resolved timestamp of a change feed")
});
/// Merges rolled back because their target changed.
pub static MERGE_ROLLBACKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_merge_rollbacks_total", "Region merges rolled back because their target changed")
});
/// Number of times a peer became the leader.
pub static LEADER_ELECTIONS_WON: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_leaderships_total", "Times that a peer became the leader of its region")
});
/// Number of regions with a peer on a store, as of its last heartbeat.
pub static REGIONS: LazyLock<IntGaugeVec> =
    LazyLock::new(|| per_store_gauge("rutile_kv_regions", "Regions with a peer on the store"));
/// Number of regions led by a store, as of its last heartbeat.
pub static LEADERS: LazyLock<IntGaugeVec> =
    LazyLock::new(|| per_store_gauge("rutile_kv_leaders", "Regions that the store leads"));
/// Size of a store's Raft log, as of its last heartbeat.
pub static RAFT_LOG_BYTES: LazyLock<IntGaugeVec> =
    LazyLock::new(|| per_store_gauge("rutile_kv_raft_log_bytes", "Size of the store's Raft log"));
/// Number of a store's replicas that wait to be replaced, as of its last heartbeat.
pub static BROKEN_REPLICAS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    per_store_gauge("rutile_kv_broken_replicas", "Replicas that have lost state and wait to be replaced")
});
/// Bytes that the verification of the files has read.
pub static VERIFIED_BYTES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_verified_bytes_total", "Bytes that the verification of the files has read")
});
/// Time at which a store last finished a verification without finding damage.
pub static LAST_VERIFICATION: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Time at which the store last found all its files intact";
    per_store_gauge("rutile_kv_last_verification_timestamp_seconds", help)
});
/// Merges applied.
pub static MERGES: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_merges_total", "Region merges applied"));
/// Regions scanned to find split keys.
pub static SPLIT_SCANS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_split_scans_total", "Regions scanned to find split keys"));

/// Writes delayed, and appends dropped, because flushes or compactions were behind.
pub static THROTTLED_WRITES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_throttled_writes_total", "Writes delayed because flushes or compactions were behind")
});
/// One-phase commits proposed before the commit that they follow was durable.
pub static PIPELINED_COMMITS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rutile_kv_pipelined_commits_total",
        "Commits proposed before the previous commit of a key was durable",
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
/// Lock waits aborted because of a deadlock across several stores.
pub static CROSS_STORE_DEADLOCKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_deadlocks_over_stores_total", "Deadlocks detected across several stores")
});
/// Wait-for cycles that the deadlock detector found but could not confirm.
pub static UNCONFIRMED_DEADLOCKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_deadlocks_refuted_total", "Suspected deadlocks that were not confirmed")
});
/// Time to write one batch of applied entries.
pub static APPLY_WRITE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time to write one batch of applied entries";
    histogram("rutile_kv_apply_write_seconds", help, buckets(0.000_01, 2.0, 16))
});
/// Time from a proposal until its entry is committed.
pub static COMMIT_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time from a proposal until its entry is on a quorum's disks";
    histogram("rutile_kv_commit_seconds", help, buckets(0.000_05, 2.0, 16))
});
/// Time from an entry's commit until its effect is visible.
pub static APPLY_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time from the commit of a batch's oldest entry until its effect is visible";
    histogram("rutile_kv_apply_seconds", help, buckets(0.000_01, 2.0, 18))
});
/// Entries proposed.
pub static PROPOSALS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_proposals_total", "Entries proposed to raft groups"));
/// Raft messages passed to the transport.
pub static RAFT_MESSAGES_SENT: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_raft_messages_sent_total", "Raft messages sent to other stores"));
/// Raft messages received from other stores.
pub static RAFT_MESSAGES_RECEIVED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_raft_messages_received_total", "Raft messages received from other stores")
});
/// Raft messages that could not be sent or handled.
pub static RAFT_MESSAGES_DROPPED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rutile_kv_raft_messages_dropped_total",
        "Raft messages dropped: a queue was full, or a store was unreachable or stalled",
    )
});
/// Snapshots sent completely.
pub static SNAPSHOTS_SENT: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_snapshots_sent_total", "Region snapshots sent completely"));
/// Snapshots applied to the engine.
pub static SNAPSHOTS_APPLIED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_snapshots_applied_total", "Region snapshots applied"));

/// SST files uploaded by clients and ingested into regions.
pub static FILES_INGESTED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_files_ingested_total", "SST files uploaded by clients and ingested"));

/// Registers another module's metric for `/metrics`.
pub fn register(metric: Box<dyn prometheus::core::Collector>) {
    let _ = REGISTRY.register(metric);
}

/// Encodes all metrics in the Prometheus text format.
#[must_use]
pub fn render() -> String {
    let histograms =
        [&RAFT_LOG_WRITE_SECONDS, &APPLY_BATCH_BYTES, &APPLY_WRITE_SECONDS, &APPLY_SECONDS, &COMMIT_SECONDS];
    for metric in histograms {
        LazyLock::force(metric);
    }
    LazyLock::force(&REGIONS);
    LazyLock::force(&LEADERS);
    LazyLock::force(&RAFT_LOG_BYTES);
    let counters = [
        &SPLITS,
        &MERGES,
        &MERGE_ROLLBACKS,
        &LEADER_ELECTIONS_WON,
        &CONSISTENCY_CHECKS,
        &CONSISTENCY_ERRORS,
        &LATE_COMMITS,
        &SPLIT_SCANS,
        &PROPOSALS,
        &RAFT_MESSAGES_SENT,
        &RAFT_MESSAGES_RECEIVED,
        &RAFT_MESSAGES_DROPPED,
        &SNAPSHOTS_SENT,
        &SNAPSHOTS_APPLIED,
        &FILES_INGESTED,
        &VERIFIED_BYTES,
        &LOCK_WAITS,
        &RANGE_LOCK_EXPIRIES,
        &CROSS_STORE_DEADLOCKS,
        &UNCONFIRMED_DEADLOCKS,
    ];
    for metric in counters {
        LazyLock::force(metric);
    }
    TextEncoder::new().encode_to_string(&REGISTRY.gather()).unwrap_or_default()
}
