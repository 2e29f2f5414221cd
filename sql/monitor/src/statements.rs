//! Statement summaries by digest and database, as in MySQL's `events_statements_summary_by_digest`.
//!
//! Callers that repeat a statement cache its [`Summary`], so recording an execution costs one uncontended
//! lock. There are at most `SUMMARIES_MAX` summaries. As in MySQL, further statements are aggregated in one
//! summary without a digest.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Execution;
use rutile_parser::text::secrets::redact_start;
use rutile_parser::{Digest, ParseOptions};

/// Maximum number of summaries.
const SUMMARIES_MAX: usize = 3000;
/// Approximate size of a summary.
pub const SUMMARY_BYTES: usize = 4 << 10;
/// Maximum length of a sample statement text.
const SAMPLE_BYTES_MAX: usize = 1024;
/// A sample older than this is replaced by the next execution, regardless of its latency.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
const PLANS_MAX: usize = 3;
/// Number of initial executions whose plans are always sampled.
const PLAN_SAMPLE_FIRST: u64 = 16;
/// Execution time between later plan samples, which limits the overhead to about 0.1 %.
const PLAN_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Number of latency buckets. As in MySQL, they start at 10 µs, with 50 per power of ten.
pub const BUCKETS: usize = 450;
const BUCKETS_PER_DECADE: f64 = 50.0;
const FIRST_BUCKET_PICOS: f64 = 1e7;

/// The upper bound of each bucket in picoseconds.
pub static BUCKET_ENDS: LazyLock<[u64; BUCKETS]> = LazyLock::new(|| {
    let mut ends = std::array::from_fn(|bucket| {
        (FIRST_BUCKET_PICOS * 10f64.powf(bucket as f64 / BUCKETS_PER_DECADE)) as u64
    });
    ends[BUCKETS - 1] = u64::MAX;
    ends
});

type Key = (Option<Box<str>>, [u8; 32]);

/// The statement summaries of one server.
#[derive(Default)]
pub struct StatementSummaries {
    by_digest: DashMap<Key, Arc<Summary>, ahash::RandomState>,
    overflow: Arc<Summary>,
}

/// The summary of one digest in one database.
#[derive(Default)]
pub struct Summary {
    pub database: Option<Box<str>>,
    /// The digest hash and text; `None` for the overflow summary.
    pub digest: Option<([u8; 32], String)>,
    totals: Mutex<Totals>,
}

/// A copy of a [`Summary`], or the sum of those of several servers.
#[derive(Serialize, Deserialize)]
pub struct SummaryReport {
    pub database: Option<Box<str>>,
    pub digest: Option<([u8; 32], String)>,
    pub totals: Totals,
}

/// Aggregated statistics of one digest. Times are in picoseconds.
#[derive(Clone, Serialize, Deserialize)]
pub struct Totals {
    pub count: u64,
    pub time: u64,
    pub time_min: u64,
    pub time_max: u64,
    pub errors: u64,
    pub warnings: u64,
    pub rows_affected: u64,
    pub rows_sent: u64,
    pub rows_examined: u64,
    pub rows_sorted: u64,
    pub tmp_tables: u64,
    pub round_trips: u64,
    /// Number of executions with a full table scan.
    pub scans: u64,
    #[serde(with = "age")]
    pub first_seen: Instant,
    #[serde(with = "age")]
    pub last_seen: Instant,
    pub sample: Option<QuerySample>,
    /// The most recent distinct plans among the sampled executions.
    #[serde(skip)]
    pub plans: Vec<PlanSample>,
    /// Execution time since the last plan sample.
    #[serde(skip)]
    time_since_plan_sample: Duration,
    buckets: Box<[u32]>,
}

/// A plan and the sampled executions that used it.
#[derive(Clone, Serialize, Deserialize)]
pub struct PlanSample {
    pub outline: Arc<str>,
    pub count: u64,
    pub time: Duration,
    pub seen_ms: u64,
}

/// A sample execution.
#[derive(Clone, Serialize, Deserialize)]
pub struct QuerySample {
    pub text: Box<[u8]>,
    #[serde(with = "age")]
    pub seen: Instant,
    pub time: u64,
}

/// Serializes an instant as the time that has elapsed since, which does not depend on the server's clock.
mod age {
    use std::time::{Duration, Instant};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(instant: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
        instant.elapsed().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
        let age = Duration::deserialize(deserializer)?;
        let now = Instant::now();
        Ok(now.checked_sub(age).unwrap_or(now))
    }
}

impl Default for Totals {
    fn default() -> Totals {
        let now = Instant::now();
        Totals {
            count: 0,
            time: 0,
            time_min: u64::MAX,
            time_max: 0,
            errors: 0,
            warnings: 0,
            rows_affected: 0,
            rows_sent: 0,
            rows_examined: 0,
            rows_sorted: 0,
            tmp_tables: 0,
            round_trips: 0,
            scans: 0,
            first_seen: now,
            last_seen: now,
            sample: None,
            plans: Vec::new(),
            time_since_plan_sample: Duration::ZERO,
            buckets: Box::default(),
        }
    }
}

impl Totals {
    /// Returns the latency at quantile `fraction`, rounded up to a bucket bound.
    pub fn quantile(&self, fraction: f64) -> u64 {
        let rank = (self.count as f64 * fraction).ceil() as u64;
        let mut cumulative = 0;
        let reached = self.buckets.iter().position(|count| {
            cumulative += u64::from(*count);
            cumulative >= rank
        });
        reached.map_or(0, |bucket| BUCKET_ENDS[bucket])
    }

    /// Returns the number of executions in each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().map(|count| u64::from(*count))
    }

    /// Adds the executions of another server, except for their plans. Both must have at least one.
    fn merge(&mut self, other: Totals) {
        self.count += other.count;
        self.time = self.time.wrapping_add(other.time);
        self.time_min = self.time_min.min(other.time_min);
        self.time_max = self.time_max.max(other.time_max);
        self.errors += other.errors;
        self.warnings += other.warnings;
        self.rows_affected += other.rows_affected;
        self.rows_sent += other.rows_sent;
        self.rows_examined += other.rows_examined;
        self.rows_sorted += other.rows_sorted;
        self.tmp_tables += other.tmp_tables;
        self.round_trips += other.round_trips;
        self.scans += other.scans;
        self.first_seen = self.first_seen.min(other.first_seen);
        self.last_seen = self.last_seen.max(other.last_seen);
        for (total, count) in self.buckets.iter_mut().zip(&other.buckets) {
            *total = total.saturating_add(*count);
        }
        let last_seen = self.last_seen;
        let is_recent =
            |sample: &QuerySample| last_seen.saturating_duration_since(sample.seen) <= SAMPLE_AGE_MAX;
        let samples = self.sample.take().into_iter().chain(other.sample);
        self.sample = samples.max_by_key(|sample| (is_recent(sample), sample.time));
    }
}

impl SummaryReport {
    /// Sums the reports that have the same database and digest.
    pub fn merge(reports: Vec<SummaryReport>) -> Vec<SummaryReport> {
        let mut merged = BTreeMap::<_, SummaryReport>::new();
        for report in reports {
            match merged.entry((report.database.clone(), report.digest.as_ref().map(|(hash, _)| *hash))) {
                Entry::Vacant(entry) => {
                    entry.insert(report);
                }
                Entry::Occupied(entry) => entry.into_mut().totals.merge(report.totals),
            }
        }
        merged.into_values().collect()
    }
}

impl Summary {
    /// Records an execution of `text` that ended at `now`. Returns whether its plan should be sampled.
    pub fn add(&self, execution: &Execution, now: Instant, text: &[u8], options: ParseOptions) -> bool {
        let time = execution.elapsed.as_nanos() as u64 * 1000;
        let bucket = BUCKET_ENDS.partition_point(|end| *end < time).min(BUCKETS - 1);
        let mut totals = self.totals.lock();
        let totals = &mut *totals;
        if totals.count == 0 {
            totals.first_seen = now.checked_sub(execution.elapsed).unwrap_or(now);
            totals.buckets = vec![0; BUCKETS].into();
        }
        totals.count += 1;
        totals.time = totals.time.wrapping_add(time);
        totals.time_min = totals.time_min.min(time);
        totals.errors += u64::from(execution.error != 0);
        totals.warnings += execution.warnings;
        totals.rows_affected += execution.rows_affected;
        totals.rows_sent += execution.rows_sent;
        totals.rows_examined += execution.rows_examined;
        totals.rows_sorted += execution.rows_sorted;
        totals.tmp_tables += execution.tmp_tables;
        totals.round_trips += execution.round_trips;
        totals.scans += u64::from(execution.has_full_scan);
        totals.last_seen = now;
        totals.buckets[bucket] = totals.buckets[bucket].saturating_add(1);
        let outdated = |sample: &QuerySample| {
            time > sample.time || now.saturating_duration_since(sample.seen) > SAMPLE_AGE_MAX
        };
        totals.time_max = totals.time_max.max(time);
        if totals.sample.as_ref().is_none_or(outdated) {
            let text = redact_start(text, options, SAMPLE_BYTES_MAX).into();
            totals.sample = Some(QuerySample { text, seen: now, time });
        }
        // Ignore this execution's own time unless it is long. Otherwise slow executions would dominate the
        // samples.
        let should_sample = totals.count <= PLAN_SAMPLE_FIRST
            || totals.time_since_plan_sample.max(execution.elapsed) >= PLAN_SAMPLE_INTERVAL;
        totals.time_since_plan_sample =
            if should_sample { Duration::ZERO } else { totals.time_since_plan_sample + execution.elapsed };
        should_sample
    }

    /// Records the plan of a sampled execution.
    pub fn add_plan(&self, outline: String, time: Duration) {
        let outline = &outline[..outline.floor_char_boundary(2 * SAMPLE_BYTES_MAX)];
        let plans = &mut self.totals.lock().plans;
        let existing = plans.extract_if(.., |plan| *plan.outline == *outline).next();
        let (count, time) = existing.map_or((1, time), |previous| (previous.count + 1, previous.time + time));
        plans.truncate(PLANS_MAX - 1);
        plans.insert(
            0,
            PlanSample { outline: outline.into(), count, time, seen_ms: rutile_base::clock::now_ms() },
        );
    }

    /// Returns the current totals, or `None` if nothing has been recorded.
    pub fn totals(&self) -> Option<Totals> {
        let totals = self.totals.lock();
        (totals.count > 0).then(|| totals.clone())
    }
}

impl StatementSummaries {
    /// Returns the summary for this statement, creating it if necessary.
    pub fn summary(&self, sql: &[u8], options: ParseOptions, database: Option<&str>) -> Arc<Summary> {
        let digest = Digest::new(sql, options);
        let key = (database.map(Box::from), digest.hash());
        if let Some(existing) = self.by_digest.get(&key) {
            return Arc::clone(&existing);
        }
        if self.by_digest.len() >= SUMMARIES_MAX {
            return Arc::clone(&self.overflow);
        }
        let new = || {
            let digest = Some((key.1, digest.text()));
            Arc::new(Summary { database: key.0.clone(), digest, totals: Mutex::default() })
        };
        Arc::clone(&self.by_digest.entry(key.clone()).or_insert_with(new))
    }

    /// Returns all summaries that have at least one execution.
    pub fn list(&self) -> Vec<(Arc<Summary>, Totals)> {
        let summaries = self.by_digest.iter().map(|entry| Arc::clone(&entry));
        let summaries: Vec<_> = summaries.chain([Arc::clone(&self.overflow)]).collect();
        summaries.into_iter().filter_map(|summary| summary.totals().map(|totals| (summary, totals))).collect()
    }

    /// Returns the number of digests.
    pub fn count(&self) -> usize {
        self.by_digest.len()
    }

    /// Returns copies of all summaries that have at least one execution.
    pub fn report(&self) -> Vec<SummaryReport> {
        let report = |(summary, totals): (Arc<Summary>, Totals)| SummaryReport {
            database: summary.database.clone(),
            digest: summary.digest.clone(),
            totals,
        };
        self.list().into_iter().map(report).collect()
    }

    /// Resets all summaries.
    pub fn clear(&self) {
        *self.overflow.totals.lock() = Totals::default();
        self.by_digest.retain(|_, summary| {
            *summary.totals.lock() = Totals::default();
            // Retain summaries that callers have cached, because they will not look them up again.
            Arc::strong_count(summary) > 1
        });
    }
}

/// Converts an instant to microseconds since the Unix epoch.
pub fn unix_micros(instant: Instant) -> i64 {
    rutile_base::clock::now_us() - instant.elapsed().as_micros() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_several_servers_are_summed() {
        let report = |text: &str, millis| {
            let statements = StatementSummaries::default();
            let execution = Execution { elapsed: Duration::from_millis(millis), ..Execution::default() };
            let summary = statements.summary(text.as_bytes(), ParseOptions::default(), None);
            summary.add(&execution, Instant::now(), text.as_bytes(), ParseOptions::default());
            let sent = serde_json::to_vec(&statements.report()[0]).unwrap();
            serde_json::from_slice::<SummaryReport>(&sent).unwrap()
        };
        let merged = SummaryReport::merge(vec![report("DO 1", 1), report("DO 2", 9), report("DO 3", 2)]);
        let [SummaryReport { totals, .. }] = &merged[..] else { panic!("{} summaries", merged.len()) };
        assert_eq!((totals.count, totals.buckets().sum::<u64>()), (3, 3));
        assert_eq!(
            [totals.time_min, totals.time_max, totals.time].map(|time| time / 1_000_000_000),
            [1, 9, 12]
        );
        assert_eq!(&*totals.sample.as_ref().unwrap().text, b"DO 2");
        assert_eq!(SummaryReport::merge(vec![report("DO 1", 1), report("SELECT 1", 1)]).len(), 2);
    }

    #[test]
    fn executions_are_aggregated_by_digest_and_database() {
        let statements = StatementSummaries::default();
        let options = ParseOptions::default();
        let now = Instant::now();
        for micros in 1..=100 {
            let text = format!("SELECT a FROM t WHERE b = {micros}");
            let summary = statements.summary(text.as_bytes(), options, Some("d"));
            let elapsed = Duration::from_micros(micros * 100);
            summary.add(
                &Execution { elapsed, rows_sent: 2, ..Execution::default() },
                now,
                text.as_bytes(),
                options,
            );
        }
        statements.summary(b"SELECT a FROM t", options, Some("e"));
        let summaries = statements.list();
        let [(summary, totals)] = &summaries[..] else { panic!("{} summaries", summaries.len()) };
        assert_eq!(summary.digest.as_ref().unwrap().1, "SELECT `a` FROM `t` WHERE `b` = ?");
        assert_eq!((totals.count, totals.rows_sent, totals.time_max), (100, 200, 10_000_000_000));
        assert!((9_500_000_000..10_000_000_000).contains(&totals.quantile(0.95)));
        assert_eq!(&*totals.sample.as_ref().unwrap().text, b"SELECT a FROM t WHERE b = 100");
        statements.clear();
        assert!(statements.list().is_empty());
        summary.add(&Execution::default(), now, b"", options);
        assert_eq!(statements.list().len(), 1, "a cached summary is still listed after clear");
    }
}
