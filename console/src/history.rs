//! Metrics history, stored in the cluster. Each [`Period`] is a ring buffer of slots under the key
//! `mconsole/h<period>/<slot>`, to which all servers add their samples. Storage is therefore bounded and
//! needs no cleanup, and a page reads a single ring.

use std::collections::BTreeMap;

use rutile_base::clock::now_ms;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_error::Result;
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

/// Totals over a set of statement executions.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct StatementTotals {
    pub count: u64,
    pub micros: u64,
    pub errors: u64,
    pub rows: u64,
}

impl std::ops::AddAssign for StatementTotals {
    fn add_assign(&mut self, other: StatementTotals) {
        self.count += other.count;
        self.micros += other.micros;
        self.errors += other.errors;
        self.rows += other.rows;
    }
}

/// Metrics for one time interval.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistorySample {
    /// Start of the interval, in seconds since the Unix epoch.
    pub from_s: u64,
    pub until_s: u64,
    pub all: StatementTotals,
    /// Number of executions per latency bucket.
    pub times: BTreeMap<usize, u64>,
    pub statements: BTreeMap<u64, StatementTotals>,
    pub spots: Vec<Spot>,
    /// Maximum observed in the interval.
    pub used_bytes: Option<u64>,
    pub regions_lacking_replicas: Option<u64>,
}

impl HistorySample {
    fn add(&mut self, other: &HistorySample) {
        self.from_s = self.from_s.min(other.from_s);
        self.until_s = self.until_s.max(other.until_s);
        self.all += other.all;
        other.times.iter().for_each(|(bucket, count)| *self.times.entry(*bucket).or_default() += count);
        other.statements.iter().for_each(|(id, cost)| *self.statements.entry(*id).or_default() += *cost);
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

    /// Returns the latency in seconds at the given quantile.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let mut remaining = self.times.values().sum::<u64>() as f64 * fraction;
        let (bucket, _) = self.times.iter().find(|(_, count)| {
            remaining -= **count as f64;
            remaining <= 0.0
        })?;
        Some(*BUCKET_ENDS.get(*bucket)? as f64 / 1e12)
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
pub fn costliest(statements: BTreeMap<u64, StatementTotals>, count: usize) -> Vec<(u64, StatementTotals)> {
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

    /// Formats the start time of a slot.
    pub fn label(self, slot: u64) -> String {
        crate::units::time(slot * self.slot_s, if self == PERIODS[3] { "%a %H:%M" } else { "%H:%M" })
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
