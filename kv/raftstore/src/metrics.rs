//! Prometheus metrics of replication, and the registry that the store's upper layers share.
//!
//! Names end in units. No metric is labelled by region, table or key.

use std::sync::LazyLock;

use prometheus::{Histogram, HistogramOpts, IntCounter, IntGaugeVec, Opts, Registry};

/// The metrics of all layers of the store.
pub static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::new);

fn histogram(name: &str, help: &str, buckets: Vec<f64>) -> Histogram {
    let opts = HistogramOpts::new(name, help).buckets(buckets);
    let histogram = Histogram::with_opts(opts).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(histogram.clone()));
    histogram
}

/// Registers a counter.
#[must_use]
pub fn counter(name: &str, help: &str) -> IntCounter {
    let counter = IntCounter::with_opts(Opts::new(name, help)).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(counter.clone()));
    counter
}

/// Registers a gauge with one value for each store in the process.
#[must_use]
pub fn per_store_gauge(name: &str, help: &str) -> IntGaugeVec {
    let gauge = IntGaugeVec::new(Opts::new(name, help), &["store"]).expect("metric names are constants");
    let _ = REGISTRY.register(Box::new(gauge.clone()));
    gauge
}

fn buckets(start: f64, factor: f64, count: usize) -> Vec<f64> {
    prometheus::exponential_buckets(start, factor, count).expect("bucket bounds are constants")
}

/// Time to append and sync one round of entries for all regions.
pub static RAFT_LOG_WRITE_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time to append one round of entries to the Raft log, with its sync";
    histogram("rutile_kv_raft_log_write_seconds", help, buckets(0.000_05, 2.0, 16))
});
/// Size of each RocksDB write batch of applied entries.
pub static APPLY_BATCH_BYTES: LazyLock<Histogram> = LazyLock::new(|| {
    histogram("rutile_kv_apply_batch_bytes", "Size of one batch of applied entries", buckets(256.0, 4.0, 10))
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
    LazyLock::new(|| counter("rutile_kv_proposals_total", "Entries proposed to Raft groups"));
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
/// Snapshots applied to the engine.
pub static SNAPSHOTS_APPLIED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_snapshots_applied_total", "Region snapshots applied"));

/// SST files uploaded by clients and ingested into regions.
pub static FILES_INGESTED: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_files_ingested_total", "SST files uploaded by clients and ingested"));

/// Registers all metrics, so that they are reported even before their first use.
pub fn register() {
    let histograms =
        [&RAFT_LOG_WRITE_SECONDS, &APPLY_BATCH_BYTES, &APPLY_WRITE_SECONDS, &APPLY_SECONDS, &COMMIT_SECONDS];
    for metric in histograms {
        LazyLock::force(metric);
    }
    LazyLock::force(&REGIONS);
    LazyLock::force(&LEADERS);
    LazyLock::force(&RAFT_LOG_BYTES);
    LazyLock::force(&BROKEN_REPLICAS);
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
        &SNAPSHOTS_APPLIED,
        &FILES_INGESTED,
        &THROTTLED_WRITES,
    ];
    for metric in counters {
        LazyLock::force(metric);
    }
}
