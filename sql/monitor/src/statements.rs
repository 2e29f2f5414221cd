//! Statement summaries by digest and database, as in MySQL's `events_statements_summary_by_digest`.
//!
//! Callers that repeat a statement cache its [`Summary`], so recording an execution costs one uncontended
//! lock. There are at most `SUMMARIES_MAX` summaries. As in MySQL, further statements are aggregated in one
//! summary without a digest.

use std::collections::btree_map::{BTreeMap, Entry};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Execution;
use crate::plans::{self, MEDIAN_SAMPLES, PlanSample, SampledExecution, TableRead};
use crate::slow_executions::{self, SlowExecution};
use rutile_parser::text::secrets::redact_start;
use rutile_parser::{Digest, ParseOptions};

/// Maximum number of summaries.
const SUMMARIES_MAX: usize = 3000;
/// Approximate size of a summary with long texts and three plans, without its slowest executions.
pub const SUMMARY_BYTES: usize = 16 << 10;
/// Maximum length of a sample statement text.
const SAMPLE_BYTES_MAX: usize = 1024;
/// A sample older than this is replaced by the next execution, regardless of its latency.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
/// Number of different error numbers that are counted for a statement.
const ERROR_CODES_MAX: usize = 16;
/// Memory for the slowest executions of all statements.
const SLOW_EXECUTIONS_BYTES_MAX: usize = 8 << 20;
/// Every execution of a new plan is sampled until its median is known. Plans that keep changing stop this
/// once there are so many samples, plus one for every so many executions.
const EAGER_PLAN_SAMPLES: u64 = 128;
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
    /// The size of the slow executions that were added since all were last measured.
    added_bytes: AtomicUsize,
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
    #[serde(with = "crate::age")]
    pub first_seen: Instant,
    #[serde(with = "crate::age")]
    pub last_seen: Instant,
    pub sample: Option<QuerySample>,
    /// The number of waits for row locks, and their total time.
    #[serde(default)]
    pub lock_waits: u64,
    #[serde(default)]
    pub lock_wait_us: u64,
    /// The number of failed executions by error number.
    #[serde(default)]
    pub errors_by_code: BTreeMap<u16, u64>,
    /// The distinct plans among the sampled executions, the most recent first.
    #[serde(default)]
    pub plans: Vec<PlanSample>,
    /// The slowest executions, the slowest first.
    #[serde(default)]
    pub slowest: Vec<SlowExecution>,
    #[serde(skip)]
    plan_samples: u64,
    /// Execution time since the last plan sample.
    #[serde(skip)]
    time_since_plan_sample: Duration,
    buckets: Box<[u32]>,
}

/// A sample execution.
#[derive(Clone, Serialize, Deserialize)]
pub struct QuerySample {
    pub text: Box<[u8]>,
    #[serde(with = "crate::age")]
    pub seen: Instant,
    pub time: u64,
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
            lock_waits: 0,
            lock_wait_us: 0,
            errors_by_code: BTreeMap::new(),
            plans: Vec::new(),
            slowest: Vec::new(),
            plan_samples: 0,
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

    /// Adds the executions of another server. Both must have at least one.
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
        self.lock_waits += other.lock_waits;
        self.lock_wait_us += other.lock_wait_us;
        for (code, count) in other.errors_by_code {
            *self.errors_by_code.entry(code).or_default() += count;
        }
        plans::merge(&mut self.plans, other.plans);
        slow_executions::add(&mut self.slowest, other.slowest);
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

/// Returns the number that stands for a statement in the history.
pub fn statement_id(database: Option<&str>, digest: Option<&[u8; 32]>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (database, digest).hash(&mut hasher);
    hasher.finish()
}

/// The details of an execution that its summary asks for.
#[derive(Clone, Copy)]
pub struct Wanted {
    /// For [`Summary::add_plan`].
    pub plan: bool,
    /// For [`StatementSummaries::add_slow_execution`].
    pub slow_execution: bool,
}

impl SummaryReport {
    /// Returns the [`statement_id`].
    pub fn id(&self) -> u64 {
        statement_id(self.database.as_deref(), self.digest.as_ref().map(|(hash, _)| hash))
    }

    /// Returns an execution whose text is whole, if one has been kept.
    pub fn complete_execution(&self) -> Option<&SlowExecution> {
        self.totals.slowest.iter().find(|slow| slow.is_complete)
    }

    /// Returns the `CREATE GLOBAL BINDING` that asks for one of the statement's plans, if there is one that
    /// matches the statement.
    pub fn binding(&self, plan: &PlanSample) -> Option<String> {
        let (digest, _) = self.digest.as_ref()?;
        let slow = self.complete_execution()?;
        // The value of a parameter can change the digest, as in `ORDER BY ?`.
        if Digest::new(slow.text.as_bytes(), slow.options()).hash() != *digest {
            return None;
        }
        plan.binding(&slow.text, slow.options())
    }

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
    /// Records an execution of `text` that ended at `now`.
    pub fn add(&self, execution: &Execution, now: Instant, text: &[u8], options: ParseOptions) -> Wanted {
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
        if execution.error != 0 {
            totals.errors += 1;
            if totals.errors_by_code.len() < ERROR_CODES_MAX
                || totals.errors_by_code.contains_key(&execution.error)
            {
                *totals.errors_by_code.entry(execution.error).or_default() += 1;
            }
        }
        totals.lock_waits += execution.lock_waits;
        totals.lock_wait_us += execution.lock_wait_us;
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
        let is_plan_new = totals.plans.first().is_none_or(|plan| plan.streak < MEDIAN_SAMPLES as u64);
        // Ignore this execution's own time unless it is long. Otherwise slow executions would dominate the
        // samples.
        let should_sample = (is_plan_new
            && totals.plan_samples < EAGER_PLAN_SAMPLES + totals.count / EAGER_PLAN_SAMPLES)
            || totals.time_since_plan_sample.max(execution.elapsed) >= PLAN_SAMPLE_INTERVAL;
        totals.time_since_plan_sample =
            if should_sample { Duration::ZERO } else { totals.time_since_plan_sample + execution.elapsed };
        Wanted {
            plan: should_sample,
            slow_execution: slow_executions::qualifies(&totals.slowest, execution.elapsed, now),
        }
    }

    /// Records the plan of a sampled execution. `reads` is called if the plan is new.
    pub fn add_plan(
        &self,
        outline: &str,
        execution: SampledExecution,
        reads: impl FnOnce() -> Vec<TableRead>,
    ) {
        let outline = &outline[..outline.floor_char_boundary(2 * SAMPLE_BYTES_MAX)];
        let mut totals = self.totals.lock();
        totals.plan_samples += 1;
        plans::add_sample(&mut totals.plans, outline, execution, reads);
    }

    /// Returns a copy, or `None` if nothing has been recorded. It has the plans and the slowest executions
    /// only `with_details`.
    pub fn report(&self, with_details: bool) -> Option<SummaryReport> {
        let mut totals = self.totals(with_details)?;
        if !with_details {
            totals.plans.clear();
        }
        Some(SummaryReport { database: self.database.clone(), digest: self.digest.clone(), totals })
    }

    /// Returns the current totals, or `None` if nothing has been recorded. The slowest executions are copied
    /// only `with_slowest`.
    fn totals(&self, with_slowest: bool) -> Option<Totals> {
        let mut totals = self.totals.lock();
        let mut slowest = std::mem::take(&mut totals.slowest);
        slow_executions::expire(&mut slowest, Instant::now());
        let copy =
            Totals { slowest: if with_slowest { slowest.clone() } else { Vec::new() }, ..totals.clone() };
        totals.slowest = slowest;
        (copy.count > 0).then_some(copy)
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

    /// Adds one of the slowest executions to a summary. If those of all summaries take too much memory, the
    /// fastest of them are dropped.
    pub fn add_slow_execution(&self, summary: &Summary, execution: SlowExecution) {
        const ADDED_BYTES_MAX: usize = SLOW_EXECUTIONS_BYTES_MAX / 4;
        let bytes = execution.bytes();
        slow_executions::add(&mut summary.totals.lock().slowest, [execution]);
        if self.added_bytes.fetch_add(bytes, Ordering::Relaxed) < ADDED_BYTES_MAX {
            return;
        }
        self.added_bytes.store(0, Ordering::Relaxed);
        let summaries = self.all();
        let mut sizes = Vec::new();
        for summary in &summaries {
            sizes.extend(
                summary.totals.lock().slowest.iter().map(|slow| (slow.execution.elapsed, slow.bytes())),
            );
        }
        sizes.sort_unstable();
        let mut kept_bytes = 0;
        let first_dropped = sizes.into_iter().rfind(|(_, bytes)| {
            kept_bytes += bytes;
            kept_bytes > SLOW_EXECUTIONS_BYTES_MAX - ADDED_BYTES_MAX
        });
        if let Some((floor, _)) = first_dropped {
            for summary in summaries {
                summary.totals.lock().slowest.retain(|slow| slow.execution.elapsed > floor);
            }
        }
    }

    fn all(&self) -> Vec<Arc<Summary>> {
        self.by_digest.iter().map(|entry| Arc::clone(&entry)).chain([Arc::clone(&self.overflow)]).collect()
    }

    /// Returns all summaries that have at least one execution, without their slowest executions.
    pub fn list(&self) -> Vec<(Arc<Summary>, Totals)> {
        self.all()
            .into_iter()
            .filter_map(|summary| summary.totals(false).map(|totals| (summary, totals)))
            .collect()
    }

    /// Returns the number of digests.
    pub fn count(&self) -> usize {
        self.by_digest.len()
    }

    /// Returns the [report](Summary::report) of each summary that has at least one execution.
    pub fn report(&self, with_details: bool) -> Vec<SummaryReport> {
        self.all().into_iter().filter_map(|summary| summary.report(with_details)).collect()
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
            let sent = serde_json::to_vec(&statements.report(true)[0]).unwrap();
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
    fn slowest_executions_of_all_statements_share_a_fixed_memory() {
        let statements = StatementSummaries::default();
        let options = ParseOptions::default();
        for number in 1..=2500 {
            let text = format!("SELECT c{number} FROM t WHERE a = '{}'", "x".repeat(7000));
            let execution = Execution { elapsed: Duration::from_micros(number), ..Execution::default() };
            let summary = statements.summary(text.as_bytes(), options, None);
            assert!(summary.add(&execution, Instant::now(), text.as_bytes(), options).slow_execution);
            let slow = SlowExecution::new(execution, text.as_bytes(), Some(&[]), options, Vec::new());
            statements.add_slow_execution(&summary, slow);
        }
        let kept: Vec<_> =
            statements.report(true).into_iter().flat_map(|report| report.totals.slowest).collect();
        assert!(
            kept.len() > 500
                && kept.iter().map(SlowExecution::bytes).sum::<usize>() <= SLOW_EXECUTIONS_BYTES_MAX
        );
        assert!(kept.iter().all(|slow| slow.execution.elapsed > Duration::from_micros(1000)));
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
