//! Prometheus metrics of PD.

use std::time::Instant;

use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

/// PD metrics. They use a private registry so that several servers can run in one process.
pub struct Metrics {
    registry: Registry,
    /// Number of timestamps allocated.
    pub timestamps: IntCounter,
    /// Number of TSO requests.
    pub tso_requests: IntCounter,
    /// Latency of TSO requests from other processes.
    pub tso_seconds: Histogram,
    /// Number of region heartbeats received.
    pub region_heartbeats: IntCounter,
    /// Number of store heartbeats received.
    pub store_heartbeats: IntCounter,
    /// Number of known regions.
    pub regions: IntGauge,
    /// Number of known stores.
    pub stores: IntGauge,
    /// Number of open client connections.
    pub connections: IntGauge,
    /// Latency of replicated writes.
    pub write_seconds: Histogram,
    /// Duration of one round of all schedulers.
    pub schedule_seconds: Histogram,
    /// Operator counts by reason and event. Updated on scrape.
    pub operators: IntGaugeVec,
    /// Running operators by kind. Updated on scrape.
    pub operators_running: IntGaugeVec,
    /// Store counts by state. Updated on scrape.
    pub store_states: IntGaugeVec,
    /// Disk space of each store. Updated on scrape.
    pub store_bytes: IntGaugeVec,
    /// Number of regions with too few live replicas. Updated on scrape.
    pub regions_under_replicated: IntGauge,
    /// Statistics of PD's Raft group, by name. Updated on scrape.
    pub raft: IntGaugeVec,
}

impl Metrics {
    /// Creates and registers all metrics.
    ///
    /// # Errors
    ///
    /// Fails if a metric definition is invalid or registered twice.
    pub fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let counter = |name: &str, help: &str| -> Result<IntCounter, prometheus::Error> {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok(counter)
        };
        let gauge = |name: &str, help: &str| -> Result<IntGauge, prometheus::Error> {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok(gauge)
        };
        let write_seconds = Histogram::with_opts(
            HistogramOpts::new("rutile_pd_write_duration_seconds", "Latency of replicated writes")
                .buckets(prometheus::exponential_buckets(0.0001, 2.0, 14)?),
        )?;
        registry.register(Box::new(write_seconds.clone()))?;
        let tso_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "rutile_pd_tso_duration_seconds",
                "Latency of requests for timestamps from other processes",
            )
            .buckets(prometheus::exponential_buckets(0.000_001, 4.0, 12)?),
        )?;
        registry.register(Box::new(tso_seconds.clone()))?;
        let schedule_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "rutile_pd_schedule_duration_seconds",
                "Duration of one round of all schedulers",
            )
            .buckets(prometheus::exponential_buckets(0.0001, 4.0, 8)?),
        )?;
        registry.register(Box::new(schedule_seconds.clone()))?;
        let gauges = |name: &str, help: &str, labels: &[&str]| -> Result<IntGaugeVec, prometheus::Error> {
            let gauges = IntGaugeVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(gauges.clone()))?;
            Ok(gauges)
        };
        Ok(Metrics {
            timestamps: counter("rutile_pd_timestamps_total", "Timestamps allocated")?,
            tso_seconds,
            tso_requests: counter("rutile_pd_tso_requests_total", "Requests for timestamps")?,
            region_heartbeats: counter("rutile_pd_region_heartbeats_total", "Region heartbeats received")?,
            store_heartbeats: counter("rutile_pd_store_heartbeats_total", "Store heartbeats received")?,
            regions: gauge("rutile_pd_regions", "Regions in the cluster")?,
            stores: gauge("rutile_pd_stores", "Stores in the cluster")?,
            connections: gauge("rutile_pd_connections", "Open client connections")?,
            write_seconds,
            schedule_seconds,
            operators: gauges(
                "rutile_pd_operators",
                "Scheduling operators that were created, or have ended with each outcome",
                &["reason", "event"],
            )?,
            operators_running: gauges(
                "rutile_pd_operators_running",
                "Scheduling operators that are running",
                &["kind"],
            )?,
            store_states: gauges(
                "rutile_pd_store_states",
                "Stores that are Up, Disconnected, Down, Offline or Tombstone",
                &["state"],
            )?,
            store_bytes: gauges(
                "rutile_pd_store_bytes",
                "Disk space of each store: used, available and capacity",
                &["store", "kind"],
            )?,
            regions_under_replicated: gauge(
                "rutile_pd_regions_lacking_replicas",
                "Regions with too few live replicas",
            )?,
            raft: gauges(
                "rutile_pd_raft",
                "Statistics of this member in the Raft group of PD, such as term, leads and applied_index",
                &["name"],
            )?,
            registry,
        })
    }

    /// Awaits a write and records its latency.
    pub async fn time_write<T>(&self, write: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let result = write.await;
        self.write_seconds.observe(start.elapsed().as_secs_f64());
        result
    }

    /// Encodes all metrics in the Prometheus text format.
    #[must_use]
    pub fn encode_text(&self) -> String {
        TextEncoder::new().encode_to_string(&self.registry.gather()).unwrap_or_default()
    }
}
