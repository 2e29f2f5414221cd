//! Metrics history, stored in the cluster. Each [`Period`] is a ring buffer of slots under the key
//! `mconsole/h<period>/<slot>`, to which all servers add their samples. Storage is therefore bounded and
//! needs no cleanup, and a page reads a single ring.

use std::collections::BTreeMap;

use rutile_base::clock::now_ms;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_error::Result;
use rutile_monitor::plans::PlanSample;
use rutile_monitor::statements::BUCKET_ENDS;
use serde::{Deserialize, Serialize};

use crate::key_samples::{self, Spot};

/// Number of slots in a ring.
pub const SLOTS: u64 = 90;
/// Number of statements retained per slot. The most expensive ones are retained.
const STATEMENTS_MAX: usize = 25;

/// A time range that a page can show.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub name: &'static str,
    pub slot_s: u64,
}

/// Available periods, shortest first.
pub const PERIODS: [Period; 4] = [
    Period { name: "15m", slot_s: 10 },
    Period { name: "3h", slot_s: 120 },
    Period { name: "24h", slot_s: 960 },
    Period { name: "7d", slot_s: 6720 },
];

/// The key prefix of the [`Description`]s.
const DESCRIPTIONS: &str = "mconsole/d";

/// The text and plans of the statement with a given id in the history.
#[derive(Serialize, Deserialize)]
pub struct Description {
    pub id: u64,
    pub database: String,
    /// The digest in hexadecimal.
    #[serde(default)]
    pub digest: Option<String>,
    /// Normalized SQL text, without literals.
    pub text: String,
    /// Plans, most recently seen first.
    pub plans: Vec<PlanSample>,
}

impl Description {
    pub fn key(id: u64) -> Vec<u8> {
        format!("{DESCRIPTIONS}{id:x}").into_bytes()
    }

    /// Reads all descriptions.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be read from the cluster.
    pub async fn read_all(client: &Client) -> Result<Vec<Description>> {
        records::scan_records(client, DESCRIPTIONS.as_bytes()).await
    }
}

/// The number of executions in each latency bucket that has any.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Latencies(pub BTreeMap<usize, u64>);

impl Latencies {
    pub fn add(&mut self, other: &Latencies) {
        other.0.iter().for_each(|(bucket, count)| *self.0.entry(*bucket).or_default() += count);
    }

    /// Returns the latency in seconds at the given quantile.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let mut remaining = self.0.values().sum::<u64>() as f64 * fraction;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            remaining -= **count as f64;
            remaining <= 0.0
        })?;
        Some(*BUCKET_ENDS.get(*bucket)? as f64 / 1e12)
    }
}

/// Totals over a set of statement executions.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatementTotals {
    pub count: u64,
    pub micros: u64,
    pub errors: u64,
    pub rows: u64,
    pub round_trips: u64,
    pub lock_waits: u64,
    pub lock_wait_us: u64,
    /// Only for a single statement, and with fewer buckets than [`HistorySample::times`].
    pub times: Latencies,
}

impl StatementTotals {
    pub fn add(&mut self, other: &StatementTotals) {
        self.count += other.count;
        self.micros += other.micros;
        self.errors += other.errors;
        self.rows += other.rows;
        self.round_trips += other.round_trips;
        self.lock_waits += other.lock_waits;
        self.lock_wait_us += other.lock_wait_us;
        self.times.add(&other.times);
    }
}

/// The load of a process. A slot has the highest values of its samples.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct ProcessLoad {
    /// CPU time in thousandths of a core.
    pub millicores: u64,
    pub memory_bytes: u64,
    /// The mean time of a Raft log sync, if there was any.
    pub disk_sync_us: Option<u64>,
}

/// Metrics for one time interval.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistorySample {
    /// Start of the interval, in seconds since the Unix epoch.
    pub from_s: u64,
    pub until_s: u64,
    pub all: StatementTotals,
    pub times: Latencies,
    pub statements: BTreeMap<u64, StatementTotals>,
    pub spots: Vec<Spot>,
    /// Maximum observed in the interval.
    pub used_bytes: Option<u64>,
    pub regions_lacking_replicas: Option<u64>,
    /// The load of each node, or other process, by its address.
    pub processes: BTreeMap<String, ProcessLoad>,
}

impl HistorySample {
    fn add(&mut self, other: &HistorySample) {
        self.from_s = self.from_s.min(other.from_s);
        self.until_s = self.until_s.max(other.until_s);
        self.all.add(&other.all);
        self.times.add(&other.times);
        other.statements.iter().for_each(|(id, cost)| self.statements.entry(*id).or_default().add(cost));
        for (address, load) in &other.processes {
            let peak = self.processes.entry(address.clone()).or_default();
            peak.millicores = peak.millicores.max(load.millicores);
            peak.memory_bytes = peak.memory_bytes.max(load.memory_bytes);
            peak.disk_sync_us = peak.disk_sync_us.max(load.disk_sync_us);
        }
        self.spots.extend_from_slice(&other.spots);
        self.used_bytes = self.used_bytes.max(other.used_bytes);
        self.regions_lacking_replicas = self.regions_lacking_replicas.max(other.regions_lacking_replicas);
        self.compact();
    }

    /// Bounds the sample's size by dropping the cheapest statements and merging heat map spots.
    pub fn compact(&mut self) {
        self.statements =
            costliest(std::mem::take(&mut self.statements), STATEMENTS_MAX).into_iter().collect();
        self.spots = key_samples::condense(std::mem::take(&mut self.spots));
    }

    /// Converts a count to a rate over the sample's interval.
    pub fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.until_s.saturating_sub(self.from_s).max(1) as f64
    }

    /// Adds the sample to its slot in each ring.
    ///
    /// # Errors
    ///
    /// Fails if a slot cannot be updated in the cluster.
    pub async fn record(&self, client: &Client) -> Result<()> {
        for period in PERIODS {
            let slot = period.slot_of(self);
            records::update(
                client,
                format!("{}{}", period.prefix(), slot % SLOTS).as_bytes(),
                |stored: Option<HistorySample>| {
                    let Some(mut merged) = stored.filter(|stored| period.slot_of(stored) == slot) else {
                        return Some(self.clone());
                    };
                    merged.add(self);
                    Some(merged)
                },
            )
            .await?;
        }
        Ok(())
    }
}

/// Returns the `count` statements with the highest total time, in descending order.
fn costliest(statements: BTreeMap<u64, StatementTotals>, count: usize) -> Vec<(u64, StatementTotals)> {
    let mut statements: Vec<_> = statements.into_iter().collect();
    statements.sort_by_key(|(_, cost)| std::cmp::Reverse(cost.micros));
    statements.truncate(count);
    statements
}

impl Period {
    fn prefix(self) -> String {
        format!("mconsole/h{}/", self.name)
    }

    /// Returns the sample's slot number, counted from the Unix epoch.
    pub fn slot_of(self, sample: &HistorySample) -> u64 {
        sample.until_s.saturating_sub(1) / self.slot_s
    }

    /// Returns the oldest slot that is currently shown.
    pub fn first_slot(self) -> u64 {
        now_ms() / 1000 / self.slot_s + 1 - SLOTS
    }

    /// Reads the period's samples, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the samples cannot be read from the cluster.
    pub async fn read(self, client: &Client) -> Result<Vec<HistorySample>> {
        let mut samples: Vec<HistorySample> = records::scan_records(client, self.prefix().as_bytes()).await?;
        let first = self.first_slot();
        samples.retain(|sample| (first..first + SLOTS).contains(&self.slot_of(sample)));
        samples.sort_by_key(|sample| sample.until_s);
        Ok(samples)
    }
}

/// Reads the whole history without overlaps, oldest first: each time in the finest period that still has it.
///
/// # Errors
///
/// Fails if the samples cannot be read from the cluster.
pub async fn read_all(client: &Client) -> Result<Vec<HistorySample>> {
    let mut all: Vec<HistorySample> = Vec::new();
    for period in PERIODS {
        let mut samples = period.read(client).await?;
        let covered_from_s = all.first().map_or(u64::MAX, |oldest| oldest.from_s);
        samples.retain(|sample| sample.from_s < covered_from_s);
        // The last of these reaches into the finer samples, and replaces them.
        let until_s = samples.last().map_or(0, |sample| sample.until_s);
        samples.extend(all.into_iter().filter(|finer| finer.until_s > until_s));
        all = samples;
    }
    Ok(all)
}
