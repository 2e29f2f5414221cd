//! Prometheus metrics of the store's server, and the page that reports the metrics of all layers.

use std::sync::LazyLock;

use prometheus::{IntCounter, IntGaugeVec, TextEncoder};
use rutile_kv_raftstore::metrics::{REGISTRY, counter, per_store_gauge};

/// Bytes that the verification of the files has read.
pub static VERIFIED_BYTES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_verified_bytes_total", "Bytes that the verification of the files has read")
});

/// Time at which a store last finished a verification without finding damage.
pub static LAST_VERIFICATION: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Unix time at which the store last found all its files intact. Absent until then";
    per_store_gauge("rutile_kv_last_verification_timestamp_seconds", help)
});

/// Lock waits aborted because of a deadlock across several stores.
pub static CROSS_STORE_DEADLOCKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_deadlocks_over_stores_total", "Deadlocks detected across several stores")
});

/// Wait-for cycles that the deadlock detector found but could not confirm.
pub static UNCONFIRMED_DEADLOCKS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rutile_kv_deadlocks_refuted_total", "Suspected deadlocks that were not confirmed")
});

/// Snapshots sent completely.
pub static SNAPSHOTS_SENT: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rutile_kv_snapshots_sent_total", "Region snapshots sent completely"));

/// Encodes all metrics of the store in the Prometheus text format.
#[must_use]
pub fn render() -> String {
    rutile_kv_raftstore::metrics::register();
    rutile_kv_txn::metrics::register();
    for metric in [&SNAPSHOTS_SENT, &VERIFIED_BYTES, &CROSS_STORE_DEADLOCKS, &UNCONFIRMED_DEADLOCKS] {
        LazyLock::force(metric);
    }
    TextEncoder::new().encode_to_string(&REGISTRY.gather()).unwrap_or_default()
}
